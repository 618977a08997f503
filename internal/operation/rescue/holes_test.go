package rescue_test

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/sstable"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/hashicorp/raft"
	"github.com/stretchr/testify/require"

	"tumbler/fsm"
	"tumbler/internal/operation/rescue"
	"tumbler/internal/service/kmip"
	"tumbler/kms"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/testcluster"
)

func recordsOf(db *pebble.DB) map[string]string {
	all, iter := map[string]string{}, must(db.NewIter(nil))
	defer iter.Close()
	for iter.First(); iter.Valid(); iter.Next() {
		all[string(iter.Key())] = string(iter.Value())
	}
	return all
}

// setRecords writes only the differences, so that the older copies stay in older tables.
func setRecords(db *pebble.DB, want map[string]string) (err error) {
	before := recordsOf(db)
	for key := range before {
		if _, stays := want[key]; !stays {
			err = errors.Join(err, db.Delete([]byte(key), pebble.NoSync))
		}
	}
	for key, value := range want {
		if old, exists := before[key]; !exists || old != value {
			err = errors.Join(err, db.Set([]byte(key), []byte(value), pebble.NoSync))
		}
	}
	return errors.Join(err, db.Flush())
}

// layered is a store whose newer tables take away some of what the older ones have.
type layered struct {
	history
	store       string
	backup      string            // the state in the older tables
	ciphertexts map[string]string // by the id of each active key
	ids         map[string]fsm.ID // by name
	spare       fsm.APIKeyRecord  // of history.APIKey
}

func newLayered(t *testing.T) layered {
	l, ctx := layered{history: newHistory(t), store: t.TempDir(), ciphertexts: map[string]string{}, ids: map[string]fsm.ID{}}, t.Context()
	o := fsm.PebbleOptions(nil)
	o.DisableAutomaticCompactions = true
	db := must(pebble.Open(l.store, o))
	defer db.Close()
	addLayer := func(from *pebble.DB) error { return setRecords(db, recordsOf(from)) }
	create := func(name string) {
		if l.ids[name] = commandOf(l.create(name)).(*fsm.CreateKey).Key; strings.HasPrefix(name, "root") {
			l.ciphertexts[kms.FormatID(l.ids[name])] = l.wrap(name)
		}
	}
	for i := range 30 {
		create(fmt.Sprint("root-", i))
	}
	create("disabled")
	create("deleted")
	l.spare, l.APIKey = l.NewAPIKey(fsm.Grant{Role: "Manager"})
	apiKey, _ := l.NewAPIKey(fsm.Grant{Role: "Manager"})
	l.ids["API key"] = apiKey.ID
	adapters := kmip.New(l.keys)
	for _, name := range []string{"kept", "deleted"} {
		must(adapters.CreateAdapter(ctx, l.manager(), kmip.NewAdapter{Name: name, RootKey: "root-1"}))
	}
	require.NoError(t, l.keys.CreateKeyRing(ctx, l.manager(), "older"))
	l.node.EditStore(func(db *pebble.DB) error { // a revocation with only an owner
		return db.Set(append([]byte{'C'}, make([]byte, 32)...), []byte("\xa1\x02\x65thief"), pebble.NoSync)
	})
	l.node.EditStore(addLayer)
	l.backup = l.saveState()

	create("root-new")
	require.NoError(t, l.keys.Disable(ctx, l.manager(), "disabled"))
	must(l.keys.Delete(ctx, l.manager(), "deleted", false))
	l.MustPropose(&fsm.DeleteAPIKey{ID: apiKey.ID})
	require.NoError(t, adapters.DeleteAdapter(ctx, l.manager(), "deleted", false))
	require.NoError(t, l.keys.CreateKeyRing(ctx, l.manager(), "newer"))
	l.node.EditStore(addLayer)
	return l
}

// rescueWith returns the rescue of a disk after a change of the tables in its store.
func rescueWith(t *testing.T, d disk, change func(name string, table []byte) []byte) rescue.State {
	dir, source := d.write(t)
	for _, path := range must(filepath.Glob(filepath.Join(dir, "state/*/*.sst"))) {
		require.NoError(t, os.WriteFile(path, change(filepath.Base(path), must(os.ReadFile(path))), 0o600))
	}
	saved := must(rescue.Make(t.Context(), source, t.TempDir()))
	require.False(t, saved.Rescue.NoState, saved.Rescue.Problems)
	require.NoError(t, fsm.VerifyCheckpoint(t.Context(), saved.Dir, fsm.FeatureLevel, func(uint64, []byte) error { return nil }))
	return saved
}

