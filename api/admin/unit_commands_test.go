package admin

import (
	"context"
	"errors"
	"testing"
	"time"

	"tumbler/api/client"
	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/tests/testcluster"
)

// TestUnitCommandsNeedTheQuorumOfTheUnit checks zeroizing and clearing the current register.
func TestUnitCommandsNeedTheQuorumOfTheUnit(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	both, before := w.signers[:2], w.Nodes[1].Unit.Status()
	for step, call := range map[order.Step]func(unit uint32, approval []byte) error{
		order.StepZeroize: func(unit uint32, approval []byte) error {
			_, err := w.client.Zeroize(t.Context(), unit, client.ZeroizeRequest{Approval: approval})
			return err
		},
		order.StepClearCurrent: func(unit uint32, approval []byte) error {
			_, err := w.client.ClearCurrent(t.Context(), unit, approval)
			return err
		},
	} {
		another := order.StepZeroize + order.StepClearCurrent - step
		for name, c := range map[string]struct {
			unit     uint32
			approval []byte
			code     client.Code
			ret      int
		}{
			"nobody signed":            {2, nil, client.CodeTooFewSignatures, 208},
			"one signed":               {2, w.signedApproval(step, nil, both[0]), client.CodeTooFewSignatures, 208},
			"one signed twice":         {2, w.signedApproval(step, nil, both[0], both[0]), client.CodeTooFewSignatures, 208},
			"a stranger signed":        {2, w.signedApproval(step, nil, both[0], cryptounittest.NewKey()), client.CodeUnauthorizedSigner, 257},
			"for another unit":         {3, w.signedApproval(step, nil, both...), client.CodeInvalidRequest, 0},
			"for the unit as it was":   {2, w.signedApproval(step, func(a *order.Approval) { a.Generation-- }, both...), codeGeneration, 163},
			"for another step":         {2, w.signedApproval(another, nil, both...), client.CodeInvalidRequest, 0},
			"expired":                  {2, w.signedApproval(step, func(a *order.Approval) { a.NotAfter = time.Unix(1e9, 0) }, both...), "order_expired", 0},
			"no approval":              {2, []byte{1}, client.CodeInvalidOrder, 0},
			"a unit that nobody knows": {9, nil, client.CodeNotFound, 0},
		} {
			var got *client.Error
			if err := call(c.unit, c.approval); !errors.As(err, &got) || got.Code != c.code || got.ReturnCode != c.ret || len(w.proposed) != 0 {
				t.Errorf("%v, %s: %+v", step, name, err)
			}
		}
	}
	if now := w.Nodes[1].Unit.Status(); now.Generation != before.Generation {
		t.Errorf("the unit has changed: %+v", now)
	}
}

func TestZeroize(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	w.lastMasterKeyCopy = true
	before := w.Nodes[1].Unit.Status()
	zeroize := func(masterKey string) (client.ZeroizeResult, error) {
		return w.client.Zeroize(t.Context(), 2, client.ZeroizeRequest{Approval: w.signedApproval(order.StepZeroize, nil, w.signers[:2]...),
			MasterKey: masterKey})
	}
	for _, name := range []string{"", patternOf(2).String()} {
		if _, err := zeroize(name); !client.HasCode(err, codeLastMasterKeyCopy) || w.Nodes[1].Unit.Status().Identity != before.Identity {
			t.Errorf("the last copy of the master key, named %q: %v", name, err)
		}
	}
	got, err := zeroize(before.Registers.CurrentPattern.String())
	if err != nil || w.Nodes[1].Unit.Status().Registers != masterkey.Empty() || got.Number != 2 || got.PreviousIdentity != hexText(before.Identity) ||
		len(got.Report) == 0 || len(w.proposed) != 0 {
		t.Errorf("got %+v, %v", got, err)
	}
	if _, err := w.client.Zeroize(t.Context(), 2, client.ZeroizeRequest{}); !client.HasCode(err, "identity_changed") {
		t.Errorf("again: %v", err)
	}
	if _, err := newImprintCluster(t).client.Zeroize(t.Context(), 2, client.ZeroizeRequest{}); err != nil {
		t.Errorf("a unit in imprint mode needs no approval: %v", err)
	}
}

