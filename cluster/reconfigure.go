package cluster

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
)

const (
	methodRemove    = "remove"
	methodRemovable = "removable"
	methodTransfer  = "transfer"
	configTimeout   = 2 * time.Second // for Raft to accept a change of its configuration
	removalTimeout  = 2 * time.Second // for voters to agree to a removal. Callers of Remove wait longer, so they get ErrNoMajority
	pollInterval    = 20 * time.Millisecond
)

// Bootstrap creates a cluster with this node as its only member. It returns as soon as the node is
// the leader.
func (c *Cluster) Bootstrap(ctx context.Context) error {
	c.joinMu.Lock()
	defer c.joinMu.Unlock()
	if c.Bootstrapped() {
		return ErrAlreadyBootstrapped
	}
	if c.LostLog() {
		return fmt.Errorf("%w. Node %[2]d has reported this. If this node was never a member of the cluster of node %[2]d, stop node %[2]d, "+
			"or block its connections to this node", ErrLostLog, c.lostLogReporter.Load())
	}
	if err := c.setClusterID(newClusterID()); err != nil {
		return err
	}
	future := c.raft.BootstrapCluster(raft.Configuration{Servers: []raft.Server{{
		Suffrage: raft.Voter, ID: c.id, Address: raft.ServerAddress(c.Address()),
	}}})
	if err := c.waitForFuture(ctx, future); err != nil {
		if errors.Is(err, raft.ErrCantBootstrap) {
			return ErrAlreadyBootstrapped
		}
		return fmt.Errorf("creating the cluster: %w", err)
	}
	return c.ReadIndex(ctx)
}

// Bootstrapped reports whether this node belongs to a cluster.
func (c *Cluster) Bootstrapped() bool { return len(c.servers()) > 0 }

// Leave removes this node from the cluster. A leader first makes another node the leader. Close the
// node afterwards. It can join again with a new token.
func (c *Cluster) Leave(ctx context.Context) error {
	err := c.Remove(ctx, c.cfg.Number)
	if errors.Is(err, ErrNotMember) || errors.Is(err, ErrNotAuthorized) {
		return nil
	}
	return err
}

// Remove removes a member from the cluster. A leader first makes another node the leader.
func (c *Cluster) Remove(ctx context.Context, number uint32) error {
	_, err := c.callLeader(ctx, methodRemove, encodeNumber(number), c.handleRemove)
	if errors.Is(err, ErrNotMember) && errors.Is(err, errRetried) { // the earlier attempt has removed it
		return nil
	}
	return err
}

func (c *Cluster) handleRemove(ctx context.Context, body []byte) ([]byte, error) {
	number, err := decodeNumber[uint32](body)
	if err != nil {
		return nil, err
	}
	if c.raft.State() != raft.Leader {
		return nil, errNotLeader
	}
	index, target, ok := c.configuredMember(number)
	if !ok {
		return nil, fmt.Errorf("node %d is %w", number, ErrNotMember)
	}
	if target.Suffrage == raft.Voter && c.voterCount() == 1 {
		return nil, ErrLastVoter
	}
	if err := c.mayRemove(ctx, number); err != nil {
		return nil, err
	}
	if number == c.cfg.Number {
		if err := c.waitForFuture(ctx, c.withoutLeases(ctx, c.raft.LeadershipTransfer)); err != nil {
			return nil, c.raftError(err)
		}
		return nil, fmt.Errorf("%w: node %d has transferred the leadership, so that the new leader can remove it", errNotLeader, number)
	}
	if err := c.checkVotersAgree(ctx, number, target.ID); err != nil {
		return nil, err
	}
	if _, err := c.changeConfiguration(ctx, func() raft.IndexFuture { return c.raft.RemoveServer(target.ID, index, configTimeout) }); err != nil {
		return nil, err
	}
	c.logger.Info("removed a member", "number", number)
	return nil, nil
}

// mayRemove returns ErrNotRemovable if Config.MayRemove rejects the removal of a member.
func (c *Cluster) mayRemove(ctx context.Context, number uint32) error {
	if c.cfg.MayRemove == nil {
		return nil
	}
	if err := c.cfg.MayRemove(ctx, number); err != nil {
		return fmt.Errorf("%w: %w", ErrNotRemovable, err)
	}
	return nil
}

// handleRemovable tells the leader whether this node agrees to the removal of a member.
func (c *Cluster) handleRemovable(ctx context.Context, _ Peer, body []byte) ([]byte, error) {
	number, err := decodeNumber[uint32](body)
	if err != nil {
		return nil, err
	}
	return nil, c.mayRemove(ctx, number)
}

// checkVotersAgree returns nil if more than half of the remaining voters agree to the removal of a
// member. The leader alone must not decide, because the state on its disk may have been changed. If
// too few voters answer, checkVotersAgree returns ErrNoMajority. Raft would accept the removal, but
// could never commit it, and the cluster would lose its leader.
func (c *Cluster) checkVotersAgree(ctx context.Context, number uint32, id raft.ServerID) error {
	ctx, cancel := context.WithTimeout(ctx, removalTimeout)
	defer cancel()
	agreeing, others := 1, []raft.ServerID{}
	for _, s := range c.servers() {
		if s.Suffrage == raft.Voter && s.ID != id && s.ID != c.id {
			others = append(others, s.ID)
		}
	}
	answers := inParallel(others, func(voter raft.ServerID) error {
		_, err := c.calls.callMember(ctx, voter, methodRemovable, encodeNumber(number))
		return err
	})
	voters := len(others) + 1
	var rejection error
	for range others {
		if agreeing > voters/2 {
			return nil
		}
		if err := <-answers; err == nil {
			agreeing++
		} else if errors.Is(err, ErrNotRemovable) {
			rejection = err
		}
	}
	switch {
	case agreeing > voters/2:
		return nil
	case rejection != nil:
		return rejection
	}
	return fmt.Errorf("%w: without node %d, only %d of %d voters agree", ErrNoMajority, number, agreeing, voters)
}

