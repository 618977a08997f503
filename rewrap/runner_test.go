package rewrap_test

import (
	"errors"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"tumbler/cryptounit"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/rewrap"
)

func TestEveryKeyIsWrittenAndVerified(t *testing.T) {
	w := newTestCluster(t, 2, 2)
	w.CreateKeys(1, 1100, 32)
	w.purgeKeys(100, 130)
	w.purgeKeys(1095, 1100)
	w.rotate()
	for _, n := range w.nodes {
		n.start(150)
	}
	r := w.runLeader(rewrap.NewPlanner(lease), fixedTime, w.allNodes(), isCutOver)
	if p := r.Rewrap.Partitions; len(p) != 2 || !slices.Equal(p[0].Writers, []uint32{1}) || !slices.Equal(p[1].Writers, []uint32{2}) {
		t.Errorf("the two operational units did not rewrap one partition each: %+v", p)
	}
	w.checkRewrapped(1, 1100, func(i int) bool { return i >= 100 && i <= 130 || i >= 1095 })
	for _, n := range w.nodes {
		if f := n.failures(); len(f) > 0 || len(n.undecryptable) > 0 {
			t.Errorf("node %d reported the failures %v and the blobs %v", n.Number, f, n.undecryptable)
		}
	}
}

func TestNothingToRewrap(t *testing.T) {
	t.Run("no key at all", func(t *testing.T) {
		w := newTestCluster(t, 1, 1)
		w.start(100)
		w.rotate()
		w.checkRewrapped(1, 0, nil)
	})
	t.Run("all keys are purged", func(t *testing.T) {
		w := newTestCluster(t, 1, 1)
		w.CreateKeys(1, 20, 32)
		w.purgeKeys(1, 20)
		w.rotate()
		w.start(100)
		w.runLeader(rewrap.NewPlanner(lease), fixedTime, w.allNodes(), isCutOver)
		w.checkRewrapped(1, 0, nil)
	})
}

func TestTablesStayBelowTheirLimit(t *testing.T) {
	w := newTestCluster(t, 1, 1)
	w.CreateKeys(1, 300, cryptounit.MaxMaterial)
	w.CreateKeys(301, 320, 32)
	w.rotate()
	var batches, largest atomic.Int64
	w.before = func(_ uint32, b *fsm.PutBatch) (bool, fsm.Result, error) {
		batches.Add(1)
		largest.Store(max(largest.Load(), int64(b.Size)))
		return false, fsm.Result{}, nil
	}
	w.start(fsm.MaxTableCount)
	w.runLeader(rewrap.NewPlanner(lease), fixedTime, w.allNodes(), isCutOver)
	if batches.Load() != 3 || largest.Load() < fsm.MaxTableSize*9/10 {
		t.Errorf("there were %d batches, the largest with a table of %d bytes", batches.Load(), largest.Load())
	}
	w.checkRewrapped(1, 320, nil)
}

func TestDeadOwnerIsTakenOver(t *testing.T) {
	w := newTestCluster(t, 2, 1)
	w.CreateKeys(1, 1000, 32)
	w.rotate()
	died := make(chan struct{})
	accepted := 0
	w.before = func(from uint32, _ *fsm.PutBatch) (bool, fsm.Result, error) {
		if from == 1 {
			if accepted++; accepted > 3 {
				if accepted == 4 {
					close(died)
				}
				return true, fsm.Result{}, errors.New("the node has died")
			}
		}
		return false, fsm.Result{}, nil
	}
	w.start(100)
	planner := rewrap.NewPlanner(lease)
	dead := func(fsm.Rotation) bool {
		select {
		case <-died:
			return true
		default:
			return w.Rotation().Rewrapped[1] == 300
		}
	}
	w.runLeader(planner, fixedTime, w.allNodes(), dead)
	<-died
	w.nodes[0].stop()
	r := w.runLeader(planner, fixedTime, []uint32{2, 3}, isCutOver)
	p := r.Rewrap.Partitions[0]
	if !slices.Equal(p.Writers, []uint32{1, 2}) || p.VerifiedBy != 3 || p.Pass != 1 {
		t.Errorf("unit 2 did not continue the pass of unit 1: %+v", p)
	}
	w.checkRewrapped(1, 1000, nil)
}