// TestClearCurrent also checks that the last copy of the master key stays, and that the answer
// shows the empty register.
func TestClearCurrent(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	approval := func() []byte { return w.signedApproval(order.StepClearCurrent, nil, w.signers[:2]...) }
	others := []*testcluster.Node{w.Nodes[0], w.Nodes[2], w.Nodes[3], w.Nodes[4]}
	for _, n := range others {
		n.Unreachable.Set(ErrUnitUnreachable)
	}
	if _, err := w.client.ClearCurrent(t.Context(), 2, approval()); !client.HasCode(err, codeLastMasterKeyCopy) || len(w.proposed) != 0 {
		t.Errorf("no other unit with the master key answers, and the error is %v", err)
	}
	for _, n := range others {
		n.Unreachable.Set(nil)
	}
	w.node.BeforePropose.Set(func(fsm.Command) error { return fsm.ErrLastMasterKeyCopy })
	if _, err := w.client.ClearCurrent(t.Context(), 2, approval()); !client.HasCode(err, codeLastMasterKeyCopy) || len(w.refreshed) != 5 {
		t.Errorf("the state rejects the command: the error is %v, and the refreshed units are %v", err, w.refreshed)
	}
	w.node.BeforePropose.Set(nil)
	w.Nodes[1].GuardLastKey.Set(func(context.Context, func() error) error { return errors.New("no other unit has the key") })
	if _, err := w.client.ClearCurrent(t.Context(), 2, approval()); !client.HasCode(err, codeLastMasterKeyCopy) {
		t.Errorf("the unit does not empty its register: the error is %v", err)
	}
	w.Nodes[1].GuardLastKey.Set(nil)
	sent := approval()
	for range 2 { // the second time, the answer was lost
		got, err := w.client.ClearCurrent(t.Context(), 2, sent)
		if err != nil || got.Unit.Registers.Current.State != client.RegisterEmpty || len(w.proposed) != 3 {
			t.Errorf("got %+v, %v", got, err)
		}
	}
}

// TestLoadPartBypassesTheLog checks that a key part does not go through the Raft log. It also
// checks that the server rejects a key part for another unit or order, or in another state of the
// rotation.
func TestLoadPartBypassesTheLog(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	submit := func(change func(*order.Order)) order.Digest {
		w.Submit(order.Rotate, change)
		return w.Rotation().Order
	}
	withParts := func(o *order.Order) {
		o.Generator, o.Parts, o.Commit, o.Activate = 0, 2, order.NeedsApproval, order.NeedsApproval
	}
	envelope := order.Envelope{Suite: order.SuiteHPKE, Unit: 2, Part: 1, Source: [32]byte{1}, Sealed: []byte{1}, Signature: []byte{1}}
	mustReject := func(name string, unit uint32, digest order.Digest, change func(*order.Envelope), code client.Code) {
		t.Helper()
		e := envelope
		e.Order = digest
		if change != nil {
			change(&e)
		}
		before := w.Nodes[1].Unit.Status().Generation
		_, err := w.client.LoadPart(t.Context(), unit, client.LoadPartRequest{Order: digest.String(), Envelope: cryptounittest.Encode(&e)})
		if !client.HasCode(err, code) || w.Nodes[1].Unit.Status().Generation != before {
			t.Errorf("%s: %v, want %s", name, err, code)
		}
	}
	digest := submit(nil)
	w.AdvanceTo(fsm.StateLoading)
	mustReject("when a unit generates the key", 2, digest, nil, client.CodeInvalidRequest)
	w.MustPropose(w.CancelOrder())
	mustReject("while it is cancelled", 2, digest, nil, "order_not_open")
	w.AdvanceTo(fsm.StateCancelled)

	digest = submit(withParts)
	mustReject("before the units are ready", 2, digest, nil, codeNotLoading)
	w.AdvanceTo(fsm.StateLoading)
	for request, code := range map[*client.LoadPartRequest]client.Code{
		{Order: "ab", Envelope: []byte{1}}: client.CodeInvalidRequest, {Order: digest.String(), Envelope: []byte{1}}: client.CodeInvalidOrder,
	} {
		if _, err := w.client.LoadPart(t.Context(), 2, *request); !client.HasCode(err, code) {
			t.Errorf("%+v: %v", request, err)
		}
	}
	mustReject("for another unit", 3, digest, nil, client.CodeInvalidRequest)
	mustReject("a whole key", 2, digest, func(e *order.Envelope) { e.Part = 0 }, client.CodeInvalidRequest)
	mustReject("of another order", 2, digest, func(e *order.Envelope) { e.Order[0] ^= 1 }, client.CodeInvalidRequest)
	mustReject("a unit that nobody knows", 9, digest, func(e *order.Envelope) { e.Unit = 9 }, client.CodeNotFound)
	mustReject("an order that is not open", 2, order.Digest{7}, nil, client.CodeNotFound)

	record, commands := w.receipt(digest.String()), len(w.proposed)
	for part := uint32(1); part <= 2; part++ {
		e := cryptounittest.SealPart(record, 2, part, append(make([]byte, 31), byte(part)), w.signers[part])
		got, err := w.client.LoadPart(t.Context(), 2, client.LoadPartRequest{Order: digest.String(), Envelope: cryptounittest.Encode(&e)})
		if err != nil || len(got.Reply) == 0 || got.Loaded != (part == 2) {
			t.Errorf("got %+v, %v", got, err)
		}
	}
	if len(w.proposed) != commands {
		t.Errorf("proposed: %v", w.proposed)
	}
}
