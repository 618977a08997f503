package fsm

import (
	"os"
	"path/filepath"
	"testing"

	"tumbler/cryptounit/order"
)

// TestIdentityIsFixedWhileOrderIsOpen: a unit cannot change its identity while an order of kind
// Init is open, because that order enrolls the units with the identities that it names.
func TestIdentityIsFixedWhileOrderIsOpen(t *testing.T) {
	w := newTestCluster(t, 2, 1)
	another := registerCommand(openUnit(t, t.TempDir(), 2, order.Operational))
	w.mustPropose(w.order(order.Init, nil))
	w.advanceTo(StateCommitting)
	w.expectRejected(t, rejected{"another identity", another, ErrIdentityChanged})
	w.mustPropose(w.cancelOrder())
	w.advanceTo(StateCancelled)
	w.mustPropose(another) // the unit was never enrolled
}

// TestUnenrolledUnitRejoins: another unit can have the number of an unenrolled one, and inherits
// nothing from it.
func TestUnenrolledUnitRejoins(t *testing.T) {
	w := newInitializedCluster(t, 0)
	w.mustPropose(w.order(order.Unenroll, func(o *order.Order) { o.Subject.Units = o.Units[1:2] }))
	w.mustPropose(w.registerCommand(2)) // the unit does not know yet that it was unenrolled
	unit := func() (Unit, bool) {
		v := w.view()
		defer v.Close()
		return v.Unit(2)
	}
	if u, _ := unit(); u.IsEnrolled() {
		t.Fatal("an unenrolled unit is enrolled again because it registered")
	}
	w.units[1] = openUnit(t, t.TempDir(), 2, order.Operational)
	w.mustPropose(w.registerCommand(2))
	if u, _ := unit(); u.IsEnrolled() || u.UnenrolledBy != (Digest{}) || u.Generation != w.units[1].Status().Generation {
		t.Fatalf("the new unit inherits something from the unenrolled one: %+v", u)
	}
	w.mustPropose(&RemoveUnit{Number: 2})
	w.expectRejected(t, rejected{"again", &RemoveUnit{Number: 2}, ErrUnitUnknown})
	w.store = w.restartStore(w.store)
	if _, known := unit(); known {
		t.Fatal("the unit is known again after a restart")
	}
}

// clearCurrentCommand returns a command with the administrators' approval that a unit clears its
// current register. change, if not nil, changes the approval before it is signed.
func (w *testCluster) clearCurrentCommand(unit uint32, change func(*order.Approval)) *ClearCurrent {
	w.t.Helper()
	s := w.units[unit-1].Status()
	a := &order.Approval{Step: order.StepClearCurrent, Cluster: w.cluster, Incarnation: 1, Unit: s.Identity, Generation: s.Generation}
	if change != nil {
		change(a)
	}
	return &ClearCurrent{Approval: w.signApproval(a)}
}

// applyClearCurrent lets a unit clear its current register, and submits a new report of the unit.
func (w *testCluster) applyClearCurrent(unit uint32) {
	w.t.Helper()
	v := w.view()
	u, _ := v.Unit(unit)
	v.Close()
	if err := w.units[unit-1].ClearCurrent(*must(order.DecodeSignedApproval(u.ClearApproval))); err != nil {
		w.t.Fatal(err)
	}
	w.mustPropose(w.registerCommand(unit))
}

