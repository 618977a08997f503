package reconcile_test

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/reconcile"
	"tumbler/tests/testcluster"
)

// TestForgedStatementsAreNotProposed: before a unit's statement or report is proposed, the test
// proposes a copy of it with a wrong signature.
func TestForgedStatementsAreNotProposed(t *testing.T) {
	r := newTestCluster(t, testcluster.Options{Uninitialized: true})
	seen := map[order.StatementKind]bool{}
	propose := func(c fsm.Command) error {
		switch c := c.(type) {
		case *fsm.SubmitStatement:
			kind, corrupt := corruptSignature(t, c.Statement)
			r.wantRejected(kind.String(), &fsm.SubmitStatement{Statement: corrupt, Envelopes: c.Envelopes, At: c.At}, fsm.ErrSignature)
			seen[kind] = true
		case *fsm.RegisterUnit:
			forged := *c
			var kind order.StatementKind
			kind, forged.Report = corruptSignature(t, c.Report)
			r.wantRejected("a report", &forged, fsm.ErrSignature)
			seen[kind] = true
		}
		return nil
	}
	for _, n := range r.Nodes {
		n.BeforeStatement.Set(propose)
	}
	r.MustPropose(r.Order(order.Init, nil))
	r.AdvanceTo(fsm.StateComplete)
	r.Submit(order.Rotate, nil)
	r.AdvanceTo(fsm.StateComplete)
	r.Submit(order.Rotate, nil)
	r.AdvanceTo(fsm.StateCommitting)
	r.MustPropose(r.CancelOrder())
	r.AdvanceTo(fsm.StateCancelled)
	for _, kind := range []order.StatementKind{
		order.ReportOnly, order.Ready, order.Generated, order.Loaded, order.Committed, order.Activated, order.Cleared,
	} {
		if !seen[kind] {
			t.Errorf("no unit has submitted a statement %v, so this test is not valid", kind)
		}
	}
}

// corruptSignature returns the kind of a statement, and the statement with a wrong signature.
func corruptSignature(t *testing.T, der []byte) (order.StatementKind, []byte) {
	t.Helper()
	signed := must[*order.SignedStatement](t)(order.DecodeSignedStatement(der))
	signed.Signature[0] ^= 1
	return must[*order.Statement](t)(signed.Decode()).Kind, must[[]byte](t)(signed.Encode())
}

func TestForgedBlobStatementsAreNotProposed(t *testing.T) {
	r := newTestCluster(t, testcluster.Options{})
	r.Submit(order.Rotate, func(o *order.Order) { o.Activate = order.NeedsApproval })
	r.AdvanceTo(fsm.StateRewrapped)
	known, digest := r.unitRecord(2), r.Rotation().Order
	for _, s := range []*order.Statement{
		{Kind: order.Verified, Order: digest, Generation: known.Generation + 1, Verification: &order.Verification{Pass: 1, LastBlob: 1}},
		{Kind: order.CannotDecrypt, Order: digest, Generation: known.Generation + 1, Blob: &order.BlobRef{Number: 1, Class: 2, Digest: order.Digest{1}}},
	} {
		r.wantRejected(s.Kind.String(), &fsm.SubmitStatement{Statement: forge(t, known.Identity, 2, s)}, fsm.ErrSignature)
	}
	public, private, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	committed := &order.Statement{Kind: order.Committed, Cluster: order.ID{1}, Incarnation: 1, Order: digest, Unit: 2, Generation: 99,
		Pattern: masterkey.Pattern{1}}
	signed := must[*order.SignedStatement](t)(order.SignStatement(committed, order.Identity(public), func(b []byte) []byte { return ed25519.Sign(private, b) }))
	if _, err := r.Nodes[0].Propose(t.Context(), &fsm.SubmitStatement{Statement: must[[]byte](t)(signed.Encode())}); !errors.Is(err, fsm.ErrStatementUnit) {
		t.Errorf("a statement with a valid signature of another identity: got %v, want ErrStatementUnit", err)
	}
}

