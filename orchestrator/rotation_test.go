package orchestrator_test

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/keystore"
	"tumbler/kms"
	o "tumbler/orchestrator"
	"tumbler/tests/fixtures/localkms"
)

func TestOperationsDuringAMasterKeyRotation(t *testing.T) {
	t.Parallel()
	newFixture(t).tryOperationsDuringRotations(map[string]o.KeystoreFields{"internal": internal, "aws": aws(localkms.New(t)), "other": newOtherCluster(t).fields})
}

// tryOperationsDuringRotations tries each operation on a key in each state and in each of the
// keystores, while keys are rewrapped under each policy.
func (f *fixture) tryOperationsDuringRotations(stores map[string]o.KeystoreFields) {
	t := f.t
	const create = kms.ActionCreateManagedKey
	after := map[kms.Action]map[o.State]o.State{ // the state after each operation, by the state before. In other states the operation is refused
		create:                         {o.PreActivation: o.PreActivation, o.Active: o.Active},
		kms.ActionActivateManagedKey:   {o.PreActivation: o.Active, o.Deactivated: o.Active},
		kms.ActionDeactivateManagedKey: {o.Active: o.Deactivated},
		kms.ActionDestroyManagedKey:    {o.PreActivation: o.Destroyed, o.Deactivated: o.Destroyed},
		kms.ActionRotateManagedKey:     {o.Active: o.Active},
		kms.ActionSyncManagedKey:       {o.PreActivation: o.PreActivation, o.Active: o.Active, o.Deactivated: o.Deactivated, o.Destroyed: o.Destroyed},
	}
	statusOf := map[o.State]keystore.Status{
		o.PreActivation: keystore.StatusNotPresent, o.Active: keystore.StatusActive, o.Deactivated: keystore.StatusNotActive, o.Destroyed: keystore.StatusNotPresent,
	}
	for name, fields := range stores {
		f.addKeystore(name, fields)
		active := on(kms.ActionUpdateTemplate, f.addTemplate(name+" active", o.Target{Type: fields.Type, Group: name}).ID)
		active.Template.State = new(o.Active)
		f.must(active)
	}
	type row struct {
		store   string
		action  kms.Action
		before  o.State
		request o.Request
	}
	for _, policy := range []order.Policy{order.Restricted, order.Online} {
		var rows []row
		for store := range stores {
			rows = append(rows, row{store, create, o.PreActivation, f.newKey(store)}, row{store, create, o.Active, f.newKey(store + " active")})
			for state := range statusOf {
				unchanged := f.keyIn(store, state) // for all operations that are refused
				for action, allowed := range after {
					if key := unchanged; action != create {
						if allowed[state] != "" && action != kms.ActionSyncManagedKey {
							key = f.keyIn(store, state)
						}
						rows = append(rows, row{store, action, state, on(action, key.ID)})
					}
				}
			}
		}
		f.advance(4 * time.Hour)
		f.cluster.Submit(order.Rotate, func(order *order.Order) { order.Policy = policy })
		f.cluster.AdvanceTo(fsm.StateRewrapping)
		isRestricted := policy == order.Restricted
		newVault := o.Request{Action: kms.ActionCreateVault, Name: new(policy.String())}
		if err := f.try(f.manager, newVault); errors.Is(err, kms.ErrRotationInProgress) != isRestricted || !isRestricted && err != nil {
			t.Errorf("%s: a new vault gives the error %v", policy, err)
		}
		var flagged, rotated []*o.Key
		for _, r := range rows {
			name, want := fmt.Sprintf("%s: %s of a key that is %s in %s", policy, r.action, r.before, r.store), after[r.action][r.before]
			result, err := f.service.Change(t.Context(), f.manager, r.request)
			if want == "" && errors.Is(err, o.ErrState) {
				continue
			}
			if err != nil || result.Key.State != want {
				t.Fatalf("%s: got %+v, error %v; want the state %q", name, result.Key, err, want)
			}
			key, mustWait := result.Key, isRestricted && r.store == "internal" && want == o.Active && r.action != kms.ActionSyncManagedKey
			switch held := key.Copies[0]; {
			case held.InSync == mustWait, !mustWait && (held.Status != statusOf[want] || key.IsRotating()):
				t.Errorf("%s: version %d is in use, and the copy is %+v", name, key.InUse, held)
			case mustWait && r.action == kms.ActionRotateManagedKey:
				rotated = append(rotated, key)
			case mustWait:
				flagged = append(flagged, f.must(on(kms.ActionSyncManagedKey, key.ID)).Key) // a sync is too early now
			}
		}
		f.cluster.AdvanceTo(fsm.StateComplete)
		f.advance(7 * time.Hour) // after the next check
		for _, key := range rotated {
			f.waitForKey(key.ID, "the new version", func(k *o.Key) bool { return k.InUse == 2 && k.InSync() })
		}
		for _, key := range flagged {
			checked := f.waitForKey(key.ID, "a check", func(k *o.Key) bool { return k.Copies[0].Checked > key.Copies[0].Checked })
			if _, err := f.kms.Wrap(t.Context(), f.manager, key.Name, nil, nil); err == nil || checked.InSync() {
				t.Errorf("key %s has reached the internal keystore without a sync", key.Name)
			}
			if !f.must(on(kms.ActionSyncManagedKey, key.ID)).Key.InSync() {
				t.Errorf("key %s is out of sync after a sync", key.Name)
			}
			f.check(errorOf(f.kms.Wrap(t.Context(), f.manager, key.Name, nil, nil)))
		}
		if isRestricted {
			f.must(newVault)
			if _, hasInternal := stores["internal"]; hasInternal && len(flagged) != 3 {
				t.Errorf("%d keys were flagged, want 3", len(flagged))
			}
		}
	}
}

