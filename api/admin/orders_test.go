package admin

import (
	"bytes"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"tumbler/api/client"
	"tumbler/audit"
	"tumbler/audit/audittest"
	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/tests/testcluster"
)

func TestSubmitOrderRefreshesUnits(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	o := w.Draft(order.Rotate, nil)
	signed := w.signOrder(o, w.signers[0], w.signers[2])
	w.lowDisk = []uint32{3}
	if _, err := w.client.SubmitOrder(t.Context(), cryptounittest.Encode(signed)); !client.HasCode(err, "disk_space_low") {
		t.Errorf("a disk is too small: %v", err)
	}
	w.lowDisk, w.refreshed, w.proposed = nil, nil, nil
	for range 2 { // submitting it again gives the same result
		got, err := w.client.SubmitOrder(t.Context(), cryptounittest.Encode(signed))
		if err != nil || got.Digest != signed.Digest().String() || got.Number != o.Number || got.Kind != "rotate" || got.State != client.StatePreparing {
			t.Errorf("got %+v, %v", got, err)
		}
	}
	if submit, ok := w.proposed[0].(*fsm.SubmitOrder); !ok || submit.At != fsm.TimeOf(testTime) || len(w.proposed) != 1 || len(w.refreshed) != 5 {
		t.Errorf("proposed %+v after %d refreshes", w.proposed, len(w.refreshed))
	}
}

func TestNoRotationStartsUnlessItWasPrepared(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	w.err = errors.New("a key is damaged")
	if _, err := w.client.SubmitOrder(t.Context(), w.signedOrder(order.Rotate, nil)); !client.HasCode(err, client.CodeNotReady) || len(w.proposed) > 0 {
		t.Errorf("proposed %v, with the error %v", w.proposed, err)
	}
}

// TestErrorAfterAcceptanceIsOutcomeUnknown lets the node fail after the cluster has accepted an
// order or an approval. The error must not say that nothing was done.
func TestErrorAfterAcceptanceIsOutcomeUnknown(t *testing.T) {
	t.Parallel()
	for name, call := range map[string]func(w *testCluster) error{
		"order": func(w *testCluster) error {
			_, err := w.client.SubmitOrder(t.Context(), w.signedOrder(order.Rotate, nil))
			return err
		},
		"clear": func(w *testCluster) error {
			_, err := w.client.ClearCurrent(t.Context(), 2, w.signedApproval(order.StepClearCurrent, nil, w.signers[:2]...))
			return err
		},
	} {
		w := newTestCluster(t)
		w.stopAfterPropose = true
		if err := call(w); !client.HasCode(err, client.CodeOutcomeUnknown) || len(w.proposed) != 1 {
			t.Errorf("%s: %v after %d proposals", name, err, len(w.proposed))
		}
		if calls := audittest.Calls(t, w.auditDir); len(calls) == 0 || calls[len(calls)-1].Outcome != audit.Failed {
			t.Errorf("%s: the audit log has %+v", name, calls)
		}
	}
}

func TestCancelDoesNotWaitForUnits(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	w.Submit(order.Rotate, nil)
	r := w.Rotation()
	cancel := w.Draft(order.Cancel, func(o *order.Order) { o.Subject.Order, o.Subject.OrderNumber = r.Order, r.Number })
	got, err := w.client.SubmitOrder(t.Context(), cryptounittest.Encode(w.signOrder(cancel, w.signers[1])))
	if err != nil || got.State != client.StateCancelling || len(w.proposed) != 1 || len(w.refreshed) != 0 {
		t.Errorf("%+v, %v, %d proposals, %d refreshes", got, err, len(w.proposed), len(w.refreshed))
	}
}

func TestAuditEntryNamesNewAdministrators(t *testing.T) {
	t.Parallel()
	w, entry := newTestCluster(t), new(audit.Call)
	text := auditDetail(entry, client.SubmitOrderRequest{Order: w.signedOrder(order.ChangeAdministrators,
		func(o *order.Order) { o.Subject.Administrators = cryptounittest.Encode(w.Administrators) })})
	if !strings.HasPrefix(text, "signature threshold 2, revocation threshold 2, order ") || len(entry.Administrators) != len(w.Administrators.List) ||
		!strings.HasPrefix(entry.Administrators[1], w.Administrators.List[1].Name+" ") {
		t.Errorf("the audit log has the detail %s and the administrators %q", text, entry.Administrators)
	}
}