func TestForgedOrdersAreNotProposed(t *testing.T) {
	r := newTestCluster(t, testcluster.Options{})
	administrators, stranger := r.Administrators, *r.Administrators
	stranger.Keys = []order.KeySigner{cryptounittest.NewKey()}
	hold := func(o *order.Order) { o.Activate = order.NeedsApproval }
	r.Administrators = &stranger
	r.wantRejected("a rotation that a stranger signed", r.Order(order.Rotate, hold), fsm.ErrSignature)
	r.wantRejected("a rotation with other administrators", r.Order(order.Rotate, func(o *order.Order) { o.Administrators = order.Digest{1} }),
		fsm.ErrAdministratorsMismatch)
	r.Administrators = administrators
	valid := r.Order(order.Rotate, hold)
	r.wantRejected("a rotation without a signature", withoutSignatures(t, valid), fsm.ErrSignature)
	r.MustPropose(valid)

	r.Administrators = &stranger
	r.wantRejected("a cancel that a stranger signed", r.CancelOrder(), fsm.ErrSignature)
	r.wantRejected("a cancel of an unknown order", r.Order(order.Cancel, func(o *order.Order) {
		o.Subject = order.Subject{Order: order.Digest{1}, OrderNumber: 1}
	}), fsm.ErrOrderUnknown)
	r.Administrators = administrators
	r.wantRejected("a cancel without a signature", withoutSignatures(t, r.CancelOrder()), fsm.ErrSignature)

	r.AdvanceTo(fsm.StateRewrapped)
	r.Administrators = &stranger
	r.wantRejected("an approval that a stranger signed", r.Approval(order.StepActivate), fsm.ErrSignature)
	other := r.Approval(order.StepActivate)
	other.Order = fsm.Digest{1}
	r.wantRejected("an approval of an unknown order", other, fsm.ErrOrderUnknown)
	r.Administrators = administrators
	r.MustPropose(r.Approval(order.StepActivate))
	r.AdvanceTo(fsm.StateComplete)
}

// TestForgedOrderInTheStateAuthorizesNothing: the state has an order without signatures, because an
// attacker wrote it to the leader's disk.
func TestForgedOrderInTheStateAuthorizesNothing(t *testing.T) {
	r := newTestCluster(t, testcluster.Options{})
	forged := withoutSignatures(t, r.Order(order.Rotate, func(o *order.Order) { o.Activate = order.NeedsApproval }))
	r.ApplyUnchecked(forged)
	r.wantRejected("the forged order", forged, fsm.ErrSignature)
	approval := r.Administrators.SignApproval(order.Approval{
		Step: order.StepActivate, Cluster: testcluster.ClusterID, Incarnation: 1, Order: r.Rotation().Order, Pattern: masterkey.Pattern{1},
	})
	r.wantRejected("an approval of the forged order", &fsm.SubmitApproval{Order: r.Rotation().Order, Approval: cryptounittest.Encode(&approval)}, fsm.ErrSignature)
	r.MustPropose(r.CancelOrder())
}

func TestGenuineStatementIsNotDiscarded(t *testing.T) {
	r := newTestCluster(t, testcluster.Options{})
	old := r.unitRecord(2)
	r.Submit(order.Rotate, nil)
	r.AdvanceTo(fsm.StateLoading)
	known := r.unitRecord(2)
	if known.Generation <= old.Generation {
		t.Fatal("unit 2 has signed no statement during the rotation, so this test is not valid")
	}
	discard := &fsm.DiscardForgedStatement{Number: 2, Identity: known.Identity, ProofDigest: sha256.Sum256(known.GenerationProof), Report: old.Report}
	r.wantRejected("a genuine statement", discard, fsm.ErrStatementConflict)
	discard.ProofDigest = fsm.Digest{1}
	r.wantRejected("a statement that the state does not have", discard, fsm.ErrStatementConflict)
	r.AdvanceTo(fsm.StateComplete)
}

