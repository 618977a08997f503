package fsm

import (
	"path/filepath"
	"testing"

	"github.com/hashicorp/raft"
	"github.com/stretchr/testify/require"

	"tumbler/tests/fixtures/level"
)

// versionsInBody implements VersionsOf for bodies with a byte for each version.
func versionsInBody(r *VaultRecord) (created []Time) {
	for _, b := range r.Body {
		created = append(created, Time(b))
	}
	return created
}

// TestASnapshotIsComparedWithTheState: the second replica misses a command or not, and goes on for
// a short or a long time. The first one then gets its snapshot.
func TestASnapshotIsComparedWithTheState(t *testing.T) {
	level.CI(t)
	vault := VaultRecord{ID: ID{9}, Kind: KindVault, Name: "vault", Revision: 1}
	managed := func(id byte, revision uint64, versions ...byte) Command {
		return &ChangeVaults{At: 1, Put: []VaultRecord{
			{ID: ID{id}, Kind: KindManagedKey, Vault: vault.ID, Name: string('a' + id), Revision: revision, Body: versions},
		}}
	}
	object := &ChangeVaults{At: 1}
	for name, c := range map[string]struct {
		missed   Command // nil: the snapshot has the same history
		later    int
		want     error
		setAside int
	}{
		"the same history":          {later: 3},
		"the same history, long":    {later: maxResults + 300},
		"a recent command":          {missed: managed(3, 1, 1), later: 3, want: ErrOtherHistory},
		"an old version":            {missed: managed(2, 2, 1, 2), later: maxResults + 300, want: ErrOtherHistory},
		"an old key may be deleted": {missed: managed(3, 1, 1), later: maxResults + 300, setAside: 1},
		"an old KMIP object":        {missed: object, later: maxResults + 300, setAside: 1},
	} {
		t.Run(name, func(t *testing.T) {
			w := newInitializedCluster(t, 1)
			w.mustPropose(&ChangeVaults{At: 1, Put: []VaultRecord{vault}, Keys: []*CreateKey{
				{Key: vault.ID, Class: ClassSystem, Material: w.material(vault.ID), At: 1},
			}})
			w.mustPropose(managed(2, 1, 1))
			object.Put = []VaultRecord{w.newAdapter()}
			entry := func(command Command) *raft.Log {
				w.index++
				return &raft.Log{Index: w.index, Term: 1, Data: must(Encode(command, NewRequestID(w.index-1)))}
			}
			if c.missed != nil {
				must(DecodeResult(w.store.Apply(entry(c.missed)).([]byte)))
			}
			var later []*raft.Log
			for range c.later {
				later = append(later, entry(&DismissNotifications{}))
			}
			w.other.ApplyBatch(later)
			w.damaged = true
			snapshot := filepath.Join(t.TempDir(), "snapshot")
			require.NoError(t, w.other.Flush())
			require.NoError(t, w.other.Checkpoint(snapshot))
			lacking, err := w.store.CompareSnapshot(snapshot, w.index, later[:1], versionsInBody)
			require.ErrorIs(t, err, c.want)
			require.Len(t, lacking, c.setAside)
			for _, e := range lacking {
				command, _, err := Decode(e.Data)
				require.NoError(t, err)
				require.Equal(t, ID{3}, KeysIn(command)[0].ID)
			}
		})
	}
}

func TestEachLackingKeyIsFound(t *testing.T) {
	w := newInitializedCluster(t, 0)
	ids := []ID{{0, 1}, {7}, {0xff, 0xff}}
	for _, id := range ids {
		w.mustPropose(&CreateKey{Key: id, Class: ClassKMS, Material: w.material(id), At: 1})
	}
	for _, id := range ids {
		without := w.store.db.NewIndexedBatch()
		require.NoError(t, without.Delete(dbKey(prefixKey, id[:]), nil))
		require.NoError(t, checkHasKeys(w.store.db, without))
		require.ErrorContains(t, checkHasKeys(without, w.store.db), "lacks key "+id.String())
		require.NoError(t, without.Close())
	}
}
