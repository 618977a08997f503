package rescue_test

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/hashicorp/raft"
	"github.com/stretchr/testify/require"

	"tumbler/cluster/storage"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/internal/format/salvage"
	"tumbler/internal/operation/rescue"
	"tumbler/internal/service/kmip"
	"tumbler/kms"
)

// storeWithout saves the state. The tables that have the records with these prefixes are missing.
func (h history) storeWithout(prefixes ...string) (dir string) {
	var all map[string]string
	h.node.EditStore(func(db *pebble.DB) error { all = recordsOf(db); return nil })
	dir, o := h.t.TempDir(), fsm.PebbleOptions(nil)
	o.DisableAutomaticCompactions = true
	db, written := must(pebble.Open(dir, o)), map[string]string{}
	for _, prefix := range prefixes {
		for key, value := range all {
			if strings.HasPrefix(key, prefix) {
				written[key] = value
			}
		}
		if prefix == "q" { // so that the hole also has the place of later results
			written["q\xff\xff\xff\xff\xff\xff\xff\xff"] = ""
		}
		require.NoError(h.t, setRecords(db, written))
	}
	lost := must(filepath.Glob(filepath.Join(dir, "*.sst")))
	require.Len(h.t, lost, len(prefixes))
	maps.Copy(written, all)
	require.NoError(h.t, errors.Join(setRecords(db, written), db.Close()))
	for _, path := range lost {
		require.NoError(h.t, os.Remove(path))
	}
	return dir
}

// diskWith returns a disk with a store, and the committed entries after an index.
func (h history) diskWith(store string, after uint64) disk {
	return disk{store: store, log: h.entriesAfter(after), committed: h.lastEntry()}
}

func (h history) salvage(d disk) *rescue.Unpacked {
	return unpackRescue(h.t, rescueWith(h.t, d, func(_ string, table []byte) []byte { return table }))
}

func idOf(created *raft.Log) fsm.ID { return commandOf(created).(*fsm.CreateKey).Key }

func recordKey(prefix string, id fsm.ID) string { return prefix + string(id[:]) }

func viewOf(t *testing.T, state *rescue.Unpacked) *fsm.View {
	view := must(state.View())
	t.Cleanup(func() { view.Close() })
	return view
}

func TestAMissingTableIsDamage(t *testing.T) {
	t.Parallel()
	dir, _ := disk{store: newHistory(t).storeWithout("i")}.write(t)
	_, err := fsm.Open(fsm.Config{Dir: filepath.Join(dir, "state")})
	require.ErrorIs(t, err, salvage.ErrDamaged)
}

func TestNoHoleUndoesWhatTheLogTakesAway(t *testing.T) {
	t.Parallel()
	h, ctx := newHistory(t), t.Context()
	a, b, c := idOf(h.create("root-a")), idOf(h.create("root-b")), idOf(h.create("root-c"))
	adapters := kmip.New(h.keys)
	must(adapters.CreateAdapter(ctx, h.manager(), kmip.NewAdapter{Name: "disks", RootKey: "root-a"}))
	stolen, _ := h.NewAPIKey(fsm.Grant{Role: "Manager"})
	var caller fsm.APIKeyRecord
	caller, h.APIKey = h.NewAPIKey(fsm.Grant{Role: "Manager"})
	backup := h.saveState()
	h.rotate("root-c") // so no command fits the record in the backup
	h.Submit(order.Rotate, nil)
	start, stores := h.index(), map[string]string{
		"records": h.storeWithout("k", "v"), "caller": h.storeWithout(recordKey("i", caller.ID)),
		"applied index": h.storeWithout("m", "q"), "cluster": h.storeWithout("c"),
	}
	h.rotate("root-c")
	require.NoError(t, errors.Join(adapters.DeleteAdapter(ctx, h.manager(), "disks", false),
		h.keys.Disable(ctx, h.manager(), "root-a"), h.keys.Disable(ctx, h.manager(), "root-c")))
	must(h.keys.Delete(ctx, h.manager(), "root-b", false))
	h.MustPropose(&fsm.DeleteAPIKey{ID: stolen.ID, By: caller.ID.String()})

	for lost, store := range stores {
		state := h.salvage(h.diskWith(store, start))
		report, view := h.take(state, unpack(t, backup)), viewOf(t, state)
		for _, id := range []fsm.ID{a, b, c} {
			require.NotEqual(t, fsm.KeyActive, must(view.Key(id)).State, lost)
		}
		require.EqualValues(t, 3, new(must(view.Key(c))).CurrentVersion().Number, lost)
		require.NotContains(t, fmt.Sprint(report), "tag is not valid", lost)
		require.Empty(t, must(view.VaultRecords(fsm.KindKMIPAdapter, fsm.ID{})), lost)
		require.False(t, slices.ContainsFunc(must(view.APIKeys()), func(k fsm.APIKeyRecord) bool {
			return k.ID == stolen.ID || k.ID == caller.ID && lost == "caller"
		}), lost)
	}
}