// TestClearCurrentKeepsLastMasterKeyCopy: the last unit that has the master key keeps it. A unit
// that is about to clear its current register does not count as one that has it.
func TestClearCurrentKeepsLastMasterKeyCopy(t *testing.T) {
	w := newTestCluster(t, 2, 1)
	w.expectRejected(t, rejected{"before the init", w.clearCurrentCommand(1, nil), ErrUnitUnknown})
	w.mustPropose(w.order(order.Init, nil))
	w.advanceTo(StateGenerating)
	w.registerAll()
	w.expectRejected(t, rejected{"during the init", w.clearCurrentCommand(1, nil), ErrUnitUnknown})
	w.advanceTo(StateComplete)
	w.expectRejected(t, rejected{"the reports are older than the init", w.clearCurrentCommand(1, nil), ErrCurrentRegister})
	w.registerAll()
	w.createKey(1)
	w.mustPropose(w.order(order.Rotate, nil))
	w.advanceTo(StateRewrapping)
	w.registerAll()
	w.expectRejected(t, rejected{"while an order is open", w.clearCurrentCommand(1, nil), ErrOrderOpen})
	w.mustPropose(w.cancelOrder())
	w.advanceTo(StateCancelled)
	w.registerAll()
	w.expectRejected(t,
		rejected{"not an approval", &ClearCurrent{Approval: []byte{1}}, ErrApprovalMalformed},
		rejected{"another step", w.clearCurrentCommand(1, func(a *order.Approval) { a.Step = order.StepZeroize }), ErrApprovalMalformed},
		rejected{"another cluster", w.clearCurrentCommand(1, func(a *order.Approval) { a.Cluster[0] ^= 1 }), ErrOrderCluster},
		rejected{"another incarnation", w.clearCurrentCommand(1, func(a *order.Approval) { a.Incarnation++ }), ErrOrderCluster},
		rejected{"an unknown unit", w.clearCurrentCommand(1, func(a *order.Approval) { a.Unit[0] ^= 1 }), ErrUnitUnknown},
		rejected{"an old generation", w.clearCurrentCommand(1, func(a *order.Approval) { a.Generation-- }), ErrStaleGeneration},
	)

	first := w.clearCurrentCommand(1, nil)
	w.mustPropose(first)
	w.expectRejected(t,
		rejected{"the same approval again has no effect", first, nil},
		rejected{"a rotation", w.orderToReject(order.Rotate, nil), ErrCurrentRegister},
		rejected{"to unenroll the others", w.orderToReject(order.Unenroll, func(o *order.Order) { o.Subject.Units = o.Units[1:] }), ErrTooFewUnitsLeft},
	)
	w.mustPropose(w.clearCurrentCommand(2, nil))
	w.expectRejected(t, rejected{"the last unit", w.clearCurrentCommand(3, nil), ErrLastMasterKeyCopy})
	w.applyClearCurrent(1)
	w.expectRejected(t,
		rejected{"the last unit, when another has cleared its register", w.clearCurrentCommand(3, nil), ErrLastMasterKeyCopy},
		rejected{"an empty register", w.clearCurrentCommand(1, nil), ErrCurrentRegister},
	)
	w.applyClearCurrent(2)
	w.mustPropose(w.order(order.Recover, func(o *order.Order) {
		o.Subject = order.Subject{Pattern: o.CurrentPattern, Units: o.Units[:2]}
	}))
	w.advanceTo(StateComplete)
	w.registerAll()
	w.mustPropose(w.clearCurrentCommand(3, nil))
}

// TestClearCurrentApprovalIsForOneGeneration: once the unit has written its file again, the
// approval is no longer valid.
func TestClearCurrentApprovalIsForOneGeneration(t *testing.T) {
	w := newInitializedCluster(t, 0)
	w.mustPropose(w.clearCurrentCommand(1, nil))
	w.registerAll() // to report does not write the file
	if err := w.units[0].Reseal(); err != nil {
		t.Fatal(err)
	}
	w.expectRejected(t, rejected{"a rotation", w.orderToReject(order.Rotate, nil), ErrCurrentRegister})
	w.registerAll()
	w.mustPropose(w.order(order.Rotate, nil))
}

// TestRolledBackUnitIsRejected: somebody has restored an older copy of a unit's file. The state
// rejects the unit's report and its new statements.
func TestRolledBackUnitIsRejected(t *testing.T) {
	w := newInitializedCluster(t, 2)
	w.mustPropose(w.order(order.Rotate, nil))
	w.advanceTo(StateCommitting)
	path := filepath.Join(w.dirs[1], "unit.sealed")
	older := must(os.ReadFile(path))
	w.advanceTo(StateRewrapping)
	w.reportSuspect(1, 2)
	newer := must(os.ReadFile(path))
	restore := func(file []byte) {
		if err := os.WriteFile(path, file, 0o600); err != nil {
			t.Fatal(err)
		}
		w.restartUnit(2)
	}
	restore(older)
	r, evidence, _ := w.evidence()
	w.expectRejected(t,
		rejected{"its report", w.registerCommand(2), ErrRolledBack},
		rejected{"a statement that the state has", w.statement(must(w.units[1].Commit(evidence)), nil), nil},
		rejected{"a new statement", w.statement(must(w.units[1].CannotDecrypt(r.Order, 2, w.corruptedBlob(2))), nil), ErrStaleGeneration},
	)
	restore(newer)
	w.mustPropose(w.registerCommand(2))
	w.reportSuspect(2, 2)
}
