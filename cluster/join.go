package cluster

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"time"

	"github.com/hashicorp/raft"

	"tumbler/overload"
)

const (
	methodHello   = "hello"
	methodJoin    = "join"
	methodWelcome = "welcome"
	methodLostLog = "lost-log"
)

// rejoinTimeout is how long Join waits for a leader if this node is already a member.
const rejoinTimeout = 3 * time.Second

// helloRequest tells another node at which address the caller can be reached.
type helloRequest struct {
	Address string `json:"address"`
}

// helloAnswer identifies a node, which need not be a member.
type helloAnswer struct {
	ID      string `json:"id"`      // not proven yet: connect to this id to prove it
	Cluster string `json:"cluster"` // hex, or "" if the node belongs to no cluster
}

// joinRequest asks the leader to make a node a voter.
type joinRequest struct {
	ID      string `json:"id"`
	Address string `json:"address"`
	Cluster string `json:"cluster"`
	Token   string `json:"token"`  // not needed if the node is already a member
	Secret  string `json:"secret"` // random. The leader proves with it that it has received the request
}

// newClusterID returns a random id for a new cluster.
func newClusterID() (id [16]byte) {
	rand.Read(id[:]) // never fails
	return id
}

// setClusterID stores the id of the cluster that this node creates or joins. An earlier join of
// another cluster may have been interrupted. Then setClusterID removes the memberships of that
// cluster, or returns ErrInterrupted if this node already has a term from there.
func (c *Cluster) setClusterID(id [16]byte) error {
	if hex.EncodeToString(id[:]) != c.log.ClusterID() {
		if term := c.raftTerm(); term > 0 { // in this cluster, the term from the other one could be so high that the leader must step down
			return ErrInterrupted
		}
		if err := c.memberships.clear(); err != nil {
			return err
		}
	}
	if err := c.log.SetClusterID(id); err != nil {
		return fmt.Errorf("storing the id of the cluster: %w", err)
	}
	return nil
}

// clusterID returns the id of this node's cluster in hex, or "" if it is not a member of one.
func (c *Cluster) clusterID() string {
	if !c.Bootstrapped() {
		return ""
	}
	return c.log.ClusterID()
}

// handleHello returns the id of this node and of its cluster. If the caller is a member, this node
// remembers its address.
func (c *Cluster) handleHello(_ context.Context, caller Peer, body []byte) ([]byte, error) {
	var request helloRequest
	if err := json.Unmarshal(body, &request); err != nil {
		return nil, fmt.Errorf("decoding a hello: %w", err)
	}
	if c.isMember(caller.ID) && len(request.Address) <= maxAddress {
		c.movedAddresses.set(caller.ID, request.Address)
		c.calls.silent.Delete(caller.ID) // a node that starts again is alive at once
	}
	return json.Marshal(helloAnswer{ID: string(c.id), Cluster: c.clusterID()})
}

