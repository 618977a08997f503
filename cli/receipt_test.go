package cli

import (
	"bytes"
	"crypto/ed25519"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/google/uuid"

	"tumbler/api/client"
	"tumbler/cli/workstation"
	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/tests/fixtures/level"
)

var hex64Regexp = regexp.MustCompile(`[0-9a-f]{64}`)

// newEvidence returns the evidence of a complete order: a rotation of 2,000 keys, or a first master
// key. The master key comes from key parts, or from a recovery unit if there are none.
func (f *fakeCluster) newEvidence(kind order.Kind, suite order.Suite, parts uint32) *order.Evidence {
	f.t.Helper()
	f.setOpenOrder(kind.String(), client.StateComplete, func(o *order.Order) {
		o.Kind = kind
		if kind == order.Init {
			o.CurrentPattern = masterkey.Pattern{}
		}
		if parts > 0 {
			o.Generator, o.Parts, o.Suite, o.Commit = 0, parts, suite, order.NeedsApproval
		}
	})
	e := &order.Evidence{Order: f.signOpenOrder(), Administrators: f.units[0].administrators}
	o := f.decodeOrder(e)
	next := masterkey.PatternOf(bytes.Repeat([]byte{7}, masterkey.Size))
	for _, u := range f.units {
		f.addStatement(e, order.Statement{Kind: order.Ready, Unit: u.number, ImporterKey: make([]byte, suite.ImporterKeySize()), Report: &order.Report{Role: u.role, Registers: u.registers, Administrators: u.administrators}})
	}
	if parts == 0 {
		generated := order.Statement{Kind: order.Generated, Unit: o.Generator, Pattern: next}
		for _, n := range o.Loaders() {
			generated.Envelopes = append(generated.Envelopes, order.EnvelopeRef{Unit: n, Digest: order.Digest{byte(n)}})
		}
		f.addStatement(e, generated)
	}
	for _, n := range o.Loaders() {
		f.addStatement(e, order.Statement{Kind: order.Loaded, Unit: n, Pattern: next})
	}
	for _, u := range f.units {
		f.addStatement(e, order.Statement{Kind: order.Committed, Unit: u.number, Pattern: next})
	}
	if parts > 0 {
		f.addApproval(e, order.StepCommit, next, 1, 2)
	}
	if kind == order.Init {
		f.addApproval(e, order.StepSetImmediate, next, 2)
	} else {
		e.LastBlob, e.KeyCounts = 2000, order.Counts{1, 1999, 0}
		for p := range order.PartitionCount(e.LastBlob) {
			from, to, _ := order.PartitionRange(e.LastBlob, p)
			counts := order.Counts{0, to - from + 1, 0}
			if p == 0 {
				counts[0], counts[1] = 1, counts[1]-1
			}
			f.addStatement(e, order.Statement{Kind: order.Verified, Unit: f.units[len(f.units)-1].number, Verification: &order.Verification{Partition: p, Pass: 1, LastBlob: e.LastBlob, Counts: counts}})
		}
		f.addApproval(e, order.StepActivate, next, 2)
	}
	for _, u := range f.units {
		f.addStatement(e, order.Statement{Kind: order.Activated, Unit: u.number, Pattern: next})
	}
	return e
}

func (f *fakeCluster) rotationEvidence() *order.Evidence {
	return f.newEvidence(order.Rotate, order.SuiteHPKE, 0)
}

func (f *fakeCluster) decodeOrder(e *order.Evidence) *order.Order {
	f.t.Helper()
	o, err := e.Order.Decode()
	if err != nil {
		f.t.Fatal(err)
	}
	return o
}

// signatureKeys opens signature keys by their KEYNUMs.
func (f *fakeCluster) signatureKeys(keyNums ...int) (keys []*workstation.SigKey) {
	f.t.Helper()
	for _, n := range keyNums {
		key, err := f.workstationDir().OpenSigKey(n, testPassword)
		if err != nil {
			f.t.Fatal(err)
		}
		keys = append(keys, key)
	}
	return keys
}