func unpackRescue(t *testing.T, saved rescue.State) *rescue.Unpacked {
	state := unpack(t, saved.Dir)
	state.HasHoles = rescue.HasHoles(&saved.Rescue)
	return state
}

func recordsIn(t *testing.T, state *rescue.Unpacked) map[string]string {
	dir := filepath.Join(t.TempDir(), "state")
	require.NoError(t, errors.Join(state.Flush(), state.Checkpoint(dir)))
	db := must(testcluster.OpenDB(vfs.Default, dir))
	defer db.Close()
	return recordsOf(db)
}

// load gives all nodes the records of a state. They keep their log index, units and orders.
func (h history) load(records map[string]string) {
	for _, n := range h.Nodes {
		n.EditStore(func(db *pebble.DB) error {
			for key := range records {
				if key[0] == 'q' || key[0] == 'E' { // they have indexes of another log
					delete(records, key)
				}
			}
			for key, value := range recordsOf(db) {
				if strings.Contains("muo", key[:1]) {
					records[key] = value
				}
			}
			return setRecords(db, records)
		})
	}
	require.NoError(h.t, h.keys.EnsureSystemKeys(h.t.Context()))
}

// check restores a rescue, and returns the ids of the keys that do not open.
func (l layered) check(t *testing.T, saved rescue.State, others ...*rescue.Unpacked) (lost []string) {
	state, taker, problems := unpackRescue(t, saved), rescue.Taker{Unit: l.node.Unit}, strings.Join(saved.Rescue.Problems, "\n")
	if err := taker.TakeAll(state, others); err != nil {
		require.ErrorContains(t, err, "the key that authenticates all records")
		require.Contains(t, problems, "record-authentication-key")
		require.Empty(t, others)
		return nil
	}
	view, original := must(state.View()), l.View()
	defer view.Close()
	want, settings := original.Cluster(), original.InstanceSettings().Revision
	original.Close()
	require.Equal(t, []any{want.ID, want.Pattern}, []any{view.Cluster().ID, view.Cluster().Pattern})

	for _, name := range []string{"disabled", "deleted"} {
		k, _ := view.Key(l.ids[name])
		require.NotEqual(t, fsm.KeyActive, k.State, name)
	}
	require.False(t, slices.ContainsFunc(must(view.APIKeys()), func(k fsm.APIKeyRecord) bool { return k.ID == l.ids["API key"] }))
	_, err := view.VaultRecordByName(fsm.KindKMIPAdapter, fsm.ID{}, "deleted")
	require.ErrorIs(t, err, fsm.ErrNotFound)
	if _, err := view.VaultRecordByName(fsm.KindKMIPAdapter, fsm.ID{}, "kept"); err != nil {
		require.Empty(t, others)
		require.Contains(t, listed(taker.Report.NotTaken), "KMIP adapter kept")
	}

	var states fsm.KeyStates
	var ids []fsm.ID
	for name, id := range l.ids {
		k, err := view.Key(id)
		byAlias, _ := view.KeyByAlias(name)
		if require.Equal(t, k.Revision, byAlias.Revision, name); err == nil {
			ids = append(ids, id)
			states[k.State]++
		}
	}
	require.Equal(t, states, view.Cluster().KeyStates)
	indexed, _, err := view.FindKeys(fsm.KeyQuery{States: []fsm.KeyState{fsm.KeyActive, fsm.KeySuspended, fsm.KeyDestroyed}, MaxReads: 1000}, nil, 100)
	require.ElementsMatch(t, ids, must(indexed, err))

	// A cluster with these records, and with the units of the history, rotates its master key.
	restored, records := newHistory(t), recordsIn(t, state)
	if view.InstanceSettings().Revision != settings {
		require.Contains(t, problems, "policies")
	}
	if _, err := view.KeyRing("newer"); err != nil {
		require.Contains(t, problems, "key rings")
	}
	if records["C"+string(make([]byte, 32))] == "" {
		require.Contains(t, problems, "revocations of certificates")
		require.Empty(t, others)
	}
	l.node.EditStore(func(db *pebble.DB) error { // in place of `tumbler tke apikey-add`
		key := "i" + string(l.spare.ID[:])
		records[key] = recordsOf(db)[key]
		return nil
	})
	restored.load(records)
	restored.rotateMasterKey(fsm.StateComplete)
	restored.APIKey = l.APIKey
	caller := restored.manager()
	for id, ciphertext := range l.ciphertexts {
		if _, err := restored.keys.Unwrap(t.Context(), caller, id, ciphertext, nil); err != nil {
			require.Contains(t, problems, id, err)
			require.Contains(t, fmt.Sprint(taker.Report.NotTaken), id)
			lost = append(lost, id)
		}
	}
	return lost
}

