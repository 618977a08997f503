package rewrap_test

import (
	"slices"
	"sync"
	"testing"

	"tumbler/fsm"
	"tumbler/rewrap"
)

// staleStore returns the views in oldViews first, one for each call of View, and then current ones.
type staleStore struct {
	rewrap.Store
	mu       sync.Mutex
	oldViews []*fsm.View
}

func (l *staleStore) View() (*fsm.View, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.oldViews) == 0 {
		return l.Store.View()
	}
	v := l.oldViews[0]
	l.oldViews = l.oldViews[1:]
	return v, nil
}

// TestVerifierWaitsForTheLastBatch: a view without the last batch lacks blobs that are not lost.
// The verifier must not report them.
func TestVerifierWaitsForTheLastBatch(t *testing.T) {
	w := newTestCluster(t, 2, 1)
	w.CreateKeys(1, 30, 32)
	w.rotate()
	writer, verifier := w.nodes[0], w.nodes[1]
	w.assign(1, 2)
	early, err := verifier.Store.View()
	must(t, err)
	writer.start(4)
	w.runLeader(rewrap.NewPlanner(lease), fixedTime, nil, func(r fsm.Rotation) bool { return r.Rewrap.Partitions[0].Written() })

	verifier.store = &staleStore{Store: verifier.Store, oldViews: []*fsm.View{early}}
	runner, job := verifier.newRunner(4), rewrap.Jobs(w.Rotation(), 2)[0]
	if err := runner.VerifyPartition(t.Context(), job); err != nil || w.Rotation().Rewrap.Partitions[0].VerifiedBy != 0 {
		t.Errorf("with an old view VerifyPartition returns %v, and the partition is %+v", err, w.Rotation().Rewrap.Partitions[0])
	}
	if err := runner.VerifyPartition(t.Context(), job); err != nil || w.Rotation().Rewrap.Partitions[0].VerifiedBy != 2 {
		t.Errorf("with a new view VerifyPartition returns %v, and the partition is %+v", err, w.Rotation().Rewrap.Partitions[0])
	}
}

func TestSuspectBlobIsRepairedFromAnotherReplica(t *testing.T) {
	// Unit 1 rewraps, and recovery unit 3 verifies.
	for name, replica := range map[string]uint32{"the owner's": 1, "the verifier's": 3} {
		t.Run(name, func(t *testing.T) {
			w := newTestCluster(t, 1, 2)
			w.CreateKeys(1, 400, 32)
			w.rotate()
			w.Nodes[replica-1].DamageBlobs(150, 151, 390)
			w.start(100)
			planner := rewrap.NewPlanner(lease)
			r := w.runLeader(planner, fixedTime, []uint32{1, 3}, func(r fsm.Rotation) bool { return len(r.SuspectBlobs) == 3 })
			p := r.Rewrap.Partitions[0]
			if replica == 1 && p.Cursor != 150 {
				t.Errorf("the cursor is %d, not at the first bad blob", p.Cursor)
			}
			n := w.nodes[replica-1]
			n.mu.Lock()
			if !slices.Equal(n.undecryptable[0], []uint64{150, 151, 390}) {
				t.Errorf("the unit reported %v, not all bad blobs together", n.undecryptable)
			}
			n.mu.Unlock()
			must(t, w.Nodes[1].Repairer.CheckSuspectBlobs(t.Context()))
			r = w.runLeader(planner, fixedTime, w.allNodes(), isCutOver)
			if p := r.Rewrap.Partitions[0]; p.Pass != 1 || p.Lease != 1 {
				t.Errorf("after the repair, the owner did not continue with its pass and lease: %+v", p)
			}
			w.checkRewrapped(1, 400, nil)
		})
	}
}

func TestBatchEndsBeforeAnUndecryptableBlob(t *testing.T) {
	w := newTestCluster(t, 1, 1)
	w.CreateKeys(1, 30, 32)
	w.rotate()
	n := w.nodes[0]
	n.DamageBlobs(12, 20)
	runner, job := n.newRunner(100), rewrap.Jobs(w.assign(1, 2), 1)[0]
	writing, err := runner.NewPartitionWriter(job)
	must(t, err)
	b, err := writing.Next(t.Context())
	must(t, err)
	if b.Command.From != 1 || b.Command.To != 12 || b.Command.Count != 11 {
		t.Fatalf("the first batch is %+v", b.Command)
	}
	result, err := n.ProposeTable(t.Context(), &b.Command, b.Table)
	must(t, writing.HandleResult(b, result, err))
	b, err = writing.Next(t.Context())
	if runner.ReportResult(t.Context(), job, err); b != nil || len(n.undecryptable) != 1 || !slices.Equal(n.undecryptable[0], []uint64{12, 20}) {
		t.Errorf("the next batch is %+v, and the unit reported %v", b, n.undecryptable)
	}
}

// TestVerifierFindsMissingBlobs: the verifier notices that the owner has proposed an empty batch
// for the whole partition.
func TestVerifierFindsMissingBlobs(t *testing.T) {
	w := newTestCluster(t, 1, 1)
	w.CreateKeys(1, 30, 32)
	w.rotate()
	n, r := w.nodes[1], w.assign(1, 2)
	p := r.Rewrap.Partitions[0]
	w.MustPropose(&fsm.PutBatch{Order: r.Order, Pass: p.Pass, Lease: p.Lease, From: p.From, To: p.End})
	runner, job := n.newRunner(100), rewrap.Jobs(w.Rotation(), 2)[0]
	runner.ReportResult(t.Context(), job, runner.VerifyPartition(t.Context(), job))
	if found := n.failures(); len(found) != 1 || found[0].Kind != rewrap.CorruptPartition {
		t.Errorf("the verifier reported %+v, not one corrupt partition", found)
	}
}

func TestUndecryptableBlobIsQuarantined(t *testing.T) {
	w := newTestCluster(t, 1, 1)
	w.CreateKeys(1, 300, 32)
	w.rotate()
	for _, n := range w.nodes {
		n.DamageBlobs(120, 250)
		n.start(100)
	}
	planner := rewrap.NewPlanner(lease)
	w.runLeader(planner, fixedTime, w.allNodes(), func(r fsm.Rotation) bool { return len(r.SuspectBlobs) == 2 })
	must(t, w.Nodes[1].Repairer.CheckSuspectBlobs(t.Context()))
	if s := w.Rotation().State; s != fsm.StateBlocked {
		t.Fatalf("no unit can decrypt two blobs, and the rotation is %v", s)
	}
	w.QuarantineSuspects()
	w.runLeader(planner, fixedTime, w.allNodes(), isCutOver)
	w.checkRewrapped(1, 300, func(i int) bool { return i == 120 || i == 250 })
}
