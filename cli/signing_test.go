package cli

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/signservice"
	"tumbler/cli/tke/signing"
	"tumbler/cli/tke/signrequest"
	"tumbler/cli/workstation"
	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/signingservice"
)

// TestOrdersAreSignedOnSeveralWorkstations writes each kind of order to a file, signs it on two
// workstations, and submits it.
func TestOrdersAreSignedOnSeveralWorkstations(t *testing.T) {
	level.CI(t)
	parallel(t)
	old := masterkey.PatternOf([]byte("old"))
	for name, tc := range map[string]struct {
		prepare func(*fakeCluster)
		args    []string
		kind    order.Kind
		after   string
	}{
		"auto-mk-rotate":  {nil, []string{"auto-mk-rotate", "--policy", "online", "--hold"}, order.Rotate, "tumbler tke rotation activate"},
		"auto-recover":    {func(f *fakeCluster) { f.units[0].registers = masterkey.Empty() }, []string{"auto-recover"}, order.Recover, "rotation watch"},
		"unenroll":        {nil, []string{"unenroll", "--units", "2", "--yes"}, order.Unenroll, "is no longer part of the instance"},
		"thrhld-set":      {nil, []string{"cryptounit-thrhld-set", "--signature-threshold", "1", "--revocation-threshold", "2"}, order.ChangeAdministrators, "have been set"},
		"retired destroy": {func(f *fakeCluster) { f.retired = []client.RetiredKey{{Pattern: old.String(), Units: []uint32{3}}} }, []string{"retired-key", "destroy", old.String(), "--yes"}, order.DestroyRetiredKey, "No crypto unit keeps the retired master key"},
		"apikey-add":      {nil, []string{"apikey-add", "--name", "emergency", "--secret-out", filepath.Join(t.TempDir(), "secret")}, order.GrantAPIKey, "the API key was created"},
		"enroll": {func(f *fakeCluster) {
			f.units = append(f.units, newFakeUnit(4, order.Operational, "fresh"))
			f.units[3].unenrolled = true
			f.mustPinIdentities()
		}, []string{"enroll", "--yes"}, order.Enroll, "was enrolled"},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFakeCluster(t, 2, 1)
			f.mustInit()
			if tc.prepare != nil {
				tc.prepare(f)
			}
			before := len(f.orders)
			path := filepath.Join(t.TempDir(), "order")
			out := f.mustRun("", append(append([]string{"tke"}, tc.args...), "--order", path)...)
			if !strings.Contains(out, "before you can submit it") || !strings.Contains(out, "It needs 2 signatures") || len(f.orders) != before {
				t.Error(out)
			}
			f.mustFail("Return code: 208", "", "tke", "order", "submit", path)
			f.mustFail("exists already", "", append(append([]string{"tke"}, tc.args...), "--order", path)...)
			if out := f.mustRun("y\n", "tke", "order", "sign", path, "--keynum", "1"); !strings.Contains(out, "ORDER "+digit(before+1)+": "+signrequest.DescribeKind(tc.kind)) ||
				!strings.Contains(out, "SIGNED BY nobody; 0 of 2 signatures") || !strings.Contains(out, "1 more signature") {
				t.Error(out)
			}
			if out := f.mustRun("", "tke", "order", "sign", path, "--keynum", "1", "--yes"); !strings.Contains(out, "nothing was signed") || !strings.Contains(out, "1 more signature") {
				t.Error(out)
			}
			f.mustFail("Return code: 208", "", "tke", "order", "submit", path)
			f.onAnotherWorkstation("2.sigkey", func() {
				if out := f.mustRun("y\ny\n", "tke", "order", "sign", path, "--keynum", "2"); !strings.Contains(out, "SIGNED BY Alice; 1 of 2 signatures") ||
					!strings.Contains(out, "this workstation does not know yet") || !strings.Contains(out, "has all its signatures") {
					t.Error(out)
				}
			})
			if out := f.mustRun("", "tke", "order", "sign", path, "--yes"); !strings.Contains(out, "nothing was signed") || !strings.Contains(out, "has all its signatures") {
				t.Error(out)
			}
			f.mustPrint(tc.after, "", "tke", "order", "submit", path)
			if len(f.orders) != before+1 || f.orders[before].Kind != tc.kind {
				t.Errorf("the submitted orders: %+v", f.orders[before:])
			}
		})
	}
}

