package cluster

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"math"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"tumbler/cluster/storage"
)

// intruder sends forged Raft messages.
type intruder struct {
	*raft.NetworkTransport
	id raft.ServerID // the sender that its messages name
}

// intruder connects to a node with the log and a certificate of another one. Its messages can name
// any sender.
func (f *fixture) intruder(to *node, from signer, id raft.ServerID) intruder {
	f.t.Helper()
	number := must(parseMemberID(from.id))
	creds := must(newCredentials(issueCertificate(f.ca, fmt.Sprint(nodeURI, number)), number, from, hclog.NewNullLogger()))
	dial := func(_ raft.ServerID, timeout time.Duration) (net.Conn, error) {
		ctx, cancel := context.WithTimeout(f.ctx(), timeout)
		defer cancel()
		return dialTLS(ctx, tcp{}, creds, to.Address(), raftProtocol, to.id)
	}
	t := raft.NewNetworkTransportWithConfig(&raft.NetworkTransportConfig{
		Stream: dialOnlyLayer{newChanListener("127.0.0.1:1"), dial}, MaxPool: 1, Timeout: 5 * time.Second,
		MsgpackUseNewTimeFormat: true, Logger: hclog.NewNullLogger(),
	})
	f.t.Cleanup(func() { t.Close() })
	return intruder{t, id}
}

// appendForged sends the command "forged" as the next entry of the victim's log, like the leader of
// a term.
func (i intruder) appendForged(victim *node, term uint64) error {
	last := victim.raft.LastIndex()
	var previous raft.Log
	if err := victim.log.GetLog(last, &previous); err != nil {
		return err
	}
	request := &raft.AppendEntriesRequest{
		RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(i.id), Addr: []byte(i.id)},
		Term:      term, PrevLogEntry: last, PrevLogTerm: previous.Term, LeaderCommitIndex: last + 1,
		Entries: []*raft.Log{{Index: last + 1, Term: term, Type: raft.LogCommand, Data: []byte("forged")}},
	}
	var response raft.AppendEntriesResponse
	err := i.AppendEntries(victim.id, raft.ServerAddress(victim.id), request, &response)
	if err == nil && !response.Success {
		err = errors.New("rejected by Raft")
	}
	return err
}

// heartbeat sends a heartbeat like the leader of a term. Raft answers heartbeats even while it
// writes to the log.
func (i intruder) heartbeat(victim *node, term uint64) error {
	request := &raft.AppendEntriesRequest{RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(i.id), Addr: []byte(i.id)}, Term: term}
	return i.AppendEntries(victim.id, raft.ServerAddress(victim.id), request, &raft.AppendEntriesResponse{})
}

// unknownLogName is the name of a log that no node has.
const unknownLogName = "0123456789abcdef0123456789abcdef"

// TestRaftAcceptsOnlyMembers: no other node can add an entry or raise the term, whichever sender
// its messages name.
func TestRaftAcceptsOnlyMembers(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.steadyCluster(3)
	leader := f.leader(nodes...)
	follower, gone := others(nodes, leader)[0], others(nodes, leader)[1]
	before := f.intruder(follower, gone.memberships.signer, gone.id)
	if err := before.appendForged(follower, 1); !errorContains(err, "rejected by Raft") { // it is a member, but the term is too old
		t.Fatalf("Raft does not get the message of a member: %v", err)
	}
	f.remove(leader, gone.Number())
	f.waitFor("the follower to know that the node was removed", func() bool { return !follower.isMember(gone.id) })
	f.waitFor("the removed node to know that it was removed", func() bool { return gone.RemovedBy() != nil })
	f.stop(gone)
	term := leader.raft.CurrentTerm()
	strangers := testSigners(leader.Number(), 66)
	never, sameNumber := strangers[66], strangers[leader.Number()]
	for name, i := range map[string]intruder{
		"a removed node, on its old connection":             before,
		"a removed node":                                    f.intruder(follower, gone.memberships.signer, gone.id),
		"a removed node, as the leader":                     f.intruder(follower, gone.memberships.signer, leader.id),
		"one that never joined":                             f.intruder(follower, never, never.id),
		"one that never joined, as the leader":              f.intruder(follower, never, leader.id),
		"a member's number with another log":                f.intruder(follower, sameNumber, sameNumber.id),
		"a member's number with another log, as the member": f.intruder(follower, sameNumber, leader.id),
		"a member, as this node":                            f.intruder(follower, leader.memberships.signer, follower.id),
		"nobody":                                            f.intruder(follower, never, ""),
	} {
		for _, at := range []uint64{term, term + 1, 1 << 60} {
			if err := i.appendForged(follower, at); err == nil {
				t.Errorf("%s added an entry in term %d", name, at)
			}
		}
	}
	late := raft.RPC{RespChan: make(chan raft.RPCResponse, 1),
		Command: &raft.AppendEntriesRequest{RPCHeader: raft.RPCHeader{ID: []byte(gone.id), Addr: []byte(gone.id)}}}
	if follower.transport.prepareMessage(gone.id, late) {
		t.Error("a message is accepted that a removed node sent before its connection was closed")
	}
	for _, sender := range []raft.ServerID{never.id, sameNumber.id} {
		theirs, ours := net.Pipe()
		follower.acceptRaft(sender, ours)
		if _, err := theirs.Write([]byte{0}); err == nil {
			t.Errorf("messages of %s, which never joined, are read", sender)
		}
	}
	f.propose(follower, "genuine")
	if follower.raft.CurrentTerm() != term || follower.fsm.Count("forged") != 0 {
		t.Errorf("a forged message has raised the term or added an entry: the term is %d, and it was %d", follower.raft.CurrentTerm(), term)
	}
}