func TestAuditEntryNamesGrantedRoles(t *testing.T) {
	t.Parallel()
	key, _, err := order.NewAPIKey("emergency")
	if err != nil {
		t.Fatal(err)
	}
	w, entry := newTestCluster(t), new(audit.Call)
	grant := w.signedOrder(order.GrantAPIKey, func(o *order.Order) { o.Subject.APIKey = cryptounittest.Encode(key) })
	text := auditDetail(entry, client.SubmitOrderRequest{Order: grant})
	if !strings.HasPrefix(text, "API key "+key.ID.String()+` "emergency", order `) || !slices.Equal(entry.Grants, []string{"Manager"}) {
		t.Errorf("the audit log has the detail %s and the roles %q", text, entry.Grants)
	}
}

func TestOrdersWithInvalidSignaturesAreRejected(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	rotate := w.Draft(order.Rotate, nil)
	one := w.signOrder(rotate, w.signers[0])
	twice, mixed := *one, *one
	twice.Signatures = append(slices.Clone(one.Signatures), one.Signatures[0])
	mixed.Signatures = append(slices.Clone(one.Signatures), w.signOrder(w.Draft(order.Rotate, func(o *order.Order) { o.Number++ }), w.signers[1]).Signatures...)
	for name, c := range map[string]struct {
		signed *order.SignedOrder
		status int
		code   client.Code
		ret    int
	}{
		"no signature":                   {w.signOrder(rotate), 403, client.CodeTooFewSignatures, 208},
		"one of two":                     {one, 403, client.CodeTooFewSignatures, 208},
		"one administrator twice":        {&twice, 403, client.CodeTooFewSignatures, 208},
		"a stranger":                     {w.signOrder(rotate, w.signers[0], cryptounittest.NewKey()), 403, client.CodeUnauthorizedSigner, 257},
		"a signature over another order": {&mixed, 403, client.CodeInvalidSignature, 192},
		"another list of administrators": {w.signOrder(w.Draft(order.Rotate, func(o *order.Order) { o.Administrators[0]++ }), w.signers[:2]...), 409,
			"administrators_mismatch", 0},
	} {
		t.Run(name, func(t *testing.T) {
			_, err := w.client.SubmitOrder(t.Context(), cryptounittest.Encode(c.signed))
			var got *client.Error
			if !errors.As(err, &got) || got.Status != c.status || got.Code != c.code || got.ReturnCode != c.ret {
				t.Errorf("got %+v", err)
			}
			if len(w.proposed) != 0 || len(w.refreshed) != 0 {
				t.Error("something was done")
			}
		})
	}
}

func TestMalformedOrdersAreRejected(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	whole := w.signedOrder(order.Rotate, nil)
	for name, der := range map[string][]byte{"cut": whole[:len(whole)-1], "longer": append(bytes.Clone(whole), 0), "empty": {},
		"noise": bytes.Repeat([]byte{0x30}, 300)} {
		if _, err := w.client.SubmitOrder(t.Context(), der); !client.HasCode(err, client.CodeInvalidOrder) {
			t.Errorf("%s: got %v", name, err)
		}
	}
	if len(w.proposed) != 0 {
		t.Error("something was proposed")
	}
}

