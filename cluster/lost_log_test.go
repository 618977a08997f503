package cluster

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"tumbler/cluster/storage"
	"tumbler/overload"
	"tumbler/tests/fixtures/level"
)

func TestOlderCopyOfLogIsRejected(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(2)
	n := nodes[1]
	f.propose(n, "before the copy is made")
	f.waitFor("the newest change of the log to be marked", func() bool {
		n.marks.writeMu.Lock()
		defer n.marks.writeMu.Unlock()
		return n.marks.markedChanges == n.log.ChangeCount()
	})
	older := filepath.Join(t.TempDir(), "copy")
	check(os.CopyFS(older, os.DirFS(n.config.Dir))) // while the node runs
	old := n.marks.current().Number
	f.propose(n, "after the copy was made")
	f.waitFor("the other member to see a newer mark", func() bool { return nodes[0].marks.recordSeen(n.id, logMark{}).Number > old })
	f.stop(n)
	for name, restore := range map[string]func(dir string){
		"the directory is replaced with the copy": func(dir string) { check(os.RemoveAll(dir)); check(os.CopyFS(dir, os.DirFS(older))) },
		"the files are overwritten with the copy": func(dir string) {
			for _, name := range []string{storage.LogFileName, logMarkName} {
				check(os.WriteFile(filepath.Join(dir, name), must(os.ReadFile(filepath.Join(older, name))), 0o600))
			}
		},
		"only the log is overwritten": func(dir string) {
			check(os.WriteFile(filepath.Join(dir, storage.LogFileName), must(os.ReadFile(filepath.Join(older, storage.LogFileName))), 0o600))
		},
		"the mark is missing": func(dir string) { check(os.Remove(filepath.Join(dir, logMarkName))) },
	} {
		restore(n.config.Dir)
		if _, err := f.tryOpen(n.config); !errors.Is(err, ErrLogCopied) {
			t.Fatalf("%s: got %v, want ErrLogCopied", name, err)
		}
	}
	n.config.AcceptCopy = true // wrong, because it is not the newest copy
	n = f.restart(n)
	f.waitFor("the node to stop", func() bool { return n.Err() != nil })
	f.isError(n.Err(), ErrOldLogCopy)
}

func TestNewestCopyOfLogIsAcceptedOnce(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	n := f.cluster(2)[1]
	f.propose(n, "before the copy is made")
	f.stop(n)
	copied := filepath.Join(t.TempDir(), "copy")
	check(os.CopyFS(copied, os.DirFS(n.config.Dir)))
	n.config.Dir = copied
	_, err := f.tryOpen(n.config)
	f.isError(err, ErrLogCopied)
	n.config.AcceptCopy = true
	n = f.restart(n)
	f.noError(n.ReadIndex(f.ctx()))
	f.stop(n)
	n.config.AcceptCopy = false
	f.noError(f.restart(n).ReadIndex(f.ctx()))
}

// TestDiskRollbackIsDetected: the whole disk is rolled back, so nothing on it shows that the log is
// old. But the other members have seen a newer mark. The old log must be detected even if it was
// started several times without a connection, and has made new marks.
func TestDiskRollbackIsDetected(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(3)
	n := nodes[2]
	confirmed := func() bool { return n.marks.current().Confirmed }
	f.waitFor("the mark of node 3 to be confirmed", confirmed)
	f.kill(n)
	path := func(name string) string { return filepath.Join(n.config.Dir, name) }
	older := must(os.ReadFile(path(storage.LogFileName)))
	n = f.restart(n)
	f.waitFor("the mark of node 3 to be confirmed again", confirmed)
	f.waitFor("another member to see the new mark", func() bool { return nodes[0].marks.recordSeen(n.id, logMark{}).Period == n.marks.ownMark().Period })
	f.kill(n)
	check(os.WriteFile(path(storage.LogFileName), older, 0o600))
	// A real rollback would also restore the old mark, with its inode. A test cannot do that, so
	// the old log stores a new mark instead.
	log := openTestLog(t, n.config.Dir)
	marks := &logMarks{log: log, signer: must(openSigner(log, 3))}
	check(json.Unmarshal(must(log.Bolt.Get(logMarkKey)), &marks.record))
	marks.fingerprint = must(fileFingerprint(marks.path(), os.ReadFile))
	marks.record.Number-- // writeNext adds one
	check(marks.writeNext(marks.record))
	check(log.Close())
	f.network.Cut(3, 1, 2)
	for range 5 {
		n = f.restart(n)
		f.kill(n)
	}
	f.network.Heal()
	n = f.restart(n)
	f.waitFor("the node to stop", func() bool { return n.Err() != nil })
	f.isError(n.Err(), ErrOldLogCopy)
}

// TestCrashDuringFirstMark: a node can start again after a crash during the first mark. The first
// mark is written before the log stores it.
func TestCrashDuringFirstMark(t *testing.T) {
	log := openTestLog(t, t.TempDir())
	signer := must(openSigner(log, 1))
	m := &logMarks{log: log, signer: signer}
	check(os.MkdirAll(filepath.Join(m.path(), "subdirectory"), 0o700)) // prevents the rename
	if err := m.writeNext(logMarkRecord{}); err == nil {
		t.Fatal("writeNext replaced a directory")
	}
	check(os.RemoveAll(m.path()))
	if _, err := openLogMarks(log, signer, false); err != nil {
		t.Errorf("the next start fails: %v", err)
	}
}

