package reconcile_test

import (
	"bytes"
	"context"
	"errors"
	"testing"

	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/tests/testcluster"
)

// TestUnitActsOnlyOnAppliedEntries: a unit does not clear its new register before the log entry
// that cancels the rotation is applied. It does not activate the new master key before the cutover
// is applied.
func TestUnitActsOnlyOnAppliedEntries(t *testing.T) {
	r := newTestCluster(t, testcluster.Options{})
	n, other := r.Nodes[0], r.Nodes[1]
	idle := func(when string) {
		t.Helper()
		before, registers := n.UnitDir["unit.sealed"], n.Unit.Status().Registers
		if acted, err := n.Reconciler.Step(t.Context()); acted || err != nil {
			t.Errorf("%s: the unit took a step (error: %v)", when, err)
		}
		if !bytes.Equal(before, n.UnitDir["unit.sealed"]) || n.Unit.Status().Registers != registers {
			t.Errorf("%s: the unit has changed, its registers are %v", when, n.Unit.Status().Registers)
		}
	}
	acts := func(when string, current, next masterkey.Pattern) {
		t.Helper()
		if acted, err := n.Reconciler.Step(t.Context()); !acted || err != nil {
			t.Errorf("%s: the unit took no step (error: %v)", when, err)
		}
		if got := n.Unit.Status().Registers; got.CurrentPattern != current || got.NewPattern != next {
			t.Errorf("%s: the registers are %v", when, got)
		}
	}
	none, old := masterkey.Pattern{}, n.Unit.Status().Registers.CurrentPattern

	r.Submit(order.Rotate, nil)
	r.AdvanceTo(fsm.StateCommitting)
	acts("commit", old, n.Unit.Status().Registers.NewPattern)
	cancel := r.CancelOrder()
	idle("the cancel is signed")
	r.MustPropose(cancel)
	acts("the cancel is applied", old, none)
	r.AdvanceTo(fsm.StateCancelled)

	r.Submit(order.Rotate, nil)
	r.AdvanceTo(fsm.StateCommitting)
	next := n.Unit.Status().Registers.NewPattern
	acts("commit", old, next)
	idle("the other unit has not committed")
	if acted, err := other.Reconciler.Step(t.Context()); !acted || err != nil {
		t.Fatal(err)
	}
	if state := r.Rotation().State; state != fsm.StateActivating {
		t.Fatalf("every unit has committed, and the state is %v, want %v", state, fsm.StateActivating)
	}
	if _, err := r.Nodes[0].Propose(t.Context(), r.CancelOrder()); !errors.Is(err, fsm.ErrTooLateToCancel) {
		t.Errorf("a cancel after the cutover: got %v, want ErrTooLateToCancel", err)
	}
	acts("the cutover is applied", next, none)
	r.AdvanceTo(fsm.StateComplete)
}

// clearCurrent returns the approval to clear the current register of unit 1.
func (r *testCluster) clearCurrent() order.SignedApproval {
	s := r.Nodes[0].Unit.Status()
	return r.Administrators.SignApproval(order.Approval{Step: order.StepClearCurrent, Cluster: testcluster.ClusterID, Incarnation: 1, Unit: s.Identity,
		Generation: s.Generation})
}

// TestClearCurrentIsAppliedAfterItsEntry: a unit clears its current register only after the log
// entry with the approval, and only once, even if the node crashes. Afterwards the unit can get the
// master key again.
func TestClearCurrentIsAppliedAfterItsEntry(t *testing.T) {
	r := newTestCluster(t, testcluster.Options{})
	n, key := r.Nodes[0], r.Nodes[0].Unit.Status().Registers.CurrentPattern
	approved := r.clearCurrent()
	before := n.UnitDir["unit.sealed"]
	if acted, err := n.Reconciler.Step(t.Context()); acted || err != nil || !bytes.Equal(before, n.UnitDir["unit.sealed"]) {
		t.Fatalf("before the log entry with the approval, the unit took a step: %t (error: %v)", acted, err)
	}
	r.MustPropose(&fsm.ClearCurrent{Approval: cryptounittest.Encode(&approved)})
	noLeader := errors.New("no leader")
	n.BeforeStatement.Set(func(fsm.Command) error { return noLeader })
	if _, err := n.Reconciler.Step(t.Context()); !errors.Is(err, noLeader) || n.Unit.Status().Registers != masterkey.Empty() {
		t.Fatalf("without a leader, the unit must clear its register and return an error: the registers are %v, the error is %v", n.Unit.Status().Registers, err)
	}
	n.BeforeStatement.Set(nil)
	n.Restart()
	generation := n.Unit.Status().Generation
	r.reconcileAll()
	if now := n.Unit.Status(); now.Registers != masterkey.Empty() || now.Generation != generation {
		t.Errorf("after a crash the unit has generation %d, want %d, and the registers %v, want empty ones", now.Generation, generation, now.Registers)
	}
	if known := r.unitRecord(1); len(known.ClearApproval) > 0 || known.Generation != generation {
		t.Errorf("the state has generation %d, want %d, and an approval: %t", known.Generation, generation, len(known.ClearApproval) > 0)
	}
	r.MustPropose(r.Order(order.Recover, func(o *order.Order) {
		o.Subject = order.Subject{Pattern: o.CurrentPattern, Units: o.Units[:1]}
	}))
	r.AdvanceTo(fsm.StateComplete)
	if got := n.Unit.Status().Registers; got.CurrentPattern != key {
		t.Errorf("after the recovery the registers are %v, want the master key %v", got, key)
	}
	r.Submit(order.Rotate, nil)
	r.AdvanceTo(fsm.StateComplete)
}

// TestRejectedClearCurrentIsNotRetried: a unit does not clear its current register if no other unit
// has the master key, or if the administrators did not sign the approval. Then it must not try
// again later.
func TestRejectedClearCurrentIsNotRetried(t *testing.T) {
	r := newTestCluster(t, testcluster.Options{})
	n := r.Nodes[0]
	before := n.Unit.Status().Registers
	wantUsedUp := func(when string) {
		t.Helper()
		r.reconcileAll()
		if now := n.Unit.Status().Registers; now != before || len(r.unitRecord(1).ClearApproval) > 0 {
			t.Errorf("%s: the registers are %v, and the state still has the approval: %t", when, now, len(r.unitRecord(1).ClearApproval) > 0)
		}
	}
	approved := r.clearCurrent()
	r.MustPropose(&fsm.ClearCurrent{Approval: cryptounittest.Encode(&approved)})
	n.GuardLastKey.Set(func(context.Context, func() error) error { return errors.New("no other unit has the key") })
	wantUsedUp("no other unit has the key")
	n.GuardLastKey.Set(nil)

	approved = r.clearCurrent()
	approved.Signatures = nil
	unsigned := &fsm.ClearCurrent{Approval: cryptounittest.Encode(&approved)}
	r.wantRejected("without a signature", unsigned, fsm.ErrSignature)
	r.ApplyUnchecked(unsigned)
	wantUsedUp("without a signature")
	r.Submit(order.Rotate, nil)
	r.AdvanceTo(fsm.StateComplete)
}
