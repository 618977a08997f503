package rescue_test

import (
	"context"
	"path/filepath"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/hashicorp/raft"
	"github.com/stretchr/testify/require"

	"tumbler/cluster/storage"
	"tumbler/fsm"
	"tumbler/internal/operation/rescue"
	"tumbler/internal/service/kmip"
	"tumbler/kms"
	"tumbler/tests/testcluster"
)

func (h history) unpackState() *rescue.Unpacked { return unpack(h.t, h.saveState()) }

// take adds key material to a state, with the crypto unit of the history.
func (h history) take(own *rescue.Unpacked, others ...*rescue.Unpacked) rescue.Report {
	taker := rescue.Taker{Unit: h.node.Unit}
	require.NoError(h.t, taker.TakeAll(own, others))
	return taker.Report
}

// wrap returns a ciphertext of the current version of a key.
func (h history) wrap(name string) string {
	return must(h.keys.Wrap(h.t.Context(), h.manager(), name, nil, nil)).Ciphertext
}

// reader lets a kms.Service read a state.
type reader struct{ *rescue.Unpacked }

func (r reader) Read(context.Context) (*fsm.View, error) { return r.View() }
func (r reader) LocalView() (*fsm.View, error)           { return r.View() }

// unwrapIn decrypts a ciphertext with a key in a state. That also checks the key's record.
func (h history) unwrapIn(state *rescue.Unpacked, key, ciphertext string) error {
	h.keys = h.node.NewKMS(kms.Config{Reader: reader{state}})
	_, err := h.keys.Unwrap(h.t.Context(), h.manager(), key, ciphertext, nil)
	return err
}

func TestARestoreTakesKeysAndVersionsAndOnlyListsOtherChanges(t *testing.T) {
	t.Parallel()
	h := newHistory(t)
	a := h.create("root-a")
	state := h.unpackState()
	b, c, version := h.create("root-b"), h.create("root-c"), h.rotate("root-a")
	ciphertexts := map[string]string{"root-a": h.wrap("root-a"), "root-b": h.wrap("root-b"), "root-c": h.wrap("root-c")}
	deleted := must(h.keys.Delete(t.Context(), h.manager(), "root-b", false))
	group := withCommand(c, &fsm.Group{Commands: []fsm.GroupedCommand{{Command: commandOf(c)}, {Command: commandOf(h.lastEntry())}}}, 0)
	repeated := withCommand(b, commandOf(b), 0)
	state.Commands, state.SetAside = []*raft.Log{a, b, group, version}, []*raft.Log{group, repeated}

	report := h.take(state)
	require.Equal(t, []string{"key root-b", "key root-c", "version"}, listed(report.Taken))
	require.Empty(t, report.NotTaken)
	require.Equal(t, []rescue.Change{{Index: group.Index, Kind: "DeleteKey", ID: deleted.ID}}, report.Ignored)
	for key, ciphertext := range ciphertexts {
		require.NoError(t, h.unwrapIn(state, key, ciphertext), key)
	}
}

func TestARestoreTakesNothingThatWasChangedOrThatItCannotDecrypt(t *testing.T) {
	t.Parallel()
	h := newHistory(t)
	h.create("root-a")
	state, later := h.unpackState(), h.fork()
	b, c, versionOfA, versionOfC := h.create("root-b"), h.create("root-c"), h.rotate("root-a"), h.rotate("root-c")
	renamed, swapped, flipped := commandOf(b).(*fsm.CreateKey), commandOf(versionOfA).(*fsm.AddKeyVersion), commandOf(versionOfA).(*fsm.AddKeyVersion)
	renamed.Metadata.Name = "changed"
	swapped.Material = commandOf(versionOfC).(*fsm.AddKeyVersion).Material
	blob := flipped.Material.Blobs[0].Blob
	blob[len(blob)-1] ^= 1
	later.rotateMasterKey(fsm.StateComplete)
	state.Commands = []*raft.Log{
		withCommand(b, renamed, 0), damaged(c), versionOfC, withCommand(versionOfA, swapped, 0), withCommand(versionOfA, flipped, 0), later.create("root-d"),
	}

	report := h.take(state)
	require.Empty(t, report.Taken)
	require.Equal(t, []string{"key changed", "command", "version", "version", "version", "key root-d"}, listed(report.NotTaken))
	for i, reason := range map[int]string{0: "not authentic", 2: "its key is missing", 5: "restore a backup of that master key"} {
		require.Contains(t, report.NotTaken[i].String(), reason)
	}
	require.Equal(t, "a", keysOf(state))
}

