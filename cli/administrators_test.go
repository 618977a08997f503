package cli

import (
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/signing"
	"tumbler/cli/workstation"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/testcluster"
)

// newThreeAdministratorCluster returns an instance with the administrators Alice, Bob and Carol.
// Two of them must sign.
func newThreeAdministratorCluster(t *testing.T) *realCluster {
	t.Helper()
	f := newInitializedCluster(t)
	f.mustRun("", "tke", "sigkey-add", "--name", "Carol")
	f.mustRun("", "tke", "cryptounit-admin-add", "--administrator", "Carol")
	return f
}

func (f *fakeCluster) currentAdministrators() order.Administrators {
	return *mustDecodeAdministrators(f.units[0].administrators)
}

func TestALostAdministratorKeyIsReplaced(t *testing.T) {
	parallel(t)
	f := newThreeAdministratorCluster(t)
	before := f.currentAdministrators()
	// Bob lost his key: Alice and Carol sign to remove it, and to add his new one.
	f.mustRun("", "tke", "sigkey-add", "--name", "Bob")
	out := f.mustRun("y\n", "tke", "cryptounit-admin-rm", "--administrator", "Bob", "--keynum", "1,3")
	out += f.mustRun("", "tke", "cryptounit-admin-add", "--administrator", "4", "--keynum", "1,3")
	out += f.mustRun("", "tke", "cryptounit-admins")
	checkGolden(t, "cryptounit-admins.txt", hideKeys(out))
	after := f.currentAdministrators()
	if len(after.List) != 3 || after.List[2].Name != "Bob" || string(after.List[2].Key) == string(before.List[1].Key) || after.SignatureThreshold != 2 {
		t.Errorf("the administrators after Bob's key was replaced: %+v", after)
	}
	o := f.orders[len(f.orders)-1]
	if o.Kind != order.ChangeAdministrators || len(o.Units) != 3 || o.CurrentPattern != f.pattern() {
		t.Errorf("the last order: %+v", o)
	}
	// The workstation keeps every list of administrators, because an old receipt is checked with
	// the list of its time.
	kept, err := workstation.ReadAdministrators(f.workstationDir().AdministratorsFile(testcluster.InstanceID))
	if err != nil || len(kept.List) != 3 || string(kept.List[2].Key) != string(after.List[2].Key) {
		t.Errorf("the stored list of current administrators: %+v, %v", kept, err)
	}
	previous, err := filepath.Glob(filepath.Join(f.env[workstation.EnvDir], "administrators-*-before-order-*.der"))
	if err != nil || len(previous) != 3 {
		t.Errorf("the files with previous lists of administrators: %v, %v", previous, err)
	}
	if list, err := workstation.ReadAdministrators(previous[0]); err != nil || len(list.List) != 2 {
		t.Errorf("the first list of administrators: %+v, %v", list, err)
	}
}

func TestThresholdsAreSet(t *testing.T) {
	parallel(t)
	f := newThreeAdministratorCluster(t)
	f.Nodes[2].Unreachable.Set(os.ErrDeadlineExceeded) // the crypto unit applies the new list when it is running again
	const late = "not complete: the cluster has accepted the order, but crypto unit 3 still has the previous administrators"
	code, out, errs := f.run(t.Context(), "3\n1\n", "tke", "cryptounit-thrhld-set")
	if code != command.ExitFailed || !strings.Contains(errs, late) {
		t.Errorf("exit code %d: %s", code, errs)
	}
	f.mustFail(late, "3\n1\n", "tke", "cryptounit-thrhld-set")
	f.Nodes[2].Unreachable.Set(nil)
	checkGolden(t, "cryptounit-thrhlds.txt", out+f.mustRun("", "tke", "cryptounit-thrhlds"))
	if list := f.currentAdministrators(); list.SignatureThreshold != 3 || list.RevocationThreshold != 1 {
		t.Errorf("the list with new thresholds: %+v", list)
	}
	// To remove somebody, only the revocation threshold counts.
	f.mustRun("", "tke", "cryptounit-thrhld-set", "--signature-threshold", "2", "--revocation-threshold", "1", "--keynum", "1,2,3")
	f.mustRun("", "tke", "cryptounit-admin-rm", "--administrator", "Carol", "--keynum", "1", "--yes")
	if list := f.currentAdministrators(); len(list.List) != 2 {
		t.Errorf("the administrators after Carol was removed: %+v", list)
	}
}

