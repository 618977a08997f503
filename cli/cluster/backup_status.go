package cluster

import (
	"io"
	"slices"
	"time"

	"tumbler/api/client"
	"tumbler/cli/command"
)

// showBackups says for each member with a schedule how old its last good backup is, and how many
// keys are in no backup.
func showBackups(w io.Writer, status client.Status) {
	all, members := status.Backups, status.Members
	if len(all) > 0 {
		command.PrintLine(w, "LAST GOOD BACKUP")
	}
	for _, b := range all {
		text := noBackupText(b, status)
		if b.AgeSeconds != nil {
			text = command.Sprintf("%s ago (%s)", formatAge(time.Duration(*b.AgeSeconds)*time.Second), command.FormatTime(b.Last)) + describeIncrements(b.Increments)
		}
		if b.Overdue {
			text += ", overdue"
		}
		if slices.ContainsFunc(members, func(m client.Member) bool { return m.Number == b.Node && !m.Alive }) && b.AgeSeconds != nil {
			text += ", node is down"
		}
		command.PrintFields(w, command.Sprintf("Node %d", b.Node), text)
		if b.Bucket != nil {
			text = "none read back yet from " + b.Bucket.URL
			if !b.Bucket.Last.IsZero() {
				text = command.FormatTime(b.Bucket.Last) + describeIncrements(b.Bucket.Increments) + ", in " + b.Bucket.URL
			}
			command.PrintFields(w, command.Sprintf("Bucket of node %d", b.Node), text)
		}
	}
	showUnsaved(w, status.Unsaved)
}

// noBackupText describes a schedule that reports no backup. A node that has just started reports
// none until it has read its directory.
func noBackupText(b client.NodeBackups, status client.Status) string {
	switch {
	case !b.Due.IsZero():
		return "none yet"
	case status.Cluster.Initialized || status.Node.Stale:
		return "not known yet: the node is starting, or is new"
	}
	return "none yet: the first follows when the node has a master key"
}

func showUnsaved(w io.Writer, u *client.Unsaved) {
	if u != nil {
		command.PrintFields(w, "Keys in no backup", describeUnsaved(u.InNoBackup))
		if u.InNoBucket != nil {
			command.PrintFields(w, "Keys in no bucket", describeUnsaved(*u.InNoBucket))
		}
	}
}

func describeIncrements(i client.BackupIncrements) string {
	if i.Count == 0 {
		return ""
	}
	return command.Sprintf(", and %s until %s", command.Plural(int(i.Count), "increment"), command.FormatTime(i.Last))
}

func describeUnsaved(k client.UnsavedKeys) string {
	if k.Count > 0 || k.Changes == 0 {
		return k.String()
	}
	return command.Sprintf("%v, but %s", k, command.Plural(k.Changes, "other change"))
}

// formatAge returns text such as "40 seconds" or "26 hours".
func formatAge(age time.Duration) string {
	switch {
	case age < 2*time.Minute:
		return command.Plural(int(age.Seconds()), "second")
	case age < 2*time.Hour:
		return command.Plural(int(age.Minutes()), "minute")
	case age < 72*time.Hour:
		return command.Plural(int(age.Hours()), "hour")
	}
	return command.Plural(int(age.Hours()/24), "day")
}
