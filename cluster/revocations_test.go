package cluster

import (
	"context"
	"errors"
	"sync"
	"testing"
	"time"

	"tumbler/certificate"
)

// TestConnectionsWithARevokedNodeAreClosed lets only node 1 know of the revocation, so that it must
// close both directions itself.
func TestConnectionsWithARevokedNodeAreClosed(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(3)
	f.stop(nodes[0])
	var revoked sync.Map
	config := nodes[0].config
	config.IsRevoked = func(key [32]byte) bool { _, has := revoked.Load(key); return has }
	one, two, three := f.open(config), nodes[1], nodes[2]
	for _, n := range []*node{one, two, three} {
		n.Handle("ping", func(context.Context, Peer, []byte) ([]byte, error) { return nil, nil })
	}
	reaches := func(from, to *node) bool {
		_, err := from.Call(f.ctx(), to.Number(), "ping", nil)
		return err == nil
	}
	votersWithout := func(n *node) (remaining, voters int) {
		f.waitFor("the voters to answer in time", func() bool {
			began := time.Now()
			remaining, voters = one.VotersWithout(f.ctx(), n.port.creds.Fingerprint())
			return time.Since(began) < removalTimeout
		})
		return remaining, voters
	}
	f.waitFor("all to reach each other", func() bool { return reaches(one, three) && reaches(three, one) && reaches(one, two) })
	if closed := one.CloseRejected(); len(closed) > 0 {
		t.Fatalf("valid connections were closed: %v", closed)
	}
	if remaining, voters := votersWithout(three); remaining != 2 || voters != 3 {
		t.Errorf("without node 3, %d of %d voters remain", remaining, voters)
	}

	revoked.Store(three.port.creds.Fingerprint(), true)
	if closed := one.CloseRejected(); !errors.Is(errors.Join(closed...), certificate.ErrRevoked) {
		t.Errorf("the reasons are %v", closed)
	}
	for range 2 { // the second call makes a new connection
		if out, in := reaches(one, three), reaches(three, one); out || in || !reaches(one, two) {
			t.Errorf("node 1 should reach only node 2. It reaches the revoked node: %t, and is reached by it: %t", out, in)
		}
	}
	for _, n := range []*node{one, two} {
		if remaining, _ := votersWithout(n); remaining != 1 {
			t.Errorf("without nodes %d and 3, %d voters remain", n.Number(), remaining)
		}
	}
}