func TestInvalidAdministratorChangesAreRejected(t *testing.T) {
	level.CI(t)
	parallel(t)
	for name, tc := range map[string]struct {
		spoil    func(*fakeCluster)
		args     []string
		wantText []string
		code     int
	}{
		"there already":       {nil, []string{"cryptounit-admin-add", "--administrator", "1"}, []string{"Return code: 256", "is already an administrator"}, command.ExitFailed},
		"nobody":              {nil, []string{"cryptounit-admin-rm", "--administrator", "Dave", "--yes"}, []string{"Return code: 32", "Reason code: 32"}, command.ExitFailed},
		"below a threshold":   {nil, []string{"cryptounit-admin-rm", "--administrator", "Alice", "--yes"}, []string{"Return code: 209", "Reason code: 66"}, command.ExitFailed},
		"signature too high":  {nil, []string{"cryptounit-thrhld-set", "--signature-threshold", "3", "--revocation-threshold", "1"}, []string{"Return code: 209", "Reason code: 57"}, command.ExitFailed},
		"revocation too high": {nil, []string{"cryptounit-thrhld-set", "--signature-threshold", "1", "--revocation-threshold", "3"}, []string{"Return code: 209", "Reason code: 58"}, command.ExitFailed},
		"threshold 0":         {nil, []string{"cryptounit-thrhld-set", "--signature-threshold", "0", "--revocation-threshold", "1"}, []string{"Return code: 209", "Reason code: 76"}, command.ExitFailed},
		"no such key":         {nil, []string{"cryptounit-admin-add", "--administrator", "9"}, []string{"9"}, command.ExitFailed},
		"two keys of a name": {func(f *fakeCluster) { f.mustRun("", "tke", "sigkey-add", "--name", "Bob") },
			[]string{"cryptounit-admin-add", "--administrator", "Bob"}, []string{"matches more than one signature key"}, command.ExitUsage},
		"a second key of an administrator": {func(f *fakeCluster) { f.mustRun("", "tke", "sigkey-add", "--name", "Bob") },
			[]string{"cryptounit-admin-add", "--administrator", "3"}, []string{"there is already an administrator Bob with another signature key"}, command.ExitFailed},
		"two keys":           {nil, []string{"cryptounit-admin-add", "--administrator", "1,2"}, []string{"is more than one signature key"}, command.ExitUsage},
		"too few signatures": {nil, []string{"cryptounit-thrhld-set", "--signature-threshold", "1", "--revocation-threshold", "1", "--keynum", "1"}, []string{"signing needs 2 administrators"}, command.ExitFailed},
		"an order is open": {func(f *fakeCluster) { f.open = &client.OpenOrder{Number: 7, Kind: "rotate", State: "loading"} },
			[]string{"cryptounit-thrhld-set", "--signature-threshold", "1", "--revocation-threshold", "1"}, []string{"order 7 (rotate, loading) is in progress", "or cancel it"}, command.ExitFailed},
		"before the init": {func(f *fakeCluster) { clear(f.pattern[:]) }, []string{"cryptounit-thrhld-set", "--signature-threshold", "1", "--revocation-threshold", "1"}, []string{"tumbler tke auto-init"}, command.ExitFailed},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFakeCluster(t, 1, 1)
			f.mustInit()
			if tc.spoil != nil {
				tc.spoil(f)
			}
			before := len(f.orders)
			code, _, errs := f.run(t.Context(), "", append([]string{"tke"}, tc.args...)...)
			for _, wantText := range tc.wantText {
				if code != tc.code || !strings.Contains(errs, wantText) {
					t.Errorf("exit code %d; want an error with %q, got %s", code, wantText, errs)
				}
			}
			if len(f.orders) != before {
				t.Error("an order was submitted")
			}
		})
	}
}

