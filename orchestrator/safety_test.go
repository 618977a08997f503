package orchestrator_test

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/keystore"
	"tumbler/kms"
	o "tumbler/orchestrator"
	"tumbler/tests/fixtures/localkms"
)

// pausable returns a keystore in AWS that answers nothing after pause. waiting gets a value for
// each call that hangs.
func pausable(t *testing.T) (fields o.KeystoreFields, pause func(), waiting chan struct{}) {
	target, _ := url.Parse(localkms.New(t).URL)
	var isPaused atomic.Bool
	waiting = make(chan struct{}, 1000)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if !isPaused.Load() {
			httputil.NewSingleHostReverseProxy(target).ServeHTTP(w, r)
			return
		}
		_, _ = io.Copy(io.Discard, r.Body) // only then the server notices that the client has left
		waiting <- struct{}{}
		<-r.Context().Done()
	}))
	t.Cleanup(server.Close)
	return aws(&localkms.Server{URL: server.URL}), func() { isPaused.Store(true) }, waiting
}

// TestAKeystoreThatHangsDoesNotHoldUpADeactivation deactivates a key while a check of the key hangs
// in its first keystore.
func TestAKeystoreThatHangsDoesNotHoldUpADeactivation(t *testing.T) {
	t.Parallel()
	cloud, pause, waiting := pausable(t)
	f := newFixture(t)
	f.addKeystore("aws", cloud)
	f.addKeystore("internal", internal)
	f.addTemplate("all", o.Target{Type: keystore.TypeKMS, Group: "all"}, o.Target{Type: keystore.TypeAWS, Group: "all"})
	key := f.keyIn("all", o.Active)
	pause()
	sync, deactivate := on(kms.ActionSyncManagedKey, key.ID), on(kms.ActionDeactivateManagedKey, key.ID)
	sync.NoWait, deactivate.NoWait = true, true
	f.must(sync)
	<-waiting
	start := time.Now()
	f.must(deactivate)
	f.waitForKey(key.ID, "the deactivation", func(k *o.Key) bool {
		root, err := f.rootKey(k)
		return err == nil && root.State == kms.Suspended
	})
	if time.Since(start) > 30*time.Second {
		t.Errorf("the internal keystore has waited for %v", time.Since(start))
	}
}

func TestReadersDoNotHoldUpNewCredentials(t *testing.T) {
	t.Parallel()
	cloud, pause, waiting := pausable(t)
	f := newFixture(t)
	paused, renew := f.addKeystore("paused", cloud), on(kms.ActionUpdateKeystore, f.addKeystore("aws", aws(localkms.New(t))).ID)
	pause()
	for range 40 {
		go func() { _, _, _ = f.service.KeystoreHealth(t.Context(), f.manager, kms.FormatID(paused.ID)) }()
	}
	<-waiting
	<-waiting
	ctx, cancel := context.WithTimeout(t.Context(), 9*time.Second) // a reader waits for 10 s
	defer cancel()
	renew.Keystore.Credentials = cloud.Credentials
	f.check(errorOf(f.service.Change(ctx, f.manager, renew)))
}

func TestADestroyedKeyCannotBeRestoredFromADeletedKeystore(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	remove := on(kms.ActionDeleteKeystore, f.addKeystore("internal", internal).ID)
	remove.Keystore.Mode = o.ModeDestroy
	key := f.keyIn("internal", o.Deactivated)
	f.must(remove)
	f.advance(4 * time.Hour)
	f.must(on(kms.ActionDestroyManagedKey, key.ID))
	f.must(on(kms.ActionDeleteManagedKey, key.ID))
	wantError(t, errorOf(f.kms.Metadata(t.Context(), f.manager, key.Copies[0].ID)), kms.ErrKeyNotFound)
}

func TestAKeystoreLeavesACopyThatAnotherOneShares(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	for name, fields := range map[string]o.KeystoreFields{"aws": aws(localkms.New(t)), "other": newOtherCluster(t).fields} {
		remove := on(kms.ActionDeleteKeystore, f.addKeystore(name+"1", fields).ID)
		remove.Keystore.Mode = o.ModeDestroy
		stays := f.addKeystore(name+"2", fields)
		f.addTemplate(name, o.Target{Type: fields.Type, Group: "all"})
		key := f.keyIn(name, o.Active)
		f.must(remove)
		f.advance(7 * time.Hour)
		before := key.CopyIn(stays.ID)
		if held := f.waitForKey(key.ID, "a check", func(k *o.Key) bool { return k.Copies[0].Checked > before.Checked }).Copies[0]; !held.InSync || held.ID != before.ID {
			t.Errorf("%s: the copy is %+v", name, held)
		}
	}
}

func TestAKeyCreatorAloneDoesNoLastingDamage(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	f.addKeystore("aws", aws(localkms.New(t)))
	key, creator := f.keyIn("aws", o.Active), f.roleIn(f.vault, kms.RoleKeyCreator)
	schedule, rotate := on(kms.ActionUpdateManagedKey, key.ID), on(kms.ActionRotateManagedKey, key.ID)
	schedule.Key.Rotation = new(o.Period("PT23H"))
	wantError(t, f.try(creator, schedule), kms.ErrForbidden)
	schedule.Key.Rotation = new(o.Period("P1D"))
	f.check(f.try(creator, schedule))
	deactivateOld := func(is bool) *o.Key {
		rules := on(kms.ActionUpdateTemplate, key.Template)
		rules.Template.DeactivateOnRotation = &is
		f.must(rules)
		return f.must(on(kms.ActionAlignManagedKey, key.ID)).Key
	}
	deactivateOld(true)
	wantError(t, f.try(creator, schedule), kms.ErrForbidden)
	wantError(t, f.try(creator, rotate), kms.ErrForbidden)
	rotated := f.must(rotate).Key
	if key = deactivateOld(false); rotated.StateOf(1) != o.Deactivated || key.StateOf(1) != o.Active || !key.InSync() || key.Asked == rotated.Asked {
		t.Errorf("version 1 was %s and is %s, and the copies are %+v", rotated.StateOf(1), key.StateOf(1), key.Copies)
	}

	remove := on(kms.ActionDeleteKeystore, key.Copies[0].Keystore) // without a keystore a rotation is quick
	remove.Keystore.Mode = o.ModeDisconnect
	f.must(remove)
	for range 98 {
		f.check(f.try(creator, rotate))
	}
	wantError(t, f.try(creator, rotate), kms.ErrForbidden)
}

