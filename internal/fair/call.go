package fair

import (
	"context"
	"fmt"
	"net/http"
	"sync/atomic"
	"time"
)

// A Call is one request. It is a scan from Start to End, and at other times nothing makes it wait.
// The zero value is ready to use. Only the goroutine that serves the request may call its methods
// and SetTeam. The other functions of this package are safe for concurrent use.
type Call struct {
	team   Team
	budget atomic.Pointer[Budget] // nil unless the call is a scan
	isLate atomic.Bool

	// Budget.mu guards the other fields.
	caller           string
	started          time.Time
	ofTeam, ofCaller *account      // nil while the scan is not counted
	hasBegun         bool          // it counts in account.begun
	isAnswering      bool          // it has written a part of its answer, and holds little memory
	turns            int           // that it has had
	waited           time.Duration // for those
	turnBegan        time.Time     // zero without a turn
	waitBegan        time.Time     // of its last wait
	woken            chan struct{} // closed at the end of its wait; nil unless it waits
}

// needsPlace reports whether Budget.maxBegun applies to the next turn.
func (c *Call) needsPlace() bool { return !c.hasBegun && !c.isAnswering }

type callKey struct{}

// WithCall returns the context for the work of a call.
func WithCall(ctx context.Context, c *Call) context.Context {
	return context.WithValue(ctx, callKey{}, c)
}

func callOf(ctx context.Context) *Call {
	c, _ := ctx.Value(callKey{}).(*Call)
	return c
}

// SetTeam says whose share the call of ctx uses. It has no effect on a scan that has started.
func SetTeam(ctx context.Context, team Team) {
	if c := callOf(ctx); c != nil && c.budget.Load() == nil {
		c.team = team
	}
}

// Team returns what SetTeam has set.
func (c *Call) Team() Team { return c.team }

// Start makes the call a scan of a caller, and waits for its first turn. An error names the limit
// that was reached. Call End in either case.
func (c *Call) Start(ctx context.Context, b *Budget, caller string) error {
	c.End()
	b.mu.Lock()
	c.budget.Store(b)
	c.caller, c.started, c.isAnswering = caller, time.Now(), false
	b.enter(c, c.started)
	isFull := c.ofCaller.scans > maxCallerScans || c.ofTeam.scans > 2*maxCallerScans
	b.mu.Unlock()
	if isFull {
		return fmt.Errorf("a node takes %d lists and searches of one caller, and %d of one team", maxCallerScans, 2*maxCallerScans)
	}
	ctx, cancel := context.WithTimeout(ctx, maxStartDelay)
	defer cancel()
	if c.yield(ctx) != nil {
		return fmt.Errorf("a list or search waits at most %v for earlier ones", maxStartDelay)
	}
	return nil
}

// End ends the scan, if the call is one.
func (c *Call) End() {
	c.ifScan(func(b *Budget, now time.Time) {
		b.leave(c, now)
		c.budget.Store(nil)
		c.isLate.Store(false)
		c.turns, c.waited = 0, 0
	})
}

// ifScan calls f with the locked budget, if c is a scan. c may be nil.
func (c *Call) ifScan(f func(b *Budget, now time.Time)) {
	if c == nil {
		return
	}
	if b := c.budget.Load(); b != nil {
		b.mu.Lock()
		defer b.mu.Unlock()
		if c.budget.Load() == b { // it may have ended meanwhile
			f(b, time.Now())
		}
	}
}

// Yield returns ctx.Err(). If ctx belongs to a scan whose turn is over, it first waits for the next
// turn. It is cheap enough to be called for each record. Hold no lock that short calls need.
func Yield(ctx context.Context) error { return callOf(ctx).yield(ctx) }

func (c *Call) yield(ctx context.Context) error {
	var woken chan struct{}
	c.ifScan(func(b *Budget, now time.Time) {
		if c.woken == nil && now.Sub(c.turnBegan) >= turnLength {
			if c.ofTeam == nil {
				b.enter(c, now)
			}
			b.endTurn(c, now)
			c.waitBegan, c.woken = now, make(chan struct{})
			b.waiting = append(b.waiting, c)
			b.dispatch(now)
		}
		woken = c.woken
	})
	if woken != nil {
		select {
		case <-woken:
		case <-ctx.Done():
			c.ifScan(func(b *Budget, now time.Time) { b.leave(c, now) })
		}
	}
	return ctx.Err()
}

// IsLate reports whether ctx belongs to a scan that has waited long for its turns. A scan with
// a cursor should then end its page, since an old scan rests no more, and slows other teams.
func IsLate(ctx context.Context) bool {
	c := callOf(ctx)
	return c != nil && c.isLate.Load()
}

// Pause passes on the turn of a scan that is about to wait for the network. Call Yield afterwards.
func Pause(ctx context.Context) {
	c := callOf(ctx)
	c.ifScan(func(b *Budget, now time.Time) {
		b.endTurn(c, now)
		b.dispatch(now)
	})
}

// Writer returns the writer for the answer to the call of ctx. From each Write to its next Yield, a
// scan has no turn and does not count for any limit. So a client that reads slowly delays nobody.
func Writer(ctx context.Context, w http.ResponseWriter) http.ResponseWriter {
	if c := callOf(ctx); c != nil && c.budget.Load() != nil {
		return writer{w, c}
	}
	return w
}

type writer struct {
	http.ResponseWriter
	call *Call
}

func (w writer) Write(data []byte) (int, error) {
	w.call.ifScan(func(b *Budget, now time.Time) {
		w.call.isAnswering = true
		b.leave(w.call, now)
	})
	return w.ResponseWriter.Write(data)
}

// Unwrap is for http.ResponseController.
func (w writer) Unwrap() http.ResponseWriter { return w.ResponseWriter }
