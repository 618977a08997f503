package cluster

import (
	"bytes"
	"errors"
	"strings"
	"syscall"
	"testing"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"tumbler/quiet"
)

func TestLinesOfLibraries(t *testing.T) {
	var out bytes.Buffer
	ending := false
	log := quiet.New(hclog.New(&hclog.LoggerOptions{Output: &out}), libraryRule(func() bool { return ending }))
	wantLines := func(want int, what string, write func()) {
		t.Helper()
		out.Reset()
		write()
		write()
		if got := strings.Count(out.String(), "\n"); got != want {
			t.Errorf("%s, twice: %d lines, want %d:\n%s", what, got, want, &out)
		}
	}
	wantLines(0, "a member is gone", func() { log.Error("failed to heartbeat to", "error", &dialError{"a:1", syscall.ECONNREFUSED}) })
	wantLines(0, "memberlist says so", func() { lineLogger(log).Print("[INFO] memberlist: Suspect 2 has failed") })
	wantLines(1, "a bad certificate", func() {
		log.Error("failed to heartbeat to", "error", &dialError{"a:1", errors.New("tls: bad certificate")})
	})
	wantLines(1, "an unknown error of Raft", func() { log.Error("failed to append to logs", "error", syscall.EPIPE) })
	wantLines(1, "an unknown error of memberlist", func() { lineLogger(log).Print("[ERR] memberlist: Conflicting address") })
	wantLines(2, "an event", func() { log.Info("Installed remote snapshot") })
	ending = true
	wantLines(0, "errors during the shutdown", func() { log.With("peer", 1).Error("one"); lineLogger(log).Print("[ERR] two") })
	wantLines(1, "a warning during the shutdown", func() { log.Warn("three") })
}

func TestAnAbsenceIsLoggedOnceForEachCause(t *testing.T) {
	var out bytes.Buffer
	p := presence{logger: hclog.New(&hclog.LoggerOptions{Output: &out})}
	id := memberID(2, strings.Repeat("a", 32))
	for i, round := range []struct {
		err  error
		want string
	}{
		{nil, ""}, {syscall.ECONNRESET, "does not answer"}, {syscall.ECONNREFUSED, ""},
		{errors.New("expired at 10:01"), "expired at 10:01"}, {errors.New("expired at 10:02"), ""}, {syscall.ECONNREFUSED, ""},
		{nil, "answers again"}, {nil, ""}, {syscall.ECONNREFUSED, "does not answer"},
	} {
		out.Reset()
		p.update(map[raft.ServerID]string{id: "a:1"}, map[raft.ServerID]error{id: round.err})
		if got := out.String(); !strings.Contains(got, round.want) || (got == "") != (round.want == "") {
			t.Errorf("round %d logs %q, want %q", i, got, round.want)
		}
	}
}
