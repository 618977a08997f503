package orchestrator_test

import (
	"bytes"
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"tumbler/fsm"
	"tumbler/keystore"
	"tumbler/kms"
	o "tumbler/orchestrator"
	"tumbler/tests/fixtures/localkms"
	"tumbler/tests/testcluster"
)

// TestRoles tries every change with each role, for the vault and for another one. All are dry runs.
func TestRoles(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	store, key := f.addKeystore("internal", internal), f.keyIn("internal", o.Active)
	other := kms.FormatID(f.must(o.Request{Action: kms.ActionCreateVault, Name: new("other")}).Vault.ID)
	changes := map[kms.Role]map[fsm.ID][]kms.Action{
		kms.RoleVaultAdministrator: {
			key.Vault:    {kms.ActionUpdateVault, kms.ActionDeleteVault, kms.ActionCreateKeystore, kms.ActionCreateTemplate},
			store.ID:     {kms.ActionUpdateKeystore, kms.ActionDeleteKeystore},
			key.Template: {kms.ActionUpdateTemplate, kms.ActionDeleteTemplate, kms.ActionArchiveTemplate, kms.ActionUnarchiveTemplate, kms.ActionExposeTemplate},
		},
		kms.RoleKeyCreator: {key.Vault: {kms.ActionCreateManagedKey}, key.ID: {kms.ActionUpdateManagedKey, kms.ActionRotateManagedKey, kms.ActionDeleteManagedKey}},
		kms.RoleKeyDeployer: {key.Vault: {kms.ActionSyncVault}, key.ID: {
			kms.ActionActivateManagedKey, kms.ActionDeactivateManagedKey, kms.ActionDestroyManagedKey, kms.ActionAlignManagedKey, kms.ActionSyncManagedKey,
		}},
	}
	otherID, _ := kms.ParseID(other)
	for _, role := range []kms.Role{kms.RoleReader, kms.RoleVaultAdministrator, kms.RoleKeyCreator, kms.RoleKeyDeployer, kms.RoleManager} {
		own, foreign := f.roleIn(f.vault, role), f.roleIn(other, role)
		mixed := f.signIn(fsm.Grant{Role: string(role), Vault: otherID}, fsm.Grant{Role: "Reader", Vault: key.Vault})
		for needs, targets := range changes {
			for id, actions := range targets {
				for _, action := range actions {
					r := on(action, id)
					r.DryRun = true
					if err := f.try(own, r); errors.Is(err, kms.ErrForbidden) == (role == needs || role == kms.RoleManager) {
						t.Errorf("%s of the vault: %s gives the error %v", role, action, err)
					}
					if err := f.try(foreign, r); !errors.Is(err, kms.ErrForbidden) && !errors.Is(err, o.ErrNotFound) {
						t.Errorf("%s of another vault: %s gives the error %v", role, action, err)
					}
					wantError(t, f.try(mixed, r), kms.ErrForbidden)
				}
			}
		}
		if keys, err := f.service.Keys(t.Context(), foreign); err != nil || len(keys) != 0 {
			t.Errorf("%s of another vault sees %d keys, error %v", role, len(keys), err)
		}
		wantError(t, errorOf(f.service.Key(t.Context(), foreign, kms.FormatID(key.ID))), o.ErrNotFound)
		wantError(t, f.try(own, o.Request{Action: kms.ActionCreateVault, Name: new("third")}), kms.ErrForbidden)
		wantError(t, errorOf(f.kms.Wrap(t.Context(), own, key.Name, nil, nil)), kms.ErrForbidden)
		wantError(t, errorOf(f.kms.List(t.Context(), own, kms.ListOptions{})), kms.ErrForbidden)
		_, _, err := f.kms.CreateAPIKey(t.Context(), own, "more", []kms.Grant{{Role: kms.RoleManager}})
		wantError(t, err, kms.ErrForbidden)
	}
	wantError(t, errorOf(f.service.Vaults(t.Context(), f.signIn(fsm.Grant{Role: "Manager", KeyRing: kms.DefaultKeyRing}))), kms.ErrForbidden)
	wantError(t, f.try(f.roleIn(f.vault, kms.RoleManager), o.Request{Action: kms.ActionCreateKeystore, ID: f.vault, Name: new("more"), Keystore: internal}), kms.ErrForbidden)
	active := on(kms.ActionUpdateTemplate, key.Template)
	active.Template.State = new(o.Active)
	f.must(active)
	wantError(t, f.try(f.roleIn(f.vault, kms.RoleKeyCreator), f.newKey("internal")), kms.ErrForbidden)
}

