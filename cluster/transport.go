package cluster

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
)

// transport sends and receives Raft's messages. It uses raft.NetworkTransport, and protects this
// node against members whose host is compromised or broken:
//
//   - It connects to the id of a member, not to an address. So members are found after they moved,
//     and no other node can answer in their place.
//   - It knows who has sent a message (see receiver.go), and rejects one that
//     names another sender.
//   - It compares memberships with other members before it asks for votes.
//   - It rejects terms that no election can have reached.
//   - It sends no entries and heartbeats while the disk hangs, so that another node becomes the
//     leader.
//   - It gives up a snapshot whose sender sends nothing more while other messages wait.
type transport struct {
	*raft.NetworkTransport // only sends
	cluster                *Cluster
	logger                 hclog.Logger

	messages         chan raft.RPC
	heartbeatHandler atomic.Pointer[func(raft.RPC)]
	incoming         atomic.Pointer[incomingSnapshot] // the snapshot that Raft has read last
	done             chan struct{}
	once             sync.Once
}

// dialOnlyLayer is the stream layer of the transport that sends.
type dialOnlyLayer struct {
	*chanListener
	dialMember func(id raft.ServerID, timeout time.Duration) (net.Conn, error)
}

func (d dialOnlyLayer) Dial(id raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	return d.dialMember(raft.ServerID(id), timeout)
}

// idAsAddress makes raft.NetworkTransport use the id of a member as its address.
type idAsAddress struct{}

func (idAsAddress) ServerAddr(id raft.ServerID) (raft.ServerAddress, error) {
	return raft.ServerAddress(id), nil
}

// Raft looks for these optional interfaces.
var (
	_ raft.WithPreVote = (*transport)(nil)
	_ raft.WithClose   = (*transport)(nil)
)

func newTransport(c *Cluster, logger hclog.Logger) *transport {
	t := &transport{cluster: c, logger: logger, messages: make(chan raft.RPC), done: make(chan struct{})}
	t.NetworkTransport = raft.NewNetworkTransportWithConfig(&raft.NetworkTransportConfig{
		Stream: dialOnlyLayer{newChanListener(c.Address()), c.dialRaft}, ServerAddressProvider: idAsAddress{},
		Logger: logger, MaxPool: 4, Timeout: max(c.cfg.callTimeout, 10*time.Second), MsgpackUseNewTimeFormat: true,
		// No pipelines: in raft v1.7.3 a leader can block forever if the answer to a pipelined
		// message has a newer term. Then it sends heartbeats of its old term, and does not shut
		// down.
		MaxRPCsInFlight: 1,
	})
	return t
}

// dialRaft connects to a member for Raft.
func (c *Cluster) dialRaft(id raft.ServerID, timeout time.Duration) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(c.ctx, min(timeout, c.cfg.callTimeout))
	defer cancel()
	conn, err := c.calls.dialMember(ctx, id, raftProtocol)
	if err != nil {
		return nil, err
	}
	return c.dialed.add(conn, id), nil
}

// passToRaft checks a message and passes it to Raft. Every message reaches Raft through this
// method. Heartbeats do not wait for other messages. passToRaft returns early if the transport or
// stop is closed.
func (t *transport) passToRaft(sender raft.ServerID, message raft.RPC, isHeartbeat bool, stop <-chan struct{}) {
	if !t.prepareMessage(sender, message) {
		return
	}
	if handler := t.heartbeatHandler.Load(); isHeartbeat && handler != nil {
		(*handler)(message)
		return
	}
	if request, ok := message.Command.(*raft.InstallSnapshotRequest); ok && message.Reader != nil {
		message.Reader = &incomingSnapshot{Reader: message.Reader, size: request.Size, sender: sender, current: &t.incoming}
	}
	for {
		stallTimer := time.NewTimer(t.cluster.cfg.callTimeout)
		select {
		case t.messages <- message:
			stallTimer.Stop()
			return
		case <-t.done:
			return
		case <-stop:
			return
		case <-stallTimer.C:
			if stream := t.incoming.Load(); stream != nil && stream.isStalled(t.cluster.cfg.callTimeout) {
				t.cluster.port.closeRaftConns(func(member raft.ServerID) bool { return member == stream.sender })
			}
		}
	}
}

// inject passes a message to Raft as if the member had sent it, and ignores the answer. It returns
// early if stop is closed.
func (t *transport) inject(sender raft.ServerID, message any, stop <-chan struct{}) {
	t.passToRaft(sender, raft.RPC{Command: message, RespChan: make(chan raft.RPCResponse, 1)}, false, stop)
}

