package rescue_test

import (
	"context"
	"crypto/sha256"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
	"github.com/stretchr/testify/require"

	"tumbler/cluster/storage"
	"tumbler/fsm"
	"tumbler/internal/operation/rescue"
)

// disk describes the files of a stopped node. Each part may be missing.
type disk struct {
	store        string // see history.saveState
	snapshot     string
	snapshotEnd  *raft.Log // the last entry that the snapshot has
	log          []*raft.Log
	committed    *raft.Log // what the node has noted
	setAside     []*raft.Log
	afterWriting func(t *testing.T, dir string)
}

// write writes the files to a new directory.
func (d disk) write(t *testing.T) (dir string, source rescue.Source) {
	dir = t.TempDir()
	raftDir, stateDir := filepath.Join(dir, "raft"), filepath.Join(dir, "state")
	if d.store != "" {
		copyDir(t, d.store, filepath.Join(stateDir, fsm.FirstSubdir))
		require.NoError(t, os.WriteFile(filepath.Join(stateDir, "CURRENT"), []byte(fsm.FirstSubdir+"\n"), 0o600))
	}
	require.NoError(t, os.Mkdir(raftDir, 0o700))
	log := must(storage.OpenLog(raftDir, hclog.NewNullLogger()))
	if d.log != nil {
		require.NoError(t, log.StoreLogs(d.log))
	}
	if d.committed != nil {
		require.NoError(t, log.NoteCommitted(d.committed))
	}
	require.NoError(t, log.Close())
	require.NoError(t, storage.WriteCommands(filepath.Join(raftDir, storage.SetAsideDir), d.setAside))
	snapshots := must(storage.OpenSnapshots(raftDir, func() string { return "" }, hclog.NewNullLogger()))
	if d.snapshot != "" {
		members := raft.Configuration{Servers: []raft.Server{{ID: "1", Address: "127.0.0.1:1"}}}
		sink := must(snapshots.Create(1, d.snapshotEnd.Index, d.snapshotEnd.Term, members, 1, nil))
		copyDir(t, d.snapshot, filepath.Join(dir, "checkpoint"))
		require.NoError(t, sink.(interface{ AdoptDir(string) error }).AdoptDir(filepath.Join(dir, "checkpoint")))
		require.NoError(t, sink.Close())
	}
	if d.afterWriting != nil {
		d.afterWriting(t, dir)
	}
	return dir, rescue.Source{RaftDir: raftDir, CopyStore: rescue.CopyStoreOf(stateDir), FeatureLevel: fsm.FeatureLevel}
}

// invert returns a function that inverts the first bytes of the files that match a pattern.
func invert(pattern string, count int) func(*testing.T, string) {
	return func(t *testing.T, dir string) {
		paths := must(filepath.Glob(filepath.Join(dir, pattern)))
		require.NotEmpty(t, paths)
		for _, path := range paths {
			content := must(os.ReadFile(path))
			for i := range count {
				content[i] ^= 0xff
			}
			require.NoError(t, os.WriteFile(path, content, 0o600))
		}
	}
}

// describeFiles returns the name, time and digest of everything in a directory.
func describeFiles(t *testing.T, dir string) (files []string) {
	require.NoError(t, filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		content, _ := os.ReadFile(path) // a directory has none
		files = append(files, fmt.Sprintf("%s %v %x", path, must(entry.Info()).ModTime(), sha256.Sum256(content)))
		return err
	}))
	return files
}

