package rewrap_test

import (
	"math"
	"sync/atomic"
	"testing"
	"time"

	"tumbler/fsm"
	"tumbler/rewrap"
)

// TestVerifierSlowsDownForClients: only the unit that verifies sees that clients wait. The unit
// that rewraps runs at full speed.
func TestVerifierSlowsDownForClients(t *testing.T) {
	const keys = 8000
	w := newTestCluster(t, 1, 1)
	w.CreateKeys(1, keys, 32)
	w.rotate()
	w.nodes[1].backpressure = func() rewrap.Backpressure { return rewrap.Backpressure{ClientLatency: time.Second} }
	w.start(fsm.MaxTableCount)
	began := time.Now()
	w.runLeader(rewrap.NewPlanner(lease), fixedTime, w.allNodes(), isCutOver)
	if least := time.Duration(float64(time.Second) * (keys/2 - 2*rewrap.AdaptiveMaxBatch) / rewrap.AdaptiveMinRate); time.Since(began) < least {
		t.Errorf("%d keys were verified in %v, less than %v", keys, time.Since(began), least)
	}
	w.checkRewrapped(1, keys, nil)
}

func TestRewrapSlowsDownForClients(t *testing.T) {
	const keys = 4000
	w := newTestCluster(t, 1, 1)
	w.CreateKeys(1, keys, 32)
	w.rotate()
	largest := uint32(0)
	w.before = func(_ uint32, b *fsm.PutBatch) (bool, fsm.Result, error) {
		largest = max(largest, b.Count)
		return false, fsm.Result{}, nil
	}
	for _, n := range w.nodes {
		n.backpressure = func() rewrap.Backpressure { return rewrap.Backpressure{ClientLatency: time.Second} }
		n.start(fsm.MaxTableCount)
	}
	began := time.Now()
	w.runLeader(rewrap.NewPlanner(lease), fixedTime, w.allNodes(), isCutOver)
	if least := time.Duration(float64(time.Second) * (keys - 2*rewrap.AdaptiveMaxBatch) / rewrap.AdaptiveMinRate); time.Since(began) < least {
		t.Errorf("%d keys took %v, less than %v", keys, time.Since(began), least)
	}
	if largest != keys/4 {
		t.Errorf("the largest batch has %d keys, not %d", largest, keys/4)
	}
	w.checkRewrapped(1, keys, nil)
}

// watchCounter counts how often a Runner calls Watch, which it does before it reads the state.
type watchCounter struct {
	rewrap.Store
	calls  atomic.Int64
	called chan struct{}
}

func (w *watchCounter) Watch() (uint64, <-chan struct{}) {
	w.calls.Add(1)
	select {
	case w.called <- struct{}{}:
	default:
	}
	return w.Store.Watch()
}

// setThrottle sets the throttle of the open rotation.
func (w *testCluster) setThrottle(paused bool, rate uint64) {
	w.MustPropose(&fsm.SetThrottle{Order: w.Rotation().Order, Paused: &paused, Rate: &rate, By: "operator", At: 1})
	w.wake()
}

// TestPausedRewrapGoesOnWhereItStopped: during a pause the owner of a partition proposes no batch,
// and keeps the partition.
func TestPausedRewrapGoesOnWhereItStopped(t *testing.T) {
	w := newTestCluster(t, 2, 1)
	w.CreateKeys(1, 500, 32)
	w.rotate()
	batches := 0
	w.before = func(uint32, *fsm.PutBatch) (bool, fsm.Result, error) {
		if batches++; batches == 2 {
			w.setThrottle(true, 0) // before the second batch is applied
		}
		return false, fsm.Result{}, nil
	}
	source := &watchCounter{Store: w.Nodes[0].Store, called: make(chan struct{}, 1)}
	w.nodes[0].store = source
	w.start(100)
	planner, now := rewrap.NewPlanner(lease), fixedTime()
	w.runLeader(planner, fixedTime, w.allNodes(), func(r fsm.Rotation) bool { return r.CurrentThrottle().Paused && r.Rewrapped[1] == 200 })
	for from := source.calls.Load(); source.calls.Load() < from+3; { // so that the runner has had time for another batch
		w.setThrottle(true, 0) // changes nothing, but wakes the runner
		<-source.called
	}
	for range 10 {
		now = now.Add(lease)
		if c := planner.Next(w.Rotation(), w.liveUnits(w.allNodes()), now); c != nil {
			t.Fatalf("the planner reassigns partitions of a paused rotation: %+v", c)
		}
	}
	w.mu.Lock()
	if batches != 2 {
		t.Errorf("%d batches were proposed, not 2", batches)
	}
	w.mu.Unlock()
	w.setThrottle(false, 0)
	r := w.runLeader(planner, func() time.Time { return now }, w.allNodes(), isCutOver)
	if p := r.Rewrap.Partitions[0]; p.Lease != 1 || p.Pass != 1 {
		t.Errorf("the owner lost its partition during the pause: %+v", p)
	}
	w.checkRewrapped(1, 500, nil)
}

func TestCancelledWhilePaused(t *testing.T) {
	w := newTestCluster(t, 1, 1)
	w.CreateKeys(1, 300, 32)
	w.rotate()
	w.setThrottle(true, 0)
	w.start(100)
	planner := rewrap.NewPlanner(lease)
	w.runLeader(planner, fixedTime, w.allNodes(), func(r fsm.Rotation) bool { return r.Rewrap.Partitions[0].Owner != 0 })
	w.MustPropose(w.CancelOrder())
	w.AdvanceTo(fsm.StateCancelled)
	if done := w.Rotation().Rewrapped.Total(); done != 0 {
		t.Errorf("%d keys were rewrapped in a rotation that was paused from the start", done)
	}
}

// TestThrottledRewrapKeepsToItsRate: the rate that an operator sets is for all units together. No
// unit counts as stalled because of the rate.
func TestThrottledRewrapKeepsToItsRate(t *testing.T) {
	const keys, rate = 1600, 800
	w := newTestCluster(t, 2, 1)
	w.CreateKeys(1, keys, 32)
	w.rotate()
	w.setThrottle(false, rate)
	largest := 0
	w.before = func(_ uint32, b *fsm.PutBatch) (bool, fsm.Result, error) {
		largest = max(largest, int(b.Count))
		return false, fsm.Result{}, nil
	}
	w.start(fsm.MaxTableCount)
	started := time.Now()
	r := w.runLeader(rewrap.NewPlanner(lease), fixedTime, w.allNodes(), isCutOver)
	// Each of the two owners may be one interval and one batch ahead.
	if took, least := time.Since(started).Seconds(), float64(keys)/rate-4*rewrap.ThrottleInterval.Seconds(); took < least {
		t.Errorf("%d keys at %d per second took %.2f s, less than %.2f s", keys, rate, took, least)
	}
	if most := int(math.Ceil(rate * rewrap.ThrottleInterval.Seconds())); largest > most {
		t.Errorf("a batch had %d keys, want at most %d", largest, most)
	}
	for _, p := range r.Rewrap.Partitions {
		if p.Lease != 1 {
			t.Errorf("partition %d has another owner: %+v", p.Index, p)
		}
	}
	w.checkRewrapped(1, keys, nil)
}