func TestSnapshotWithoutLogIsLostLog(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(2)
	n := nodes[1]
	f.noError(n.Snapshot(f.ctx()))
	f.kill(n)
	check(os.Remove(filepath.Join(n.config.Dir, storage.LogFileName)))
	_, err := f.tryOpen(n.config)
	f.isError(err, ErrLostLog)
}

// TestBusyMemberIsNotReportedAsLost: the member proves its id, but is too busy to answer hello.
func TestBusyMemberIsNotReportedAsLost(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(2)
	replaceHandler(nodes[1], methodHello, func(context.Context, Peer, []byte) ([]byte, error) { return nil, overload.ErrBusy })
	f.noError(nodes[0].checkLogAt(f.ctx(), nodes[1].Address(), nodes[1].id))
}

// TestOpenRejectsStateWithoutLog: the log can be on another disk than the state, and that disk may
// not be mounted.
func TestOpenRejectsStateWithoutLog(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	config, state := f.config(1), newTestFSM("")
	state.index = 5
	config.FSM = state
	_, err := Open(config)
	f.isError(err, ErrLostLog)
}

// TestVoterWithoutItsLogNeverVotes: nodes 1, 2 and 3 have confirmed commands that 4 and 5 do not
// have. Then node 3 loses its disk. With its vote, node 4 or 5 could become the leader, and the
// commands would be lost.
func TestVoterWithoutItsLogNeverVotes(t *testing.T) {
	level.CI(t)
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(5)
	f.transfer(nodes[0], 1)
	f.kill(nodes[3])
	f.kill(nodes[4])
	for i := range 20 {
		f.propose(nodes[i%3], fmt.Sprint("word", i))
	}
	for _, n := range nodes[:3] {
		f.kill(n)
	}
	nodes[2].config.Dir = filepath.Join(t.TempDir(), "raft")
	for _, i := range []int{2, 3, 4} {
		nodes[i] = f.restart(nodes[i])
	}
	f.waitFor("node 3 to know that it lost its log", nodes[2].LostLog)
	f.isError(nodes[2].Bootstrap(f.ctx()), ErrLostLog)
	f.isError(nodes[2].ReadIndex(f.ctx()), ErrLostLog)
	nodes[0] = f.restart(nodes[0])
	f.noError(nodes[0].ReadIndex(f.ctx()))
	for i := range 20 {
		if nodes[0].fsm.Count(fmt.Sprint("word", i)) == 0 {
			t.Fatalf("the confirmed command word%d is lost", i)
		}
	}
	f.waitFor("the members to report that node 3 has lost its log", func() bool { return nodes[0].Members()[2].LostLog })
	f.isError(nodes[2].Join(f.ctx(), nodes[0].Address(), goodToken), ErrLostLog)
	f.waitForLostLog(nodes[0], 3)
	for _, number := range []uint32{2, 4, 9} { // 2 does not run, 4 has its log, and 9 is not a member
		if nodes[0].HasLostLog(f.ctx(), number) {
			t.Errorf("HasLostLog of node %d is true", number)
		}
	}
	f.remove(nodes[0], 3)
	f.noError(nodes[2].Join(f.ctx(), nodes[0].Address(), goodToken))
}

// TestCopyFromBeforeJoinIsLostLog: the copy has the id of the member, but an empty log.
func TestCopyFromBeforeJoinIsLostLog(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(2)
	n := f.open(f.config(3))
	f.kill(n)
	log := filepath.Join(n.config.Dir, storage.LogFileName)
	older := must(os.ReadFile(log))
	n = f.restart(n)
	f.noError(n.Join(f.ctx(), nodes[0].Address(), goodToken))
	f.kill(n)
	check(os.WriteFile(log, older, 0o600))
	n.config.AcceptCopy = true
	n = f.restart(n)
	f.isError(n.Join(f.ctx(), nodes[0].Address(), goodToken), ErrLostLog)
	f.waitForLostLog(nodes[0], 3)
}

func TestVoterWithEmptyLogIsRejected(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(3)
	lost := others(nodes, f.leader(nodes...))[0]
	f.kill(lost)
	config := lost.config
	config.Dir, config.Address = t.TempDir(), "127.0.0.1:0"
	back := f.open(config)
	seed := others(nodes, lost)[0]
	f.isError(back.Join(f.ctx(), seed.Address(), goodToken), ErrLostLog)
	for _, n := range others(nodes, lost) {
		f.waitForLostLog(n, lost.Number())
	}
	withLog := f.restart(lost) // the member was only down
	if seed.HasLostLog(f.ctx(), lost.Number()) {
		t.Error("HasLostLog returns true although the member has its log: another node has the same number")
	}
	f.kill(withLog)
	f.nodes[lost.Number()] = back
	f.remove(seed, lost.Number())
	f.noError(back.Join(f.ctx(), seed.Address(), goodToken))
}

// waitForLostLog calls HasLostLog until it returns true. One call waits only a second for the node.
func (f *fixture) waitForLostLog(asked *node, number uint32) {
	f.t.Helper()
	what := fmt.Sprintf("node %d to report that node %d has lost its log", asked.Number(), number)
	f.waitFor(what, func() bool { return asked.HasLostLog(f.ctx(), number) })
}
