package admin

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"tumbler/api/client"
	"tumbler/audit/audittest"
	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/tests/testcluster"
)

func TestUnitsShowSignedReports(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	w.Submit(order.Rotate, nil)
	w.AdvanceTo(fsm.StateCommitting)
	if _, err := w.Nodes[4].Reconciler.Step(t.Context()); err != nil {
		t.Fatal(err)
	}
	w.Nodes[1].Unreachable.Set(ErrUnitUnreachable)
	w.clearUnit(3)
	w.zeroizeUnit(4, false)
	w.editUnit(1, func(u *fsm.Unit) {
		u.FencedBy, u.Location, u.APIAddress = fsm.Digest{1}, "eu.a.01.01", "localhost:8443"
	})
	w.editUnit(6, func(u *fsm.Unit) { u.Number, u.UnenrolledBy = 6, fsm.Digest{1} })
	got, err := w.client.Units(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	if len(got.Units) != 5 {
		t.Fatalf("%d units: a removed one is shown, or one is missing", len(got.Units))
	}
	one, unreachable, stale, other, full := got.Units[0], got.Units[1], got.Units[2], got.Units[3], got.Units[4]
	known := w.node.Unit.Status()
	if one.Role != "operational" || one.Location != "eu.a.01.01" || one.APIAddress != "localhost:8443" || !one.Enrolled || !one.Alive || !one.Fenced ||
		one.Stale ||
		one.Generation != known.Generation || one.LastOrder != 2 || one.RetiredKeys != 0 || one.Error != "" {
		t.Errorf("unit 1 %+v", one)
	}
	current, next := known.Registers.CurrentPattern.String(), known.Registers.NewPattern.String()
	if one.Registers != (client.Registers{Current: client.Register{State: "Valid", Pattern: current},
		New: client.Register{State: "Full Uncommitted", Pattern: next}}) {
		t.Errorf("unit 1 registers %+v", one.Registers)
	}
	if a := one.Administrators; a.SignatureThreshold != 2 || a.RevocationThreshold != 2 || len(a.List) != 3 || a.List[1].Name != "administrator 2" ||
		len(a.List[1].SubjectKeyIdentifier) != 64 {
		t.Errorf("unit 1 administrators %+v", a)
	}
	if _, err := order.VerifyReport(one.Report, 1, known.Identity); err != nil {
		t.Errorf("the client cannot verify the report: %v", err)
	}
	if unreachable.Report != nil || !strings.Contains(unreachable.Error, "does not answer") {
		t.Errorf("the unit that does not answer %+v", unreachable)
	}
	if stale.Registers.Current.State != "Empty" {
		t.Errorf("the unit that lost its master key %+v", stale)
	}
	if other.Report != nil || !strings.Contains(other.Error, "cannot be trusted") || other.Registers != (client.Registers{}) {
		t.Errorf("the unit with another identity %+v", other)
	}
	if full.Role != "recovery" || full.Registers.New != (client.Register{State: "Full Committed", Pattern: next}) {
		t.Errorf("unit 5 %+v", full)
	}
}

// newImprintCluster returns a cluster without a master key, where unit 2 is in imprint mode.
func newImprintCluster(t *testing.T) *testCluster {
	t.Helper()
	w := newTestClusterWith(t, testcluster.Options{Uninitialized: true})
	w.zeroizeUnit(2, true)
	return w
}

func TestSetAdministratorsVerifiesSignatures(t *testing.T) {
	t.Parallel()
	w := newImprintCluster(t)
	signedFor := func(unit uint32, by ...order.KeySigner) client.SetAdministratorsRequest {
		r := client.SetAdministratorsRequest{Administrators: cryptounittest.Encode(w.Administrators)}
		for _, s := range cryptounittest.SignAdministrators(&w.Administrators.Administrators, w.Nodes[unit-1].Unit.Status().Identity, by...) {
			r.Signatures = append(r.Signatures, cryptounittest.Encode(&s))
		}
		return r
	}
	both, isSet := w.signers[:2], func() bool { return len(w.Nodes[1].Unit.Status().Administrators.List) > 0 }
	for name, c := range map[string]struct {
		unit    uint32
		request client.SetAdministratorsRequest
		code    client.Code
		ret     int
	}{
		"one of two":         {2, signedFor(2, both[0]), client.CodeTooFewSignatures, 208},
		"for another unit":   {2, signedFor(3, both...), client.CodeInvalidSignature, 192},
		"a stranger":         {2, signedFor(2, both[0], cryptounittest.NewKey()), client.CodeUnauthorizedSigner, 257},
		"a unit that is not": {9, signedFor(2, both...), client.CodeNotFound, 0},
		"no signature in there": {2, client.SetAdministratorsRequest{Administrators: cryptounittest.Encode(w.Administrators), Signatures: [][]byte{{1}}},
			client.CodeInvalidOrder, 0},
		"far too many": {2, client.SetAdministratorsRequest{Administrators: cryptounittest.Encode(w.Administrators), Signatures: slices.Repeat([][]byte{{1}}, 17)},
			client.CodeInvalidOrder, 0},
		"no list": {2, client.SetAdministratorsRequest{}, client.CodeInvalidOrder, 0},
	} {
		t.Run(name, func(t *testing.T) {
			_, err := w.client.SetAdministrators(t.Context(), c.unit, c.request)
			var got *client.Error
			if !errors.As(err, &got) || got.Code != c.code || got.ReturnCode != c.ret || isSet() {
				t.Errorf("got %+v", err)
			}
		})
	}
	got, err := w.client.SetAdministrators(t.Context(), 2, signedFor(2, both...))
	if err != nil || !isSet() || got.Unit.Number != 2 || got.Unit.Administrators.SignatureThreshold != 2 {
		t.Errorf("got %+v, %v", got, err)
	}
	calls := audittest.Calls(t, w.auditDir)
	for _, a := range got.Unit.Administrators.List {
		entry, name := calls[len(calls)-1], a.Name+" "+a.SubjectKeyIdentifier[:16]
		if !slices.Contains(entry.Administrators, name) || !strings.Contains(entry.Detail, "signature threshold 2") {
			t.Errorf("the audit log does not name the new administrators: %+v", entry)
		}
	}
}

// TestSetAdministratorsWithoutThresholds checks that administrators without thresholds need no
// signature, that the audit log has all names of the longest list, and that invalid lists are
// rejected with the return codes of IBM's crypto module.
func TestSetAdministratorsWithoutThresholds(t *testing.T) {
	t.Parallel()
	w := newImprintCluster(t)
	list := cryptounittest.NewAdministrators(0, cryptounittest.Keys(order.MaxAdministrators)...)
	for n := range list.List {
		list.List[n].Name = strings.Repeat("ж", order.MaxAdministratorName-1) + fmt.Sprint(n)
	}
	got, err := w.client.SetAdministrators(t.Context(), 2, client.SetAdministratorsRequest{Administrators: cryptounittest.Encode(list)})
	if err != nil || !got.Unit.Administrators.ImprintMode() || len(got.Unit.Administrators.List) != len(list.List) {
		t.Errorf("got %+v, %v", got, err)
	}
	calls := audittest.Calls(t, w.auditDir)
	for n, a := range calls[len(calls)-1].Administrators {
		if !strings.HasPrefix(a, list.List[n].Name+" ") {
			t.Errorf("the audit log has %q for %s", a, list.List[n].Name)
		}
	}
	if got := len(calls[len(calls)-1].Administrators); got != len(list.List) {
		t.Errorf("the audit log has %d administrators", got)
	}
	for err, codes := range map[error][2]int{
		order.ErrSignatureThreshold: {209, 57}, order.ErrRevocationThreshold: {209, 58}, order.ErrSignatureThresholdZero: {209,
			76}, order.ErrRevocationThresholdZero: {209, 77},
		order.ErrTooManyAdministrators: {261, 0}, order.ErrAdministratorExists: {256, 0},
	} {
		if got := New(Backend{}).clientError(err); got.ReturnCode != codes[0] || got.ReasonCode != codes[1] {
			t.Errorf("the client gets %+v for the error %v", got, err)
		}
	}
	w = newTestCluster(t)
	back := w.signedOrder(order.ChangeAdministrators, func(o *order.Order) { o.Subject.Administrators = cryptounittest.Encode(list) })
	var refused *client.Error
	if _, err := w.client.SubmitOrder(t.Context(), back); !errors.As(err, &refused) || refused.ReturnCode != 209 || refused.ReasonCode != 76 ||
		len(w.proposed) != 0 {
		t.Errorf("an order that sets the thresholds to 0 returns %+v", err)
	}
}

// TestDryRunEstimate checks that an estimate uses the last rotation with enough keys, or else the
// time to decrypt all keys.
func TestDryRunEstimate(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	run := client.DryRun{Keys: client.KeyCounts{KMS: 8000}, Decrypted: 8000, Seconds: 2}
	s := &Server{backend: Backend{State: w, Proposer: w}, now: func() time.Time { return testTime }}
	if by, err := s.estimate(t.Context(), client.DryRun{}); err != nil || by != nil {
		t.Errorf("without any measurement, the estimate is %+v, error %v", by, err)
	}
	by, err := s.estimate(t.Context(), run)
	if units := float64(len(w.Nodes)); err != nil || by.Basis != client.EstimateDecryption || by.KeysPerSecond != 4000*units/cryptoOpsPerKey ||
		by.Seconds != 8000/by.KeysPerSecond {
		t.Errorf("the estimate is %+v, error %v", by, err)
	}
	many := w.Rotation()
	many.Rewrapped[1], many.Rewrap.Started, many.CutoverAt = 5000, fsm.TimeOf(testTime.Add(-5*time.Second)), fsm.TimeOf(testTime)
	held, few := many, many
	held.Params.SignedActivation = true
	few.Rewrapped[1], few.Rewrap.Started = 10, fsm.TimeOf(testTime.Add(-time.Second))
	w.node.EditStore(func(db *pebble.DB) (err error) {
		for i, r := range []fsm.Rotation{many, held, few} {
			r.Number = uint64(7 + i)
			err = errors.Join(err, testcluster.EditRecord(db, binary.BigEndian.AppendUint64([]byte{'r'}, r.Number), func(record *fsm.Rotation) { *record = r }))
		}
		return err
	})
	if by, err = s.estimate(t.Context(), run); err != nil || by.Basis != client.EstimateRotation || by.Order != 7 || by.KeysPerSecond != 1000 ||
		by.Seconds != 8 {
		t.Errorf("the estimate is %+v, error %v", by, err)
	}
	if by, err := s.estimate(t.Context(), client.DryRun{}); err != nil || by == nil || by.Seconds != 0 {
		t.Errorf("the estimate is %+v, error %v", by, err)
	}
}

func TestDryRunReportsAllProblems(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	ready, err := w.client.DryRun(t.Context())
	if err != nil || !ready.Ready || len(ready.Problems) != 0 {
		t.Errorf("the dry run finds a problem in a healthy cluster: %+v, %v", ready, err)
	}
	w.editUnit(5, func(u *fsm.Unit) { u.EnrolledBy = fsm.Digest{} })
	if without, err := w.client.DryRun(t.Context()); err != nil || !without.Ready || !slices.Equal(without.NotEnrolled, []uint32{5}) {
		t.Errorf("the dry run finds a problem because of a unit that is not enrolled: %+v, %v", without, err)
	}

	w = newTestCluster(t)
	w.Submit(order.Rotate, nil)
	w.AdvanceTo(fsm.StateLoading) // unit 4 has generated the new master key
	w.Nodes[0].Unreachable.Set(ErrUnitUnreachable)
	w.clearUnit(3)
	w.editUnit(5, func(u *fsm.Unit) { u.FencedBy = fsm.Digest{1} })
	got, err := w.client.DryRun(t.Context())
	if err != nil || got.Ready {
		t.Fatalf("%+v, %v", got, err)
	}
	// An enrolled unit always has administrators.
	ok := client.Unit{Report: []byte{1}, Administrators: client.Administrators{SignatureThreshold: 1},
		Registers: client.Registers{Current: client.Register{State: client.RegisterValid}, New: client.Register{State: client.RegisterEmpty}}}
	imprint := ok
	imprint.Number, imprint.Administrators = 2, client.Administrators{}
	for _, err := range rotationBlockers([]client.Unit{ok, imprint}) {
		got.Problems = append(got.Problems, *New(Backend{}).clientError(err))
	}
	want := map[client.Code]string{client.CodeRotationOpen: "", client.CodeUnitUnreachable: "units 1", client.CodeImprintMode: "units 2",
		"current_register": "units 3", "new_register": "units 4", "unit_fenced": "units 5", "administrators_mismatch": "units 2"}
	for _, refusal := range got.Problems {
		about, ok := want[refusal.Code]
		if !ok || !strings.Contains(refusal.Message, about) {
			t.Errorf("the dry run reports an unexpected problem: %+v", refusal)
		}
		delete(want, refusal.Code)
	}
	if len(want) != 0 {
		t.Errorf("missing %v", want)
	}
}

func TestTokenSecretIsShownOnce(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	create := func(seconds int64) client.CreatedToken {
		t.Helper()
		made, err := w.client.CreateToken(t.Context(), client.CreateTokenRequest{Unit: 6, TTLSeconds: seconds})
		if err != nil {
			t.Fatal(err)
		}
		return made
	}
	made, used, old := create(60), create(60), create(1)
	record := w.proposed[0].(*fsm.CreateToken).Token
	id, hash, err := ParseToken(made.Secret)
	if err != nil || id != record.ID || hash != record.Hash || record.Unit != 6 || record.Created.By != "alice" ||
		record.Expires != fsm.TimeOf(testTime.Add(60e9)) {
		t.Errorf("record %+v, %v", record, err)
	}
	if id, hash, err = ParseToken(used.Secret); err != nil {
		t.Fatal(err)
	}
	w.MustPropose(&fsm.UseToken{ID: id, Hash: hash, Unit: 6, At: fsm.TimeOf(testTime)})
	w.Now = func() time.Time { return testTime.Add(2 * time.Second) }
	got, err := w.client.Tokens(t.Context())
	if err != nil || len(got.Tokens) != 3 {
		t.Fatalf("got %+v, %v", got, err)
	}
	states := map[string]string{}
	for _, token := range got.Tokens {
		states[token.ID] = token.State
		if token.ID == made.ID && token != made.Token || token.ID == used.ID && token.UsedBy != 6 {
			t.Errorf("got %+v", token)
		}
	}
	if states[made.ID] != "unused" || states[used.ID] != "used" || states[old.ID] != "expired" {
		t.Errorf("got %+v", got.Tokens)
	}
	for _, again := range []bool{false, true} {
		if done, err := w.client.RevokeToken(t.Context(), made.ID); err != nil || done.Unchanged != again {
			t.Errorf("got %+v, %v", done, err)
		}
	}
	if calls := fmt.Sprint(audittest.Calls(t, w.auditDir)); strings.Contains(calls, made.Secret) || !strings.Contains(calls, made.ID) {
		t.Errorf("the audit log has %s", calls)
	}
}

// TestOperatorCannotRemoveEnrolledUnit checks that an operator cannot remove a node with an
// enrolled crypto unit, unless the node has lost its log.
func TestOperatorCannotRemoveEnrolledUnit(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		change func(*testCluster)
		may    bool
	}{
		"healthy":        {func(*testCluster) {}, false},
		"not answering":  {func(w *testCluster) { w.Nodes[1].Unreachable.Set(ErrUnitUnreachable); w.memberList[1].Alive = false }, false},
		"without a log":  {func(w *testCluster) { w.memberList[1].LostLog = true }, true},
		"never enrolled": {func(w *testCluster) { w.editUnit(2, func(u *fsm.Unit) { u.EnrolledBy = fsm.Digest{} }) }, true},
	} {
		t.Run(name, func(t *testing.T) {
			w := newTestCluster(t)
			test.change(w)
			_, err := w.client.RemoveMember(t.Context(), 2)
			if removed := strings.Contains(w.recordedCalls(), "remove"); removed != test.may || client.HasCode(err, client.CodeForbidden) == test.may {
				t.Errorf("the member was removed: %v, error %v", removed, err)
			}
		})
	}
}

