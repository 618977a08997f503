package admin

import (
	"crypto/ed25519"
	"crypto/sha256"
	"encoding/binary"
	"encoding/json"
	"errors"
	"flag"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"tumbler/api/client"
	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/tests/testcluster"
)

var update = flag.Bool("update", false, "write the golden files: a change in them is a change of what users see")

// addRotation writes a rotation to the node's disk, all of whose units have committed, and returns
// its digest. Activation needs an approval.
func (w *testCluster) addRotation(change func(r *fsm.Rotation, receipt *fsm.Receipt)) order.Digest {
	w.t.Helper()
	return w.addRotationOf(w.Draft(order.Rotate, func(o *order.Order) { o.Activate = order.NeedsApproval }), change)
}

func (w *testCluster) addRotationOf(o *order.Order, change func(r *fsm.Rotation, receipt *fsm.Receipt)) order.Digest {
	w.t.Helper()
	o.Number, o.Policy, o.CurrentPattern = 7, order.Restricted, patternOf(1)
	signed := w.signOrder(o, w.signers[:2]...)
	digest := signed.Digest()
	at := func(seconds int) fsm.Time { return fsm.TimeOf(testTime.Add(time.Duration(seconds-20) * time.Second)) }
	r := fsm.Rotation{Order: digest, Number: 7, State: fsm.StateRewrapping, OldPattern: patternOf(1), NewPattern: patternOf(2), Opened: at(0),
		Params: fsm.RotationParams{Kind: "rotate", Policy: "restricted", Generator: o.Generator, Units: o.Participants(), Targets: o.Targets(),
			SignedCommit: o.Commit == order.NeedsApproval, SignedActivation: o.Activate == order.NeedsApproval},
		Rewrapped: fsm.Counts{1, 5, 0}, Verified: fsm.Counts{1, 3, 0},
		Rewrap: fsm.Rewrap{LastBlob: 10, Epoch: 2, KeyCounts: fsm.Counts{1, 9, 0}, Started: at(10), Partitions: []fsm.Partition{
			{Index: 0, From: 1, End: 6, Cursor: 6, Pass: 1, Lease: 1, Owner: 1, Verifier: 5, VerifiedBy: 5, Rewrapped: fsm.Counts{1, 4, 0}},
			{Index: 1, From: 6, End: 11, Cursor: 7, Pass: 2, Lease: 3, Owner: 2, Verifier: 4, Rewrapped: fsm.Counts{0, 1, 0}},
		}},
		Steps: []fsm.StateTime{{State: fsm.StatePreparing, At: at(0)}, {State: fsm.StateGenerating, At: at(1)}, {State: fsm.StateLoading, At: at(3)},
			{State: fsm.StateCommitting, At: at(6)}, {State: fsm.StateRewrapping, At: at(10)}}}
	receipt := fsm.Receipt{Order: cryptounittest.Encode(signed), Administrators: cryptounittest.Encode(w.Administrators)}
	state := func(kind order.StatementKind, generation uint64, units ...uint32) {
		for _, n := range units {
			s := &order.Statement{Kind: kind, Unit: n, Generation: generation, Order: digest}
			switch kind { //nolint:exhaustive // statements of the other kinds have only a pattern
			case order.Ready:
				s.ImporterKey, s.Report = make([]byte, o.Suite.ImporterKeySize()), &order.Report{Role: order.Operational, Registers: masterkey.Empty(),
					Administrators: receipt.Administrators}
			case order.Generated:
				s.Envelopes = []order.EnvelopeRef{{Unit: 1, Digest: order.Digest{1}}}
			}
			if kind != order.Ready {
				s.Pattern = patternOf(2)
			}
			receipt.Statements = append(receipt.Statements, w.unsignedStatement(s))
		}
	}
	state(order.Ready, 5, o.Participants()...)
	if o.Generator != 0 {
		state(order.Generated, 6, o.Generator)
	}
	state(order.Loaded, 6, o.Loaders()...)
	state(order.Committed, 7, o.Targets()...)
	if change != nil {
		change(&r, &receipt)
	}
	key := func(prefix byte, number int) []byte {
		return binary.BigEndian.AppendUint64(append([]byte{prefix}, digest[:]...), uint64(number))
	}
	w.node.EditStore(func(db *pebble.DB) error {
		errs := []error{
			db.DeleteRange(key('s', 0), key('s', 99), pebble.NoSync),
			testcluster.EditRecord(db, []byte("c"), func(c *fsm.Cluster) { c.KeyCounts = fsm.Counts{1, 9, 0} }),
			testcluster.EditRecord(db, append([]byte{'o'}, digest[:]...), func(record *fsm.OrderRecord) {
				*record = fsm.OrderRecord{Number: 7, Digest: digest, Kind: "rotate", Order: receipt.Order, Administrators: receipt.Administrators}
			}),
			testcluster.EditRecord(db, binary.BigEndian.AppendUint64([]byte{'r'}, 7), func(record *fsm.Rotation) { *record = r }),
		}
		for i, der := range receipt.Statements {
			errs = append(errs, db.Set(key('s', i), der, pebble.NoSync))
		}
		for i, der := range receipt.Approvals {
			errs = append(errs, db.Set(key('p', i), der, pebble.NoSync))
		}
		return errors.Join(errs...)
	})
	return digest
}

