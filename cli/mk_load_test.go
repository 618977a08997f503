package cli

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"net/http"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"

	"tumbler/api/admin"
	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/signing"
	"tumbler/cli/workstation"
	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/importer"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/tests/fixtures/level"
)

// copyPart copies the file of a key part to another number.
func copyPart(p *fakeNode, from, to string) {
	path := filepath.Join(p.env[workstation.EnvDir], from+".mkpart")
	data := mustRead(p.t, path)
	data = bytes.Replace(data, []byte(`"keynum": `+from), []byte(`"keynum": `+to), 1)
	mustWrite(p.t, filepath.Join(p.env[workstation.EnvDir], to+".mkpart"), data)
}

// hideFingerprints replaces fingerprints, which are different in every run.
func hideFingerprints(text string) string {
	return regexp.MustCompile(`(?m)^(\d+ +)[0-9a-f]{64}`).ReplaceAllString(text, "$1<FINGERPRINT>")
}

func hideDigest(text string) string {
	return regexp.MustCompile(`"digest": "[0-9a-f]{64}"`).ReplaceAllString(text, `"digest": "<DIGEST>"`)
}

func TestAFirstMasterKeyFromTwoParts(t *testing.T) {
	parallel(t)
	p := newPartsCluster(t, 2, false, "Alice", "Bob")
	p.mustAddParts(1, 70)
	p.env[signing.EnvSigKeyPassword], p.env["TUMBLER_KEYPART_PASSWORD"] = "", ""
	out := p.mustRun("y\n1 2\n"+testPassword+"\n"+testPassword+"\nmeadow-copper-9\nmeadow-copper-9\n", "tke", "cryptounit-mk-load")
	p.checkRegisters(masterkey.NewRegisterFullUncommitted, patternOf(1, 70))
	out += p.mustRun("", "tke", "cryptounit-mk")
	p.env[signing.EnvSigKeyPassword] = testPassword
	out += p.mustRun("", "tke", "cryptounit-mk-commit")
	p.checkRegisters(masterkey.NewRegisterFullCommitted, patternOf(1, 70))
	out += p.mustRun("y\n", "tke", "cryptounit-mk-setimm")
	out += p.mustRun("", "tke", "cryptounit-mk")
	checkGolden(t, "mk-init.txt", trimFingerprints(hideKeys(out)))
	o := p.orders[0]
	if o.Kind != order.Init || o.Parts != 2 || o.Generator != 0 || o.Commit != order.NeedsApproval || o.Activate != order.NeedsApproval {
		t.Errorf("the order: %+v", o)
	}
	receipt := filepath.Join(t.TempDir(), "init.receipt")
	p.mustRun("", "tke", "rotation", "receipt", "--out", receipt)
	if checked := p.mustRun("", "tke", "rotation", "receipt", "--verify", receipt); !strings.Contains(checked, "Outcome:            complete\n") {
		t.Error(checked)
	}
	if list, err := workstation.ReadAdministrators(p.workstationDir().AdministratorsFile(o.Instance)); err != nil || len(list.List) != 2 {
		t.Errorf("the stored list of administrators: %v, %v", list, err)
	}
}

func trimFingerprints(text string) string {
	_, rest, found := strings.Cut(text, "Are these the fingerprints")
	if !found {
		return text
	}
	return "Are these the fingerprints" + rest
}

func TestARotationFromThreeParts(t *testing.T) {
	parallel(t)
	p := newPartsCluster(t, 1, true, "Alice", "Bob", "Carol")
	p.mustAddParts(1, 70, 140)
	out := p.mustRun("", "tke", "cryptounit-mk-load", "--mk", "3 1 2", "--keynum", "2,1,3", "--policy", "online", "--yes")
	p.checkRegisters(masterkey.NewRegisterFullUncommitted, patternOf(1, 70, 140))
	if o := p.orders[0]; o.Kind != order.Rotate || o.Parts != 3 || o.Policy != order.Online || o.CurrentPattern.IsZero() {
		t.Errorf("the order: %+v", o)
	}
	out += p.mustRun("", "tke", "cryptounit-mk-commit", "--keynum", "2")
	out += p.mustRun("y\n", "tke", "cryptounit-mk-rotate", "--keynum", "3")
	checkGolden(t, "mk-rotate.txt", trimFingerprints(out))
	if p.pattern() != patternOf(1, 70, 140) {
		t.Errorf("the current master key is %v", p.pattern())
	}
}

