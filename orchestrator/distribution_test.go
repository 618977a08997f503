package orchestrator_test

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"tumbler/fsm"
	"tumbler/keystore"
	"tumbler/kms"
	o "tumbler/orchestrator"
	"tumbler/tests/fixtures/localkms"
)

// TestChangesByHandAreNoticedAndSynced changes the key in the internal keystore. The check must
// report that, and only a sync may undo it.
func TestChangesByHandAreNoticedAndSynced(t *testing.T) {
	t.Parallel()
	f, ctx := newFixture(t), t.Context()
	f.addKeystore("internal", internal)
	purger := f.signIn(fsm.Grant{Role: "KeyPurge"})
	remove := func(alias string) error { return errorOf(f.kms.Delete(ctx, f.manager, alias, false)) }
	for name, test := range map[string]struct {
		change func(alias string) error
		status keystore.Status
	}{
		"disabled":   {func(alias string) error { return f.kms.Disable(ctx, f.manager, alias) }, keystore.StatusNotActive},
		"deleted":    {remove, keystore.StatusNotPresent},
		"lost alias": {func(alias string) error { return f.kms.DeleteAlias(ctx, f.manager, alias, alias) }, keystore.StatusActive},
		"rotated":    {func(alias string) error { return f.kms.Rotate(ctx, f.manager, alias, make([]byte, 32), nil) }, keystore.StatusWrongKey},
		"purged": {func(alias string) error {
			f.check(remove(alias))
			f.advance(4 * time.Hour)
			return errorOf(f.kms.Purge(ctx, purger, alias))
		}, keystore.StatusNotPresent},
	} {
		key := f.keyIn("internal", o.Active)
		f.check(test.change(key.Name))
		f.advance(7 * time.Hour)
		if held := f.waitForKey(key.ID, "the check", func(k *o.Key) bool { return !k.InSync() }).Copies[0]; held.Status != test.status || held.Detail == "" {
			t.Errorf("%s: the copy is %+v", name, held)
		}
		f.must(o.Request{Action: kms.ActionSyncVault, ID: f.vault})
		f.waitForKey(key.ID, "the sync of a key that was "+name, (*o.Key).InSync)
		f.check(errorOf(f.kms.Wrap(ctx, f.manager, key.Name, nil, nil)))
	}
}

func TestAForeignKeyIsNeverChanged(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	f.addKeystore("internal", internal)
	key := f.keyIn("internal", o.PreActivation)
	foreign, err := f.kms.Create(t.Context(), f.manager, kms.NewKey{Name: "foreign", Aliases: []string{key.Name}})
	f.check(err)
	if held := f.must(on(kms.ActionActivateManagedKey, key.ID)).Key.Copies[0]; held.InSync || held.Status != keystore.StatusWrongKey {
		t.Errorf("the copy is %+v", held)
	}
	f.must(on(kms.ActionDeactivateManagedKey, key.ID))
	wantError(t, f.try(f.manager, on(kms.ActionDestroyManagedKey, key.ID)), kms.ErrTooEarly)
	f.advance(4 * time.Hour)
	f.must(on(kms.ActionDestroyManagedKey, key.ID))
	if root, err := f.rootKey(key); err != nil || root.Updated != foreign.Updated {
		t.Errorf("the foreign key is %+v, error %v", root, err)
	}
}

// TestThePoliciesOfTheInstanceHoldForTheInternalKeystore also checks that a managed key is not
// forgotten while a keystore has it.
func TestThePoliciesOfTheInstanceHoldForTheInternalKeystore(t *testing.T) {
	t.Parallel()
	f, ctx := newFixture(t), t.Context()
	f.addKeystore("internal", internal)
	f.check(f.kms.SetInstancePolicies(ctx, f.manager, kms.InstancePolicyChanges{KeyPolicyChanges: kms.KeyPolicyChanges{DualAuthDelete: new(true)}}))
	key := f.keyIn("internal", o.Deactivated)
	f.advance(4 * time.Hour)
	if f.must(on(kms.ActionDestroyManagedKey, key.ID)).Key.InSync() {
		t.Error("the orchestrator alone has deleted a key with dual authorization")
	}
	wantError(t, f.try(f.manager, on(kms.ActionDeleteManagedKey, key.ID)), o.ErrState)
	f.check(f.kms.SetInstancePolicies(ctx, f.manager, kms.InstancePolicyChanges{KeyCreateImportAccess: &kms.PolicyChange[kms.KeyAccess]{Enabled: true, Value: &kms.KeyAccess{}}}))
	if f.must(on(kms.ActionActivateManagedKey, f.keyIn("internal", o.PreActivation).ID)).Key.InSync() {
		t.Error("the orchestrator has imported a key although the instance allows no imports")
	}
}