func digit(n int) string { return string(rune('0' + n)) }

func TestApprovalsAreSignedOnAnotherWorkstation(t *testing.T) {
	parallel(t)
	p := newPartsCluster(t, 2, true, "Alice", "Bob")
	p.mustRun("", "tke", "auto-mk-rotate", "--hold", "--detach")
	path := filepath.Join(t.TempDir(), "approval")
	p.mustRun("", "tke", "rotation", "activate", "--order", path)
	p.onAnotherWorkstation("2.sigkey", func() {
		out := p.mustRun("y\n", "tke", "order", "sign", path, "--keynum", "2", "--yes")
		for _, want := range []string{"APPROVAL: make the new master key the current one", "THIS IS A STEP OF ORDER 2, WHICH A QUORUM HAS SIGNED", p.registers(0).NewPattern.String(), "0 of 1 signature"} {
			if !strings.Contains(out, want) {
				t.Errorf("%q is not in %s", want, out)
			}
		}
	})
	p.mustRun("", "tke", "order", "submit", path)
	if len(p.approvals) != 1 || p.approvals[0].Step != order.StepActivate {
		t.Errorf("the approvals: %+v", p.approvals)
	}
	p.mustPrint("Order 2 is already complete: nothing was submitted.", "", "tke", "order", "submit", path)

	p.mustRun("", "tke", "auto-mk-rotate", "--hold", "--detach")
	path = filepath.Join(t.TempDir(), "approval")
	p.mustRun("", "tke", "rotation", "activate", "--order", path)
	p.mustRun("", "tke", "order", "sign", path, "--yes")
	p.mustRun("", "tke", "rotation", "cancel", "--yes")
	p.mustFail("is no longer in progress", "", "tke", "order", "submit", path)
}

// signOpenOrder signs the order in progress with the keys of Alice and Bob, and returns it.
func (f *fakeCluster) signOpenOrder() order.SignedOrder {
	f.t.Helper()
	signed, err := order.DecodeSignedOrder(f.open.Order)
	if err != nil {
		f.t.Fatal(err)
	}
	for _, key := range f.signatureKeys(1, 2) {
		if err := signed.Sign(key); err != nil {
			f.t.Fatal(err)
		}
	}
	f.open.Order = cryptounittest.Encode(signed)
	return *signed
}

func TestZeroizeIsSignedOnAnotherWorkstation(t *testing.T) {
	parallel(t)
	p := newPartsCluster(t, 2, true, "Alice", "Bob")
	previous := []string{p.identity(0), p.identity(1)}
	path := filepath.Join(t.TempDir(), "approvals")
	p.mustRun("", "tke", "cryptounit-zeroize", "--units", "1,2", "--yes", "--order", path, "--keynum", "1")
	p.onAnotherWorkstation("2.sigkey", func() {
		p.mustFail("1 of 2 signatures", "", "tke", "order", "submit", path)
		out := p.mustRun("y\ny\n", "tke", "order", "sign", path, "--keynum", "2")
		for n, identity := range previous {
			if want := "Crypto unit " + digit(n+1) + ":      fingerprint " + identity + ", unchanged since generation "; !strings.Contains(out, want) {
				t.Errorf("%q is not in %s", want, out)
			}
		}
	})
	out := p.mustRun("", "tke", "order", "submit", path)
	if p.identity(0) == previous[0] || p.identity(1) == previous[1] || !strings.Contains(out, "unenroll --units 1,2") {
		t.Error(out)
	}
	zeroized := p.identity(0)
	if out := p.mustRun("", "tke", "order", "submit", path); !strings.Contains(out, "This was done before") || p.identity(0) != zeroized {
		t.Error(out)
	}

	f := newFakeCluster(t, 2, 1)
	f.mustInit()
	path = filepath.Join(t.TempDir(), "approvals")
	f.mustRun("", "tke", "cryptounit-zeroize", "--units", "1", "--yes", "--order", path)
	f.mustRun("", "tke", "order", "sign", path, "--yes")
	f.units[0] = newFakeUnit(1, order.Operational, "enrolled later")
	f.mustFail("The approval is for the crypto unit with fingerprint", "", "tke", "order", "submit", path)
}

