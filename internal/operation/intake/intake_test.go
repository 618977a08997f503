package intake

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/fxamacker/cbor/v2"
	"github.com/hashicorp/raft"
	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/cryptoki"
	"tumbler/cryptounit"
	"tumbler/cryptounit/order"
	"tumbler/ep11"
	"tumbler/fsm"
	"tumbler/internal/service/kmip"
	"tumbler/kms"
	"tumbler/orchestrator"
	"tumbler/tests/fixtures/testtoken"
	"tumbler/tests/testcluster"
	"tumbler/tests/testcluster/services"
)

// history is a cluster in memory. All histories begin with the same state and master key.
type history struct {
	*testcluster.Cluster
	t      *testing.T
	node   *testcluster.Node // with the recovery unit
	keys   *kms.Service
	vaults *orchestrator.Service
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func newHistory(t *testing.T) history {
	c := testcluster.New(t, testcluster.Options{})
	all := services.New(t, c.Nodes[0], services.Config{})
	return history{c, t, c.Nodes[1], all.KMS, all.Orchestrator}
}

// twoHistories have the key "common".
func twoHistories(t *testing.T) (present, lost history) {
	t.Parallel()
	present = newHistory(t)
	present.create("common", "")
	return present, present.fork()
}

func (h history) fork() history {
	other := newHistory(h.t)
	for _, data := range h.Commands {
		command, _, err := fsm.Decode(data)
		other.ApplyUnchecked(must(command, err))
	}
	return other
}

func (h history) manager() kms.Caller {
	return h.SignIn(h.t.Context(), h.keys, h.APIKey)
}

func (h history) create(name, ring string) (id string) {
	caller := h.manager()
	caller.KeyRing = ring
	return must(h.keys.Create(h.t.Context(), caller, kms.NewKey{Name: name, Aliases: []string{name}})).ID
}

func (h history) rotate(key string) {
	require.NoError(h.t, h.keys.Rotate(h.t.Context(), h.manager(), key, nil, nil))
}

func (h history) rotateMasterKey(change func(*order.Order)) {
	h.Submit(order.Rotate, change)
	h.AdvanceTo(fsm.StateComplete)
	require.NoError(h.t, h.keys.ReplaceOwnKeys(h.t.Context(), h.vaults.ReplaceKEKs))
}

func (h history) mustUnwrapOf(lost history, key string) {
	wrapped := must(lost.keys.Wrap(h.t.Context(), lost.manager(), key, nil, nil))
	_, err := h.keys.Unwrap(h.t.Context(), h.manager(), key, wrapped.Ciphertext, nil)
	require.NoError(h.t, err)
}

func (h history) view() *fsm.View {
	v := h.View()
	h.t.Cleanup(func() { v.Close() })
	return v
}

// copyStore returns a copy of the state as a backup has it.
func (h history) copyStore() *fsm.Store {
	dir := h.t.TempDir()
	h.node.EditStore(func(from *pebble.DB) error {
		to, records := must(testcluster.OpenDB(vfs.Default, filepath.Join(dir, fsm.FirstSubdir))), must(from.NewIter(nil))
		for records.First(); records.Valid(); records.Next() {
			require.NoError(h.t, to.Set(records.Key(), records.Value(), pebble.NoSync))
		}
		return errors.Join(records.Close(), to.Flush(), to.Close())
	})
	store := must(fsm.Open(fsm.Config{Dir: dir, FeatureLevel: fsm.FeatureLevel}))
	h.t.Cleanup(func() { require.NoError(h.t, store.Close()) })
	return store
}

func (h history) plan(lost history, o Options) Plan {
	return must(NewPlan(h.t.Context(), h.copyStore(), lost.node.Store, nil, o))
}

func (h history) sign(p Plan, change func(*order.Intake)) *order.SignedIntake {
	o := h.Draft(order.Rotate, nil)
	in := order.Intake{Cluster: o.Cluster, Instance: o.Instance, Incarnation: o.Incarnation, Administrators: o.Administrators, NotAfter: o.NotAfter, Previous: p.Previous}
	for _, batch := range p.Batches {
		in.Batches = append(in.Batches, order.BatchDigest(batch))
	}
	if change != nil {
		change(&in)
	}
	signed := &order.SignedIntake{Intake: must(in.Encode())}
	require.NoError(h.t, signed.Sign(h.Administrators.Keys[0]))
	return signed
}

func (h history) open(signed *order.SignedIntake, batch []byte) (*Request, error) {
	return Open(h.view(), client.TakeKeysRequest{Intake: must(signed.Encode()), Batch: batch}, time.Now())
}

// submit returns what was not taken, as text.
func (h history) submit(p Plan, signed *order.SignedIntake) (notTaken string) {
	for _, batch := range p.Batches {
		p.NotTaken = append(p.NotTaken, must(must(h.open(signed, batch)).Take(h.t.Context(), h.node, h.node.Unit)).NotTaken...)
	}
	for _, k := range p.NotTaken {
		notTaken += Line(k) + "\n"
	}
	return notTaken
}

func (h history) take(p Plan) (notTaken string) {
	if len(p.Batches) == 0 {
		return h.submit(p, nil)
	}
	return h.submit(p, h.sign(p, nil))
}

// changed returns a plan in which the first item is changed.
func changed(p Plan, change func(*item)) Plan {
	items := must(decodeBatch(p.Batches[0]))
	change(&items[0])
	p.Batches = [][]byte{must(cbor.Marshal(items))}
	return p
}

func TestKeysThatWereSetAsideAreTakenAfterARotation(t *testing.T) {
	h, lost := twoHistories(t)
	first := len(lost.Commands)
	id := lost.create("orders", "")
	lost.rotate("orders")
	lost.rotate("common")
	var setAside []*raft.Log
	for _, data := range lost.Commands[first:] {
		setAside = append(setAside, &raft.Log{Data: data})
	}
	h.create("orders", "")
	h.rotateMasterKey(nil)
	p := must(NewPlan(t.Context(), h.copyStore(), h.Nodes[0].Store, setAside, Options{}))
	require.Contains(t, p.Taken[0].Reason, "another key has its alias")
	require.Equal(t, []uint32{h.node.Number}, must(h.open(h.sign(p, nil), p.Batches[0])).Units)
	require.Empty(t, h.take(p))
	h.mustUnwrapOf(lost, id)
	h.mustUnwrapOf(lost, "common")
	require.Empty(t, h.plan(lost, Options{}).Taken)
}

func TestOnlyWhatAQuorumHasSignedAndAUnitHasMadeIsTaken(t *testing.T) {
	t.Parallel()
	h, lost := newHistory(t), newHistory(t) // each makes its own record key
	h.create("other", "")
	lost.create("orders", "")
	p := h.plan(lost, Options{})
	readable := changed(p, func(it *item) { it.Find.Key.Metadata.Extractable = true })
	for name, signed := range map[string]*order.SignedIntake{
		"unsigned":    {Intake: h.sign(p, nil).Intake},
		"other keys":  h.sign(readable, nil),
		"expired":     h.sign(p, func(in *order.Intake) { in.NotAfter = time.Now().Add(-time.Hour) }),
		"incarnation": h.sign(p, func(in *order.Intake) { in.Incarnation++ }),
	} {
		_, err := h.open(signed, p.Batches[0])
		require.Error(t, err, name)
		_, err = h.node.Unit.Admit(signed, p.Batches[0])
		require.Error(t, err, name)
	}
	_, err := must(h.node.Unit.Admit(h.sign(p, nil), p.Batches[0]))(h.view().RecordKeyBlobs()[0])
	require.ErrorContains(t, err, "not in the signed batch")
	require.Contains(t, h.take(readable), "not authentic")
	require.Contains(t, h.take(changed(p, func(it *item) { b := it.Find.Material[0].Blobs[0].Blob; b[len(b)-1] ^= 1 })), "changed or damaged")
	require.Empty(t, h.take(p))
	h.mustUnwrapOf(lost, "orders")

	command, _, err := fsm.Decode(h.Commands[len(h.Commands)-1])
	require.Equal(t, "orders", fsm.KeysIn(must(command, err))[0].Name)
	h.Submit(order.Rotate, nil)
	_, err = h.node.Propose(t.Context(), command)
	require.ErrorIs(t, err, fsm.ErrOrderOpen)
}

func TestNothingIsTakenUnderADestroyedOrStolenMasterKey(t *testing.T) {
	h, lost := twoHistories(t)
	lost.create("orders", "")
	p, other := h.plan(lost, Options{}), h.fork()
	other.rotateMasterKey(func(o *order.Order) { o.RetiredKey = order.Destroy })
	require.Contains(t, other.take(p), "is destroyed or unknown")
	h.rotateMasterKey(nil)
	h.rotateMasterKey(func(o *order.Order) { o.RetiredKey = order.AfterBreakIn })
	require.Contains(t, h.take(p), "the intruder of the break-in may have its master key")
}

func TestMaterialStaysWithItsTeam(t *testing.T) {
	h, lost := twoHistories(t)
	require.NoError(t, lost.keys.CreateKeyRing(t.Context(), lost.manager(), "shop"))
	id := lost.create("orders", "shop")
	lost.rotate(id)
	require.Contains(t, h.take(h.plan(lost, Options{})), `the key ring "shop" is missing`)
	require.NoError(t, h.keys.CreateKeyRing(t.Context(), h.manager(), "shop"))
	require.Contains(t, h.take(h.plan(lost, Options{})), "not the one that had it")
	p, other := h.plan(lost, Options{SameTeam: []string{"shop"}}), h.fork()
	require.Contains(t, must(Describe(p.Batches))[0].Reason, "may belong to another team")
	require.Contains(t, h.take(changed(p, func(it *item) { it.SameTeam = fsm.KeyRing{} })), "not the one that had it")
	require.Empty(t, h.take(p))
	h.mustUnwrapOf(lost, "orders")

	must(other.keys.CreateMany(t.Context(), other.manager(), []kms.BulkKey{{ID: id, NewKey: kms.NewKey{Name: "same-id"}}}))
	p = other.plan(lost, Options{SameTeam: []string{"shop", "default"}})
	require.Empty(t, p.Taken)
	require.Contains(t, other.take(p), errOtherKey.Error())
}

func TestAVersionNeedsAFreeNumberAndALivingKey(t *testing.T) {
	h, lost := twoHistories(t)
	lost.rotate("common")
	h.rotate("common")
	require.Contains(t, h.take(h.plan(lost, Options{})), "other material as version 2")
	lost.rotate("common")
	id := must(order.ParseID(must(h.keys.Delete(t.Context(), h.manager(), "common", false)).ID))
	require.Contains(t, h.take(h.plan(lost, Options{})), "its key is deleted")
	h.MustPropose(&fsm.PurgeKey{Key: id, At: fsm.TimeOf(time.Now())})
	require.Equal(t, noKeys(), h.plan(lost, Options{MaybeDeleted: true}).TakenKeys)
}

func TestWhatWasDeletedWithoutATraceNeedsNewSignatures(t *testing.T) {
	h, lost := twoHistories(t)
	must(kmip.New(lost.keys).CreateAdapter(t.Context(), lost.manager(), kmip.NewAdapter{Name: "disks", RootKey: "common"}))
	require.Contains(t, h.take(h.plan(lost, Options{})), "give --maybe-deleted")
	p := h.plan(lost, Options{MaybeDeleted: true})
	signed := h.sign(p, nil)
	require.Empty(t, h.submit(p, signed))
	earlier := h.copyStore()
	require.NoError(t, kmip.New(h.keys).DeleteAdapter(t.Context(), h.manager(), "disks", false))
	require.Contains(t, h.submit(p, signed), "its signatures are used up")
	require.Contains(t, h.take(must(NewPlan(t.Context(), h.copyStore(), earlier, nil, Options{MaybeDeleted: true}))), "has deleted it after this backup")
}

func TestAnInterruptedIntakeGoesOn(t *testing.T) {
	h, lost := twoHistories(t)
	keys := make([]kms.BulkKey, maxItems+2)
	for i := range keys {
		keys[i].Name = fmt.Sprint("key-", i)
	}
	skipped := must(lost.keys.CreateMany(t.Context(), lost.manager(), keys))[0]
	p := h.plan(lost, Options{Skip: []fsm.ID{must(order.ParseID(skipped))}})
	signed := h.sign(p, nil)
	require.Empty(t, h.submit(Plan{Batches: p.Batches[:1]}, signed))
	require.Len(t, h.plan(lost, Options{}).Taken, 2)
	require.Empty(t, h.submit(p, signed))
	require.Len(t, h.plan(lost, Options{}).Taken, 1)
}

func (h history) change(r orchestrator.Request) orchestrator.Result {
	return must(h.vaults.Change(h.t.Context(), h.manager(), r))
}

func (h history) createVault(name string) string {
	vault := h.change(orchestrator.Request{Action: kms.ActionCreateVault, Name: &name}).Vault.ID.String()
	h.change(orchestrator.Request{Action: kms.ActionCreateKeystore, ID: vault, Name: new("here"), Keystore: orchestrator.KeystoreFields{
		Type: "ibm_cloud_kms", Variant: "internal", Groups: &[]string{"all"},
	}})
	h.change(orchestrator.Request{Action: kms.ActionCreateTemplate, ID: vault, Name: new("aes"), Template: orchestrator.TemplateFields{
		Targets: &[]orchestrator.Target{{Type: "ibm_cloud_kms", Group: "all"}}, State: new(orchestrator.PreActivation),
	}})
	return vault
}

func (h history) createManagedKey(vault, name string) {
	h.change(orchestrator.Request{Action: kms.ActionCreateManagedKey, ID: vault, Name: &name, Key: orchestrator.KeyFields{Template: "aes"}, NoWait: true})
}

func TestManagedKeysOpenAfterTheirVaultGotANewKey(t *testing.T) {
	t.Parallel()
	h := newHistory(t)
	common := h.createVault("common")
	lost := h.fork()
	newer := lost.createVault("newer")
	lost.createManagedKey(common, "invoices")
	lost.createManagedKey(newer, "letters")
	h.rotateMasterKey(nil)
	require.Empty(t, h.take(h.plan(lost, Options{MaybeDeleted: true})))
	h.createManagedKey(newer, "later")
	h.rotateMasterKey(nil)
	keys, v := must(h.vaults.Keys(t.Context(), h.manager())), h.view()
	require.Len(t, keys, 3)
	for _, k := range keys {
		kek := must(v.Key(k.Vault))
		require.EqualValues(t, 3, kek.Versions[0].Number)
		sealed := cryptounit.ManagedKey{Key: k.ID, Version: 1, Sealed: k.Versions[0].Sealed}
		must(h.node.Unit.OpenManagedKey(keyBlob(must(v.CurrentBlob(kek.Versions[0].BlobNumber))), sealed)).Erase()
	}
}

func TestAManagedKeyGetsVersionsUnlessThatUndoesAChange(t *testing.T) {
	t.Parallel()
	h := newHistory(t)
	h.createManagedKey(h.createVault("common"), "invoices")
	key := func(h history) *orchestrator.Key { return must(h.vaults.Keys(t.Context(), h.manager()))[0] }
	do := func(h history, action kms.Action) {
		h.change(orchestrator.Request{Action: action, ID: key(h).ID.String(), ETag: key(h).ETag(), NoWait: true})
	}
	do(h, kms.ActionActivateManagedKey)
	lost, deactivated := h.fork(), h.fork()
	do(lost, kms.ActionRotateManagedKey)
	do(deactivated, kms.ActionDeactivateManagedKey)
	require.Contains(t, deactivated.take(deactivated.plan(lost, Options{})), "would undo that")
	require.Empty(t, h.take(h.plan(lost, Options{})))
	require.Len(t, key(h).Versions, 2)
}

func TestATokenKeepsItsPINAndItsObjectsGoToNoOtherToken(t *testing.T) {
	h, lost := twoHistories(t)
	id, other := must(order.ParseID(testtoken.New(t, lost.Cluster, "web").AddKeys().AddData("a", "b").ID)), h.fork()
	require.Contains(t, h.plan(lost, Options{MaybeDeleted: true, HasHoles: true}).NotTaken[0].Reason, "the damage")
	h.rotateMasterKey(nil)
	require.Empty(t, h.take(h.plan(lost, Options{MaybeDeleted: true})))
	must(ep11.New(h.keys).Login(t.Context(), h.manager(), "web", cryptoki.NormalUser, []byte(testtoken.UserPIN), kms.NewID()))
	require.Len(t, must(h.view().VaultRecords(fsm.KindObject, id)), 4)
	h.rotateMasterKey(nil) // it decrypts and counts every blob

	must(ep11.New(other.keys).CreateToken(t.Context(), other.manager(), ep11.NewToken{ID: id, Label: "web", OfficerPIN: []byte(testtoken.OfficerPIN)}))
	require.Contains(t, other.take(other.plan(lost, Options{MaybeDeleted: true})), "was reset or replaced")
	require.Empty(t, must(other.view().VaultRecords(fsm.KindObject, id)))
}

// planLog plans with a rescue that has the present state, and the commands from first on.
func (h history) planLog(lost history, first int, o Options) Plan {
	var entries []*raft.Log
	for _, data := range lost.Commands[first:] {
		entries = append(entries, &raft.Log{Data: data})
	}
	return must(NewPlan(h.t.Context(), h.copyStore(), h.node.Store, entries, o))
}

func TestAnInternalKeystoreStaysWithItsTeam(t *testing.T) {
	h, lost := twoHistories(t)
	require.NoError(t, lost.keys.CreateKeyRing(t.Context(), lost.manager(), "pay"))
	lost.change(orchestrator.Request{Action: kms.ActionCreateKeystore, ID: lost.createVault("a"), Name: new("pay"), Keystore: orchestrator.KeystoreFields{
		Type: "ibm_cloud_kms", Variant: "internal", Groups: &[]string{"pay"}, KeyRing: new("pay"),
	}})
	require.Contains(t, h.take(h.plan(lost, Options{MaybeDeleted: true})), `the key ring "pay" is missing`)
	require.NoError(t, h.keys.CreateKeyRing(t.Context(), h.manager(), "pay"))
	require.Contains(t, h.take(h.plan(lost, Options{MaybeDeleted: true})), "not the one that had it")
	p := h.plan(lost, Options{MaybeDeleted: true, SameTeam: []string{"pay"}})
	require.Equal(t, "pay", must(Describe(p.Batches))[0].KeyRing)
	require.Contains(t, h.take(changed(p, func(it *item) { it.SameTeam = fsm.KeyRing{} })), "not the one that had it")
	require.Empty(t, h.take(p))
}

func TestObjectsGoOnlyToTheTokenThatWasSigned(t *testing.T) {
	h, lost := twoHistories(t)
	token := testtoken.New(t, lost.Cluster, "web")
	id, reset := must(order.ParseID(token.ID)), lost.fork()
	token.AddKeys()
	p := h.plan(lost, Options{MaybeDeleted: true})
	must(ep11.New(h.keys).CreateToken(t.Context(), h.manager(), ep11.NewToken{ID: id, Label: "web", OfficerPIN: []byte(testtoken.OfficerPIN)}))
	require.Contains(t, h.take(p), "was reset or replaced")
	require.Empty(t, must(h.view().VaultRecords(fsm.KindObject, id)))

	p = reset.plan(lost, Options{})
	require.Contains(t, must(Describe(p.Batches))[0].Reason, `the token "web"`)
	require.NoError(t, ep11.New(reset.keys).ResetToken(t.Context(), reset.manager(), "web", []byte(testtoken.OfficerPIN), "web", kms.NewID()))
	require.Contains(t, reset.take(p), "was reset or replaced")
	require.Empty(t, must(reset.view().VaultRecords(fsm.KindObject, id)))
	require.Contains(t, reset.take(changed(p, func(it *item) { it.Find.Key, it.Find.Material = nil, nil })), "its key is missing")
}

func TestAVersionGoesOnlyToTheKeyThatWasSigned(t *testing.T) {
	h, lost := twoHistories(t)
	first := len(lost.Commands)
	id := lost.create("orders", "")
	lost.rotate(id)
	p := h.planLog(lost, first, Options{})
	require.Contains(t, Line(must(Describe(p.Batches))[1]), `"orders" in key ring "default"`)
	must(h.keys.CreateMany(t.Context(), h.manager(), []kms.BulkKey{{ID: id, NewKey: kms.NewKey{Name: "orders"}}}))
	require.Contains(t, h.take(p), errOtherKey.Error())
	require.Len(t, must(h.view().Key(must(order.ParseID(id)))).Versions, 1)
}

// changeManagedKey changes the only managed key.
func (h history) changeManagedKey(action kms.Action) {
	k := must(h.vaults.Keys(h.t.Context(), h.manager()))[0]
	h.change(orchestrator.Request{Action: action, ID: k.ID.String(), ETag: k.ETag(), NoWait: true})
}

func TestWhatTheLogOfABackupDestroysStaysGone(t *testing.T) {
	t.Parallel()
	h := newHistory(t)
	vault := h.createVault("common")
	lost := h.fork()
	first := len(lost.Commands)
	lost.createManagedKey(vault, "invoices")
	require.Len(t, h.planLog(lost, first, Options{MaybeDeleted: true}).Taken, 1)
	lost.changeManagedKey(kms.ActionDestroyManagedKey)
	require.Empty(t, h.planLog(lost, first, Options{MaybeDeleted: true}).Taken)

	id := must(lost.keys.Delete(t.Context(), lost.manager(), lost.create("orders", ""), false)).ID
	lost.MustPropose(&fsm.PurgeKey{Key: must(order.ParseID(id)), At: fsm.TimeOf(time.Now())})
	require.Contains(t, h.take(h.planLog(lost, first, Options{})), "give --maybe-deleted")
	require.Contains(t, must(Describe(h.planLog(lost, first, Options{MaybeDeleted: true}).Batches))[0].Reason, "deleted it for good")
}

func TestADestroyedManagedKeyDoesNotReturnAsARootKey(t *testing.T) {
	t.Parallel()
	h := newHistory(t)
	h.createManagedKey(h.createVault("common"), "invoices")
	lost := h.fork()
	lost.changeManagedKey(kms.ActionActivateManagedKey)
	ctx, stop := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() { lost.vaults.Run(ctx, func() bool { return true }) })
	require.Eventually(t, func() bool { _, err := lost.view().KeyByAlias("invoices"); return err == nil }, time.Minute, 10*time.Millisecond)
	stop()
	running.Wait()
	require.Contains(t, h.take(h.plan(lost, Options{})), "give --maybe-deleted")
	p := h.plan(lost, Options{MaybeDeleted: true})
	require.Contains(t, must(Describe(p.Batches))[0].Reason, "may have destroyed its managed key")
	h.changeManagedKey(kms.ActionDestroyManagedKey)
	require.Contains(t, h.take(p), "has destroyed its managed key")
}

func FuzzBatch(f *testing.F) {
	f.Add(must(cbor.Marshal([]item{{Find: fsm.Find{Version: &fsm.KeyVersion{Number: 2}, Material: []fsm.Material{{}}}, Proof: &fsm.Key{}}})))
	f.Fuzz(func(t *testing.T, batch []byte) {
		if _, err := Describe([][]byte{batch}); err == nil {
			require.Equal(t, batch, must(cbor.Marshal(must(decodeBatch(batch)))))
		}
	})
}
