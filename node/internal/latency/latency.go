// Package latency measures how long the clients of a node wait, so that a rotation can give way to
// them.
package latency

import (
	"context"
	"fmt"
	"os"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

// window is how long Meter remembers the latency of a call at least. It remembers it for up to
// twice that time.
const window = 250 * time.Millisecond

// Meter measures how long this node's clients wait: until the node turns to their request, until a
// read is linearizable, or until a change is committed. If that is too long, all nodes rewrap more
// slowly (rewrap.Backpressure). The methods are safe for concurrent use.
type Meter struct {
	Now func() time.Time // the clock. Do not change it while calls are measured
	// RoundTrip returns the round trip between sites. Set it before the first call. Default: 0.
	RoundTrip func() time.Duration

	mu                          sync.Mutex
	lastCall                    time.Time
	windowStart                 time.Time     // start of the current window
	previous, current           time.Duration // the highest latency in the previous and in the current window
	previousCalls, currentCalls int           // how many calls have ended in these windows
}

// NewMeter returns a Meter that reads the time from now.
func NewMeter(now func() time.Time) *Meter {
	return &Meter{Now: now, RoundTrip: func() time.Duration { return 0 }, windowStart: now()}
}

// tripsPerCall is how many round trips between sites a call can need in a busy cluster. They do not
// count, since a slower rewrap would not shorten them.
const tripsPerCall = 8

// Measure starts to measure the latency of a call. The caller must call end when the call is done.
func (w *Meter) Measure() (end func()) {
	start := w.Now()
	return func() {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.lastCall = w.Now()
		w.advance(w.lastCall)
		took := w.lastCall.Sub(start)
		w.current = max(w.current, took-tripsPerCall*w.RoundTrip(), min(took, time.Microsecond))
		w.currentCalls++
	}
}

const (
	probeInterval = 5 * time.Millisecond // between two measurements of ProbeProcessors
	manyCalls     = 250                  // in a window: 1,000 a second
)

// noteProbe records how long a probe has waited for a processor. That counts 1.75 times,
// since a call may wait more than once. With manyCalls it counts three times: such clients need the
// processors themselves, and lose calls to a rotation long before a single call is slow.
func (w *Meter) noteProbe(waited time.Duration) {
	w.mu.Lock()
	defer w.mu.Unlock()
	weighted := 7 * waited / 4
	if max(w.previousCalls, w.currentCalls) >= manyCalls {
		weighted = 3 * waited
	}
	w.current = max(w.current, weighted)
}

// ProbeProcessors measures how long a request waits for a processor, while clients call. A call
// cannot measure that itself: its time begins when it has one. So a timer of the kernel stands in
// for a request. Go's runtime notices it in the same way as data on a connection, which is later
// than its own timers. ProbeProcessors returns when isRotating reports false.
func (w *Meter) ProbeProcessors(ctx context.Context, isRotating func() bool) error {
	if !isRotating() {
		return nil
	}
	fd, err := unix.TimerfdCreate(unix.CLOCK_MONOTONIC, unix.TFD_NONBLOCK|unix.TFD_CLOEXEC)
	if err != nil {
		return fmt.Errorf("creating a timer: %w", err)
	}
	timer := os.NewFile(uintptr(fd), "timer")
	defer timer.Close()
	for ctx.Err() == nil && isRotating() {
		w.mu.Lock()
		pause := window / 2
		hasClients := w.Now().Sub(w.lastCall) < window
		w.mu.Unlock()
		if hasClients {
			pause = probeInterval
		}
		due := time.Now().Add(pause)
		if err = unix.TimerfdSettime(fd, 0, &unix.ItimerSpec{Value: unix.NsecToTimespec(int64(pause))}, nil); err == nil {
			_, err = timer.Read(make([]byte, 8))
		}
		if err != nil {
			return fmt.Errorf("waiting for a timer: %w", err)
		}
		if pause == probeInterval {
			w.noteProbe(time.Since(due))
		}
	}
	return nil
}

// Longest returns the highest recent latency, or 0 if no client called.
func (w *Meter) Longest() time.Duration {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.advance(w.Now())
	return max(w.previous, w.current)
}

// advance starts a new window if the current one is over.
func (w *Meter) advance(now time.Time) {
	switch elapsed := now.Sub(w.windowStart); {
	case elapsed < window:
	case elapsed < 2*window:
		w.previous, w.current, w.windowStart = w.current, 0, w.windowStart.Add(window)
		w.previousCalls, w.currentCalls = w.currentCalls, 0
	default:
		w.previous, w.current, w.windowStart = 0, 0, now
		w.previousCalls, w.currentCalls = 0, 0
	}
}
