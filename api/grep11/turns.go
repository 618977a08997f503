package grep11

import (
	"time"

	"tumbler/overload"
)

// An operation with a slow key, such as one of RSA or Brainpool, computes for up to 50 ms, and a
// connection can bring 8,192 operations at once. So they take turns. So does unwrapping a key that
// may turn out to be slow. An operation with a quick key needs no turn. But the answer to a batch
// waits for its slowest operation.

// turnTimeout is how long an operation waits for its turn. For a batch it is the time in which its
// slow operations must begin. It is shorter than the module waits for an answer, so the module gets
// the finished operations, and sends only the others again.
const turnTimeout = 2 * time.Second

// newTurns returns the budget for slow operations. One caller gets half of it, which keeps all
// processors busy.
func newTurns() *overload.Budget { return overload.NewBudget(int64(2 * (overload.Processors() + 1))) }

// turn is the right of one call to use slow keys.
type turn struct {
	deadline         time.Time // zero: turnTimeout after the call asks
	isHeld, rejected bool
}

// WaitForTurn implements cryptounit.Turns. It returns overload.ErrBusy if the time is over, or the
// client has left.
func (r *request) WaitForTurn() error {
	if r.turn.isHeld {
		return nil
	}
	timeout := turnTimeout
	if !r.turn.deadline.IsZero() {
		timeout = time.Until(r.turn.deadline)
	}
	r.turn.isHeld = timeout > 0 && r.ctx.Err() == nil && r.turns.Acquire(r.ctx, timeout, r.entry.Caller, 1)
	if r.turn.rejected = !r.turn.isHeld; r.turn.rejected {
		return overload.ErrBusy
	}
	return nil
}

func (r *request) endTurn() {
	if r.turn.isHeld {
		r.turn.isHeld = false
		r.turns.Release(r.entry.Caller, 1)
	}
}
