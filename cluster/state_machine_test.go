package cluster

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"tumbler/cluster/storage"
)

// TestCreateFromState creates a new cluster from a snapshot of another one. Nodes can join the new
// cluster, and the old one is not affected.
func TestCreateFromState(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(2)
	f.propose(nodes[0], "before")
	taken := must(nodes[0].OpenSnapshot(f.ctx()))
	f.propose(nodes[0], "after")
	f.noError(nodes[0].Snapshot(f.ctx())) // must not delete the open snapshot
	dir := filepath.Join(f.t.TempDir(), "unpacked")
	check(os.Mkdir(dir, 0o700))
	stream := must(io.ReadAll(taken))
	if int64(len(stream)) != taken.Size {
		t.Error("the snapshot does not have the announced size")
	}
	f.noError(storage.UnpackSnapshot(bytes.NewReader(stream), dir))
	f.noError(taken.Close())

	state := newTestFSM("")
	f.noError(state.Recover(PersistedState{Snapshot: dir}))
	config := f.config(3)
	beginning := InitialState{Dir: config.Dir, Number: 3, Address: "127.0.0.1:1", Index: state.index, Persist: func(sink raft.SnapshotSink) error {
		return dirSnapshot(dir).Persist(sink)
	}}
	f.noError(CreateFromState(beginning))
	if err := CreateFromState(beginning); err == nil {
		t.Error("CreateFromState accepted a directory that is not empty")
	}
	third := f.open(config)
	f.waitFor("the new cluster to have a leader", func() bool { leader, ok := third.Leader(); return ok && leader == 3 })
	f.noError(third.ReadIndex(f.ctx()))
	if third.fsm.Count("before") != 1 || third.fsm.Count("after") != 0 {
		t.Error("the new cluster does not have the state of the snapshot")
	}
	f.propose(third, "elsewhere")
	fourth := f.open(f.config(4))
	f.noError(fourth.Join(f.ctx(), third.Address(), goodToken))
	if fourth.fsm.Count("before") != 1 || fourth.fsm.Count("elsewhere") != 1 {
		t.Error("the joining node does not have the state")
	}
	f.isError(nodes[1].Join(f.ctx(), third.Address(), goodToken), ErrOtherCluster)
	f.propose(nodes[1], "undisturbed")
	if nodes[1].fsm.Count("after") != 1 || nodes[1].fsm.Count("elsewhere") != 0 {
		t.Error("the old cluster has changed")
	}
}

// TestSnapshotAfterRestartIsComplete: after a restart, Raft repeats entries only when there is a
// leader. A snapshot before that would not be complete.
func TestSnapshotAfterRestartIsComplete(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(2)
	f.propose(nodes[0], "before")
	f.noError(must(nodes[1].OpenSnapshot(f.ctx())).Close())
	f.propose(nodes[1], "after")
	for _, n := range nodes {
		f.stop(n)
	}
	started := f.restart(nodes[1])
	started.fsm.mu.Lock() // give it the state that a real state machine has on disk
	started.fsm.index, started.fsm.counts = nodes[1].fsm.index, nodes[1].fsm.counts
	started.fsm.mu.Unlock()
	soon, cancel := context.WithTimeout(f.ctx(), 200*time.Millisecond)
	defer cancel()
	if taken, err := started.OpenSnapshot(soon); !errors.Is(err, context.DeadlineExceeded) {
		t.Fatalf("the node took an incomplete snapshot: %v, %v", taken, err)
	}
	f.restart(nodes[0])
	taken := must(started.OpenSnapshot(f.ctx()))
	defer taken.Close()
	state := newTestFSM("")
	f.noError(state.Recover(PersistedState{Snapshot: taken.Dir}))
	if state.Count("after") != 1 {
		t.Error("the last command is not in the snapshot")
	}
}

