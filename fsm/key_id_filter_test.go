package fsm

import (
	"crypto/rand"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestNoKeyIsReplacedInAStoreWithAFilter(t *testing.T) {
	w := newInitializedCluster(t, 0)
	create := func(ids ...ID) error {
		view := w.view()
		defer view.Close()
		command := &CreateKeys{Class: ClassKMS, Patterns: view.ServiceState().Patterns, At: w.clock}
		for _, id := range ids {
			command.Keys = append(command.Keys, BulkKey{Key: id, Blobs: [][]byte{{1}}})
		}
		_, err := w.propose(command, nil)
		return err
	}
	newIDs := func(count int) []ID {
		ids := make([]ID, count)
		for i := range ids {
			rand.Read(ids[i][:])
		}
		return ids
	}
	var known []ID
	addKeys := func(count int) {
		ids := newIDs(count)
		require.NoError(t, create(ids...))
		known = append(known, ids...)
	}
	checkKnown := func() {
		t.Helper()
		view := w.view()
		defer view.Close()
		for i, id := range known {
			require.True(t, must(view.HasAnyKey(id)), "key %d of %d is not found", i+1, len(known))
		}
		for _, id := range []ID{known[0], known[len(known)-1]} {
			require.ErrorIs(t, create(id), ErrKeyExists)
		}
	}
	checkFilter := func() {
		t.Helper()
		addKeys(1) // perhaps during the scan
		require.Eventually(t, w.store.keyIDs.isComplete.Load, time.Minute, time.Millisecond)
		addKeys(1)
		checkKnown()
		ruledOut := 0
		for _, id := range newIDs(100) {
			if w.store.keyIDs.rulesOut([]ID{id}) {
				ruledOut++
			}
		}
		require.Greater(t, ruledOut, 90, "of 100 new ids")
	}
	for len(known) < minBlobsToFilter {
		require.Nil(t, w.store.keyIDs.bits.Load(), "a small store has a filter")
		addKeys(2000)
	}
	checkFilter()

	require.NoError(t, w.store.Flush())
	require.NoError(t, w.store.Close())
	w.store = openStore(t, w.store.config.Dir)
	w.mustPropose(&DismissNotifications{})
	require.Nil(t, w.store.keyIDs.bits.Load(), "a store without new keys is scanned")
	checkKnown()
	checkFilter()
}

func TestAFilterRulesOutNothingDuringItsScan(t *testing.T) {
	f := newKeyIDFilter()
	f.bits.Store(new(keyIDBits))
	require.False(t, f.rulesOut([]ID{{1}}))
}
