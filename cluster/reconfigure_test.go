package cluster

import (
	"context"
	"errors"
	"net"
	"slices"
	"testing"
	"time"
)

func TestLeave(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(3)
	leader := f.leader(nodes...)
	f.noError(leader.Leave(f.ctx()))
	rest := others(nodes, leader)
	f.stop(leader)
	next := f.leader(rest...)
	if len(next.Members()) != 2 {
		t.Fatalf("the members after the leader has left are %+v, want 2", next.Members())
	}
	follower := others(rest, next)[0]
	f.isError(next.Remove(f.ctx(), 77), ErrNotMember)
	if removed := next.RemovedMembers(); !slices.Equal(removed, []uint32{leader.Number()}) {
		t.Errorf("the removed members are %d, want only the former leader", removed)
	}
	f.noError(follower.Leave(f.ctx()))
	f.noError(follower.Join(f.ctx(), next.Address(), goodToken)) // with its old log
	f.propose(follower, "back again")
	f.noError(follower.Leave(f.ctx()))
	f.stop(follower)
	f.propose(next, "alone")
	f.isError(next.Leave(f.ctx()), ErrLastVoter)
	f.isError(next.TransferLeadership(f.ctx(), 0), ErrLastVoter)
}

// TestRemovalNeedsMajorityOfRemainingVoters: two of five nodes are down. If a running one is
// removed, only two of the four remaining voters are left, which is no majority.
func TestRemovalNeedsMajorityOfRemainingVoters(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.steadyCluster(5)
	leader := f.leader(nodes...)
	rest := others(nodes, leader)
	f.kill(rest[0])
	f.kill(rest[1])
	for _, down := range rest[:2] { // accept connections without an answer, like a machine that has disappeared
		silent := must(net.Listen("tcp", down.Address()))
		defer silent.Close()
	}
	inTime, cancel := context.WithTimeout(f.ctx(), 4*time.Second)
	defer cancel()
	f.isError(leader.Remove(inTime, rest[2].Number()), ErrNoMajority)
	f.remove(leader, rest[0].Number())
	f.remove(leader, rest[2].Number())
	f.propose(leader, "after the removals")
}

func TestTransferLeadership(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.steadyCluster(3)
	leader := f.leader(nodes...)
	rest := others(nodes, leader)
	leading := rest[0].LeaderCh()
	if <-leading {
		t.Error("a follower reports that it is the leader")
	}
	f.noError(rest[1].TransferLeadership(f.ctx(), rest[0].Number()))
	if got, _ := rest[1].Leader(); got != rest[0].Number() {
		t.Errorf("the leader is node %d", got)
	}
	if !<-leading {
		t.Error("the new leader does not report it")
	}
	f.isError(leader.TransferLeadership(f.ctx(), 9), ErrNotMember)
	f.noError(leader.TransferLeadership(f.ctx(), 0))
	if <-leading {
		t.Error("the old leader does not report that it stepped down")
	}
	f.noError(rest[0].TransferLeadership(f.ctx(), leader.Number()))
	f.noError(leader.TransferLeadership(f.ctx(), leader.Number()))
}

// TestLeaderChecksRemoval: the request can come from a member whose host is compromised.
func TestLeaderChecksRemoval(t *testing.T) { testRemovalRejectedBy(t, 1) }

// TestRemovalNeedsOtherVoters: the state on the leader's disk may have been changed.
func TestRemovalNeedsOtherVoters(t *testing.T) { testRemovalRejectedBy(t, 2) }

// testRemovalRejectedBy checks that no member can be removed if the given member rejects it. Node 1
// is the leader.
func testRemovalRejectedBy(t *testing.T, who uint32) {
	f := newFixture(t)
	config := func(number uint32) Config {
		c := f.config(number)
		if number == who {
			c.MayRemove = func(context.Context, uint32) error { return errors.New("not removable") }
		}
		return c
	}
	leader := f.open(config(1))
	f.noError(leader.Bootstrap(f.ctx()))
	for number := uint32(2); number <= 3; number++ {
		f.noError(f.open(config(number)).Join(f.ctx(), leader.Address(), goodToken))
	}
	f.transfer(leader, 1)
	f.isError(f.nodes[2].Remove(f.ctx(), 3), ErrNotRemovable)
	f.isError(f.nodes[2].Remove(f.ctx(), 1), ErrNotRemovable) // the leader must check this before it transfers the leadership
}