// Join makes this node a member of the cluster to which the node at the address seed belongs. It
// returns as soon as this node is a voter and has the state. The leader checks the token with
// Config.Admit. After a crash or a broken connection, Join can be called again with the same token.
//
// A member can call Join without a token to find the others, if all of them have moved. Then the
// seed must be a member that this node can verify. Join returns after rejoinTimeout even if there
// is no leader, because there can be none until enough members have found each other.
func (c *Cluster) Join(ctx context.Context, seed, token string) error {
	if _, _, err := net.SplitHostPort(seed); err != nil {
		return fmt.Errorf("invalid address %q of a member: %w; write host:port, as `tumbler cluster members` shows it", seed, err)
	}
	c.joinMu.Lock()
	defer c.joinMu.Unlock()
	request, member, err := c.prepareJoin(ctx, seed)
	if err != nil {
		return err
	}
	request.Token, request.Secret = token, rand.Text()
	defer c.joinState.begin(request.Secret)()
	began := time.Now()
	body, err := json.Marshal(request)
	if err != nil {
		return err
	}
	for {
		_, changed := c.leaderTracker.get()
		if member == "" {
			_, err = c.calls.callAddress(ctx, seed, methodJoin, body)
		} else {
			_, err = c.calls.callMember(ctx, member, methodJoin, body)
		}
		if err == nil {
			break
		}
		var remote *RemoteError
		if errors.As(err, &remote) && !isRetriable(err) {
			return err
		}
		if _, known := c.Leader(); c.IsVoter() && !known && time.Since(began) > rejoinTimeout {
			return nil
		}
		c.logger.Debug("not joined yet, will try again", "error", err)
		c.joinState.setLastError(err)
		if stop := c.waitForLeaderChange(ctx, changed); stop != nil {
			return fmt.Errorf("joining at %s: %w (last error: %w)", seed, stop, err)
		}
		if c.ctx.Err() != nil {
			return c.closedError()
		}
	}
	if err := c.waitUntil(ctx, c.IsVoter); err != nil {
		return err
	}
	c.joinMissingGossip() // so that the others see at once that this node is alive
	return c.ReadIndex(ctx)
}

// IsVoter reports whether this node is a voter, as far as it knows.
func (c *Cluster) IsVoter() bool {
	self, listed := c.serverByID(c.id)
	return listed && self.Suffrage == raft.Voter
}

var errNoProof = errors.New("this node cannot verify that the other node is a member. If this node itself was removed, " +
	"empty raft/ and state/ in its data directory, keep unit/, and join again")

// isRetriable reports whether the same request can succeed later, perhaps at another node.
func isRetriable(err error) bool {
	for _, kind := range []error{errNotLeader, errUnconfirmed, ErrNoLeader, ErrOutcomeUnknown, ErrShutdown, overload.ErrBusy} {
		if errors.Is(err, kind) {
			return true
		}
	}
	return false
}

// prepareJoin gets the id of the cluster from the node at an address, and stores it. If this node
// is already a member, prepareJoin instead verifies that the other node is a member too, and
// returns the id of that member.
func (c *Cluster) prepareJoin(ctx context.Context, address string) (request joinRequest, member raft.ServerID, err error) {
	hello, number, err := c.hello(ctx, address)
	for errors.Is(err, overload.ErrBusy) && c.waitForLeaderChange(ctx, nil) == nil {
		hello, number, err = c.hello(ctx, address)
	}
	if err != nil {
		return request, "", fmt.Errorf("joining at %s: %w (%w)", address, ErrSeed, err)
	}
	id, err := hex.DecodeString(hello.Cluster)
	switch {
	case number == c.cfg.Number:
		return request, "", fmt.Errorf("%w: the node at %s also has the number %d", ErrNumberTaken, address, number)
	case c.Bootstrapped() && hello.Cluster != "" && c.clusterID() != hello.Cluster:
		return request, "", ErrOtherCluster
	case hello.Cluster == "" || err != nil || len(id) != 16:
		return request, "", fmt.Errorf("joining at %s: %w (that node belongs to no cluster yet)", address, ErrSeed)
	}
	request = joinRequest{ID: string(c.id), Address: c.Address(), Cluster: hello.Cluster}
	if !c.Bootstrapped() {
		return request, "", c.setClusterID([16]byte(id))
	}
	member = raft.ServerID(hello.ID)
	if err := c.checkMemberAt(ctx, address, member); err != nil {
		return request, "", fmt.Errorf("joining at %s: %w (%w)", address, ErrSeed, err)
	}
	c.movedAddresses.set(member, address)
	if !c.isMember(member) { // it may have joined while this node was down
		_, err = c.compareWith(ctx, member, []raft.ServerID{c.id})
	}
	if !c.isMember(member) {
		return request, "", fmt.Errorf("joining at %s: %w (node %d: %w)", address, ErrSeed, number, cmp.Or(err, errNoProof))
	}
	c.joinMissingGossip()
	return request, member, nil
}