func TestFirstOrderIsVerifiedWithUnitAdministrators(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		change func(w *testCluster)
		code   client.Code
		ret    int
	}{
		"all the same":        {func(*testCluster) {}, "", 0},
		"one in imprint mode": {func(w *testCluster) { w.zeroizeUnit(2, true) }, client.CodeImprintMode, 179},
		"one that has others": {func(w *testCluster) {
			w.zeroizeUnit(2, true)
			unit, others := w.Nodes[1].Unit, cryptounittest.NewAdministrators(1, w.signers...)
			if err := unit.SetAdministrators(others.Administrators, others.SignFor(unit.Status().Identity)); err != nil {
				t.Fatal(err)
			}
		}, "administrators_mismatch", 0},
		"one that does not answer": {func(w *testCluster) { w.Nodes[1].Unreachable.Set(ErrUnitUnreachable) }, client.CodeUnitUnreachable, 0},
		"no unit at all": {func(w *testCluster) {
			w.node.EditStore(func(db *pebble.DB) error { return db.DeleteRange([]byte("u"), []byte("v"), pebble.NoSync) })
		}, client.CodeImprintMode, 179},
		"an identity that changed": {func(w *testCluster) { w.zeroizeUnit(2, false) }, client.CodeUnitUnreachable, 0},
	} {
		t.Run(name, func(t *testing.T) {
			w := newTestClusterWith(t, testcluster.Options{Uninitialized: true})
			signed := w.signedOrder(order.Init, nil)
			c.change(w)
			_, err := w.client.SubmitOrder(t.Context(), signed)
			if c.code == "" {
				if err != nil || len(w.proposed) != 1 {
					t.Errorf("got %v, %d proposals", err, len(w.proposed))
				}
				return
			}
			var got *client.Error
			if !errors.As(err, &got) || got.Code != c.code || got.ReturnCode != c.ret || len(w.proposed) != 0 {
				t.Errorf("got %+v, %d proposals", err, len(w.proposed))
			}
		})
	}
}

func TestNodeWithoutAClusterIsNotReady(t *testing.T) {
	t.Parallel()
	w := newTestClusterWith(t, testcluster.Options{NotBootstrapped: true})
	if _, err := w.client.SubmitOrder(t.Context(), newTestCluster(t).signedOrder(order.Rotate, nil)); !client.HasCode(err, client.CodeNotReady) {
		t.Errorf("got %v", err)
	}
	if _, err := w.client.OrderContext(t.Context()); !client.HasCode(err, client.CodeNotReady) {
		t.Errorf("got %v", err)
	}
	if _, err := w.client.CreateToken(t.Context(), client.CreateTokenRequest{}); !client.HasCode(err, client.CodeNotReady) {
		t.Errorf("got %v", err)
	}
	if status, err := w.client.Status(t.Context()); err != nil || status.Cluster.Bootstrapped || status.Service.Reason == "" {
		t.Errorf("got %+v, %v", status, err)
	}
	if units, err := w.client.Units(t.Context()); err != nil || len(units.Units) != 0 {
		t.Errorf("got %+v, %v", units, err)
	}
	if rotation, err := w.client.Rotation(t.Context()); err != nil || rotation.State != client.StateNone || rotation.Order != nil || rotation.Units == nil {
		t.Errorf("got %+v, %v", rotation, err)
	}
}

func TestApprovalsAreVerifiedBeforeProposal(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	w.Submit(order.Rotate, func(o *order.Order) {
		o.Generator, o.Parts, o.Commit, o.Activate = 0, 2, order.NeedsApproval, order.NeedsApproval
	})
	digest := w.Rotation().Order
	approve := func(step order.Step, of order.Digest, by ...order.KeySigner) []byte {
		signed := cryptounittest.SignApproval(order.Approval{Step: step, Cluster: testcluster.ClusterID, Incarnation: 1, Order: of, Pattern: patternOf(2)},
			by...)
		return cryptounittest.Encode(&signed)
	}
	for name, c := range map[string]struct {
		path     order.Digest
		approval []byte
		code     client.Code
		proposed int
	}{
		"one for activation":       {digest, approve(order.StepActivate, digest, w.signers[2]), "approval_early", 1},
		"two for commit":           {digest, approve(order.StepCommit, digest, w.signers[0], w.signers[2]), "approval_early", 1},
		"one for commit":           {digest, approve(order.StepCommit, digest, w.signers[0]), client.CodeTooFewSignatures, 0},
		"a stranger":               {digest, approve(order.StepActivate, digest, cryptounittest.NewKey()), client.CodeUnauthorizedSigner, 0},
		"for another order":        {digest, approve(order.StepActivate, order.Digest{5}, w.signers[0]), client.CodeInvalidRequest, 0},
		"for an order that is not": {order.Digest{5}, approve(order.StepActivate, order.Digest{5}, w.signers[0]), client.CodeNotFound, 0},
		"something else than one":  {digest, w.signedOrder(order.Rotate, nil), client.CodeInvalidOrder, 0},
	} {
		t.Run(name, func(t *testing.T) {
			w.proposed = nil
			if _, err := w.client.Approve(t.Context(), c.path.String(), c.approval); !client.HasCode(err, c.code) || len(w.proposed) != c.proposed {
				t.Errorf("got %v, %d proposals", err, len(w.proposed))
			}
		})
	}
}

