package cluster

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"tumbler/cluster/reads"
	"tumbler/tests/fixtures/level"
)

// TestDeposedLeaderServesNoReads: the old leader is disconnected, but does not step down, because
// its lease is longer than the test. The others have elected another leader.
func TestDeposedLeaderServesNoReads(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	old, rest := f.clusterWithStaleLeader()
	f.propose(old, "x")
	f.noError(old.ReadIndex(f.ctx()))

	f.network.Cut(1, 2, 3)
	next := f.leader(rest...)
	f.propose(next, "written at the new leader")
	if number, ok := old.Leader(); !ok || number != 1 {
		t.Fatalf("node 1 has stepped down, so this test is not valid (leader: %d)", number)
	}
	short, cancel := context.WithTimeout(f.ctx(), 500*time.Millisecond)
	defer cancel()
	if err := old.ReadIndex(short); err == nil {
		t.Fatal("the old leader served a read without a confirmed command")
	}
	// A command on the old leader is not committed, and the outcome is unknown.
	proposing, giveUp := context.WithCancel(f.ctx())
	defer giveUp()
	last, answer := old.raft.LastIndex(), make(chan error, 1)
	go func() {
		_, err := old.Propose(proposing, []byte("lost"), bigTable())
		answer <- err
	}()
	f.waitFor("the old leader's log to have the entry", func() bool { return old.raft.LastIndex() > last })
	giveUp()
	f.isError(<-answer, ErrOutcomeUnknown)

	f.network.Heal()
	f.noError(old.ReadIndex(f.ctx()))
	if old.fsm.Count("written at the new leader") != 1 {
		t.Error("a confirmed command is missing after ReadIndex")
	}
	if old.fsm.Count("lost") != 0 {
		t.Error("an entry was applied that no majority has")
	}
	f.waitFor("the table of the replaced entry to be deleted", func() bool { return len(tableFiles(old.config.Dir)) == 0 })
}

// clusterWithStaleLeader creates a cluster whose leader, node 1, does not step down when it loses
// the connection to the others.
func (f *fixture) clusterWithStaleLeader() (leader *node, rest []*node) {
	f.t.Helper()
	nodes := f.cluster(3)
	f.kill(nodes[0])
	config := nodes[0].config
	config.HeartbeatTimeout, config.ElectionTimeout, config.commitTimeout = time.Hour, time.Hour, time.Millisecond
	old, rest := f.open(config), nodes[1:]
	f.noError(old.ReadIndex(f.ctx()))
	f.transfer(rest[0], old.Number())
	return old, rest
}

// TestVerifyLeaderIsNotEnoughForReads shows why ReadIndex does not use Raft's VerifyLeader. The
// leader is paused while acknowledgements are on their way to it. The others elect another leader,
// which confirms a command. Then the old leader resumes and gets the old acknowledgements, so
// VerifyLeader succeeds, but ReadIndex must not. It depends on chance whether acknowledgements are
// on their way, so the test tries several times.
func TestVerifyLeaderIsNotEnoughForReads(t *testing.T) {
	level.CI(t)
	believed := 0
	for range 8 {
		if verifyLeaderBelievesOldAcknowledgements(t) {
			believed++
		}
		if believed == 3 || t.Failed() { // several times, because a wrong ReadIndex would not fail every time
			return
		}
	}
	if believed == 0 {
		t.Error("VerifyLeader never accepted old acknowledgements, so this test is not valid")
	}
}

func verifyLeaderBelievesOldAcknowledgements(t *testing.T) (believed bool) {
	f := newFixture(t)
	old, rest := f.clusterWithStaleLeader()
	f.propose(old, "x")
	f.noError(old.ReadIndex(f.ctx())) // otherwise the read below would first need a new entry, and fail for another reason
	resume := f.network.Pause(1, 2, 3)
	defer func() {
		resume()
		f.network.Cut(1, 2, 3) // so that no node waits for answers that never come
	}()
	next := f.leader(rest...)
	f.propose(next, "written at the new leader")

	reading, giveUp := context.WithCancel(f.ctx())
	defer giveUp()
	read := make(chan error, 1)
	go func() { read <- old.ReadIndex(reading) }()
	f.waitFor("the read to begin", func() bool { return strings.Contains(stacks(), "(*Protocol).confirmedIndex") })
	verified := make(chan error, 1)
	future := old.raft.VerifyLeader()
	go func() { verified <- old.resultOf(future) }()
	for range 64 { // afterwards Raft's main loop has received the request above
		f.isError(old.raft.BootstrapCluster(raft.Configuration{Servers: []raft.Server{{ID: "1", Address: "x"}}}).Error(), raft.ErrCantBootstrap)
	}
	resume()
	time.AfterFunc(time.Second, giveUp) // enough for the old acknowledgements to arrive
	if err := <-read; err == nil {
		t.Error("the old leader served a read without a confirmed command")
	}
	if old.fsm.Count("written at the new leader") != 0 {
		t.Error("the old leader has the new command, so this test is not valid")
	}
	select {
	case err := <-verified:
		return err == nil
	default:
		return false
	}
}