// handleJoin handles a joinRequest on the leader. Any other member forwards the request to the
// leader.
func (c *Cluster) handleJoin(ctx context.Context, caller Peer, body []byte) ([]byte, error) {
	var request joinRequest
	if err := json.Unmarshal(body, &request); err != nil {
		return nil, fmt.Errorf("decoding a join request: %w", err)
	}
	number, err := parseMemberID(raft.ServerID(request.ID))
	if err != nil {
		return nil, fmt.Errorf("decoding a join request: %w", err)
	}
	forwarded := string(caller.ID) != request.ID
	if forwarded && !c.isMember(caller.ID) {
		return nil, fmt.Errorf("%w: %s sent a join request for %s", ErrNotAuthorized, nodeName(caller.ID), nodeName(raft.ServerID(request.ID)))
	}
	if forwarded {
		// If this node cannot confirm the members just now, the error makes the joining node try
		// again.
		if err := c.authorize(caller.ID); err != nil {
			return nil, err
		}
	}
	if err := c.checkUsable(); err != nil {
		return nil, err
	}
	if c.raft.State() == raft.Leader {
		return nil, c.admit(ctx, number, request)
	}
	leader, _ := c.leaderTracker.get()
	if leader == 0 || leader == c.cfg.Number || forwarded { // forward a request only once
		return nil, errNotLeader
	}
	answer, err := c.calls.call(ctx, leader, methodJoin, body)
	if remote := new(RemoteError); errors.Is(err, ErrUnreachable) && !errors.As(err, &remote) {
		err = fmt.Errorf("%w: %w", errNotLeader, err) // so that the joining node tries again until there is another leader
	}
	return answer, err
}

// admit makes a node a voter. It first adds the node without a vote until the node has the log, so
// that the cluster never needs the vote of a node that is not ready. The leader connects to an
// address in the request only after it has checked the token, or if the node is already a member.
func (c *Cluster) admit(ctx context.Context, number uint32, request joinRequest) error {
	if request.Cluster != c.clusterID() {
		return ErrOtherCluster
	}
	if err := checkAddress(request.Address); err != nil {
		return err
	}
	id, address := raft.ServerID(request.ID), raft.ServerAddress(request.Address)
	index, member, known := c.configuredMember(number)
	same := known && member.ID == id
	voter := known && member.Suffrage == raft.Voter
	if same && voter {
		if err := c.checkLogAt(ctx, request.Address, id); errors.Is(err, ErrLostLog) {
			c.lostLogAddresses.set(member.ID, request.Address)
			return fmt.Errorf("node %d: %w", number, err)
		}
		if member.Address == address {
			return nil
		}
	}
	if !same {
		if err := c.checkToken(ctx, number, request.Token); err != nil {
			return err
		}
	}
	switch {
	case known && !(same && member.Address == address) && c.checkMemberAt(ctx, string(member.Address), member.ID) == nil:
		return fmt.Errorf("%w: node %d already runs at %s", ErrNumberTaken, number, member.Address)
	case voter && !same:
		c.lostLogAddresses.set(member.ID, request.Address)
		return fmt.Errorf("node %d: %w", number, ErrLostLog)
	}
	if err := c.checkMemberAt(ctx, request.Address, id); err != nil {
		return fmt.Errorf("%w: the leader (node %d) cannot reach node %d at %s: %w; check listen.advertise and the firewall",
			ErrUnreachable, c.cfg.Number, number, request.Address, err)
	}
	var err error
	if known && !same { // an earlier join was not finished, and the node has lost its log since
		if index, err = c.changeConfiguration(ctx, func() raft.IndexFuture { return c.raft.RemoveServer(member.ID, index, configTimeout) }); err != nil {
			return err
		}
	}
	if index, err = c.freeAddress(ctx, address, id, index); err != nil {
		return err
	}
	if !voter { // a voter that has only moved keeps its vote
		if err := c.sendWelcome(ctx, request); err != nil {
			return err
		}
		if _, err := c.changeConfiguration(ctx, func() raft.IndexFuture { return c.raft.AddNonvoter(id, address, index, configTimeout) }); err != nil {
			return err
		}
		if err := c.waitForCatchUp(ctx, id); err != nil {
			return err
		}
		if index, member, known = c.configuredMember(number); !known || member.ID != id {
			return fmt.Errorf("node %d is %w: it was removed while it joined", number, ErrNotMember)
		}
	}
	if _, err := c.changeConfiguration(ctx, func() raft.IndexFuture { return c.raft.AddVoter(id, address, index, configTimeout) }); err != nil {
		return err
	}
	if voter {
		c.logger.Info("a member has moved", "id", id, "from", member.Address, "to", address)
	} else {
		c.logger.Info("a node has joined", "id", id, "address", address)
	}
	return nil
}

