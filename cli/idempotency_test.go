package cli

import (
	"encoding/base64"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/google/uuid"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/tests/fixtures/level"
)

// signedCount returns how many orders and approvals were signed.
func (f *fakeNode) signedCount() int { return len(f.orders) + len(f.approvals) }

// checkRepeatable runs a command twice. The second run must succeed, say that the work is already
// done, and sign nothing.
func (f *fakeNode) checkRepeatable(wantText string, args ...string) {
	f.t.Helper()
	f.mustRun("", args...)
	signed := f.signedCount()
	if out := f.mustRun("", args...); !strings.Contains(out, wantText) || f.signedCount() != signed {
		f.t.Errorf("tumbler %s: the second run made %d signatures; want none, and the text %q:\n%s", strings.Join(args, " "), f.signedCount()-signed, wantText, out)
	}
}

// TestRepeatedCommandsSucceed checks that a command succeeds if its work is already done.
func TestRepeatedCommandsSucceed(t *testing.T) {
	level.CI(t)
	parallel(t)
	c := newInitializedCluster(t)
	check := func(args, wantText string) {
		t.Helper()
		c.checkRepeatable(wantText, strings.Fields("tke "+args)...)
	}
	check("auto-init --signature-threshold 2 --revocation-threshold 2 --administrators 2 --name Alice --name Bob --yes", "is already initialized")
	check("auto-recover", "nothing to recover")
	old := c.pattern().String()
	c.mustRun("", "tke", "auto-mk-rotate")
	check("rotation activate", "Order 2 (rotate, complete) is already activated: nothing was signed.")
	c.mustRun("", "tke", "auto-mk-rotate", "--hold")
	check("rotation cancel --yes", "Order 3 (rotate, cancelled) is already cancelled: nothing was signed.")
	check("retired-key destroy --yes "+old[:8], "the retired master key "+old+" was destroyed before")
	check("cryptounit-thrhld-set --signature-threshold 1 --revocation-threshold 2", "already have these administrators and thresholds")
}

func TestRepeatedGrantsAndEnrollmentsSucceed(t *testing.T) {
	level.CI(t)
	parallel(t)
	for name, tc := range map[string]struct {
		prepare  func(*fakeCluster)
		args     string
		wantText string
	}{
		"apikey-add": {nil, "apikey-add --name emergency --secret-out " + filepath.Join(t.TempDir(), "secret"), "exists already, and its secret is in"},
		"enroll":     {func(f *fakeCluster) { f.addJoinedUnit(4, order.Recovery) }, "enroll --yes", "are already part of the instance"},
		"enroll one": {func(f *fakeCluster) { f.addJoinedUnit(4, order.Recovery) }, "enroll --units 4 --yes", "Crypto unit 4 is already part of the instance"},
		"unenroll":   {nil, "unenroll --units 3 --yes", "Crypto unit 3 is no longer part of the instance"},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFakeCluster(t, 2, 1)
			f.mustInit()
			if tc.prepare != nil {
				tc.prepare(f)
			}
			f.checkRepeatable(tc.wantText, append([]string{"tke"}, strings.Fields(tc.args)...)...)
		})
	}
}

// TestRepeatedRegisterCommandsSucceed checks that each command succeeds again as long as its master
// key is in use.
func TestRepeatedRegisterCommandsSucceed(t *testing.T) {
	level.CI(t)
	parallel(t)
	for _, rotate := range []bool{true, false} {
		p := newLoadedCluster(t, rotate)
		p.checkRepeatable("is already committed: nothing was signed.", "tke", "cryptounit-mk-commit")
		last := []string{"tke", "cryptounit-mk-setimm", "--yes"}
		if rotate {
			last[1] = "cryptounit-mk-rotate"
		}
		p.checkRepeatable("is already done: nothing was signed.", last...)
		p.checkRepeatable("The new master key register has been committed", "tke", "cryptounit-mk-commit")
		p.mustRun("", "tke", "cryptounit-mk-clrnew", "--yes")

		p.mustRun("", "tke", "auto-mk-rotate")
		p.mustFail("the new master key registers are Empty", "", "tke", "cryptounit-mk-commit")
		if rotate {
			p.mustFail("the new master key registers are Empty", "", last...)
		} else {
			p.mustFail("all keys under it would be lost", "", last...)
		}
	}
	p := newPartsCluster(t, 2, true, "Alice", "Bob")
	p.checkRepeatable("There is nothing to clear", "tke", "cryptounit-mk-clrcur", "--units", "2", "--yes")
	p.checkRepeatable("were zeroized before", "tke", "cryptounit-zeroize", "--units", "3", "--yes")
}

// TestRepeatedCommandsCheckTheExistingResult checks that a command fails if something similar was
// done before, but not the same.
func TestRepeatedCommandsCheckTheExistingResult(t *testing.T) {
	parallel(t)
	f := newFakeCluster(t, 2, 1)
	f.mustInit()
	for wantText, args := range map[string]string{
		"already initialized, with --signature-threshold 2 and not 1": "auto-init --signature-threshold 1",
		"already initialized, and Carol is not one":                   "auto-init --name Carol",
		"there is no retired master key 12345678":                     "retired-key destroy 12345678 --yes",
		"no order is in progress":                                     "rotation activate",
		"Return code: 256":                                            "cryptounit-admin-add --administrator 2",
		"Return code: 32":                                             "cryptounit-admin-rm --administrator Carol --yes",
	} {
		f.mustFail(wantText, "", append([]string{"tke"}, strings.Fields(args)...)...)
	}
	f.mustFail("no order is in progress", "", "tke", "rotation", "cancel", "--yes")
	f.rotation = newRotationStatus(1, client.StateComplete, 1000, 1000)
	f.rotation.Order.Number = 2
	f.mustFail("order 2 (rotate) is complete and can no longer be cancelled", "", "tke", "rotation", "cancel", "--yes")
}

