package cluster

import (
	"archive/tar"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"

	"github.com/hashicorp/raft"

	"tumbler/cluster/storage"
)

// testFSM is a state machine whose commands are words. It counts how often each word was applied,
// and remembers the size of its table. The command "fail" causes an error.
type testFSM struct {
	flushes       atomic.Int64 // number of calls of Flush
	dir           string       // Config.Dir
	checkpointDir string

	mu       sync.Mutex
	index    uint64
	counts   map[string]int
	tables   map[string]int
	restores int
	changed  chan struct{} // closed when index changes
	blocked  chan struct{} // if set, Apply waits until it is closed
}

func newTestFSM(dir string) *testFSM {
	return &testFSM{dir: dir, checkpointDir: dir + "-spare", counts: map[string]int{}, tables: map[string]int{}, changed: make(chan struct{})}
}

func (f *testFSM) Apply(entry *raft.Log) any { return f.ApplyBatch([]*raft.Log{entry})[0] }

func (f *testFSM) ApplyBatch(entries []*raft.Log) []any {
	f.mu.Lock()
	hold := f.blocked
	f.mu.Unlock()
	if hold != nil {
		<-hold
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	out := make([]any, len(entries))
	for i, entry := range entries {
		if entry.Type != raft.LogCommand {
			continue
		}
		if entry.Index <= f.index {
			out[i] = []byte("old")
			continue
		}
		word := string(entry.Data)
		if word == "fail" {
			out[i] = errors.New("this state machine is broken")
			continue
		}
		if len(entry.Extensions) > 0 {
			b, err := os.ReadFile(storage.TablePath(f.dir, entry.Index, entry.Term))
			if err != nil || string(b) != string(entry.Extensions) {
				out[i] = fmt.Errorf("the table of entry %d is not in its file: %w", entry.Index, err)
				continue
			}
		}
		f.counts[word]++
		f.tables[word] = len(entry.Extensions)
		f.index = entry.Index
		out[i] = []byte(fmt.Sprintf("%s %d", word, f.counts[word]))
	}
	close(f.changed)
	f.changed = make(chan struct{})
	return out
}

func (f *testFSM) AppliedIndex() uint64 {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.index
}

func (f *testFSM) VisibleIndex() uint64 { return f.AppliedIndex() }

func (f *testFSM) WaitApplied(ctx context.Context, index uint64) error {
	for {
		f.mu.Lock()
		done, moved := f.index >= index, f.changed
		f.mu.Unlock()
		if done {
			return nil
		}
		select {
		case <-moved:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// Block makes ApplyBatch wait until release is called.
func (f *testFSM) Block() (release func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	hold := make(chan struct{})
	f.blocked = hold
	return sync.OnceFunc(func() {
		f.mu.Lock()
		f.blocked = nil
		f.mu.Unlock()
		close(hold)
	})
}

type testFSMState struct {
	Index  uint64
	Counts map[string]int
	Tables map[string]int
}

func (f *testFSM) Flush() error { f.flushes.Add(1); return nil }

func (f *testFSM) Snapshot() (raft.FSMSnapshot, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if err := os.MkdirAll(f.checkpointDir, 0o700); err != nil {
		return nil, err
	}
	dir, err := os.MkdirTemp(f.checkpointDir, "")
	if err != nil {
		return nil, err
	}
	b := must(json.Marshal(testFSMState{f.index, f.counts, f.tables}))
	if err := os.Mkdir(filepath.Join(dir, "sub"), 0o700); err != nil {
		return nil, err
	}
	return dirSnapshot(dir), os.WriteFile(filepath.Join(dir, "sub", "state.json"), b, 0o600)
}

type dirSnapshot string

func (s dirSnapshot) Persist(sink raft.SnapshotSink) error {
	return sink.(interface{ AdoptDir(string) error }).AdoptDir(string(s))
}

func (s dirSnapshot) Release() {}

func (f *testFSM) Restore(r io.ReadCloser) error {
	defer r.Close()
	in := tar.NewReader(r)
	for {
		header, err := in.Next()
		if err != nil {
			return err
		}
		if header.Name == "sub/state.json" {
			if err := f.load(in); err != nil {
				return err
			}
			break
		}
	}
	inner := r
	for {
		wrapped, ok := inner.(raft.ReadCloserWrapper)
		if !ok {
			break
		}
		inner = wrapped.WrappedReadCloser()
	}
	dir := inner.(interface{ Dir() string }).Dir()
	_, err := os.Stat(filepath.Join(dir, "sub", "state.json"))
	f.mu.Lock()
	defer f.mu.Unlock()
	f.restores++
	return err
}

func (f *testFSM) load(r io.Reader) error {
	var state testFSMState
	if err := json.NewDecoder(r).Decode(&state); err != nil {
		return err
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	f.index, f.counts, f.tables = state.Index, state.Counts, state.Tables
	close(f.changed)
	f.changed = make(chan struct{})
	return nil
}

// Recover is the Config.Recover for this state machine, which has nothing on disk.
func (f *testFSM) Recover(d PersistedState) error {
	if d.Snapshot == "" {
		return nil
	}
	in, err := os.Open(filepath.Join(d.Snapshot, "sub", "state.json"))
	if err != nil {
		return err
	}
	defer in.Close()
	return f.load(in)
}

func (f *testFSM) Count(word string) int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.counts[word]
}
