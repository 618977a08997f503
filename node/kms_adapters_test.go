package node

import (
	"testing"
	"time"

	"tumbler/fsm"
	"tumbler/kms"
)

// TestClientLatencyIsMeasured: the latency of reads and changes counts. That of a command that
// creates many keys does not, because it always takes long.
func TestClientLatencyIsMeasured(t *testing.T) {
	n := newTestNode(t)
	at := time.Now()
	n.clientLatency.Now = func() time.Time { at = at.Add(time.Millisecond); return at }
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
		at = at.Add(time.Minute) // the meter forgets the previous call
		if err := c.call(); err == nil {
			t.Errorf("%s: the call must fail, because the cluster has no state yet", c.what)
		}
		if counted := n.clientLatency.Longest() > 0; counted != c.counts {
			t.Errorf("the latency of %s counts: %t, want %t", c.what, counted, c.counts)
		}
	}
	if load, err := n.cluster.Backpressure(ctx); err != nil || load.ClientLatency == 0 {
		t.Errorf("the backpressure is %+v, %v", load, err)
	}
}