// TestStuckOwnerIsReplacedAfterALease: the leader has contact with the owner, but the owner makes
// no progress.
func TestStuckOwnerIsReplacedAfterALease(t *testing.T) {
	w := newTestCluster(t, 2, 1)
	w.CreateKeys(1, 50, 32)
	w.rotate()
	var tried atomic.Int64
	var clock atomic.Int64
	w.before = func(from uint32, _ *fsm.PutBatch) (bool, fsm.Result, error) {
		if from == 1 {
			if tried.Add(1) == 3 {
				clock.Store(int64(lease))
			}
			return true, fsm.Result{}, errors.New("no way to the leader")
		}
		return false, fsm.Result{}, nil
	}
	w.start(100)
	r := w.runLeader(rewrap.NewPlanner(lease), func() time.Time { return fixedTime().Add(time.Duration(clock.Load())) }, w.allNodes(), isCutOver)
	if p := r.Rewrap.Partitions[0]; tried.Load() < 3 || !slices.Equal(p.Writers, []uint32{2}) || p.Lease != 2 {
		t.Errorf("unit 2 did not get the partition after %d failed batches: %+v", tried.Load(), p)
	}
	w.checkRewrapped(1, 50, nil)
}

func TestStaleBatchEndsTheJobWithoutAReport(t *testing.T) {
	w := newTestCluster(t, 2, 1)
	w.CreateKeys(1, 400, 32)
	w.rotate()
	batches := map[uint32]int{}
	w.before = func(from uint32, b *fsm.PutBatch) (bool, fsm.Result, error) {
		if batches[from]++; from == 1 && batches[1] == 2 {
			w.assign(2, 3) // before the second batch is applied
		}
		return false, fsm.Result{}, nil
	}
	w.start(100)
	r := w.runLeader(rewrap.NewPlanner(lease), fixedTime, w.allNodes(), isCutOver)
	if batches[1] != 2 || batches[2] != 3 || !slices.Equal(r.Rewrap.Partitions[0].Writers, []uint32{1, 2}) {
		t.Errorf("the units proposed %v batches, and the partition is %+v", batches, r.Rewrap.Partitions[0])
	}
	if f := w.nodes[0].failures(); len(f) > 0 {
		t.Errorf("unit 1 reported the failures %v", f)
	}
	w.checkRewrapped(1, 400, nil)
}

// TestLostAnswer: the proposer gets an error, and does not know whether the state has accepted the
// batch. The owner must keep the partition, and complete it in both cases.
func TestLostAnswer(t *testing.T) {
	lost := errors.New("the answer was lost")
	for name, accepted := range map[string]bool{"ButAccepted": true, "AndNotAccepted": false} {
		t.Run(name, func(t *testing.T) {
			w := newTestCluster(t, 1, 1)
			w.CreateKeys(1, 500, 32)
			w.rotate()
			left := 2
			lose := func() error {
				if left > 0 {
					left--
					return lost
				}
				return nil
			}
			if accepted {
				w.after = lose
			} else {
				w.before = func(uint32, *fsm.PutBatch) (bool, fsm.Result, error) {
					err := lose()
					return err != nil, fsm.Result{}, err
				}
			}
			w.start(100)
			r := w.runLeader(rewrap.NewPlanner(lease), fixedTime, w.allNodes(), isCutOver)
			if left != 0 || r.Rewrap.Partitions[0].Lease != 1 {
				t.Errorf("%d answers were not lost, and the partition is %+v", left, r.Rewrap.Partitions[0])
			}
			w.checkRewrapped(1, 500, nil)
		})
	}
}

func TestRestartGoesOnFromTheState(t *testing.T) {
	w := newTestCluster(t, 2, 1)
	w.CreateKeys(1, 900, 32)
	w.rotate()
	w.start(100)
	planner := rewrap.NewPlanner(lease)
	w.runLeader(planner, fixedTime, w.allNodes(), func(r fsm.Rotation) bool { return r.Rewrapped[1] >= 300 })
	for _, n := range w.nodes {
		n.stop()
		n.Restart()
	}
	w.start(100)
	w.runLeader(rewrap.NewPlanner(lease), fixedTime, w.allNodes(), isCutOver)
	w.checkRewrapped(1, 900, nil)
}

