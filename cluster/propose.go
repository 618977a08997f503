package cluster

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"sync"
	"time"

	"github.com/hashicorp/raft"
)

const methodPropose = "propose"

// enqueueTimeout is how long a command waits until Raft accepts it. After that, callLeader looks
// for the leader again.
const enqueueTimeout = 500 * time.Millisecond

// Propose replicates a command and its table (see StateMachine), which may be empty, and returns
// the state machine's answer. The caller must not change the slices afterwards, not even after an
// error.
//
// Propose can propose the same bytes more than once, so the state machine must recognize a repeated
// command. If the context ends first, the error is ErrOutcomeUnknown if the command may still be
// committed, and ErrNoLeader if it cannot. Both also wrap the error of the context.
func (c *Cluster) Propose(ctx context.Context, command, table []byte) ([]byte, error) {
	if len(command) == 0 {
		return nil, errors.New("cluster: the proposed command is empty")
	}
	body := encodeProposal(command, table)
	if err := checkProposal(body); err != nil {
		return nil, err
	}
	return c.callLeader(ctx, methodPropose, body, c.proposeFor(c.cfg.Number))
}

// maxProposal is the largest size of a command with its table, in bytes. Raft sends up to
// maxAppendEntries of them in one message.
const maxProposal = 6 << 20

func checkProposal(body []byte) error {
	if len(body) > maxProposal {
		return fmt.Errorf("%w: the proposal has %d bytes, the limit is %d", ErrTooLarge, len(body), maxProposal)
	}
	return nil
}

// encodeProposal encodes the length of the command (8 bytes, big endian), the command and its
// table.
func encodeProposal(command, table []byte) []byte {
	b := make([]byte, 0, 8+len(command)+len(table))
	b = binary.BigEndian.AppendUint64(b, uint64(len(command)))
	return append(append(b, command...), table...)
}

var errProposal = errors.New("invalid proposal")

func decodeProposal(b []byte) (command, table []byte, err error) {
	if len(b) < 9 {
		return nil, nil, fmt.Errorf("%w: %d bytes", errProposal, len(b))
	}
	n := binary.BigEndian.Uint64(b)
	b = b[8:]
	if n == 0 || n > uint64(len(b)) {
		return nil, nil, fmt.Errorf("%w: the length of the command is %d, and %d bytes follow", errProposal, n, len(b))
	}
	return b[:n:n], b[n:], nil
}

// handlePropose passes a command of another member to Raft.
func (c *Cluster) handlePropose(ctx context.Context, peer Peer, body []byte) ([]byte, error) {
	c.active.add(peer.ID)
	return c.withCommitNotice(c.proposeFor(peer.Number))(ctx, peer, body)
}

// proposeFor returns a handler that passes a command of the given node to Raft.
func (c *Cluster) proposeFor(from uint32) leaderHandler {
	return func(ctx context.Context, body []byte) ([]byte, error) {
		if err := checkProposal(body); err != nil { // Propose checks it too, but the host of another member can be compromised
			return nil, err
		}
		command, table, err := decodeProposal(body)
		if err != nil {
			return nil, err
		}
		if c.raft.State() != raft.Leader {
			return nil, errNotLeader
		}
		if answer, err := c.cfg.VerifyProposal(ctx, from, command); err != nil {
			return nil, fmt.Errorf("%w: %w", errNotLeader, err) // so that callLeader tries again, perhaps with another leader
		} else if answer != nil { // it shows something of this node's state, like a read
			if err := c.reads.WaitSettled(ctx, c.cfg.FSM.VisibleIndex()); err != nil {
				return nil, fmt.Errorf("%w: %w", errNotLeader, err)
			}
			return answer, nil
		}
		return c.apply(ctx, command, table)
	}
}

// apply replicates a command with Raft, and returns the state machine's answer when the command is
// settled.
func (c *Cluster) apply(ctx context.Context, command, table []byte) ([]byte, error) {
	if err := c.beforeAppend(ctx); err != nil {
		return nil, err
	}
	future := c.raft.ApplyLog(raft.Log{Data: command, Extensions: table}, enqueueTimeout)
	if err := c.waitForFuture(ctx, future); err != nil {
		return nil, c.raftError(err)
	}
	switch response := future.Response().(type) {
	case []byte:
		if err := c.reads.WaitSettled(ctx, min(future.Index(), c.cfg.FSM.VisibleIndex())); err != nil {
			return nil, fmt.Errorf("%w: the command is committed, but a node with a read lease may not have it: %v", errUnconfirmed, err) //nolint:errorlint // ErrNoLeader would say that nothing was done
		}
		return c.beforeAnswer(ctx, future.Index(), command, response)
	default: // the command is committed, but this node fails. Another one may be able to answer
		return nil, fmt.Errorf("%w: node %d cannot apply the command: %v", errUnconfirmed, c.cfg.Number, response)
	}
}

// waitForFuture returns the result of a future of Raft, or errUnconfirmed if the context ends
// first.
func (c *Cluster) waitForFuture(ctx context.Context, future raft.Future) error {
	done := make(chan error, 1)
	go func() { done <- c.resultOf(future) }()
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return fmt.Errorf("%w: %w", errUnconfirmed, context.Cause(ctx))
	}
}

