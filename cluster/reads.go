package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/hashicorp/raft"

	"tumbler/cluster/reads"
)

const (
	methodRead = "read"
	methodTerm = "term"
)

// Reads returns this node's part of the protocol for reads: see reads.Read.
func (c *Cluster) Reads() *reads.Protocol { return c.reads }

// ReadIndex waits until this node has applied every command that was committed before the call. It
// needs no clock. It tries again until the context ends. Then it returns the error of the context,
// wrapped with ErrNoLeader if no leader has answered.
func (c *Cluster) ReadIndex(ctx context.Context) error { return c.reads.ReadIndex(ctx) }

func (c *Cluster) newReads() *reads.Protocol {
	return reads.New(c.ctx, reads.Config{
		ID: string(c.id), Raft: readsAdapter{c}, Network: readsAdapter{c}, State: c.cfg.FSM,
		Leases: c.cfg.ReadLeases, Timeout: c.cfg.callTimeout, Clock: c.cfg.LeaseClock, Sites: c.cfg.Sites,
	})
}

func (c *Cluster) handleRead(ctx context.Context, peer Peer, body []byte) ([]byte, error) {
	c.active.add(peer.ID)
	return c.withCommitNotice(c.readFor(peer.ID))(ctx, peer, body)
}

// readFor returns a handler for the requests of a member.
func (c *Cluster) readFor(id raft.ServerID) leaderHandler {
	return func(ctx context.Context, body []byte) ([]byte, error) {
		return c.reads.HandleRequest(ctx, string(id), body)
	}
}

func (c *Cluster) handleTerm(_ context.Context, _ Peer, body []byte) ([]byte, error) {
	return c.reads.HandleQuestion(body)
}

// withoutLeases waits until all read leases are over, and then returns the result of the future
// that submit returns. Until then this leader grants no lease.
func (c *Cluster) withoutLeases(ctx context.Context, submit func() raft.Future) raft.Future {
	return futureFunc(func() error {
		resume, err := c.reads.SuspendLeases(ctx)
		defer resume()
		if err != nil {
			return fmt.Errorf("%w: %w", raft.ErrNotLeader, err) // so that callers know that nothing was done
		}
		return c.resultOf(submit())
	})
}

// readsAdapter implements reads.Raft and reads.Network.
type readsAdapter struct{ c *Cluster }

func (a readsAdapter) Term() (term uint64, isLeader bool) {
	r := a.c.atomicRaft.Load()
	if r == nil { // Raft may apply entries before NewRaft has returned
		return 0, false
	}
	term = r.CurrentTerm()
	return term, r.State() == raft.Leader && r.CurrentTerm() == term
}

func (a readsAdapter) Barrier(ctx context.Context) error {
	return a.c.waitForFuture(ctx, a.c.raft.Barrier(enqueueTimeout))
}

// NewestCommitted looks into the log. The leader's state machine may not have applied the command
// yet, for instance during a checkpoint, while a follower has.
func (a readsAdapter) NewestCommitted() (uint64, error) {
	c := a.c
	committed, applied := c.raft.CommitIndex(), c.cfg.FSM.AppliedIndex()
	for index := committed; index > applied; index-- {
		var entry raft.Log
		err := c.raftStore.GetLog(index, &entry)
		if errors.Is(err, raft.ErrLogNotFound) { // deleted after a snapshot, so it was applied
			break
		}
		if err != nil {
			return 0, fmt.Errorf("reading entry %d of the log: %w", index, err)
		}
		if entry.Type == raft.LogCommand {
			return index, nil
		}
	}
	return max(applied, c.cfg.FSM.AppliedIndex()), nil
}

func (a readsAdapter) Voters() (ids []string) {
	for _, server := range a.c.servers() {
		if server.Suffrage == raft.Voter {
			ids = append(ids, string(server.ID))
		}
	}
	return ids
}

func (a readsAdapter) CallLeader(ctx context.Context, request []byte) ([]byte, error) {
	answer, err := a.c.callLeader(ctx, methodRead, request, a.c.readFor(a.c.id))
	switch closed := a.c.checkUsable(); {
	case err == nil:
		return answer, nil
	case errors.Is(err, ErrOutcomeUnknown): // a read changes nothing
		return nil, cmp.Or(closed, fmt.Errorf("%w: %w", ErrNoLeader, err))
	default:
		return nil, cmp.Or(closed, err)
	}
}

func (a readsAdapter) CallVoter(ctx context.Context, id string, question []byte) ([]byte, error) {
	return a.c.calls.callMember(ctx, raft.ServerID(id), methodTerm, question)
}