func TestEachFileExpiresAfterItsOrderLife(t *testing.T) {
	parallel(t)
	p := newPartsCluster(t, 2, true, "Alice", "Bob")
	p.mustAddParts(1, 70)
	write := func(line string) string {
		path := filepath.Join(t.TempDir(), "file")
		p.mustRun("", append(strings.Fields("tke "+line), "--order", path, "--order-life", "1h", "--keynum", "1,2")...)
		r, err := signrequest.Read(path)
		if err != nil || r.CheckExpiry(time.Now().Add(50*time.Minute)) != nil || r.CheckExpiry(time.Now().Add(70*time.Minute)) == nil {
			t.Errorf("the file of %s does not expire after an hour (%v)", line, err)
		}
		return path
	}
	write("cryptounit-zeroize --units 2 --yes")
	write("cryptounit-mk-clrcur --units 2 --yes")
	p.mustRun("", "tke", "order", "submit", write("cryptounit-mk-load --parts 2 --yes"))
	p.mustRun("", "tke", "cryptounit-mk-load", "--mk", "1 2")
	p.mustRun("", "tke", "order", "submit", write("cryptounit-mk-commit"))

	early := newFakeCluster(t, 2, 1)
	early.mustInit()
	code, _, errs := early.run(t.Context(), "", "tke", "cryptounit-zeroize", "--units", "1", "--yes", "--order", filepath.Join(t.TempDir(), "file"), "--order-life", "1h")
	if code != command.ExitDone || !strings.Contains(errs, "will not expire") {
		t.Errorf("below feature level 11: exit code %d, and no warning: %s", code, errs)
	}
}

func TestInvalidSigningRequestsAreRejected(t *testing.T) {
	parallel(t)
	f := newFakeCluster(t, 1, 1)
	f.mustInit()
	rotate := func(o *order.Order) { o.Kind, o.Subject, o.Generator = order.Rotate, order.Subject{}, 2 }
	file := func(change func(*order.Order), spoil func(*signrequest.SigningRequest)) string {
		path := f.writeOrderFile(func(o *order.Order) {
			rotate(o)
			if change != nil {
				change(o)
			}
		})
		if spoil != nil {
			d, err := signrequest.Read(path)
			if err != nil {
				t.Fatal(err)
			}
			spoil(d)
			mustWrite(t, path, cryptounittest.Encode(d))
		}
		return path
	}
	f.mustFail("create it again (`tumbler tke auto-mk-rotate`)", "", "tke", "order", "sign", "--yes", file(func(o *order.Order) { o.NotAfter = time.Now().Add(-time.Hour).UTC().Truncate(time.Second) }, nil))
	f.mustFail("has identity", "", "tke", "order", "sign", "--yes", file(func(o *order.Order) { o.Units[1].Identity[0] ^= 1 }, nil))
	forged := file(nil, func(d *signrequest.SigningRequest) {
		if err := d.Sign(f.signatureKey(1)); err != nil {
			t.Fatal(err)
		}
		d.SignedOrder.Signatures[0].Bytes[20] ^= 1
	})
	f.mustFail("invalid signature", "", "tke", "order", "sign", "--yes", forged)
	f.mustFail("invalid signature", "", "tke", "order", "submit", forged)
	whole := func(d *signrequest.SigningRequest) {
		for n := range 2 {
			if err := d.Sign(f.signatureKey(n + 1)); err != nil {
				t.Fatal(err)
			}
		}
	}
	f.mustFail("connect to the other cluster (--address)", "", "tke", "order", "submit", file(func(o *order.Order) { o.Instance = order.ID{5} }, whole))
	restore := f.writeOrderFile(nil)
	f.mustRun("", "tke", "order", "sign", restore, "--yes", "--practice")
	another := f.writeOrderFile(func(o *order.Order) { o.Subject.Units[0].Identity[0]++ })
	f.mustFail("run `tumbler cluster backup restore` again with --incarnation 3", "", "tke", "order", "sign", another, "--yes", "--practice")
	if _, err := os.Stat(another + ".signed"); !os.IsNotExist(err) {
		t.Errorf("the rejected order was signed: %v", err)
	}
	f.mustRun("", "tke", "auto-mk-rotate", "--detach")
	f.mustExit(command.ExitUsage, "say why you restore", "", "tke", "order", "sign", restore, "--yes")
	f.mustExit(command.ExitUsage, "say why you restore", "y\ny\n", "tke", "order", "sign", restore)
	f.mustRun("lost\ny\n", "tke", "order", "sign", restore)
	f.mustFail("Stop the nodes of the original cluster", "", "tke", "auto-mk-rotate", "--detach")
	f.mustFail("copy the signed file next to the order file", "", "tke", "order", "submit", restore+".signed")
}