func TestDualControl(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	f.addKeystore("internal", internal)
	key := f.keyIn("internal", o.PreActivation)
	control := on(kms.ActionUpdateVault, key.Vault)
	control.Vault.DualControl = new(true)
	f.cluster.Nodes[0].BeforePropose.Set(func(fsm.Command) error { // it also applies to a call that has begun before
		f.cluster.Nodes[0].BeforePropose.Set(nil)
		return f.try(f.manager, control)
	})
	ask := func(caller kms.Caller, r o.Request) o.Request {
		t.Helper()
		result, err := f.service.Change(t.Context(), caller, r)
		wantError(t, err, o.ErrNeedsApproval)
		return on(kms.ActionApprove, result.Approval.ID)
	}
	first, second := f.roleIn(f.vault, kms.RoleKeyDeployer), f.roleIn(f.vault, kms.RoleKeyDeployer)
	activate, destroy := ask(first, on(kms.ActionActivateManagedKey, key.ID)), ask(first, on(kms.ActionDestroyManagedKey, key.ID))
	wantError(t, f.try(first, activate), kms.ErrAuthorizationsNotMet)
	wantError(t, f.try(f.roleIn(f.vault, kms.RoleKeyCreator), activate), kms.ErrForbidden)
	wantError(t, errorOf(f.rootKey(key)), kms.ErrKeyNotFound)
	f.check(f.try(second, activate))
	f.check(errorOf(f.rootKey(key)))
	wantError(t, f.try(second, activate), o.ErrNotFound)
	wantError(t, f.try(second, destroy), o.ErrState) // it was asked for a key that nobody used

	leaving := f.signIn(fsm.Grant{Role: "KeyDeployer", Expires: fsm.TimeOf(f.cluster.Now().Add(time.Hour))})
	deactivate := ask(leaving, on(kms.ActionDeactivateManagedKey, key.ID))
	f.advance(time.Hour)
	wantError(t, f.try(second, deactivate), o.ErrState)

	connect := ask(f.manager, o.Request{Action: kms.ActionCreateKeystore, ID: f.vault, Name: new("aws"), Keystore: aws(localkms.New(t))})
	view := f.cluster.View()
	id, _ := kms.ParseID(connect.ID)
	stored, err := view.VaultRecord(id)
	view.Close()
	if err != nil || bytes.Contains(stored.Body, []byte("secret")) {
		t.Errorf("the approval has the credentials in the clear, or cannot be read: %v", err)
	}
	f.check(f.try(f.roleIn(f.vault, kms.RoleVaultAdministrator), connect))

	create, change := ask(f.manager, f.newKey("internal")), on(kms.ActionUpdateTemplate, key.Template)
	change.Template.Bits = new(128)
	f.check(f.try(f.roleIn(f.vault, kms.RoleVaultAdministrator), ask(f.manager, change)))
	wantError(t, f.try(f.roleIn(f.vault, kms.RoleKeyCreator), create), o.ErrState) // it was asked for a key of 256 bits

	for range o.MaxOwnApprovals - 1 { // destroy still waits
		ask(first, on(kms.ActionDeactivateManagedKey, key.ID))
	}
	wantError(t, f.try(first, on(kms.ActionDeactivateManagedKey, key.ID)), o.ErrTooMany)
	control.Vault.DualControl = new(false)
	ask(f.manager, control)
}