// TestAcceptedCommandsAreAcceptedAgain: a node that did not get the answer to a command proposes
// the command again. Even if the administrators have changed since, the command must not be
// rejected because of its signatures.
func TestAcceptedCommandsAreAcceptedAgain(t *testing.T) {
	r := newTestCluster(t, testcluster.Options{})
	r.Submit(order.Rotate, func(o *order.Order) { o.Activate = order.NeedsApproval })
	r.AdvanceTo(fsm.StateRewrapped)
	r.MustPropose(r.Approval(order.StepActivate))
	r.AdvanceTo(fsm.StateComplete)
	proposed, bob := slices.Clone(r.Commands), cryptounittest.NewAdministrators(1, cryptounittest.NewKey())
	r.MustPropose(r.Order(order.ChangeAdministrators, func(o *order.Order) { o.Subject.Administrators = cryptounittest.Encode(bob) }))
	r.reconcileAll()
	for _, data := range proposed {
		c, _, err := fsm.Decode(data)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := r.Nodes[0].Propose(t.Context(), c); errors.Is(err, fsm.ErrSignature) || errors.Is(err, fsm.ErrAdministratorsMismatch) {
			t.Errorf("%T was accepted, but is rejected the second time: %v", c, err)
		}
	}
}

// TestNewLeaderCatchesUpBeforeItRejects: a new leader gets an order that the new administrators
// have signed. It must first apply the order that changed the administrators.
func TestNewLeaderCatchesUpBeforeItRejects(t *testing.T) {
	r := newTestCluster(t, testcluster.Options{})
	bob := cryptounittest.NewAdministrators(1, cryptounittest.NewKey())
	change := r.Order(order.ChangeAdministrators, func(o *order.Order) { o.Subject.Administrators = cryptounittest.Encode(bob) })
	r.Administrators = bob
	leader := r.Nodes[1].Store
	rotate := must[[]byte](t)(fsm.Encode(r.Order(order.Rotate, func(o *order.Order) { o.Number++ }), fsm.NewRequestID(leader.AppliedIndex()+1)))
	ctx := notifyingContext{t.Context(), make(chan struct{}, 1)}
	answers := make(chan []byte, 1)
	go func() {
		answer, err := (&reconcile.ProposalVerifier{Number: 2, Store: leader, Logger: hclog.NewNullLogger()}).Verify(ctx, 1, rotate)
		if err != nil {
			t.Error(err)
		}
		answers <- answer
	}()
	select {
	case <-ctx.waiting:
	case answer := <-answers:
		_, err := fsm.DecodeResult(answer)
		t.Fatalf("the leader answered before it had applied the change of the administrators: %v", err)
	}
	r.MustPropose(change)
	if answer := <-answers; answer != nil {
		_, err := fsm.DecodeResult(answer)
		t.Errorf("an order of the new administrators is rejected: %v", err)
	}
}

// notifyingContext is a context that sends to waiting when its method Done is called, so when
// somebody begins to wait.
type notifyingContext struct {
	context.Context
	waiting chan struct{}
}

func (n notifyingContext) Done() <-chan struct{} {
	select {
	case n.waiting <- struct{}{}:
	default:
	}
	return n.Context.Done()
}

func withoutSignatures(t *testing.T, c *fsm.SubmitOrder) *fsm.SubmitOrder {
	t.Helper()
	signed := must[*order.SignedOrder](t)(order.DecodeSignedOrder(c.Order))
	signed.Signatures = nil
	return &fsm.SubmitOrder{Order: must[[]byte](t)(signed.Encode()), At: c.At}
}

// verify lets v check a command that node 2 proposes. It returns nil if the command may go into the
// log.
func verify(t *testing.T, v *reconcile.ProposalVerifier, data []byte) error {
	t.Helper()
	answer, err := v.Verify(t.Context(), 2, data)
	if answer != nil {
		_, err = fsm.DecodeResult(answer)
	}
	return err
}