// TestOrderContext also checks an order until its end: a first order that is cancelled.
func TestOrderContext(t *testing.T) {
	t.Parallel()
	w := newTestClusterWith(t, testcluster.Options{Uninitialized: true})
	ctx := t.Context()
	got, err := w.client.OrderContext(ctx)
	if err != nil || got.Cluster != testcluster.ClusterID.String() || got.Instance != testcluster.InstanceID.String() || got.NextNumber != 1 ||
		got.CurrentPattern != "" ||
		len(got.Administrators) != 0 || got.Open != nil || !got.Now.Equal(testTime) {
		t.Fatalf("got %+v, %v", got, err)
	}
	if identity := w.Nodes[4].Unit.Status().Identity; len(got.Units) != 5 || !bytes.Equal(got.Units[4].Identity, identity[:]) ||
		got.Units[4].Role != "recovery" || got.Units[4].Enrolled {
		t.Errorf("units %+v", got.Units)
	}
	before, err := w.client.Rotation(ctx)
	if err != nil {
		t.Fatal(err)
	}
	der := w.signedOrder(order.Init, nil)
	submitted, err := w.client.SubmitOrder(ctx, der)
	if err != nil || submitted.Kind != "init" {
		t.Fatalf("got %+v, %v", submitted, err)
	}
	got, err = w.client.OrderContext(ctx)
	if err != nil || got.NextNumber != 2 || !bytes.Equal(got.Administrators, cryptounittest.Encode(w.Administrators)) || got.Open == nil ||
		got.Open.Digest != submitted.Digest ||
		got.Open.State != client.StatePreparing || !bytes.Equal(got.Open.Order, der) {
		t.Errorf("got %+v, %v", got, err)
	}
	status, err := w.client.WaitRotation(ctx, before.Version, time.Minute)
	if err != nil || status.Version <= before.Version || status.State != client.StatePreparing || len(status.Units) != 5 ||
		status.Units[4].AwaitedStatement != "ready" ||
		status.Order.Generator != 4 || len(status.Times) != 1 {
		t.Errorf("got %+v, %v", status, err)
	}
	if overview, err := w.client.Status(ctx); err != nil || overview.Rotation == nil || overview.Rotation.State != client.StatePreparing ||
		overview.Cluster.Initialized || overview.Service.Reason == "" {
		t.Errorf("got %+v, %v", overview, err)
	}
	if _, err := w.client.SubmitOrder(ctx, w.signedOrder(order.Init, nil)); !client.HasCode(err, client.CodeRotationOpen) {
		t.Errorf("a second order: got %v", err)
	}
	if canceled, err := w.client.SubmitOrder(ctx, w.CancelOrder().Order); err != nil || canceled.State != client.StateCancelling &&
		canceled.State != client.StateCancelled {
		t.Fatalf("got %+v, %v", canceled, err)
	}
	w.AdvanceTo(fsm.StateCancelled)
	if record := w.receipt(submitted.Digest); record.Digest.String() != submitted.Digest || record.Cancel == nil {
		t.Errorf("got %+v", record)
	}
}

// signedRemoval returns an order that unenrolls units.
func (w *testCluster) signedRemoval(numbers ...uint32) []byte {
	return w.signedOrder(order.Unenroll, func(o *order.Order) {
		for _, n := range numbers {
			u, _ := o.Unit(n)
			o.Subject.Units = append(o.Subject.Units, u)
		}
	})
}