// TestFlagsMustMatchTheActiveOrder checks that a command continues with the order in progress only
// if that order matches its flags.
func TestFlagsMustMatchTheActiveOrder(t *testing.T) {
	parallel(t)
	f := newFakeCluster(t, 3, 1)
	f.mustInit()
	f.mustRun("", "tke", "sigkey-add", "--name", "Alice") // this second key of Alice gets KEYNUM 3. It is not an administrator's key
	f.units[1].registers = masterkey.Empty()
	path := filepath.Join(t.TempDir(), "another.order")
	under := func(kind string, change func(*order.Order), tests map[string]string) {
		t.Helper()
		f.setOpenOrder(kind, client.StateLoading, change)
		f.rotation.State = client.StateComplete
		before := f.signedCount()
		for args, wantText := range tests {
			if wantText != "" {
				f.mustFail(wantText, "", strings.Fields("tke "+args)...)
			} else if code, out, errs := f.run(t.Context(), "", append(strings.Fields("tke "+args), "--output", "json")...); code != command.ExitDone || !strings.HasPrefix(out, "{") || !strings.Contains(errs, "already in progress (order") {
				t.Errorf("%s: exit code %d: %s%s", args, code, out, errs)
			}
		}
		if f.signedCount() != before {
			t.Errorf("%s: something was signed", kind)
		}
	}
	under("rotate", func(o *order.Order) { o.Activate = order.Automatic }, map[string]string{
		"auto-mk-rotate --retired-key destroy": "order 2 (rotate) is in progress with --retired-key=keep, not --retired-key=destroy: nothing was signed. Wait for it (`tumbler tke rotation watch`), " +
			"cancel it (`tumbler tke rotation cancel`), or run the command without --retired-key",
		"auto-mk-rotate --policy online":                                     "--policy=restricted, not --policy=online",
		"auto-mk-rotate --hold":                                              "--hold=false, not --hold=true",
		"auto-mk-rotate --order " + path:                                     "nothing was written to " + path,
		"auto-mk-rotate --retired-key keep --policy restricted --hold=false": "",
	})
	if _, err := os.Stat(path); !os.IsNotExist(err) {
		t.Error(err)
	}
	under("recover", recoveryOf(2), map[string]string{
		"auto-recover --units 77":             "--units=2, not --units=77",
		"auto-recover --source 3":             "--source=4, not --source=3",
		"auto-recover --units 1,2 --source 4": "", // unit 1 has the master key
	})
	clear(f.pattern[:])
	under("init", func(o *order.Order) { o.Kind, o.Activate = order.Init, order.Automatic }, map[string]string{
		"auto-init --name Mallory":                                          "order 2 already initializes the instance",
		"auto-init --signature-threshold 1":                                 "--signature-threshold 2 and not 1",
		"auto-init --keynum 3":                                              "is not one of its administrators",
		"auto-init --name Alice --name Bob --administrators 2 --keynum 1,2": "",
	})
}

// TestRepeatedBootstrapSucceeds checks that bootstrap succeeds again only if its file still has the
// API key, which is shown once.
func TestRepeatedBootstrapSucceeds(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	id := uuid.New()
	f.answer("GET /status", func(*http.Request) any { return testStatus() })
	f.answer("GET /apikeys", func(*http.Request) any { return client.APIKeys{APIKeys: []client.APIKey{{ID: id.String()}}} })
	f.answer("POST /cluster/bootstrap", func(*http.Request) any {
		return &client.Error{Code: "already_bootstrapped", Message: "the cluster has been bootstrapped already", Status: http.StatusConflict}
	})
	if out := f.mustRun("", "cluster", "bootstrap"); !strings.Contains(out, "Node 1 is already a member of cluster 11111111-1111-4111-8111-111111111111: nothing was changed.") ||
		!strings.Contains(out, command.HintLostAPIKeys) {
		t.Error(out)
	}
	path := filepath.Join(t.TempDir(), "manager.key")
	fake := &fakeCluster{fakeNode: f}
	fake.mustFail(command.HintLostAPIKeys, "", "cluster", "bootstrap", "--api-key-out", path)
	for secret, wantText := range map[string]string{
		"tumbler_" + base64.RawURLEncoding.EncodeToString(append(id[:], "random"...)): "",
		"something else": "exists already, and was not changed",
	} {
		mustWrite(t, path, secret)
		if wantText != "" {
			fake.mustFail(wantText, "", "cluster", "bootstrap", "--api-key-out", path)
		} else if out := f.mustRun("", "cluster", "bootstrap", "--api-key-out", path); !strings.Contains(out, "The secret of an API key is in "+path) {
			t.Error(out)
		}
	}
}