// prepareMessage adapts a message for Raft, and reports whether Raft may get it. If not, the
// message is already answered.
func (t *transport) prepareMessage(sender raft.ServerID, message raft.RPC) bool {
	err := t.cluster.authorize(sender)
	if m, ok := message.Command.(raft.WithRPCHeader); err == nil && !(ok && namesSender(m.GetRPCHeader(), sender)) {
		err = errSender
	}
	if err == nil {
		err = t.checkTerm(sender, termOf(message.Command))
	}
	if m, ok := message.Command.(*raft.AppendEntriesRequest); ok && err == nil {
		err = t.cluster.checkHistory(sender, m)
		if err == nil && m.Term >= t.cluster.raftTerm() {
			t.cluster.log.OfferDigests(m.Entries, m.Leader) //nolint:staticcheck // the deprecated field carries the digests
		}
	}
	if err != nil {
		message.Respond(nil, err)
		return false
	}
	if m, ok := message.Command.(*raft.AppendEntriesRequest); ok && t.cluster.isLastInSnapshot(m.PrevLogEntry, m.PrevLogTerm) {
		// Raft looks for the previous entry only in the log. If it is the last one in the snapshot,
		// Raft would reject the entries, and the leader would send the same snapshot again.
		m.PrevLogEntry, m.PrevLogTerm = 0, 0
	}
	return !t.voteForNewMember(message)
}

var errSender = fmt.Errorf("%w: the message names another sender", ErrNotAuthorized)

// namesSender reports whether a message names its sender, both as id and as address (see
// idAsAddress). The address matters, because Raft stores the address of the node that it votes for.
func namesSender(header raft.RPCHeader, sender raft.ServerID) bool {
	return raft.ServerID(header.ID) == sender && raft.ServerID(header.Addr) == sender
}

// maxTermJump is how far the term of another member may be ahead of this node's. Each election adds
// one. Without the limit, a member whose host is compromised could use up all terms with one
// message, and the cluster could never elect a leader again.
const maxTermJump = 1 << 32

var errTerm = errors.New("no election can have reached this term")

// checkTerm returns errTerm if the term in a message or an answer of a member is too far ahead.
// Raft would adopt it.
func (t *transport) checkTerm(member raft.ServerID, term uint64) error {
	own := t.cluster.raftTerm()
	if term <= own || term-own <= maxTermJump {
		return nil
	}
	t.logger.Error("rejected a term that no election can have reached: the host of this member may be compromised", "member", member, "term", term)
	return errTerm
}

// termOf returns the term of a message.
func termOf(message any) uint64 {
	switch m := message.(type) {
	case *raft.RequestVoteRequest:
		return m.Term
	case *raft.RequestPreVoteRequest:
		return m.Term
	case *raft.AppendEntriesRequest:
		return m.Term
	case *raft.InstallSnapshotRequest:
		return m.Term
	}
	return 0
}

// raftTerm returns the current term of this node.
func (c *Cluster) raftTerm() uint64 {
	if r := c.atomicRaft.Load(); r != nil {
		return r.CurrentTerm()
	}
	return 0
}

// isLastInSnapshot reports whether this node's newest snapshot ends with that entry, and the state
// machine has it.
func (c *Cluster) isLastInSnapshot(index, term uint64) bool {
	newest, r := c.snapshots.Newest(), c.atomicRaft.Load()
	return index > 0 && newest.Index == index && newest.Term == term && r != nil && r.AppliedIndex() >= index
}

// voteForNewMember lets this node vote for a member that joined while this node was away. Raft
// rejects a candidate that is not in its own configuration, but without this vote there may be no
// majority, and so no leader that could send the new configuration. voteForNewMember reports
// whether it has answered the message.
func (t *transport) voteForNewMember(message raft.RPC) bool {
	switch m := message.Command.(type) {
	case *raft.RequestPreVoteRequest:
		if t.cluster.isNewVoter(raft.ServerID(m.ID)) {
			message.Respond(&raft.RequestPreVoteResponse{RPCHeader: raft.RPCHeader{ProtocolVersion: m.ProtocolVersion}, Term: m.Term, Granted: true}, nil)
			return true
		}
	case *raft.RequestVoteRequest:
		if t.cluster.isNewVoter(raft.ServerID(m.ID)) {
			m.ID = nil // so that Raft only compares the logs
		}
	}
	return false
}