// TestReadsSeeFinishedWritesWhileLeadersChange: after a command was answered, ReadIndex on any node
// waits for it, even while the leader changes. The test is not parallel, because its load makes the
// nodes of other tests miss their timeouts.
func TestReadsSeeFinishedWritesWhileLeadersChange(t *testing.T) {
	f := newFixture(t)
	nodes := f.cluster(3)
	ctx, cancel := context.WithCancel(f.ctx())
	var wg sync.WaitGroup
	wg.Go(func() {
		for i := 0; ctx.Err() == nil; i++ {
			_ = nodes[i%3].TransferLeadership(ctx, 0) // fails if another transfer is running
		}
	})
	var workers sync.WaitGroup
	for w := range 4 {
		workers.Go(func() {
			for i := range 25 {
				word := fmt.Sprintf("w%d-%d", w, i)
				if _, err := nodes[(w+i)%3].Propose(f.ctx(), []byte(word), nil); err != nil {
					t.Errorf("Propose: %v", err)
					return
				}
				reader := nodes[(w+2*i+1)%3]
				if err := reader.ReadIndex(f.ctx()); err != nil {
					t.Errorf("ReadIndex: %v", err)
					return
				}
				if reader.fsm.Count(word) == 0 {
					t.Errorf("node %d does not see %s", reader.Number(), word)
				}
			}
		})
	}
	workers.Wait()
	cancel()
	wg.Wait()
}

// TestReadHasNoUnknownOutcome: a node closes while it waits for the leader's answer to a read. A
// read changes nothing, so the error must not be ErrOutcomeUnknown.
func TestReadHasNoUnknownOutcome(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.steadyCluster(2)
	leader := f.leader(nodes...)
	follower := others(nodes, leader)[0]
	asked := make(chan struct{})
	ask := sync.OnceFunc(func() { close(asked) })
	replaceHandler(leader, methodRead, func(context.Context, Peer, []byte) ([]byte, error) {
		ask()
		return nil, ErrShutdown // so the follower tries again
	})
	read := make(chan error, 1)
	go func() { read <- follower.ReadIndex(f.ctx()) }()
	<-asked
	f.stop(follower)
	err := <-read
	f.isError(err, ErrShutdown)
	if errors.Is(err, ErrOutcomeUnknown) {
		t.Errorf("ReadIndex on a node that closes: got %v, want no ErrOutcomeUnknown", err)
	}
}

func TestFollowerReadWaitsUntilApplied(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.steadyCluster(3)
	leader := f.leader(nodes...)
	slow := others(nodes, leader)[0]
	release := slow.fsm.Block()
	defer release()
	f.propose(leader, "x")
	short, cancel := context.WithTimeout(f.ctx(), 200*time.Millisecond)
	defer cancel()
	f.isError(slow.ReadIndex(short), context.DeadlineExceeded)
	release()
	f.noError(slow.ReadIndex(f.ctx()))
	if slow.fsm.Count("x") != 1 {
		t.Error("ReadIndex returned before the command was applied")
	}
}