// writeOrderFile writes an order to a file.
func (f *fakeCluster) writeOrderFile(change func(*order.Order)) (path string) {
	f.t.Helper()
	list := mustDecodeAdministrators(f.units[0].administrators)
	digest, err := list.Digest()
	if err != nil {
		f.t.Fatal(err)
	}
	o := order.Order{
		Kind: order.Restore, Cluster: order.ID{1}, Incarnation: 1, Number: 9, CurrentPattern: masterkey.PatternOf([]byte("key")), Suite: order.SuiteHPKE,
		Administrators: digest, Policy: order.Restricted, Commit: order.Automatic, Activate: order.Automatic, RetiredKey: order.Keep,
		NotAfter: time.Now().Add(time.Hour).UTC().Truncate(time.Second),
	}
	if o.Instance, err = order.ParseID(testInstance); err != nil {
		f.t.Fatal(err)
	}
	for _, u := range f.units {
		o.Units = append(o.Units, order.UnitRef{Number: u.number, Role: u.role, Identity: u.identity()})
	}
	o.Subject = order.Subject{Backup: order.Digest{7}, Incarnation: 2, Units: []order.UnitRef{{Number: 2, Role: order.Recovery, Identity: order.Identity{9}}}}
	if change != nil {
		change(&o)
	}
	e := order.Evidence{Order: order.SignedOrder{Order: cryptounittest.Encode(&o)}, Administrators: f.units[0].administrators}
	path = filepath.Join(f.t.TempDir(), "order")
	mustWrite(f.t, path, cryptounittest.Encode(&e))
	return path
}

// TestRestoreOrdersAreSignedOnAnotherWorkstation signs a restore order on two workstations.
func TestRestoreOrdersAreSignedOnAnotherWorkstation(t *testing.T) {
	parallel(t)
	f := newFakeCluster(t, 1, 1)
	f.mustInit()
	path := f.writeOrderFile(nil)
	missing := func(path string) int {
		t.Helper()
		d, err := signrequest.Read(path)
		if err != nil {
			t.Fatal(err)
		}
		n, err := d.MissingSignatures()
		if err != nil {
			t.Fatal(err)
		}
		return n
	}
	if out := f.mustRun("y\n", "tke", "order", "sign", path, "--keynum", "1", "--lost"); !strings.Contains(out, "1 more signature") || !strings.Contains(out, "2 (recovery), fingerprint "+order.Identity{9}.String()) {
		t.Error(out)
	}
	if n := missing(path + ".signed"); n != 1 {
		t.Errorf("%d signatures are missing", n)
	}
	f.mustRun("", "tke", "order", "sign", path+".signed", "--yes", "--lost")
	if n := missing(path + ".signed"); n != 0 {
		t.Errorf("%d signatures are missing", n)
	}
	f.mustPrint("nothing was signed", "", "tke", "order", "sign", path+".signed", "--yes", "--lost")
	for wantText, path := range map[string]string{
		"other administrators or thresholds": f.writeOrderFile(func(o *order.Order) { o.Administrators[0] ^= 1 }),
		"malformed":                          path + ".none",
	} {
		if strings.HasSuffix(path, ".none") {
			mustWrite(t, path, "no order")
		}
		f.mustFail(wantText, "", "tke", "order", "sign", path, "--yes")
	}
}