// TestRestoredClusterIgnoresOldCluster: the first node of the restored cluster has the number and
// the address of a member of the old one, which still runs. Neither cluster accepts entries of the
// other.
func TestRestoredClusterIgnoresOldCluster(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(3)
	f.propose(nodes[0], "before")
	taken := must(nodes[0].OpenSnapshot(f.ctx()))
	dir := filepath.Join(f.t.TempDir(), "unpacked")
	check(os.Mkdir(dir, 0o700))
	f.noError(storage.UnpackSnapshot(taken, dir))
	f.noError(taken.Close())
	config := nodes[1].config
	f.stop(nodes[1])
	state := newTestFSM("")
	f.noError(state.Recover(PersistedState{Snapshot: dir}))
	config.Dir = filepath.Join(f.t.TempDir(), "raft")
	f.noError(CreateFromState(InitialState{Dir: config.Dir, Number: 2, Address: config.Address, Index: state.index, Persist: func(sink raft.SnapshotSink) error {
		return dirSnapshot(dir).Persist(sink)
	}}))
	restored := f.open(config)
	f.waitFor("the new cluster to have a leader", func() bool { leader, ok := restored.Leader(); return ok && leader == 2 })
	f.noError(restored.ReadIndex(f.ctx()))
	term := restored.raft.CurrentTerm()
	leader := f.leader(nodes[0], nodes[2])
	_, err := leader.calls.call(f.ctx(), 2, methodCommitted, leader.commitNotice().appendTo(nil))
	f.isError(err, ErrLostLog)
	for range 50 {
		f.propose(leader, "there")
		f.propose(restored, "here")
	}
	if restored.raft.CurrentTerm() != term || restored.fsm.Count("there") != 0 || leader.fsm.Count("here") != 0 {
		t.Errorf("the clusters have exchanged entries or terms: term %d, then %d", term, restored.raft.CurrentTerm())
	}
	if metas := must(restored.snapshots.List()); len(metas) != 1 || metas[0].Term != initialTerm {
		t.Errorf("the snapshots are %+v, want one of term %d", metas, initialTerm)
	}
	f.waitFor("the old members to report that node 2 has another log", func() bool { return nodes[0].Members()[1].LostLog })
	if elsewhere := nodes[0].MembersInOtherCluster(); elsewhere != nil {
		t.Errorf("the cluster still has a leader, but reports members in another cluster: %v", elsewhere)
	}
	f.kill(nodes[2])
	f.waitFor("the last old node to report that node 2 is in another cluster", func() bool { return slices.Equal(nodes[0].MembersInOtherCluster(), []uint32{2}) })
}

func TestApplyBacklogIsBounded(t *testing.T) {
	var mu sync.Mutex
	applied, committed := uint64(0), uint64(0)
	waited := make(chan uint64, 1)
	b := applyBacklog{
		limit:       100,
		applied:     func() uint64 { mu.Lock(); defer mu.Unlock(); return applied },
		committed:   func() uint64 { mu.Lock(); defer mu.Unlock(); return committed },
		waitApplied: func(_ context.Context, index uint64) error { waited <- index; return nil },
	}
	expect := func(what string, want uint64) {
		t.Helper()
		got := uint64(0)
		select {
		case got = <-waited:
		default:
		}
		if got != want {
			t.Errorf("%s: waited for %d, want %d", what, got, want)
		}
	}
	ctx := context.Background()
	for i := uint64(1); i <= 5; i++ {
		b.waitForCapacity(ctx, i, 40)
	}
	expect("no entry is committed", 0)
	committed = 5
	b.waitForCapacity(ctx, 6, 40)
	expect("200 of at most 100 bytes wait", 3)
	applied = 4
	b.waitForCapacity(ctx, 7, 40)
	expect("40 of at most 100 bytes wait", 0)
	b.waitForCapacity(ctx, 5, 40) // a new leader replaces the entries from 5 on
	b.waitForCapacity(ctx, 6, 90)
	committed = 6
	b.waitForCapacity(ctx, 7, 1)
	expect("the new entries 5 and 6 wait", 5)
}

// faultyFSM is a state machine with a fixed answer and a fixed error of Restore.
type faultyFSM struct {
	*testFSM
	answer       any
	restoreError error
}

func (o faultyFSM) ApplyBatch(entries []*raft.Log) []any {
	out := make([]any, len(entries))
	for i := range out {
		out[i] = o.answer
	}
	return out
}

func (o faultyFSM) Restore(io.ReadCloser) error { return o.restoreError }

