package node

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"tumbler/api/admin"
	"tumbler/cluster"
	"tumbler/cluster/reads"
	"tumbler/failpoint"
	"tumbler/fsm"
	"tumbler/kms"
)

// replica reads and changes the replicated state. It implements reconcile.RaftLog, rewrap.Proposer
// and admin.Proposer.
type replica struct {
	cluster *cluster.Cluster
	store   *fsm.Store
	peers   *peerMonitor

	readTimeout time.Duration // longer than an election
}

// LocalView returns a view of what this node has applied.
func (r *replica) LocalView() (*fsm.View, error) { return r.store.View() }

// Watch returns a number that grows with each change of a record about the cluster, a unit or a
// rotation, and a channel that is closed at the next such change.
func (r *replica) Watch() (version uint64, changed <-chan struct{}) { return r.store.Watch() }

// Propose appends a command to the Raft log, and returns when this node has applied it.
func (r *replica) Propose(ctx context.Context, command fsm.Command) (fsm.Result, error) {
	return r.ProposeTable(ctx, command, nil)
}

// ProposeTable is like Propose, but the entry also has a table: large data that belongs to the
// command. If the command needs a higher feature level than the cluster has, ProposeTable returns
// an error, because members with an older release could not apply the command.
func (r *replica) ProposeTable(ctx context.Context, command fsm.Command, table []byte) (fsm.Result, error) {
	if err := r.store.CheckFeatureLevel(command); err != nil {
		return fsm.Result{}, err
	}
	data, err := fsm.Encode(command, fsm.NewRequestID(r.store.AppliedIndex()))
	if err != nil {
		return fsm.Result{}, err
	}
	var answer []byte
	err = failpoint.Step("proposal", func() (err error) {
		answer, err = r.cluster.Propose(ctx, data, table)
		return err
	})
	if err != nil {
		return fsm.Result{}, r.translateError(err)
	}
	result, err := fsm.DecodeResult(answer)
	if err != nil {
		return result, err
	}
	if err := r.store.WaitApplied(ctx, result.Index); err != nil {
		return result, r.translateError(fmt.Errorf("%w: %w", cluster.ErrOutcomeUnknown, err))
	}
	return result, nil
}

// Read returns a view that has everything that was committed before the call. It decides about
// units and members, so it relies on no lease. After readTimeout it returns an error, so that an
// administrator's client can ask another node.
func (r *replica) Read(ctx context.Context) (*fsm.View, error) {
	ctx, cancel := context.WithTimeout(ctx, r.readTimeout)
	defer cancel()
	return r.readWith(ctx, reads.ReadAll)
}

// readOwn returns a view of what this node has applied, as soon as a client could find all of it on
// every node.
func (r *replica) readOwn(ctx context.Context) (*fsm.View, error) {
	return r.readWith(ctx, reads.ReadOwn)
}

// requireLeader returns an error if Read does. Requests that need a leader, but do not read the
// state, call it first. Otherwise they would wait for a leader as long as the client does.
func (r *replica) requireLeader(ctx context.Context) error {
	view, err := r.Read(ctx)
	if err == nil {
		view.Close()
	}
	return err
}

// readWith returns the view that read returns. Afterwards this node knows the cluster's time. The
// caller must close the view.
func (r *replica) readWith(ctx context.Context, read func(context.Context, *reads.Protocol, func() (*fsm.View, error)) (*fsm.View, error)) (*fsm.View, error) {
	view, err := read(ctx, r.cluster.Reads(), r.store.View)
	if err != nil {
		return nil, r.translateError(err)
	}
	if err := r.peers.waitForTime(ctx); err != nil {
		return nil, errors.Join(r.translateError(err), view.Close())
	}
	return view, nil
}

// translateError returns an error that tells packages kms and admin whether a command may have been
// applied.
func (r *replica) translateError(err error) error {
	_, led := r.cluster.Leader()
	switch {
	case errors.Is(err, cluster.ErrOutcomeUnknown):
		return fmt.Errorf("%w: %w: %w", admin.ErrOutcomeUnknown, kms.ErrOutcomeUnknown, err)
	case errors.Is(err, cluster.ErrNoLeader) && !led:
		return fmt.Errorf("%w: %w: %w", admin.ErrNoLeader, kms.ErrNoLeader, err)
	}
	return fmt.Errorf("%w: %w: %w", admin.ErrNotReady, kms.ErrUnavailable, err)
}