func TestInvalidChangesAreRefused(t *testing.T) {
	t.Parallel()
	f, cloud := newFixture(t), localkms.New(t)
	store, key := f.addKeystore("aws", aws(cloud)), f.keyIn("aws", o.PreActivation)
	with := func(r o.Request, change func(*o.Request)) o.Request {
		change(&r)
		return r
	}
	template, keystoreRequest := on(kms.ActionUpdateTemplate, key.Template), on(kms.ActionUpdateKeystore, store.ID)
	for name, test := range map[string]struct {
		request o.Request
		want    *kms.Error
	}{
		"no ETag":                   {with(template, func(r *o.Request) { r.ETag = "" }), o.ErrETagMissing},
		"an old ETag":               {with(template, func(r *o.Request) { r.ETag = `"0"` }), o.ErrETagMismatch},
		"RSA":                       {with(template, func(r *o.Request) { r.Template.Algorithm = new("rsa") }), o.ErrUnsupported},
		"Azure":                     {with(template, func(r *o.Request) { r.Template.Targets = &[]o.Target{{Type: "azure_key_vault", Group: "a"}} }), o.ErrUnsupported},
		"128 bits in AWS":           {with(template, func(r *o.Request) { r.Template.Bits = new(128) }), kms.ErrInvalidField},
		"a period of nothing":       {with(template, func(r *o.Request) { r.Template.Rotation = new(o.Period("P0D")) }), kms.ErrInvalidField},
		"a label twice":             {with(f.newKey("aws"), func(r *o.Request) { r.Name = &key.Name }), o.ErrNameTaken},
		"an unknown template":       {f.newKey("none"), o.ErrNotFound},
		"the id of another kind":    {on(kms.ActionUpdateTemplate, key.ID), o.ErrNotFound},
		"credentials to a new host": {with(keystoreRequest, func(r *o.Request) { r.Keystore.Endpoint = new("https://example.com") }), kms.ErrInvalidField},
		"a host that is not there": {with(keystoreRequest, func(r *o.Request) {
			r.Keystore.Endpoint, r.Keystore.Credentials = new("http://127.0.0.1:1"), &keystore.Credentials{ID: "a", Secret: "b"}
		}), o.ErrConnection},
		"a template with keys": {on(kms.ActionDeleteTemplate, key.Template), o.ErrInUse},
		"a vault with keys":    {on(kms.ActionDeleteVault, key.Vault), o.ErrInUse},
	} {
		if err := f.try(f.manager, test.request); !errors.Is(err, test.want) {
			t.Errorf("%s: the error is %v, want %s", name, err, test.want.Code)
		}
	}
}

// TestAVaultKeepsItsKEKWhileItHasAnything puts a template into a vault while the vault is being
// deleted.
func TestAVaultKeepsItsKEKWhileItHasAnything(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	id, _ := kms.ParseID(f.vault)
	var template *o.Template
	f.cluster.Nodes[0].BeforePropose.Set(func(fsm.Command) error {
		f.cluster.Nodes[0].BeforePropose.Set(nil)
		template = f.addTemplate("late", o.Target{Type: keystore.TypeKMS, Group: "a"})
		return nil
	})
	wantError(t, f.try(f.manager, on(kms.ActionDeleteVault, id)), o.ErrInUse)
	f.must(on(kms.ActionDeleteTemplate, template.ID))
	f.must(on(kms.ActionDeleteVault, id))
	view := f.cluster.View()
	defer view.Close()
	if isPurged, err := view.IsPurged(id); !isPurged {
		t.Errorf("the KEK of the deleted vault is still there, error %v", err)
	}
}

// TestForgedRecordIsRejected lets somebody with access to a node's disk send keys to another host.
func TestForgedRecordIsRejected(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	store := f.addKeystore("internal", internal)
	f.stop()
	f.cluster.Nodes[0].EditStore(func(db *pebble.DB) error {
		return testcluster.EditRecord(db, slices.Concat([]byte{'v'}, store.ID[:]), func(r *fsm.VaultRecord) {
			r.Body = bytes.Replace(r.Body, []byte("all"), []byte("bad"), 1)
		})
	})
	wantError(t, f.try(f.manager, f.newKey("internal")), kms.ErrRecordNotAuthentic)
}
