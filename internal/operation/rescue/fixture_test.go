package rescue_test

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/hashicorp/raft"
	"github.com/stretchr/testify/require"

	"tumbler/cluster/storage"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/internal/operation/rescue"
	"tumbler/kms"
	"tumbler/tests/testcluster"
)

// history is a cluster in memory, of which a test takes states and log entries. All histories begin
// with the same state and the same master key.
type history struct {
	*testcluster.Cluster
	t    *testing.T
	node *testcluster.Node
	keys *kms.Service
}

func newHistory(t *testing.T) history {
	c := testcluster.New(t, testcluster.Options{})
	node := c.Nodes[0]
	return history{c, t, node, node.NewKMS(kms.Config{})}
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// fork returns another history, which has the commands of this one so far.
func (h history) fork() history {
	other := newHistory(h.t)
	for _, data := range h.Commands {
		other.ApplyUnchecked(commandOf(&raft.Log{Data: data}))
	}
	return other
}

func (h history) manager() kms.Caller {
	return h.SignIn(h.t.Context(), h.keys, h.APIKey)
}

var appendedAt = time.Unix(1_700_000_000, 0)

// entriesAfter returns the log entries after an index. They have term 1.
func (h history) entriesAfter(index uint64) (entries []*raft.Log) {
	for _, data := range h.Commands[len(h.Commands)-int(h.index()-index):] {
		index++
		entries = append(entries, &raft.Log{Index: index, Term: 1, Type: raft.LogCommand, Data: data, AppendedAt: appendedAt})
	}
	return entries
}

func (h history) index() uint64 { return h.node.Store.AppliedIndex() }

func (h history) lastEntry() *raft.Log { return h.entriesAfter(h.index() - 1)[0] }

// create creates a root key whose name is also its alias, and returns the log entry.
func (h history) create(name string) *raft.Log {
	must(h.keys.Create(h.t.Context(), h.manager(), kms.NewKey{Name: name, Aliases: []string{name}}))
	return h.lastEntry()
}

// rotate adds a version to a key, and returns the log entry.
func (h history) rotate(name string) *raft.Log {
	require.NoError(h.t, h.keys.Rotate(h.t.Context(), h.manager(), name, nil, nil))
	return h.lastEntry()
}

// rotateMasterKey takes a new rotation of the master key to a state.
func (h history) rotateMasterKey(until fsm.RotationState) {
	h.Submit(order.Rotate, nil)
	h.AdvanceTo(until)
}

// saveState writes the present state to a new directory on the real disk.
func (h history) saveState() (dir string) {
	dir = h.t.TempDir()
	h.node.EditStore(func(from *pebble.DB) error {
		to, records := must(testcluster.OpenDB(vfs.Default, dir)), must(from.NewIter(nil))
		for records.First(); records.Valid(); records.Next() {
			require.NoError(h.t, to.Set(records.Key(), records.Value(), pebble.NoSync))
		}
		return errors.Join(records.Close(), to.Flush(), to.Close())
	})
	return dir
}

// unpack opens a copy of a state, as a restore does.
func unpack(t *testing.T, state string) *rescue.Unpacked {
	stream, _, err := storage.PackSnapshot(state)
	require.NoError(t, err)
	defer stream.Close()
	unpacked := must(rescue.Unpack(stream, t.TempDir(), fsm.FeatureLevel))
	t.Cleanup(func() { require.NoError(t, unpacked.Close()) })
	return unpacked
}

func copyDir(t *testing.T, from, to string) {
	require.NoError(t, os.MkdirAll(filepath.Dir(to), 0o700))
	require.NoError(t, os.CopyFS(to, os.DirFS(from)))
}

func commandOf(entry *raft.Log) fsm.Command {
	command, _, err := fsm.Decode(entry.Data)
	return must(command, err)
}

// withCommand returns a copy of an entry with another command, whose proposer had applied the
// entries up to an index.
func withCommand(entry *raft.Log, command fsm.Command, applied uint64) *raft.Log {
	changed := *entry
	changed.Data = must(fsm.Encode(command, fsm.NewRequestID(applied)))
	return &changed
}

// damaged returns a copy of an entry in which one bit is wrong.
func damaged(entry *raft.Log) *raft.Log {
	changed := *entry
	changed.Data = append([]byte(nil), entry.Data...)
	changed.Data[len(changed.Data)/2] ^= 1
	return &changed
}

// keysOf returns which of the keys root-a to root-d a state has, such as "ab".
func keysOf(state *rescue.Unpacked) (letters string) {
	view := must(state.View())
	defer view.Close()
	for _, letter := range []string{"a", "b", "c", "d"} {
		if _, err := view.KeyByAlias("root-" + letter); err == nil {
			letters += letter
		}
	}
	return letters
}

// keysIn is like keysOf for the keys that entries create.
func keysIn(entries []*raft.Log) (letters string) {
	for _, entry := range entries {
		for _, found := range fsm.KeysIn(commandOf(entry)) {
			letters += strings.TrimPrefix(found.Name, "root-")
		}
	}
	return letters
}

// listed returns the kinds and names of changes, such as "key root-a".
func listed(changes []rescue.Change) (texts []string) {
	for _, c := range changes {
		texts = append(texts, rescue.Change{Kind: c.Kind, ID: c.Name}.String())
	}
	return texts
}