func (f *fakeCluster) signatureKey(keyNum int) *workstation.SigKey {
	f.t.Helper()
	return f.signatureKeys(keyNum)[0]
}

// addStatement adds a statement that a unit signed.
func (f *fakeCluster) addStatement(e *order.Evidence, s order.Statement) {
	f.t.Helper()
	o, u := f.decodeOrder(e), f.units[s.Unit-1]
	s.Cluster, s.Incarnation, s.Order, s.Generation = o.Cluster, o.Incarnation, e.Order.Digest(), uint64(len(e.Statements))+10
	signed, err := order.SignStatement(&s, u.identity(), func(b []byte) []byte { return ed25519.Sign(u.key, b) })
	if err != nil {
		f.t.Fatal(err)
	}
	e.Statements = append(e.Statements, *signed)
}

// addApproval adds an approval that these signature keys sign.
func (f *fakeCluster) addApproval(e *order.Evidence, step order.Step, pattern masterkey.Pattern, keyNums ...int) {
	f.t.Helper()
	o := f.decodeOrder(e)
	approval := order.Approval{Step: step, Cluster: o.Cluster, Incarnation: o.Incarnation, Order: e.Order.Digest(), Pattern: pattern}
	e.Approvals = append(e.Approvals, cryptounittest.SignApproval(approval, f.signatureKeys(keyNums...)...))
}

func (f *fakeCluster) writeReceipt(e *order.Evidence) string {
	f.t.Helper()
	path := filepath.Join(f.t.TempDir(), "receipt")
	mustWrite(f.t, path, cryptounittest.Encode(e))
	return path
}

func TestAReceiptIsCheckedOffline(t *testing.T) {
	parallel(t)
	f := newFakeCluster(t, 2, 1)
	f.mustInit()
	e := f.rotationEvidence()
	f.stop() // offline
	path := f.writeReceipt(e)
	out := f.mustRun("", "tke", "rotation", "receipt", "--verify", path)
	// Without the last statement of a unit, the command warns that this unit may still use the old
	// key.
	e.Statements = e.Statements[:len(e.Statements)-1]
	out += f.mustRun("", "tke", "rotation", "receipt", "--verify", f.writeReceipt(e))
	digest := hex64Regexp.ReplaceAllStringFunc(out, func(s string) string {
		if s == e.Order.Digest().String() {
			return "<DIGEST>"
		}
		return s
	})
	checkGolden(t, "receipt.txt", strings.ReplaceAll(digest, f.env[workstation.EnvDir], "DIRECTORY"))
}

func TestForgedReceiptIsRejected(t *testing.T) {
	parallel(t)
	f := newFakeCluster(t, 2, 1)
	f.mustInit()
	for name, tc := range map[string]struct {
		forge    func(*order.Evidence)
		wantText string
	}{
		"a smaller census":          {func(e *order.Evidence) { e.KeyCounts[1] -= 1 }, "not valid"},
		"a larger range":            {func(e *order.Evidence) { e.LastBlob++ }, "not valid"},
		"a partition without proof": {func(e *order.Evidence) { e.Statements = append(e.Statements[:9:9], e.Statements[10:]...) }, "not complete"},
		"a statement that was edited": {func(e *order.Evidence) {
			s := bytes.Clone(e.Statements[9].Statement)
			s[len(s)-1] ^= 1
			e.Statements[9].Statement = s
		}, "not a receipt"},
		"a statement signed by another unit": {func(e *order.Evidence) { e.Statements[3].Identity = f.units[0].identity() }, "not valid"},
		"an order that nobody signed":        {func(e *order.Evidence) { e.Order.Signatures = e.Order.Signatures[:1] }, "too few signatures"},
		"no signature for activation":        {func(e *order.Evidence) { e.Approvals = nil }, "not complete"},
		"another key at the end": {func(e *order.Evidence) {
			f.addStatement(e, order.Statement{Kind: order.Activated, Unit: 1, Pattern: masterkey.PatternOf(bytes.Repeat([]byte{9}, 32))})
		}, "not valid"},
	} {
		t.Run(name, func(t *testing.T) {
			e := f.rotationEvidence()
			tc.forge(e)
			f.mustFail(tc.wantText, "", "tke", "rotation", "receipt", "--verify", f.writeReceipt(e))
		})
	}
}