func TestPartsComeFromDifferentWorkstations(t *testing.T) {
	parallel(t)
	p := newPartsCluster(t, 1, true, "Alice")
	p.mustAddParts(1)
	out := p.mustRun("", "tke", "cryptounit-mk-load", "--parts", "3", "--part", "1", "--mk", "1", "--yes")
	p.checkRegisters(masterkey.NewRegisterEmpty, masterkey.Pattern{})
	for n, first := range []byte{70, 140} {
		p.onAnotherWorkstation("1.sigkey", func() {
			p.mustAddParts(first)
			out += p.mustRun("1\n", "tke", "cryptounit-mk-load", "--part", string(rune('2'+n)), "--mk", "1", "--yes")
		})
	}
	checkGolden(t, "mk-load-parts.txt", hideFingerprints(out))
	p.checkRegisters(masterkey.NewRegisterFullUncommitted, patternOf(1, 70, 140))
	// The flags cannot change the order in progress.
	for flag, wantText := range map[string]string{
		"--policy online":       "order 2 (rotate) is in progress with --policy=restricted",
		"--retired-key destroy": "--retired-key=keep",
		"--suite rsa-4096-oaep": "--suite=hpke",
		"--parts 2":             "the master key of the order has 3 key parts",
		"--order another":       "nothing was written to another",
	} {
		p.mustFail(wantText, "", append(strings.Fields("tke cryptounit-mk-load --part 1 --mk 1"), strings.Fields(flag)...)...)
	}
	// Every administrator can run the command again.
	if again := p.mustRun("", "tke", "cryptounit-mk-load", "--part", "1", "--mk", "1"); !strings.Contains(again, "has all its key parts") || !strings.Contains(again, "has been loaded in the selected crypto units") {
		t.Error(again)
	}
}

func TestLoadResumesAfterANodeWasDown(t *testing.T) {
	parallel(t)
	p := newPartsCluster(t, 1, true, "Alice", "Bob")
	p.mustAddParts(1, 70)
	p.beforePart = func(unit uint32) error {
		if unit == 2 {
			return admin.ErrUnitUnreachable
		}
		return nil
	}
	args := []string{"tke", "cryptounit-mk-load", "--mk", "1,2", "--yes"}
	p.mustFail("crypto unit 2 did not take key part 1: the crypto unit's node does not answer", "", args...)
	p.beforePart = nil
	p.mustPrint("Order 2 (rotate, loading) is in progress", "", args...)
	p.checkRegisters(masterkey.NewRegisterFullUncommitted, patternOf(1, 70))
	if len(p.orders) != 1 {
		t.Errorf("%d orders", len(p.orders))
	}
}

func TestLoadAsJSON(t *testing.T) {
	parallel(t)
	p := newPartsCluster(t, 1, true, "Alice", "Bob")
	p.mustAddParts(1, 70)
	checkGolden(t, "mk-load.json", hideDigest(p.mustRun("", "tke", "cryptounit-mk-load", "--mk", "1,2", "--yes", "--output", "json")))
	checkGolden(t, "mk-commit.json", hideDigest(p.mustRun("", "tke", "cryptounit-mk-commit", "--output", "json")))
}