// unsignedStatement returns a statement with an invalid signature, DER.
func (w *testCluster) unsignedStatement(s *order.Statement) []byte {
	w.t.Helper()
	s.Cluster, s.Incarnation = testcluster.ClusterID, 1
	signed, err := order.SignStatement(s, w.Nodes[s.Unit-1].Unit.Status().Identity, func([]byte) []byte { return make([]byte, ed25519.SignatureSize) })
	if err != nil {
		w.t.Fatal(err)
	}
	return cryptounittest.Encode(signed)
}

// receipt returns the verified evidence that the server has of an order.
func (w *testCluster) receipt(digest string) *order.DecodedEvidence {
	w.t.Helper()
	got, err := w.client.Receipt(w.t.Context(), digest)
	if err != nil {
		w.t.Fatal(err)
	}
	evidence, err := order.DecodeEvidence(got.Evidence)
	if err != nil {
		w.t.Fatal(err)
	}
	record, err := evidence.Verify(&w.Administrators.Administrators)
	if err != nil {
		w.t.Fatal(err)
	}
	return record
}

func TestRotationStatus(t *testing.T) {
	t.Parallel()
	addStatement := func(w *testCluster, digest order.Digest, receipt *fsm.Receipt, kind order.StatementKind, unit uint32) {
		s := &order.Statement{Kind: kind, Unit: unit, Generation: 20, Order: digest}
		switch kind { //nolint:exhaustive // the test uses no other kind
		case order.Activated:
			s.Pattern = patternOf(2)
		case order.Verified:
			s.Verification = &order.Verification{Pass: 1, LastBlob: 10, Counts: order.Counts{1, 9}}
		case order.CannotDecrypt:
			s.Blob = &order.BlobRef{Number: 8, Class: order.KMS, Digest: sha256.Sum256([]byte("blob 8"))}
		}
		receipt.Statements = append(receipt.Statements, w.unsignedStatement(s))
	}
	for name, c := range map[string]struct {
		change  func(w *testCluster, r *fsm.Rotation, receipt *fsm.Receipt)
		waiting string
		percent float64
	}{
		"preparing": {func(_ *testCluster, r *fsm.Rotation, receipt *fsm.Receipt) {
			r.State, r.NewPattern, receipt.Statements = fsm.StatePreparing, fsm.Pattern{}, nil
			r.Rewrap, r.Rewrapped, r.Verified, r.Steps = fsm.Rewrap{}, fsm.Counts{}, fsm.Counts{}, r.Steps[:1]
		}, `the statement "ready" of crypto unit 1, 2, 3, 4, 5`, 0},
		"committing": {func(_ *testCluster, r *fsm.Rotation, receipt *fsm.Receipt) {
			// Units 1 and 2 have committed.
			r.State, r.Rewrap, r.Rewrapped, r.Verified, receipt.Statements = fsm.StateCommitting, fsm.Rewrap{}, fsm.Counts{}, fsm.Counts{}, receipt.Statements[:12]
			r.Steps = r.Steps[:4]
		}, `the statement "committed" of crypto unit 3, 4, 5`, 0},
		"rewrapping": {func(*testCluster, *fsm.Rotation, *fsm.Receipt) {}, "1 of 2 partitions to be written", 50},
		"paused": {func(_ *testCluster, r *fsm.Rotation, _ *fsm.Receipt) {
			r.Throttle = &fsm.Throttle{Paused: true, Rate: 500, Updated: fsm.Change{At: fsm.TimeOf(testTime), By: "alice"}}
		}, "alice, who paused it", 50},
		"rewrapped": {func(_ *testCluster, r *fsm.Rotation, _ *fsm.Receipt) { r.State = fsm.StateRewrapped },
			"an administrator's signature: `tumbler tke rotation activate`", 100},
		"activating": {func(w *testCluster, r *fsm.Rotation, receipt *fsm.Receipt) {
			r.State, r.CutoverAt = fsm.StateActivating, fsm.TimeOf(testTime.Add(-2*time.Second))
			receipt.Approvals = [][]byte{w.signedApproval(order.StepActivate, func(a *order.Approval) {
				a.Unit, a.Generation, a.Order, a.Pattern = order.Identity{}, 0, r.Order, patternOf(2)
			}, w.signers[0])}
			addStatement(w, r.Order, receipt, order.Verified, 5)
			addStatement(w, r.Order, receipt, order.Activated, 1)
			w.editUnit(2, func(u *fsm.Unit) { u.FencedBy = r.Order })
		}, `the statement "activated" of crypto unit 3, 4, 5`, 100},
		"blocked": {func(w *testCluster, r *fsm.Rotation, receipt *fsm.Receipt) {
			addStatement(w, r.Order, receipt, order.CannotDecrypt, 1)
			r.State, r.ResumeState = fsm.StateBlocked, fsm.StateRewrapping
			r.SuspectBlobs = []fsm.SuspectBlob{{Number: 8, Units: []uint32{1, 2, 3}}, {Number: 9, Units: []uint32{1}}}
		}, "a quarantine order for keys that no crypto unit can decrypt (blobs 8, 9)", 50},
		"complete": {func(w *testCluster, r *fsm.Rotation, receipt *fsm.Receipt) {
			r.State, r.CutoverAt, r.Closed = fsm.StateComplete, fsm.TimeOf(testTime.Add(-5*time.Second)), fsm.TimeOf(testTime.Add(-4*time.Second))
			r.Rewrapped = r.Rewrap.KeyCounts
			for n := uint32(1); n <= 5; n++ {
				addStatement(w, r.Order, receipt, order.Activated, n)
			}
		}, "", 100},
	} {
		t.Run(name, func(t *testing.T) {
			w := newTestCluster(t)
			digest := w.addRotation(func(r *fsm.Rotation, receipt *fsm.Receipt) { c.change(w, r, receipt) })
			got, err := w.client.Rotation(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			if got.Order == nil || got.Order.Digest != digest.String() || !strings.HasPrefix(got.WaitingFor, c.waiting) || got.Keys.Percent != c.percent {
				t.Errorf("waits for %q at %v %%: %+v", got.WaitingFor, got.Keys.Percent, got)
			}
			// The digest differs in every run, since the keys do.
			got.Order.Digest, got.Version = "digest", 2
			text, err := json.MarshalIndent(got, "", "  ")
			if err != nil {
				t.Fatal(err)
			}
			compareGolden(t, name, append(text, '\n'))
		})
	}
}

// TestRotationWaitsForPeople checks that a rotation does not wait for units that cannot take their
// next step yet.
func TestRotationWaitsForPeople(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	o := w.Draft(order.Rotate, func(o *order.Order) {
		o.Generator, o.Parts, o.Commit, o.Activate = 0, 2, order.NeedsApproval, order.NeedsApproval
	})
	for _, c := range []struct {
		state      fsm.RotationState
		statements int
		want       string
	}{
		{fsm.StateLoading, 7, "key parts for crypto unit 3, 4, 5"},
		{fsm.StateCommitting, 10, "the administrators' signatures for the new master key's verification pattern"},
	} {
		w.addRotationOf(o, func(r *fsm.Rotation, receipt *fsm.Receipt) {
			r.State, receipt.Statements = c.state, receipt.Statements[:c.statements]
		})
		if got, err := w.client.Rotation(t.Context()); err != nil || got.WaitingFor != c.want {
			t.Errorf("%v waits for %q, want %q (%v)", c.state, got.WaitingFor, c.want, err)
		}
	}
}

func compareGolden(t *testing.T, name string, got []byte) {
	t.Helper()
	file := filepath.Join("testdata", "rotation", name+".json")
	if *update {
		if err := os.MkdirAll(filepath.Dir(file), 0o755); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(file, got, 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	if string(got) != string(want) {
		t.Errorf("shows\n%s\nwant\n%s", got, want)
	}
}

func TestWaitRotationReturnsOnChange(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	w.Submit(order.Rotate, nil)
	first, err := w.client.Rotation(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	type answer struct {
		status client.RotationStatus
		err    error
	}
	answers := make(chan answer)
	w.watchCalls = make(chan struct{}, 8)
	go func() {
		status, err := w.client.WaitRotation(t.Context(), first.Version, time.Minute)
		answers <- answer{status, err}
	}()
	<-w.watchCalls
	select {
	case a := <-answers:
		t.Fatalf("answered before anything changed: %+v", a)
	default:
	}
	w.MustPropose(w.CancelOrder())
	got := <-answers
	if got.err != nil || got.status.State != client.StateCancelling || got.status.Version <= first.Version {
		t.Errorf("got %+v", got)
	}
	again, err := w.client.WaitRotation(t.Context(), first.Version, time.Minute)
	if err != nil || again.Version != got.status.Version {
		t.Errorf("an old version does not return at once: %+v, %v", again, err)
	}
	over, err := w.client.WaitRotation(t.Context(), again.Version, time.Millisecond)
	if err != nil || over.Version != again.Version {
		t.Errorf("after the wait, the answer is %+v, error %v", over, err)
	}
}

// TestReceipts also checks the history of rotations.
func TestReceipts(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	w.CreateKeys(1, 10, 32)
	for _, n := range w.Nodes {
		n.DamageBlobs(8)
	}
	w.Submit(order.Rotate, nil)
	w.AdvanceTo(fsm.StateBlocked)
	w.QuarantineSuspects()
	w.AdvanceTo(fsm.StateComplete)
	history, err := w.client.Rotations(t.Context())
	if err != nil || len(history.Rotations) != 2 || history.Rotations[0].Order.Kind != "rotate" || history.Rotations[1].Order.Kind != "init" {
		t.Fatalf("got %+v, %v", history, err)
	}
	digest := history.Rotations[0].Order.Digest
	got, err := w.client.Receipt(t.Context(), digest)
	if err != nil || got.State != client.StateComplete || got.Digest != digest {
		t.Errorf("got %+v, %v", got, err)
	}
	if evidence, err := order.DecodeEvidence(got.Evidence); err != nil || len(evidence.Quarantines) != 1 {
		t.Errorf("got %+v, %v", evidence, err)
	}
	// The receipt has the number of keys before the quarantine.
	if record := w.receipt(digest); record.Digest.String() != digest || record.LastBlob != 10 || record.KeyCounts.Total() != 10 {
		t.Errorf("got %+v", record)
	}
	if _, err := w.client.Receipt(t.Context(), order.Digest{7}.String()); !client.HasCode(err, client.CodeNotFound) {
		t.Errorf("got %v", err)
	}
}

func TestSetThrottle(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	yes, rate, most := true, uint64(250), uint64(fsm.MaxThrottleRate+1)
	if _, err := w.client.SetThrottle(t.Context(), client.SetThrottleRequest{Paused: &yes}); !client.HasCode(err, client.CodeConflict) {
		t.Errorf("without a rotation: %v", err)
	}
	w.CreateKeys(1, 1, 32)
	w.Submit(order.Rotate, nil)
	w.AdvanceTo(fsm.StateRewrapping)
	w.proposed = nil
	for _, ask := range []client.SetThrottleRequest{{}, {KeysPerSecond: &most}} {
		if _, err := w.client.SetThrottle(t.Context(), ask); !client.HasCode(err, client.CodeInvalidRequest) {
			t.Errorf("the invalid request %+v returns the error %v", ask, err)
		}
	}
	if len(w.proposed) != 0 {
		t.Fatalf("commands were proposed for invalid requests: %+v", w.proposed)
	}
	status, err := w.client.SetThrottle(t.Context(), client.SetThrottleRequest{Paused: &yes, KeysPerSecond: &rate})
	if err != nil || status.Order == nil {
		t.Fatalf("the status is %+v, error %v", status, err)
	}
	c, ok := w.proposed[0].(*fsm.SetThrottle)
	if now := w.Rotation().Throttle; !ok || c.By != "alice" || c.At != fsm.TimeOf(testTime) || !now.Paused || now.Rate != rate {
		t.Errorf("proposed %+v, and the throttle is %+v", w.proposed[0], now)
	}
	yes, rate = false, 0
	if _, err := w.client.SetThrottle(t.Context(), client.SetThrottleRequest{Paused: &yes, KeysPerSecond: &rate}); err != nil {
		t.Fatal(err)
	}
	w.AdvanceTo(fsm.StateActivating)
	if _, err := w.client.SetThrottle(t.Context(), client.SetThrottleRequest{Paused: &yes}); !client.HasCode(err, "not_rewrapping") {
		t.Errorf("after the rewrap: %v", err)
	}
}
