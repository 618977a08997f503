package node

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"tumbler/fsm"
	"tumbler/kms"
)

// maxEntriesInFlight is how many log entries with client commands a node proposes at the same time.
// A second entry starts only when a full group waits.
const maxEntriesInFlight = 2

// Busy callers send their next commands soon after an answer. Without a wait they would split into
// two groups that take turns, which doubles the entries and the disk syncs. So from
// minCallersToGather callers on, the next entry waits for all of them: as long as the last entry
// took, and at most for maxGatherTime.
const (
	minCallersToGather = 3
	maxGatherTime      = 25 * time.Millisecond
)

// commandBatcher puts several client commands into one log entry when there are many, because each
// entry costs a call to the leader and one to every follower. The command of a lone caller
// does not wait. The methods are safe for concurrent use.
type commandBatcher struct {
	proposeEntry func(context.Context, fsm.Command) (fsm.Result, error)

	mu       sync.Mutex
	inFlight int
	queued   []*queuedCommand

	gathering *time.Timer // ends the wait for expected commands; nil: the batcher does not wait
	expected  int         // how many queued commands end that wait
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
	if s.inFlight == 0 && s.gathering == nil {
		s.inFlight++
		s.mu.Unlock()
		defer s.groupDone(1, time.Now())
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

// groupDone proposes the next queued commands, after an entry with size commands was committed or
// has failed.
func (s *commandBatcher) groupDone(size int, began time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.inFlight--
	if callers := size + len(s.queued); s.inFlight == 0 && callers >= minCallersToGather {
		s.gather(min(callers, fsm.MaxGroupCommands), min(time.Since(began), maxGatherTime))
	}
	s.proposeQueued()
}

// gather holds back the next entry until the expected number of commands is queued, but at most for
// the time limit. The caller holds mu.
func (s *commandBatcher) gather(expected int, limit time.Duration) {
	var timer *time.Timer
	timer = time.AfterFunc(limit, func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		if s.gathering == timer {
			s.gathering = nil
			s.proposeQueued()
		}
	})
	s.gathering, s.expected = timer, expected
}

// proposeQueued starts the entries that need not wait any more. The caller holds mu.
func (s *commandBatcher) proposeQueued() {
	if s.gathering != nil {
		if len(s.queued) < s.expected {
			return
		}
		s.gathering.Stop()
		s.gathering = nil
	}
	for s.inFlight == 0 && len(s.queued) > 0 || s.inFlight < maxEntriesInFlight && len(s.queued) >= fsm.MaxGroupCommands {
		next := s.queued[:min(len(s.queued), fsm.MaxGroupCommands)]
		s.queued = slices.Clone(s.queued[len(next):])
		s.inFlight++
		go func() {
			began := time.Now()
			s.proposeGroup(next)
			s.groupDone(len(next), began) // first, or it would count a quick caller twice
			for _, one := range next {
				close(one.done)
			}
		}()
	}
}

// proposeGroup proposes the commands in one entry, and sets their results. It gives up when no
// caller waits any more.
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
