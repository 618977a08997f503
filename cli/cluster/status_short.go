package cluster

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"tumbler/api/client"
	"tumbler/cli/command"
)

// printShort describes a healthy cluster of any size in at most 12 lines, besides its sites and
// warnings.
func (r report) printShort(w io.Writer) {
	command.PrintLine(w, "%s: %s.", strings.ToUpper(r.Verdict), r.Summary)
	var releases []string
	for _, m := range r.Members {
		if m.Version != "" && !slices.Contains(releases, m.Version) {
			releases = append(releases, m.Version)
		}
	}
	c := r.Cluster
	command.PrintFields(w, "Release", fmt.Sprintf("%s; node %d leads", strings.Join(releases, ", "), c.Leader))
	r.printMarginAndUpgrade(w)
	pattern := command.ShortHash(c.CurrentPattern)
	if c.MasterKeyAge != nil {
		pattern += fmt.Sprintf(", %v old", c.MasterKeyAge)
	}
	command.PrintFields(w, "Current pattern", pattern, "Keys", command.FormatCount(c.Blobs.Total()))
	if o := r.Rotation; o != nil {
		text := fmt.Sprintf("%s, %.0f%%", o.State, o.Percent)
		if blocked := r.Service.BlockedOperations; len(blocked) > 0 {
			text += "; it blocks " + strings.Join(blocked, ", ")
		}
		command.PrintFields(w, fmt.Sprint("Rotation ", o.Number), text)
	} else if r.Retirement != nil {
		command.PrintFields(w, "Old master key", r.Retirement.Summary)
	}
	if o := r.StandingOrder; o != nil {
		command.PrintFields(w, "Standing order", o.Summary)
	}
	command.PrintFields(w, "Last good backup", newestBackup(r.Status))
	showUnsaved(w, r.Unsaved)
	if r.printProposals(w); len(r.Proposals) == 0 {
		command.PrintLine(w, "For the nodes and all details, add --verbose.")
	}
	printSites(w, r.Status)
	r.printWarnings(w)
}

// newestBackup describes the newest scheduled backup of all nodes.
func newestBackup(s client.Status) string {
	if len(s.Backups) == 0 {
		if slices.ContainsFunc(s.Members, func(m client.Member) bool { return m.Version == "" }) {
			return "not known yet"
		}
		return "no node has a schedule"
	}
	b := slices.MaxFunc(s.Backups, func(a, b client.NodeBackups) int { return cmp.Or(a.Last.Compare(b.Last), b.Due.Compare(a.Due)) })
	if b.AgeSeconds == nil {
		return noBackupText(b, s)
	}
	return fmt.Sprintf("%s ago (%s), on node %d", formatAge(time.Duration(*b.AgeSeconds)*time.Second), command.FormatTime(b.Last), b.Node)
}
