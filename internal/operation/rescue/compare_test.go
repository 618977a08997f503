package rescue_test

import (
	"bytes"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
	"github.com/stretchr/testify/require"

	"tumbler/backup"
	"tumbler/cluster/storage"
	"tumbler/fsm"
	"tumbler/internal/operation/rescue"
)

// content is what a backup has. The manifest calls the master key of every state "current".
type content struct {
	state    string
	manifest backup.Manifest
}

// ordinary returns the content of a backup that is no rescue.
func ordinary(state string) content {
	index, _, err := fsm.InspectCheckpoint(state, hclog.NewNullLogger())
	return content{state, backup.Manifest{Cluster: "one", Incarnation: 1, Index: max(must(index, err), 1), Patterns: []string{"current"}}}
}

func rescued(t *testing.T, d disk) content {
	_, source := d.write(t)
	saved := must(rescue.Make(t.Context(), source, t.TempDir()))
	c := ordinary(saved.Dir)
	c.manifest.Rescue = &saved.Rescue
	return c
}

func (c content) withUnit(number uint32, role, pattern string, retired ...string) content {
	c.manifest.Unit = &backup.Unit{Number: number, Role: role, Pattern: pattern, Retired: retired, File: backup.Part{Size: 1}}
	return c
}

func (c content) file(t *testing.T, name string) rescue.File {
	stream, size, err := storage.PackSnapshot(c.state)
	require.NoError(t, err)
	defer stream.Close()
	var file bytes.Buffer
	var unit []byte
	if c.manifest.State.Size = size; c.manifest.Unit != nil {
		unit = []byte{1}
	}
	must(backup.Write(&file, c.manifest, func(w io.Writer) error {
		_, err := io.Copy(w, stream)
		return err
	}, unit))
	path := filepath.Join(t.TempDir(), name)
	require.NoError(t, os.WriteFile(path, file.Bytes(), 0o600))
	return rescue.File{Name: name, Path: path}
}

func compare(t *testing.T, files ...rescue.File) (rescue.Comparison, error) {
	return rescue.Compare(t.Context(), files, t.TempDir(), fsm.FeatureLevel)
}

func TestCompareChoosesTheRestoreThatLosesLeast(t *testing.T) {
	t.Parallel()
	h := newHistory(t)
	a, withA, other := h.create("root-a"), h.saveState(), h.fork()
	b, withB := h.create("root-b"), h.saveState()
	c, d := h.create("root-c"), h.create("root-d")
	instead := other.create("instead")
	instead.Term = 2
	type log = []*raft.Log
	old := ordinary(withA).file(t, "old")
	withC := rescued(t, disk{store: withB, log: log{b, c}, committed: c}).file(t, "with c")
	longLog := rescued(t, disk{store: withB, log: log{b, withCommand(c, commandOf(c), b.Index), withCommand(d, commandOf(d), b.Index)}}).file(t, "long log")
	noState := rescued(t, disk{log: log{b}}).file(t, "no state")
	otherHistory := rescued(t, disk{store: other.saveState(), log: log{instead}}).file(t, "other history")
	setBack := rescued(t, disk{store: withA, log: log{a, {Index: b.Index, Term: 2, Type: raft.LogNoop}}}).file(t, "set back")

	for name, test := range map[string]struct {
		files                    []rescue.File
		restore, keysFrom, taken string
		diverged                 bool
	}{
		"an older backup adds nothing":                  {[]rescue.File{old, withC}, "with c", "", "", false},
		"a longer log with less committed adds keys":    {[]rescue.File{longLog, withC}, "with c", "long log", "key root-d", false},
		"a rescue without a state adds keys":            {[]rescue.File{noState, old}, "old", "no state", "key root-b", false},
		"of two histories the later term wins":          {[]rescue.File{longLog, otherHistory}, "other history", "long log", "key root-b,key root-c,key root-d", true},
		"a later term lacks entries that are committed": {[]rescue.File{withC, setBack}, "set back", "with c", "key root-b,key root-c", true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			got := must(compare(t, test.files...))
			require.Equal(t, test.diverged, got.Diverged, got.Reasons)
			require.Equal(t, test.restore, got.Restore)
			require.Equal(t, test.keysFrom, strings.Join(got.KeysFrom, ","))
			require.Equal(t, test.taken, strings.Join(slices.Sorted(slices.Values(listed(got.Expected.Taken))), ","))
		})
	}

	_, err := compare(t, noState)
	require.ErrorContains(t, err, "add your newest backup")
}

func TestCompareChoosesTheUnitThatHasTheMasterKey(t *testing.T) {
	t.Parallel()
	h := newHistory(t)
	a, withA := h.create("root-a"), h.saveState()
	h.create("root-b")
	newest, older, olderRescue := ordinary(h.saveState()), ordinary(withA), rescued(t, disk{store: withA, log: []*raft.Log{a}})
	own := newest.withUnit(1, "operational", "current")
	for name, c := range map[string]struct {
		newest, older content
		want          []any // the file with the unit, its number, and the own unit that would do too
	}{
		"a recovery unit is better":        {own, older.withUnit(2, "recovery", "current"), []any{"older", 2, 1}},
		"a current key is better":          {own, older.withUnit(2, "recovery", "later", "current"), []any{"", 1, 0}},
		"a retired key will do":            {newest, older.withUnit(2, "recovery", "later", "current"), []any{"older", 2, 0}},
		"a rescue may have it as next key": {newest, olderRescue.withUnit(2, "recovery", "earlier"), []any{"older", 2, 0}},
		"no unit has it":                   {newest, older.withUnit(2, "recovery", "earlier"), []any{"", 0, 0}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			got := must(compare(t, c.older.file(t, "older"), c.newest.file(t, "newest")))
			require.Equal(t, "newest", got.Restore)
			require.Equal(t, c.want, []any{got.UnitFile, int(got.Unit), int(got.OwnUnit)})
		})
	}
}

func TestCompareRefusesAForeignOrDamagedBackup(t *testing.T) {
	t.Parallel()
	own := ordinary(newHistory(t).saveState())
	foreign, restored := own, own
	foreign.manifest.Cluster, restored.manifest.Incarnation = "another", 2
	for _, other := range []content{foreign, restored} {
		_, err := compare(t, own.file(t, "own"), other.file(t, "other"))
		require.ErrorContains(t, err, "give backups of one incarnation")
	}

	file := own.withUnit(1, "recovery", "current").file(t, "damaged")
	written := must(os.ReadFile(file.Path))
	written[bytes.LastIndex(written, []byte(`{"format"`))-1] ^= 1 // in the unit's file, which Compare does not need
	require.NoError(t, os.WriteFile(file.Path, written, 0o600))
	_, err := compare(t, file)
	require.ErrorIs(t, err, backup.ErrDamaged)
}