func TestOfTwoVersionsWithOneNumberTheLikelierOneWins(t *testing.T) {
	t.Parallel()
	h := newHistory(t)
	h.create("root-a")
	before, other := h.saveState(), h.fork()
	winner, loser := h.rotate("root-a"), other.rotate("root-a")
	for name, arrange := range map[string]func(own *rescue.Unpacked) *rescue.Unpacked{
		"a state before a log": func(own *rescue.Unpacked) *rescue.Unpacked {
			own.Commands = []*raft.Log{loser}
			return h.unpackState()
		},
		"a log before what was set aside": func(own *rescue.Unpacked) *rescue.Unpacked {
			own.SetAside = []*raft.Log{loser}
			return &rescue.Unpacked{Store: unpack(t, before).Store, Commands: []*raft.Log{winner}}
		},
	} {
		own := unpack(t, before)
		report := h.take(own, arrange(own))
		require.Len(t, report.NotTaken, 1, name)
		require.Contains(t, report.NotTaken[0].Reason, "other material as version 2", name)
		require.NoError(t, h.unwrapIn(own, "root-a", h.wrap("root-a")), name)
	}
}

func TestAKeyOfAnotherHistoryGetsANewTagAndMayLoseItsAlias(t *testing.T) {
	t.Parallel()
	h, other := newHistory(t), newHistory(t) // each makes its own key for the tags of records
	h.create("root-a")
	start := other.index()
	id := kms.FormatID(commandOf(other.create("root-a")).(*fsm.CreateKey).Key)
	ownState := h.saveState()

	fromState, fromLog := unpack(t, ownState), unpack(t, ownState)
	fromLog.Commands = other.entriesAfter(start)
	for state, report := range map[*rescue.Unpacked]rescue.Report{fromState: h.take(fromState, other.unpackState()), fromLog: h.take(fromLog)} {
		require.Equal(t, []string{"key root-a"}, listed(report.Taken))
		require.Contains(t, report.Taken[0].Reason, `another key has its alias "root-a"`)
		require.NoError(t, h.unwrapIn(state, id, other.wrap("root-a")))
		require.NoError(t, h.unwrapIn(state, "root-a", h.wrap("root-a")))
	}
}

func TestARestoreKeepsTrimmedVersionsForAnother30Days(t *testing.T) {
	t.Parallel()
	const day = 24 * time.Hour
	h, ctx := newHistory(t), t.Context()
	h.create("root-a")
	h.node.EditStore(func(db *pebble.DB) error {
		return testcluster.EditRecord(db, []byte{'G'}, func(l *fsm.Loss) { l.At = fsm.TimeOf(time.Now().Add(20 * day)) })
	})
	state := h.unpackState()
	h.create("root-b")
	h.rotate("root-b")
	must(h.keys.ConfigureTransitKey(ctx, h.manager(), "root-b", kms.TransitChanges{MinDecryption: new(uint32(2)), MinEncryption: new(uint32(2))}))
	must(h.keys.TrimTransitKey(ctx, h.manager(), "root-b", 2))

	require.Equal(t, []string{"key root-b"}, listed(h.take(state, h.unpackState()).Taken))
	for after, due := range map[time.Duration]int{49 * day: 0, 51 * day: 1} {
		now := func() time.Time { return time.Now().Add(after) }
		keys := h.node.NewKMS(kms.Config{Reader: reader{state}, Now: now})
		require.Len(t, must(keys.KeysWithEndedTrims(10, nil)), due, after)
	}
}

func TestAnOlderBackupBringsNothingBackThatWasDeletedSince(t *testing.T) {
	t.Parallel()
	h := newHistory(t)
	h.create("root-a")
	adapters := kmip.New(h.keys)
	must(adapters.CreateAdapter(t.Context(), h.manager(), kmip.NewAdapter{Name: "disks", RootKey: "root-a"}))
	older := h.unpackState()
	older.Commands = []*raft.Log{h.lastEntry()}
	require.NoError(t, adapters.DeleteAdapter(t.Context(), h.manager(), "disks", false))
	require.Zero(t, h.take(h.unpackState(), older))
}

func TestANodeKeepsWhatItHasSetAsideWhileTheStateLacksItsKeys(t *testing.T) {
	t.Parallel()
	h := newHistory(t)
	repeated, other := h.create("root-a"), h.fork()
	lost, lostVersion := other.create("root-b"), other.rotate("root-a")
	require.NoError(t, other.keys.Disable(t.Context(), other.manager(), "root-b"))
	withoutKeys, unreadable := other.lastEntry(), damaged(other.create("root-c"))
	raftDir := t.TempDir()
	dir := filepath.Join(raftDir, storage.SetAsideDir)
	require.NoError(t, storage.WriteCommands(dir, []*raft.Log{repeated, lost, lostVersion, withoutKeys, unreadable}))
	leaves := func(lacking int, want ...*raft.Log) {
		t.Helper()
		view := h.View()
		defer view.Close()
		require.Equal(t, lacking, must(rescue.PruneSetAside(raftDir, view)))
		left := must(storage.ReadCommands(dir))
		require.Len(t, left, len(want))
		for i, entry := range want {
			require.Equal(t, entry.Index, left[i].Index)
		}
	}
	leaves(2, lost, lostVersion, withoutKeys, unreadable)

	h.ApplyUnchecked(commandOf(lost)) // its proposer repeats it
	leaves(1, lostVersion, withoutKeys, unreadable)

	for h.index() < unreadable.Index {
		h.rotate("root-b")
	}
	h.ApplyUnchecked(&fsm.StartCleanup{At: fsm.TimeOf(h.Now())})
	leaves(1, lostVersion, unreadable)
}
