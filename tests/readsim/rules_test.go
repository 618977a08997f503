package readsim

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"tumbler/cluster/reads"
	"tumbler/tests/fixtures/level"
)

// schedule runs f in a world without faults. n[0] is the leader, and has answered a write.
func schedule(t *testing.T, nodes, voters int, f func(w *world, n []*node)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, 1, nodes, voters, func(*node) {})
		w.must(w.nodes[0].write())
		time.Sleep(reads.WaitTime)
		f(w, w.nodes)
	})
}

func (w *world) must(worked bool) {
	w.t.Helper()
	if !worked {
		w.t.Fatal("a step of the schedule has failed")
	}
}

// takes fails the test unless do works within the limit.
func (w *world) takes(limit time.Duration, what string, do func() bool) {
	w.t.Helper()
	began := time.Now()
	if w.must(do()); time.Since(began) > limit {
		w.t.Errorf("%s took %v, want at most %v", what, time.Since(began), limit)
	}
}

// cut loses all messages between some nodes and all others.
func (w *world) cut(some ...*node) {
	inside := map[*node]bool{}
	for _, n := range some {
		inside[n] = true
	}
	w.locked(func() {
		for _, a := range w.nodes {
			for _, b := range w.nodes {
				if inside[a] != inside[b] {
					a.raftDelay[b], a.callDelay[b] = lost, lost
				}
			}
		}
	})
}

func (w *world) elect(n *node) {
	w.t.Helper()
	w.locked(n.campaign)
	time.Sleep(5 * ms)
	w.must(get(w, n.leads))
}

func TestAHolderReadsWithoutAnyCall(t *testing.T) {
	level.WithoutRace(t)
	schedule(t, 3, 3, func(w *world, n []*node) {
		w.must(n[1].read())
		for range 100 { // so reads renew the lease in time
			time.Sleep(50 * ms)
			w.takes(0, "a read", n[1].read)
		}
		w.locked(func() { n[1].applyDelay = time.Second })
		w.takes(5*ms, "a command that clients cannot tell", func() bool { return n[0].writeEntry(entry{isCommand: true}) })
	})
}

func TestALateAnswerGivesAShortLease(t *testing.T) { // rule 1
	level.WithoutRace(t)
	schedule(t, 3, 3, func(w *world, n []*node) {
		w.locked(func() { n[0].callDelay[n[1]] = 200 * ms })
		w.must(n[1].read())
		w.cut(n[1])
		w.must(n[0].write())
		n[1].read()
	})
}

func TestACommandDuringTheRoundWaitsForTheNewHolder(t *testing.T) { // rule 2
	level.WithoutRace(t)
	schedule(t, 3, 3, func(w *world, n []*node) {
		w.locked(func() { n[0].raftDelay[n[1]], n[0].callDelay[n[1]], n[0].callDelay[n[2]] = lost, 20*ms, 20*ms })
		go n[1].read()
		time.Sleep(5 * ms)
		go n[0].write()
		time.Sleep(100 * ms)
		n[1].read()
	})
}

func TestANewLeaderFirstAppliesWhatTheOldOneHasAnswered(t *testing.T) { // rule 3
	level.WithoutRace(t)
	schedule(t, 3, 3, func(w *world, n []*node) {
		w.must(n[1].read())
		time.Sleep(2 * reads.WaitTime)
		w.locked(func() { n[1].applyDelay = 200 * ms })
		w.must(n[0].write())
		w.elect(n[1])
		w.must(n[1].read())
	})
}

func TestAReplacedLeaderGrantsNoLease(t *testing.T) { // rule 4
	level.WithoutRace(t)
	schedule(t, 3, 3, func(w *world, n []*node) {
		w.must(n[0].read())
		w.cut(n[0])
		w.elect(n[1])
		w.must(n[1].write())
		n[0].read()
	})
}

func TestALeaseBeginsWhenItsIndexIsApplied(t *testing.T) { // rule 5
	level.WithoutRace(t)
	schedule(t, 3, 3, func(w *world, n []*node) {
		w.locked(func() { n[1].applyDelay = 100 * ms })
		w.must(n[0].write())
		go n[1].read()
		time.Sleep(10 * ms)
		w.must(n[1].read())
	})
}

func TestAStalledReaderShowsNoOldView(t *testing.T) { // rule 6
	level.WithoutRace(t)
	schedule(t, 3, 3, func(w *world, n []*node) {
		w.locked(func() { n[1].applyDelay = 20 * ms })
		w.must(n[0].write())
		w.must(n[1].readWith(func(ctx context.Context, p *reads.Protocol, open func() (view, error)) (view, error) {
			return readForClient(ctx, p, func() (view, error) {
				v, err := open()
				w.must(n[1].read()) // while the reader gets no processor, another one gets a lease
				return v, err
			})
		}, false))
	})
}