func TestFailedStateMachineIsNotCalledAgain(t *testing.T) {
	command := []*raft.Log{{Index: 5, Type: raft.LogCommand}}
	configuration := []*raft.Log{{Index: 5, Type: raft.LogConfiguration, Data: raft.EncodeConfiguration(raft.Configuration{})}}
	for name, c := range map[string]struct {
		fsm  faultyFSM
		do   func(a *applier)
		want string
	}{
		"an error":         {faultyFSM{answer: errors.New("broken")}, func(a *applier) { a.ApplyBatch(command) }, "applying entry 5: broken"},
		"a wrong type":     {faultyFSM{answer: 7}, func(a *applier) { a.Apply(command[0]) }, "applying entry 5: the state machine answered with a int"},
		"no answer":        {faultyFSM{}, func(a *applier) { a.ApplyBatch(command) }, "<nil>"},
		"a failed restore": {faultyFSM{restoreError: errors.New("bad")}, func(a *applier) { check(expectError(a.Restore(nil))) }, "restoring a snapshot: bad"},
		"a configuration":  {faultyFSM{answer: 7}, func(a *applier) { a.ApplyBatch(configuration) }, ""},
	} {
		t.Run(name, func(t *testing.T) {
			c.fsm.testFSM = newTestFSM(t.TempDir())
			var failure error
			a := &applier{onApplied: func() {}, onCommitted: func(*raft.Log) error { return nil }, fsm: c.fsm, lastApplied: newLastApplied(), onFatal: func(err error) { failure = err },
				onConfiguration: func(uint64, raft.Configuration) error { return nil }}
			c.do(a)
			if c.want == "" {
				if failure != nil {
					t.Errorf("the state machine must not fail: %v", failure)
				}
				return
			}
			if failure == nil || !strings.Contains(failure.Error(), c.want) {
				t.Errorf("the failure is %v, want %q", failure, c.want)
			}
			failure = nil
			if got := a.Apply(command[0]); got != ErrShutdown || failure != nil {
				t.Errorf("a command after the failure: the answer is %v, want ErrShutdown, and the second failure is %v", got, failure)
			}
			if _, err := a.Snapshot(); !errors.Is(err, ErrShutdown) {
				t.Errorf("a snapshot after the failure: got %v, want ErrShutdown", err)
			}
			if err := a.Restore(nil); !errors.Is(err, ErrShutdown) {
				t.Errorf("a restore after the failure: got %v, want ErrShutdown", err)
			}
		})
	}
}

func expectError(err error) error {
	if err == nil {
		return errors.New("no error")
	}
	return nil
}

func TestGrowingLogIsSnapshottedAndTruncated(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	config := f.config(1)
	config.SnapshotBytes = 1 << 20
	n := f.open(config)
	f.noError(n.Bootstrap(f.ctx()))
	for i := range 60 {
		_, err := n.Propose(f.ctx(), fmt.Appendf(nil, "w%d", i), bigTable())
		f.noError(err)
	}
	f.waitFor("a snapshot", func() bool { return n.snapshots.Newest().Index > 0 })
	f.waitFor("the log to be small again", func() bool { return !n.needsSnapshot() })
	// At least minTrailing entries stay in the log, so propose more.
	for i := range minTrailing + 50 {
		f.propose(n, fmt.Sprintf("small%d", i))
	}
	_, err := n.Propose(f.ctx(), []byte("large"), bytes.Repeat(bigTable(), 10))
	f.noError(err)
	f.waitFor("the first entries to be deleted", func() bool { return must(n.log.FirstIndex()) > 1 })
	f.waitFor("their tables to be deleted", func() bool { return len(tableFiles(config.Dir)) < 60 })
	n = f.restart(f.kill(n))
	f.noError(n.ReadIndex(f.ctx()))
	if n.fsm.Count("w0") != 1 || n.fsm.Count("large") != 1 {
		t.Error("the node has lost a command in the restart")
	}
}

