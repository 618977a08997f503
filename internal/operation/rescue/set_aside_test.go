package rescue_test

import (
	"path/filepath"
	"testing"

	"github.com/hashicorp/raft"
	"github.com/stretchr/testify/require"

	"tumbler/cluster/storage"
	"tumbler/fsm"
	"tumbler/internal/operation/rescue"
)

func TestKeysThatWereSetAsideNameTheirMasterKey(t *testing.T) {
	t.Parallel()
	h := newHistory(t)
	repeated, other := h.create("root-a"), h.fork()
	key, version := other.create("root-b"), other.rotate("root-a")
	h.rotateMasterKey(fsm.StateComplete)
	r := h.Rotation()
	record := func(at fsm.Time) fsm.Command {
		return &fsm.ChangeVaults{At: at, Put: []fsm.VaultRecord{{ID: fsm.ID{1}, Kind: fsm.KindKMIPObject, Revision: 1}}}
	}
	inRewrap := commandOf(key).(*fsm.CreateKey)
	inRewrap.Material.Blobs = append(inRewrap.Material.Blobs, fsm.PatternBlob{Pattern: r.NewPattern, Blob: []byte{1}})
	view := h.View()
	defer view.Close()
	type needs = map[fsm.Pattern]int
	expect := func(want needs, entries ...*raft.Log) {
		t.Helper()
		dir := t.TempDir()
		require.NoError(t, storage.WriteCommands(filepath.Join(dir, storage.SetAsideDir), entries))
		require.Equal(t, want, must(rescue.SetAsideNeeds(dir, view)))
	}
	expect(needs{}, repeated, damaged(key))
	expect(needs{r.OldPattern: 2}, key, version)
	expect(needs{r.OldPattern: 1, r.NewPattern: 1}, withCommand(key, inRewrap, 1))
	expect(needs{r.OldPattern: 1}, withCommand(key, record(r.CutoverAt-1), 1))
	expect(needs{r.NewPattern: 1}, withCommand(key, record(r.CutoverAt+1), 1))
	expect(needs{{}: 1}, withCommand(key, record(0), 1)) // from the comparison with a snapshot
}