func TestTokenLimit(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	for i := range maxTokens {
		expires := fsm.TimeOf(testTime.Add(time.Hour))
		if i == 7 {
			expires = fsm.TimeOf(testTime.Add(time.Second))
		}
		w.MustPropose(&fsm.CreateToken{Token: fsm.TokenRecord{ID: fsm.ID{1, byte(i), byte(i >> 8)}, Hash: [32]byte{1}, Expires: expires}})
	}
	if _, err := w.client.CreateToken(t.Context(), client.CreateTokenRequest{}); !client.HasCode(err, client.CodeConflict) || len(w.proposed) != 0 {
		t.Errorf("the error is %v, and the proposed commands are %+v", err, w.proposed)
	}
	w.Now = func() time.Time { return testTime.Add(time.Second) }
	if _, err := w.client.CreateToken(t.Context(), client.CreateTokenRequest{}); err != nil || len(w.proposed) != 2 ||
		w.proposed[0].(*fsm.RevokeToken).ID != (fsm.ID{1, 7}) {
		t.Errorf("the error is %v, and the proposed commands are %+v", err, w.proposed)
	}
}

func TestAPIKeysAreListedWithGrants(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	key := fsm.ID{5}
	w.MustPropose(&fsm.CreateAPIKey{APIKey: fsm.APIKeyRecord{ID: fsm.ID{4}, Name: "orders", Hash: [32]byte{7},
		Created: fsm.Change{At: fsm.TimeOf(testTime), By: "order 9"}, Grants: []fsm.Grant{
			{Role: "KeyPurge"}, {Role: "Writer", KeyRing: "default"}, {Role: "Reader", Key: key, Expires: fsm.TimeOf(testTime)},
		}}})
	got, err := w.client.APIKeys(t.Context())
	want := client.APIKey{ID: uuidText(fsm.ID{4}), Name: "orders", CreatedAt: testTime.UTC(), CreatedBy: "order 9", Grants: []client.Grant{
		{Role: "KeyPurge"}, {Role: "Writer", KeyRing: "default"}, {Role: "Reader", Key: uuidText(key), Expires: testTime.UTC()},
	}}
	// The other API key was created with the cluster.
	if err != nil || len(got.APIKeys) != 2 || !slices.ContainsFunc(got.APIKeys, func(k client.APIKey) bool { return reflect.DeepEqual(k, want) }) {
		t.Errorf("got %+v, %v", got, err)
	}
}

