package cluster

import (
	"context"
	"encoding/json"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"tumbler/tests/fixtures/level"
)

// TestRemovedNodeStaysRejectedWhenItsNumberIsReused: the removed node still has its log and its
// certificate, and knows the id of the new node.
func TestRemovedNodeStaysRejectedWhenItsNumberIsReused(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(3)
	f.transfer(nodes[0], 1)
	leader, old := nodes[0], nodes[2]
	f.remove(leader, 3)
	f.stop(old)
	successor := f.open(f.config(3))
	f.noError(successor.Join(f.ctx(), leader.Address(), goodToken))
	removed := f.open(old.config)
	f.nodes[3], f.nodes[1000] = successor, removed // so that both are closed at the end

	for _, id := range []raft.ServerID{old.id, successor.id} {
		if err := f.intruder(leader, old.memberships.signer, id).appendForged(leader, 1<<60); err == nil {
			t.Errorf("Raft accepts an entry of the removed node as %s", id)
		}
	}
	for method, h := range leader.calls.handlers {
		var err error
		f.waitFor("an answer to "+method, func() bool { // the leader closes the connection of a stranger who is slow to read
			_, err = removed.calls.callMember(f.ctx(), leader.id, method, nil)
			return h.callers != membersOnly || !errors.Is(err, ErrUnreachable)
		})
		if h.callers == membersOnly && !errors.Is(err, ErrNotAuthorized) {
			t.Errorf("the removed node called %s: got %v, want ErrNotAuthorized", method, err)
		}
	}
	f.isError(leader.checkMemberAt(f.ctx(), removed.Address(), successor.id), ErrLostLog) // so it gets no entries either
	f.propose(successor, "by the successor")
	if leader.fsm.Count("forged") != 0 || leader.raft.CurrentTerm() >= 1<<60 {
		t.Error("the removed node changed the log")
	}
}

// TestOutdatedNodeRejectsRemovedMember: a node that was disconnected gets a message, and first
// compares memberships. If the result is that the sender was removed, the node must reject the
// message.
func TestOutdatedNodeRejectsRemovedMember(t *testing.T) {
	level.CI(t)
	f := newFixture(t)
	nodes := f.cluster(4)
	leader := f.leader(nodes...)
	away, gone := others(nodes, leader)[0], others(nodes, leader)[1]
	for _, n := range others(nodes, away) {
		f.network.Cut(away.Number(), n.Number())
	}
	f.remove(leader, gone.Number())
	away.membersConfirmedAt.at.Store(nil) // as after membershipTTL
	away.compareMu.Lock()                 // as if a comparison were running
	heard := make(chan error, 1)
	go func() { heard <- away.authorize(gone.id) }()
	f.waitFor("the node to wait for the comparison", func() bool { return strings.Contains(stacks(), "cluster.(*Cluster).authorize") })
	f.noError(away.memberships.merge(leader.memberships.all()))
	away.membersConfirmedAt.set(time.Now())
	away.compareMu.Unlock()
	f.isError(<-heard, ErrNotAuthorized)
}

// TestMembershipAnswerIsBoundToTheAsker: otherwise a compromised member could forward a request
// under its own id, so that this node never learns that its log is old.
func TestMembershipAnswerIsBoundToTheAsker(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(3)
	asker, relay, third := nodes[0], nodes[1], nodes[2]
	replaceHandler(relay, methodRelay, func(ctx context.Context, _ Peer, body []byte) ([]byte, error) {
		var sent relayRequest
		check(json.Unmarshal(body, &sent))
		var request membershipRequest
		check(json.Unmarshal(sent.Request, &request))
		request.ID = relay.id
		return relay.calls.callMember(ctx, sent.To, methodMembership, must(json.Marshal(request)))
	})
	_, err := asker.askMemberships(f.ctx(), third.id, []raft.ServerID{relay.id}, nil)
	f.isError(err, ErrWrongPeer)
}

// clusterWithReplacedMembers creates a cluster of nodes 1, 2 and 3, stops node 3, and replaces
// nodes 1 and 2 with 4 and 5. It returns all five.
func (f *fixture) clusterWithReplacedMembers() []*node {
	nodes := f.cluster(3)
	f.transfer(nodes[0], 1)
	f.kill(nodes[2])
	for number := uint32(4); number <= 5; number++ {
		n := f.open(f.config(number))
		f.noError(n.Join(f.ctx(), nodes[0].Address(), goodToken))
		nodes = append(nodes, n)
	}
	for _, gone := range nodes[:2] {
		f.remove(nodes[3], gone.Number())
		f.stop(gone)
	}
	return nodes
}