func TestLoadRejectsBeforeAnythingIsSigned(t *testing.T) {
	level.CI(t)
	parallel(t)
	load := []string{"--mk", "1 2", "--yes"}
	for name, tc := range map[string]struct {
		spoil    func(*fakeCluster)
		args     []string
		wantText string
		code     int
	}{
		"a unit in imprint mode":      {func(f *fakeCluster) { f.units[1].administrators = nil }, load, "crypto unit 2 is in imprint mode", command.ExitFailed},
		"a unit that does not answer": {func(f *fakeCluster) { f.units[2].alive = false }, load, "crypto unit 3: it has not sent a signed report", command.ExitFailed},
		"a new register that is full": {func(f *fakeCluster) {
			f.units[1].registers.New, f.units[1].registers.NewPattern = masterkey.NewRegisterFullUncommitted, patternOf(9)
		}, load, "crypto unit 2 is Full Uncommitted, not Empty: clear it first (`tumbler tke cryptounit-mk-clrnew`)", command.ExitFailed},
		"a current register that is Empty": {func(f *fakeCluster) { f.units[1].registers = masterkey.Empty() }, load, "crypto unit 2 does not have the current master key: load it with `tumbler tke auto-recover`", command.ExitFailed},
		"another current master key":       {func(f *fakeCluster) { f.units[1].registers.CurrentPattern = patternOf(9) }, load, "crypto unit 2 does not have the current master key", command.ExitFailed},
		"a unit that is not selected":      {func(f *fakeCluster) { f.mustRun("2\n", "tke", "cryptounit-rm") }, load, "crypto unit 2 is not selected", command.ExitFailed},
		"other administrators": {func(f *fakeCluster) {
			list := f.currentAdministrators()
			list.SignatureThreshold = 1
			f.units[2].administrators = cryptounittest.Encode(&list)
		}, load, "crypto units 1 and 3 have different administrators or thresholds", command.ExitFailed},
		"a strange unit": {func(f *fakeCluster) {
			f.units[1].key = newFakeUnit(2, order.Operational, "stranger").key
		}, load, "crypto unit 2 has identity", command.ExitFailed},
		"one key part":                       {nil, []string{"--mk", "1"}, "--mk has 1 number, and a master key has 2 or 3 key parts", command.ExitUsage},
		"the same key part twice":            {nil, []string{"--mk", "1 1"}, "KEYNUM 1 is given twice", command.ExitUsage},
		"two files with one key part":        {func(f *fakeCluster) { copyPart(f.fakeNode, "1", "3") }, []string{"--mk", "1 3", "--yes"}, "KEYNUM 1 and 3 are the same key part", command.ExitFailed},
		"no such key part":                   {nil, []string{"--mk", "1 9", "--yes"}, "key part 9 was not found", command.ExitFailed},
		"a key part's wrong password":        {func(f *fakeCluster) { f.env["TUMBLER_KEYPART_PASSWORD_2"] = "wrong" }, load, "2.mkpart: the password is wrong", command.ExitFailed},
		"a signature key's wrong password":   {func(f *fakeCluster) { f.env[signing.EnvSigKeyPassword] = "wrong" }, load, "1.sigkey: the password is wrong", command.ExitFailed},
		"a lone part and nobody says of how": {nil, []string{"--mk", "1", "--part", "1", "--yes"}, "give the number of key parts with --parts", command.ExitUsage},
		"part 3 of 2":                        {nil, []string{"--mk", "1", "--part", "3", "--parts", "2", "--yes"}, "--part 3 is not a list of numbers from 1 to 2", command.ExitUsage},
		"two numbers for one part":           {nil, []string{"--mk", "1", "--part", "1,2", "--parts", "3", "--yes"}, "--part has 2 numbers, and --mk has 1", command.ExitUsage},
		"3 parts of which 2 are named":       {nil, []string{"--mk", "1 2", "--parts", "3", "--yes"}, "--mk has 2 numbers, and the master key has 3 key parts (--parts): say which ones with --part", command.ExitUsage},
		"one custodian for two parts":        {nil, []string{"--mk", "1 2", "--keynum", "1", "--yes"}, "different administrators must sign the key parts", command.ExitFailed},
		"too few signature keys":             {nil, []string{"--mk", "1", "--part", "1", "--parts", "2", "--keynum", "1", "--yes"}, "signing needs 2 administrators, and the chosen keys belong to 1", command.ExitFailed},
		"an odd policy":                      {nil, []string{"--policy", "offline"}, "not restricted or online", command.ExitUsage},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFakeCluster(t, 2, 1)
			f.mustInit()
			f.mustAddParts(1, 70)
			if tc.spoil != nil {
				tc.spoil(f)
			}
			before := len(f.orders)
			f.mustExit(tc.code, tc.wantText, "", append([]string{"tke", "cryptounit-mk-load"}, tc.args...)...)
			if len(f.orders) != before {
				t.Error("an order was submitted")
			}
		})
	}
}

