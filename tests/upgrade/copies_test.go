package upgrade_test

import (
	"encoding/json"
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"strings"
)

// This file has what nodes copy to other places by themselves, and must go on with.

// serveAuditSink notes the first line that each node sends.
func serveAuditSink(s *site) {
	s.newServer(sinkPort, func(_ http.ResponseWriter, r *http.Request) {
		var first struct {
			File  string `json:"tumbler_audit"`
			Node  uint32
			Entry struct{ Line uint64 }
		}
		if json.NewDecoder(r.Body).Decode(&first) == nil {
			s.firstAuditLine.LoadOrStore(first.Node, fmt.Sprintf("%s, line %d", first.File, first.Entry.Line))
		}
	}).Start()
}

// beginsAtFirstLine waits until node 2 sends its audit log, and reports whether it has begun with
// the oldest line.
func (s *site) beginsAtFirstLine() bool {
	var first any
	s.WaitFor("node 2 to send its audit log", func() (sent bool, _ string) {
		first, sent = s.firstAuditLine.Load(uint32(2))
		return sent, "it has sent nothing"
	})
	return strings.HasSuffix(fmt.Sprint(first), "-00000001, line 1")
}

func writeAuditSink(s *site) {
	s.addSettings(2, fmt.Sprintf(`audit_sinks: [{name: siem, type: http, address: "http://127.0.0.1:%d/audit"}]`, sinkPort))
	s.equal("a new sink gets the whole log", s.beginsAtFirstLine(), true)
}

func continueAuditSink(s *site) {
	s.equal("the sink gets the whole log again", s.beginsAtFirstLine(), false)
}

// waitForOnlyBackupAfter waits until the schedule has left one backup, whose name sorts after this
// one. Names begin with the time.
func (s *site) waitForOnlyBackupAfter(name string) {
	s.WaitFor("one scheduled backup after "+name, func() (bool, string) {
		names, err := fs.Glob(os.DirFS(s.Path("backups")), "*.tumbler")
		return len(names) == 1 && names[0] > name, fmt.Sprint(names, err)
	})
}

func writeSchedule(s *site) {
	s.addSettings(2, "backup: {every: 24h, keep: 1, to: ../backups}")
	s.waitForOnlyBackupAfter("")
}

// replaceScheduledBackup checks that the node knows the release's backup as its own, since it
// deletes no others.
func replaceScheduledBackup(s *site) {
	s.waitForOnlyBackupAfter(s.archive.Stopped.Format("20060102T150405Z") + "~")
}
