package kmip_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/internal/format/ttlv"
	store "tumbler/internal/service/kmip"
	"tumbler/kms"
	kc "tumbler/tests/fixtures/kmipclient"
	"tumbler/tests/testcluster"
)

func idOf(id ttlv.Item) fsm.ID {
	parsed, _ := kms.ParseID(id.Text())
	return parsed
}

func (f fixture) hasMaterial(id ttlv.Item, want []byte) {
	f.t.Helper()
	if !bytes.Equal(f.material(id), want) {
		f.t.Errorf("object %s has another value", id.Text())
	}
}

func (f fixture) hasCounts(live, destroyed uint64) {
	f.t.Helper()
	if got := must(f.store.Adapter(f.t.Context(), f.manager(), f.adapter.Name)).Objects; got != (fsm.ObjectCounts{Live: live, Destroyed: destroyed}) {
		f.t.Errorf("the adapter counts %+v, want %d and %d", got, live, destroyed)
	}
}

func TestEveryStepOfARotationServesClients(t *testing.T) {
	f := newFixture(t)
	kept := map[string][]byte{}
	for _, policy := range []order.Policy{order.Restricted, order.Online} {
		f.cluster.Submit(order.Rotate, func(o *order.Order) { o.Policy = policy })
		f.cluster.Work(func(r fsm.Rotation) bool {
			id := f.createActive()
			kept[id.Text()] = f.material(id)
			f.do(store.Encrypt, id, ttlv.Structure(ttlv.CryptographicParameters, enum(ttlv.BlockCipherMode, 9)), ttlv.Bytes(ttlv.Data, nil))
			return r.State == fsm.StateComplete
		})
	}
	if f.cluster.Rotation().State != fsm.StateComplete || len(kept) < 10 {
		t.Fatalf("the rotation is %v after %d steps", f.cluster.Rotation().State, len(kept))
	}
	for id, want := range kept {
		f.hasMaterial(kc.ID(id), want)
	}
}

func TestTheRootKeyKeepsWhatObjectsNeed(t *testing.T) {
	f, ctx := newFixture(t), t.Context()
	id, destroyed := f.create(), f.create()
	value, other := f.material(id), f.material(destroyed)
	f.do(store.Destroy, destroyed)
	f.check(f.keys.Rotate(ctx, f.manager(), "first", nil, nil))

	_, err := f.keys.Delete(ctx, f.manager(), "first", true)
	f.is(err, kms.ErrKeyInUse)
	_, err = f.keys.SetMinVersion(ctx, f.manager(), "first", 2)
	f.is(err, kms.ErrTooEarly)
	for _, command := range []fsm.Command{&fsm.DeleteKey{Key: f.adapter.RootKey}, &fsm.UpdateKey{Key: f.adapter.RootKey, MinVersion: 2}} {
		_, err := f.cluster.Nodes[0].Propose(ctx, command) // as after a race with the checks above
		f.is(err, fsm.ErrKeyInUse)
	}
	view := f.cluster.View()
	stale := must(view.VaultRecord(idOf(id)))
	view.Close()

	f.check(f.keys.Disable(ctx, f.manager(), "first"))
	if problem := must(f.store.Adapter(ctx, f.manager(), "first")).RootKeyProblem; problem != "Disabled" {
		t.Errorf("the adapter has the problem %q", problem)
	}
	f.fails(kc.PermissionDenied, "is disabled", store.Get, id)
	f.fails(kc.PermissionDenied, "is disabled", store.Create, kc.NewAESKey()...)
	f.maintain()
	f.check(f.keys.Enable(ctx, f.manager(), "first"))
	f.maintain()
	must(f.keys.SetMinVersion(ctx, f.manager(), "first", 2))
	must(f.store.RestoreObject(ctx, f.manager(), "first", destroyed.Text(), false))
	f.hasMaterial(id, value)
	f.hasMaterial(destroyed, other)

	stale.ID, stale.Revision = kms.NewID(), 1
	stale.Name = stale.ID.String()
	for _, stale.KeyVersion = range []uint32{1, 2} { // one is switched off, and the other has another id
		_, err = f.cluster.Nodes[0].Propose(ctx, &fsm.ChangeVaults{Put: []fsm.VaultRecord{stale}})
		f.is(err, fsm.ErrRecordChanged)
	}
}

