package fsm

import (
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/stretchr/testify/require"

	"tumbler/internal/format/salvage"
)

// putShop returns the command that stores a revision of the key ring "shop".
func (w *testCluster) putShop(revision uint64, s KeyRingSettings) *UpdateInstance {
	return &UpdateInstance{
		Settings: InstanceSettings{Revision: w.store.control.settings.Revision + 1},
		Put:      &VaultRecord{ID: ID{200}, Kind: KindKeyRing, Name: "shop", Revision: revision, Body: must(encMode.Marshal(s))},
	}
}

func (w *testCluster) keyInShop(id byte) *CreateKey {
	c := w.newKey(ID{id}, ClassKMS)
	c.Metadata.KeyRing, c.InstanceRevision = "shop", w.store.control.settings.Revision
	return c
}

var oneKeyAtMost = KeyRingSettings{Limits: KeyRingLimits{MaxKeys: 1}}

func TestAFullKeyRingTakesRescuedKeys(t *testing.T) {
	w := newInitializedCluster(t, 0)
	limit := w.putShop(1, oneKeyAtMost)
	require.ErrorIs(t, checkFeatureLevel(limit, IndexLevel-1), ErrFeatureLevel)
	w.mustPropose(limit)
	second := w.keyInShop(2)
	results := w.mustPropose(&Group{Commands: []GroupedCommand{{w.keyInShop(1)}, {second}}}).GroupResults
	require.NoError(t, results[0].Err())
	require.ErrorIs(t, results[1].Err(), ErrKeyRingFull)

	rescued := copyOfStore(t, w.store)
	require.NoError(t, rescued.TakeKey(second.found(), KeyTaker{Retag: func(_ []byte, tag AuthTag, _ []byte) (AuthTag, error) { return tag, nil }}))
	w.mustPropose(&TakeKey{Find: second.found().Find(), InstanceRevision: second.InstanceRevision})
	for _, s := range []*Store{rescued, w.store} {
		require.EqualValues(t, 2, must(viewOf(t, s).KeysForLimit("shop")))
	}
}

func TestAKeyRingTakesItsWrappingKeyIntoItsRecord(t *testing.T) {
	w, id := newInitializedCluster(t, 0), ID{9}
	w.mustPropose(&UpdateInstance{
		Settings:    InstanceSettings{Revision: 1, KeyRings: []KeyRing{{Name: "shop"}}, WrappingKeys: []WrappingKey{{"shop", id}}},
		WrappingKey: w.newKey(id, ClassSystem),
	})
	earlier := viewOf(t, w.store)
	withdrawals := func() (all []string) {
		require.NoError(t, earlier.Withdrawals(viewOf(t, w.store), func(text string) { all = append(all, text) }))
		return all
	}
	w.mustPropose(w.putShop(1, KeyRingSettings{Limits: oneKeyAtMost.Limits, WrappingKeys: []ID{id}}))
	require.False(t, must(viewOf(t, w.store).IsPurged(id)))
	require.Equal(t, []string{`the limits of key ring "shop" were changed`}, withdrawals())

	w.mustPropose(&UpdateInstance{Settings: InstanceSettings{Revision: 3}, Delete: &RecordRevision{ID{200}, 1}})
	require.True(t, must(viewOf(t, w.store).IsPurged(id)))
	require.Equal(t, []string{`key ring "shop" was deleted`}, withdrawals())
}

func TestASalvageMendsAKeyRingFromTheLog(t *testing.T) {
	w := newInitializedCluster(t, 0)
	create := w.putShop(1, oneKeyAtMost)
	loser := w.putShop(1, KeyRingSettings{})
	loser.Put.ID = ID{1}
	deletion := &UpdateInstance{Settings: create.Settings, Delete: &RecordRevision{create.Put.ID, 1}}
	w.mustPropose(create)
	for want, verdict := range []error{salvage.ErrWrongTag, nil} {
		damaged := copyOfStore(t, w.store)
		require.NoError(t, damaged.db.Delete(dbKey(prefixVaultRecord, create.Put.ID[:]), pebble.NoSync))
		require.NoError(t, damaged.db.DeleteRange(dbKey(prefixKeyRing), dbKey(prefixKeyRing+1), pebble.NoSync))
		must(damaged.MendSalvaged(Mending{
			Committed: []Command{create, loser, deletion},
			Retag:     func(_ [][]byte, _ []byte, tag AuthTag, _ []byte) (AuthTag, error) { return tag, verdict },
		}))
		require.Equal(t, want, must(viewOf(t, damaged).KeyRingCount()))
		require.EqualValues(t, want, must(recordOfEntry(damaged.db, ringKey(ringMaxKeys, "shop"))).Revision)
	}
}

func TestTheRecordOfAKeyRingCountsBeforeOldSettings(t *testing.T) {
	w, shop := newInitializedCluster(t, 0), KeyRing{"shop", Change{At: 2}}
	both := w.putShop(1, KeyRingSettings{Created: shop.Created})
	both.Settings.KeyRings = []KeyRing{{"shop", Change{At: 1}}}
	w.mustPropose(both)
	v := viewOf(t, w.store)
	require.Equal(t, shop, must(v.KeyRing("shop")))
	require.Equal(t, []KeyRing{{Name: DefaultKeyRing}, shop}, must(v.KeyRingsAfter("", 9)))
}