// TestReceiptIsCheckedAgainstTheAdministratorsOfItsTime replaces the administrators twice after the
// order.
func TestReceiptIsCheckedAgainstTheAdministratorsOfItsTime(t *testing.T) {
	parallel(t)
	f := newFakeCluster(t, 2, 1)
	f.mustInit()
	path, id := f.writeReceipt(f.rotationEvidence()), order.ID(uuid.MustParse(testInstance))
	for _, number := range []uint64{9, 10} { // order 9 replaced the list that signed order 2
		other := &order.Administrators{SignatureThreshold: 1, RevocationThreshold: 1, List: []order.Administrator{f.signatureKey(int(number) - 8).Administrator()}}
		if err := f.workstationDir().ReplaceAdministrators(id, other, number); err != nil {
			t.Fatal(err)
		}
	}
	f.mustPrint("-before-order-9.der", "", "tke", "rotation", "receipt", "--verify", path)
	current := f.workstationDir().AdministratorsFile(id)
	f.mustFail("Give the list that was valid for order 2", "", "tke", "rotation", "receipt", "--verify", path, "--administrators", current)
}

// TestOnlyTheNamedAdministratorsAreTrusted checks a receipt that has its own list of
// administrators.
func TestOnlyTheNamedAdministratorsAreTrusted(t *testing.T) {
	parallel(t)
	honest, forger := newFakeCluster(t, 1, 1), newFakeCluster(t, 1, 1)
	honest.mustInit()
	forger.mustInit()
	path := forger.writeReceipt(forger.rotationEvidence()) // valid with the list that it has
	honest.mustFail("does not match the administrators", "", "tke", "rotation", "receipt", "--verify", path)
	id, err := order.ParseID(testInstance)
	if err != nil {
		t.Fatal(err)
	}
	honest.mustRun("", "tke", "rotation", "receipt", "--verify", path, "--administrators", forger.workstationDir().AdministratorsFile(id))
	honest.env[workstation.EnvDir] = ""
	honest.mustFail("--administrators FILE", "", "tke", "rotation", "receipt", "--verify", path)
}

func TestAReceiptIsPrintedAndWritten(t *testing.T) {
	parallel(t)
	f := newPartsCluster(t, 2, true, "Alice", "Bob")
	f.mustRun("", "tke", "auto-mk-rotate")
	pemFile, derFile := filepath.Join(t.TempDir(), "receipt.pem"), filepath.Join(t.TempDir(), "receipt.der")
	mustWrite(t, pemFile, f.mustRun("", "tke", "rotation", "receipt", f.Rotation().Order.String()))
	f.mustRun("", "tke", "rotation", "receipt", "--out", derFile)
	for _, path := range []string{pemFile, derFile} {
		if out := f.mustRun("", "tke", "rotation", "receipt", "--verify", path, "--output", "json"); !strings.Contains(out, `"valid": true`) || !strings.Contains(out, `"outcome": "complete"`) {
			t.Error(out)
		}
	}
}

// TestReceiptsOfKeyPartsAreCheckedOffline checks receipts of rotations and of first master keys,
// with only the file and the list of administrators.
func TestReceiptsOfKeyPartsAreCheckedOffline(t *testing.T) {
	parallel(t)
	f := newFakeCluster(t, 2, 1)
	f.mustInit()
	id, err := order.ParseID(testInstance)
	if err != nil {
		t.Fatal(err)
	}
	trusted := filepath.Join(t.TempDir(), "administrators")
	mustWrite(t, trusted, mustRead(t, f.workstationDir().AdministratorsFile(id)))
	var paths []string
	for _, suite := range []order.Suite{order.SuiteHPKE, order.SuiteRSA, order.SuiteECDH} {
		for _, kind := range []order.Kind{order.Rotate, order.Init} {
			paths = append(paths, f.writeReceipt(f.newEvidence(kind, suite, 3)))
		}
	}
	f.stop() // offline
	f.env = map[string]string{workstation.EnvDir: ""}
	for n, path := range paths {
		out := f.mustRun("", "tke", "rotation", "receipt", "--verify", path, "--administrators", trusted)
		last := map[bool]string{true: "activate, by Bob", false: "set-immediate, by Bob"}[n%2 == 0]
		for _, want := range []string{"Key parts:          3", "Signed:             order, by Alice, Bob\n", "Signed:             commit, by Alice, Bob\n", last} {
			if !strings.Contains(out, want) {
				t.Errorf("%q is not in\n%s", want, out)
			}
		}
		if strings.Contains(out, "post-quantum") != (n >= 2) {
			t.Error(out)
		}
	}
}