// isNewVoter reports whether a member became a voter while this node was away, so that Raft's
// configuration does not list it as one yet.
func (c *Cluster) isNewVoter(id raft.ServerID) bool {
	server, known := c.serverByID(id)
	_, votes := c.memberships.newest().Voters[id]
	leader, _ := c.leaderTracker.get()
	return votes && !(known && server.Suffrage == raft.Voter) && leader == 0 && c.Bootstrapped()
}

// incomingSnapshot is the stream of a snapshot that a member sends. Raft reads it in the same
// goroutine in which it votes and follows the leader. So passToRaft closes the connection if other
// messages wait and the sender sends nothing more.
type incomingSnapshot struct {
	io.Reader
	size          int64        // bytes, as the sender says
	received      atomic.Int64 // bytes
	sender        raft.ServerID
	current       *atomic.Pointer[incomingSnapshot] // transport.incoming. Read sets it, because Raft may not read this snapshot yet
	readStartedAt atomic.Pointer[time.Time]         // start of the current Read, or nil
}

// Read notes when it began, so that isStalled finds a sender that sends nothing more.
func (s *incomingSnapshot) Read(b []byte) (int, error) {
	now := time.Now()
	s.readStartedAt.Store(&now)
	s.current.Store(s)
	defer s.readStartedAt.Store(nil)
	n, err := s.Reader.Read(b)
	s.received.Add(int64(n))
	return n, err
}

// isStalled reports whether a Read has been waiting for longer than timeout.
func (s *incomingSnapshot) isStalled(timeout time.Duration) bool {
	began := s.readStartedAt.Load()
	return began != nil && time.Since(*began) > timeout
}

func (t *transport) SetHeartbeatHandler(handler func(raft.RPC)) { t.heartbeatHandler.Store(&handler) }

func (t *transport) Consumer() <-chan raft.RPC { return t.messages }

func (t *transport) Close() error {
	t.once.Do(func() { close(t.done) })
	return t.NetworkTransport.Close()
}

// RequestPreVote asks whether a member would vote for this node, under the same conditions as
// RequestVote.
func (t *transport) RequestPreVote(id raft.ServerID, target raft.ServerAddress, request *raft.RequestPreVoteRequest,
	answer *raft.RequestPreVoteResponse) error {
	if err := t.cluster.ensureMembersConfirmed(); err != nil {
		return err
	}
	if err := t.NetworkTransport.RequestPreVote(id, target, request, answer); err != nil {
		return err
	}
	return t.checkTerm(id, answer.Term)
}

// RequestVote asks for a vote only after this node has confirmed who the members are. It returns
// errTerm if the answer has a term that no election can have reached.
func (t *transport) RequestVote(id raft.ServerID, target raft.ServerAddress, request *raft.RequestVoteRequest, answer *raft.RequestVoteResponse) error {
	if err := t.cluster.ensureMembersConfirmed(); err != nil {
		return err
	}
	if err := t.NetworkTransport.RequestVote(id, target, request, answer); err != nil {
		return err
	}
	return t.checkTerm(id, answer.Term)
}

// AppendEntries sends nothing while this node's disk hangs, see RaftStore.CheckDisk.
func (t *transport) AppendEntries(id raft.ServerID, target raft.ServerAddress, request *raft.AppendEntriesRequest, answer *raft.AppendEntriesResponse) error {
	if err := t.cluster.raftStore.CheckDisk(); err != nil {
		return err
	}
	message, sentAt := *request, time.Now()
	if digests := t.cluster.log.EncodeDigests(request.Entries); digests != nil {
		// Raft reads Leader only if the header has no address, and every sender sets that address.
		message.Leader = digests //nolint:staticcheck // the deprecated field carries the digests
	}
	if err := t.NetworkTransport.AppendEntries(id, target, &message, answer); err != nil {
		return err
	}
	if answer.Success {
		t.pauseFollower(id, request, sentAt)
	}
	return t.checkTerm(id, answer.Term)
}

func (t *transport) InstallSnapshot(id raft.ServerID, target raft.ServerAddress, request *raft.InstallSnapshotRequest, answer *raft.InstallSnapshotResponse,
	data io.Reader) error {
	if err := t.NetworkTransport.InstallSnapshot(id, target, request, answer, data); err != nil {
		return err
	}
	return t.checkTerm(id, answer.Term)
}
