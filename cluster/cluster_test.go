package cluster

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"go.etcd.io/bbolt"

	"tumbler/cluster/storage"
)

func TestAnyMemberCanPropose(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.steadyCluster(3)
	for i, n := range nodes {
		word := fmt.Sprintf("word%d", i)
		if got, want := f.propose(n, word), word+" 1"; got != want {
			t.Errorf("node %d: got %q, want %q", n.Number(), got, want)
		}
		for _, m := range nodes {
			f.noError(m.ReadIndex(f.ctx()))
			if m.fsm.Count(word) != 1 {
				t.Errorf("node %d does not see %s from node %d after ReadIndex", m.Number(), word, n.Number())
			}
		}
	}
	leader := f.leader(nodes...)
	f.waitFor("all members to be alive in gossip", func() bool {
		for _, n := range nodes {
			for _, m := range n.Members() {
				if !m.Voter || !m.Alive || m.Leader != (m.Number == leader.Number()) {
					return false
				}
			}
		}
		return len(nodes[2].Members()) == 3
	})
	f.isError(nodes[0].Bootstrap(f.ctx()), ErrAlreadyBootstrapped)
}

func TestNodeWithoutCluster(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	n := f.open(f.config(1))
	_, err := n.Propose(f.ctx(), []byte("a"), nil)
	f.isError(err, ErrNotBootstrapped)
	f.isError(n.ReadIndex(f.ctx()), ErrNotBootstrapped)
	f.isError(n.Leave(f.ctx()), ErrNotBootstrapped)
	second := f.open(f.config(2))
	f.isError(second.Join(f.ctx(), n.Address(), goodToken), ErrSeed)
	f.isError(second.Join(f.ctx(), second.Address(), goodToken), ErrNumberTaken)
	f.isError(second.Join(f.ctx(), "127.0.0.1:1", goodToken), ErrSeed)
	if err := second.Join(f.ctx(), "nonsense", goodToken); !errorContains(err, "host:port") {
		t.Errorf("an invalid address: %v", err)
	}
}

func TestProposalsSurviveKilledLeader(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(3)
	leader := f.leader(nodes...)
	rest := others(nodes, leader)
	f.propose(rest[0], "before")

	var answers []chan string
	for i := range 20 {
		answer := make(chan string, 1)
		answers = append(answers, answer)
		go func() {
			b, err := rest[i%2].Propose(f.ctx(), fmt.Appendf(nil, "while%d", i), nil)
			answer <- fmt.Sprintf("%s %v", b, err)
		}()
	}
	start := time.Now()
	joining := f.open(f.config(4))
	f.kill(leader)
	f.noError(joining.Join(f.ctx(), rest[0].Address(), goodToken)) // through a member that still forwards to the killed leader
	for i, answer := range answers {
		if got := <-answer; !strings.HasPrefix(got, fmt.Sprintf("while%d ", i)) || !strings.HasSuffix(got, "<nil>") {
			t.Errorf("proposal %d: %s", i, got)
		}
	}
	t.Logf("writes resumed within %v", time.Since(start))
	if next := f.leader(rest...); next == leader {
		t.Error("the killed node is still the leader")
	}
	f.waitFor("gossip to report that the node is down", func() bool {
		for _, m := range rest[0].Members() {
			if m.Number == leader.Number() {
				return !m.Alive
			}
		}
		return false
	})
	back := f.restart(leader)
	f.noError(back.ReadIndex(f.ctx()))
	if back.fsm.Count("before") != 1 || back.fsm.Count("while7") == 0 {
		t.Error("the restarted node lacks commands that were answered while it was down")
	}
}

func TestClosingLeaderTransfersLeadership(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(3)
	leader := f.leader(nodes...)
	rest := others(nodes, leader)
	subscription := leader.LeaderCh()
	f.stop(leader)
	for open := true; open; {
		_, open = <-subscription // closed by Close
	}
	f.isError(leader.ReadIndex(f.ctx()), ErrShutdown)
	_, err := leader.Propose(f.ctx(), []byte("a"), nil)
	f.isError(err, ErrShutdown)
	f.propose(rest[0], "after")
}