func TestRetiredKeysAreListedAndDestroyed(t *testing.T) {
	parallel(t)
	f := newFakeCluster(t, 1, 1)
	f.mustInit()
	f.mustPrint("There are no retired master keys.", "", "tke", "retired-key", "list")
	old, older := masterkey.PatternOf([]byte("old")), masterkey.PatternOf([]byte("older"))
	f.retired = []client.RetiredKey{
		{Pattern: older.String(), Since: time.Now().Add(-91*24*time.Hour - time.Minute), Units: []uint32{2}},
		{Pattern: old.String(), Since: time.Now().Add(-24*time.Hour - time.Minute), Units: []uint32{2}, DestroyedBy: 9},
	}
	out := f.mustRun("", "tke", "retired-key", "list")
	for _, want := range []string{older.String()[:16], "91     2", "being destroyed by order 9"} {
		if !strings.Contains(out, want) {
			t.Errorf("%q is not in\n%s", want, out)
		}
	}
	out = f.mustRun("y\n", "tke", "retired-key", "destroy", older.String()[:12])
	if o := f.orders[len(f.orders)-1]; o.Kind != order.DestroyRetiredKey || o.Subject.Pattern != older || !strings.Contains(out, "No crypto unit keeps the retired master key") {
		t.Errorf("the last order: %+v; the command printed: %s", o, out)
	}
	before := len(f.orders)
	f.units[1].alive = false
	f.mustFail("crypto unit 2 may still keep the retired master key", "", "tke", "retired-key", "destroy", old.String()[:16])
	f.units[1].alive = true
	for wantText, args := range map[string][]string{
		"there is no retired master key":   {older.String()},
		"give at least the first 8 digits": {"abc"},
		"PATTERN is missing":               nil,
	} {
		if code, _, errs := f.run(t.Context(), "", append([]string{"tke", "retired-key", "destroy", "--yes"}, args...)...); code == command.ExitDone || !strings.Contains(errs, wantText) {
			t.Errorf("exit code %d; want an error with %q, got %s", code, wantText, errs)
		}
	}
	f.retired = []client.RetiredKey{{Pattern: f.pattern.String(), Units: []uint32{2}}}
	f.mustFail("nothing was signed", "", "tke", "retired-key", "destroy", "--yes", f.pattern.String())
	if len(f.orders) != before {
		t.Error("an order was submitted")
	}
	if out := f.mustRun("", "tke", "auto-mk-rotate", "--retired-key", "destroy", "--detach"); f.orders[len(f.orders)-1].RetiredKey != order.Destroy {
		t.Error(out)
	}
	if code, _, _ := f.run(t.Context(), "", "tke", "auto-mk-rotate", "--retired-key", "burn"); code != command.ExitUsage {
		t.Error("an invalid value was accepted")
	}
	if _, err := os.Stat(f.env[workstation.EnvDir]); err != nil {
		t.Error(err)
	}
}

// TestAPIKeySecretIsKeptIfTheKeyMayExist checks that the file with the secret is deleted only if
// the cluster has surely not created the API key.
func TestAPIKeySecretIsKeptIfTheKeyMayExist(t *testing.T) {
	parallel(t)
	for name, tc := range map[string]struct {
		answer func() any
		flags  string
		stays  bool
	}{
		"the answer is lost":    {func() any { panic(http.ErrAbortHandler) }, "", true},
		"no leader any more":    {func() any { return &client.Error{Code: client.CodeNoLeader, Message: "?", Status: 503} }, "", true},
		"there is no signature": {nil, "--keynum 9", false},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFakeCluster(t, 2, 1)
			f.mustInit()
			f.submitResponse = tc.answer
			path := filepath.Join(t.TempDir(), "secret")
			args := append([]string{"tke", "apikey-add", "--name", "emergency", "--secret-out", path}, strings.Fields(tc.flags)...)
			if code, _, errs := f.run(t.Context(), "", args...); code == command.ExitDone || strings.Contains(errs, path) != tc.stays {
				t.Errorf("exit code %d; want an error that names the secret's file only if the file stays: %s", code, errs)
			}
			if secret, err := os.ReadFile(path); (err == nil && len(secret) > 70) != tc.stays {
				t.Errorf("the file with the secret: %q, %v", secret, err)
			}
			if f.submitResponse = nil; tc.stays {
				f.mustFail("which does not exist", "", args...)
			}
		})
	}
}