// TestAVersionReachesEveryKeystoreBeforeItIsInUse rotates a key by its schedule while one keystore
// is away.
func TestAVersionReachesEveryKeystoreBeforeItIsInUse(t *testing.T) {
	t.Parallel()
	f, cloud := newFixture(t), localkms.New(t)
	f.addKeystore("internal", internal)
	away := f.addKeystore("aws", aws(cloud))
	rules := on(kms.ActionUpdateTemplate, f.addTemplate("all", o.Target{Type: keystore.TypeKMS, Group: "all"}, o.Target{Type: keystore.TypeAWS, Group: "all"}).ID)
	rules.Template = o.TemplateFields{Rotation: new(o.Period("P30D")), DeactivateOnRotation: new(true)}
	f.must(rules)
	key := f.keyIn("all", o.Active)
	wrapped, err := f.kms.Wrap(t.Context(), f.manager, key.Name, nil, nil)
	f.check(err)
	cloud.Stop()
	f.advance(30 * 24 * time.Hour)
	key = f.waitForKey(key.ID, "a failure", func(k *o.Key) bool { return k.IsRotating() && k.CopyIn(away.ID).Failures > 0 })
	if root, err := f.rootKey(key); err != nil || root.Versions != 1 || key.InUse != 1 {
		t.Fatalf("version %d is in use, and the root key has %d versions, error %v", key.InUse, root.Versions, err)
	}
	wantError(t, f.try(f.manager, on(kms.ActionRotateManagedKey, key.ID)), o.ErrState)
	cloud.Start()
	f.advance(time.Hour)
	key = f.waitForKey(key.ID, "the new version", func(k *o.Key) bool { return k.InUse == 2 && k.InSync() })
	if root, err := f.rootKey(key); err != nil || root.Versions != 2 || len(key.Versions) != 2 || key.StateOf(1) != o.Deactivated {
		t.Errorf("the root key has %d versions, error %v; the key has %+v", root.Versions, err, key.Versions)
	}
	f.check(errorOf(f.kms.Unwrap(t.Context(), f.manager, key.Name, wrapped.Ciphertext, nil)))
}
