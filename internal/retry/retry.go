// Package retry computes the pauses between attempts, and waits for them. The caller keeps its own
// loop, since only it knows which errors are worth another attempt.
package retry

import (
	"cmp"
	"context"
	"math/rand/v2"
	"time"
)

// Backoff describes pauses that grow with each failure in a row.
type Backoff struct {
	First   time.Duration // after the first failure
	Longest time.Duration // required; it also limits First
	Step    time.Duration // what each further failure adds; 0: each one doubles the pause
	Jitter  float64       // lengthens each pause at random by up to this fraction, also beyond Longest
}

// Pause returns how long to wait after a number of failures in a row. It returns 0 for none.
func (b Backoff) Pause(failures int) time.Duration {
	if failures <= 0 {
		return 0
	}
	pause := min(b.First, b.Longest)
	for ; failures > 1 && pause < b.Longest; failures-- {
		pause += min(cmp.Or(b.Step, pause), b.Longest-pause)
	}
	return pause + time.Duration(rand.Float64()*b.Jitter*float64(pause))
}

// Sleep waits for d. It returns false if ctx ends before.
func Sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(d):
		return true
	}
}