// TestHugeTermsAreRejected: after a message with the highest term, no election would ever be
// possible again.
func TestHugeTermsAreRejected(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.steadyCluster(4)
	leader := f.leader(nodes...)
	victim, hostile, slow := others(nodes, leader)[0], others(nodes, leader)[1], others(nodes, leader)[2]
	forger := f.intruder(victim, hostile.memberships.signer, hostile.id)
	header := raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(hostile.id), Addr: []byte(hostile.id)}
	vote := &raft.RequestVoteRequest{RPCHeader: header, Term: math.MaxUint64, LastLogIndex: 1 << 40, LastLogTerm: 1 << 40, LeadershipTransfer: true}
	if err := forger.RequestVote(victim.id, raft.ServerAddress(victim.id), vote, &raft.RequestVoteResponse{}); !errorContains(err, errTerm.Error()) {
		t.Errorf("a request for a vote with a huge term: got %v, want errTerm", err)
	}
	if err := forger.heartbeat(victim, math.MaxUint64); !errorContains(err, errTerm.Error()) {
		t.Errorf("a heartbeat with a huge term: got %v, want errTerm", err)
	}

	// The victim has an entry that is not committed yet, and gets a forged commit notice for it.
	written := make(chan struct{})
	write := sync.OnceFunc(func() { close(written) })
	t.Cleanup(write)
	for _, n := range []*node{hostile, slow} {
		n.log.WaitForCapacity = func(uint64, int64) { <-written }
	}
	before := leader.raft.LastIndex()
	proposed := make(chan error, 1)
	go func() {
		_, err := leader.Propose(f.ctx(), []byte("not committed"), bigTable())
		proposed <- err
	}()
	f.waitFor("the victim to have the entry", func() bool { return victim.raft.LastIndex() > before })
	var last raft.Log
	check(victim.log.GetLog(before+1, &last))
	_, err := hostile.calls.callMember(f.ctx(), victim.id, methodCommitted, commitNotice{1 << 62, entryID{last.Index, last.Term}}.appendTo(nil))
	f.noError(err)
	write()
	f.noError(<-proposed)
	f.propose(victim, "after the forged notice")
	if term := victim.raft.CurrentTerm(); term >= 1<<60 {
		t.Errorf("the victim accepted term %d", term)
	}

	// The hostile member has a huge term, and sends it in each of its answers.
	before = leader.raft.CurrentTerm()
	f.kill(hostile)
	log := openTestLog(t, hostile.config.Dir)
	check(log.Bolt.SetUint64(storage.CurrentTermKey, 1<<62))
	check(log.Close())
	hostile = f.restart(hostile)
	header.ID, header.Addr = []byte(victim.id), []byte(victim.id)
	for what, ask := range map[string]func() error{
		"a vote": func() error {
			return victim.transport.RequestVote(hostile.id, "", &raft.RequestVoteRequest{RPCHeader: header, Term: 1}, &raft.RequestVoteResponse{})
		},
		"a vote before the election": func() error {
			return victim.transport.RequestPreVote(hostile.id, "", &raft.RequestPreVoteRequest{RPCHeader: header, Term: 1}, &raft.RequestPreVoteResponse{})
		},
		"an answer to AppendEntries": func() error {
			return victim.transport.AppendEntries(hostile.id, "", &raft.AppendEntriesRequest{RPCHeader: header, Term: 1}, &raft.AppendEntriesResponse{})
		},
		"an answer to InstallSnapshot": func() error {
			return victim.transport.InstallSnapshot(hostile.id, "", &raft.InstallSnapshotRequest{RPCHeader: header, Term: 1}, &raft.InstallSnapshotResponse{},
				strings.NewReader(""))
		},
	} {
		var err error
		f.waitFor(what, func() bool { // after its restart, the hostile member must first confirm who the members are
			err = ask()
			return err == nil || errors.Is(err, errTerm)
		})
		if err == nil {
			t.Fatalf("%s with term %d was accepted", what, hostile.raft.CurrentTerm())
		}
	}
	f.propose(victim, "while the hostile member answers the leader with that term")
	if now := f.leader(leader, victim, slow).raft.CurrentTerm(); now != before {
		t.Errorf("the leader had to step down: the term was %d, and is %d now", before, now)
	}
}