// TestReadsNeverGoBackInTime: the leader's state machine is busy, for instance with a checkpoint,
// so a follower applies a command first. After a read on the follower has seen the command, a read
// on the leader must see it too.
func TestReadsNeverGoBackInTime(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.steadyCluster(3)
	leader := f.leader(nodes...)
	follower := others(nodes, leader)[0]
	release := leader.fsm.Block()
	defer release()
	go func() { _, _ = leader.Propose(leader.ctx, []byte("x"), nil) }()
	f.waitFor("the follower to have the command", func() bool { return follower.fsm.Count("x") == 1 })
	f.noError(follower.ReadIndex(f.ctx()))
	short, cancel := context.WithTimeout(f.ctx(), 200*time.Millisecond)
	defer cancel()
	f.isError(leader.ReadIndex(short), context.DeadlineExceeded)
	release()
	f.noError(leader.ReadIndex(f.ctx()))
	if leader.fsm.Count("x") != 1 {
		t.Error("the leader served a read from an older state")
	}
}

// wordsView implements reads.View.
type wordsView struct {
	index uint64
	count int // of the word x
}

func (v wordsView) VisibleIndex() uint64 { return v.index }
func (wordsView) Close() error           { return nil }

// read returns how often a client of a node sees the word x.
func (n *node) read(ctx context.Context) (int, error) {
	view, err := reads.Read(ctx, n.Reads(), func() (wordsView, error) {
		n.fsm.mu.Lock()
		defer n.fsm.mu.Unlock()
		return wordsView{n.fsm.index, n.fsm.counts["x"]}, nil
	})
	return view.count, err
}

// clusterWithLeases creates a cluster whose leases end only if the test advances their clock. Its
// leader rejects the command "rejected" without the log.
func (f *fixture) clusterWithLeases() (leader *node, followers []*node, endLeases func()) {
	f.t.Helper()
	var now atomic.Int64
	now.Store(int64(time.Hour))
	endLeases = func() { now.Add(int64(reads.WaitTime)) }
	for number := range uint32(3) {
		config := f.config(number + 1)
		config.HeartbeatTimeout, config.ElectionTimeout = 3*time.Second, 3*time.Second // a new leader would wait for the clock
		config.ReadLeases, config.LeaseClock = true, func() time.Duration { return time.Duration(now.Load()) }
		config.VerifyProposal = func(_ context.Context, _ uint32, data []byte) ([]byte, error) {
			return map[string][]byte{"rejected": data}[string(data)], nil
		}
		followers = append(followers, f.open(config))
		if endLeases(); number == 0 {
			f.noError(followers[0].Bootstrap(f.ctx()))
		} else {
			f.noError(followers[number].Join(f.ctx(), followers[0].Address(), goodToken))
		}
	}
	f.t.Cleanup(endLeases)
	return followers[0], followers[1:], endLeases
}

// waitsForLeases checks that do ends when the leases are over, and not before.
func (f *fixture) waitsForLeases(what string, endLeases func(), do func(context.Context) error) {
	f.t.Helper()
	ended := make(chan error, 1)
	go func() { ended <- do(f.ctx()) }()
	select {
	case err := <-ended:
		f.t.Fatalf("%s has ended while a lease lasts (%v)", what, err)
	case <-time.After(300 * time.Millisecond):
	}
	endLeases()
	f.noError(<-ended)
}

func TestAnswersWaitForHolders(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	leader, followers, endLeases := f.clusterWithLeases()
	holder := followers[0]
	for want := range 3 {
		if got := must(holder.read(f.ctx())); got != want {
			t.Errorf("after %d answered commands the holder shows %d", want, got)
		}
		f.propose(followers[1], "x")
	}
	defer holder.fsm.Block()()
	f.waitsForLeases("a command", func() {
		f.waitsForLeases("a rejection", endLeases, func(ctx context.Context) error {
			_, err := leader.Propose(ctx, []byte("rejected"), nil)
			return err
		})
	}, func(ctx context.Context) error {
		_, err := leader.Propose(ctx, []byte("x"), nil)
		return err
	})
	short, cancel := context.WithTimeout(f.ctx(), 100*time.Millisecond)
	defer cancel()
	if count, err := holder.read(short); err == nil {
		t.Errorf("the holder shows %d of 4 commands after its lease", count)
	}
}

func TestChangesWaitForLeases(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	leader, followers, endLeases := f.clusterWithLeases()
	must(leader.read(f.ctx()))
	f.waitsForLeases("a removal", endLeases, func(ctx context.Context) error { return leader.Remove(ctx, followers[1].Number()) })
	must(followers[0].read(f.ctx()))
	f.waitsForLeases("a hand-over", endLeases, func(ctx context.Context) error { return leader.TransferLeadership(ctx, followers[0].Number()) })
}