// TestAnotherNodeFinishesWhatOneHasBegun lets a node fail to store what it has done to the
// keystore, and then stops it. The next node must wait for the lease.
func TestAnotherNodeFinishesWhatOneHasBegun(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	f.addKeystore("internal", internal)
	key := f.keyIn("internal", o.Active)
	rotated := make(chan struct{})
	f.cluster.Nodes[0].BeforePropose.Set(func(command fsm.Command) error {
		if _, ok := command.(*fsm.AddKeyVersion); ok {
			f.cluster.Nodes[0].BeforePropose.Set(func(fsm.Command) error { return kms.ErrUnavailable })
			defer close(rotated)
		}
		return nil
	})
	rotate := on(kms.ActionRotateManagedKey, key.ID)
	rotate.NoWait = true
	f.must(rotate)
	<-rotated
	f.stop()
	_, second := f.servicesOf(1)
	f.cluster.Nodes[1].BeforePropose.Set(func(fsm.Command) error {
		if f.ahead.Load() == 0 {
			t.Error("the second node has not waited for the lease")
		}
		return nil
	})
	brief, cancel := context.WithTimeout(t.Context(), time.Second)
	second.Run(brief, func() bool { return true })
	cancel()
	f.advance(2 * time.Minute)
	f.run(second)
	f.waitForKey(key.ID, "the new version", func(k *o.Key) bool { return k.InUse == 2 && k.InSync() })
	if root, err := f.rootKey(key); err != nil || root.Versions != 2 {
		t.Errorf("the root key has %d versions, error %v", root.Versions, err)
	}
}

// TestAChangeDuringATurnIsNotLost deactivates a key while the node puts it into the keystore.
func TestAChangeDuringATurnIsNotLost(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	f.addKeystore("internal", internal)
	key := f.keyIn("internal", o.PreActivation)
	f.cluster.Nodes[0].BeforePropose.Set(func(command fsm.Command) error {
		if _, ok := command.(*fsm.CreateKey); !ok {
			return nil
		}
		deactivate := on(kms.ActionDeactivateManagedKey, key.ID)
		deactivate.NoWait = true
		return f.try(f.manager, deactivate)
	})
	f.must(on(kms.ActionActivateManagedKey, key.ID))
	f.waitForKey(key.ID, "the deactivation", func(k *o.Key) bool { return k.State == o.Deactivated && k.InSync() })
	if root, err := f.rootKey(key); err != nil || root.State != kms.Suspended {
		t.Errorf("the root key has the state %d, error %v", root.State, err)
	}
}

func TestAKeystoreIsDeletedWithEachMode(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	for mode, want := range map[o.Mode]kms.State{o.ModeDisconnect: kms.Active, o.ModeDeactivate: kms.Suspended, o.ModeDestroy: kms.Destroyed} {
		remove := on(kms.ActionDeleteKeystore, f.addKeystore(string(mode), internal).ID)
		key := f.keyIn(string(mode), o.Active)
		wantError(t, f.try(f.manager, remove), o.ErrInUse)
		remove.Keystore.Mode = mode
		if mode != o.ModeDisconnect {
			wantError(t, f.try(f.roleIn(f.vault, kms.RoleVaultAdministrator), remove), kms.ErrForbidden)
		}
		if left := f.must(remove).Keystore; left != nil {
			t.Fatalf("%s: the keystore is still there: %+v", mode, left)
		}
		if root, err := f.kms.Metadata(t.Context(), f.manager, key.Copies[0].ID); root.State != want || err != nil {
			t.Errorf("%s: the root key has the state %d, error %v", mode, root.State, err)
		}
		f.must(o.Request{Action: kms.ActionCreateKeystore, ID: f.vault, Name: new(string(mode)), Keystore: o.KeystoreFields{
			Type: internal.Type, Variant: internal.Variant, Groups: &[]string{string(mode)},
		}})
		f.advance(time.Minute)
		if held := f.must(on(kms.ActionAlignManagedKey, key.ID)).Key.Copies[0]; !held.InSync || held.ID != key.Copies[0].ID {
			t.Errorf("%s: a new keystore does not have the old root key, but %+v", mode, held)
		}
	}
}

