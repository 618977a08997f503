package cluster

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/hashicorp/raft"
)

// leaderTracker knows who the leader is, as far as Raft on this node knows, and notifies others
// when that changes.
type leaderTracker struct {
	raft *raft.Raft
	self uint32

	mu        sync.Mutex
	number    uint32        // number of the leader, or 0
	leading   bool          // whether this node is the leader
	changed   chan struct{} // closed at the next change
	listeners []chan bool
	closed    bool
}

func newLeaderTracker(r *raft.Raft, self uint32) *leaderTracker {
	return &leaderTracker{raft: r, self: self, changed: make(chan struct{})}
}

// watch calls update after each change in Raft, until stop is closed.
func (l *leaderTracker) watch(stop <-chan struct{}) {
	wake := make(chan raft.Observation, 1)
	observer := raft.NewObserver(wake, false, func(o *raft.Observation) bool {
		switch o.Data.(type) {
		case raft.LeaderObservation, raft.RaftState:
			return true
		}
		return false
	})
	l.raft.RegisterObserver(observer)
	defer l.raft.DeregisterObserver(observer)
	lead := l.raft.LeaderCh()
	for {
		l.update()
		select {
		case <-wake:
		case <-lead:
		case <-stop:
			l.close()
			return
		}
	}
}

func (l *leaderTracker) update() {
	_, id := l.raft.LeaderWithID()
	number, err := parseMemberID(id)
	if err != nil {
		number = 0
	}
	leading := l.raft.State() == raft.Leader
	if number == l.self && !leading { // this node has just stepped down
		number = 0
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed {
		return
	}
	if number != l.number || leading != l.leading {
		close(l.changed)
		l.changed = make(chan struct{})
	}
	previous := l.leading
	l.number, l.leading = number, leading
	if previous != leading {
		for _, c := range l.listeners {
			sendLatest(c, leading)
		}
	}
}

// sendLatest replaces the value in a channel with room for one. The caller holds the lock, so there
// is only one sender.
func sendLatest(c chan bool, leading bool) {
	select {
	case <-c:
	default:
	}
	c <- leading
}

// subscribe returns the channel of Cluster.LeaderCh.
func (l *leaderTracker) subscribe() <-chan bool {
	c := make(chan bool, 1)
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed {
		close(c)
		return c
	}
	c <- l.leading
	l.listeners = append(l.listeners, c)
	return c
}

// get returns the number of the leader, or 0, and a channel that is closed when that changes.
func (l *leaderTracker) get() (number uint32, changed <-chan struct{}) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.number, l.changed
}

func (l *leaderTracker) close() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed {
		return
	}
	l.closed = true
	if l.leading {
		for _, c := range l.listeners {
			sendLatest(c, false)
		}
	}
	for _, c := range l.listeners {
		close(c)
	}
}

// TransferLeadership makes another node the leader. With the number 0, Raft chooses one. It returns
// as soon as this node knows the new leader.
func (c *Cluster) TransferLeadership(ctx context.Context, number uint32) error {
	answer, err := c.callLeader(ctx, methodTransfer, encodeNumber(number), c.handleTransfer)
	if err != nil {
		return err
	}
	old, err := decodeNumber[uint32](answer)
	if err != nil {
		return err
	}
	// Raft reports success as soon as the old leader has stepped down, although another node may
	// win the election.
	ctx, cancel := context.WithTimeoutCause(ctx, transferElections*c.cfg.ElectionTimeout, fmt.Errorf("%w: the leader has stepped down, but the chosen node did not take over", ErrUnreachable))
	defer cancel()
	return c.waitUntil(ctx, func() bool {
		leader, _ := c.leaderTracker.get()
		return leader != 0 && (leader == number || number == 0 && leader != old)
	})
}

// transferElections is how many election timeouts TransferLeadership waits for the new leader.
const transferElections = 10

// handleTransfer makes the node with the number in the request the leader. It returns the number of
// this node, which was the leader before.
func (c *Cluster) handleTransfer(ctx context.Context, body []byte) ([]byte, error) {
	number, err := decodeNumber[uint32](body)
	if err != nil {
		return nil, err
	}
	if c.raft.State() != raft.Leader {
		return nil, errNotLeader
	}
	var transfer func() raft.Future
	switch target, ok := c.server(number); {
	case number == c.cfg.Number:
		return encodeNumber(number), nil
	case number == 0 && c.voterCount() == 1:
		return nil, ErrLastVoter
	case number == 0:
		transfer = c.raft.LeadershipTransfer
	case !ok:
		return nil, fmt.Errorf("node %d is %w", number, ErrNotMember)
	case target.Suffrage != raft.Voter:
		return nil, fmt.Errorf("%w: node %d", ErrNotVoter, number)
	default:
		transfer = func() raft.Future { return c.raft.LeadershipTransferToServer(target.ID, target.Address) }
	}
	if err := c.waitForFuture(ctx, c.withoutLeases(ctx, transfer)); err != nil {
		if errors.Is(err, raft.ErrNotLeader) || errors.Is(err, raft.ErrLeadershipTransferInProgress) || errors.Is(err, errUnconfirmed) {
			return nil, c.raftError(err)
		}
		if number == 0 {
			return nil, fmt.Errorf("%w: no other member became the leader: %w", ErrUnreachable, err)
		}
		return nil, fmt.Errorf("%w: node %d did not become the leader: %w", ErrUnreachable, number, err)
	}
	return encodeNumber(c.cfg.Number), nil
}