func TestRemovalDoesNotWaitForLostUnit(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	w.Nodes[4].Unreachable.Set(ErrUnitUnreachable)
	w.lowDisk = []uint32{3}
	if _, err := w.client.SubmitOrder(t.Context(), w.signedRemoval(5)); err != nil || len(w.refreshed) != 5 {
		t.Errorf("%v after %v registered", err, w.refreshed)
	}
}

func TestRemovalNeedsReachableMajority(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	w.Nodes[0].Unreachable.Set(ErrUnitUnreachable)
	w.Nodes[1].Unreachable.Set(ErrUnitUnreachable) // the list of members may still show these units as alive
	_, err := w.client.SubmitOrder(t.Context(), w.signedRemoval(5))
	var got *client.Error
	if !errors.As(err, &got) || got.Code != codeNoMajority || got.Hint == "" || len(w.proposed) != 0 {
		t.Errorf("got %+v, %d proposals", err, len(w.proposed))
	}
	w.Nodes[1].Unreachable.Set(nil)
	if _, err := w.client.SubmitOrder(t.Context(), w.signedRemoval(5)); err != nil {
		t.Error(err)
	}
}

// TestRemovalKeepsLastMasterKeyCopy checks that the server asks the units: the state's reports of
// units 2 to 4 are older than what happened to them.
func TestRemovalKeepsLastMasterKeyCopy(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	w.clearUnit(2)
	w.clearUnit(4)
	remove := func(when string) {
		t.Helper()
		if _, err := w.client.SubmitOrder(t.Context(), w.signedRemoval(1, 5)); !client.HasCode(err, codeLastMasterKeyCopy) || len(w.proposed) != 0 {
			t.Errorf("%s: %+v, %d proposals", when, err, len(w.proposed))
		}
	}
	w.Nodes[2].Unreachable.Set(ErrUnitUnreachable)
	remove("the only one does not answer")
	w.Nodes[2].Unreachable.Set(nil)
	w.clearUnit(3)
	remove("there is none")
}

func TestStatusWarnsOfOldRetiredKeys(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	days := func(n int) fsm.Time { return fsm.TimeOf(testTime.Add(-time.Duration(n) * 24 * time.Hour)) }
	editRecord(w, []byte("c"), func(c *fsm.Cluster) {
		c.Retired = []fsm.RetiredKey{
			{Pattern: fsm.Pattern{1}, Since: days(200), Units: []uint32{4, 5}, DestroyOrder: 6}, // an order destroys it
			{Pattern: fsm.Pattern{2}, Since: days(91), Units: []uint32{4, 5}},
			{Pattern: fsm.Pattern{3}, Since: days(89), Units: []uint32{5}},
		}
	})
	status, err := w.client.Status(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	if len(status.RetiredKeys) != 3 || status.RetiredKeys[0].DestroyedBy != 6 || !status.RetiredKeys[1].Since.Equal(days(91).Time()) ||
		len(status.RetiredKeys[1].Units) != 2 {
		t.Errorf("the status has the retired keys %+v", status.RetiredKeys)
	}
	var about []string
	for _, warning := range status.Warnings {
		if strings.Contains(warning, "retired") {
			about = append(about, warning)
		}
	}
	if len(about) != 1 || !strings.Contains(about[0], "crypto unit 4, 5 keeps a master key that was retired 91 days ago") ||
		!strings.Contains(about[0], "tumbler tke retired-key destroy 02") {
		t.Errorf("the warnings about retired keys are %q", about)
	}
}

func TestResubmittedOrderIsVerifiedWithItsOwnAdministrators(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	others := cryptounittest.NewAdministrators(2, w.signers[1:]...) // one of the signers is removed
	change := w.signedOrder(order.ChangeAdministrators, func(o *order.Order) { o.Subject.Administrators = cryptounittest.Encode(others) })
	for range 2 {
		if _, err := w.client.SubmitOrder(t.Context(), change); err != nil || len(w.proposed) != 1 {
			t.Errorf("the order was proposed %d times, error %v", len(w.proposed), err)
		}
	}
}
