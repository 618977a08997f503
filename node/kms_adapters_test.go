package node

import (
	"testing"
	"time"

	"tumbler/fsm"
	"tumbler/kms"
)

func TestClientLatency(t *testing.T) {
	now := time.Unix(1_800_000_000, 0)
	advance := func(d time.Duration) { now = now.Add(d) }
	w := newClientLatency(func() time.Time { return now })
	if got := w.longest(); got != 0 {
		t.Errorf("no client called, and the latency is %v", got)
	}
	endSlow, endFast := w.measure(), w.measure()
	advance(time.Millisecond)
	endFast()
	advance(30 * time.Millisecond)
	endSlow()
	if got := w.longest(); got != 31*time.Millisecond {
		t.Errorf("the highest latency is %v", got)
	}
	advance(latencyWindow)
	w.measure()()
	if got := w.longest(); got != 31*time.Millisecond {
		t.Errorf("after one window the latency is %v", got)
	}
	advance(latencyWindow)
	if got := w.longest(); got != 0 {
		t.Errorf("after two windows the latency is %v", got)
	}
	end := w.measure()
	advance(10 * latencyWindow)
	end()
	if got := w.longest(); got != 10*latencyWindow {
		t.Errorf("the latency of a long call is %v", got)
	}
}

// TestClientLatencyIsMeasured: the latency of reads and changes counts. That of a command that creates many keys does not, because it always takes long.
func TestClientLatencyIsMeasured(t *testing.T) {
	n := newTestNode(t)
	at := time.Now()
	n.clientLatency.now = func() time.Time { at = at.Add(time.Millisecond); return at }
	ctx := t.Context()
	if err := n.cluster.Bootstrap(ctx); err != nil {
		t.Fatal(err)
	}
	propose := newKMSProposer(n.replica, n.clientLatency).Propose
	for _, c := range []struct {
		what   string
		call   func() error
		counts bool
	}{
		{"a read", func() error { _, err := n.kms.IssueToken(ctx, "no API key", kms.Caller{}); return err }, true},
		{"many keys", func() error { _, err := propose(ctx, &fsm.CreateKeys{}); return err }, false},
		{"a change", func() error { _, err := propose(ctx, &fsm.DeleteAPIKey{}); return err }, true},
	} {
		n.clientLatency.previous, n.clientLatency.current = 0, 0
		if err := c.call(); err == nil {
			t.Errorf("%s: the call must fail, because the cluster has no state yet", c.what)
		}
		if counted := n.clientLatency.longest() > 0; counted != c.counts {
			t.Errorf("the latency of %s counts: %t, want %t", c.what, counted, c.counts)
		}
	}
	if load, err := n.cluster.Backpressure(ctx); err != nil || load.ClientLatency == 0 {
		t.Errorf("the backpressure is %+v, %v", load, err)
	}
}
