// Package reads decides when a node may show its own copy of the replicated state. Every read
// is linearizable: it sees each command that was answered, or shown to any reader, before the read
// began. There are two ways:
//
//   - By read index. The leader names a command, and a majority of the voters confirms that it
//     still leads. The node waits until it has applied that command. This needs no clock, and costs
//     a round through the leader and the voters.
//   - Under a lease. For LeaseTime after it has asked for one, the node reads without asking
//     anybody. In return, the leader answers a command only when every holder of a lease has
//     applied it, or when that lease is over. The command is then settled. This assumes that no
//     clock runs more than a fifth slower than another one, and that no machine is stopped together
//     with its clock.
//
// docs/design/read-leases.md has the rules, each with what goes wrong without it. Comments here
// name them by number. holder.go has what every node does, leader.go what the leader does, and
// voter.go what the voters do. Raft is used as it is: no rule depends on how or when Raft elects a
// leader.
package reads

import (
	"context"
	"errors"
	"math/rand/v2"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

// All nodes of a cluster must have the same two values, so they are not configurable. Between
// distant sites both are four times as long.
const (
	// LeaseTime is how long a holder reads, by its own clock.
	LeaseTime = 240 * time.Millisecond
	// WaitTime is how long a leader waits for the end of a lease, by its own clock. Linux changes
	// the rate of a clock by up to a tenth, so it is longer (rule 10).
	WaitTime = LeaseTime * 5 / 4
)

// Errors of a Protocol.
var (
	ErrNotLeader = errors.New("the node cannot act as the leader")
	ErrNoLeader  = errors.New("this node can reach no leader of the cluster: check that more than half of the members run and are connected")
)

// Config is what a Protocol needs. All fields but Clock and Sites are required.
type Config struct {
	ID      string // of this node, as Raft.Voters names it
	Raft    Raft
	State   State
	Network Network

	// Leases lets this node ask for leases. As a leader or a voter, it respects the leases of other
	// nodes anyway.
	Leases bool
	// Timeout limits one round of calls.
	Timeout time.Duration
	// Clock returns the time since any fixed moment. It must also count while the machine sleeps.
	// Default: BootTime.
	Clock func() time.Duration
	// Sites fits leases to the distance between nodes, and limits what is settled. Default: none.
	Sites Sites
}

// Raft is what this package needs from the node's consensus module: its term, the commit index,
// the voters, and a way to wait for the log.
type Raft interface {
	// Term returns the current term, and whether this node is its leader.
	Term() (term uint64, isLeader bool)
	// Barrier adds an entry to the log of this leader, and waits until the node has applied it.
	Barrier(ctx context.Context) error
	// NewestCommitted returns the index of the newest command that is known to be committed. The
	// node may not have applied it yet.
	NewestCommitted() (uint64, error)
	// Voters returns the ids of the voters in the newest configuration.
	Voters() []string
}

// State is this node's copy of the replicated state.
type State interface {
	// AppliedIndex returns the index of the last applied command, whose effect readers can see.
	// Entries of other types than commands do not change it, so nodes that have applied the same
	// commands return the same index.
	AppliedIndex() uint64
	// VisibleIndex is like AppliedIndex, but may leave out commands that change nothing which
	// clients can tell. Neither reads nor writes wait for those.
	VisibleIndex() uint64
	// WaitApplied returns nil as soon as AppliedIndex is at least index, or the error of the
	// context.
	WaitApplied(ctx context.Context, index uint64) error
}

// Network calls other nodes.
type Network interface {
	// CallLeader passes a request to Protocol.HandleRequest on the leader, which may be this node.
	// After ErrNotLeader it tries again, until the context ends.
	CallLeader(ctx context.Context, request []byte) ([]byte, error)
	// CallVoter passes a question to Protocol.HandleQuestion on another node.
	CallVoter(ctx context.Context, id string, question []byte) ([]byte, error)
}

// Protocol is one node's part of the protocol. Its methods are safe for concurrent use.
type Protocol struct {
	cfg     Config
	ctx     context.Context // ends all rounds
	process uint64          // tells this process from earlier ones of the node
	settled settledIndex
	holder  holder
	leader  leader
	voter   voter
}

// New returns a Protocol that works until ctx ends. The caller must call Applied whenever the state
// has changed.
func New(ctx context.Context, c Config) *Protocol {
	if c.Clock == nil {
		c.Clock = BootTime
	}
	if c.Sites == nil {
		c.Sites = noSites{}
	}
	p := &Protocol{cfg: c, ctx: ctx, process: rand.Uint64()} //nolint:gosec // it must only differ from those of earlier processes
	p.settled.changed = make(chan struct{})
	p.voter.earlier = c.Clock() // an earlier process may have confirmed a lease just before (rule 11)
	if c.Sites.Exist() {
		p.voter.earlier += longExtra
	}
	p.holder.indexRounds = batcher{limit: maxRounds, round: func() (uint64, error) { return p.askLeader(forReadIndex) }}
	p.holder.clientRounds = batcher{limit: maxRounds, round: p.askForClients}
	p.holder.reports = batcher{limit: 1, round: p.report}
	for kind := range longLease + 1 {
		p.leader.rounds[kind] = batcher{limit: maxRounds, round: func() (uint64, error) { return p.askVoters(kind) }}
	}
	return p
}

// BootTime returns the time since the start of the machine. Unlike the monotonic clock of package
// time, it counts while the machine sleeps (rule 1).
func BootTime() time.Duration {
	var now unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_BOOTTIME, &now); err != nil {
		panic(err) // Linux has this clock since version 2.6.39
	}
	return time.Duration(now.Nano())
}

// Applied tells the protocol that the state has applied commands, or a snapshot. It does not wait.
func (p *Protocol) Applied() {
	if _, isLeader := p.settle(); !isLeader && p.mayHoldLease() {
		p.holder.reports.start()
	}
}

// WaitSettled waits until no reader anywhere can get a state without the command at index. This
// node must have applied the command. The answer to a command must wait for this (rule 8).
func (p *Protocol) WaitSettled(ctx context.Context, index uint64) error {
	for {
		if err := p.waitAsLeader(ctx, index); !errors.Is(err, ErrNotLeader) {
			return err
		}
		settled, changed := p.settled.get()
		if settled >= index {
			return nil
		}
		report := p.holder.reports.start()
		select {
		case <-changed:
		case <-ctx.Done():
			return noAnswer(ctx, nil)
		case <-report.done:
			if report.err != nil && !errors.Is(report.err, context.DeadlineExceeded) {
				return report.err
			}
		}
	}
}

// Settled returns the index up to which this node knows that all commands are settled. The node may
// not have applied them yet.
func (p *Protocol) Settled() uint64 {
	index, _ := p.settled.get()
	return index
}

// settledIndex is the index up to which this node knows that all commands are settled.
type settledIndex struct {
	mu      sync.Mutex
	index   uint64
	changed chan struct{} // closed when index grows
}

func (s *settledIndex) get() (index uint64, changed <-chan struct{}) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.index, s.changed
}

func (s *settledIndex) raise(index uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if index > s.index {
		close(s.changed)
		s.index, s.changed = index, make(chan struct{})
	}
}