func TestFirstMasterKeyNeedsEveryUnit(t *testing.T) {
	parallel(t)
	f := newFakeCluster(t, 2, 1)
	f.mustInit()
	clear(f.pattern[:])
	for _, u := range f.units {
		u.registers = masterkey.Empty()
	}
	f.mustAddParts(1, 70)
	f.units[1].registers = masterkey.Registers{Current: masterkey.CurrentRegisterValid, CurrentPattern: patternOf(9), New: masterkey.NewRegisterEmpty}
	f.mustFail("crypto unit 2 has a master key, but the instance has none", "", "tke", "cryptounit-mk-load", "--mk", "1 2", "--yes")
	f.units[1].registers = masterkey.Empty()
	ctx, interrupt := context.WithCancel(t.Context())
	f.contextCalls = 0
	f.unregistered = func(number uint32, asked int) bool {
		if asked > 2 {
			interrupt()
		}
		return number == 2
	}
	code, out, errs := f.run(ctx, "", "tke", "cryptounit-mk-load", "--mk", "1 2", "--yes")
	if code != command.ExitFailed || !strings.Contains(out, "Waiting: the crypto unit of node 2 has not registered") || !strings.Contains(errs, "interrupted: run the command again to continue") {
		t.Errorf("exit code %d: %s%s", code, out, errs)
	}
}

func TestAWrongPartIsNamedWithItsUnit(t *testing.T) {
	parallel(t)
	p := newPartsCluster(t, 1, true, "Alice", "Bob")
	p.mustAddParts(1, 70, 140)
	p.beforePart = func(unit uint32) error {
		if unit != 2 {
			return admin.ErrUnitUnreachable
		}
		return nil
	}
	p.onAnotherWorkstation("1.sigkey", func() {
		p.mustAddParts(33)
		p.mustFail("crypto unit 1, 3 did not take key part 1", "1\n", "tke", "cryptounit-mk-load", "--parts", "2", "--part", "1", "--mk", "1", "--yes")
	})
	p.beforePart = nil
	p.mustFail("crypto unit 2 did not take key part 1: the crypto unit already has another key part with that number", "", "tke", "cryptounit-mk-load", "--mk", "1", "--part", "1")
	// With the last part, unit 2 would get another master key than the others.
	p.mustFail("crypto unit 2 did not take key part 2: the key parts give another master key than on the other crypto units", "", "tke", "cryptounit-mk-load", "--mk", "2", "--part", "2")
	p.mustFail("not every crypto unit has loaded the new master key", "", "tke", "cryptounit-mk-commit")
	p.mustPrint("OK\nThe new master key register has been cleared in the selected crypto units.\n", "y\n", "tke", "cryptounit-mk-clrnew")
	p.checkRegisters(masterkey.NewRegisterEmpty, masterkey.Pattern{})
	p.mustRun("", "tke", "cryptounit-mk-load", "--mk", "1 2")
}

// newForgedOrder returns a cluster where an order waits for two key parts, and the evidence of that
// order, which a test can change. reply changes what crypto unit 2 answers when it gets a key part,
// before the unit signs it.
func newForgedOrder(t *testing.T, reply func(*fakeUnit, *order.PartReply)) (*fakeCluster, *order.Evidence) {
	t.Helper()
	f := newFakeCluster(t, 2, 1)
	f.mustInit()
	f.mustAddParts(1)
	f.setOpenOrder("rotate", client.StateLoading, func(o *order.Order) { o.Generator, o.Parts, o.Commit = 0, 2, order.NeedsApproval })
	key, err := importer.KEM().GenerateKey()
	if err != nil {
		t.Fatal(err)
	}
	e := &order.Evidence{Order: f.signOpenOrder(), Administrators: f.units[0].administrators}
	for _, u := range f.units {
		f.addStatement(e, order.Statement{Kind: order.Ready, Unit: u.number, ImporterKey: key.PublicKey().Bytes(), Report: &order.Report{Role: u.role, Registers: u.registers, Administrators: u.administrators}})
	}
	f.answer("GET /rotations/{digest}/receipt", func(*http.Request) any {
		return client.Receipt{Digest: e.Order.Digest().String(), State: client.StateLoading, Evidence: cryptounittest.Encode(e)}
	})
	f.answer("POST /units/{number}/parts", func(r *http.Request) any {
		envelope, err := order.DecodeEnvelope(decodeBody[client.LoadPartRequest](t, r).Envelope)
		if err != nil {
			t.Error(err)
			return nil
		}
		u := *f.units[envelope.Unit-1]
		answer := &order.PartReply{Cluster: f.decodeOrder(e).Cluster, Incarnation: 1, Order: envelope.Order, Unit: envelope.Unit, Part: envelope.Part, Waiting: []uint32{envelope.Part}, Pattern: patternOf(1)}
		if u.number == 2 {
			reply(&u, answer)
		}
		signed, err := order.SignPartReply(answer, u.identity(), func(b []byte) []byte { return ed25519.Sign(u.key, b) })
		if err != nil {
			t.Error(err)
			return nil
		}
		return client.LoadPartResult{Reply: cryptounittest.Encode(signed)}
	})
	return f, e
}