// TestReturningMemberFollowsNewMembers: all other members were replaced while node 3 was down. It
// follows the new ones, and a removed node cannot deceive it.
func TestReturningMemberFollowsNewMembers(t *testing.T) {
	level.CI(t)
	t.Parallel()
	f := newFixture(t)
	nodes := f.clusterWithReplacedMembers()
	away := nodes[2]
	f.propose(nodes[3], "while it was away")
	f.network.Cut(3, 4, 5)
	away = f.restart(away)
	last := away.raft.LastIndex()
	f.network.Heal()
	for _, s := range []signer{nodes[0].memberships.signer, testSigners(66)[66]} {
		if err := f.intruder(away, s, s.id).appendForged(away, 1<<60); err == nil {
			t.Errorf("node 3 accepted an entry of %s", s.id)
		}
	}
	if away.RemovedBy() != nil {
		t.Error("node 3 reports that it was removed")
	}
	f.waitFor("node 3 to follow the new leader", func() bool { return away.fsm.Count("while it was away") == 1 })
	f.noError(away.ReadIndex(f.ctx()))
	if away.raft.CurrentTerm() >= 1<<60 || away.fsm.Count("forged") != 0 || away.raft.LastIndex() <= last {
		t.Errorf("node 3 accepted forged messages: term %d", away.raft.CurrentTerm())
	}
}

// TestRemovedNodeCannotUseOldConfiguration: node 1 was replaced with node 4 while node 3 was down.
// Node 3 knows the leader again, but has not stored the entries yet that remove node 1.
func TestRemovedNodeCannotUseOldConfiguration(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(3)
	one, two, away := nodes[0], nodes[1], nodes[2]
	f.transfer(one, 2)
	f.kill(away)
	_ = must(two.Propose(f.ctx(), []byte("a table"), bigTable()))
	four := f.open(f.config(4))
	f.noError(four.Join(f.ctx(), two.Address(), goodToken))
	f.remove(two, 1)
	f.network.Cut(3, 1, 2, 4)
	away = f.restart(away)
	written := make(chan struct{})
	t.Cleanup(func() { close(written) })
	away.log.WaitForCapacity = func(uint64, int64) { <-written }
	f.network.Heal()
	f.waitFor("node 3 to know the leader", func() bool { _, known := away.Leader(); return known })
	if _, known := away.server(1); !known {
		t.Fatal("node 3 already has the new configuration, so this test is not valid")
	}
	forger := f.intruder(away, one.memberships.signer, one.id)
	if err := forger.heartbeat(away, 1<<60); err == nil {
		t.Error("Raft accepted a message of a removed node")
	}
	for method, h := range away.calls.handlers {
		if h.callers != membersOnly {
			continue
		}
		err := ErrUnreachable
		for errors.Is(err, ErrUnreachable) && f.ctx().Err() == nil { // the node also closes connections of nodes that it does not know
			_, err = one.calls.callMember(f.ctx(), away.id, method, commitNotice{1 << 60, entryID{1, 1}}.appendTo(nil))
		}
		if !errors.Is(err, ErrNotAuthorized) {
			t.Errorf("a removed node called %s: got %v, want ErrNotAuthorized", method, err)
		}
	}
	if term := away.raft.CurrentTerm(); term >= 1<<60 {
		t.Errorf("node 3 accepted term %d", term)
	}
}

// TestReturningMemberCompletesMajority: the voters are 3, 4 and 5. Node 5 is down, so node 4 needs
// the vote of node 3, which does not know node 4 yet.
func TestReturningMemberCompletesMajority(t *testing.T) {
	level.CI(t)
	t.Parallel()
	f := newFixture(t)
	nodes := f.clusterWithReplacedMembers()
	away := nodes[2]
	f.kill(nodes[4])
	away = f.restart(away)
	f.propose(nodes[3], "by two of three")
	f.noError(away.ReadIndex(f.ctx()))
}