// TestForgedKeyPartReceiptIsRejected removes or replaces approvals and statements, one in each
// case.
func TestForgedKeyPartReceiptIsRejected(t *testing.T) {
	level.CI(t)
	parallel(t)
	f := newFakeCluster(t, 2, 1)
	f.mustInit()
	next, other := masterkey.PatternOf(bytes.Repeat([]byte{7}, masterkey.Size)), masterkey.PatternOf(bytes.Repeat([]byte{9}, masterkey.Size))
	for name, tc := range map[string]struct {
		kind     order.Kind
		forge    func(*order.Evidence)
		wantText string
	}{
		"nobody signed the commit":    {order.Rotate, func(e *order.Evidence) { e.Approvals = e.Approvals[1:] }, "commit waits for the administrators' approval"},
		"one signed the commit":       {order.Rotate, func(e *order.Evidence) { e.Approvals[0].Signatures = e.Approvals[0].Signatures[:1] }, "too few signatures"},
		"one signed the commit twice": {order.Rotate, func(e *order.Evidence) { s := e.Approvals[0].Signatures; s[1] = s[0] }, "too few signatures"},
		"the commit was of another pattern": {order.Rotate, func(e *order.Evidence) {
			e.Approvals = e.Approvals[1:]
			f.addApproval(e, order.StepCommit, other, 1, 2)
		}, "the verification patterns do not match"},
		"nobody signed the activation":  {order.Rotate, func(e *order.Evidence) { e.Approvals = e.Approvals[:1] }, "activate waits for the administrators' approval"},
		"the activation was of another": {order.Rotate, func(e *order.Evidence) { e.Approvals = e.Approvals[:1]; f.addApproval(e, order.StepActivate, other, 1) }, "the verification patterns do not match"},
		"nobody signed set immediate":   {order.Init, func(e *order.Evidence) { e.Approvals = e.Approvals[:1] }, "waits for the administrators' approval"},
		"an approval of another order": {order.Rotate, func(e *order.Evidence) {
			e.Approvals[0] = f.newEvidence(order.Rotate, order.SuiteHPKE, 2).Approvals[0]
		}, "not valid"},
		"a unit was never ready": {order.Rotate, func(e *order.Evidence) { e.Statements = e.Statements[1:] }, "waits for the statement `ready` of crypto unit 1"},
		"a unit never loaded":    {order.Rotate, func(e *order.Evidence) { e.Statements = append(e.Statements[:4:4], e.Statements[5:]...) }, "waits for the statement `loaded` of crypto unit 2"},
		"a unit never committed": {order.Init, func(e *order.Evidence) { e.Statements = append(e.Statements[:6:6], e.Statements[7:]...) }, "waits for the statement `committed` of crypto unit 1"},
		"an approval that was edited": {order.Rotate, func(e *order.Evidence) {
			a := bytes.Clone(e.Approvals[0].Approval)
			a[len(a)-30] ^= 1
			e.Approvals[0].Approval = a
		}, "not"},
		"an approval by the same key's twin": {order.Rotate, func(e *order.Evidence) { f.addApproval(e, order.StepCommit, next, 1) }, "too few signatures"},
	} {
		t.Run(name, func(t *testing.T) {
			e := f.newEvidence(tc.kind, order.SuiteHPKE, 3)
			tc.forge(e)
			f.mustFail(tc.wantText, "", "tke", "rotation", "receipt", "--verify", f.writeReceipt(e))
		})
	}
}