func TestClusterRestart(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(3)
	table := bytes.Repeat([]byte("table"), storage.MinTableFileSize)
	_, err := nodes[1].Propose(f.ctx(), []byte("with a table"), table)
	f.noError(err)
	f.propose(nodes[2], "without")
	for _, n := range nodes {
		f.kill(n)
	}
	for i, n := range nodes {
		nodes[i] = f.restart(n)
	}
	for _, n := range nodes {
		f.noError(n.ReadIndex(f.ctx()))
		if n.fsm.Count("with a table") != 1 || n.fsm.Count("without") != 1 || n.fsm.tables["with a table"] != len(table) {
			t.Errorf("node %d has lost a command or a table", n.Number())
		}
	}
	entries, err := nodes[0].LogEntries(1, 100)
	f.noError(err)
	found := false
	for _, e := range entries {
		if string(e.Data) == "with a table" {
			found = e.Type == "command" && e.ExtensionSize == int64(len(table)) && e.ExtensionDigest == sha256.Sum256(table)
		}
	}
	if !found {
		t.Errorf("LogEntries does not show the table: %+v", entries)
	}
	if some, err := nodes[0].LogEntries(2, 2); err != nil || len(some) != 2 || some[0].Index != 2 {
		t.Errorf("LogEntries(2, 2): %+v, %v", some, err)
	}
}

func TestFailedStateMachineStopsNode(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	n := f.cluster(1)[0]
	f.propose(n, "good")
	_, err := n.Propose(f.ctx(), []byte("fail"), nil)
	f.isError(err, ErrShutdown)
	f.isError(err, ErrOutcomeUnknown)
	f.waitFor("the node to stop", func() bool { return n.Err() != nil })
	if !errorContains(n.Err(), "this state machine is broken") {
		t.Errorf("Err returned %v, want the error of the state machine", n.Err())
	}
	_, err = n.Propose(f.ctx(), []byte("later"), nil)
	f.isError(err, ErrShutdown)
	if n.fsm.Count("later") != 0 {
		t.Error("the state machine got an entry after its failure")
	}
}

func TestProposeWithoutMajority(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(2)
	leader := f.leader(nodes...)
	other := others(nodes, leader)[0]
	f.kill(leader)
	short, cancel := context.WithTimeout(f.ctx(), 300*time.Millisecond)
	defer cancel()
	_, err := other.Propose(short, []byte("nowhere"), nil)
	f.isError(err, context.DeadlineExceeded)
	if !errors.Is(err, ErrNoLeader) && !errors.Is(err, ErrOutcomeUnknown) {
		t.Errorf("without a majority, Propose returned %v, want ErrNoLeader or ErrOutcomeUnknown", err)
	}
	if _, err := other.Propose(f.ctx(), nil, nil); err == nil {
		t.Error("Propose accepted an empty command")
	}
	if _, err := other.Propose(f.ctx(), []byte("a"), make([]byte, maxProposal)); !errors.Is(err, ErrTooLarge) {
		t.Errorf("a proposal that is too large: got %v, want ErrTooLarge", err)
	}
}

// TestLibrarySettings checks settings of Bolt and Raft that no other test would miss.
func TestLibrarySettings(t *testing.T) {
	dir := t.TempDir()
	config, err := Config{
		Number: 1, Dir: dir, Address: "127.0.0.1:0", FSM: newTestFSM(t.TempDir()),
	}.withDefaults()
	if err != nil {
		t.Fatal(err)
	}
	c := &Cluster{cfg: config, log: openTestLog(t, dir)}

	bolt := reflect.ValueOf(c.log.Bolt).Elem().FieldByName("conn").Elem()
	if bolt.FieldByName("NoSync").Bool() {
		t.Error("Bolt does not sync, so a confirmed entry can be lost")
	}
	if !bolt.FieldByName("NoFreelistSync").Bool() || bolt.FieldByName("FreelistType").String() != string(bbolt.FreelistMapType) {
		t.Error("Bolt writes its free list with every commit, or uses the slow kind of free list")
	}
	conf := c.raftConfig(hclog.NewNullLogger())
	if n := conf.MaxAppendEntries; n != 32 { // Raft keeps up to 128 groups of that many tables in memory
		t.Errorf("Raft sends up to %d entries in one message", n)
	}
	if !conf.NoSnapshotRestoreOnStart {
		t.Error("at every start, Raft replaces the state with an older snapshot")
	}
}
