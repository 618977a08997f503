package cli

import (
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/signing"
	"tumbler/cli/workstation"
	"tumbler/cryptounit/order"
	"tumbler/tests/fixtures/level"
)

func completedStatus(kind string) client.RotationStatus {
	s := newRotationStatus(1, client.StateComplete, 1000, 1000)
	s.Order.Kind, s.Order = kind, nil
	return s
}

// hideKeys replaces text that is different in every run.
func hideKeys(text string) string {
	return regexp.MustCompile(`[0-9a-f]{30}\.\.\.`).ReplaceAllString(text, "<SKI>...")
}

func TestAutoInitAsksAndInstalls(t *testing.T) {
	parallel(t)
	f := newFakeCluster(t, 2, 2)
	f.rotation = client.RotationStatus{State: client.StateComplete, Units: []client.RotationUnit{{Number: 1}, {Number: 2}, {Number: 3}, {Number: 4}}}
	out := f.mustRun("y\n2\n1\n2\ny\nAlice\nalice-secret\nalice-secret\nBob\nbobs own secret\nbobs own secret\n", "tke", "auto-init")
	checkGolden(t, "auto-init.txt", hideKeys(out))
	if len(f.orders) != 1 {
		t.Fatalf("%d orders", len(f.orders))
	}
	o := f.orders[0]
	if o.Kind != order.Init || o.Generator != 3 || !o.CurrentPattern.IsZero() || o.Commit != order.Automatic || o.Activate != order.Automatic || o.Instance.String() != testInstance {
		t.Errorf("the order: %+v", o)
	}
	for _, u := range f.units {
		list, err := order.DecodeAdministrators(u.administrators)
		if err != nil || len(list.List) != 2 || list.SignatureThreshold != 2 || list.RevocationThreshold != 1 || list.List[0].Name != "Alice" {
			t.Errorf("the administrators of crypto unit %d: %+v, %v", u.number, list, err)
		}
	}
	// The workstation stores the list of administrators, to check receipts with it. Their keys are
	// the current signature keys.
	id, err := order.ParseID(testInstance)
	if err != nil {
		t.Fatal(err)
	}
	if list, err := workstation.ReadAdministrators(f.workstationDir().AdministratorsFile(id)); err != nil || len(list.List) != 2 {
		t.Errorf("the stored list of administrators: %v, %v", list, err)
	}
	if selected, err := f.workstationDir().SelectedSigKeys(); err != nil || len(selected) != 2 {
		t.Errorf("the current signature keys: %v, %v", selected, err)
	}
}

func TestAutoInitResumesAfterAnInterruption(t *testing.T) {
	parallel(t)
	f := newFakeCluster(t, 1, 1)
	f.env[signing.EnvSigKeyPassword] = testPassword
	f.rotation = client.RotationStatus{State: client.StateComplete}
	args := []string{"tke", "auto-init", "--signature-threshold", "1", "--revocation-threshold", "1", "--administrators", "2"}
	f.mustRun("", append(args, "--name", "Alice", "--name", "Bob", "--fingerprints", f.writeFingerprints())...)
	// As if the command had ended after the first unit: the second has no administrators, and there
	// is no order.
	names := []string{"--name", "Alice", "--name", "Bob"}
	for _, flags := range [][]string{names, {"--keynum", "2,1"}, nil} {
		f.units[1].administrators = nil
		f.orders, f.rotation = nil, client.RotationStatus{State: client.StateComplete}
		f.mustRun("", append(args, flags...)...)
		if len(f.orders) != 1 || string(f.units[0].administrators) != string(f.units[1].administrators) {
			t.Errorf("%v: %d orders", flags, len(f.orders))
		}
	}
	// With flags that do not match those administrators the command fails, and says which flags to
	// use.
	f.orders = nil
	for _, flags := range []string{
		"2 --administrators 2 --all-administrators-must-sign",
		"1 --administrators 3 --name Alice --name Bob --name Carol",
		"1 --administrators 2 --name Alice --name Carol",
	} {
		f.mustFail("crypto unit 1 already has administrators and thresholds: to use them, give --signature-threshold 1 --revocation-threshold 1 --administrators 2 --keynum 1,2", "", strings.Fields("tke auto-init --revocation-threshold 1 --signature-threshold "+flags)...)
	}
	// As if the command had ended before the first unit.
	f.units[0].administrators, f.units[1].administrators = nil, nil
	f.mustRun("", append(args, names...)...)
	if keys, err := f.workstationDir().SigKeys(); err != nil || len(keys) != 2 || len(f.orders) != 1 {
		t.Errorf("%d orders, and the signature keys %v, %v", len(f.orders), keys, err)
	}
	f.units[0].administrators, f.units[1].administrators = nil, nil
	f.mustRun("", "tke", "sigkey-add", "--name", "Bob")
	f.mustExit(command.ExitUsage, "Bob has several signature keys (KEYNUM 2, 3)", "", append(args, names...)...)
}