func TestAManagerUndoesADestroyForThirtyDays(t *testing.T) {
	f, ctx := newFixture(t), t.Context()
	id, lost, stolen := f.create(kc.Name("disk")), f.create(), f.create()
	value := f.material(id)
	f.do(store.Activate, id)
	f.do(store.Revoke, id, revocation(superseded))
	f.do(store.Revoke, stolen, revocation(keyCompromise))
	for _, each := range []ttlv.Item{id, lost, stolen} {
		f.do(store.Destroy, each)
	}
	f.fails(kc.ItemNotFound, "a Manager can restore it", store.Get, id)
	f.hasCounts(0, 3)

	f.clock.Store(int64(store.RestoreTime - time.Minute))
	f.maintain()
	_, secret := f.cluster.NewAPIKey(fsm.Grant{Role: string(kms.RoleKMIPAdapterManager)})
	_, err := f.store.RestoreObject(ctx, f.callerWith(secret), "first", id.Text(), false)
	f.is(err, kms.ErrForbidden)
	_, err = f.store.RestoreObject(ctx, f.manager(), "first", stolen.Text(), true)
	f.is(err, store.ErrDenied)
	for activate, want := range []store.State{store.Deactivated, store.Active, store.Active} {
		if got := must(f.store.RestoreObject(ctx, f.manager(), "first", id.Text(), activate > 0)).State; got != want || f.state(id) != want {
			t.Errorf("the restored object is %v, want %v", got, want)
		}
	}

	f.clock.Store(int64(store.RestoreTime + time.Minute))
	f.maintain()
	f.hasCounts(1, 0)
	f.hasMaterial(f.do(store.Locate, kc.Name("disk")).Items[0], value)
	f.fails(kc.ItemNotFound, "has no object", store.GetAttributes, lost)
}

func TestWhatAClientMayUseIsDeletedOnlyWithForce(t *testing.T) {
	f, ctx := newFixture(t), t.Context()
	for _, id := range []ttlv.Item{f.createActive(), f.create()} {
		f.is(f.store.DeleteAdapter(ctx, f.manager(), "first", false), store.ErrInUse)
		f.is(f.store.DeleteObject(ctx, f.manager(), "first", id.Text(), false), store.ErrInUse)
		f.check(f.store.DeleteObject(ctx, f.manager(), "first", id.Text(), true))
	}
	f.do(store.Revoke, f.create(), revocation(superseded))
	f.do(store.Destroy, f.create())
	f.hasCounts(1, 1)
	f.check(f.store.DeleteAdapter(ctx, f.manager(), "first", false))
	f.fails(kc.NotAuthenticated, "", store.Locate)
	must(f.keys.Delete(ctx, f.manager(), "first", false))
	f.cluster.Nodes[0].EditStore(func(db *pebble.DB) error {
		for _, prefix := range []byte("KLMvlj") {
			left := must(db.NewIter(&pebble.IterOptions{LowerBound: []byte{prefix}, UpperBound: []byte{prefix + 1}}))
			if left.First() {
				t.Errorf("the store still has %q", left.Key())
			}
			f.check(left.Close())
		}
		return nil
	})
}

func TestObjectsAreListedByStateAndPage(t *testing.T) {
	f := newFixture(t)
	f.do(store.Destroy, f.create(kc.Name("a")))
	f.do(store.Activate, f.create(kc.Name("b")))
	f.create(kc.Name("c"))
	f.create(kc.Name("d"))
	for want, q := range map[string]store.ObjectQuery{
		"dcba of 4": {WithTotal: true}, "cb of 3": {Page: store.Page{Offset: 1, Limit: 2}}, "c of 1": {Name: "c"},
		"ba of 2": {States: []store.State{store.Active, store.Destroyed}}, "d of 2": {States: []store.State{store.PreActive}, Page: store.Page{Limit: 1}, WithTotal: true},
	} {
		found, total, err := f.store.Objects(t.Context(), f.manager(), "first", q)
		got := ""
		for _, o := range found {
			got += o.Name
		}
		if got += fmt.Sprint(" of ", total); err != nil || got != want {
			t.Errorf("got %s and %v, want %s", got, err, want)
		}
	}
}

// TestRecordsThatWereChangedOnDiskAreRejected moves a certificate and an object to another adapter.
func TestRecordsThatWereChangedOnDiskAreRejected(t *testing.T) {
	f := newFixture(t)
	id, thief := f.create(), f.withAdapter("second")
	move := func(record, to fsm.ID) {
		f.cluster.Nodes[0].EditStore(func(db *pebble.DB) error {
			return testcluster.EditRecord(db, append([]byte{'v'}, record[:]...), func(r *fsm.VaultRecord) { r.Vault = to })
		})
	}
	move(idOf(id), thief.adapter.ID)
	thief.fails(kc.GeneralFailure, "somebody changed", store.Get, id)
	move(idOf(id), f.adapter.ID)
	move(must(f.store.Certificate(t.Context(), f.manager(), "second", "client")).ID, f.adapter.ID)
	thief.fails(kc.GeneralFailure, "somebody changed", store.Get, id)
}

func TestKMIPWaitsForItsFeatureLevel(t *testing.T) {
	t.Parallel()
	cluster := testcluster.New(t, testcluster.Options{FeatureLevel: fsm.KMIPLevel - 1})
	node := cluster.Nodes[0]
	f := fixture{t: t, cluster: cluster, keys: node.NewKMS(kms.Config{})}
	_, err := store.New(f.keys).CreateAdapter(t.Context(), f.manager(), store.NewAdapter{RootKey: "any"})
	f.is(err, kms.ErrTooEarly)
	_, _, err = f.keys.CreateAPIKey(t.Context(), f.manager(), "early", []kms.Grant{{Role: kms.RoleKMIPAdapterManager}})
	f.is(err, kms.ErrTooEarly)
	f.is(node.Store.CheckFeatureLevel(&fsm.ChangeVaults{Put: []fsm.VaultRecord{{Kind: fsm.KindKMIPAdapter}}}), fsm.ErrFeatureLevel)
}

