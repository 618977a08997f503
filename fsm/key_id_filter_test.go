package fsm

import (
	"crypto/rand"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/tests/fixtures/level"
)

func TestNoKeyIsReplacedInAStoreWithAFilter(t *testing.T) {
	level.CI(t)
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

	behind := w.store // it gets the next keys only with a snapshot
	w.store, w.other = w.other, openStore(t, t.TempDir())
	snapshot := func() snapshotDir {
		dir := filepath.Join(t.TempDir(), "snapshot")
		saveSnapshot(t, w.store, dir)
		return snapshotDir(dir)
	}
	require.NoError(t, w.other.Restore(snapshot()))
	addKeys(10)
	require.NoError(t, behind.Restore(snapshot()))
	w.store = behind
	checkKnown()
	checkFilter()
}

func TestAFilterWithAnUnfinishedScanRulesOutNothing(t *testing.T) {
	w := newInitializedCluster(t, 0)
	s, f := w.store, w.store.keyIDs
	f.isReplaced.Store(true) // ends the scan at its first key
	s.control.cluster.NextBlob, w.other.control.cluster.NextBlob = minBlobsToFilter, minBlobsToFilter
	w.createKey(1)
	s.views.Wait()
	require.NotNil(t, f.bits.Load(), "the scan has not begun")
	require.False(t, f.rulesOut([]ID{{2}}))
}