// TestAdministratorsAreSetInImprintMode checks that adding administrators needs no signature in
// imprint mode, and that setting the thresholds, which ends it, does.
func TestAdministratorsAreSetInImprintMode(t *testing.T) {
	parallel(t)
	f := newRealCluster(t)
	f.env[signing.EnvSigKeyPassword] = testPassword
	for _, name := range []string{"Alice", "Bob", "Carol"} {
		f.mustRun("", "tke", "sigkey-add", "--name", name)
	}
	delete(f.env, signing.EnvSigKeyPassword)
	f.mustRun("", "tke", "cryptounit-rm", "--units", "2")
	none := f.administratorsOf(1)
	out := f.mustRun("1\n"+testPassword+"\n", "tke", "cryptounit-admin-add")
	f.env[signing.EnvSigKeyPassword] = testPassword
	f.mustRun("", "tke", "cryptounit-admin-add", "--administrator", "2")
	f.mustRun("", "tke", "cryptounit-admin-add", "--administrator", "3")
	if f.administratorsOf(1) != none {
		t.Error("a unit that is not selected was changed")
	}
	out += f.mustRun("", "tke", "cryptounit-admin-rm", "--administrator", "Carol", "--yes")
	out += f.mustRun("", "tke", "cryptounit-thrhlds")
	delete(f.env, signing.EnvSigKeyPassword)
	out += f.mustRun("2\n1\n1 2\n"+testPassword+"\n"+testPassword+"\n", "tke", "cryptounit-thrhld-set")
	f.env[signing.EnvSigKeyPassword] = testPassword
	out += f.mustRun("", "tke", "cryptounit-thrhlds")
	checkGolden(t, "imprint-mode.txt", hideKeys(out))
	if list := f.currentAdministrators(); len(list.List) != 2 || list.SignatureThreshold != 2 || list.RevocationThreshold != 1 {
		t.Errorf("the list after imprint mode: %+v", list)
	}
	if kept, err := workstation.ReadAdministrators(f.workstationDir().AdministratorsFile(testcluster.InstanceID)); err != nil || len(kept.List) != 2 {
		t.Errorf("the stored list of administrators: %+v, %v", kept, err)
	}
	// The unit that was not selected gets the same administrators later.
	f.mustFail("is no longer in imprint mode", "", "tke", "cryptounit-admin-add", "--administrator", "3")
	f.mustRun("", "tke", "cryptounit-add", "--units", "2")
	f.mustRun("", "tke", "cryptounit-rm", "--units", "1,3")
	f.mustRun("", "tke", "cryptounit-admin-add", "--administrator", "1")
	f.mustRun("", "tke", "cryptounit-admin-add", "--administrator", "2")
	f.mustRun("", "tke", "cryptounit-add", "--units", "1,3")
	f.mustRun("", "tke", "cryptounit-thrhld-set", "--signature-threshold", "2", "--revocation-threshold", "1", "--keynum", "1,2")
	if f.administratorsOf(1) != f.administratorsOf(0) {
		t.Error("the units have different administrators")
	}
	if out := f.mustRun("", "tke", "cryptounit-compare"); !strings.Contains(out, "have the same") && !strings.Contains(out, "does not know its identity yet") {
		t.Error(out)
	}
}