// TestPasswordFileLinesFollowTheOrderOfTheKeys checks that each line of a password file belongs to
// the key at the same place in --keynum or --name.
func TestPasswordFileLinesFollowTheOrderOfTheKeys(t *testing.T) {
	parallel(t)
	lines := func(passwords ...string) string {
		path := filepath.Join(t.TempDir(), "passwords")
		mustWrite(t, path, strings.Join(passwords, "\n")+"\n")
		return path
	}
	f := newRealCluster(t)
	for _, name := range []string{"Alice", "Bob"} {
		f.mustRun("", "tke", "sigkey-add", "--name", name, "--password-file", lines(name+" drifts past 4 lanterns"))
	}
	f.mustExit(command.ExitUsage, "--password-file cannot be used with --generate-password", "", "tke", "auto-init", "--signature-threshold", "1", "--revocation-threshold", "1", "--administrators", "2", "--yes", "--name", "Carol", "--name", "Dora", "--password-file", lines(testPassword, testPassword), "--generate-password")
	f.mustRun("", "tke", "auto-init", "--signature-threshold", "1", "--revocation-threshold", "1", "--administrators", "2", "--yes",
		"--keynum", "2,1", "--password-file", lines("Bob drifts past 4 lanterns", "Alice drifts past 4 lanterns"))

	f = newThreeAdministratorCluster(t)
	f.mustRun("", "tke", "cryptounit-admin-rm", "--administrator", "Alice", "--keynum", "2,3", "--yes")
	f.mustRun("", "tke", "sigkey-sel", "--keynum", "1,2,3")
	f.mustRun("", "tke", "auto-mk-rotate", "--detach", "--password-file", lines("that of Alice, who signs no more", testPassword, testPassword))
}

// TestAutoInitAsksWhetherEveryAdministratorMustSign checks that --yes does not answer this
// question.
func TestAutoInitAsksWhetherEveryAdministratorMustSign(t *testing.T) {
	parallel(t)
	f := newRealCluster(t)
	flags := []string{"tke", "auto-init", "--signature-threshold", "2", "--revocation-threshold", "2", "--administrators", "2", "--name", "Alice", "--name", "Bob", "--yes"}
	code, out, errs := f.run(t.Context(), "", flags...)
	if code != command.ExitUsage || !strings.Contains(out, "==> WARNING: Every administrator must sign.") || !strings.Contains(errs, "give --all-administrators-must-sign") {
		t.Errorf("exit code %d: %s%s", code, out, errs)
	}
	if code, _, errs = f.run(t.Context(), "n\n", flags...); code == 0 || len(f.orders) != 0 {
		t.Errorf("exit code %d, %d orders: %s", code, len(f.orders), errs)
	}
}