func TestNoHoleRevivesARejectedCommand(t *testing.T) {
	t.Parallel()
	h := newHistory(t)
	a, b, c := idOf(h.create("root-a")), idOf(h.create("root-b")), idOf(h.create("root-c"))
	stolen, secret := h.NewAPIKey(fsm.Grant{Role: "Manager"})
	backup, start, other := h.saveState(), h.index(), h.fork()
	stores := []string{h.storeWithout("k"), h.storeWithout(recordKey("k", c))}
	late := []*raft.Log{other.rotate("root-a")}
	other.APIKey = secret
	late = append(late, other.rotate("root-b"), other.create("root-d"))
	require.NoError(t, h.keys.Disable(t.Context(), h.manager(), "root-a"))
	h.MustPropose(&fsm.DeleteAPIKey{ID: stolen.ID})
	log := h.entriesAfter(start)
	for _, entry := range late {
		log = append(log, withCommand(entry, commandOf(entry), start))
		log[len(log)-1].Index = start + uint64(len(log))
	}
	for _, store := range stores {
		state := h.salvage(disk{store: store, log: log, committed: log[len(log)-1]})
		h.take(state, unpack(t, backup))
		require.Equal(t, "abc", keysOf(state))
		for _, id := range []fsm.ID{a, b} {
			require.Len(t, must(viewOf(t, state).Key(id)).Versions, 1)
		}
	}
}

func TestARescueWithHolesReachesTheCutoverInItsLog(t *testing.T) {
	t.Parallel()
	h := newHistory(t)
	a, backup := idOf(h.create("root-a")), h.unpackState()
	h.rotateMasterKey(fsm.StateVerifying)
	start, store := h.index(), h.storeWithout(recordKey("k", a), "b\x00\x00\x00\x00\x00\x00\x00\x01")
	h.AdvanceTo(fsm.StateActivating)
	_, source := disk{store: store, log: h.entriesAfter(start)}.write(t)
	h.AdvanceTo(fsm.StateComplete)
	source.Pattern = h.Rotation().NewPattern
	state := unpackRescue(t, must(rescue.Make(t.Context(), source, t.TempDir())))
	require.Empty(t, h.take(state, backup).NotTaken)
	view := viewOf(t, state)
	require.Equal(t, source.Pattern, view.Cluster().Pattern)
	require.NoError(t, h.node.Unit.Check(must(view.CurrentBlob(must(view.Key(a)).Versions[0].BlobNumber))))
}

func TestTheLogAndTheSnapshotFillHoles(t *testing.T) {
	t.Parallel()
	h := newHistory(t)
	h.create("root-a")
	backup, start := h.saveState(), h.index()
	b, first := idOf(h.create("root-b")), h.wrap("root-b")
	version, second, snapshot := h.rotate("root-b"), h.wrap("root-b"), h.saveState()
	h.create("root-c")
	h.create("root-d")
	withoutRecord := h.storeWithout(recordKey("k", b))
	damagedLog := h.diskWith(withoutRecord, start)
	damagedLog.afterWriting = invert("raft/"+storage.LogFileName, 2*os.Getpagesize())
	for name, d := range map[string]disk{
		"record": h.diskWith(withoutRecord, start), "blobs": h.diskWith(h.storeWithout("b"), start),
		"every trace": h.diskWith(h.storeWithout(recordKey("k", b), "b", "f"), start), "damaged log": damagedLog,
		"snapshot": {store: withoutRecord, snapshot: snapshot, snapshotEnd: version, log: []*raft.Log{h.lastEntry()}},
	} {
		state := h.salvage(d)
		require.Empty(t, h.take(state, unpack(t, backup)).NotTaken, name)
		require.Equal(t, "abcd", keysOf(state), name)
		require.NoError(t, errors.Join(h.unwrapIn(state, "root-b", first), h.unwrapIn(state, "root-b", second)), name)
	}
}

func TestAHoleHidesNoOtherHistory(t *testing.T) {
	t.Parallel()
	h := newHistory(t)
	a, other := recordKey("k", idOf(h.create("root-a"))), h.fork()
	other.create("root-b")
	must(kmip.New(other.keys).CreateAdapter(t.Context(), other.manager(), kmip.NewAdapter{Name: "disks", RootKey: "root-b"}))
	h.create("root-c")
	h.rotate("root-c")
	h.rotate("root-c")
	for _, stores := range [][2]string{{h.saveState(), other.storeWithout(a)}, {h.storeWithout(a), other.saveState()}} {
		got := must(compare(t, rescued(t, disk{store: stores[0]}).file(t, "own"), rescued(t, disk{store: stores[1]}).file(t, "other")))
		require.True(t, got.Diverged)
		require.Subset(t, listed(got.Expected.Taken), []string{"key root-b", "KMIP adapter disks"})
	}
}

func TestALostIndexDoesNotMakeARescueTheNewest(t *testing.T) {
	t.Parallel()
	h := newHistory(t)
	a, store := h.create("root-a"), h.storeWithout("m", "q")
	b, whole := h.create("root-b"), h.saveState()
	c := h.create("root-c")
	holes := rescued(t, disk{store: store, log: []*raft.Log{a, b, withCommand(c, commandOf(c), a.Index)}})
	got := must(compare(t, holes.file(t, "holes"), ordinary(whole).file(t, "whole")))
	require.Equal(t, "whole", got.Restore)
	require.Equal(t, []string{"key root-c"}, listed(got.Expected.Taken))
}

