package core

import (
	"context"
	"sync"
	"time"

	"tumbler/fsm"
	"tumbler/internal/retry"
)

// keyTurns lets the calls of one node change a key one after the other. Each command names a
// revision of the key, so of many commands at once the state would reject all but one.
type keyTurns struct {
	mu    sync.Mutex
	lines map[fsm.ID]*keyLine
}

type keyLine struct {
	turn  chan struct{} // has a value while a call has the turn. That guards the fields after calls
	calls int           // that have the turn or wait for it

	served   int
	lastTook time.Duration
}

// The leader sees a change before the other nodes, so its line would win every race. Each line
// therefore pauses after some calls, for as long as a few of them take.
const (
	callsBetweenPauses = 8
	callsInPause       = 3
	maxLinePause       = 250 * time.Millisecond
)

// inTurn calls change when the earlier calls for the key have ended, and says whether there were
// any.
func (t *keyTurns) inTurn(ctx context.Context, key fsm.ID, change func(hasWaited bool) error) error {
	line := t.count(key, 1)
	defer t.count(key, -1)
	select {
	case line.turn <- struct{}{}:
	case <-ctx.Done():
		return TranslateError(ctx.Err())
	}
	defer func() { <-line.turn }()
	line.served++
	if line.served%callsBetweenPauses == 0 && !retry.Sleep(ctx, min(callsInPause*line.lastTook, maxLinePause)) {
		return TranslateError(ctx.Err())
	}
	start := time.Now()
	err := change(line.served > 1)
	line.lastTook = time.Since(start)
	return err
}

// count changes the number of calls in the line of a key. An empty line takes no memory.
func (t *keyTurns) count(key fsm.ID, change int) *keyLine {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.lines == nil {
		t.lines = map[fsm.ID]*keyLine{}
	}
	line := t.lines[key]
	if line == nil {
		line = &keyLine{turn: make(chan struct{}, 1)}
		t.lines[key] = line
	}
	if line.calls += change; line.calls == 0 {
		delete(t.lines, key)
	}
	return line
}