func TestAKeyFollowsItsTemplateOnlyWhenItIsAligned(t *testing.T) {
	t.Parallel()
	f, other := newFixture(t), newOtherCluster(t)
	first, second := f.addKeystore("first", internal), f.addKeystore("second", other.fields)
	key := f.keyIn("first", o.Active)
	move := on(kms.ActionUpdateTemplate, key.Template)
	move.Template.Targets = &[]o.Target{{Group: "second"}}
	f.must(move)
	key = f.waitForKey(key.ID, "the new template", func(k *o.Key) bool { return k.Unaligned && len(k.Copies) == 1 })
	other.isDown.Store(true)
	key = f.must(on(kms.ActionAlignManagedKey, key.ID)).Key
	if key.Unaligned || key.CopyIn(first.ID).Status != keystore.StatusNotActive || key.CopyIn(second.ID).Failures == 0 {
		t.Fatalf("unaligned: %t; the copies are %+v", key.Unaligned, key.Copies)
	}
	other.isDown.Store(false)
	f.advance(time.Hour)
	f.waitForKey(key.ID, "another attempt", func(k *o.Key) bool { return k.InSync() && k.CopyIn(second.ID).Status == keystore.StatusActive })
}

func TestARotationGoesOnAfterACheckHasFailed(t *testing.T) {
	t.Parallel()
	f, server := newFixture(t), localkms.New(t)
	f.addKeystore("aws", aws(server))
	key := f.keyIn("aws", o.Active)
	server.Stop()
	f.advance(7 * time.Hour)
	f.waitForKey(key.ID, "the failed check", func(k *o.Key) bool { return k.Copies[0].Failures > 0 })
	f.must(on(kms.ActionRotateManagedKey, key.ID))
	server.Start()
	f.waitForKey(key.ID, "the new version", func(k *o.Key) bool {
		f.advance(time.Second)
		return k.InUse == 2 && k.InSync()
	})
}

func TestKeysAreCheckedWhenTheirKeystoreMoves(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	move := on(kms.ActionUpdateKeystore, f.addKeystore("other", newOtherCluster(t).fields).ID)
	key := f.keyIn("other", o.Active)
	move.Keystore = newOtherCluster(t).fields
	f.must(move)
	f.waitForKey(key.ID, "the check", func(k *o.Key) bool { return k.Copies[0].NeedsSync })
	if synced := f.must(on(kms.ActionSyncManagedKey, key.ID)).Key; !synced.InSync() {
		t.Errorf("after a sync the copies are %+v", synced.Copies)
	}
}

func TestAKeystoreThatHangsDoesNotHoldUpOthers(t *testing.T) {
	t.Parallel()
	waiting := make(chan struct{}, 1000)
	hanging := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body) // only then the server notices that the client has left
		if strings.HasSuffix(r.Header.Get("X-Amz-Target"), ".DescribeKey") {
			waiting <- struct{}{}
			<-r.Context().Done()
		}
		_, _ = io.WriteString(w, `{"Aliases":[]}`)
	}))
	t.Cleanup(hanging.Close)
	f := newFixture(t)
	f.addKeystore("internal", internal)
	f.addKeystore("hanging", aws(&localkms.Server{URL: hanging.URL}))
	for range 2 * o.ConcurrentTurns {
		activate := on(kms.ActionActivateManagedKey, f.keyIn("hanging", o.PreActivation).ID)
		activate.NoWait = true
		f.must(activate)
	}
	for range o.ConcurrentTurns {
		<-waiting
	}
	start := time.Now()
	if f.keyIn("internal", o.Active); time.Since(start) > 30*time.Second {
		t.Errorf("another keystore has waited for %v", time.Since(start))
	}
}

func TestAnInternalKeystoreHasOnlyTheKeysOfItsKeyRing(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	remove := on(kms.ActionDeleteKeystore, f.addKeystore("internal", internal).ID)
	remove.Keystore.Mode = o.ModeDisconnect
	key := f.keyIn("internal", o.Active)
	f.must(remove)
	f.check(f.kms.CreateKeyRing(t.Context(), f.manager, "other"))
	other := internal
	other.KeyRing, other.Groups = new("other"), &[]string{"internal"}
	f.must(o.Request{Action: kms.ActionCreateKeystore, ID: f.vault, Name: new("other"), Keystore: other})
	if held := f.must(on(kms.ActionAlignManagedKey, key.ID)).Key.Copies[0]; held.Status != keystore.StatusWrongKey {
		t.Errorf("the copy is %+v", held)
	}
}