func TestStatus(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	w.CreateKeys(1, 10, 32)
	w.nodeStatus = client.NodeStatus{Number: 1, Ready: true}
	got, err := w.client.Status(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	if got.Node.Number != 1 || !got.Cluster.Bootstrapped || !got.Cluster.Initialized || got.Cluster.ID != testcluster.ClusterID.String() ||
		got.Cluster.Leader != 1 ||
		got.Cluster.Members != 5 || got.Cluster.Alive != 5 || got.Cluster.Epoch != 1 || got.Cluster.Blobs.Total() != 10 ||
		got.Cluster.CurrentPattern != w.Rotation().NewPattern.String() {
		t.Errorf("got %+v", got)
	}
	if len(got.Service.BlockedOperations) != 0 || len(got.Warnings) != 0 || got.Rotation != nil {
		t.Errorf("a healthy cluster: %+v", got)
	}
	w.Submit(order.Rotate, func(o *order.Order) { o.Policy = order.Restricted })
	w.AdvanceTo(fsm.StateRewrapping)
	if got, err = w.client.Status(t.Context()); err != nil || strings.Join(got.Service.BlockedOperations, " ") != "create import rotate grep11 pkcs11" {
		t.Errorf("during a restricted rotation: %+v, %v", got, err)
	}
	w.memberList[0].Leader, w.memberList[1].NotReady, w.memberList[4].Alive = false, "the node is catching up with its cluster", false
	w.nodeStatus.DroppedLines = 7
	w.editUnit(3, func(u *fsm.Unit) { u.FencedBy = fsm.Digest{1} })
	got, err = w.client.Status(t.Context())
	if err != nil || len(got.Warnings) != 5 || !slices.Equal(got.Service.BlockedOperations, allOperations()) {
		t.Errorf("got %+v, %v", got, err)
	}
	if rotation, err := w.client.Rotation(t.Context()); err != nil || !strings.Contains(rotation.Warning, staleDataNote) {
		t.Errorf("without a leader: %+v, %v", rotation, err)
	}
	w.otherCluster = []uint32{2, 3}
	got, err = w.client.Status(t.Context())
	if err != nil || !strings.Contains(got.Warnings[0], "other nodes (2, 3) belong to another cluster") ||
		!strings.Contains(got.Warnings[0], "Only if the cluster was restored from a backup, stop node 1") {
		t.Errorf("got %+v, %v", got, err)
	}
}

func TestInvalidReportsAreRejected(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	signed := cryptounittest.SignOrder(w.Draft(order.Rotate, nil), w.signers[:2]...)
	ready, err := w.node.Unit.Accept(signed)
	if err != nil {
		t.Fatal(err)
	}
	u := fsm.Unit{Number: 1, Identity: w.node.Unit.Status().Identity}
	for name, der := range map[string][]byte{"another statement": cryptounittest.Encode(&ready), "noise": bytes.Repeat([]byte{1}, 40), "nothing": nil} {
		if _, err := verifyReport(der, u); err == nil {
			t.Errorf("%s was accepted as a report", name)
		}
	}
}

// TestAUnitIsStaleIfNeitherRegisterHoldsTheKey checks that a unit is not stale between the cutover
// and its own activation. Its new register then holds the current key.
func TestAUnitIsStaleIfNeitherRegisterHoldsTheKey(t *testing.T) {
	t.Parallel()
	administrators := cryptounittest.Encode(cryptounittest.NewAdministrators(1, cryptounittest.Keys(1)...))
	for next, want := range map[byte]bool{1: false, 8: true} {
		var got client.Unit
		registers := masterkey.Registers{Current: masterkey.CurrentRegisterValid, CurrentPattern: patternOf(9), New: masterkey.NewRegisterFullCommitted,
			NewPattern: patternOf(next)}
		statement := &order.Statement{Report: &order.Report{Registers: registers, Administrators: administrators}}
		if err := fillReportedFields(&got, statement, patternOf(1)); err != nil || got.Stale != want {
			t.Errorf("with master key %d in the new register it is stale: %v, %v", next, got.Stale, err)
		}
	}
}