// TestVoteRequestMustNameItsSender: Raft stores the address in the request, and would later vote
// again for the node with that address without comparing logs.
func TestVoteRequestMustNameItsSender(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(3)
	leader := f.leader(nodes...)
	victim, hostile := others(nodes, leader)[0], others(nodes, leader)[1]
	header := raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(hostile.id), Addr: []byte(leader.id)}
	vote := &raft.RequestVoteRequest{RPCHeader: header, Term: leader.raft.CurrentTerm() + 1, LastLogIndex: 1 << 40, LastLogTerm: 1 << 40, LeadershipTransfer: true}
	err := f.intruder(victim, hostile.memberships.signer, hostile.id).RequestVote(victim.id, raft.ServerAddress(victim.id), vote, &raft.RequestVoteResponse{})
	if !errorContains(err, errSender.Error()) {
		t.Errorf("the victim votes for %s, which has not asked for it: %v", leader.id, err)
	}
}

// sendPartialSnapshot sends only the beginning of a snapshot from one member to another. It returns
// when Raft on the receiver waits for the rest.
func (f *fixture) sendPartialSnapshot(from, to *node) {
	f.t.Helper()
	rest, end := io.Pipe()
	f.t.Cleanup(func() { end.Close() })
	sender := f.intruder(to, from.memberships.signer, from.id)
	var sent time.Time
	f.waitFor("the snapshot to begin", func() bool {
		// A leader tries again too: a node rejects messages until it has confirmed the membership.
		if time.Since(sent) > 3*time.Second {
			sent = time.Now()
			request := &raft.InstallSnapshotRequest{
				RPCHeader:       raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(from.id), Addr: []byte(from.id)},
				SnapshotVersion: 1, Term: to.raft.CurrentTerm(), LastLogIndex: to.raft.LastIndex(), LastLogTerm: 1, Size: 1 << 20,
				Configuration: raft.EncodeConfiguration(to.raft.GetConfiguration().Configuration()),
			}
			go func() { // until the test ends
				_ = sender.InstallSnapshot(to.id, raft.ServerAddress(to.id), request, &raft.InstallSnapshotResponse{}, rest)
			}()
		}
		return len(must(os.ReadDir(filepath.Join(to.config.Dir, "snapshots")))) > 0
	})
}

// TestStalledSnapshotDoesNotBlockVotes: the leader is paused while it sends a snapshot. The others
// can elect a new leader only if the receiver gives up the snapshot.
func TestStalledSnapshotDoesNotBlockVotes(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(3)
	nodes[2].config.callTimeout = time.Second
	receiver := f.restart(f.kill(nodes[2]))
	f.transfer(nodes[1], 1)
	f.sendPartialSnapshot(nodes[0], receiver)
	f.sendPartialSnapshot(nodes[1], receiver) // waits until Raft has finished with the first one
	defer f.network.Pause(1, 2, 3)()
	f.propose(f.leader(nodes[1], receiver), "without the old leader")
}

