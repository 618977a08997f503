package cluster

import (
	"context"
	"crypto/subtle"
	"encoding/json"
	"fmt"
	"sync"
	"time"

	"github.com/hashicorp/raft"
)

// welcomeRequest tells a joining node who the members are, so that it accepts Raft messages from
// them.
type welcomeRequest struct {
	Secret      string                   `json:"secret"`  // secret of the joinRequest
	Members     map[raft.ServerID]string `json:"members"` // address by id
	Memberships []membership             `json:"memberships"`
}

// joinState is the running Join of this node.
type joinState struct {
	mu      sync.Mutex
	secret  string                   // secret of the joinRequest, or "" if no Join is running
	members map[raft.ServerID]string // from the leader's welcomeRequest: address by id
	newest  uint64                   // index of the newest membership in the welcomeRequest
	lastErr error                    // why the last request to join has failed, or nil
}

// begin records the secret of a Join that starts. The caller must call end when the Join is done.
func (j *joinState) begin(secret string) (end func()) {
	j.set(secret)
	return func() { j.set("") }
}

func (j *joinState) set(secret string) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.secret, j.members, j.newest, j.lastErr = secret, nil, 0, nil
}

func (j *joinState) setLastError(err error) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.lastErr = err
}

// JoinProgress says how far a Join has got.
type JoinProgress struct {
	Waiting         error  // why the leader has not accepted the node yet; nil if it has, or has not answered yet
	Received, Total int64  // bytes of the snapshot that the leader sends; 0 if it sends none
	LastIndex       uint64 // index of the last log entry that this node has
}

// JoinProgress returns the progress of the running Join, and false if none is running.
func (c *Cluster) JoinProgress() (p JoinProgress, running bool) {
	c.joinState.mu.Lock()
	running, p.Waiting = c.joinState.secret != "", c.joinState.lastErr
	c.joinState.mu.Unlock()
	if !running {
		return p, false
	}
	if stream := c.transport.incoming.Load(); stream != nil {
		p.Received, p.Total = stream.received.Load(), stream.size
	}
	p.LastIndex = c.raft.LastIndex()
	return p, true
}

// IsMemberAt reports whether a node that belongs to some cluster answers at an address.
func (c *Cluster) IsMemberAt(ctx context.Context, address string) bool {
	hello, _, err := c.hello(ctx, address)
	return err == nil && hello.Cluster != ""
}

// membersFromWelcome returns the addresses of the members in the leader's welcomeRequest by id,
// while this node joins. It returns nil as soon as the node knows a newer membership, because a
// member may be removed before the join ends. The caller must not change the map.
func (c *Cluster) membersFromWelcome() map[raft.ServerID]string {
	c.joinState.mu.Lock()
	defer c.joinState.mu.Unlock()
	if c.joinState.members == nil || c.memberships.newest().Index > c.joinState.newest {
		return nil
	}
	return c.joinState.members
}

// handleWelcome accepts a welcomeRequest from any node that knows the secret of the running Join.
func (c *Cluster) handleWelcome(_ context.Context, _ Peer, body []byte) ([]byte, error) {
	var proof struct { // decoded first, because the decoded members can take thirty times their size in memory
		Secret string `json:"secret"`
	}
	if err := json.Unmarshal(body, &proof); err != nil {
		return nil, fmt.Errorf("decoding a welcome: %w", err)
	}
	c.joinState.mu.Lock()
	defer c.joinState.mu.Unlock()
	if c.joinState.secret == "" || subtle.ConstantTimeCompare([]byte(c.joinState.secret), []byte(proof.Secret)) != 1 {
		return nil, fmt.Errorf("%w: the welcome does not belong to a join of this node", ErrNotAuthorized)
	}
	var welcome welcomeRequest
	if err := json.Unmarshal(body, &welcome); err != nil {
		return nil, fmt.Errorf("decoding a welcome: %w", err)
	}
	c.joinState.lastErr = nil
	if c.Bootstrapped() { // a member accepts only memberships that the current voters have signed
		return nil, c.memberships.merge(welcome.Memberships)
	}
	if err := c.memberships.replaceAll(welcome.Memberships); err != nil {
		return nil, err
	}
	c.joinState.members, c.joinState.newest = welcome.Members, c.memberships.newest().Index
	c.membersConfirmedAt.set(time.Now()) // by the leader. The other members do not answer a node that is not a member yet
	return nil, nil
}