func TestForgedPartReplyIsRejected(t *testing.T) {
	parallel(t)
	var forge func(*fakeUnit, *order.PartReply)
	f, _ := newForgedOrder(t, func(u *fakeUnit, r *order.PartReply) { forge(u, r) })
	for name, tc := range map[string]struct {
		forge    func(*fakeUnit, *order.PartReply)
		wantText string
	}{
		"another value":  {func(_ *fakeUnit, r *order.PartReply) { r.Pattern = patternOf(9) }, "it has another value for this key part"},
		"another part":   {func(_ *fakeUnit, r *order.PartReply) { r.Part, r.Waiting = 3, nil }, "its reply is about another order, crypto unit or key part"},
		"another unit":   {func(_ *fakeUnit, r *order.PartReply) { r.Unit = 1 }, "its reply is about another order, crypto unit or key part"},
		"another order":  {func(_ *fakeUnit, r *order.PartReply) { r.Order[0] ^= 1 }, "its reply is about another order, crypto unit or key part"},
		"another signer": {func(u *fakeUnit, _ *order.PartReply) { u.key = newFakeUnit(2, order.Operational, "stranger").key }, "checking its reply: the message is not signed by the crypto unit that it names"},
	} {
		t.Run(name, func(t *testing.T) {
			forge = tc.forge
			f.mustFail("crypto unit 2 did not take key part 1: "+tc.wantText, "", "tke", "cryptounit-mk-load", "--part", "1", "--mk", "1")
		})
	}
}

func TestAnotherNewMasterKeyIsNamedWithItsUnit(t *testing.T) {
	parallel(t)
	f, e := newForgedOrder(t, func(_ *fakeUnit, r *order.PartReply) { r.Waiting = []uint32{1, 2} })
	f.addStatement(e, order.Statement{Kind: order.Loaded, Unit: 1, Pattern: patternOf(1, 70)})
	f.addStatement(e, order.Statement{Kind: order.Loaded, Unit: 3, Pattern: patternOf(1, 70)})
	f.units[1].registers.New, f.units[1].registers.NewPattern = masterkey.NewRegisterFullUncommitted, patternOf(33, 70)
	f.mustFail("crypto unit 2 has another new master key ("+patternOf(33, 70).String()+") than crypto unit 1, 3", "", "tke", "cryptounit-mk-load", "--part", "1", "--mk", "1")
}

func TestNoPartGoesToAUnitWithOtherAdministrators(t *testing.T) {
	parallel(t)
	f, e := newForgedOrder(t, func(*fakeUnit, *order.PartReply) { t.Error("a part was sent") })
	list := f.currentAdministrators()
	list.SignatureThreshold = 1
	f.addStatement(e, order.Statement{Kind: order.Ready, Unit: 2, ImporterKey: make([]byte, order.SuiteHPKE.ImporterKeySize()), Report: &order.Report{Role: order.Operational, Registers: f.units[1].registers, Administrators: cryptounittest.Encode(&list)}})
	f.mustFail("crypto unit 2 has other administrators or thresholds than those that signed the order", "", "tke", "cryptounit-mk-load", "--part", "1", "--mk", "1")
}