// retryInterval is how long callLeader waits for a change of the leader before it tries again.
const retryInterval = 50 * time.Millisecond

// errUnconfirmed means that a request may or may not have had an effect. The same request can be
// sent again.
var errUnconfirmed = errors.New("the leader did not confirm the request")

// errRetried is added to the error of a request that was sent again after errUnconfirmed.
var errRetried = errors.New("an earlier attempt may have succeeded")

// leaderHandler handles a request on this node. If the node does not lead, it does nothing and
// returns errNotLeader.
type leaderHandler func(ctx context.Context, body []byte) ([]byte, error)

// callLeader sends a request to the leader and returns the answer. If this node is the leader, it
// calls the handler instead. Until the context ends, it tries again if there is no leader, if the
// node is no longer the leader, and if the outcome is unknown.
func (c *Cluster) callLeader(ctx context.Context, method string, body []byte, handler leaderHandler) ([]byte, error) {
	var hint uint32 // number of the leader, according to the last node that was called
	var last error
	maybe, hinted := false, false // maybe: an earlier attempt may have succeeded
	for {
		if err := c.checkUsable(); err != nil {
			if maybe {
				err = fmt.Errorf("%w: %w", ErrOutcomeUnknown, err)
			}
			return nil, err
		}
		number, changed := c.leaderTracker.get()
		if hint != 0 && hint != c.cfg.Number {
			number = hint
		}
		hint = 0
		if number != 0 {
			answer, err := c.attempt(ctx, number, changed, method, body, handler)
			var remote *RemoteError
			switch {
			case err == nil:
				return answer, nil
			case errors.Is(err, errNotLeader):
				if errors.As(err, &remote) && remote.leader != number {
					hint = remote.leader
				}
			case errors.Is(err, errUnconfirmed):
				maybe = true
			case maybe:
				return nil, fmt.Errorf("%w (%w)", err, errRetried)
			default:
				return nil, err
			}
			last = err
		}
		if hint != 0 && !hinted { // follow only one hint without a pause, because two nodes may each name the other one
			hinted = true
			continue
		}
		hinted = false
		if err := c.waitForLeaderChange(ctx, changed); err != nil {
			return nil, leaderTimeoutError(err, maybe, last)
		}
	}
}

// attempt sends a request to one node. It stops when the leader changes, because the old leader may
// hang. A transfer of the leadership continues, because it causes that change.
func (c *Cluster) attempt(ctx context.Context, number uint32, changed <-chan struct{}, method string, body []byte, handler leaderHandler) ([]byte, error) {
	if number == c.cfg.Number {
		return handler(ctx, body)
	}
	if method == methodTransfer {
		changed = nil
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	done := make(chan struct{})
	defer close(done)
	go func() {
		select {
		case <-changed:
			cancel()
		case <-c.ctx.Done():
			cancel()
		case <-done:
		}
	}()
	answer, err := c.calls.call(ctx, number, method, body)
	var dial *dialError
	var remote *RemoteError
	switch {
	case err == nil:
		answer, notice, err := cutCommitNotice(answer)
		if err == nil {
			c.deliverCommitNotice(ctx, number, notice)
		}
		return answer, err
	case errors.As(err, &dial):
		return nil, fmt.Errorf("%w: %w", errNotLeader, err)
	case errors.As(err, &remote):
		if errors.Is(err, ErrShutdown) {
			return nil, fmt.Errorf("%w: %w", errUnconfirmed, err)
		}
		return nil, err
	case errors.Is(err, ErrTooLarge):
		return nil, err
	default: // the connection broke, or the leader changed
		return nil, fmt.Errorf("%w: %w", errUnconfirmed, err)
	}
}

// waitForLeaderChange waits until the leader changes, or for retryInterval.
func (c *Cluster) waitForLeaderChange(ctx context.Context, changed <-chan struct{}) error {
	timer := time.NewTimer(retryInterval)
	defer timer.Stop()
	select {
	case <-changed:
	case <-timer.C:
	case <-c.ctx.Done():
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	return nil
}

func leaderTimeoutError(cause error, maybe bool, last error) error {
	kind := ErrNoLeader
	if maybe {
		kind = ErrOutcomeUnknown
	}
	if last != nil {
		return fmt.Errorf("%w (%w; last error: %v)", kind, cause, last) //nolint:errorlint // errors.Is must not find the error of a single attempt
	}
	return fmt.Errorf("%w (%w)", kind, cause)
}

// checkUsable returns an error if this node is closed, not a member, or has lost its log.
func (c *Cluster) checkUsable() error {
	if c.ctx.Err() != nil {
		return c.closedError()
	}
	if c.LostLog() {
		return ErrLostLog
	}
	if !c.Bootstrapped() {
		return ErrNotBootstrapped
	}
	return nil
}

func (c *Cluster) closedError() error {
	if err := c.Err(); err != nil {
		return fmt.Errorf("%w: %w", ErrShutdown, err)
	}
	return ErrShutdown
}
