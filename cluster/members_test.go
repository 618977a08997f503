package cluster

import (
	"bytes"
	"net"
	"runtime/debug"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"tumbler/tests/fixtures/level"
)

// The tests that move a member do not run with the race detector. It finds a race in Raft when the
// address of a member changes: the leader writes the address while another goroutine reads the id
// (raft v1.7.3, replication.go:660). The id does not change, so the race does no harm.

// TestMemberRemovedDuringAddressChangeStaysRemoved: a member is removed while the leader connects
// to its new address.
func TestMemberRemovedDuringAddressChangeStaysRemoved(t *testing.T) {
	t.Parallel()
	level.WithoutRace(t)
	f := newFixture(t)
	nodes := f.steadyCluster(3)
	leader, moving := nodes[0], nodes[2]
	f.transfer(leader, 1)
	f.kill(moving)
	moving.config.Address = "127.0.0.1:0"
	f.network.Cut(1, 3)
	moving = f.restart(moving)
	var asked atomic.Int64
	released := make(chan struct{})
	release := sync.OnceFunc(func() { close(released) })
	t.Cleanup(release)
	address := moving.Address()
	dialing := func(to string) {
		if to == address && bytes.Contains(debug.Stack(), []byte("followMoves")) { // Raft connects too
			asked.Add(1)
			<-released
		}
	}
	f.network.onDial.Store(&dialing)
	f.waitFor("the leader to get the new address from gossip", func() bool { return leader.gossip.alive()[moving.id] == moving.Address() })
	f.network.Heal()
	f.waitFor("the leader to connect to the new address", func() bool { return asked.Load() > 0 })
	followed := make(chan struct{})
	go func() { leader.followMoves(); close(followed) }()
	f.waitFor("the leader to connect there again", func() bool { return asked.Load() > 1 })
	f.remove(leader, 3)
	release()
	<-followed
	if members := leader.Members(); len(members) != 2 {
		t.Errorf("the members are %+v, want 2", members)
	}
}

func TestNodeMovesToAnotherAddress(t *testing.T) {
	t.Parallel()
	level.WithoutRace(t)
	f := newFixture(t)
	one := f.cluster(1)[0]
	before := one.Address()
	move := func(n *node) *node {
		f.stop(n)
		n.config.Address = "127.0.0.1:0"
		held := must(net.Listen("tcp", n.Address())) // so that no other node gets the old port
		t.Cleanup(func() { held.Close() })
		return f.restart(n)
	}
	one = move(one)
	f.noError(one.ReadIndex(f.ctx()))
	f.waitFor("the only member to correct its own address", func() bool {
		return one.Address() != before && one.Members()[0].Address == one.Address()
	})
	two := f.open(f.config(2))
	f.noError(two.Join(f.ctx(), one.Address(), goodToken))
	f.propose(two, "x")
	f.transfer(two, 1)
	two = f.restart(f.kill(two))
	f.transfer(one, 1)
	two.config.Address = "127.0.0.1:0"
	f.kill(two)
	two = f.restart(two)
	f.noError(two.Join(f.ctx(), one.Address(), goodToken))
	f.propose(two, "y")
	if len(one.Members()) != 2 || one.Members()[1].Address != two.Address() {
		t.Errorf("the members are %+v, want 2 with their current addresses", one.Members())
	}
}

// TestMembersSwapAddresses: two members exchange their addresses. Raft never accepts two members
// with the same address, not even for a moment.
func TestMembersSwapAddresses(t *testing.T) {
	t.Parallel()
	level.WithoutRace(t)
	f := newFixture(t)
	nodes := f.cluster(3)
	one := f.leader(nodes...)
	two, three := others(nodes, one)[0], others(nodes, one)[1]
	f.kill(two)
	f.kill(three)
	two.config.Address, three.config.Address = three.Address(), two.Address()
	two, three = f.restart(two), f.restart(three)
	f.noError(two.Join(f.ctx(), one.Address(), goodToken))
	f.noError(three.Join(f.ctx(), one.Address(), goodToken))
	f.propose(three, "x")
	f.waitFor("the addresses to be corrected", func() bool {
		return !slices.ContainsFunc(one.Members(), func(m Member) bool {
			return m.Number == two.Number() && m.Address != two.Address() || m.Number == three.Number() && m.Address != three.Address()
		})
	})
	f.transfer(f.leader(one, three, two), one.Number())
	f.kill(two)
	next := f.config(9)
	next.Address = two.Address()
	f.noError(f.open(next).Join(f.ctx(), one.Address(), goodToken)) // at the address of a member that is down
}

// TestMovedMemberIsFoundThroughGossip: node 2 moves. Node 1 has an entry that node 2 does not have,
// so only node 1 can become the leader, and needs the vote of node 2. The new address can enter the
// configuration only after that.
func TestMovedMemberIsFoundThroughGossip(t *testing.T) {
	t.Parallel()
	level.WithoutRace(t)
	f := newFixture(t)
	nodes := f.cluster(2)
	one, two := nodes[0], nodes[1]
	f.transfer(one, 1)
	f.propose(one, "x")
	f.network.Cut(1, 2)
	ahead := one.raft.LastIndex()
	go func() { _, _ = one.Propose(one.ctx, []byte("only on node 1"), nil) }()
	f.waitFor("node 1 to have an entry that node 2 does not have, and to step down", func() bool {
		_, leads := one.Leader()
		return one.raft.LastIndex() > ahead && !leads
	})
	f.kill(two)
	f.network.Heal()
	two.config.Address = "127.0.0.1:0"
	two = f.restart(two)
	f.noError(two.Join(f.ctx(), one.Address(), goodToken))
	f.propose(two, "y")
	if members := one.Members(); len(members) != 2 || members[1].Address != two.Address() {
		t.Errorf("the members are %+v, want 2 with their current addresses", members)
	}
}

// TestMembersAnswerWithoutMajority: two of four nodes run. Neither can confirm who the members are,
// so they exchange no gossip.
func TestMembersAnswerWithoutMajority(t *testing.T) {
	level.CI(t)
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(4)
	f.kill(nodes[2])
	f.kill(nodes[3])
	for _, n := range nodes[:2] {
		n.membersConfirmedAt.set(time.Now().Add(-time.Hour))
	}
	f.waitFor("gossip to list only node 1", func() bool { return len(nodes[0].gossip.alive()) == 1 })
	f.waitFor("node 1 to report that only node 2 answers", func() bool {
		members := nodes[0].Members()
		return members[1].Alive && !members[2].Alive && !members[3].Alive
	})
}

// Gossip never drops a member that others still reach, so only a node's own calls can show this.
func TestAMemberThatAnswersNoCallIsNotAlive(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.steadyCluster(3)
	leader := f.leader(nodes...)
	caller, silent := others(nodes, leader)[0], others(nodes, leader)[1]
	isAlive := func(at *node) bool { return at.Members()[silent.Number()-1].Alive }
	f.waitFor("the member to be alive", func() bool { return isAlive(caller) && isAlive(leader) })
	f.network.Cut(caller.Number(), silent.Number())
	f.waitFor("the caller to notice", func() bool { return !isAlive(caller) })
	if _, listed := caller.gossip.alive()[silent.id]; !listed || !isAlive(leader) {
		t.Error("gossip has dropped a member that the leader reaches")
	}
	f.network.Heal()
	f.waitFor("the member to be alive again", func() bool { return isAlive(caller) })
}
