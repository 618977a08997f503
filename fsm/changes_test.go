package fsm

import (
	"bytes"
	"errors"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/hashicorp/raft"
	"github.com/stretchr/testify/require"

	"tumbler/cryptounit/order"
)

func anyBlob([]byte) error { return nil }

// savedRecords returns the records that an increment must have.
func savedRecords(t *testing.T, s *Store) (set changeSet) {
	current := epochPrefix(s.control.cluster.Epochs.Current)
	require.NoError(t, scanRange(s.db, nil, nil, func(key, value []byte) (bool, error) {
		if key[0] != prefixEncryptions && (key[0] != prefixBlob || bytes.HasPrefix(key, current)) {
			set.Put = append(set.Put, [2][]byte{bytes.Clone(key), append([]byte{}, value...)})
		}
		return true, nil
	}))
	return set
}

func applyChanges(t *testing.T, s *Store, changes []byte) {
	require.NoError(t, s.ApplyChanges(func(apply func([]byte) error) error { return apply(changes) }))
}

func copyOfStore(t *testing.T, s *Store) *Store {
	other := openStore(t, t.TempDir())
	for _, pair := range savedRecords(t, s).Put {
		require.NoError(t, other.db.Set(pair[0], pair[1], pebble.NoSync))
	}
	require.NoError(t, other.load(other.db, other.subdir))
	return other
}

func TestChangesLeadToTheSameState(t *testing.T) {
	w := newInitializedCluster(t, 20)
	w.store.config.KeepsChanges, w.store.config.MinIngestSize = true, MaxTableSize
	first, restored := copyOfStore(t, w.store), copyOfStore(t, w.store)
	changesFor := func(s *Store, maxSize int, check func([]byte) error) ([]byte, error) {
		v := w.view()
		defer v.Close()
		return v.Changes(s.AppliedIndex(), maxSize, check)
	}
	follow := func(s *Store) {
		t.Helper()
		applyChanges(t, s, must(changesFor(s, 1<<20, anyBlob)))
		require.Equal(t, savedRecords(t, w.store), savedRecords(t, s))
		records := 0
		require.NoError(t, scanRange(s.db, nil, nil, func(_, _ []byte) (bool, error) { records++; return true, nil }))
		require.Len(t, savedRecords(t, s).Put, records, "the changes have counters, or blobs of the rewrap")
	}

	counted := w.mustPropose(&CountEncryptions{Counts: []EncryptionCount{{Key: ID{1}, Version: 1, Messages: 5}}}).Index
	require.Zero(t, w.store.changes.after(counted-1))
	w.createKey(30)
	for _, c := range []Command{&DeleteKey{Key: ID{3}}, &DeleteKey{Key: ID{2}}, &PurgeKey{Key: ID{2}}, &SweepPurged{Limit: 9}} {
		w.mustPropose(c)
	}
	require.EqualValues(t, 5, w.store.changes.after(counted).Count)
	_, tooLarge := changesFor(restored, 100, anyBlob)
	_, damaged := changesFor(restored, 1<<20, func([]byte) error { return errors.New("damaged") })
	require.ErrorIs(t, tooLarge, ErrChangesUnknown)
	require.ErrorIs(t, damaged, ErrChangesUnknown)
	follow(restored)

	var undone []string
	before, after := must(first.View()), w.view()
	err := before.Withdrawals(after, func(text string) { undone = append(undone, text) })
	before.Close()
	after.Close()
	require.NoError(t, err)
	require.Equal(t, []string{"key " + ID{2}.String() + ` "" was purged`, "key " + ID{3}.String() + ` "" was deleted`}, undone)

	for i, state := range []RotationState{StateLoading, StateRewrapping} { // a cancel removes envelopes and blobs as ranges
		w.mustPropose(w.order(order.Rotate, nil))
		w.advanceTo(state)
		w.createKey(31 + byte(i))
		follow(restored)
		w.mustPropose(w.cancelOrder())
		w.advanceTo(StateCancelled)
		follow(restored)
		w.registerAll()
	}
	follow(first)

	w.mustPropose(w.order(order.Rotate, nil))
	w.advanceTo(StateRewrapping)
	w.rewrap(1, 2)
	w.advanceTo(StateComplete)
	_, err = changesFor(restored, 1<<20, anyBlob)
	require.ErrorIs(t, err, ErrChangesUnknown, "a chain must end at a cutover")
}

func TestAnotherHistoryIsRecognizedForEver(t *testing.T) {
	w := newInitializedCluster(t, 1)
	positionOf := func(s *Store) Position {
		v := must(s.View())
		defer v.Close()
		return must(v.PositionAt(v.Index()))
	}
	setBack, common := copyOfStore(t, w.store), positionOf(w.store)
	w.createKey(2)
	lost := positionOf(w.store)
	for _, commands := range []int{0, 1, maxResults + 1} {
		var entries []*raft.Log
		for i := range uint64(commands) {
			index := setBack.AppliedIndex() + 3 + i // elections take entries too
			entries = append(entries, &raft.Log{Index: index, Term: 2, Data: must(Encode(&SweepPurged{Limit: 1}, NewRequestID(index)))})
		}
		setBack.ApplyBatch(entries)
		v := must(setBack.View())
		ofCommon, ofLost := v.CheckPassed(common), v.CheckPassed(lost)
		v.Close()
		require.NoError(t, ofCommon)
		require.ErrorIs(t, ofLost, ErrOtherHistory, "after %d commands", commands)
	}
}

func FuzzChanges(f *testing.F) {
	f.Add(must(encMode.Marshal(changeSet{[][2][]byte{{{2}, {1}}, {{1}, {2}}}, [][]byte{{}}, [][2][]byte{{keyApplied, {1}}, {keyTerms, {}}}})))
	s := openStore(f, f.TempDir())
	f.Fuzz(func(t *testing.T, changes []byte) {
		if err := s.applyChangeSet(changes); err != nil {
			require.ErrorIs(t, err, ErrUndecodable)
		}
	})
}
