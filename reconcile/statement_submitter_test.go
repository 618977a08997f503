package reconcile_test

import (
	"bytes"
	"errors"
	"slices"
	"testing"

	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/reconcile"
	"tumbler/tests/testcluster"
)

// withTwoParts changes an order so that its new master key is combined from two key parts.
func withTwoParts(o *order.Order) {
	o.Generator, o.Parts, o.Commit, o.Activate = 0, 2, order.NeedsApproval, order.NeedsApproval
}

// startPartsOrder submits an order for a master key of two key parts, and returns when the units
// accept the parts.
func (r *testCluster) startPartsOrder(kind order.Kind) {
	r.t.Helper()
	r.RegisterUnits()
	r.MustPropose(r.Order(kind, withTwoParts))
	r.AdvanceTo(fsm.StateLoading)
}

// sealPart encrypts a key part for a unit, as a custodian's workstation does.
func (r *testCluster) sealPart(unit, part uint32, value []byte) order.Envelope {
	r.t.Helper()
	record := must[*order.DecodedEvidence](r.t)(r.evidence().Verify(&r.Administrators.Administrators))
	return cryptounittest.SealPart(record, unit, part, value, r.Administrators.Keys[0])
}

// loadPart gives the unit of n a key part, and checks the reply. waiting has the numbers of the
// parts that the unit must have afterwards, or nothing if it must have combined all parts.
func (r *testCluster) loadPart(n *testcluster.Node, part uint32, value []byte, waiting ...uint32) {
	r.t.Helper()
	number := n.Unit.Status().Number
	signed, loaded, err := n.Submitter.LoadPart(r.t.Context(), r.sealPart(number, part, value))
	if err != nil {
		r.t.Fatalf("part %d for unit %d: %v", part, number, err)
	}
	reply := must[*order.PartReply](r.t)(signed.Verify(n.Unit.Status().Identity))
	if reply.Part != part || reply.Pattern != masterkey.PatternOf(value) || !slices.Equal(reply.Waiting, waiting) || loaded != (len(waiting) == 0) {
		r.t.Errorf("unit %d has all parts: %t, and its reply to part %d is %+v", number, loaded, part, reply)
	}
}

func partValue(b byte) []byte { return bytes.Repeat([]byte{b}, masterkey.Size) }

// TestMasterKeyIsLoadedFromParts: unit 1 gets part 2 first, and unit 2 gets part 1 first. Node 1
// restarts between the parts.
func TestMasterKeyIsLoadedFromParts(t *testing.T) {
	r := newTestCluster(t, testcluster.Options{Uninitialized: true})
	lastSteps := map[order.Kind]order.Step{order.Init: order.StepSetImmediate, order.Rotate: order.StepActivate}
	for i, kind := range []order.Kind{order.Init, order.Rotate} {
		first, second := partValue(byte(31*i+1)), partValue(byte(66*i+2))
		r.startPartsOrder(kind)
		one, two := r.Nodes[0], r.Nodes[1]
		r.loadPart(one, 2, second, 2)
		r.loadPart(two, 1, first, 1)
		one.Restart()
		r.loadPart(one, 2, second, 2) // the same part again
		if r.Rotation().State != fsm.StateLoading || one.Unit.Status().Registers.New != masterkey.NewRegisterEmpty {
			t.Fatalf("%v: the unit combined a master key, but it has only one of two parts", kind)
		}
		r.loadPart(one, 1, first)
		r.loadPart(two, 2, second)
		if state := r.Rotation().State; state != fsm.StateCommitting {
			t.Fatalf("%v: every unit has loaded the master key, and the state is %v, want %v", kind, state, fsm.StateCommitting)
		}
		if reply, loaded, err := one.Submitter.LoadPart(t.Context(), order.Envelope{Order: r.Rotation().Order}); err != nil || reply != nil || !loaded {
			t.Errorf("%v: a part after the last one: the reply is %v, loaded is %t, and the error is %v", kind, reply, loaded, err)
		}
		r.MustPropose(r.Approval(order.StepCommit))
		if kind == order.Rotate {
			r.AdvanceTo(fsm.StateRewrapped)
		} else {
			r.reconcileAll()
		}
		r.MustPropose(r.Approval(lastSteps[kind]))
		r.AdvanceTo(fsm.StateComplete)
		for _, n := range r.Nodes {
			if got := n.Unit.Status().Registers; got.CurrentPattern != r.Rotation().NewPattern || got.New != masterkey.NewRegisterEmpty {
				t.Errorf("%v: at the end the registers are %v", kind, got)
			}
		}
	}
}

// TestLoadedStatementIsSubmittedAfterACrash: the unit has all key parts and has written its file,
// but the node crashes before it has submitted the unit's statement.
func TestLoadedStatementIsSubmittedAfterACrash(t *testing.T) {
	r := newTestCluster(t, testcluster.Options{Uninitialized: true})
	r.startPartsOrder(order.Init)
	one, two := r.Nodes[0], r.Nodes[1]
	r.loadPart(one, 1, partValue(1), 1)
	one.BeforeStatement.Set(func(fsm.Command) error { return errors.New("no leader") })
	r.loadPart(one, 2, partValue(2))
	select {
	case <-one.Submitter.Wake():
	default:
		t.Error("the Reconciler was not woken")
	}
	if r.Rotation().NewPattern != (fsm.Pattern{}) {
		t.Fatal("the state has the statement")
	}
	one.BeforeStatement.Set(nil)
	one.Restart()
	if acted, err := one.Reconciler.Step(t.Context()); !acted || err != nil {
		t.Fatalf("after a crash the unit took a step: %t (error: %v)", acted, err)
	}
	if r.Rotation().NewPattern == (fsm.Pattern{}) {
		t.Error("the state does not have the statement")
	}
	if acted, err := two.Reconciler.Step(t.Context()); acted || err != nil {
		t.Errorf("a unit without key parts took a step: %t (error: %v)", acted, err)
	}
}

