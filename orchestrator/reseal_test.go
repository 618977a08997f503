package orchestrator_test

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"sync"
	"testing"

	"tumbler/cryptounit"
	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/kms"
	o "tumbler/orchestrator"
)

func (f *fixture) completeRotation() {
	f.cluster.Submit(order.Rotate, nil)
	f.cluster.AdvanceTo(fsm.StateComplete)
}

func (f *fixture) replaceOwnKeys() fsm.Retirement {
	f.check(f.kms.ReplaceOwnKeys(f.t.Context(), f.service.ReplaceKEKs))
	view := f.cluster.View()
	defer view.Close()
	return view.Retirement()
}

func TestOldMasterKeyOpensNoManagedKey(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	f.addKeystore("t", internal)
	earlier, rotated := f.keyIn("t", o.PreActivation), f.keyIn("t", o.Active)
	stolen, err := cryptounit.Open(cryptounit.Config{DirFS: f.cluster.Nodes[0].UnitDir.Clone(), Number: 1, Role: order.Operational, Sealer: cryptounittest.PlainSealer{}})
	f.check(err)
	defer stolen.Close()
	c, err := f.kms.BeginOwn(t.Context(), true)
	f.check(err)
	kek, err := c.OwnedKey(earlier.Vault)
	c.End()
	f.check(err)
	opens := func(key *o.Key) bool {
		key = f.waitForKey(key.ID, "the key", func(*o.Key) bool { return true })
		var number uint32
		return slices.ContainsFunc(key.Versions, func(v o.Version) bool {
			number++
			return errorOf(stolen.OpenManagedKey(kek, cryptounit.ManagedKey{Key: key.ID, Version: number, Sealed: v.Sealed})) == nil
		})
	}

	f.completeRotation()
	if opens(f.keyIn("t", o.Active)) || opens(f.must(on(kms.ActionRotateManagedKey, rotated.ID)).Key) || !opens(earlier) {
		t.Error("before the replacement, the old KEK must open only the key that nobody has changed")
	}
	if _, err := f.cluster.Nodes[0].Propose(t.Context(), &fsm.RemoveOwnVersions{Key: earlier.Vault, Below: 2}); !errors.Is(err, fsm.ErrVersionInUse) {
		t.Errorf("removing the old KEK while a key needs it: %v", err)
	}
	if r := f.replaceOwnKeys(); opens(earlier) || r.Replacing() || r.VaultsLeft != 0 {
		t.Errorf("after the replacement the old KEK still opens a key, or is still stored: %+v", r)
	}
	activate := on(kms.ActionActivateManagedKey, earlier.ID)
	activate.ETag = earlier.ETag()
	if key := f.must(activate).Key; !key.InSync() {
		t.Errorf("the copies of the key are %+v", key.Copies)
	}
}

func TestKEKIsReplacedDuringATurn(t *testing.T) {
	t.Parallel()
	f, other := newFixture(t), newOtherCluster(t)
	f.addKeystore("t", other.fields)
	key := f.keyIn("t", o.PreActivation)
	f.completeRotation()
	replace := sync.OnceFunc(func() { f.replaceOwnKeys() })
	other.before.Store(new(func(*http.Request) { replace() }))
	if key = f.must(on(kms.ActionActivateManagedKey, key.ID)).Key; !key.InSync() {
		t.Errorf("the copies of the key are %+v", key.Copies)
	}
}

func TestSlowCallSealsNothingUnderTheOldKEK(t *testing.T) {
	t.Parallel()
	f, other := newFixture(t), newOtherCluster(t)
	f.stop()
	rotate := sync.OnceFunc(f.completeRotation)
	other.before.Store(new(func(*http.Request) { rotate() }))
	store := f.addKeystore("t", other.fields)
	view := f.cluster.View()
	defer view.Close()
	if record, err := view.VaultRecord(store.ID); err != nil || record.KeyVersion != 2 {
		t.Errorf("the credentials are under version %d of the KEK (%v)", record.KeyVersion, err)
	}
}

func TestApprovalKeepsItsCredentialsUnderANewKEK(t *testing.T) {
	t.Parallel()
	f, other := newFixture(t), newOtherCluster(t)
	f.must(o.Request{Action: kms.ActionUpdateVault, ID: f.vault, ETag: "*", Vault: o.VaultFields{DualControl: new(true)}})
	asked, err := f.service.Change(t.Context(), f.signIn(fsm.Grant{Role: "Manager"}), o.Request{Action: kms.ActionCreateKeystore, ID: f.vault, Name: new("s"), Keystore: other.fields})
	wantError(t, err, o.ErrNeedsApproval)
	f.completeRotation()
	if r := f.replaceOwnKeys(); r.VaultsLeft != 0 {
		t.Errorf("the retirement is %+v", r)
	}
	f.must(on(kms.ActionApprove, asked.Approval.ID))
}

func TestADamagedVaultDoesNotHoldUpTheRetirement(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	f.stop()
	forged := f.must(o.Request{Action: kms.ActionCreateVault, Name: new("forged")}).Vault.ID
	f.cluster.MustPropose(&fsm.ChangeVaults{At: fsm.TimeOf(f.cluster.Now()), Put: []fsm.VaultRecord{{ID: kms.NewID(), Kind: fsm.KindManagedKey, Vault: forged, Revision: 1}}})
	f.must(o.Request{Action: kms.ActionCreateVault, Name: new("sound")})
	f.cluster.Quarantine(f.vault)
	if r := f.replaceOwnKeys(); r.Replacing() || r.VaultsLeft != 2 {
		t.Errorf("the retirement is %+v, want it complete with 2 vaults left", r)
	}
}

func TestAnOrderInBetweenLeavesNoVaultBehind(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	f.completeRotation()
	f.cluster.Submit(order.Rotate, nil)
	cancel := func(context.Context) error {
		f.cluster.MustPropose(f.cluster.CancelOrder())
		f.cluster.AdvanceTo(fsm.StateCancelled)
		return nil
	}
	if err := f.kms.ReplaceOwnKeys(t.Context(), f.service.ReplaceKEKs, cancel); !errors.Is(err, fsm.ErrSweepLater) {
		t.Errorf("the replacement ends with %v, although the old KEK is still stored", err)
	}
	if r := f.replaceOwnKeys(); r.Replacing() || r.VaultsLeft != 0 {
		t.Errorf("the retirement is %+v, want it complete with no vault left", r)
	}
}

func TestNothingIsStoredUnderARemovedKEK(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	f.stop()
	vault, _ := kms.ParseID(f.vault)
	late := &fsm.ChangeVaults{At: fsm.TimeOf(f.cluster.Now()), Put: []fsm.VaultRecord{
		{ID: kms.NewID(), Kind: fsm.KindManagedKey, Vault: vault, Revision: 1},
	}}
	f.completeRotation()
	f.replaceOwnKeys()
	if _, err := f.cluster.Nodes[0].Propose(t.Context(), late); !errors.Is(err, fsm.ErrOwnKeyChanged) {
		t.Errorf("storing a record under the first KEK: %v", err)
	}
}