func TestNoReaderIsAheadOfAHolder(t *testing.T) { // rule 7
	level.WithoutRace(t)
	schedule(t, 3, 3, func(w *world, n []*node) {
		w.must(n[1].read() && n[2].read())
		w.cut(n[2])
		go n[0].write()
		time.Sleep(10 * ms)
		w.must(n[1].read())
		n[2].read()
	})
}

func TestAWriteWaitsForTheSlowestClock(t *testing.T) { // rules 8 and 10
	level.WithoutRace(t)
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, 1, 3, 3, func(n *node) { n.rate = map[bool]float64{true: 1.1, false: 0.9}[n.id == "0"] })
		n := w.nodes
		w.must(n[0].write() && n[1].read())
		w.cut(n[1])
		w.takes(reads.WaitTime, "a write while a holder is away", n[0].write)
		n[1].read()
	})
}

func TestAHolderReportsOnlyWhatItsReadersSee(t *testing.T) { // rule 9
	level.WithoutRace(t)
	schedule(t, 3, 3, func(w *world, n []*node) {
		w.must(n[1].read())
		time.Sleep(5 * ms)
		w.locked(func() { n[1].applyDelay = 50 * ms })
		go n[0].write()
		time.Sleep(10 * ms) // the node's log has the next command when it reports this one
		w.must(n[0].write())
		w.must(n[1].read())
	})
}

func TestWhatAnEarlierProcessHasAppliedDoesNotCount(t *testing.T) { // rule 9
	level.WithoutRace(t)
	schedule(t, 3, 3, func(w *world, n []*node) {
		w.must(n[1].read())
		w.locked(func() { n[0].applyDelay = 100 * ms })
		go n[0].write()
		time.Sleep(10 * ms)
		w.locked(func() { n[1].crash(1); n[1].applyDelay = time.Second })
		n[1].restart()
		time.Sleep(45 * ms) // it hears of the leader
		w.must(n[1].read())
		time.Sleep(100 * ms)
		n[1].read()
	})
}

func TestANewLeaderWaitsForEarlierLeases(t *testing.T) { // rule 11
	level.WithoutRace(t)
	for _, restarts := range []bool{false, true} {
		schedule(t, 3, 3, func(w *world, n []*node) {
			w.locked(func() { n[0].callDelay[n[2]] = lost }) // so only nodes 0 and 1 confirm the lease
			w.must(n[0].read())
			w.cut(n[0])
			if restarts {
				w.locked(func() { n[1].crash(0) })
				n[1].restart()
			}
			w.elect(n[2])
			w.must(n[2].write())
			n[0].read()
		})
	}
}

func TestANewLeaderDoesNotWaitAfterACrash(t *testing.T) { // rule 11
	level.WithoutRace(t)
	schedule(t, 3, 3, func(w *world, n []*node) {
		w.must(n[0].read() && n[1].read() && n[2].read())
		w.locked(func() { n[0].crash(0) })
		time.Sleep(500 * ms) // Raft's heartbeat timeout
		w.elect(n[1])
		w.takes(10*ms, "the first write", n[1].write)
	})
}

func TestNoLeaseOutlastsItsVoters(t *testing.T) { // rule 12
	level.WithoutRace(t)
	schedule(t, 5, 3, func(w *world, n []*node) {
		w.locked(func() { n[0].callDelay[n[2]] = lost }) // so only nodes 0 and 1 confirm the lease
		w.must(n[0].read() && n[0].toggleVoter(n[3]) && n[0].toggleVoter(n[4]))
		time.Sleep(2 * ms)
		w.cut(n[0], n[1])
		w.elect(n[2])
		w.must(n[2].write())
		n[0].read()
	})
}

func TestAHandOverDelaysNoWrite(t *testing.T) { // rule 13
	level.WithoutRace(t)
	schedule(t, 3, 3, func(w *world, n []*node) {
		w.repeat(time.Now().Add(time.Second), 10*ms, func() { n[2].read() })
		time.Sleep(100 * ms)
		began := time.Now()
		w.must(n[0].handOver(n[1]))
		w.takes(20*ms, "the first write", n[1].write)
		if took := time.Since(began); took > reads.WaitTime+30*ms {
			t.Errorf("the hand-over took %v", took)
		}
	})
}

func TestASlowNodeLosesItsLease(t *testing.T) { // rule 14
	level.WithoutRace(t)
	schedule(t, 3, 3, func(w *world, n []*node) {
		end := time.Now().Add(2 * time.Second)
		w.locked(func() { n[1].applyDelay = 150 * ms })
		w.repeat(end, 10*ms, func() { n[1].read() })
		w.repeat(end, 10*ms, func() { n[0].write() })
		time.Sleep(time.Second)
		for range 10 {
			w.takes(10*ms, "a write", n[0].write)
		}
	})
}

func TestANodeThatStopsDelaysNoWrite(t *testing.T) {
	level.WithoutRace(t)
	schedule(t, 3, 3, func(w *world, n []*node) {
		w.must(n[1].read())
		n[1].reads.Release(w.ctx)
		w.cut(n[1])
		w.takes(5*ms, "a write", n[0].write)
		n[1].read()
	})
}