// useSigningService starts a signing service with these keys, and writes the workstation's list of
// keys.
func (f *fakeNode) useSigningService(list string, names ...string) *signingservice.Service {
	f.t.Helper()
	s := signingservice.New(f.t, names...)
	f.env[signservice.EnvURL], f.env[signservice.EnvCA] = s.URL, s.CAFile
	if err := os.MkdirAll(f.env[workstation.EnvDir], 0o700); err != nil {
		f.t.Fatal(err)
	}
	mustWrite(f.t, filepath.Join(f.env[workstation.EnvDir], signservice.KeysFile), list)
	return s
}

// TestASigningServiceTakesThePlaceOfFiles initializes the instance and rotates with signature keys
// that only a signing service has.
func TestASigningServiceTakesThePlaceOfFiles(t *testing.T) {
	parallel(t)
	f := newRealCluster(t)
	s := f.useSigningService(`[{"key":"alice-1","name":"Alice"},{"key":"bob","token":"token-for-bob"},{"key":"carol"}]`, "alice-1", "bob", "carol")
	out := f.mustRun("", "tke", "sigkeys")
	if !strings.Contains(out, "1        Alice         unknown without its token") || !strings.Contains(out, "2        bob           ") || !strings.Contains(out, "KEYNUM 1, 2, 3") {
		t.Error(out)
	}
	out = f.mustRun("y\n2\n1\n2\ny\n1 2\ntoken-for-alice-1\n", "tke", "auto-init")
	if !strings.Contains(out, "Enter the token for the signature key identified by:\nalice-1\n> ") || strings.Contains(out, "token-for") {
		t.Error(out)
	}
	if list := f.currentAdministrators(); len(list.List) != 2 || list.List[0].Name != "Alice" || list.List[1].Name != "bob" || list.SignatureThreshold != 2 {
		t.Errorf("the administrators: %+v", list)
	}
	f.env[signing.EnvSigKeyPassword+"_1"], f.env[signing.EnvSigKeyPassword+"_3"] = "token-for-alice-1", "token-for-carol"
	f.mustRun("", "tke", "cryptounit-admin-add", "--administrator", "3")
	if list := f.currentAdministrators(); len(list.List) != 3 || list.List[2].Name != "carol" {
		t.Errorf("the administrators: %+v", list)
	}
	f.mustRun("", "tke", "sigkey-sel", "--keynum", "2,3")
	before := s.SignatureCount("alice-1")
	f.mustRun("", "tke", "auto-mk-rotate", "--detach")
	if o := f.orders[len(f.orders)-1]; o.Kind != order.Rotate || s.SignatureCount("alice-1") != before || s.SignatureCount("carol") == 0 {
		t.Errorf("the order, or the number of signatures by each key: %+v", o)
	}
	if out := f.mustRun("", "tke", "sigkeys", "--output", "json"); strings.Contains(out, "token") || strings.Count(out, `"current": true`) != 2 {
		t.Error(out)
	}
	f.mustFail("created and deleted in the signing service", "", "tke", "sigkey-add", "--name", "Dora")
	f.mustFail("created and deleted in the signing service", "", "tke", "sigkey-rm", "--keynum", "1", "--yes")
	f.mustFail("lists only 3 keys", "", "tke", "sigkey-sel", "--keynum", "4")
	f.env[signing.EnvSigKeyPassword+"_1"] = "another"
	f.mustFail("rejected the token of key alice-1", "", "tke", "sigkey-sel", "--keynum", "1")
	s.Stop()
	f.mustFail("the signing service is not available", "", "tke", "auto-mk-rotate", "--detach", "--keynum", "2,3")
}

func TestReadableTokenFileCausesAWarning(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	f.useSigningService(`[{"key":"bob","token":"token-for-bob"}]`, "bob")
	if err := os.Chmod(filepath.Join(f.env[workstation.EnvDir], signservice.KeysFile), 0o644); err != nil {
		t.Fatal(err)
	}
	if _, _, errs := f.run(t.Context(), "", "tke", "sigkeys"); !strings.Contains(errs, "other users of this machine can read it") || strings.Contains(errs, "token-for") {
		t.Error(errs)
	}
}