func TestAutoInitRejects(t *testing.T) {
	parallel(t)
	flags := []string{"--signature-threshold", "1", "--revocation-threshold", "1", "--administrators", "1", "--name", "Alice", "--all-administrators-must-sign"}
	for name, tc := range map[string]struct {
		units    [2]int
		spoil    func(*fakeCluster, *[]string)
		wantText string
		code     int
	}{
		"no recovery unit":         {[2]int{2, 0}, nil, "load a master key from key parts", command.ExitFailed},
		"no answer to fingerprint": {[2]int{1, 1}, func(_ *fakeCluster, args *[]string) { *args = flags }, "give --yes", command.ExitUsage},
		"another fingerprint": {[2]int{1, 1}, func(f *fakeCluster, args *[]string) {
			*args = append(flags, "--fingerprints", f.writeFingerprints())
			f.units[1] = newFakeUnit(2, order.Recovery, "stranger")
		}, "crypto unit 2 has fingerprint", command.ExitFailed},
		"a fingerprint that is missing": {[2]int{1, 1}, func(f *fakeCluster, args *[]string) {
			all := f.units
			f.units = f.units[:1]
			*args = append(flags, "--fingerprints", f.writeFingerprints())
			f.units = all
		}, "does not have crypto unit 2", command.ExitFailed},
		"threshold above the administrators": {[2]int{1, 1}, func(_ *fakeCluster, args *[]string) {
			*args = []string{"--signature-threshold", "2", "--revocation-threshold", "1", "--administrators", "1", "--name", "Alice", "--yes"}
		}, "1 administrator cannot give 2 signatures", command.ExitUsage},
		"threshold 9": {[2]int{1, 1}, func(_ *fakeCluster, args *[]string) { *args = []string{"--signature-threshold", "9", "--yes"} }, "not a number from 1 to 8", command.ExitUsage},
		"one administrator twice": {[2]int{1, 1}, func(_ *fakeCluster, args *[]string) {
			*args = strings.Fields("--signature-threshold 2 --revocation-threshold 2 --administrators 3 --name Alice --name Alice --name Bob --yes")
		}, "Alice would have two signature keys", command.ExitUsage},
		"the name of a chosen key": {[2]int{1, 1}, func(f *fakeCluster, args *[]string) {
			f.mustRun("", "tke", "sigkey-add", "--name", "Alice")
			*args = strings.Fields("--signature-threshold 1 --revocation-threshold 1 --administrators 2 --keynum 1 --name Alice --yes")
		}, "Alice would have two signature keys", command.ExitUsage},
		"clocks apart": {[2]int{1, 1}, func(f *fakeCluster, _ *[]string) {
			f.clockOffset = -time.Hour
		}, "set the clock", command.ExitFailed},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFakeCluster(t, tc.units[0], tc.units[1])
			f.env[signing.EnvSigKeyPassword] = testPassword
			f.rotation = client.RotationStatus{State: client.StateComplete} // so that the command ends if it is accepted by mistake
			args := append(flags, "--yes")
			if tc.spoil != nil {
				tc.spoil(f, &args)
			}
			f.mustExit(tc.code, tc.wantText, "", append([]string{"tke", "auto-init"}, args...)...)
			if len(f.orders) != 0 || f.units[0].administrators != nil {
				t.Error("something was changed")
			}
		})
	}
}

func TestAutoMkRotateSignsAndWatches(t *testing.T) {
	parallel(t)
	f := newFakeCluster(t, 3, 2)
	f.mustInit()
	f.units[3].alive = false // so unit 4 does not generate the key, although it has the lowest number of the recovery units
	f.env[signing.EnvSigKeyPassword] = ""
	f.rotation = completedStatus("rotate")
	out := f.mustRun("correct horse\ncorrect horse\n", "tke", "auto-mk-rotate", "--policy", "online")
	checkGolden(t, "auto-mk-rotate.txt", hideKeys(out))
	o := f.orders[len(f.orders)-1]
	if o.Kind != order.Rotate || o.Generator != 5 || o.Policy != order.Online || o.Activate != order.Automatic || o.CurrentPattern != f.pattern || o.Number != 2 {
		t.Errorf("the order: %+v", o)
	}
}

func TestAutoMkRotateHoldsForASignature(t *testing.T) {
	parallel(t)
	f := newInitializedCluster(t)
	f.mustPrint("The rotation is waiting for approval", "", "tke", "auto-mk-rotate", "--hold")
	if o := f.orders[len(f.orders)-1]; o.Activate != order.NeedsApproval || o.Policy != order.Restricted {
		t.Errorf("the order: %+v", o)
	}
}

func TestAutoMkRotateFollowsTheActiveRotation(t *testing.T) {
	parallel(t)
	f := newFakeCluster(t, 1, 1)
	f.mustInit()
	f.setOpenOrder("rotate", client.StateRewrapping)
	f.rotation.State = client.StateComplete
	before := len(f.orders)
	f.env[signing.EnvSigKeyPassword] = "" // the command must not ask for a password
	out := f.mustRun("", "tke", "auto-mk-rotate")
	if len(f.orders) != before || !strings.Contains(out, "A rotation is already in progress (order 2, rewrapping)") || !strings.Contains(out, "Master key rotation successful.") {
		t.Errorf("%d orders: %s", len(f.orders), out)
	}
}

