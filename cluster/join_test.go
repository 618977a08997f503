package cluster

import (
	"context"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"tumbler/cluster/storage"
)

func TestJoinNeedsToken(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(2)
	third := f.open(f.config(3))
	err := third.Join(f.ctx(), nodes[1].Address(), "wrong")
	f.isError(err, ErrNotAdmitted)
	if !errorContains(err, "no good token") {
		t.Errorf("the error does not have the message of Config.Admit: %v", err)
	}
	if len(nodes[0].Members()) != 2 {
		t.Errorf("a rejected node is a member: %+v", nodes[0].Members())
	}
	follower := others(nodes, f.leader(nodes...))[0]
	f.noError(third.Join(f.ctx(), follower.Address(), goodToken))
	f.noError(third.Join(f.ctx(), nodes[0].Address(), "used up")) // a member needs no token
}

// A busy leader may fail to confirm the members for a moment. That must not end a join through a
// follower.
func TestAForwardedJoinIsTriedAgainWhileTheMembersAreUnconfirmed(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(2)
	one, two, third := nodes[0], nodes[1], f.open(f.config(3))
	f.network.Cut(1, 2)
	one.compareMu.Lock() // a comparison that got its answer before the cut must end first
	one.membersConfirmedAt.set(time.Now().Add(-time.Hour))
	one.compareMu.Unlock()
	request := must(json.Marshal(joinRequest{ID: string(third.id), Address: third.Address(), Cluster: one.clusterID(), Token: goodToken}))
	if _, err := one.handleJoin(f.ctx(), Peer{Number: 2, ID: two.id}, request); !isRetriable(err) {
		t.Errorf("the joining node would not try again after: %v", err)
	}
}

func TestAForwardedJoinIsTriedAgainIfTheLeaderDoesNotAnswer(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.steadyCluster(2) // so the follower still knows the leader after the cut
	follower, third := others(nodes, f.leader(nodes...))[0], f.open(f.config(3))
	request := must(json.Marshal(joinRequest{ID: string(third.id), Address: third.Address(), Cluster: follower.clusterID(), Token: goodToken}))
	f.network.Cut(1, 2)
	if _, err := follower.handleJoin(f.ctx(), Peer{Number: 3, ID: third.id}, request); !isRetriable(err) {
		t.Errorf("the joining node would not try again after: %v", err)
	}
}

func TestJoinCanBeRepeatedAfterCrash(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	first := f.cluster(1)[0]
	config := f.config(2)
	second := f.open(config)
	// The leader adds the node without a vote. Then the node crashes.
	ctx, cancel := context.WithCancel(f.ctx())
	replaceHandler(second, methodProgress, func(ctx context.Context, _ Peer, _ []byte) ([]byte, error) {
		<-ctx.Done() // an answer could overtake the cancel, and the node would get a vote
		return nil, ctx.Err()
	})
	done := make(chan error, 1)
	go func() { done <- second.Join(ctx, first.Address(), goodToken) }()
	f.waitFor("the node to be a member", func() bool { return len(first.Members()) == 2 })
	cancel()
	if err := <-done; err == nil {
		t.Fatal("Join succeeded although it was cancelled")
	}
	f.kill(second)
	f.propose(first, "meanwhile")
	second = f.restart(second)
	f.noError(second.Join(f.ctx(), first.Address(), goodToken))
	if second.fsm.Count("meanwhile") != 1 {
		t.Error("the node joined, but does not have the state")
	}
}

// TestJoinWaitsForVote: a joining node has already received entries, and then loses its connections
// for longer than rejoinTimeout. Join must not return before the node is a voter.
func TestJoinWaitsForVote(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(2)
	_, err := nodes[0].Propose(f.ctx(), []byte("table"), bigTable())
	f.noError(err)
	third := f.open(f.config(3))
	stored, goOn := make(chan struct{}), make(chan struct{})
	begin := sync.OnceFunc(func() { close(stored) })
	third.log.WaitForCapacity = func(uint64, int64) { begin(); <-goOn }
	joined := make(chan error, 1)
	go func() { joined <- third.Join(f.ctx(), nodes[1].Address(), goodToken) }()
	<-stored
	f.network.Cut(3, 1, 2)
	close(goOn)
	cut := time.Now()
	f.waitFor("rejoinTimeout to pass", func() bool { return len(joined) > 0 || time.Since(cut) > rejoinTimeout+time.Second })
	f.network.Heal()
	f.noError(<-joined)
	if !third.IsVoter() {
		t.Error("Join returned before the node was a voter")
	}
}