func TestJoiningNodeGetsSnapshot(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.steadyCluster(2)
	f.propose(nodes[1], "w0")
	for i := range minTrailing + 60 {
		f.propose(nodes[i%2], fmt.Sprintf("%d%02000d", i, 0))
	}
	_, err := nodes[1].Propose(f.ctx(), []byte("table"), bigTable())
	f.noError(err)
	leader := f.leader(nodes...)
	leader.cfg.trailingBytes = 1
	f.noError(leader.Snapshot(f.ctx()))
	if leader.fsm.flushes.Load() == 0 {
		t.Error("Flush was not called before the snapshot")
	}
	if first := must(leader.log.FirstIndex()); first == 1 {
		t.Fatal("the log still has its first entry, so this test is not valid")
	}
	_, err = nodes[1].Propose(f.ctx(), []byte("after the snapshot"), bigTable())
	f.noError(err)
	third := f.open(f.config(3))
	var once sync.Once
	third.log.WaitForCapacity = func(uint64, int64) { // the leader does not get the answer that this entry was stored
		once.Do(func() { f.network.Cut(3, leader.Number()); f.network.Heal() })
	}
	f.noError(third.Join(f.ctx(), others(nodes, leader)[0].Address(), goodToken))
	if third.fsm.restores != 1 {
		t.Errorf("the joining node restored %d snapshots, want 1", third.fsm.restores)
	}
	if third.fsm.Count("w0") != 1 || third.fsm.Count("table") != 1 {
		t.Error("the state of the snapshot is missing")
	}
	if got := must(third.snapshots.List()); len(got) != 1 || got[0].Index != leader.snapshots.Newest().Index {
		t.Errorf("the snapshots are %+v, want only the one of the leader", got)
	}
	f.propose(third, "after")
	third = f.restart(f.kill(third))
	f.noError(third.ReadIndex(f.ctx()))
	if third.fsm.Count("after") != 1 || third.fsm.Count("w0") != 1 {
		t.Error("the node has lost a command in the restart")
	}
}

// TestSnapshotOfAnotherClusterIsRejected: the node must not delete its own snapshot and log. It
// starts again after the foreign snapshot was removed.
func TestSnapshotOfAnotherClusterIsRejected(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	n := f.cluster(1)[0]
	f.propose(n, "in the snapshot")
	f.noError(n.Snapshot(f.ctx()))
	f.propose(n, "in the log")
	f.kill(n)
	foreign := filepath.Join(t.TempDir(), "raft")
	check(CreateFromState(InitialState{Dir: foreign, Number: 2, Address: "127.0.0.1:1", Index: 1000, Persist: must(newTestFSM(foreign).Snapshot()).Persist}))
	id := must(os.ReadDir(filepath.Join(foreign, "snapshots")))[0].Name()
	moved := filepath.Join(n.config.Dir, "snapshots", id)
	check(os.Rename(filepath.Join(foreign, "snapshots", id), moved))
	_, err := f.tryOpen(n.config)
	f.isError(err, storage.ErrForeignSnapshot)
	check(os.RemoveAll(moved))
	n = f.restart(n)
	f.noError(n.ReadIndex(f.ctx()))
	if n.fsm.Count("in the snapshot") != 1 || n.fsm.Count("in the log") != 1 {
		t.Error("the node has lost a command")
	}
}

func TestTruncatedTableFileIsReported(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	n := f.cluster(1)[0]
	_, err := n.Propose(f.ctx(), []byte("w"), bigTable())
	f.noError(err)
	f.kill(n)
	file := tableFiles(n.config.Dir)[0]
	check(os.Truncate(file, 100))
	_, err = f.tryOpen(n.config)
	f.isError(err, storage.ErrDamaged)
	if !errorContains(err, file) {
		t.Errorf("got %v, want an error with the name of the file", err)
	}
	check(os.WriteFile(file, bigTable(), 0o600))
	f.noError(f.restart(n).ReadIndex(f.ctx()))
}

// TestTruncatedLogFileIsReported: Bolt itself would panic.
func TestTruncatedLogFileIsReported(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	n := f.cluster(1)[0]
	for i := range 40 {
		f.propose(n, fmt.Sprintf("%d%04000d", i, 0))
	}
	f.kill(n)
	file := filepath.Join(n.config.Dir, "log.bolt")
	content := must(os.ReadFile(file))
	for _, size := range []int{len(content) * 3 / 4, len(content) / 2, 5 * os.Getpagesize(), 2 * os.Getpagesize()} {
		check(os.WriteFile(file, content[:size], 0o600))
		_, err := f.tryOpen(n.config)
		f.isError(err, storage.ErrDamaged)
		if !errorContains(err, file) {
			t.Errorf("a log truncated to %d bytes: got %v, want an error with the name of the file", size, err)
		}
	}
	check(os.WriteFile(file, content, 0o600))
	n = f.restart(n)
	f.noError(n.ReadIndex(f.ctx()))
}

func TestOnlyALargeStateDelaysSnapshots(t *testing.T) {
	for size, want := range map[int64]time.Duration{0: 0, 63 << 20: 0, 640 << 20: 10 * time.Second, 1 << 40: time.Minute} {
		if got := snapshotDelay(size); got != want {
			t.Errorf("after a snapshot of %d bytes the delay is %v, want %v", size, got, want)
		}
	}
}