func TestAutoMkRotateRejects(t *testing.T) {
	level.CI(t)
	parallel(t)
	for name, tc := range map[string]struct {
		spoil    func(*fakeCluster)
		args     []string
		wantText string
		code     int
	}{
		"a unit with another identity": {func(f *fakeCluster) {
			u := newFakeUnit(2, order.Recovery, "stranger")
			u.administrators = f.units[1].administrators
			f.units[1] = u
		}, nil, "crypto unit 2 has identity", command.ExitFailed},
		"too few keys": {nil, []string{"--keynum", "1"}, "signing needs 2 administrators, and the chosen keys belong to 1", command.ExitFailed},
		"a key and its copy": {func(f *fakeCluster) {
			if err := os.Link(filepath.Join(f.env[workstation.EnvDir], "1.sigkey"), filepath.Join(f.env[workstation.EnvDir], "9.sigkey")); err != nil {
				t.Fatal(err)
			}
		}, []string{"--keynum", "1,9"}, "signing needs 2 administrators, and the chosen keys belong to 1", command.ExitFailed},
		"a stranger's key": {func(f *fakeCluster) { f.mustRun("", "tke", "sigkey-add", "--name", "Mallory") }, []string{"--keynum", "1,3"}, "is not an administrator of the crypto units", command.ExitFailed},
		"a wrong password": {func(f *fakeCluster) { f.env[signing.EnvSigKeyPassword+"_2"] = "not a secret" }, nil, "the password is wrong", command.ExitFailed},
		"no recovery unit": {func(f *fakeCluster) { f.units[1].alive = false }, nil, "no recovery crypto unit responds", command.ExitFailed},
		"another order": {func(f *fakeCluster) {
			f.open = &client.OpenOrder{Number: 7, Kind: "recover", State: client.StateLoading}
		}, nil, "order 7 (recover, loading) is in progress", command.ExitFailed},
		"an odd policy": {nil, []string{"--policy", "offline"}, "not restricted or online", command.ExitUsage},
		"no key yet":    {func(f *fakeCluster) { clear(f.pattern[:]) }, nil, "tumbler tke auto-init", command.ExitFailed},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFakeCluster(t, 1, 1)
			f.mustInit()
			if tc.spoil != nil {
				tc.spoil(f)
			}
			before := len(f.orders)
			f.mustExit(tc.code, tc.wantText, "", append([]string{"tke", "auto-mk-rotate"}, tc.args...)...)
			if len(f.orders) != before {
				t.Error("an order was submitted")
			}
		})
	}
}

func TestActivateSignsTheNewPattern(t *testing.T) {
	parallel(t)
	p := newPartsCluster(t, 2, true, "Alice", "Bob")
	p.stopAt = client.StateRewrapping
	p.mustRun("", "tke", "auto-mk-rotate", "--hold", "--detach")
	p.mustFail("can be activated when it is rewrapped", "", "tke", "rotation", "activate")
	p.mustFail("crypto unit 3 generates its master key", "", "tke", "cryptounit-mk-load", "--mk", "1 2", "--yes")
	p.resume()
	next := p.registers(0).NewPattern
	out := p.mustRun("", "tke", "rotation", "activate", "--keynum", "2")
	if len(p.approvals) != 1 || p.approvals[0].Step != order.StepActivate || p.approvals[0].Pattern != next || !strings.Contains(out, "Master key rotation successful.") {
		t.Errorf("the approvals: %+v; the command printed: %s", p.approvals, out)
	}
	p.checkRepeatable("Order 2 (rotate, complete) is already activated: nothing was signed.", "tke", "rotation", "activate")
}

func TestCancelNamesTheOrder(t *testing.T) {
	parallel(t)
	f := newInitializedCluster(t)
	f.CreateKeys(1, 9, 32)
	f.stopAt = client.StateRewrapping
	f.mustRun("", "tke", "auto-mk-rotate", "--detach")
	if code, _, _ := f.run(t.Context(), "n\n", "tke", "rotation", "cancel"); code != command.ExitFailed || len(f.orders) != 2 {
		t.Errorf("exit code %d, %d orders", code, len(f.orders))
	}
	open := f.Rotation()
	checkGolden(t, "rotation-cancel.txt", f.mustRun("y\n", "tke", "rotation", "cancel"))
	o := f.orders[len(f.orders)-1]
	if o.Kind != order.Cancel || o.Subject.Order != open.Order || o.Subject.OrderNumber != open.Number {
		t.Errorf("the order: %+v", o)
	}
	f.stopAt = client.StateActivating
	f.mustRun("", "tke", "auto-mk-rotate", "--detach")
	f.mustFail("can no longer be cancelled", "", "tke", "rotation", "cancel", "--yes")
}

