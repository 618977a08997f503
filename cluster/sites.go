package cluster

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"tumbler/cluster/reads"
)

// Sites lets a leader wait for a second site before it answers a command. Raft commits as it does
// without sites.
type Sites interface {
	reads.Sites
	// BeforeAppend is called before the leader of a term adds a command to its log. After an error
	// the command is tried again, here or on the next leader.
	BeforeAppend(ctx context.Context, term uint64) error
	// BeforeAnswer is called when the command at an index is settled. After an error the proposer
	// gets ErrOutcomeUnknown in place of the answer.
	BeforeAnswer(ctx context.Context, index uint64, command, answer []byte) error
}

func (c *Cluster) beforeAppend(ctx context.Context) error {
	if c.cfg.Sites == nil {
		return nil
	}
	if err := c.cfg.Sites.BeforeAppend(ctx, c.raftTerm()); err != nil {
		return fmt.Errorf("%w: %v", errNotLeader, err) //nolint:errorlint // nothing was proposed, whatever err wraps
	}
	return nil
}

func (c *Cluster) beforeAnswer(ctx context.Context, index uint64, command, answer []byte) ([]byte, error) {
	if c.cfg.Sites == nil {
		return answer, nil
	}
	if err := c.cfg.Sites.BeforeAnswer(ctx, index, command, answer); err != nil {
		return nil, fmt.Errorf("%w (%v)", ErrOutcomeUnknown, err) //nolint:errorlint // the command is committed, whatever err wraps
	}
	return answer, nil
}

// Term returns Raft's current term, and whether this node is its leader.
func (c *Cluster) Term() (term uint64, isLeader bool) { return readsAdapter{c}.Term() }

// RoundTrip returns the shortest time that one of the last calls of ReportMethod to a member took,
// or 0 if it has answered too few.
func (c *Cluster) RoundTrip(number uint32) time.Duration { return c.calls.roundTrips.shortest(number) }

// The first calls to a member include handshakes, and any call can wait for a processor.
const (
	minRoundTrips = 3
	maxRoundTrips = 10
)

// roundTrips has the durations of the last calls to each member. Its methods are safe for
// concurrent use.
type roundTrips struct {
	mu   sync.Mutex
	last map[uint32][]time.Duration
}

func (r *roundTrips) add(number uint32, took time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.last == nil {
		r.last = map[uint32][]time.Duration{}
	}
	last := r.last[number]
	r.last[number] = append(last[max(0, len(last)+1-maxRoundTrips):], took)
}

func (r *roundTrips) shortest(number uint32) time.Duration {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.last[number]) < minRoundTrips {
		return 0
	}
	return slices.Min(r.last[number])
}