// TestUnitWithAWrongPartSubmitsNothing: a unit that got a wrong key part has another master key
// than the other unit. The state would reject its statement each time.
func TestUnitWithAWrongPartSubmitsNothing(t *testing.T) {
	r := newTestCluster(t, testcluster.Options{Uninitialized: true})
	r.startPartsOrder(order.Init)
	one, two := r.Nodes[0], r.Nodes[1]
	r.loadPart(one, 1, partValue(1), 1)
	r.loadPart(two, 1, partValue(1), 1)
	one.BeforeStatement.Set(func(fsm.Command) error { return errors.New("no leader") })
	r.loadPart(one, 2, partValue(3))
	one.BeforeStatement.Set(nil)
	r.loadPart(two, 2, partValue(2))
	before := len(r.Commands)
	if acted, err := one.Reconciler.Step(t.Context()); acted || err != nil || len(r.Commands) != before {
		t.Errorf("the unit with the wrong part took a step: %t (error: %v)", acted, err)
	}
	r.MustPropose(r.CancelOrder())
	r.AdvanceTo(fsm.StateCancelled)
	if got := one.Unit.Status().Registers; got.New != masterkey.NewRegisterEmpty {
		t.Errorf("after the cancel the registers are %v", got)
	}
}

func TestKeyPartsAreAcceptedOnlyForTheOpenOrder(t *testing.T) {
	r := newTestCluster(t, testcluster.Options{Uninitialized: true})
	n := r.Nodes[0]
	wantRejected := func(when string, e order.Envelope, want error) {
		t.Helper()
		before := n.Unit.Status().Generation
		if _, _, err := n.Submitter.LoadPart(t.Context(), e); !errors.Is(err, want) || n.Unit.Status().Generation != before {
			t.Errorf("%s: a key part must be rejected with %v, got %v", when, want, err)
		}
	}
	wantRejected("before the first order", order.Envelope{}, reconcile.ErrNotLoading)
	r.MustPropose(r.Order(order.Init, withTwoParts))
	wantRejected("before the units are ready", order.Envelope{Order: r.Rotation().Order}, reconcile.ErrNotLoading)
	r.AdvanceTo(fsm.StateLoading)
	valid := r.sealPart(1, 1, partValue(1))
	other := valid
	other.Order[0] ^= 1
	wantRejected("for another order", other, reconcile.ErrNotLoading)
	other = valid
	other.Part = 2
	wantRejected("with another part number", other, order.ErrInvalidSignature)
	r.loadPart(n, 1, partValue(1), 1)
	r.MustPropose(r.CancelOrder())
	wantRejected("during the cancel", valid, reconcile.ErrNotLoading)
	r.AdvanceTo(fsm.StateCancelled)
	wantRejected("after the cancel", valid, reconcile.ErrNotLoading)
	r.MustPropose(r.Order(order.Init, nil))
	r.AdvanceTo(fsm.StateLoading)
	wantRejected("if a unit generates the master key", order.Envelope{Order: r.Rotation().Order}, order.ErrWrongKind)
}

// TestKeyPartsStayOutOfTheState: neither a key part nor its verification pattern is in the log or
// in the state.
func TestKeyPartsStayOutOfTheState(t *testing.T) {
	r := newTestCluster(t, testcluster.Options{Uninitialized: true})
	r.startPartsOrder(order.Init)
	var log bytes.Buffer
	for _, n := range r.Nodes {
		n.BeforeStatement.Set(func(c fsm.Command) error {
			log.Write(must[[]byte](t)(fsm.Encode(c, fsm.RequestID{})))
			return nil
		})
		r.loadPart(n, 1, partValue(1), 1)
		r.loadPart(n, 2, partValue(2))
	}
	r.MustPropose(r.Approval(order.StepCommit))
	r.reconcileAll()
	r.MustPropose(r.Approval(order.StepSetImmediate))
	r.AdvanceTo(fsm.StateComplete)
	view := r.View()
	defer view.Close()
	receipt := must[fsm.Receipt](t)(view.Receipt(r.Rotation().Order))
	for _, der := range slices.Concat(receipt.Statements, receipt.Approvals) {
		log.Write(der)
	}
	for _, u := range view.Units() {
		log.Write(u.Report)
		log.Write(u.GenerationProof)
	}
	for _, b := range []byte{1, 2} {
		pattern := masterkey.PatternOf(partValue(b))
		for what, secret := range map[string][]byte{"value": partValue(b)[:16], "pattern": pattern[:16]} {
			if bytes.Contains(log.Bytes(), secret) {
				t.Errorf("the log or the state has the %s of key part %d", what, b)
			}
		}
	}
	if whole := r.Rotation().NewPattern; !bytes.Contains(log.Bytes(), whole[:16]) {
		t.Error("the search does not even find the pattern of the master key, so this test is not valid")
	}
}
