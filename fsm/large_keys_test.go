package fsm

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/tests/fixtures/level"
)

func TestEachViewShowsItsOwnLargeRecord(t *testing.T) {
	w := newInitializedCluster(t, 1)
	var views []*View
	for range 3 {
		w.mustPropose(&UpdateKey{Key: ID{1}, Register: &Registration{Resource: strings.Repeat("r", MaxCachedSize)}})
		w.mustPropose(&CountEncryptions{Counts: []EncryptionCount{{ID{1}, 1, 1}}})
		require.NotNil(t, w.store.records.largeKey(ID{1}, w.index), "commands share the cache")
		views = append(views, viewOf(t, w.store))
		for i, v := range views {
			require.EqualValues(t, i+2, must(v.Key(ID{1})).Revision)
		}
	}
}

func TestLargeRecordsTakeLimitedMemory(t *testing.T) {
	cache := newRecordCache()
	value := must(encMode.Marshal(Key{Versions: []KeyVersion{{}}, Metadata: KeyMetadata{Extra: make([]byte, 1<<20)}}))
	for n := range byte(40) {
		must(cache.decodeKey(dbKey(prefixKey, []byte{n, 15: 0}), value, 1))
		require.NotNil(t, cache.largeKey(ID{n}, 1))
	}
	require.Len(t, cache.large.byID, maxLargeKeyBytes/len(value))
}

func TestARescueDoesNotDecodeAKeyForEachVersion(t *testing.T) {
	level.WithoutRace(t)
	const versions = 100 // to decode one takes an allocation for By
	w, id := newInitializedCluster(t, 1), ID{1}
	for n := range byte(versions) {
		w.mustPropose(&AddKeyVersion{Key: id, Version: ID{1, n}, Material: w.material(id), By: "an operator"})
	}
	v := viewOf(t, w.store)
	own, other := &must(v.Key(id)).Versions[versions], &KeyVersion{ID: ID{2}}
	require.Less(t, testing.AllocsPerRun(20, func() {
		require.False(t, must(v.Lacks(FoundKey{ID: id, version: own}, nil)))
		require.True(t, must(v.Lacks(FoundKey{ID: id, version: other}, nil)))
		require.False(t, must(v.IsPurged(id)))
	}), float64(versions))
}