func TestForgedActiveOrderIsNotSigned(t *testing.T) {
	parallel(t)
	f := newFakeCluster(t, 1, 1)
	f.mustInit()
	f.setOpenOrder("rotate", client.StateRewrapped)
	f.open.Digest = strings.Repeat("ab", 32)
	for _, verb := range []string{"activate", "cancel"} {
		f.mustFail("does not match the order", "", "tke", "rotation", verb)
	}
}

func TestQuarantineOrderNamesEachBlob(t *testing.T) {
	parallel(t)
	f := newFakeCluster(t, 1, 1)
	f.mustInit()
	f.setOpenOrder("rotate", client.StateBlocked)
	f.rotation.SuspectBlobs = []client.SuspectBlob{
		{Number: 17, Class: "KMS", SHA256: strings.Repeat("cd", 32), Key: "5d4c2a1e", Units: []uint32{1, 2}},
		{Number: 4, Class: "system internal", SHA256: strings.Repeat("ab", 32), Units: []uint32{1, 2}},
	}
	// The fake cluster stays blocked, so the command fails after the order was accepted.
	f.mustFail("the rotation is blocked", "y\n", "tke", "rotation", "quarantine")
	o := f.orders[len(f.orders)-1]
	if o.Kind != order.Quarantine || len(o.Subject.Blobs) != 2 || o.Subject.Blobs[0].Number != 4 || o.Subject.Blobs[0].Class != order.SystemInternal || o.Subject.Blobs[1].Class != order.KMS {
		t.Errorf("the order: %+v", o)
	}
}

func TestCompareShowsWhatUnitsSigned(t *testing.T) {
	parallel(t)
	f := newFakeCluster(t, 2, 1)
	f.mustInit()
	out := f.mustRun("", "tke", "cryptounit-compare")
	f.units[1] = newFakeUnit(2, order.Operational, "unit") // in imprint mode again, with the same identity
	out += f.mustRun("", "tke", "cryptounit-compare")
	f.units[1] = newFakeUnit(2, order.Operational, "stranger")
	out += f.mustRun("", "tke", "cryptounit-compare")
	checkGolden(t, "cryptounit-compare.txt", strings.ReplaceAll(hideKeys(out), f.env[workstation.EnvDir], "DIRECTORY"))
}

func TestAutoInitWaitsForUnitsThatHaveOnlyJustJoined(t *testing.T) {
	parallel(t)
	f := newFakeCluster(t, 1, 2)
	f.env[signing.EnvSigKeyPassword] = testPassword
	f.units[1].alive = false
	f.rotation = client.RotationStatus{State: client.StateComplete}
	f.onContext = func(times int) { f.units[1].alive = times > 3 }
	out := f.mustRun("", "tke", "auto-init", "--signature-threshold", "1", "--revocation-threshold", "1", "--administrators", "1", "--name", "Alice", "--yes", "--all-administrators-must-sign")
	if strings.Count(out, "Waiting: crypto unit 2 does not respond: start its node, or remove it with `tumbler cluster leave --number 2`\n") != 1 || f.orders[0].Generator != 2 {
		t.Errorf("the orders: %+v; the command printed: %s", f.orders, out)
	}
}

func TestDryRunReport(t *testing.T) {
	parallel(t)
	f := newFakeCluster(t, 1, 1)
	result := client.DryRun{Ready: true, Keys: client.KeyCounts{KMS: 1000, SystemInternal: 1}, Decrypted: 1001, Seconds: 0.25,
		Estimate: &client.Estimate{Seconds: 83.4, KeysPerSecond: 12, Basis: client.EstimateRotation, Order: 3}}
	f.answer("POST /dry-run", func(*http.Request) any { return result })
	out := f.mustRun("", "tke", "auto-mk-rotate", "--dry-run")
	result.Ready, result.Decrypted = false, 1000
	result.Estimate.Basis = client.EstimateDecryption
	result.Undecryptable = []client.SuspectBlob{{Number: 17, Key: "5d4c2a1e", Units: []uint32{1, 2}}}
	result.NotEnrolled = []uint32{3}
	result.Problems = []client.Error{{Code: "unit_fenced", Message: "crypto unit 2 is fenced", Hint: "start its node"}}
	code, more, errs := f.run(t.Context(), "", "tke", "auto-mk-rotate", "--dry-run")
	if code != command.ExitFailed {
		t.Errorf("exit code %d", code)
	}
	checkGolden(t, "dry-run.txt", out+more+errs)
}
