package cluster

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/hashicorp/raft"
	"github.com/stretchr/testify/require"

	"tumbler/cluster/storage"
)

// forkHistory lets nodes 1 and 2 commit "acknowledged" while node 3 is down. Then it sets node 2
// back, and lets it commit other entries with node 3. It returns node 1, which is down, and the new
// leader.
func (f *fixture) forkHistory() (ahead, leader *node) {
	nodes := f.cluster(3)
	f.propose(nodes[0], "common")
	f.noError(nodes[2].ReadIndex(f.ctx()))
	f.kill(nodes[2])
	f.kill(nodes[1])
	older := filepath.Join(f.t.TempDir(), "copy")
	check(os.CopyFS(older, os.DirFS(nodes[1].config.Dir)))
	second := f.restart(nodes[1])
	f.leader(nodes[0], second)
	f.propose(nodes[0], "acknowledged")
	f.noError(nodes[0].ReadIndex(f.ctx()))
	require.Positive(f.t, nodes[0].fsm.Count("acknowledged"))
	f.kill(nodes[0])
	f.kill(second)
	second.config.Dir, second.config.AcceptCopy = older, true
	second, third := f.restart(second), f.restart(nodes[2])
	leader = f.leader(second, third)
	for i := range 10 { // a longer log wins if both have the same term
		f.propose(leader, fmt.Sprint("other ", i))
	}
	return nodes[0], leader
}

// raiseTerm makes sure that the leader's term is higher than any in the log of a stopped node.
func (f *fixture) raiseTerm(ahead, leader *node) {
	for leader.raft.CurrentTerm() <= ahead.raft.CurrentTerm() {
		f.transfer(leader, 5-leader.Number())
		leader = f.leader(f.nodes[2], f.nodes[3])
	}
	f.propose(leader, "in a later term")
}

// TestAnotherHistoryErasesNothing: a node that starts again keeps what a majority has forgotten.
func TestAnotherHistoryErasesNothing(t *testing.T) {
	for _, c := range []struct{ bySnapshot, forgetsCommit bool }{{false, false}, {true, false}, {false, true}, {true, true}} {
		t.Run(fmt.Sprintf("%+v", c), func(t *testing.T) {
			t.Parallel()
			f := newFixture(t)
			ahead, leader := f.forkHistory()
			f.raiseTerm(ahead, leader)
			if c.bySnapshot {
				for _, n := range f.nodes {
					f.noError(n.ReadIndex(f.ctx()))
					f.noError(n.EraseBefore(f.ctx(), n.fsm.AppliedIndex()))
				}
			}
			if c.forgetsCommit { // as after a power failure
				check(os.Remove(filepath.Join(ahead.config.Dir, "committed")))
			}
			// The real state machine compares histories. This one only knows that it has applied a
			// word.
			ahead.config.CompareSnapshot = func(_ string, _ uint64, commands []*raft.Log) ([]*raft.Log, error) {
				if !c.forgetsCommit {
					return nil, storage.ErrEntriesLost
				}
				return commands, nil
			}
			n := f.restart(ahead)
			if !c.forgetsCommit {
				// A command is in the log twice if the leader changed while it was proposed.
				require.Equal(t, ahead.fsm.Count("acknowledged"), n.fsm.Count("acknowledged"), "a start applies what was committed")
			}
			f.waitFor("node 1 to stop or follow", func() bool {
				// Node 2 can learn from node 1 that it was set back. Its process would then end.
				if second := f.nodes[2]; second != nil && second.Err() != nil {
					f.kill(second)
				}
				return n.Err() != nil || n.fsm.Count("in a later term") > 0
			})
			kept := must(storage.ReadCommands(filepath.Join(n.config.Dir, storage.SetAsideDir)))
			if n.Err() != nil || !c.forgetsCommit {
				f.isError(n.Err(), storage.ErrEntriesLost)
				kept = must(n.log.Commands(1, must(n.log.LastIndex())))
			}
			require.True(t, slices.ContainsFunc(kept, func(e *raft.Log) bool { return string(e.Data) == "acknowledged" }), "%v", n.Err())
		})
	}
}

// TestOtherEntriesOfTheSameTermStopANode: Raft would take them for its own, and apply later ones.
func TestOtherEntriesOfTheSameTermStopANode(t *testing.T) {
	t.Parallel()
	for _, isInMessage := range []bool{true, false} {
		f := newFixture(t)
		nodes := f.steadyCluster(2)
		leader := f.leader(nodes...)
		n := others(nodes, leader)[0]
		f.propose(n, "own")
		f.noError(n.ReadIndex(f.ctx()))
		own := must(n.log.Entry(n.raft.LastIndex()))
		m := &raft.AppendEntriesRequest{Term: own.Term + 1, PrevLogEntry: own.Index, PrevLogTerm: own.Term, Entries: []*raft.Log{own}}
		f.noError(n.checkHistory(leader.id, m))
		other := *own
		other.Data, m.Term = []byte("other"), m.Term+1
		if isInMessage {
			m.Entries[0] = &other
		} else {
			check(leader.log.Bolt.StoreLog(&other))
		}
		f.isError(n.checkHistory(leader.id, m), storage.ErrEntriesLost)
	}
}

// TestALaterTermBelowTheSnapshotStopsANode: Raft would only reject the entries, again and again.
func TestALaterTermBelowTheSnapshotStopsANode(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	n := f.cluster(1)[0]
	f.propose(n, "acknowledged")
	f.noError(n.EraseBefore(f.ctx(), n.fsm.AppliedIndex()))
	term := n.raft.CurrentTerm()
	f.noError(n.checkHistory("2-other", &raft.AppendEntriesRequest{Term: term + 1, PrevLogEntry: 2, PrevLogTerm: term}))
	f.isError(n.checkHistory("2-other", &raft.AppendEntriesRequest{Term: term + 1, PrevLogEntry: 2, PrevLogTerm: term + 1}), storage.ErrEntriesLost)
}
