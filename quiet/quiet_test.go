package quiet

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"syscall"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
)

func TestOnlyRepetitionsAreHidden(t *testing.T) {
	var out bytes.Buffer
	now := time.Now()
	log := New(hclog.New(&hclog.LoggerOptions{Output: &out}), Retries)
	log.(logger).faults.now = func() time.Time { return now }
	const failed = "failed, will try again"
	for _, line := range []struct {
		what          string
		after         time.Duration
		message, peer string
		err           error
		written       bool
	}{
		{"the first line", 0, failed, "node 2", syscall.ECONNREFUSED, true},
		{"a repetition", time.Second, failed, "node 2", syscall.ECONNREFUSED, false},
		{"another way to be gone", time.Second, failed, "node 2", fmt.Errorf("reading: %w", io.EOF), false},
		{"another subject", 0, failed, "node 3", syscall.ECONNREFUSED, true},
		{"another kind of error", 0, failed, "node 2", errors.New("the certificate has expired: it is 10:01"), true},
		{"the same kind with other numbers", 0, failed, "node 2", errors.New("the certificate has expired: it is 10:02"), false},
		{"a reminder", reminderInterval, failed, "node 2", syscall.ECONNREFUSED, true},
		{"a line that the rule leaves alone", 0, "failed", "node 2", io.EOF, true},
		{"that line again", 0, "failed", "node 2", io.EOF, true},
	} {
		out.Reset()
		now = now.Add(line.after)
		log.Named("loop").With("unit", 1).Warn(line.message, "peer", line.peer, "error", line.err, "attempt", now.Second())
		if written := out.Len() > 0; written != line.written {
			t.Errorf("%s: written is %v, want %v", line.what, written, line.written)
		}
	}
}

func TestMemoryIsLimited(t *testing.T) {
	log := New(hclog.NewNullLogger(), Retries)
	for i := range 2 * maxFaults {
		log.Warn("try again", "from", fmt.Sprint("host ", i))
	}
	if n := len(log.(logger).faults.logged); n != maxFaults {
		t.Errorf("the logger remembers %d faults, want %d", n, maxFaults)
	}
}