// checkToken checks the token of a joining node with Config.Admit.
func (c *Cluster) checkToken(ctx context.Context, number uint32, token string) error {
	if c.cfg.Admit == nil {
		return ErrNoAdmission
	}
	limited, cancel := context.WithTimeout(ctx, c.cfg.callTimeout)
	defer cancel()
	err := c.cfg.Admit(limited, number, token)
	switch {
	case err == nil || isRetriable(err):
		return err
	case limited.Err() != nil:
		return fmt.Errorf("%w: %w", errUnconfirmed, err)
	}
	return fmt.Errorf("%w: %w", ErrNotAdmitted, err)
}

// sendWelcome tells a joining node who the members are. Without that, the node would reject their
// Raft messages.
func (c *Cluster) sendWelcome(ctx context.Context, request joinRequest) error {
	body, err := json.Marshal(welcomeRequest{Secret: request.Secret, Members: c.memberAddresses(), Memberships: c.memberships.all()})
	if err != nil {
		return err
	}
	_, err = c.calls.callAddress(ctx, request.Address, methodWelcome, body)
	return err
}

// checkMemberAt returns an error unless the given member answers at an address.
func (c *Cluster) checkMemberAt(ctx context.Context, address string, id raft.ServerID) error {
	ctx, cancel := context.WithTimeout(ctx, c.cfg.callTimeout)
	defer cancel()
	conn, err := dialTLS(ctx, c.calls.network, c.calls.creds, address, callProtocol, id)
	if err != nil {
		return err
	}
	return conn.Close()
}

func (c *Cluster) encodeHello() []byte {
	body, _ := json.Marshal(helloRequest{c.Address()}) // never fails
	return body
}

// hello sends a helloRequest to the node at an address. It returns the answer, and the number that
// the node has proven.
func (c *Cluster) hello(ctx context.Context, address string) (hello helloAnswer, number uint32, err error) {
	answer, number, err := c.calls.post(ctx, address, 0, methodHello, c.encodeHello())
	if err == nil {
		err = json.Unmarshal(answer, &hello)
	}
	if err != nil {
		return hello, 0, fmt.Errorf("calling hello on the node at %s: %w", address, err)
	}
	return hello, number, nil
}

// waitForCatchUp waits until a member's log has all entries that this log had at the time of the
// call.
func (c *Cluster) waitForCatchUp(ctx context.Context, id raft.ServerID) error {
	target := c.raft.LastIndex()
	var last error
	err := c.waitUntil(ctx, func() bool {
		if c.raft.State() != raft.Leader {
			return true
		}
		var p memberProgress
		p, last = c.progressOf(ctx, id)
		return last == nil && p.LastIndex >= target
	})
	if err != nil {
		return fmt.Errorf("waiting until %s has the log: %w", nodeName(id), errors.Join(err, last))
	}
	if c.raft.State() != raft.Leader {
		return errNotLeader
	}
	return nil
}