func TestARotationDoesNotEnableWhatSomebodyHasDisabled(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	f.addKeystore("internal", internal)
	key := f.keyIn("internal", o.Active)
	f.check(f.kms.Disable(t.Context(), f.manager, key.Name))
	if key = f.must(on(kms.ActionRotateManagedKey, key.ID)).Key; key.InUse != 1 || !key.Copies[0].NeedsSync || key.Copies[0].Status != keystore.StatusNotActive {
		t.Errorf("version %d is in use, and the copy is %+v", key.InUse, key.Copies[0])
	}
	if key = f.must(on(kms.ActionSyncManagedKey, key.ID)).Key; key.InUse != 2 || !key.InSync() {
		t.Errorf("after a sync version %d is in use, and the copy is %+v", key.InUse, key.Copies[0])
	}
}

func TestARotationThatWaitsIsTriedLessAndLessOften(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	f.addKeystore("internal", internal)
	key := f.keyIn("internal", o.Active)
	f.cluster.Submit(order.Rotate, func(o *order.Order) { o.Policy = order.Restricted })
	f.cluster.AdvanceTo(fsm.StateRewrapping)
	f.must(on(kms.ActionRotateManagedKey, key.ID))
	f.waitForKey(key.ID, "a pause of 4 s", func(k *o.Key) bool {
		f.advance(100 * time.Millisecond)
		return time.Duration(k.Copies[0].Next-k.Copies[0].Checked) >= 4*time.Second
	})
}

func TestADeactivationIsTriedOftenHoweverLongItFails(t *testing.T) {
	t.Parallel()
	f, other := newFixture(t), newOtherCluster(t)
	f.addKeystore("other", other.fields)
	key := f.keyIn("other", o.Active)
	other.isDown.Store(true)
	f.must(on(kms.ActionDeactivateManagedKey, key.ID))
	key = f.waitForKey(key.ID, "many attempts", func(k *o.Key) bool {
		f.advance(time.Second)
		return k.Copies[0].Failures >= 8
	})
	if pause := key.Copies[0].Next.Time().Sub(f.cluster.Now()); pause > 10*time.Second {
		t.Errorf("the next attempt is in %v", pause)
	}
}

func TestARotationEndsIfAllCopiesAreRemoved(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	f.addKeystore("first", internal)
	remove := on(kms.ActionDeleteKeystore, f.addKeystore("second", newOtherCluster(t).fields).ID)
	remove.Keystore.Mode = o.ModeDisconnect
	key := f.keyIn("first", o.Active)
	move := on(kms.ActionUpdateTemplate, key.Template)
	move.Template.Targets = &[]o.Target{{Group: "second"}}
	f.must(move)
	f.must(on(kms.ActionAlignManagedKey, key.ID))
	f.must(remove)
	if key = f.must(on(kms.ActionRotateManagedKey, key.ID)).Key; key.InUse != 2 {
		t.Errorf("the call has returned version %d", key.InUse)
	}
}

func TestAnApprovalShowsTheWholeChangeAndNeedsAllRoles(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	store := f.addKeystore("aws", aws(localkms.New(t)))
	template := f.keyIn("aws", o.PreActivation).Template
	control := on(kms.ActionUpdateVault, store.Vault)
	control.Vault.DualControl = new(true)
	f.must(control)
	soon := fsm.TimeOf(f.cluster.Now().Add(time.Hour))
	asker := f.signIn(fsm.Grant{Role: "VaultAdministrator"}, fsm.Grant{Role: "KeyDeployer", Expires: soon}, fsm.Grant{Role: "Writer", Expires: soon})
	ask := func(r o.Request, shows ...string) o.Request {
		t.Helper()
		result, err := f.service.Change(t.Context(), asker, r)
		wantError(t, err, o.ErrNeedsApproval)
		for _, text := range shows {
			if !strings.Contains(result.Approval.Summary, text) {
				t.Errorf("the summary %q lacks %q", result.Approval.Summary, text)
			}
		}
		return on(kms.ActionApprove, result.Approval.ID)
	}
	renew, edit, remove := on(kms.ActionUpdateKeystore, store.ID), on(kms.ActionUpdateTemplate, template), on(kms.ActionDeleteKeystore, store.ID)
	renew.Keystore.Credentials, remove.Keystore.Mode = &keystore.Credentials{ID: "AKIAOTHER", Secret: "secret"}, o.ModeDestroy
	edit.Description, edit.Template = new("for tests"), o.TemplateFields{Types: &[]string{o.TypeShadow}, Archived: new(true)}
	ask(renew, "AKIAOTHER")
	ask(edit, "for tests", o.TypeShadow, "archived: true")
	approvals := []o.Request{ask(remove), ask(o.Request{Action: kms.ActionCreateKeystore, ID: f.vault, Name: new("here"), Keystore: internal})}
	f.advance(time.Hour)
	for _, approval := range approvals {
		wantError(t, f.try(f.manager, approval), o.ErrState)
	}
}