// resultOf is future.Error, but returns raft.ErrRaftShutdown once Raft has stopped. Raft never
// answers the requests that are in its queues then, such as committed commands that wait for the
// state machine. Its futures have the field ShutdownCh for this case. Raft sets that only in those
// for which it waits itself, and their types are not exported.
func (c *Cluster) resultOf(future raft.Future) error {
	if v := reflect.ValueOf(future); v.Kind() == reflect.Pointer { // other futures are in no queue
		if field := v.Elem().FieldByName("ShutdownCh"); field.CanSet() {
			field.Set(reflect.ValueOf(c.stoppedCh))
		}
	}
	return future.Error()
}

// raftError returns errNotLeader if a request had no effect, and errUnconfirmed if the outcome is
// unknown.
func (c *Cluster) raftError(err error) error {
	switch {
	case errors.Is(err, raft.ErrNotLeader), errors.Is(err, raft.ErrEnqueueTimeout), errors.Is(err, raft.ErrLeadershipTransferInProgress):
		return fmt.Errorf("%w: %w", errNotLeader, err)
	case errors.Is(err, raft.ErrRaftShutdown):
		return fmt.Errorf("%w: %w", errUnconfirmed, c.closedError())
	default: // for instance, this node lost the leadership
		return fmt.Errorf("%w: %w", errUnconfirmed, err)
	}
}

// Backpressure shows heavy writers when to slow down.
type Backpressure struct {
	// ReplicationLag is the number of entries that the slowest reachable voter is behind the
	// leader, in its log or in its state. Heavy writers should wait while it is above 64, because a
	// node that is further behind may need a snapshot.
	ReplicationLag uint64 `json:"lag"`

	// ClientLatency is the longest time that a client of any member waited recently, or 0 if there
	// are no clients. See Config.ClientLatency.
	ClientLatency time.Duration `json:"latency"` // ns
}

const (
	methodProgress      = "progress"
	methodBackpressure  = "backpressure"
	backpressureTTL     = 200 * time.Millisecond // how long the leader uses a result again
	backpressureTimeout = time.Second            // for the answers of the members
)

// memberProgress is the state of one member.
type memberProgress struct {
	LastIndex     uint64        `json:"last"`    // last index of the log
	AppliedIndex  uint64        `json:"applied"` // see StateMachine.AppliedIndex
	ClientLatency time.Duration `json:"latency"` // ns
}

func (c *Cluster) ownProgress() memberProgress {
	return memberProgress{LastIndex: c.raft.LastIndex(), AppliedIndex: c.cfg.FSM.AppliedIndex(), ClientLatency: c.cfg.ClientLatency()}
}

func (c *Cluster) handleProgress(context.Context, Peer, []byte) ([]byte, error) {
	return json.Marshal(c.ownProgress())
}

func (c *Cluster) progressOf(ctx context.Context, id raft.ServerID) (p memberProgress, err error) {
	answer, err := c.calls.callMember(ctx, id, methodProgress, nil)
	if err != nil {
		return memberProgress{}, err
	}
	return p, json.Unmarshal(answer, &p)
}

// backpressureCache is the last result of measureBackpressure on this node.
type backpressureCache struct {
	mu         sync.Mutex
	last       Backpressure
	measuredAt time.Time
}

// Backpressure gets the current values from the leader. They can be 200 ms old.
func (c *Cluster) Backpressure(ctx context.Context) (result Backpressure, err error) {
	body, err := c.callLeader(ctx, methodBackpressure, nil, c.handleBackpressure)
	if err != nil {
		return Backpressure{}, err
	}
	return result, json.Unmarshal(body, &result)
}

func (c *Cluster) handleBackpressure(context.Context, []byte) ([]byte, error) {
	if c.raft.State() != raft.Leader {
		return nil, errNotLeader
	}
	cache := &c.backpressureCache
	cache.mu.Lock()
	defer cache.mu.Unlock()
	if time.Since(cache.measuredAt) >= backpressureTTL {
		cache.last = c.measureBackpressure()
		cache.measuredAt = time.Now()
	}
	return json.Marshal(cache.last)
}

// measureBackpressure calls all other members. It does not use the context of a caller, because
// several callers get the result.
func (c *Cluster) measureBackpressure() Backpressure {
	ctx, cancel := context.WithTimeout(c.ctx, backpressureTimeout)
	defer cancel()
	own := c.ownProgress()
	result := Backpressure{ClientLatency: own.ClientLatency}
	voters, others := c.electorate(), []raft.ServerID{}
	for _, s := range c.servers() {
		if s.ID != c.id {
			others = append(others, s.ID)
		}
	}
	type answer struct {
		id raft.ServerID
		memberProgress
		err error
	}
	answers := inParallel(others, func(id raft.ServerID) answer {
		p, err := c.progressOf(ctx, id)
		return answer{id, p, err}
	})
	for range others {
		r := <-answers
		if r.err != nil {
			continue
		}
		result.ClientLatency = max(result.ClientLatency, r.ClientLatency)
		if _, votes := voters[r.id]; votes {
			result.ReplicationLag = max(result.ReplicationLag, lag(own.LastIndex, r.LastIndex), lag(own.AppliedIndex, r.AppliedIndex))
		}
	}
	return result
}

func lag(leader, other uint64) uint64 {
	if other >= leader {
		return 0
	}
	return leader - other
}
