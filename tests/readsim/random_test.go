package readsim

import (
	"flag"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"tumbler/tests/fixtures/level"
)

var (
	worlds    = flag.Uint64("worlds", 60, "number of simulated clusters (with -short at most 10)")
	firstSeed = flag.Uint64("seed", 1, "seed of the first one")
)

const worldLength = 8 * time.Second

// fault begins something on node n, and returns the function that ends it, or nil. Both are called
// with the lock.
type fault func(w *world, n, other *node) (end func())

// delayLinks returns the fault that delays or cuts what a node sends to one other node, or what it
// sends to and gets from all.
func delayLinks(isCut, toAll, onlyRaft bool) fault {
	return func(w *world, n, other *node) func() {
		set := func(delay time.Duration) {
			for _, a := range w.nodes {
				for _, b := range w.nodes {
					if a != b && (a == n && b == other || toAll && (a == n || b == n)) {
						if a.raftDelay[b] = delay; !onlyRaft {
							a.callDelay[b] = delay
						}
					}
				}
			}
		}
		if set(w.upTo(250 * ms)); isCut {
			set(lost)
		}
		return func() { set(0) }
	}
}

// onLeader returns the fault that lets the newest leader do something in the background.
func onLeader(do func(leader, other *node) bool) fault {
	return func(w *world, _, other *node) func() {
		go do(w.newestLeader(), other)
		return nil
	}
}

func (w *world) newestLeader() *node {
	return slices.MaxFunc(w.nodes, func(a, b *node) int {
		rank := func(n *node) int { return map[bool]int{true: int(n.term)}[n.leads()] }
		return rank(a) - rank(b)
	})
}

var faults = []fault{
	delayLinks(true, true, false), delayLinks(true, true, true), delayLinks(true, false, false), delayLinks(false, false, false), delayLinks(false, true, false),
	onLeader((*node).toggleVoter), onLeader((*node).handOver),
	func(_ *world, _, other *node) func() { other.campaign(); return nil },
	func(w *world, n, _ *node) func() { n.pausedUntil = time.Now().Add(w.upTo(600 * ms)); return nil },
	func(_ *world, n, _ *node) func() { n.stalls = 0.01; return func() { n.stalls = 0 } },
	func(w *world, n, _ *node) func() { n.applyDelay = w.upTo(200 * ms); return func() { n.applyDelay = 0 } },
	func(w *world, n, _ *node) func() {
		if n.process != nil {
			n.crash(w.random.IntN(4))
			time.AfterFunc(w.upTo(100*ms), n.restart)
		}
		return nil
	},
}

// repeat calls do in the background after random pauses, until the time is over.
func (w *world) repeat(until time.Time, longestPause time.Duration, do func()) {
	go func() {
		for time.Now().Before(until) {
			time.Sleep(get(w, func() time.Duration { return w.upTo(longestPause) }))
			go do()
		}
	}()
}

// TestReadsAreLinearizable gives each world some of the faults. The clocks of its nodes are as fast
// or as slow as Linux can make them.
func TestReadsAreLinearizable(t *testing.T) {
	level.CI(t)
	level.WithoutRace(t)
	var all counts
	for seed := *firstSeed; seed < *firstSeed+*worlds; seed++ {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t, seed, 3+2*int(seed%2), 3, func(n *node) {
				n.rate, n.usesLeases = 0.9+0.2*float64(n.w.random.IntN(2)), n.w.random.IntN(6) > 0
				if seed%5 == 0 { // a cluster with sites, in which one node would grant short leases
					n.sites.exist.Store(true)
					if n.keepsLease = n.id != "1"; n.id != "2" {
						n.grantLongLeases()
					}
				}
			})
			w.runWithFaults()
			w.locked(func() {
				all = counts{all.reads + w.reads, all.local + w.local, all.writes + w.writes, all.elections + w.elections}
			})
		})
		if t.Failed() {
			t.Fatalf("this was the world with -seed %d", seed)
		}
	}
	t.Logf("%d worlds: %d reads, %d of them without waiting; %d writes; %d elections", *worlds, all.reads, all.local, all.writes, all.elections)
	if all.local < all.reads/10 {
		t.Error("too few reads were made under a lease")
	}
}

func (w *world) runWithFaults() {
	end := time.Now().Add(worldLength)
	var chosen []fault
	w.locked(func() {
		for range 2 + w.random.IntN(3) {
			chosen = append(chosen, faults[w.random.IntN(len(faults))])
		}
	})
	anyNode := func() *node { return w.nodes[w.random.IntN(len(w.nodes))] }
	writePause := get(w, func() time.Duration { return 20*ms + w.upTo(200*ms) })
	for _, n := range w.nodes {
		w.repeat(end, get(w, func() time.Duration { return 20 * ms << w.random.IntN(6) }), func() { n.read() })
		w.repeat(end, 500*ms, func() { n.readAll() })
		w.repeat(end, writePause, func() { n.writeEntry(entry{isCommand: true, isVisible: get(w, w.random.Float64) < 0.8}) })
	}
	w.repeat(end, 500*ms, func() {
		w.locked(func() {
			victim := anyNode()
			if w.random.IntN(3) == 0 {
				victim = w.newestLeader()
			}
			if undo := chosen[w.random.IntN(len(chosen))](w, victim, anyNode()); undo != nil {
				time.AfterFunc(w.upTo(time.Second), func() { w.locked(undo) })
			}
		})
	})
	electIfNeeded := func() {
		w.locked(func() {
			if !slices.ContainsFunc(w.nodes, (*node).leads) {
				anyNode().campaign()
			}
		})
	}
	w.repeat(end.Add(10*time.Second), 200*ms, electIfNeeded)
	time.Sleep(time.Until(end.Add(10 * time.Second)))
	if !get(w, w.newestLeader).write() || slices.ContainsFunc(w.nodes, func(n *node) bool { return !n.read() }) {
		w.t.Error("the cluster does not work after the faults have ended")
	}
}