// TestUnknownCommandsAreNotProposed: a node stops if it cannot decode a command in the log. Some
// commands only the leader may propose.
func TestUnknownCommandsAreNotProposed(t *testing.T) {
	v := &reconcile.ProposalVerifier{Number: 1, Logger: hclog.NewNullLogger()}
	level := must[[]byte](t)(fsm.Encode(&fsm.RaiseFeatureLevel{Level: fsm.FeatureLevel + 1}, fsm.RequestID{}))
	for name, c := range map[string]struct {
		data []byte
		want error
	}{
		"no command":            {[]byte("this is no command"), fsm.ErrInvalid},
		"nothing":               {nil, fsm.ErrInvalid},
		"half a command":        {level[:len(level)-1], fsm.ErrInvalid},
		"another bootstrap":     {must[[]byte](t)(fsm.Encode(&fsm.Bootstrap{FeatureLevel: 1000}, fsm.RequestID{})), fsm.ErrAlreadyBootstrapped},
		"a level of the future": {level, fsm.ErrFeatureLevel},
		"another node is down":  {must[[]byte](t)(fsm.Encode(&fsm.SetUnitDown{Unit: 3, Down: true}, fsm.RequestID{})), fsm.ErrInvalid},
		"a stall":               {must[[]byte](t)(fsm.Encode(&fsm.ReportStall{}, fsm.RequestID{})), fsm.ErrInvalid},
		"a webhook's position":  {must[[]byte](t)(fsm.Encode(&fsm.AdvanceWebhook{Taken: 9}, fsm.RequestID{})), fsm.ErrInvalid},
	} {
		if err := verify(t, v, c.data); !errors.Is(err, c.want) {
			t.Errorf("%s: got %v, want %v", name, err, c.want)
		}
	}
}

func TestCommandWithWrongTimeIsNotProposed(t *testing.T) {
	now := time.Date(2026, 11, 25, 12, 0, 0, 0, time.UTC)
	v := &reconcile.ProposalVerifier{Logger: hclog.NewNullLogger(), Now: func() time.Time { return now }}
	check := func(c fsm.Command) error { return verify(t, v, must[[]byte](t)(fsm.Encode(c, fsm.RequestID{}))) }
	commands := func(at time.Time) []fsm.Command {
		stamp := fsm.TimeOf(at)
		return []fsm.Command{
			&fsm.DeleteKey{At: stamp}, &fsm.RestoreKey{At: stamp}, &fsm.PurgeKey{At: stamp}, &fsm.UseToken{At: stamp},
			&fsm.CreateToken{Token: fsm.TokenRecord{Created: fsm.Change{At: stamp}}},
			&fsm.Group{Commands: []fsm.GroupedCommand{{Command: &fsm.DeleteKey{At: fsm.TimeOf(now)}}, {Command: &fsm.PurgeKey{At: stamp}}}},
		}
	}
	for _, c := range commands(now.Add(-time.Minute)) {
		if err := check(c); err != nil {
			t.Errorf("%T with a time one minute ago was rejected: %v", c, err)
		}
	}
	for _, off := range []time.Duration{5 * time.Hour, -60 * 24 * time.Hour} {
		for _, c := range commands(now.Add(off)) {
			if err := check(c); !errors.Is(err, fsm.ErrClockSkew) {
				t.Errorf("%T with a time that is wrong by %v: got %v, want ErrClockSkew", c, off, err)
			}
		}
	}
	if err := check(&fsm.CreateKey{At: 1}); err != nil {
		t.Errorf("a command whose time has no effect was rejected: %v", err)
	}
	now = time.Time{}
	if err := check(&fsm.PurgeKey{}); !errors.Is(err, reconcile.ErrTimeUnknown) {
		t.Errorf("while the leader does not know the time: got %v, want ErrTimeUnknown", err)
	}
}