// TestCloseDoesNotWaitForSnapshot closes a node that is receiving a snapshot, and a leader whose
// snapshot is being restored by another node.
func TestCloseDoesNotWaitForSnapshot(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.steadyCluster(2)
	f.transfer(nodes[1], 1)
	closes := func(n *node) {
		t.Helper()
		closed := make(chan error, 1)
		go func() { closed <- n.Close() }()
		select {
		case err := <-closed:
			f.noError(err)
		case <-time.After(20 * time.Second):
			t.Fatalf("node %d does not close", n.Number())
		}
	}
	nodes[1].config.callTimeout = time.Hour
	receiver := f.restart(f.kill(nodes[1]))
	f.sendPartialSnapshot(nodes[0], receiver)
	closes(receiver)
	f.transfer(f.restart(receiver), 1) // because only node 1 will delete entries and so need a snapshot

	for i := range minTrailing + 60 { // a snapshot of several MB: Raft waits 10 seconds for each 256 KiB, so longer than closes waits
		f.propose(nodes[0], fmt.Sprintf("%d%020000d", i, 0))
	}
	nodes[0].cfg.trailingBytes = 1
	f.noError(nodes[0].Snapshot(f.ctx()))
	third := f.open(f.config(3))
	third.fsm.mu.Lock()
	defer third.fsm.mu.Unlock()
	joining, giveUp := context.WithCancel(f.ctx())
	defer giveUp()
	go func() { _ = third.Join(joining, nodes[0].Address(), goodToken) }() // waits for the snapshot
	f.waitFor("the snapshot to arrive", func() bool { return len(must(os.ReadDir(filepath.Join(third.config.Dir, "snapshots")))) > 0 })
	closes(nodes[0])
}

// TestOutdatedVoterVotesForNewMember: node 3 was down when node 4 became a voter. Then the leader
// crashes, and only node 4 has the newest entry, so it needs the vote of node 3.
func TestOutdatedVoterVotesForNewMember(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(3)
	f.transfer(nodes[0], 1)
	fourth, away := f.open(f.config(4)), nodes[2]
	release := blockCalls(fourth, methodProgress)
	joined := make(chan error, 1)
	go func() { joined <- fourth.Join(f.ctx(), nodes[0].Address(), goodToken) }()
	f.waitFor("node 3 to know node 4", func() bool {
		return len(away.Members()) == 4 && away.memberships.newest().Index == away.configurationIndex()
	})
	f.kill(away)
	release()
	f.noError(<-joined)
	f.network.Cut(1, 2)
	before := fourth.raft.LastIndex()
	go func() { _, _ = nodes[0].Propose(nodes[0].ctx, []byte("under way"), nil) }()
	f.waitFor("node 4 to have the entry", func() bool { return fourth.raft.LastIndex() > before })
	f.kill(nodes[0])
	f.network.Heal()
	f.restart(away)
	f.noError(fourth.ReadIndex(f.ctx())) // three of four voters run
}

// wrongOffer returns the next entry of a leader, and an offer of a digest for its table that no
// node would compute.
func wrongOffer(leader *node) (next *raft.Log, offer []byte, wrong [32]byte) {
	table, wrong := make([]byte, 1<<19), [32]byte{1}
	next = &raft.Log{Index: leader.raft.LastIndex() + 1, Term: leader.raftTerm(), Extensions: table}
	offer = slices.Concat([]byte("DIG\x01"), encodeNumber(next.Index), encodeNumber(next.Term))
	offer = binary.BigEndian.AppendUint32(offer, uint32(len(table)))
	offer = binary.BigEndian.AppendUint32(offer, crc32.Checksum(slices.Concat(table, wrong[:]), crc32.MakeTable(crc32.Castagnoli)))
	return next, append(offer, wrong[:]...), wrong
}

func TestFollowersTakeTheDigestOfTheLeader(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.steadyCluster(2)
	leader := f.leader(nodes...)
	f.propose(leader, "first")
	next, offer, wrong := wrongOffer(leader)
	leader.log.OfferDigests([]*raft.Log{next}, offer)
	_, err := leader.Propose(f.ctx(), []byte("second"), next.Extensions)
	f.noError(err)
	for _, n := range nodes {
		if digest, _ := n.TableDigest(next.Index, next.Term); digest != wrong {
			t.Errorf("node %d has computed the digest itself", n.Number())
		}
	}
}

func TestADigestFromAnEarlierTermIsIgnored(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.steadyCluster(2)
	leader := f.leader(nodes...)
	f.propose(leader, "first")
	sender := others(nodes, leader)[0].id
	next, offer, wrong := wrongOffer(leader)
	leader.transport.inject(sender, &raft.AppendEntriesRequest{
		RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(sender), Addr: []byte(sender)},
		Term:      next.Term - 1, Entries: []*raft.Log{next},
		Leader: offer, //nolint:staticcheck // the deprecated field carries the digests
	}, nil)
	_, err := leader.Propose(f.ctx(), []byte("second"), next.Extensions)
	f.noError(err)
	if digest, known := leader.TableDigest(next.Index, next.Term); !known || digest == wrong {
		t.Errorf("the leader has the digest %x", digest)
	}
}
