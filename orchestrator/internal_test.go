package orchestrator_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"tumbler/kms"
	o "tumbler/orchestrator"
)

func TestMaterialGoesOnlyToAKeyOfTheOrchestrator(t *testing.T) {
	f := newFixture(t)
	f.addKeystore("here", internal)
	key := f.keyIn("here", o.PreActivation)
	id, want := o.DerivedID("managed-root-key", key.ID.String(), kms.DefaultKeyRing, key.Name, 0).String(), kms.NewKey{Name: "harmless"}
	wantError(t, errorOf(f.kms.CreateMany(t.Context(), f.manager, []kms.BulkKey{{ID: id, NewKey: want}})), kms.ErrInvalidField)
	f.check(f.kms.CopyKey(t.Context(), f.manager, kms.OldKey{NewKey: want, ID: id, From: f.vault, State: kms.Active}))

	key = f.must(on(kms.ActionActivateManagedKey, key.ID)).Key
	if root, err := f.rootKey(key); err != nil || root.ID == id || !key.InSync() {
		t.Fatalf("the root key is %s, and the copies are %+v: %v", root.ID, key.Copies, err)
	}
	f.must(on(kms.ActionDeactivateManagedKey, key.ID))
	f.advance(5 * time.Hour)
	f.must(on(kms.ActionDestroyManagedKey, key.ID))
	if foreign, err := f.kms.Metadata(t.Context(), f.manager, id); err != nil || foreign.Updated != foreign.Created {
		t.Errorf("the foreign key was changed: %+v, %v", foreign, err)
	}
}

func TestNoSyncRestoresAKeyThatTheDeletionOfItsKeyRingHasMoved(t *testing.T) {
	f, ctx, inShop := newFixture(t), t.Context(), internal
	f.check(f.kms.CreateKeyRing(ctx, f.manager, "shop"))
	inShop.KeyRing = new("shop")
	f.addKeystore("here", inShop)
	key := f.keyIn("here", o.Active)
	f.check(errorOf(f.kms.Delete(ctx, f.manager, key.Name, false)))
	f.check(f.kms.DeleteKeyRing(ctx, f.manager, "shop", true))
	f.advance(time.Minute)
	if held := f.must(on(kms.ActionSyncManagedKey, key.ID)).Key.Copies[0]; held.InSync || !strings.Contains(held.Detail, "move it back") {
		t.Errorf("the copy is %+v", held)
	}
}

func TestAnInternalKeystoreObeysTheKeyLimitOfItsKeyRingButNoRate(t *testing.T) {
	f, ctx := newFixture(t), t.Context()
	f.check(f.kms.SetKeyRingLimits(ctx, f.manager, kms.DefaultKeyRing, kms.KeyRingLimitChanges{CallsPerSecond: new(1), MaxKeys: new(60)}))
	ids, err := f.kms.CreateMany(ctx, f.manager, slices.Repeat([]kms.BulkKey{{NewKey: kms.NewKey{Name: "key"}}}, 60))
	f.check(err)
	f.addKeystore("here", internal)
	key := f.must(on(kms.ActionActivateManagedKey, f.must(f.newKey("here")).Key.ID)).Key
	if held := key.Copies[0]; held.InSync || !strings.Contains(held.Detail, "than its limit allows") {
		t.Errorf("in a full key ring, the copy is %+v", held)
	}
	f.check(errorOf(f.kms.Delete(ctx, f.manager, ids[0], false)))
	if held := f.must(on(kms.ActionSyncManagedKey, key.ID)).Key.Copies[0]; !held.InSync {
		t.Errorf("with room, the copy is %+v", held)
	}
}