func TestHolesInTheMarksOfALockout(t *testing.T) {
	t.Parallel()
	h := newHistory(t)
	var lost fsm.APIKeyRecord
	for range 70 {
		lost, _ = h.NewAPIKey(fsm.Grant{Role: "Reader"})
	}
	h.Submit(order.Rotate, func(o *order.Order) { o.RetiredKey = order.AfterBreakIn })
	h.AdvanceTo(fsm.StateComplete)
	for _, prefix := range []string{recordKey("X", lost.ID), recordKey("i", lost.ID), "6"} {
		state := h.salvage(disk{store: h.storeWithout(prefix)})
		h.take(state)
		view := viewOf(t, state)
		count := len(must(view.APIKeys()))
		require.Len(t, must(view.Lockout()).APIKeys, count)
		require.Len(t, must(view.AccessPage(fsm.AccessScope{All: true}, fsm.AccessQuery{Kind: fsm.AccessAPIKeys})).Items, count)
	}
}

func TestHolesAfterABreakIn(t *testing.T) {
	t.Parallel()
	h := newHistory(t)
	a := idOf(h.create("root-a"))
	lost, _ := h.NewAPIKey(fsm.Grant{Role: "Manager"})
	h.Submit(order.Rotate, func(o *order.Order) { o.RetiredKey = order.AfterBreakIn })
	h.AdvanceTo(fsm.StateComplete)
	for prefix, isListed := range map[string]bool{"X": true, recordKey("i", lost.ID): false} {
		state := h.salvage(disk{store: h.storeWithout(prefix)})
		h.take(state)
		require.Equal(t, isListed, slices.Contains(must(viewOf(t, state).Lockout()).APIKeys, lost.ID))
	}

	withOldTag := recordsIn(t, h.unpackState())[recordKey("k", a)]
	require.NoError(t, h.keys.ReplaceOwnKeys(t.Context()))
	withoutRecord := h.salvage(disk{store: h.storeWithout(recordKey("k", a))})
	h.node.EditStore(func(db *pebble.DB) error { return db.Set([]byte(recordKey("k", a)), []byte(withOldTag), pebble.NoSync) })
	for _, report := range []rescue.Report{h.take(withoutRecord, h.unpackState()), h.take(h.salvage(disk{store: h.storeWithout("R")}))} {
		require.Contains(t, fmt.Sprint(report.NotTaken), kms.FormatID(a)+": nobody can use it")
	}
}

func TestABackupGivesNoAccessBackWithoutAWarning(t *testing.T) {
	t.Parallel()
	h, ctx := newHistory(t), t.Context()
	a, adapters := idOf(h.create("root-a")), kmip.New(h.keys)
	must(adapters.CreateAdapter(ctx, h.manager(), kmip.NewAdapter{Name: "disks", RootKey: "root-a"}))
	must(adapters.CreateKey(ctx, h.manager(), "disks", "destroyed"))
	object := commandOf(h.lastEntry()).(*fsm.ChangeVaults).Put[0]
	put := func(r fsm.VaultRecord) { h.ApplyUnchecked(&fsm.ChangeVaults{Put: []fsm.VaultRecord{r}}) }
	client := fsm.VaultRecord{ID: fsm.ID{1}, Kind: fsm.KindKMIPCertificate, Vault: object.Vault, Name: "moved", Revision: 1}
	put(client)
	backup := h.unpackState()
	must(adapters.CreateAdapter(ctx, h.manager(), kmip.NewAdapter{Name: "tapes", RootKey: "root-a"}))
	client.Vault = commandOf(h.lastEntry()).(*fsm.ChangeVaults).Put[0].ID
	h.ApplyUnchecked(&fsm.ChangeVaults{Delete: []fsm.RecordRevision{{ID: client.ID, Revision: 1}}})
	put(client)
	object.Revision, object.Name, object.Terms = 2, "destroyed"+object.ID.String(), nil
	put(object)

	state := h.salvage(disk{store: h.storeWithout("v")})
	require.Contains(t, fmt.Sprint(h.take(state, backup).NotTaken), "it was destroyed")
	require.Zero(t, must(viewOf(t, state).KMIPObjects()))
	require.Empty(t, must(viewOf(t, state).VaultRecords(fsm.KindKMIPCertificate, object.Vault)))
	require.Contains(t, fmt.Sprint(h.take(h.salvage(disk{store: h.storeWithout("v", "l")}), backup).Warnings), "is BACK")

	require.NoError(t, h.keys.Disable(ctx, h.manager(), "root-a"))
	state = h.salvage(disk{store: h.storeWithout(recordKey("k", a))})
	h.rotateMasterKey(fsm.StateComplete) // now the unit can make no tag for that state
	require.Contains(t, fmt.Sprint(h.take(state, backup).Warnings), "ACTIVE again")
}