func TestWorkersPauseWhileAVoterIsBehind(t *testing.T) {
	w := newTestCluster(t, 1, 1)
	w.CreateKeys(1, 200, 32)
	w.rotate()
	var lag, asked, early atomic.Int64
	lag.Store(rewrap.MaxReplicationLag)
	w.before = func(uint32, *fsm.PutBatch) (bool, fsm.Result, error) {
		if lag.Load() >= rewrap.MaxReplicationLag {
			early.Add(1)
		}
		return false, fsm.Result{}, nil
	}
	w.nodes[0].backpressure = func() rewrap.Backpressure {
		if asked.Add(1) == 4 {
			lag.Store(rewrap.MaxReplicationLag - 1)
		}
		return rewrap.Backpressure{ReplicationLag: uint64(lag.Load())}
	}
	w.start(100)
	w.runLeader(rewrap.NewPlanner(lease), fixedTime, w.allNodes(), isCutOver)
	if asked.Load() < 5 || early.Load() != 0 {
		t.Errorf("Backpressure was called %d times, and %d batches were proposed while a voter was behind", asked.Load(), early.Load())
	}
	w.checkRewrapped(1, 200, nil)
}

// TestUnitThatNotedAPartitionDoesNotVerifyIt: before a unit rewraps a partition, it notes the
// partition in its file. If it then loses the partition before its first batch, only this note
// shows that it must not verify the partition.
func TestUnitThatNotedAPartitionDoesNotVerifyIt(t *testing.T) {
	w := newTestCluster(t, 1, 2)
	w.CreateKeys(1, 100, 32)
	w.rotate()
	r := w.Rotation()
	for _, n := range w.nodes[1:] {
		must(t, n.Unit.BeginPartition(r.Order, 0, 1))
	}
	planner := rewrap.NewPlanner(lease)
	w.start(100)
	r = w.runLeader(planner, fixedTime, w.allNodes(), isCutOver)
	if p := r.Rewrap.Partitions[0]; p.Pass != 2 {
		t.Errorf("no unit can verify the first pass, and there was no second one: %+v", p)
	}
	w.checkRewrapped(1, 100, nil)
}

// corruptingUnit changes one rewrapped blob in every batch.
type corruptingUnit struct{ *cryptounit.Unit }

func (s corruptingUnit) Rewrap(digest order.Digest, partition, pass uint32, blobs [][]byte) (cryptounit.RewrapResult, error) {
	out, err := s.Unit.Rewrap(digest, partition, pass, blobs)
	if err == nil {
		out.Blobs[len(blobs)/2][len(blobs[0])-1] ^= 1
	}
	return out, err
}

func TestCorruptPartitionIsRewrappedAgain(t *testing.T) {
	for _, how := range []string{"a blob is bad", "blobs are missing"} {
		t.Run(how, func(t *testing.T) {
			w := newTestCluster(t, 2, 1)
			w.CreateKeys(1, 300, 32)
			w.rotate()
			if how == "a blob is bad" {
				w.nodes[0].unit = corruptingUnit{w.nodes[0].Unit}
			} else {
				w.before = func(from uint32, b *fsm.PutBatch) (bool, fsm.Result, error) {
					if from != 1 || b.From != 101 {
						return false, fsm.Result{}, nil
					}
					return true, w.MustPropose(&fsm.PutBatch{Order: b.Order, Partition: b.Partition, Pass: b.Pass, Lease: b.Lease, From: b.From, To: b.To}), nil
				}
			}
			w.start(100)
			r := w.runLeader(rewrap.NewPlanner(lease), fixedTime, w.allNodes(), isCutOver)
			if p := r.Rewrap.Partitions[0]; p.Pass != 2 || !slices.Equal(p.Writers, []uint32{2}) {
				t.Errorf("unit 2 did not rewrap the partition again in a second pass: %+v", p)
			}
			if f := w.nodes[2].failures(); len(f) == 0 || f[0].Kind != rewrap.CorruptPartition || f[0].Pass != 1 {
				t.Errorf("the verifier reported %+v", f)
			}
			w.checkRewrapped(1, 300, nil)
		})
	}
}

func TestCancelledRotationIsLeftAlone(t *testing.T) {
	w := newTestCluster(t, 1, 1)
	w.CreateKeys(1, 300, 32)
	w.rotate()
	stopped := make(chan struct{})
	batches := 0
	w.before = func(uint32, *fsm.PutBatch) (bool, fsm.Result, error) {
		if batches++; batches == 2 {
			w.MustPropose(w.CancelOrder())
			close(stopped)
		}
		return false, fsm.Result{}, nil
	}
	w.start(100)
	w.runLeader(rewrap.NewPlanner(lease), fixedTime, w.allNodes(), func(r fsm.Rotation) bool { return r.State == fsm.StateCancelling })
	<-stopped
	w.AdvanceTo(fsm.StateCancelled)
	w.nodes[0].stop()
	if batches != 2 {
		t.Errorf("%d batches were proposed, not 2", batches)
	}
}
