package reconcile_test

import (
	"context"
	"crypto/ed25519"
	"crypto/sha256"
	"errors"
	"testing"

	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/reconcile"
	"tumbler/tests/testcluster"
)

// TestStartupWaitsForReadIndex: until RaftLog.Read succeeds, the state of a node that starts can be
// old. So the node must neither propose anything nor decide whether its unit was rolled back.
func TestStartupWaitsForReadIndex(t *testing.T) {
	r := newTestCluster(t, testcluster.Options{})
	n := r.Nodes[0]
	start := func(beforeRead func() error) error {
		submitter := reconcile.NewStatementSubmitter(reconcile.Config{
			Number: 1, Role: n.Role, Unit: n.Unit, Store: n.Store, RaftLog: delayedLog{n, beforeRead}, OnFatal: func(error) {},
		})
		startup := reconcile.StartupCheck{Submitter: submitter, Bootstrapped: func() bool { return true }}
		return startup.Wait(t.Context())
	}

	reads, before := 0, len(r.Commands)
	err := start(func() error {
		if len(r.Commands) > before {
			t.Error("the node proposed something before its state was up to date")
		}
		if reads++; reads < 3 {
			return errors.New("no quorum")
		}
		return nil
	})
	if err != nil || reads != 3 || len(r.Commands) != before+1 {
		t.Errorf("got %d reads and %d proposals, want 3 and 1: %v", reads, len(r.Commands)-before, err)
	}

	// The state gets the unit's newest report only after the node has started.
	old := n.UnitDir["unit.sealed"]
	if err := n.Unit.Reseal(); err != nil {
		t.Fatal(err)
	}
	newest := must[order.SignedStatement](t)(n.Unit.Report())
	restartWithFile(n, old)
	err = start(func() error {
		known := r.unitRecord(1)
		r.MustPropose(&fsm.RegisterUnit{Number: 1, Identity: known.Identity, Role: known.Role, Report: must[[]byte](t)(newest.Encode())})
		return nil
	})
	if !errors.Is(err, reconcile.ErrOldUnitFile) {
		t.Errorf("a start with an old file: got %v, want ErrOldUnitFile", err)
	}
}

// restartWithFile restarts a node with another file of its unit.
func restartWithFile(n *testcluster.Node, file []byte) {
	n.UnitDir["unit.sealed"] = file
	n.Restart()
}

// delayedLog calls beforeRead before each Read.
type delayedLog struct {
	reconcile.RaftLog
	beforeRead func() error
}

func (l delayedLog) Read(ctx context.Context) (*fsm.View, error) {
	if err := l.beforeRead(); err != nil {
		return nil, err
	}
	return l.RaftLog.Read(ctx)
}

func TestRolledBackUnitIsDetected(t *testing.T) {
	r := newTestCluster(t, testcluster.Options{})
	n := r.Nodes[0]
	old := n.UnitDir["unit.sealed"]
	r.Submit(order.Rotate, nil)
	r.AdvanceTo(fsm.StateCommitting)
	newest := n.UnitDir["unit.sealed"]
	wantStopped := func(when string, do func() error) {
		t.Helper()
		restartWithFile(n, old)
		if err := do(); !errors.Is(err, reconcile.ErrOldUnitFile) || !errors.Is(n.Failed.Get(), reconcile.ErrOldUnitFile) {
			t.Errorf("%s: the error is %v, and the node stops because of %v", when, err, n.Failed.Get())
		}
	}
	start := func() error { return n.Submitter.CheckGeneration(t.Context()) }
	if err := start(); err != nil || n.Failed.Get() != nil {
		t.Errorf("with the newest file: %v", err)
	}
	wantStopped("at the start", start)
	wantStopped("with a report", func() error { return n.Submitter.Register(t.Context()) })
	wantStopped("with a statement", func() error {
		return n.Submitter.Submit(t.Context(), func() (order.SignedStatement, error) { return n.Unit.Accept(r.evidence().Order) })
	})

	// A compromised leader lets the state discard the unit's newest statement. The statements of
	// the rotation remain.
	known := r.unitRecord(1)
	forged := forge(t, known.Identity, 1, &order.Statement{Kind: order.ReportOnly, Generation: 1, Report: decodeReport(t, known.Report)})
	r.ApplyUnchecked(&fsm.DiscardForgedStatement{Number: 1, Identity: known.Identity, ProofDigest: sha256.Sum256(known.GenerationProof), Report: forged})
	wantStopped("at the start, after the newest statement was discarded", start)

	restartWithFile(n, newest)
	if err := start(); err != nil || n.Failed.Get() != nil {
		t.Errorf("with the newest file again: %v", err)
	}
	r.AdvanceTo(fsm.StateComplete)
}