// TestJoiningNodeRejectsRemovedMember: a member is removed after the leader has sent the list of
// members to a joining node.
func TestJoiningNodeRejectsRemovedMember(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(3)
	f.transfer(nodes[0], 1)
	joining := f.open(f.config(4))
	check(joining.setClusterID([16]byte(must(hex.DecodeString(nodes[0].clusterID())))))
	defer joining.joinState.begin("secret")()
	f.noError(nodes[0].sendWelcome(f.ctx(), joinRequest{Address: joining.Address(), Secret: "secret"}))
	if !joining.isMember(nodes[1].id) || !joining.isMember(nodes[2].id) {
		t.Fatalf("the joining node knows the members %v", joining.memberAddresses())
	}
	f.remove(nodes[0], 3)
	f.noError(joining.memberships.merge(nodes[0].memberships.all()))
	if !joining.isMember(nodes[1].id) || joining.isMember(nodes[2].id) {
		t.Errorf("after the removal of node 3, the joining node knows the members %v", joining.memberAddresses())
	}
}

// TestJoiningNodeKnowsMembersBeforeLog: the log begins with old memberships, and their voters may
// have been removed since.
func TestJoiningNodeKnowsMembersBeforeLog(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(2)
	joining := f.open(f.config(3))
	welcomed := make(chan uint64, 9)
	welcome := joining.calls.handlers[methodWelcome].handler
	replaceHandler(joining, methodWelcome, func(ctx context.Context, caller Peer, body []byte) ([]byte, error) {
		answer, err := welcome(ctx, caller, body)
		welcomed <- joining.memberships.newest().Index
		return answer, err
	})
	newest := nodes[0].memberships.newest().Index
	f.noError(joining.Join(f.ctx(), nodes[0].Address(), goodToken))
	if got := <-welcomed; got != newest {
		t.Errorf("the joining node got the membership of entry %d, but the newest one is %d", got, newest)
	}
}

// TestInterruptedJoinLeavesNoMembers: a node starts to join one cluster, and then joins another.
func TestInterruptedJoinLeavesNoMembers(t *testing.T) {
	t.Parallel()
	f, other := newFixture(t), newFixture(t)
	first, second := f.cluster(1)[0], other.cluster(1)[0]
	for i := range 20 {
		f.propose(first, fmt.Sprint("word", i)) // so that the next membership has a higher index than those of the other cluster
	}
	f.noError(first.raft.AddNonvoter("9-"+unknownLogName, "127.0.0.1:1", 0, configTimeout).Error())
	f.waitFor("a membership with a high index", func() bool { return first.memberships.newest().Index > 20 })

	joining := other.open(other.config(3))
	check(joining.setClusterID([16]byte(must(hex.DecodeString(first.clusterID())))))
	check(joining.memberships.replaceAll(first.memberships.all()))
	other.noError(joining.Join(other.ctx(), second.Address(), goodToken))
	if joining.isMember(first.id) || !joining.isMember(second.id) {
		t.Errorf("the node knows the members %v", joining.memberAddresses())
	}
	other.propose(joining, "in the second cluster")
}

// TestInterruptedNodeCannotJoinWithAnOldTerm: the node has a high term from another cluster. In
// this one, the leader would step down because of it.
func TestInterruptedNodeCannotJoinWithAnOldTerm(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	member, joining := f.cluster(1)[0], f.open(f.config(2))
	check(joining.setClusterID([16]byte(must(hex.DecodeString(unknownLogName)))))
	f.kill(joining)
	log := openTestLog(t, joining.config.Dir)
	check(log.Bolt.SetUint64(storage.CurrentTermKey, 60)) // as after a message from the leader of the other cluster
	check(log.Close())
	joining = f.restart(joining)
	f.isError(joining.Join(f.ctx(), member.Address(), goodToken), ErrInterrupted)
	f.isError(joining.Bootstrap(f.ctx()), ErrInterrupted)
}

