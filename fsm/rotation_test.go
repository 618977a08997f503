package fsm

import (
	"bytes"
	"errors"
	"slices"
	"testing"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

func TestInitAndRotation(t *testing.T) {
	w := newTestCluster(t, 3, 2)
	w.mustPropose(w.order(order.Init, nil))
	w.advanceTo(StateComplete)
	for i := range 20 {
		w.createKey(byte(i + 1))
	}
	w.registerAll()
	w.mustPropose(w.order(order.Rotate, nil))
	w.advanceTo(StateRewrapping)
	w.createKey(99)
	w.rewrap(1, 4)
	if got := w.rotationState(); got != StateActivating {
		t.Fatalf("all partitions are verified, and the order is %v", got)
	}
	w.advanceTo(StateComplete)
	v := w.view()
	defer v.Close()
	r, _ := v.Rotation()
	pattern := v.Cluster().Pattern
	if r.OldPattern == (Pattern{}) || pattern == r.OldPattern || v.KeyCounts() != (Counts{0, 21, 0}) {
		t.Fatalf("master key %v after %v, %v keys", pattern, r.OldPattern, v.KeyCounts())
	}
	count := 0
	if err := v.Blobs(v.CurrentEpoch(), 1, 100, func(_ uint64, b []byte) (bool, error) {
		count++
		return true, w.units[2].Check(b)
	}); err != nil || count != 21 {
		t.Fatalf("a unit can decrypt %d keys: %v", count, err)
	}
	for _, u := range w.units {
		s := u.Status()
		if s.Registers != (masterkey.Registers{Current: masterkey.CurrentRegisterValid, CurrentPattern: pattern, New: masterkey.NewRegisterEmpty}) {
			t.Errorf("unit %d: %+v", s.Number, s.Registers)
		}
		if retired := len(s.Retired); (retired == 1) != (s.Role == order.Recovery) {
			t.Errorf("unit %d has %d retired keys", s.Number, retired)
		}
	}
	if rotations, err := v.Rotations(); err != nil || len(rotations) != 2 {
		t.Fatalf("the state has the rotations %+v, %v, not an init and a rotation", rotations, err)
	}
	_, evidence, _ := w.evidence()
	verified, err := evidence.Verify(&w.administrators.Administrators)
	if err != nil {
		t.Fatal(err)
	}
	if err := order.Needs(order.StepActivate, 0, verified); err != nil {
		t.Fatal(err)
	}
}

// TestStepsOfARotation: the record has every state of a rotation with its time. A partition that
// starts over many times does not make the record long.
func TestStepsOfARotation(t *testing.T) {
	w := newRewrappingCluster(t, 1)
	for range maxSteps {
		r, _, _ := w.evidence()
		p := r.Rewrap.Partitions[0]
		w.mustPropose(&PutBatch{Order: r.Order, Pass: p.Pass, From: p.From, To: p.End, At: w.clock})
		w.mustPropose(&AssignPartitions{Order: r.Order, Assignments: []Assignment{{Reset: true}}, At: w.clock})
	}
	w.rewrap(1, 2)
	w.advanceTo(StateComplete)
	r, _, _ := w.evidence()
	var states []RotationState
	for i, s := range r.Steps {
		if states = append(states, s.State); i > 0 && s.At < r.Steps[i-1].At || s.At == 0 {
			t.Errorf("step %d, %v, has the time %d", i, s.State, s.At)
		}
	}
	first := []RotationState{StatePreparing, StateGenerating, StateLoading, StateCommitting, StateRewrapping, StateVerifying, StateRewrapping}
	last := []RotationState{StateRewrapping, StateVerifying, StateRewrapped, StateActivating, StateComplete}
	if len(states) != maxSteps || !slices.Equal(states[:len(first)], first) || !slices.Equal(states[maxSteps-len(last):], last) {
		t.Errorf("the rotation had the states %v", states)
	}
	if r.Opened != r.Steps[0].At || r.CutoverAt != r.Steps[maxSteps-2].At || r.Closed != r.Steps[maxSteps-1].At {
		t.Errorf("opened at %d, cutover at %d, closed at %d, but the steps are %v", r.Opened, r.CutoverAt, r.Closed, r.Steps)
	}
}

// TestCancelAtEveryStateKeepsTheBytes: after a cancel, the blobs of the current epoch are
// unchanged, and there is no other epoch.
func TestCancelAtEveryStateKeepsTheBytes(t *testing.T) {
	w := newInitializedCluster(t, 3)
	blobs := func() (all []byte) {
		v := w.view()
		defer v.Close()
		if err := scanPrefix(v.snap.get(), dbKey(prefixBlob), func(key, blob []byte) (bool, error) {
			all = append(append(all, key...), blob...)
			return true, nil
		}); err != nil {
			t.Fatal(err)
		}
		return all
	}
	before := blobs()
	for _, at := range []RotationState{
		StatePreparing, StateGenerating, StateLoading, StateCommitting, StateRewrapping, StateVerifying, StateRewrapped, StateBlocked,
	} {
		w.registerAll()
		w.mustPropose(w.order(order.Rotate, func(o *order.Order) { o.Activate = order.NeedsApproval }))
		w.reconcile(at)
		switch at { //nolint:exhaustive // the steps of the units lead to the other states
		case StateVerifying:
			r, _, _ := w.evidence()
			w.mustPropose(&AssignPartitions{Order: r.Order, Assignments: []Assignment{{Owner: 1}}})
			w.rewrapPartition(1, 0)
		case StateRewrapped:
			w.rewrap(1, 2)
		case StateBlocked:
			w.reportSuspect(1, 1, 2, 3)
		}
		if got := w.rotationState(); got != at {
			t.Fatalf("the order is %v, not %v", got, at)
		}
		w.store = w.restartStore(w.store)
		w.mustPropose(w.cancelOrder())
		w.store = w.restartStore(w.store)
		w.advanceTo(StateCancelled)
		if !bytes.Equal(blobs(), before) {
			t.Errorf("an order was cancelled while it was %v, and the blobs have changed", at)
		}
	}
	if hashStore(t, w.store) != hashStore(t, w.other) {
		t.Error("a replica that was restarted in every state differs")
	}
}

// submitForged submits a statement in the name of each unit. The units did not make the statements.
func (w *testCluster) submitForged(kind order.StatementKind, pattern Pattern, units ...uint32) {
	w.t.Helper()
	for _, n := range units {
		w.mustPropose(w.forgedStatement(kind, n, func(s *order.Statement) { s.Pattern = pattern }))
	}
}

// withKeyParts changes an order so that its master key comes from two key parts, and its steps need
// approvals.
func withKeyParts(o *order.Order) {
	o.Generator, o.Parts, o.Commit, o.Activate = 0, 2, order.NeedsApproval, order.NeedsApproval
}

// TestApprovalOrderOfInitWithKeyParts: administrators can approve a step only when the steps before
// it are complete. A rejected approval of another master key does not keep the right one from being
// accepted.
func TestApprovalOrderOfInitWithKeyParts(t *testing.T) {
	w := newTestCluster(t, 2, 1)
	w.mustPropose(w.order(order.Init, withKeyParts))
	w.advanceTo(StateLoading)
	r, _, _ := w.evidence()
	key, other := Pattern{77}, Pattern{78}
	approval := func(step order.Step, p Pattern) *SubmitApproval { return w.approval(step, p, r.Order) }
	tooEarly := func(when string) {
		t.Helper()
		w.expectRejected(t,
			rejected{"commit " + when, approval(order.StepCommit, key), ErrApprovalEarly},
			rejected{"set-immediate " + when, approval(order.StepSetImmediate, key), ErrApprovalEarly},
		)
	}
	tooEarly("before there is a key")
	w.submitForged(order.Loaded, key, 1, 2)
	tooEarly("before all units have loaded the key")
	w.submitForged(order.Loaded, key, 3)
	w.expectRejected(t,
		rejected{"activate", approval(order.StepActivate, key), ErrApprovalNotRequired},
		rejected{"commit of another key", approval(order.StepCommit, other), ErrApprovalMismatch},
		rejected{"set-immediate of another key", approval(order.StepSetImmediate, other), ErrApprovalMismatch},
	)
	w.mustPropose(approval(order.StepSetImmediate, key))
	w.mustPropose(approval(order.StepCommit, key))
	w.submitForged(order.Committed, key, 1, 2)
	if state := w.rotationState(); state != StateCommitting {
		t.Fatalf("one unit has not committed, and the order is %v", state)
	}
	w.submitForged(order.Committed, key, 3)
	if state := w.rotationState(); state != StateActivating {
		t.Fatalf("all units have committed, and the order is %v", state)
	}
	w.submitForged(order.Activated, key, 1, 2, 3)
	if state := w.rotationState(); state != StateComplete {
		t.Fatalf("all units have activated the key, and the order is %v", state)
	}
}

// TestActivationApprovalNeedsEveryUnitCommitted: the state accepts an approval of the activation
// once every unit has committed, even before the rewrap is complete.
func TestActivationApprovalNeedsEveryUnitCommitted(t *testing.T) {
	w := newInitializedCluster(t, 1)
	w.mustPropose(w.order(order.Rotate, withKeyParts))
	w.advanceTo(StateLoading)
	r, _, _ := w.evidence()
	key := Pattern{77}
	activate := w.approval(order.StepActivate, key, r.Order)
	tooEarly := func(when string) {
		t.Helper()
		w.expectRejected(t, rejected{when, activate, ErrApprovalEarly},
			rejected{when, w.approval(order.StepSetImmediate, key, r.Order), ErrApprovalNotRequired})
	}
	tooEarly("before there is a key")
	w.submitForged(order.Loaded, key, 1, 2, 3)
	tooEarly("before the commit is approved")
	w.mustPropose(w.approval(order.StepCommit, key, r.Order))
	w.submitForged(order.Committed, key, 1, 2)
	tooEarly("before the last unit has committed")
	w.submitForged(order.Committed, key, 3)
	w.mustPropose(activate)
	if state := w.rotationState(); state != StateRewrapping {
		t.Fatalf("after the approval the order is %v", state)
	}
}

func TestActivationApprovalOfInitNeedsEveryUnitCommitted(t *testing.T) {
	w := newTestCluster(t, 1, 1)
	w.mustPropose(w.order(order.Init, func(o *order.Order) { o.Activate = order.NeedsApproval }))
	w.advanceTo(StateCommitting)
	r, _, _ := w.evidence()
	activate := w.approval(order.StepActivate, r.NewPattern, r.Order)
	w.expectRejected(t, rejected{"before the units have committed", activate, ErrApprovalEarly})
	w.reconcile(StateActivating)
	w.mustPropose(activate)
	w.advanceTo(StateComplete)
}

// TestEnvelopesAreDeletedAfterUse: an envelope is deleted when its unit has loaded the key, and at
// the latest when the order ends. So somebody who steals the file of a unit later finds no envelope
// in the state that the file could decrypt.
func TestEnvelopesAreDeletedAfterUse(t *testing.T) {
	w := newTestCluster(t, 2, 1)
	expectEnvelope := func(unit uint32, want bool) {
		t.Helper()
		r, _, _ := w.evidence()
		v := w.view()
		defer v.Close()
		if _, err := v.Envelope(r.Order, unit); err != nil && !errors.Is(err, ErrNotFound) || (err == nil) != want {
			t.Errorf("the envelope of unit %d while the order is %v: %v", unit, r.State, err)
		}
	}
	w.mustPropose(w.order(order.Init, nil))
	w.advanceTo(StateLoading)
	expectEnvelope(1, true)
	expectEnvelope(2, true)
	loaded, _, _ := w.takeStep(1)
	w.mustPropose(loaded)
	expectEnvelope(1, false)
	expectEnvelope(2, true)
	w.advanceTo(StateComplete)
	expectEnvelope(2, false)

	w.registerAll()
	w.mustPropose(w.order(order.Rotate, nil))
	w.advanceTo(StateLoading)
	expectEnvelope(1, true)
	w.mustPropose(w.cancelOrder())
	expectEnvelope(1, false)
	expectEnvelope(2, false)
}