// TestRemovedNodeCannotDeceiveIsolatedMember: node 5 reaches only node 4, which is removed.
// Messages of node 4 do not prove that it is still a member.
func TestRemovedNodeCannotDeceiveIsolatedMember(t *testing.T) {
	level.CI(t)
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(5)
	f.transfer(nodes[0], 1)
	four, five := nodes[3], nodes[4]
	f.network.Cut(5, 1, 2, 3)
	f.remove(nodes[0], 4)
	f.stop(four)
	removed := f.intruder(five, four.memberships.signer, four.id)
	f.waitFor("node 5 to reject node 4", func() bool { return removed.heartbeat(five, 1) != nil })
	if err := removed.appendForged(five, 1<<60); err == nil || five.fsm.Count("forged") != 0 {
		t.Errorf("node 5 accepted an entry of a removed node: %v", err)
	}
}

// TestMembersAreConfirmedThroughTheLeader: the followers reach only the leader, and compare
// memberships with each other through it.
func TestMembersAreConfirmedThroughTheLeader(t *testing.T) {
	level.CI(t)
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(5)
	f.transfer(nodes[0], 1)
	f.network.Cut(2, 3, 4, 5)
	f.network.Cut(3, 4, 5)
	f.network.Cut(4, 5)
	for _, n := range nodes {
		n.membersConfirmedAt.set(time.Now().Add(-time.Hour))
	}
	f.propose(nodes[0], "in the middle of a star")
	for _, n := range nodes {
		f.noError(n.ReadIndex(f.ctx()))
	}
}

// TestMemberDownForTooManyChangesTrustsNobody: node 3 cannot verify who the members are now. So it
// must also reject the members that it knew before.
func TestMemberDownForTooManyChangesTrustsNobody(t *testing.T) {
	level.CI(t)
	previous := maxMembershipBytes
	t.Cleanup(func() { maxMembershipBytes = previous }) // after all nodes are closed
	maxMembershipBytes = 2100                           // two or three memberships
	f := newFixture(t)
	nodes := f.cluster(3)
	one, away := nodes[0], nodes[2]
	f.transfer(one, 1)
	f.kill(away)
	for number := uint32(4); number <= 5; number++ {
		n := f.open(f.config(number))
		f.noError(n.Join(f.ctx(), one.Address(), goodToken))
		nodes = append(nodes, n)
	}
	f.remove(nodes[3], 1)
	f.stop(one)
	away = f.restart(away)
	f.waitFor("node 3 to find out that it missed changes", func() bool {
		away.compareMu.Lock()
		defer away.compareMu.Unlock()
		return away.missedChanges
	})
	if err := f.intruder(away, one.memberships.signer, one.id).appendForged(away, 1<<60); err == nil || away.fsm.Count("forged") != 0 {
		t.Errorf("node 3 accepted an entry of a removed node: %v", err)
	}
}

// TestPausedNodeConfirmsMembersFirst: a member may have been removed while the node was paused.
func TestPausedNodeConfirmsMembersFirst(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(2)
	one, two := nodes[0], nodes[1]
	f.noError(one.authorize(two.id))
	f.network.Cut(1, 2)
	f.noError(one.authorize(two.id)) // a short disconnection does not matter
	one.compareMu.Lock()             // a comparison that got its answer before the cut must end first
	one.membersConfirmedAt.set(time.Now().Add(-time.Hour))
	one.compareMu.Unlock()
	f.isError(one.authorize(two.id), errMembersUnconfirmed)
	f.network.Heal()
	f.waitFor("both to be connected again", func() bool { return one.authorize(two.id) == nil })
}

// TestUncommittedConfigurationHasNoEffect: a disconnected leader adds a voter. The change is never
// committed.
func TestUncommittedConfigurationHasNoEffect(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(3)
	f.transfer(nodes[0], 1)
	f.network.Cut(1, 2, 3)
	_ = nodes[0].raft.AddVoter("4-"+unknownLogName, "127.0.0.1:1", 0, configTimeout).Error()
	if known := len(nodes[0].Members()); known != 4 {
		t.Fatalf("the leader knows %d members", known)
	}
	f.kill(nodes[0])
	f.network.Heal()
	f.propose(nodes[2], "newest")
	f.kill(nodes[1])
	f.restart(nodes[0])
	f.noError(nodes[2].ReadIndex(f.ctx())) // two of three voters run
}
