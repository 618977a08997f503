package managedkeys

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/fxamacker/cbor/v2"
	"github.com/stretchr/testify/require"

	"tumbler/fsm"
	"tumbler/internal/service/record"
	"tumbler/keystore"
	"tumbler/keystore/external"
	"tumbler/kms"
	o "tumbler/orchestrator"
	"tumbler/tests/testcluster"
)

// fixture is a cluster with three vaults. It stores their keys directly, so that these can have any
// state, and equal times.
type fixture struct {
	*server
	*rand.Rand
	t       *testing.T
	cluster *testcluster.Cluster
	kms     *kms.Service
	caller  kms.Caller
	vaults  []testVault
	keys    []fsm.VaultRecord
	moments int // how many different times the keys have
}

type testVault struct {
	id                fsm.ID
	stores, templates []fsm.ID
	labels            int
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func pick[T any](f *fixture, all ...T) T { return all[f.IntN(len(all))] }

func newFixture(t *testing.T, level uint32, seed uint64) *fixture {
	t.Log("seed", seed)
	f := &fixture{t: t, Rand: rand.New(rand.NewPCG(seed, 0)), cluster: testcluster.New(t, testcluster.Options{FeatureLevel: level}), moments: 12}
	f.kms = f.cluster.Nodes[0].NewKMS(kms.Config{})
	f.caller = f.cluster.SignIn(t.Context(), f.kms, f.cluster.APIKey)
	f.server = &server{orchestrator: must(o.New(o.Config{KMS: f.kms, Open: external.Opener(external.Settings{})}))}
	change := func(r o.Request) o.Result { return must(f.orchestrator.Change(t.Context(), f.caller, r)) }
	for _, name := range []string{"b", "ab", "a"} {
		v := testVault{id: change(o.Request{Action: kms.ActionCreateVault, Name: &name}).Vault.ID}
		for _, kind := range []string{o.TypeUserDefined, o.TypeShadow, o.TypeSystem} {
			store := o.Keystore{Entry: f.entry(), Connection: keystore.Connection{Type: pick(f, keystore.TypeAWS, keystore.TypePKCS11)}}
			template := o.Template{Entry: f.entry(), Types: []string{kind}}
			v.stores = append(v.stores, f.put(fsm.VaultRecord{ID: f.id(), Kind: fsm.KindKeystore, Vault: v.id, Name: kind}, store).ID)
			v.templates = append(v.templates, f.put(fsm.VaultRecord{ID: f.id(), Kind: fsm.KindTemplate, Vault: v.id, Name: kind}, template).ID)
			f.put(fsm.VaultRecord{ID: f.id(), Kind: fsm.KindApproval, Vault: v.id, Name: kind}, o.Approval{Entry: f.entry()})
		}
		f.vaults = append(f.vaults, v)
	}
	return f
}

func (f *fixture) id() (id fsm.ID) {
	for i := range id {
		id[i] = pick[byte](f, 0, 0x4a, 0x4b, 0xff)
	}
	return id
}

func (f *fixture) moment() fsm.Time {
	return fsm.TimeOf(time.Unix(1_900_000_000, int64(f.IntN(f.moments))*400_000))
}

func (f *fixture) entry() o.Entry {
	return o.Entry{Description: pick(f, "", "red", "green"), Created: fsm.Change{At: f.moment()}, Updated: fsm.Change{At: f.moment()}}
}

func (f *fixture) commit(change *fsm.ChangeVaults) {
	c := must(f.kms.BeginOwn(f.t.Context(), true))
	defer c.End()
	require.NoError(f.t, record.Commit(c, record.ByCaller(c), change))
}

func (f *fixture) put(r fsm.VaultRecord, content any) fsm.VaultRecord {
	r.Revision, r.Body = r.Revision+1, must(cbor.Marshal(content))
	f.commit(&fsm.ChangeVaults{Put: []fsm.VaultRecord{r}})
	return r
}

// putKey gives a key random content, and perhaps a new label. Vaults have the same labels.
func (f *fixture) putKey(v *testVault, r fsm.VaultRecord) fsm.VaultRecord {
	k := o.Key{
		Entry: f.entry(), Template: pick(f, v.templates...), Bits: pick(f, 128, 256), Expiration: pick(f, 0, f.moment(), f.moment()),
		State: pick(f, o.Active, o.Active, o.PreActivation, o.Deactivated, o.Destroyed),
		InUse: pick[uint32](f, 1, 2), Versions: []o.Version{{Deactivated: f.IntN(3) == 0}, {Created: f.moment()}},
	}
	r.Uses = []fsm.ID{k.Template}
	for _, store := range v.stores[f.IntN(4):] {
		r.Uses = append(r.Uses, store)
		k.Copies = append(k.Copies, o.Copy{Keystore: store, InSync: f.IntN(5) > 0, Pending: f.IntN(5) == 0, Removed: f.IntN(5) == 0, Failures: f.Uint32N(9) / 8})
	}
	if r.Name == "" || f.IntN(2) == 0 {
		v.labels++
		r.Name = fmt.Sprint("k", v.labels)
	}
	return f.put(r, k)
}

func (f *fixture) addKeys(count int) {
	for range count {
		v := &f.vaults[f.IntN(len(f.vaults))]
		f.keys = append(f.keys, f.putKey(v, fsm.VaultRecord{ID: f.id(), Kind: fsm.KindManagedKey, Vault: v.id}))
	}
}

// changeKeys deletes two keys in one command, changes four, and adds two.
func (f *fixture) changeKeys() {
	f.Shuffle(len(f.keys), func(i, j int) { f.keys[i], f.keys[j] = f.keys[j], f.keys[i] })
	a, b := f.keys[0], f.keys[1]
	f.commit(&fsm.ChangeVaults{Delete: []fsm.RecordRevision{{ID: a.ID, Revision: a.Revision}, {ID: b.ID, Revision: b.Revision}}})
	f.keys = f.keys[2:]
	for i, r := range f.keys[:4] {
		for n := range f.vaults {
			if v := &f.vaults[n]; v.id == r.Vault {
				f.keys[i] = f.putKey(v, r)
			}
		}
	}
	f.addKeys(2)
}

func (f *fixture) hasLists() bool {
	view := f.cluster.View()
	defer view.Close()
	return view.HasRecordLists()
}

// asReaderOf returns a fixture whose caller has a role for one vault.
func (f *fixture) asReaderOf(vault fsm.ID) *fixture {
	_, secret := f.cluster.NewAPIKey(fsm.Grant{Role: string(kms.RoleReader), Vault: vault})
	reader := *f
	reader.caller = f.cluster.SignIn(f.t.Context(), f.kms, secret)
	return &reader
}
