package readsim

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"tumbler/tests/fixtures/level"
)

// sites implements reads.Sites. It needs no lock of the world, because package reads calls it with
// its own.
type sites struct {
	exist     atomic.Bool
	roundTrip atomic.Int64
	limit     atomic.Uint64 // of what may be settled; 0: none
}

func (s *sites) Exist() bool              { return s.exist.Load() }
func (s *sites) RoundTrip() time.Duration { return time.Duration(s.roundTrip.Load()) }

func (s *sites) Settleable(index uint64) uint64 {
	if limit := s.limit.Load(); limit != 0 {
		return min(index, limit)
	}
	return index
}

const roundTrip = 80 * ms

// grantLongLeases lets a node believe that the others are far away.
func (n *node) grantLongLeases() {
	n.sites.exist.Store(true)
	n.sites.roundTrip.Store(int64(roundTrip))
}

// withLongLeases is like schedule.
func withLongLeases(t *testing.T, f func(w *world, n []*node)) {
	t.Helper()
	level.WithoutRace(t)
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, 1, 3, 3, (*node).grantLongLeases)
		w.must(w.nodes[0].write())
		time.Sleep(2 * time.Second)
		f(w, w.nodes)
	})
}

// spread puts each node at its own site, where it keeps its lease.
func (w *world) spread(roundTrip time.Duration) {
	w.locked(func() {
		for _, a := range w.nodes {
			a.sites.roundTrip.Store(int64(roundTrip))
			go a.reads.KeepLease(a.ctx)
			for _, b := range w.nodes {
				if a != b {
					a.raftDelay[b], a.callDelay[b] = roundTrip/2, roundTrip/2
				}
			}
		}
	})
}

func TestAKeptLeaseHasNoGaps(t *testing.T) {
	for _, roundTrip := range []time.Duration{2 * ms, 24 * ms, 80 * ms, 250 * ms} {
		withLongLeases(t, func(w *world, n []*node) {
			w.spread(roundTrip)
			time.Sleep(5 * time.Second)
			for range 100 {
				w.takes(0, "a read", n[1].read)
				time.Sleep(13 * ms)
			}
		})
	}
}

func TestADistantNodeKeepsItsLeaseBesideAWriter(t *testing.T) { // rule 14
	withLongLeases(t, func(w *world, n []*node) {
		w.spread(roundTrip)
		time.Sleep(time.Second)
		w.takes(2*roundTrip+10*ms, "a write", n[0].write)
		w.repeat(time.Now().Add(3*time.Second), 20*ms, func() { n[0].write() })
		time.Sleep(3 * time.Second)
		if holders := n[0].reads.Holders(); len(holders) != 2 {
			t.Errorf("the holders are %v", holders)
		}
	})
}

func TestAWriteWaitsForALongLease(t *testing.T) { // rule 8
	withLongLeases(t, func(w *world, n []*node) {
		w.must(n[1].read())
		w.cut(n[1])
		w.repeat(time.Now().Add(time.Second), 50*ms, func() { n[2].read() }) // each request makes the leader forget old holders
		w.must(n[0].write())
		n[1].read()
	})
}

func TestANewLeaderWaitsForALongLease(t *testing.T) { // rules 11 and 15
	for _, voter := range []string{"runs", "restarts", "confirms a short lease", "knows no sites"} {
		withLongLeases(t, func(w *world, n []*node) {
			n[1].sites.exist.Store(voter != "knows no sites")
			w.locked(func() { n[0].callDelay[n[2]] = lost }) // so only nodes 0 and 1 can confirm the lease
			go n[0].read()
			time.Sleep(10 * ms)
			if voter == "confirms a short lease" {
				n[0].sites.roundTrip.Store(0)
				w.must(n[1].read())
			}
			w.cut(n[0])
			if voter == "restarts" || voter == "knows no sites" {
				w.locked(func() { n[1].crash(0) })
				n[1].restart()
			}
			w.elect(n[2])
			w.must(n[2].write())
			n[0].read()
		})
	}
}

func TestNothingIsShownBeforeASecondSiteHasIt(t *testing.T) {
	withLongLeases(t, func(w *world, n []*node) {
		n[0].sites.limit.Store(n[0].AppliedIndex())
		if n[0].write() || n[0].read() || n[1].read() {
			t.Error("an unconfirmed command was answered or shown")
		}
		n[0].sites.limit.Store(0)
		w.must(n[1].read())
	})
}
