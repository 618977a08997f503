package fsm

import (
	"crypto/rand"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// newAdapter stores a root key and an adapter, and returns a new object for them.
func (w *testCluster) newAdapter() VaultRecord {
	adapter := VaultRecord{ID: ID{11}, Kind: KindKMIPAdapter, Name: "adapter", Revision: 1, RootKey: w.createKey(10)}
	w.mustPropose(&ChangeVaults{Put: []VaultRecord{adapter}, At: 1})
	view := w.view()
	defer view.Close()
	root := must(view.Key(adapter.RootKey))
	return VaultRecord{
		ID: ID{3}, Kind: KindKMIPObject, Vault: adapter.ID, Name: ID{3}.String(), Revision: 1,
		RootKey: adapter.RootKey, KeyVersion: 1, RootVersion: root.CurrentVersion().ID, Terms: []Term{{1}}, Body: []byte(rand.Text()),
	}
}

func TestADeletedOrMovedKMIPObjectLeavesTheFiles(t *testing.T) {
	w := newInitializedCluster(t, 0)
	object := w.newAdapter()
	moved := object
	moved.Revision, moved.Body = 2, []byte(rand.Text())
	w.mustPropose(&ChangeVaults{Put: []VaultRecord{object}})
	later := w.clock.Time().Add(48 * time.Hour)
	for _, step := range []struct {
		change *ChangeVaults
		gone   []byte
	}{
		{&ChangeVaults{Put: []VaultRecord{moved}}, object.Body},
		{&ChangeVaults{Delete: []RecordRevision{{moved.ID, 2}}}, moved.Body},
	} {
		w.compactAll()
		require.False(t, w.store.CleanupDue(later))
		w.mustPropose(step.change)
		require.NotEmpty(t, filesWith(w.store.config.Dir, step.gone))
		require.True(t, w.store.CleanupDue(later))
		w.mustCleanUp(step.gone)
	}
}

func TestAKMIPObjectStaysWithItsAdapterAndItsRootKey(t *testing.T) {
	w := newInitializedCluster(t, 0)
	object, otherKey := w.newAdapter(), w.createKey(12)
	start := w.mustPropose(&ChangeVaults{Put: []VaultRecord{object}, At: 2}).Index
	with := func(change func(*VaultRecord)) Command {
		next := object
		next.Revision++
		change(&next)
		return &ChangeVaults{Put: []VaultRecord{next}}
	}
	w.expectRejected(t,
		rejected{"another adapter", with(func(r *VaultRecord) { r.Vault = ID{13} }), ErrInvalid},
		rejected{"another root key", with(func(r *VaultRecord) { r.RootKey = otherKey }), ErrInvalid},
		rejected{"a missing version", with(func(r *VaultRecord) { r.KeyVersion = 2 }), ErrRecordChanged},
		rejected{"a version of another history", with(func(r *VaultRecord) { r.ID, r.Name, r.Revision, r.RootVersion = ID{4}, ID{4}.String(), 1, ID{14} }), ErrRecordChanged},
		rejected{"a name without the id", with(func(r *VaultRecord) { r.Name = "name" }), ErrInvalid},
		rejected{"too many terms", with(func(r *VaultRecord) { r.Terms = make([]Term, MaxTerms+1) }), ErrInvalid},
		rejected{"deleting its adapter", &ChangeVaults{Delete: []RecordRevision{{object.Vault, 1}}}, ErrRecordInUse},
		rejected{"deleting its root key", &DeleteKey{Key: object.RootKey}, ErrKeyInUse})

	w.mustPropose(with(func(r *VaultRecord) { r.Terms = nil }))
	view := w.view()
	defer view.Close()
	require.Equal(t, ObjectCounts{Destroyed: 1}, must(view.ObjectCounts(object.Vault)))
	require.Equal(t, NewKeys{Count: 1, Since: 2}, view.NewKeys(start-1), "only the creation adds key material")
}

func TestDifferentObjectsAreSetAsideAsDifferentRequests(t *testing.T) {
	w := newInitializedCluster(t, 0)
	first := w.newAdapter()
	second := first
	second.ID = ID{4}
	view := w.view()
	defer view.Close()
	requestOf := func(records ...VaultRecord) RequestID {
		_, request, err := Decode(must(setAsideRecords(view.snap.get(), view, records)).Data)
		require.NoError(t, err)
		return request
	}
	require.NotEqual(t, requestOf(first), requestOf(first, second))
}

// A rescue can bring an object under a version that is switched off.
func TestATrimKeepsTheVersionOfAKMIPObject(t *testing.T) {
	w := newInitializedCluster(t, 0)
	object := w.newAdapter()
	w.mustPropose(&ChangeVaults{Put: []VaultRecord{object}, At: 2})
	view := w.view()
	defer view.Close()
	before := Key{ID: object.RootKey, MinVersion: 2}
	after := before
	after.Metadata.Transit.MinAvailable = 2
	require.ErrorIs(t, (&tx{from: view.snap.get()}).checkRootKeyUsers(&before, &after), ErrKeyInUse)
}