// configurationIndex returns the index of the newest entry with a configuration.
func (c *Cluster) configurationIndex() uint64 {
	return max(c.log.ConfigurationIndex(), c.snapshots.Newest().ConfigurationIndex)
}

// configuredMember returns the member with a number, and the index of Raft's configuration. Pass
// the index to Raft with a change: Raft rejects the change if the configuration is no longer the
// same. So a decision after long calls cannot undo a change that was made in the meantime.
func (c *Cluster) configuredMember(number uint32) (index uint64, member server, known bool) {
	c.configurationMu.Lock() // so that the index and the members belong to the same configuration
	defer c.configurationMu.Unlock()
	member, known = c.server(number)
	return c.configurationIndex(), member, known
}

// signatureTimeout is how long the leader waits until more than half of the voters have signed a
// membership.
const signatureTimeout = 5 * time.Second

// waitForSignatures waits until more than half of the voters have signed the newest membership.
// Without these signatures, a member that is down now could not verify the change later.
func (c *Cluster) waitForSignatures(ctx context.Context) {
	limited, cancel := context.WithTimeout(ctx, signatureTimeout)
	defer cancel()
	if c.waitUntil(limited, func() bool {
		return c.memberships.newest().Index == c.configurationIndex() && c.memberships.newest().isProven()
	}) != nil && c.ctx.Err() == nil && ctx.Err() == nil {
		newest := c.memberships.newest()
		c.logger.Warn("too few voters have signed the last change of the membership: a member that was down during the change may have to be removed and join again",
			"entry", c.configurationIndex(), "signed", len(newest.Signatures), "voters", len(newest.Voters))
	}
}

// changeConfiguration submits a change of the configuration to Raft, and returns the index of the
// new configuration.
func (c *Cluster) changeConfiguration(ctx context.Context, submit func() raft.IndexFuture) (index uint64, err error) {
	c.waitForSignatures(ctx) // the voters must sign the previous change first
	if ctx.Err() != nil {
		return 0, fmt.Errorf("changing the membership: %w: %w", errNotLeader, context.Cause(ctx)) // errNotLeader because nothing was changed
	}
	var changed atomic.Uint64 // atomic, because it may be written after the context has ended
	err = c.waitForFuture(ctx, c.withoutLeases(ctx, func() raft.Future {
		c.configurationMu.Lock()
		defer c.configurationMu.Unlock()
		future := submit()
		if c.resultOf(future) == nil {
			changed.Store(future.Index())
		}
		return future
	}))
	if err != nil {
		return 0, c.configurationError(err)
	}
	c.waitForSignatures(ctx)
	return changed.Load(), nil
}

// futureFunc implements raft.Future.
type futureFunc func() error

func (f futureFunc) Error() error { return f() }

// freeAddress makes an address available for the member with the given id, which answers there.
// Raft needs a different address for each member. If its configuration still has this address for
// another member, which has moved or is down, freeAddress gives that member an address that does
// not exist, until the leader finds the member again. freeAddress returns the index of the
// configuration.
func (c *Cluster) freeAddress(ctx context.Context, address raft.ServerAddress, id raft.ServerID, index uint64) (uint64, error) {
	for _, s := range c.servers() {
		if s.ID == id || s.Address != address {
			continue
		}
		c.logger.Info("a member is no longer at its address, because another one answers there", "id", s.ID, "address", address, "other", id)
		return c.changeConfiguration(ctx, func() raft.IndexFuture { return c.setAddress(s, raft.ServerAddress(memberHost(s.ID)+":1"), index) })
	}
	return index, nil
}

// setAddress changes the address of a member in Raft's configuration.
func (c *Cluster) setAddress(s server, address raft.ServerAddress, index uint64) raft.IndexFuture {
	if s.Suffrage != raft.Voter {
		return c.raft.AddNonvoter(s.ID, address, index, configTimeout)
	}
	return c.raft.AddVoter(s.ID, address, index, configTimeout)
}

// configurationError returns errNotLeader or errUnconfirmed if the change can be tried again, and
// otherwise a final error.
func (c *Cluster) configurationError(err error) error {
	for _, temporary := range []error{
		errUnconfirmed, raft.ErrNotLeader, raft.ErrEnqueueTimeout, raft.ErrLeadershipTransferInProgress, raft.ErrLeadershipLost, raft.ErrRaftShutdown,
	} {
		if errors.Is(err, temporary) {
			return c.raftError(err)
		}
	}
	if strings.Contains(err.Error(), "configuration changed since") { // Raft has no error value for this
		return fmt.Errorf("%w: the membership has changed in the meantime: %w", errNotLeader, err)
	}
	return fmt.Errorf("changing the membership: %w", err)
}

func (c *Cluster) voterCount() (n int) {
	for _, s := range c.servers() {
		if s.Suffrage == raft.Voter {
			n++
		}
	}
	return n
}

// waitUntil polls until a condition is true.
func (c *Cluster) waitUntil(ctx context.Context, condition func() bool) error {
	ticker := time.NewTicker(pollInterval)
	defer ticker.Stop()
	for !condition() {
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-c.ctx.Done():
			return c.closedError()
		}
	}
	return nil
}