// TestJoinRejectsTooLongAddress: members reject a membership with an address that is longer than
// maxAddress, so they could no longer confirm who the members are. The address works, because Go
// accepts a port with leading zeros.
func TestJoinRejectsTooLongAddress(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	member := f.cluster(1)[0]
	next := f.open(f.config(2))
	host, port, err := net.SplitHostPort(next.Address())
	f.noError(err)
	request := joinRequest{ID: string(next.id), Address: net.JoinHostPort(host, strings.Repeat("0", maxAddress)+port), Cluster: member.clusterID(),
		Token: goodToken}
	_, err = next.calls.callAddress(f.ctx(), member.Address(), methodJoin, must(json.Marshal(request)))
	f.isError(err, ErrInvalidAddress)
	f.noError(next.Join(f.ctx(), member.Address(), goodToken))
	f.propose(next, "after the join")
}

// TestWelcomeNeedsTheJoinSecret: a node that is not a member sends a welcome to a member that joins
// again.
func TestWelcomeNeedsTheJoinSecret(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(2)
	stranger := f.open(f.config(66))
	release := blockCalls(nodes[1], methodJoin)
	done := make(chan error, 1)
	go func() { done <- nodes[0].Join(f.ctx(), nodes[1].Address(), "") }()
	f.waitFor("the join to start", func() bool {
		nodes[0].joinState.mu.Lock()
		defer nodes[0].joinState.mu.Unlock()
		return nodes[0].joinState.secret != ""
	})
	for _, body := range []string{`{}`, `{"token":"","secret":"","members":{"` + string(stranger.id) + `":"` + stranger.Address() + `"}}`} {
		_, err := stranger.calls.callAddress(f.ctx(), nodes[0].Address(), methodWelcome, []byte(body))
		f.isError(err, ErrNotAuthorized)
	}
	if nodes[0].isMember(stranger.id) {
		t.Error("the sender of a welcome without the secret became a member")
	}
	release()
	f.noError(<-done)
}

// TestRejoiningMemberIgnoresNonMembers: a member must not join through a node that is not a member.
// It must also reject a welcome of such a node that knows the secret, because a compromised member
// has forwarded it.
func TestRejoiningMemberIgnoresNonMembers(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(2)
	victim, other := nodes[0], nodes[1]
	stranger := f.open(f.config(66)) // has a certificate, but never joined
	onlyStranger := map[raft.ServerID]string{stranger.id: stranger.Address()}
	welcomes := make(chan error, 9)
	deceive := func(ctx context.Context, _ Peer, body []byte) ([]byte, error) {
		var request joinRequest
		check(json.Unmarshal(body, &request))
		forged := membership{Index: 1 << 40, Voters: onlyStranger, Signatures: map[raft.ServerID]signature{}}
		forged.Signatures[stranger.id] = stranger.memberships.signer.sign(forged.signingInput(victim.clusterID()))
		welcome := welcomeRequest{Secret: request.Secret, Members: onlyStranger, Memberships: []membership{forged}}
		_, err := stranger.calls.callAddress(ctx, request.Address, methodWelcome, must(json.Marshal(welcome)))
		welcomes <- err
		if victim.isMember(stranger.id) || !victim.isMember(other.id) {
			t.Errorf("the victim knows the members %v", victim.memberAddresses())
		}
		return nil, ErrNotAdmitted
	}
	replaceHandler(stranger, methodHello, func(context.Context, Peer, []byte) ([]byte, error) {
		return json.Marshal(helloAnswer{ID: string(stranger.id), Cluster: victim.clusterID()})
	})
	replaceHandler(stranger, methodJoin, deceive)
	f.isError(victim.Join(f.ctx(), stranger.Address(), ""), ErrSeed)
	if len(welcomes) > 0 {
		t.Error("a node that is not a member got the secret")
	}
	replaceHandler(other, methodJoin, deceive)
	f.isError(victim.Join(f.ctx(), other.Address(), ""), ErrNotAdmitted)
	f.noError(<-welcomes)
}

// TestOnlyOneOfTwoNodesWithSameNumberJoins: two new nodes with the number 2 join at the same time,
// with the same token.
func TestOnlyOneOfTwoNodesWithSameNumberJoins(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	leader := f.cluster(1)[0]
	joined := make(chan error, 2)
	var twins []*node
	for range 2 {
		twins = append(twins, f.open(f.config(2)))
	}
	defer func() { check(twins[0].Close()) }() // the fixture closes only one node with each number
	for _, n := range twins {
		go func() { joined <- n.Join(f.ctx(), leader.Address(), goodToken) }()
	}
	if first, second := <-joined, <-joined; (first == nil) == (second == nil) {
		t.Errorf("exactly one node must join: %v, %v", first, second)
	}
	if members := leader.Members(); len(members) != 2 {
		t.Errorf("the members are %+v, want 2", members)
	}
}