func TestARepeatedRequestOfAManagerCreatesOnce(t *testing.T) {
	f, ctx := newFixture(t), t.Context()
	again := f.manager()
	again.CorrelationID = "the same"
	unnamed := store.NewAdapter{RootKey: "first"}
	key, adapter := must(f.store.CreateKey(ctx, again, "first", "bucket")), must(f.store.CreateAdapter(ctx, again, unnamed))
	if must(f.store.CreateKey(ctx, again, "first", "bucket")).ID != key.ID || must(f.store.CreateAdapter(ctx, again, unnamed)).ID != adapter.ID {
		t.Error("the second request has made another one")
	}
	_, err := f.store.CreateKey(ctx, f.manager(), "first", "bucket")
	f.is(err, store.ErrNotUnique)
	if id := f.do(store.Locate, kc.Name("bucket")).Items[0]; f.state(id) != store.Active || len(f.material(id)) != 32 {
		t.Error("the client finds no active key of 256 bits")
	}
}

func TestOnlyTwoRolesOfTheInstanceManageAdapters(t *testing.T) {
	f, ctx := newFixture(t), t.Context()
	id := f.create().Text()
	for _, grant := range []fsm.Grant{{Role: "Writer"}, {Role: "KeyPurge"}, {Role: "Manager", KeyRing: "default"}, {Role: "KmipAdapterManager"}} {
		_, secret := f.cluster.NewAPIKey(grant)
		who, s, errs := f.callerWith(secret), f.store, make([]error, 12)
		_, errs[0] = s.CreateAdapter(ctx, who, store.NewAdapter{RootKey: "first"})
		_, _, errs[1] = s.Adapters(ctx, who, fsm.ID{}, store.Page{})
		_, errs[2] = s.Adapter(ctx, who, "first")
		_, errs[3] = s.AddCertificate(ctx, who, "first", "own", kc.NewIdentity("own", time.Now().Add(time.Hour)).PEM)
		_, _, errs[4] = s.Certificates(ctx, who, "first", store.Page{})
		_, errs[5] = s.Certificate(ctx, who, "first", "client")
		_, errs[6] = s.CreateKey(ctx, who, "first", "own")
		_, _, errs[7] = s.Objects(ctx, who, "first", store.ObjectQuery{})
		_, errs[8] = s.Object(ctx, who, "first", id)
		errs[9], errs[10], errs[11] = s.DeleteCertificate(ctx, who, "first", "client"), s.DeleteObject(ctx, who, "first", id, true), s.DeleteAdapter(ctx, who, "first", true)
		for i, err := range errs {
			if isAllowed := grant.Role == "KmipAdapterManager"; isAllowed != (err == nil) || !isAllowed && !errors.Is(err, kms.ErrForbidden) {
				t.Errorf("call %d as %s: %v", i, grant.Role, err)
			}
		}
	}
}

func TestAnObjectThatKeepsChangingHoldsUpNoOther(t *testing.T) {
	f := newFixture(t)
	busy := f.create(text("x-a", "b"))
	for range 5 {
		f.create()
	}
	f.check(f.keys.Rotate(t.Context(), f.manager(), "first", nil, nil))
	err := f.store.Maintain(t.Context(), func(_ kms.Action, _ fsm.ID, _ string, change func(context.Context) error) error {
		f.do(store.ModifyAttribute, busy, text("x-a", "c"))
		return change(t.Context())
	})
	f.is(err, fsm.ErrRecordChanged)
	view, left := f.cluster.View(), 0
	defer view.Close()
	f.check(view.ObjectsBelow(f.adapter.RootKey, 2, func(fsm.ID) (bool, error) { left++; return true, nil }))
	if left != 1 {
		t.Errorf("%d objects are under the old version, want 1", left)
	}
}

func TestALargeAdapterIsDeletedInParts(t *testing.T) {
	f := newFixture(t)
	for range 2 {
		f.send(slices.Repeat([]ttlv.Item{kc.Item(store.Register, kc.NewSecret([]byte("a"))...)}, 256)...)
	}
	f.hasCounts(512, 0)
	f.check(f.store.DeleteAdapter(t.Context(), f.manager(), "first", true))
	must(f.keys.Delete(t.Context(), f.manager(), "first", false))
}

func TestACertificateKeepsItsLayoutButNoKey(t *testing.T) {
	f := newFixture(t)
	one, other := kc.NewIdentity("one", time.Now().Add(time.Hour)), kc.NewIdentity("other", time.Now().Add(time.Hour))
	_, err := f.store.AddCertificate(t.Context(), f.manager(), "first", "", other.PEM+one.PEM)
	f.is(err, kms.ErrInvalidField)
	windows := strings.ReplaceAll(one.PEM, "\n", "\r\n")
	for given, want := range map[string]string{windows: windows, other.KeyPEM + other.PEM: other.PEM} {
		if got := must(f.store.AddCertificate(t.Context(), f.manager(), "first", "", given)).PEM; got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
