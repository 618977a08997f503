package node

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"tumbler/fsm"
	"tumbler/kms"
)

// slowLog commits every entry after a second.
type slowLog struct {
	mu      sync.Mutex
	entries [][]fsm.Command
	err     error // returned for every entry after the first second
	start   time.Time
}

func (l *slowLog) propose(ctx context.Context, command fsm.Command) (fsm.Result, error) {
	commands := []fsm.Command{command}
	group, ok := command.(*fsm.Group)
	if ok {
		commands = commands[:0]
		for _, c := range group.Commands {
			commands = append(commands, c.Command)
		}
	}
	l.mu.Lock()
	l.entries = append(l.entries, commands)
	l.mu.Unlock()
	select {
	case <-ctx.Done():
		return fsm.Result{}, context.Cause(ctx)
	case <-time.After(time.Second):
	}
	if l.err != nil && time.Since(l.start) > time.Second {
		return fsm.Result{}, l.err
	}
	var result fsm.Result
	var answers []fsm.Result
	for _, c := range commands {
		var r fsm.Result
		if c, ok := c.(*fsm.DeleteKey); ok {
			r.Revision = c.ExpectedRevision
		}
		if r.Revision%2 == 1 {
			r = fsm.Result{Code: fsm.ErrKeyState.Code, Detail: fmt.Sprint(r.Revision)}
		}
		answers = append(answers, r)
	}
	if !ok {
		return answers[0], answers[0].Err()
	}
	result.GroupResults = answers
	return result, nil
}

func newSlowLog() (*slowLog, *commandBatcher) {
	l := &slowLog{start: time.Now()}
	return l, &commandBatcher{proposeEntry: l.propose}
}

// TestCommandsAreGrouped: the first command gets its own entry, a full group does not wait for it,
// and each caller gets its own result.
func TestCommandsAreGrouped(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log, s := newSlowLog()
		const callers = 1 + 2*fsm.MaxGroupCommands + 1
		var all sync.WaitGroup
		for i := range callers {
			all.Go(func() {
				want := uint64(i)
				r, err := s.Propose(t.Context(), &fsm.DeleteKey{ExpectedRevision: want})
				switch refused := errors.Is(err, fsm.ErrKeyState); {
				case refused != (i%2 == 1):
					t.Errorf("caller %d: %v", i, err)
				case refused && err.Error() != fsm.ErrKeyState.Error()+": "+fmt.Sprint(i), !refused && r.Revision != want:
					t.Errorf("caller %d got the result %+v, %v", i, r, err)
				}
			})
		}
		all.Wait()
		synctest.Wait()
		if took := time.Since(log.start); took != 3*time.Second+maxGatherTime {
			t.Errorf("all commands took %v", took)
		}
		largest, single := 0, 0
		for _, e := range log.entries {
			largest = max(largest, len(e))
			if len(e) == 1 {
				single++
			}
		}
		if len(log.entries) != 4 || largest != fsm.MaxGroupCommands || single != 2 {
			t.Errorf("%d entries, the largest with %d commands, %d with one", len(log.entries), largest, single)
		}
		if s.inFlight != 0 || len(s.queued) != 0 {
			t.Errorf("at the end %d entries are in flight, and %d commands are queued", s.inFlight, len(s.queued))
		}
	})
}

func TestBusyCallersShareOneEntry(t *testing.T) {
	const rounds, thinking = 5, time.Millisecond
	for callers, want := range map[int]struct {
		sizes string
		took  time.Duration
	}{
		1: {"[1 1 1 1 1]", rounds * (time.Second + thinking)},
		2: {"[1 1 1 1 1 1 1 1 1 1]", 2*rounds*time.Second + thinking},
		8: {"[1 8 8 8 8 7]", 6*time.Second + rounds*thinking + maxGatherTime}, // the last entry waits in vain
	} {
		synctest.Test(t, func(t *testing.T) {
			log, s := newSlowLog()
			var all sync.WaitGroup
			for range callers {
				all.Go(func() {
					for range rounds {
						<-time.After(thinking)
						if _, err := s.Propose(t.Context(), &fsm.DeleteKey{}); err != nil {
							t.Error(err)
						}
					}
				})
			}
			all.Wait()
			var sizes []int
			for _, e := range log.entries {
				sizes = append(sizes, len(e))
			}
			if took := time.Since(log.start); fmt.Sprint(sizes) != want.sizes || took != want.took {
				t.Errorf("%d callers: entries of %v in %v, want %s in %v", callers, sizes, took, want.sizes, want.took)
			}
		})
	}
}

func TestUngroupableCommandsAreNotQueued(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log, s := newSlowLog()
		var all sync.WaitGroup
		for range 3 * maxEntriesInFlight {
			all.Go(func() {
				if _, err := s.Propose(t.Context(), &fsm.CreateKeys{}); err != nil {
					t.Error(err)
				}
			})
		}
		all.Wait()
		if took := time.Since(log.start); took != time.Second || len(log.entries) != 3*maxEntriesInFlight {
			t.Errorf("%d entries in %v", len(log.entries), took)
		}
	})
}

// TestCancelledCallerLeavesItsGroup: if its command was not proposed yet, nothing was changed.
// Otherwise the outcome is unknown.
func TestCancelledCallerLeavesItsGroup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log, s := newSlowLog()
		var all sync.WaitGroup
		call := func(timeout time.Duration, want error) {
			ctx, cancel := context.WithTimeout(t.Context(), timeout)
			all.Go(func() {
				defer cancel()
				if _, err := s.Propose(ctx, &fsm.DeleteKey{}); !errors.Is(err, want) {
					t.Errorf("timeout %v: %v, not %v", timeout, err, want)
				}
			})
		}
		call(time.Hour, nil)
		synctest.Wait()
		call(time.Second/2, kms.ErrUnavailable)
		call(3*time.Second/2, kms.ErrOutcomeUnknown)
		call(time.Hour, nil)
		all.Wait()
		synctest.Wait()
		if n := len(log.entries); n != 2 || len(log.entries[n-1]) != 2 {
			t.Errorf("the two commands that were not cancelled must share the last entry: %v", log.entries)
		}
	})
}

// TestFailedGroupFailsForAllCallers: if a log entry fails, each caller whose command is in it gets
// the error. If no caller waits any more, proposeGroup returns.
func TestFailedGroupFailsForAllCallers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log, s := newSlowLog()
		log.err = kms.ErrOutcomeUnknown
		var all sync.WaitGroup
		for i := range 4 {
			all.Go(func() {
				ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
				defer cancel()
				if _, err := s.Propose(ctx, &fsm.DeleteKey{}); errors.Is(err, kms.ErrOutcomeUnknown) != (i > 0) {
					t.Errorf("caller %d: %v", i, err)
				}
			})
			synctest.Wait()
		}
		all.Wait()
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		began := time.Now()
		own := &queuedCommand{ctx: ctx, command: &fsm.DeleteKey{}, done: make(chan struct{})}
		s.proposeGroup([]*queuedCommand{own, {ctx: ctx, command: &fsm.DeleteKey{}, done: make(chan struct{})}})
		if !errors.Is(own.err, context.Canceled) || time.Since(began) != 0 {
			t.Errorf("without callers: %v after %v", own.err, time.Since(began))
		}
	})
}