func TestARescueAppliesWhatIsCommittedAndKeepsTheRest(t *testing.T) {
	t.Parallel()
	h := newHistory(t)
	a, withA := h.create("root-a"), h.saveState()
	b, withB := h.create("root-b"), h.saveState()
	c, d := h.create("root-c"), h.create("root-d")
	type log = []*raft.Log
	all := log{a, b, c, d}
	atOnce := log{a, b, withCommand(c, commandOf(c), a.Index), withCommand(d, commandOf(d), a.Index)}
	laterB, laterD := *b, *d
	laterB.Term, laterD.Term = 2, 2
	removeLog := func(t *testing.T, dir string) {
		require.NoError(t, os.Remove(filepath.Join(dir, "raft", storage.LogFileName)))
	}

	for name, test := range map[string]struct {
		disk
		want    string // the keys in the state, in the commands, and in what was set aside
		problem string
		isWhole bool // no earlier key can be missing, so the rescue says when the last entry was written
	}{
		"the node has noted the last entry":          {disk{store: withA, log: all, committed: d}, "abcd,,", "", true},
		"a command shows what its proposer had":      {disk{store: withA, log: all}, "abc,d,", "", true},
		"commands were proposed at the same time":    {disk{store: withA, log: atOnce}, "a,bcd,", "", true},
		"the note is about an entry of a later term": {disk{store: withA, log: all, committed: &laterD}, "abc,d,", "", true},
		"a leader has replaced commands":             {disk{store: withB, log: log{a, b}, setAside: log{c, d}}, "ab,,cd", "", true},
		"the snapshot is newer than the store":       {disk{store: withA, snapshot: withB, snapshotEnd: b, log: log{c, d}}, "abc,d,", "", true},
		"a snapshot has replaced the log":            {disk{store: withA, snapshot: withB, snapshotEnd: &laterB, log: all}, "ab,,", "", false},

		"the store is damaged": {
			disk{store: withB, snapshot: withA, snapshotEnd: a, log: all, committed: d, afterWriting: invert("state/*/*.sst", 1)}, "abcd,,", "store", true,
		},
		"the snapshot is damaged": {
			disk{store: withA, snapshot: withB, snapshotEnd: b, log: all, committed: d, afterWriting: invert("raft/snapshots/*/checkpoint/*.sst", 1)}, "abcd,,", "snapshot", true,
		},
		"an unconfirmed entry is damaged": {disk{store: withA, log: log{a, b, c, damaged(d)}, committed: c}, "abc,,", fmt.Sprint("entry ", d.Index), false},
		"only the log is left":            {disk{log: log{b, c, d}, committed: d}, ",bcd,", "entries 1 to", false},
		"the log begins too late":         {disk{store: withA, log: log{c, d}, committed: d}, "a,cd,", "are missing", false},
		"the log ends too early":          {disk{store: withA, log: log{a, b, c}, committed: d}, "ab,c,", "the log ends at", false},
		"an entry is damaged":             {disk{store: withA, log: log{a, b, damaged(c), d}, committed: d}, "ab,d,", fmt.Sprint("entry ", c.Index), false},
		"Bolt cannot open the log":        {disk{store: withA, log: all, afterWriting: invert("raft/"+storage.LogFileName, 2*os.Getpagesize())}, "a,bcd,", storage.LogFileName, false},
		"the file of the log is gone":     {disk{store: withB, setAside: log{c}, afterWriting: removeLog}, "ab,,c", storage.LogFileName, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			dir, source := test.write(t)
			before := describeFiles(t, dir)
			saved := must(rescue.Make(t.Context(), source, t.TempDir()))
			require.Equal(t, before, describeFiles(t, dir), "a rescue only reads")

			state, r := unpack(t, saved.Dir), saved.Rescue
			require.Equal(t, test.want, keysOf(state)+","+keysIn(state.Commands)+","+keysIn(state.SetAside), r.Problems)
			require.Equal(t, []any{len(state.Commands), len(state.SetAside), keysOf(state) == ""}, []any{r.Unconfirmed, r.SetAside, r.NoState})
			require.Equal(t, test.isWhole, r.LastEntryAt == appendedAt.Unix())
			require.Equal(t, test.problem == "" || strings.HasPrefix(test.want, "abc"), saved.IsComplete)
			problems := strings.ReplaceAll(strings.Join(r.Problems, "\n"), dir, "")
			require.Equal(t, test.problem == "", problems == "", problems)
			require.Contains(t, problems, test.problem)
		})
	}
}

func TestTheMasterKeyOfTheUnitShowsThatACutoverIsCommitted(t *testing.T) {
	t.Parallel()
	h := newHistory(t)
	h.create("root-a")
	old := h.node.Unit.Status().Registers.CurrentPattern
	h.rotateMasterKey(fsm.StateVerifying)
	index, store := h.index(), h.saveState()
	h.AdvanceTo(fsm.StateActivating)
	_, source := disk{store: store, log: h.entriesAfter(index)}.write(t)

	for inUnit, want := range map[fsm.Pattern]fsm.Pattern{{}: old, old: old, h.Rotation().NewPattern: h.Rotation().NewPattern} {
		source.Pattern = inUnit
		_, state, err := fsm.InspectCheckpoint(must(rescue.Make(t.Context(), source, t.TempDir())).Dir, hclog.NewNullLogger())
		require.NoError(t, err)
		require.Equal(t, want, state.Pattern, "with %v in the unit", inUnit)
	}
}

// Without these errors the caller would get a rescue without the store, and think that it is lost.
func TestAStoreThatIsNotDamagedIsNeverLeftOut(t *testing.T) {
	t.Parallel()
	h := newHistory(t)
	h.create("root-a")
	_, source := disk{store: h.saveState()}.write(t)
	cancelled, cancel := context.WithCancel(t.Context())
	cancel()
	_, err := rescue.Make(cancelled, source, t.TempDir())
	require.ErrorIs(t, err, context.Canceled)

	source.FeatureLevel--
	_, err = rescue.Make(t.Context(), source, t.TempDir())
	require.ErrorIs(t, err, fsm.ErrNewerCluster)
}
