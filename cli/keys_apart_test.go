package cli

import (
	"path/filepath"
	"regexp"
	"slices"
	"testing"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/signing"
	"tumbler/cli/tke/signrequest"
	"tumbler/cli/workstation"
	"tumbler/cryptounit/order"
)

// newAdministrator makes a signature key on a new workstation, and returns its public key.
func (f *fakeNode) newAdministrator(name string) (dir, line string) {
	dir = f.t.TempDir()
	f.mustRun("", "tke", "sigkey-add", "--name", name, "--files", dir)
	return dir, regexp.MustCompile(`tumbler-admin\S+`).FindString(f.mustRun("", "tke", "sigkey-public", "--files", dir))
}

func TestASetupIsCheckedBeforeAnyUnitChanges(t *testing.T) {
	parallel(t)
	f := newFakeCluster(t, 2, 1)
	f.rotation = client.RotationStatus{State: client.StateComplete}
	f.env[signing.EnvSigKeyPassword] = "three otters juggle 7 lamps"
	alice, aliceKey := f.newAdministrator("Alice")
	bob, bobKey := f.newAdministrator("Bob")
	otherBob, otherKey := f.newAdministrator("Bob")
	path := filepath.Join(t.TempDir(), "setup.order")
	write := []string{"tke", "auto-init", "--yes", "--order", path, "--public-key", aliceKey, "--public-key", bobKey}
	f.mustExit(command.ExitUsage, "could sign twice", "", append(write, "--public-key", otherKey)...)
	f.mustFail("number 3: it is not a whole line", "", append(write, "--public-key", otherKey[:99])...)
	f.mustRun("1\n1\n", write...)
	f.mustPrint("also installs these administrators", "", "tke", "order", "sign", path, "--yes", "--files", alice)
	f.mustFail("has 1 of 2 signatures", "", "tke", "order", "submit", path)
	f.mustFail("none of the chosen signature keys", "", "tke", "order", "sign", path, "--yes", "--files", otherBob)
	f.mustRun("", "tke", "order", "sign", path, "--yes", "--files", bob)

	for want, change := range map[string]func(*signrequest.SigningRequest){
		"invalid signature":                func(r *signrequest.SigningRequest) { r.Imprints[2] = r.Imprints[1] },
		"other administrators have signed": func(r *signrequest.SigningRequest) { r.Imprints[2].Signatures = nil },
		"than its order names":             func(r *signrequest.SigningRequest) { r.Imprints = r.Imprints[:2] },
	} {
		r, err := signrequest.Read(path)
		if err != nil {
			t.Fatal(err)
		}
		change(r)
		der, err := r.Encode()
		if err != nil {
			t.Fatal(err)
		}
		mustWrite(t, path+".damaged", der)
		f.mustFail(want, "", "tke", "order", "submit", path+".damaged")
	}
	f.units = append(f.units, newFakeUnit(4, order.Operational, "late"))
	f.mustFail("other crypto units than the file names", "", "tke", "order", "submit", path)
	if f.units = f.units[:3]; len(f.units[0].administrators) > 0 {
		t.Fatal("a set-up that was rejected has changed a crypto unit")
	}

	f.mustPrint("has been initialized", "", "tke", "order", "submit", path)
	f.env[workstation.EnvDir] = bob
	if !slices.Equal(mustRead(t, f.workstationDir().AdministratorsFile(f.orders[0].Instance)), f.units[2].administrators) {
		t.Error("the workstation of a signer knows other administrators than the crypto units")
	}
}

func TestOneOrderReplacesAnAdministrator(t *testing.T) {
	parallel(t)
	f := newThreeAdministratorCluster(t)
	_, key := f.newAdministrator("Bob")
	before, orders := f.currentAdministrators(), len(f.orders)
	add := []string{"tke", "cryptounit-admin-add", "--keynum", "1,3", "--public-key", key, "--replaces"}
	f.mustFail("there is no administrator", "", append(add, "Rob")...)
	f.mustFail("already an administrator Bob", "", append(add, "Carol")...)
	f.mustPrint("REMOVED", "", append(add, "Bob")...)
	f.mustFail("is already an administrator", "", append(add, "Bob")...)
	after := f.currentAdministrators().List
	if len(f.orders) != orders+1 || len(after) != 3 || after[2].Name != "Bob" || slices.Equal(after[2].Key, before.List[1].Key) {
		t.Errorf("%d orders have made %+v", len(f.orders)-orders, after)
	}
}
