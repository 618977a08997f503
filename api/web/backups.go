package web

import (
	"fmt"
	"net/http"
	"slices"
	"time"

	"tumbler/api/client"
	"tumbler/api/web/theme"
)

// backupsPage has the backups that nodes write by themselves.
type backupsPage struct {
	*formPage
	Nodes    []nodeBackups
	Commands theme.Commands
}

type nodeBackups struct {
	client.NodeBackups
	Every string // such as "Every 6 hours"
}

// HasProblem reports whether a backup is overdue or does not count, or the last attempt at
// something has failed.
func (b nodeBackups) HasProblem() bool {
	return b.Overdue || b.Error != "" || b.OtherHistory.Count+b.Damaged.Count+b.Unchecked.Count > 0 || b.Bucket != nil && b.Bucket.Error+b.Bucket.DeleteError != ""
}

func (s *Server) showBackups(w http.ResponseWriter, r *request) error {
	if s.Status == nil {
		return errNoPage
	}
	status, err := s.Status(r.Context())
	if err != nil {
		return err
	}
	var p backupsPage
	if p.formPage, err = s.newFormPage(r, "backups", "Backups"); err != nil {
		return err
	}
	p.Commands = backupCommand(p.overview)
	var last time.Time
	var troubled []uint32
	for _, b := range status.Backups {
		one := nodeBackups{b, everyText(b.EverySeconds)}
		if p.Nodes = append(p.Nodes, one); one.HasProblem() {
			troubled = append(troubled, b.Node)
		}
		if b.Last.After(last) {
			last = b.Last
		}
	}
	if u := status.Unsaved; u != nil {
		p.Text = unsavedText(u.InNoBackup, "backup")
		if u.InNoBucket != nil {
			p.Text += " " + unsavedText(*u.InNoBucket, "bucket")
		}
	}
	switch {
	case len(p.Nodes) == 0:
		p.Headline = "No node makes scheduled backups"
		p.Text = "If all disks are lost, only a backup brings the keys back. The setting backup in the configuration of a node gives it a schedule."
	case len(troubled) > 0:
		p.Headline = "The backups of " + nodeNames(troubled) + " need attention"
	case last.IsZero():
		p.Headline = "There is no scheduled backup yet"
	default:
		p.Headline = "Last backup: " + theme.Ago(last, s.now())
	}
	return s.show(w, r, "backups", p)
}

// nodeNames returns "node 3" or "nodes 1, 2 and 3".
func nodeNames(numbers []uint32) string {
	return byNumber(len(numbers), "node ", "nodes ") + theme.List(numbers)
}

// backupCommand says how to make a backup by hand, with the first recovery unit that answers.
func backupCommand(o client.Overview) theme.Commands {
	unit := "NUMBER"
	if i := slices.IndexFunc(o.Units, func(u client.OverviewUnit) bool { return u.Role == "recovery" && u.Enrolled && u.Alive }); i >= 0 {
		unit = fmt.Sprint(o.Units[i].Number)
	}
	return theme.Commands{Where: "Run this with the certificate of an operator", Items: []theme.Command{{
		Heading: "Make a backup now", Text: "This page does not list manual backups.",
		Command: "tumbler cluster backup save --unit " + unit + " today.tumbler"}}}
}

// everyText returns an interval in the largest unit that fits, such as "Every 6 hours".
func everyText(seconds int64) string {
	n, unit := seconds, "second"
	for _, larger := range []struct {
		seconds int64
		name    string
	}{{60, "minute"}, {3600, "hour"}, {86400, "day"}} {
		if seconds%larger.seconds == 0 {
			n, unit = seconds/larger.seconds, larger.name
		}
	}
	return "Every " + byNumber(int(n), unit, fmt.Sprintf("%d %ss", n, unit))
}

// unsavedText says how many keys are in no backup, or in no bucket.
func unsavedText(k client.UnsavedKeys, place string) string {
	switch {
	case k.Count == 0 && k.OrMore:
		return "This node knows of no key that is in no " + place + "."
	case k.Count == 0:
		return "Every key is in a " + place + "."
	}
	return theme.Sentence(fmt.Sprintf("%s%s in no %s, since %s.",
		when(k.OrMore, "at least "), theme.Words(k.Count, "new key is", "new keys are"), place, theme.Moment(k.Since)))
}