func TestForgedStatementsDoNotLookLikeARollback(t *testing.T) {
	const high = 1 << 40
	r := newTestCluster(t, testcluster.Options{})
	n := r.Nodes[0]
	wantRunning := func(when string, do func() error) {
		t.Helper()
		known := r.unitRecord(1)
		forged := forge(t, known.Identity, 1, &order.Statement{Kind: order.ReportOnly, Generation: high, Report: decodeReport(t, known.Report)})
		r.ApplyUnchecked(&fsm.RegisterUnit{Number: 1, Identity: known.Identity, Role: known.Role, Report: forged})
		if now := r.unitRecord(1).Generation; now != high {
			t.Fatalf("the state did not accept the forged report: the generation is %d", now)
		}
		if err := do(); err != nil || n.Failed.Get() != nil {
			t.Errorf("%s: the error is %v, and the node stops because of %v", when, err, n.Failed.Get())
		}
		if state, unit := r.unitRecord(1).Generation, n.Unit.Status().Generation; state != unit {
			t.Errorf("%s: the state has generation %d, the unit %d", when, state, unit)
		}
	}
	wantRunning("at the start", func() error { return n.Submitter.CheckGeneration(t.Context()) })
	wantRunning("with a report", func() error { return n.Submitter.Register(t.Context()) })

	r.Submit(order.Rotate, nil)
	r.AdvanceTo(fsm.StateLoading)
	wantRunning("with a statement", func() error {
		if _, err := n.Reconciler.Step(t.Context()); !errors.Is(err, fsm.ErrStaleGeneration) {
			t.Errorf("the first attempt: got %v, want ErrStaleGeneration", err)
		}
		_, err := n.Reconciler.Step(t.Context())
		return err
	})
	committed := &order.Statement{Kind: order.Committed, Generation: high, Order: r.Rotation().Order, Pattern: n.Unit.Status().Registers.NewPattern}
	r.ApplyUnchecked(&fsm.SubmitStatement{Statement: forge(t, r.unitRecord(2).Identity, 2, committed)})
	other := r.Nodes[1]
	if err := other.Submitter.CheckGeneration(t.Context()); err != nil || other.Failed.Get() != nil || r.unitRecord(2).Generation == high {
		t.Errorf("after a forged statement, the error is %v, and the node stops because of %v", err, other.Failed.Get())
	}
	// The evidence of the rotation now has a forged statement, so no unit takes the next step. The
	// administrators can cancel the rotation and start another one.
	r.MustPropose(r.CancelOrder())
	r.AdvanceTo(fsm.StateCancelled)
	r.Submit(order.Rotate, nil)
	r.AdvanceTo(fsm.StateComplete)
}

// forge returns a statement with an invalid signature.
func forge(t *testing.T, identity fsm.Identity, unit uint32, s *order.Statement) []byte {
	t.Helper()
	s.Cluster, s.Incarnation, s.Unit = order.ID{1}, 1, unit
	signed := must[*order.SignedStatement](t)(order.SignStatement(s, identity, func([]byte) []byte { return make([]byte, ed25519.SignatureSize) }))
	return must[[]byte](t)(signed.Encode())
}

func decodeReport(t *testing.T, der []byte) *order.Report {
	t.Helper()
	signed := must[*order.SignedStatement](t)(order.DecodeSignedStatement(der))
	return must[*order.Statement](t)(signed.Decode()).Report
}
