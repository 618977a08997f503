package overload

import (
	"context"
	"sync"
	"time"
)

// Budget is an amount that callers share, such as bytes of memory. Each caller can take at most as
// much as it leaves free for others. So a single caller gets up to half of the budget, and
// something is always left for the next caller. The methods of Budget are safe for concurrent use.
type Budget struct {
	size int64

	mu       sync.Mutex
	used     int64            // how much all callers have taken
	byCaller map[string]int64 // how much each caller has taken, without entries for 0
	waiting  int              // number of calls of Acquire that wait
	freed    chan struct{}    // Release closes it if a call of Acquire waits
}

// NewBudget returns a budget of the given size.
func NewBudget(size int64) *Budget {
	return &Budget{size: size, byCaller: map[string]int64{}, freed: make(chan struct{})}
}

// TryAcquire takes the amount n for the caller, and reports whether enough was free. If it returns
// true, call Release later.
func (b *Budget) TryAcquire(caller string, n int64) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.tryAcquireLocked(caller, n)
}

func (b *Budget) tryAcquireLocked(caller string, n int64) bool {
	mine := b.byCaller[caller] + n
	if n != 0 && mine > b.size-b.used-n {
		return false
	}
	b.used += n
	if mine != 0 {
		b.byCaller[caller] = mine
	}
	return true
}

// Acquire takes the amount n like TryAcquire. If not enough is free, it waits until other callers
// release their parts, timeout has passed, or ctx ends.
func (b *Budget) Acquire(ctx context.Context, timeout time.Duration, caller string, n int64) bool {
	if n == 0 || b.TryAcquire(caller, n) {
		return true
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	for {
		b.mu.Lock()
		if b.tryAcquireLocked(caller, n) {
			b.mu.Unlock()
			return true
		}
		b.waiting++
		freed := b.freed
		b.mu.Unlock()
		select {
		case <-freed:
		case <-ctx.Done():
		}
		b.mu.Lock()
		b.waiting--
		b.mu.Unlock()
		if ctx.Err() != nil {
			return false
		}
	}
}

// Release gives back the amount n that TryAcquire or Acquire has taken for the caller.
func (b *Budget) Release(caller string, n int64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.used -= n
	if b.byCaller[caller] -= n; b.byCaller[caller] == 0 {
		delete(b.byCaller, caller)
	}
	if b.waiting > 0 {
		close(b.freed)
		b.freed = make(chan struct{})
	}
}

// lifoSemaphore limits how many goroutines do expensive work at once. Each of them has a slot, and
// the others wait. The goroutine that came last gets the next free slot: in a flood, most clients
// that came earlier have already given up. The methods of lifoSemaphore are safe for concurrent
// use.
type lifoSemaphore struct {
	maxWaiting int // how many goroutines may wait

	mu      sync.Mutex
	free    int         // number of free slots
	waiting []chan bool // one channel for each waiting goroutine, the oldest first. It gets true with a slot, or false if the goroutine must give up
}

// acquire waits for a slot, and returns true when it has one. It returns false if more than
// maxWaiting goroutines wait and this one is the oldest. After true, call release.
func (s *lifoSemaphore) acquire() bool {
	s.mu.Lock()
	if s.free > 0 {
		s.free--
		s.mu.Unlock()
		return true
	}
	turn := make(chan bool, 1)
	s.waiting = append(s.waiting, turn)
	if len(s.waiting) > s.maxWaiting {
		s.waiting[0] <- false
		s.waiting = append(s.waiting[:0], s.waiting[1:]...)
	}
	s.mu.Unlock()
	return <-turn
}

func (s *lifoSemaphore) release() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if last := len(s.waiting) - 1; last >= 0 {
		s.waiting[last] <- true
		s.waiting = s.waiting[:last]
		return
	}
	s.free++
}

// logInterval is the average time between two messages that LogLimiter allows.
const logInterval = 100 * time.Millisecond

// LogLimiter limits how often a message is logged that clients can cause, so that a flood of calls
// does not fill the disk. The zero value is ready to use. Allow is safe for concurrent use.
type LogLimiter struct {
	Burst int // how many extra messages are allowed at once after a quiet time

	mu      sync.Mutex
	next    time.Time // when the next message is due. Burst allows messages before that time
	skipped int       // number of messages that were not logged since the last one that was
}

// Allow reports whether to log a message now. On average that is true at most ten times a second.
// It also returns how many messages were skipped since the last one that was allowed.
func (l *LogLimiter) Allow() (skipped int, allowed bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	if l.next.After(now.Add(time.Duration(l.Burst) * logInterval)) {
		l.skipped++
		return 0, false
	}
	if l.next.Before(now) {
		l.next = now
	}
	skipped, l.skipped, l.next = l.skipped, 0, l.next.Add(logInterval)
	return skipped, true
}