// TestImprintModeRejects checks for return codes of the crypto module that the command ends before
// it asks or changes anything.
func TestImprintModeRejects(t *testing.T) {
	level.CI(t)
	parallel(t)
	for name, tc := range map[string]struct {
		prepare  []string // more administrators, by KEYNUM
		args     []string
		wantText []string
		code     int
	}{
		"the same again":                  {nil, []string{"cryptounit-admin-add", "--administrator", "1"}, []string{"Return code: 256", "Reason code: 0"}, command.ExitFailed},
		"a ninth":                         {[]string{"2", "3", "4", "5", "6", "7", "8"}, []string{"cryptounit-admin-add", "--administrator", "9"}, []string{"Return code: 261", "Reason code: 0"}, command.ExitFailed},
		"nobody":                          {nil, []string{"cryptounit-admin-rm", "--administrator", "Zoe", "--yes"}, []string{"Return code: 32", "Reason code: 32"}, command.ExitFailed},
		"a signature threshold of 0":      {nil, []string{"cryptounit-thrhld-set", "--signature-threshold", "0", "--revocation-threshold", "1"}, []string{"Return code: 209", "Reason code: 76"}, command.ExitFailed},
		"a revocation threshold of 0":     {nil, []string{"cryptounit-thrhld-set", "--signature-threshold", "1", "--revocation-threshold", "0"}, []string{"Return code: 209", "Reason code: 77"}, command.ExitFailed},
		"a signature threshold too high":  {nil, []string{"cryptounit-thrhld-set", "--signature-threshold", "2", "--revocation-threshold", "1"}, []string{"Return code: 209", "Reason code: 57"}, command.ExitFailed},
		"a revocation threshold too high": {nil, []string{"cryptounit-thrhld-set", "--signature-threshold", "1", "--revocation-threshold", "9"}, []string{"Return code: 209", "Reason code: 58"}, command.ExitFailed},
		"no threshold":                    {nil, []string{"cryptounit-thrhld-set", "--signature-threshold", "two", "--revocation-threshold", "1"}, []string{"is not a number from 1 to 8"}, command.ExitUsage},
		"an order that is not one":        {nil, []string{"cryptounit-admin-add", "--administrator", "2", "--order", "file"}, []string{"they are changed without an order"}, command.ExitUsage},
		"somebody else's signature": {nil, []string{"cryptounit-thrhld-set", "--signature-threshold", "1", "--revocation-threshold", "1", "--keynum", "2"},
			[]string{"KEYNUM 2, B", "is not an administrator"}, command.ExitFailed},
	} {
		t.Run(name, func(t *testing.T) {
			f := newRealCluster(t)
			f.env[signing.EnvSigKeyPassword] = testPassword
			for _, name := range []string{"A", "B", "C", "D", "E", "F", "G", "H", "I"} {
				f.mustRun("", "tke", "sigkey-add", "--name", name)
			}
			for _, n := range append([]string{"1"}, tc.prepare...) {
				f.mustRun("", "tke", "cryptounit-admin-add", "--administrator", n)
			}
			before := f.administratorsOf(0)
			code, _, errs := f.run(t.Context(), "", append([]string{"tke"}, tc.args...)...)
			for _, wantText := range tc.wantText {
				if code != tc.code || !strings.Contains(errs, wantText) {
					t.Errorf("exit code %d; want an error with %q, got %s", code, wantText, errs)
				}
			}
			if tc.code == command.ExitFailed && strings.HasPrefix(tc.wantText[0], "Return") && !strings.HasPrefix(errs, "FAILED\nError reported by EP11 crypto module.\nReturn code: ") {
				t.Error(errs)
			}
			if f.administratorsOf(0) != before || len(f.orders) != 0 {
				t.Error("something was changed")
			}
		})
	}
}

// TestInterruptedImprintChangeResumes checks that a command that changed two of three units only
// changes the other one when it runs again.
func TestInterruptedImprintChangeResumes(t *testing.T) {
	parallel(t)
	f := newRealCluster(t)
	f.env[signing.EnvSigKeyPassword] = testPassword
	f.mustRun("", "tke", "sigkey-add", "--name", "Alice")
	f.mustRun("", "tke", "cryptounit-rm", "--units", "2")
	f.mustRun("", "tke", "cryptounit-admin-add", "--administrator", "1")
	f.mustRun("", "tke", "cryptounit-add", "--units", "2")
	f.mustRun("", "tke", "cryptounit-admin-add", "--administrator", "1")
	f.mustRun("", "tke", "cryptounit-rm", "--units", "2")
	f.mustRun("", "tke", "cryptounit-thrhld-set", "--signature-threshold", "1", "--revocation-threshold", "1", "--keynum", "1")
	f.mustRun("", "tke", "cryptounit-add", "--units", "2")
	f.mustRun("", "tke", "cryptounit-thrhld-set", "--signature-threshold", "1", "--revocation-threshold", "1", "--keynum", "1")
	if f.administratorsOf(0) != f.administratorsOf(1) {
		t.Error("the units have different administrators")
	}
	f.mustRun("", "tke", "cryptounit-rm", "--units", "1,2,3")
	f.mustFail("no crypto unit is selected", "", "tke", "cryptounit-admin-add", "--administrator", "1")
	f.mustRun("", "tke", "cryptounit-add", "--units", "1")
	f.Nodes[0].Unreachable.Set(os.ErrDeadlineExceeded)
	f.mustFail("start its node", "", "tke", "cryptounit-admin-add", "--administrator", "1")
}