func TestDamageAnywhereInAStoreCostsOnlyWhatTheRescueNames(t *testing.T) {
	level.CI(t)
	t.Parallel()
	l := newLayered(t)
	for _, path := range must(filepath.Glob(filepath.Join(l.store, "*.sst"))) {
		try := func(what string, mayLose int, change func([]byte) []byte) {
			t.Run(filepath.Base(path)+" "+what, func(t *testing.T) {
				saved := rescueWith(t, disk{store: l.store}, func(name string, table []byte) []byte {
					if name == filepath.Base(path) {
						return change(table)
					}
					return table
				})
				require.False(t, mayLose == 0 && saved.Rescue.HasHoles)
				if require.LessOrEqual(t, len(l.check(t, saved)), mayLose); mayLose > 0 {
					require.Subset(t, []string{kms.FormatID(l.ids["root-new"])}, l.check(t, saved, unpack(t, l.backup)))
				}
			})
		}
		layout := must(must(sstable.NewMemReader(must(os.ReadFile(path)), sstable.ReaderOptions{})).Layout())
		for _, b := range layout.Data {
			try(fmt.Sprint("block at ", b.Offset), 25, func(table []byte) []byte { table[b.Offset+b.Length/2] ^= 0xff; return table })
		}
		try("index and footer", 0, func(table []byte) []byte { clear(table[layout.Index[0].Offset:]); return table })
		if len(layout.Data) > 1 {
			try("all", len(l.ciphertexts), func([]byte) []byte { return nil })
		}
	}
}

func TestAFlippedBitInEveryTableCostsNothing(t *testing.T) {
	level.CI(t)
	t.Parallel()
	l := newLayered(t)
	original := l.View()
	defer original.Close()
	for part := range 8 {
		saved := rescueWith(t, disk{store: l.store}, func(_ string, table []byte) []byte { table[len(table)*part/8] ^= 1 << part; return table })
		view := must(unpackRescue(t, saved).View())
		defer view.Close()
		require.Equal(t, must(original.Digest()), must(view.Digest()), saved.Rescue.Problems)
	}
}

// loseRecordOf damages the blocks that have the record of a key.
func loseRecordOf(name string) func(string, []byte) []byte {
	field := append([]byte{1, 0x60 + byte(len(name))}, name...) // in CBOR
	return func(_ string, table []byte) []byte { return bytes.ReplaceAll(table, field, make([]byte, len(field))) }
}

func TestABackupOfAnEarlierMasterKeyAndTheLogCompleteALostRecord(t *testing.T) {
	t.Parallel()
	h := newHistory(t)
	h.create("root-a")
	older, ciphertexts := h.unpackState(), []string{h.wrap("root-a")}
	h.rotateMasterKey(fsm.StateComplete)
	apiKey, _ := h.NewAPIKey(fsm.Grant{Role: "Manager"})
	store, version := h.saveState(), h.rotate("root-a")
	h.MustPropose(&fsm.DeleteAPIKey{ID: apiKey.ID})
	log := []*raft.Log{version, h.lastEntry(), h.create("root-b")}

	state := unpackRescue(t, rescueWith(t, disk{store: store, log: log, committed: log[2]}, loseRecordOf("root-a")))
	require.Equal(t, "b", keysOf(state))
	report := h.take(state, older)
	require.Empty(t, report.NotTaken)
	require.Empty(t, report.Ignored, "the rescue applies the deletion of the API key")
	ciphertexts = append(ciphertexts, h.wrap("root-a"))
	h.load(recordsIn(t, state))
	h.keys = h.node.NewKMS(kms.Config{})
	for _, ciphertext := range ciphertexts {
		must(h.keys.Unwrap(t.Context(), h.manager(), "root-a", ciphertext, nil))
	}
}