// TestUnitsWithDifferentNewMasterKeys gives crypto unit 1 another last part than the others, and
// loses its statement as a crash would.
func TestUnitsWithDifferentNewMasterKeys(t *testing.T) {
	parallel(t)
	p := newPartsCluster(t, 1, true, "Alice")
	p.mustAddParts(1, 70, 33)
	before := p.pattern()
	p.mustRun("", "tke", "cryptounit-mk-load", "--mk", "1", "--part", "1", "--parts", "2")
	p.stopAt = client.StateLoading
	p.Nodes[0].BeforeStatement.Set(func(fsm.Command) error { return admin.ErrUnitUnreachable })
	for i, units := range [][]uint32{{1}, {2, 3}} {
		p.beforePart = func(unit uint32) error {
			if !slices.Contains(units, unit) {
				return admin.ErrUnitUnreachable
			}
			return nil
		}
		p.mustFail("did not take key part 2", "", "tke", "cryptounit-mk-load", "--mk", strconv.Itoa(2+i), "--part", "2")
	}
	if one, other := p.registers(0).NewPattern, p.registers(1).NewPattern; one != patternOf(1, 70) || other != patternOf(1, 33) {
		t.Fatalf("the new master keys are %v and %v", one, other)
	}
	p.beforePart = nil
	p.Nodes[0].BeforeStatement.Set(nil)
	p.mustFail("not every crypto unit has loaded", "", "tke", "cryptounit-mk-commit")
	p.mustFail("not every crypto unit has loaded", "", "tke", "cryptounit-mk-rotate", "--yes")
	if p.mustRun("", "tke", "cryptounit-mk-clrnew", "--yes"); p.pattern() != before {
		t.Error("the cancelled order has changed the master key")
	}
	p.resume()
	p.mustRun("", "tke", "cryptounit-mk-load", "--mk", "1 2")
	p.checkRegisters(masterkey.NewRegisterFullUncommitted, patternOf(1, 70))
}

func TestLoadFailsIfAnotherCommandCancelsItsOrder(t *testing.T) {
	parallel(t)
	p := newPartsCluster(t, 1, true, "Alice")
	p.mustAddParts(1, 70)
	p.stopAt = client.StatePreparing
	var cancelled atomic.Bool
	p.mux.HandleFunc("GET "+client.AdminPrefix+"/rotation", func(w http.ResponseWriter, r *http.Request) {
		if !cancelled.Swap(true) {
			p.mustRun("", "tke", "cryptounit-mk-clrnew", "--yes", "--detach")
		}
		p.server.ServeHTTP(w, r)
	})
	p.mustFail("was cancelled by another command", "", "tke", "cryptounit-mk-load", "--mk", "1 2")
}

// TestAnOldMasterKeyIsLoadedAgain checks that the command warns, and that a master key which was
// retired twice can be destroyed.
func TestAnOldMasterKeyIsLoadedAgain(t *testing.T) {
	level.CI(t)
	parallel(t)
	p := newPartsCluster(t, 1, true, "Alice")
	p.mustAddParts(1, 70)
	for _, isOld := range []bool{false, true} {
		if out := p.mustRun("", "tke", "cryptounit-mk-load", "--mk", "1 2"); strings.Contains(out, "has replaced") != isOld {
			t.Errorf("the master key is an old one: %t, but the command prints:\n%s", isOld, out)
		}
		if b := p.openApp(); strings.Contains(b.page, "has replaced") != isOld {
			t.Errorf("the master key is an old one: %t, but the application shows:\n%s", isOld, b.page)
		}
		if out := p.mustRun("", "tke", "cryptounit-mk-commit"); strings.Contains(out, "has replaced") != isOld {
			t.Errorf("the master key is an old one: %t, but the commit prints:\n%s", isOld, out)
		}
		p.mustRun("", "tke", "cryptounit-mk-rotate", "--yes")
		p.mustRun("", "tke", "auto-mk-rotate")
	}
	p.mustRun("", "tke", "retired-key", "destroy", patternOf(1, 70).String(), "--yes")
	if slices.Contains(p.Nodes[2].Unit.Status().Retired, patternOf(1, 70)) {
		t.Error("the recovery unit still has the master key")
	}
}