// maxEntriesInFlight is how many log entries with client commands a node proposes at the same time.
// A second entry starts only when a full group waits.
const maxEntriesInFlight = 2

// commandBatcher puts several client commands into one log entry when there are many, because each
// entry costs a call to the leader and one to every follower. While no entry is in flight, a
// command does not wait. The methods are safe for concurrent use.
type commandBatcher struct {
	proposeEntry func(context.Context, fsm.Command) (fsm.Result, error)

	mu       sync.Mutex
	inFlight int
	queued   []*queuedCommand
}

// queuedCommand is a command that waits until it is put into a log entry, and then for its result.
type queuedCommand struct {
	ctx     context.Context
	command fsm.Command
	done    chan struct{} // closed when result and err are set
	result  fsm.Result
	err     error
}

// Propose proposes a command, alone or together with others.
func (s *commandBatcher) Propose(ctx context.Context, command fsm.Command) (fsm.Result, error) {
	if !fsm.CanGroup(command) {
		return s.proposeEntry(ctx, command)
	}
	s.mu.Lock()
	if s.inFlight == 0 {
		s.inFlight++
		s.mu.Unlock()
		defer s.groupDone()
		return s.proposeEntry(ctx, command)
	}
	own := &queuedCommand{ctx: ctx, command: command, done: make(chan struct{})}
	s.queued = append(s.queued, own)
	s.proposeQueued()
	s.mu.Unlock()
	select {
	case <-own.done:
		return own.result, own.err
	case <-ctx.Done():
		return s.abandon(own)
	}
}

// abandon returns the result for a caller that no longer waits: ErrUnavailable if its command was
// not proposed yet, and ErrOutcomeUnknown if it was proposed but has no result yet.
func (s *commandBatcher) abandon(own *queuedCommand) (fsm.Result, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if i := slices.Index(s.queued, own); i >= 0 {
		s.queued = slices.Delete(s.queued, i, i+1)
		return fsm.Result{}, fmt.Errorf("%w: nothing was changed: %w", kms.ErrUnavailable, context.Cause(own.ctx))
	}
	select {
	case <-own.done:
		return own.result, own.err
	default:
		return fsm.Result{}, fmt.Errorf("%w: %w", kms.ErrOutcomeUnknown, context.Cause(own.ctx))
	}
}

// groupDone proposes the next queued commands, after an entry was committed or has failed.
func (s *commandBatcher) groupDone() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.inFlight--
	s.proposeQueued()
}

// proposeQueued starts the entries that need not wait any more. The caller holds mu.
func (s *commandBatcher) proposeQueued() {
	for s.inFlight == 0 && len(s.queued) > 0 || s.inFlight < maxEntriesInFlight && len(s.queued) >= fsm.MaxGroupCommands {
		next := s.queued[:min(len(s.queued), fsm.MaxGroupCommands)]
		s.queued = slices.Clone(s.queued[len(next):])
		s.inFlight++
		go func() {
			defer s.groupDone()
			s.proposeGroup(next)
		}()
	}
}

// proposeGroup proposes the commands in one entry. It gives up when no caller waits any more.
func (s *commandBatcher) proposeGroup(queued []*queuedCommand) {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	var callers atomic.Int64
	callers.Store(int64(len(queued)))
	for _, one := range queued {
		stop := context.AfterFunc(one.ctx, func() {
			if callers.Add(-1) == 0 {
				cancel()
			}
		})
		defer stop()
		defer close(one.done)
	}
	if len(queued) == 1 {
		queued[0].result, queued[0].err = s.proposeEntry(ctx, queued[0].command)
		return
	}
	group := new(fsm.Group)
	for _, one := range queued {
		group.Commands = append(group.Commands, fsm.GroupedCommand{Command: one.command})
	}
	result, err := s.proposeEntry(ctx, group)
	if err == nil && len(result.GroupResults) != len(queued) {
		err = fmt.Errorf("%w: got %d results for %d commands", kms.ErrOutcomeUnknown, len(result.GroupResults), len(queued))
	}
	for i, one := range queued {
		if one.err = err; err == nil {
			one.result, one.err = result.GroupResults[i], result.GroupResults[i].Err()
		}
	}
}
