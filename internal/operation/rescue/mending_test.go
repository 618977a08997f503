package rescue_test

import (
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/hashicorp/raft"
	"github.com/stretchr/testify/require"

	"tumbler/cluster/storage"
	"tumbler/fsm"
	"tumbler/internal/operation/rescue"
	"tumbler/internal/service/kmip"
)

// newObject creates the key root-a, a KMIP adapter and an object, and returns the object's record.
func (h history) newObject() fsm.VaultRecord {
	h.create("root-a")
	adapters := kmip.New(h.keys)
	must(adapters.CreateAdapter(h.t.Context(), h.manager(), kmip.NewAdapter{Name: "disks", RootKey: "root-a"}))
	must(adapters.CreateKey(h.t.Context(), h.manager(), "disks", "object"))
	return commandOf(h.lastEntry()).(*fsm.ChangeVaults).Put[0]
}

func putAs(r fsm.VaultRecord, revision uint64) *fsm.ChangeVaults {
	r.Revision = revision
	return &fsm.ChangeVaults{Put: []fsm.VaultRecord{r}}
}

func TestABackupOfAnotherTermReplacesNoRecord(t *testing.T) {
	t.Parallel()
	h := newHistory(t)
	object := h.newObject()
	other, mark := h.fork(), binary.BigEndian.AppendUint64([]byte("mterm"), h.index()+1)
	other.ApplyUnchecked(putAs(object, 2))
	h.create("root-b")
	h.node.EditStore(func(db *pebble.DB) error { return db.Set(mark, []byte("\xa1\x03\x41x"), pebble.NoSync) })
	for lost, isProven := range map[string]bool{"i": true, "mterm": false} {
		state, backup := h.salvage(disk{store: h.storeWithout("q", lost)}), other.unpackState()
		h.take(state, backup)
		_, diverges, err := viewOf(t, state).CompareRequests(viewOf(t, backup))
		require.Equal(t, isProven, must(diverges, err), lost)
		require.EqualValues(t, 1, must(viewOf(t, state).VaultRecord(object.ID)).Revision, lost)
	}
}

func TestABackupBetweenTheStoreAndTheEndOfTheLogFillsHoles(t *testing.T) {
	t.Parallel()
	h := newHistory(t)
	object := h.newObject()
	h.node.EditStore(func(db *pebble.DB) error { // so that the hole has the place of every new key
		purged := []byte{0xa0}
		return errors.Join(db.Set([]byte("k"), purged, pebble.NoSync), db.Set([]byte("k\xff\xff\xff"), purged, pebble.NoSync))
	})
	start, store := h.index(), h.storeWithout("c", "v", "l", "k")
	h.node.EditStore(func(db *pebble.DB) error {
		return errors.Join(db.Delete([]byte("k"), pebble.NoSync), db.Delete([]byte("k\xff\xff\xff"), pebble.NoSync))
	})
	b, backup := idOf(h.create("root-b")), h.unpackState()
	h.create("root-c")
	state := h.salvage(h.diskWith(store, start))
	require.Empty(t, h.take(state, backup).NotTaken)
	require.Equal(t, object.Body, must(viewOf(t, state).VaultRecord(object.ID)).Body)
	require.Equal(t, fsm.KeyActive, must(viewOf(t, state).Key(b)).State)
}

func TestARescueWithHolesReachesOnlyToALostEntry(t *testing.T) {
	t.Parallel()
	h := newHistory(t)
	store := h.storeWithout(recordKey("k", idOf(h.create("root-a"))))
	b, whole, c := h.create("root-b"), h.saveState(), h.create("root-c")
	for _, log := range [][]*raft.Log{{damaged(b), c}, {c}} {
		holes := rescued(t, disk{store: store, log: log, committed: c}).file(t, "holes")
		got := must(compare(t, holes, ordinary(whole).file(t, "whole")))
		require.Equal(t, "whole", got.Restore)
		require.Contains(t, listed(got.Expected.Taken), "key root-c")
		require.Contains(t, fmt.Sprint(must(compare(t, holes)).Expected.Warnings), fmt.Sprintf("log (entry %d)", b.Index))
	}
}

func TestASnapshotHelpsADamagedStoreAndTheRescueSaysSo(t *testing.T) {
	t.Parallel()
	h := newHistory(t)
	object, snapshot, end := h.newObject(), h.saveState(), h.lastEntry()
	h.create("root-b")
	log := []*raft.Log{h.create("root-c")}
	d := disk{store: h.storeWithout(recordKey("v", object.ID)), snapshot: snapshot, snapshotEnd: end, log: log}
	require.Contains(t, fmt.Sprint(h.take(h.salvage(d)).Warnings), "may be BACK")

	_, source := d.write(t)
	source.BeforeSalvage = func() error { return errors.New("no space") }
	saved, err := rescue.Make(t.Context(), source, t.TempDir())
	require.NoError(t, err)
	require.Contains(t, fmt.Sprint(saved.Rescue.Problems), "no space")
}

func TestADamagedLogSuppliesTheLastAcceptedCopyOfARecord(t *testing.T) {
	t.Parallel()
	h := newHistory(t)
	object, backup, start := h.newObject(), h.unpackState(), h.index()
	h.ApplyUnchecked(putAs(object, 2))
	h.ApplyUnchecked(putAs(object, 3))
	d := h.diskWith(h.storeWithout(recordKey("v", object.ID)), start)
	d.afterWriting = invert("raft/"+storage.LogFileName, 2*os.Getpagesize())
	d.setAside = []*raft.Log{withCommand(h.lastEntry(), putAs(object, 4), start)}
	state := h.salvage(d)
	h.take(state, backup)
	require.EqualValues(t, 3, must(viewOf(t, state).VaultRecord(object.ID)).Revision)
}

func TestACommandThatLostARaceRemovesNoRecord(t *testing.T) {
	t.Parallel()
	h := newHistory(t)
	object := h.newObject()
	apiKey, _ := h.NewAPIKey(fsm.Grant{Role: "Manager"})
	issuer := fsm.SignInRecord{Name: "ci", Serial: fsm.ID{1}, Issuer: &fsm.Issuer{}}
	h.ApplyUnchecked(&fsm.PutSignIn{Record: issuer})
	h.ApplyUnchecked(&fsm.PutSignIn{Record: fsm.SignInRecord{Name: "job", Serial: fsm.ID{2}, Rule: &fsm.SignInRule{Issuer: "ci", APIKey: apiKey.ID}}})
	adapter := func(id byte) fsm.Command {
		return putAs(fsm.VaultRecord{ID: fsm.ID{id}, Kind: fsm.KindKMIPAdapter, Name: "tapes", RootKey: object.RootKey}, 1)
	}
	d := disk{store: h.storeWithout("c")}
	for i, c := range []fsm.Command{
		&fsm.DeleteSignIn{ID: issuer.ID(), Serial: issuer.Serial}, adapter(2), adapter(1), putAs(object, 2),
		&fsm.ChangeVaults{Delete: []fsm.RecordRevision{{ID: fsm.ID{2}, Revision: 1}, {ID: object.ID, Revision: 1}}},
	} {
		d.committed = withCommand(h.lastEntry(), c, h.index())
		d.committed.Index += uint64(i + 1)
		d.log = append(d.log, d.committed)
	}
	state := h.salvage(d)
	h.take(state)
	require.Len(t, must(viewOf(t, state).SignInRules()), 1)
	require.Equal(t, fsm.ID{2}, must(viewOf(t, state).VaultRecordByName(fsm.KindKMIPAdapter, fsm.ID{}, "tapes")))
}
