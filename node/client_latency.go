package node

import (
	"context"
	"fmt"
	"os"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

// latencyWindow is how long clientLatency remembers the latency of a call at least. It remembers it for up to twice that time.
const latencyWindow = 250 * time.Millisecond

// clientLatency measures how long this node's clients wait: until the node turns to their request, until a read is linearizable, or until a change is committed.
// If that is too long, all nodes rewrap more slowly (rewrap.Backpressure). The methods are safe for concurrent use.
type clientLatency struct {
	now func() time.Time

	mu                sync.Mutex
	lastCall          time.Time
	windowStart       time.Time     // start of the current window
	previous, current time.Duration // the highest latency in the previous and in the current window
}

func newClientLatency(now func() time.Time) *clientLatency {
	return &clientLatency{now: now, windowStart: now()}
}

// measure starts to measure the latency of a call. The caller must call end when the call is done.
func (w *clientLatency) measure() (end func()) {
	start := w.now()
	return func() {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.lastCall = w.now()
		w.advance(w.lastCall)
		w.current = max(w.current, w.lastCall.Sub(start))
	}
}

const (
	probeInterval = 5 * time.Millisecond // between two measurements of probeProcessors
	probeWeight   = 3                    // multiplies its results: rewrap.max_client_latency is chosen for changes, which take much longer than wraps
)

// probeProcessors measures how long a request waits for a processor, while clients call and isRotating reports true. A call cannot measure that itself: its
// time begins when it has one. So a timer of the kernel stands in for a request. Go's runtime notices it in the same way as data on a connection, which is later
// than its own timers.
func (w *clientLatency) probeProcessors(ctx context.Context, isRotating func() bool) error {
	fd, err := unix.TimerfdCreate(unix.CLOCK_MONOTONIC, unix.TFD_NONBLOCK|unix.TFD_CLOEXEC)
	if err != nil {
		return fmt.Errorf("creating a timer: %w", err)
	}
	timer := os.NewFile(uintptr(fd), "timer")
	defer timer.Close()
	for ctx.Err() == nil {
		w.mu.Lock()
		pause := latencyWindow / 2
		hasClients := w.now().Sub(w.lastCall) < latencyWindow
		w.mu.Unlock()
		if hasClients && isRotating() {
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
			w.mu.Lock()
			w.current = max(w.current, probeWeight*time.Since(due))
			w.mu.Unlock()
		}
	}
	return nil
}

// longest returns the highest recent latency, or 0 if no client called.
func (w *clientLatency) longest() time.Duration {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.advance(w.now())
	return max(w.previous, w.current)
}

// advance starts a new window if the current one is over.
func (w *clientLatency) advance(now time.Time) {
	switch elapsed := now.Sub(w.windowStart); {
	case elapsed < latencyWindow:
	case elapsed < 2*latencyWindow:
		w.previous, w.current, w.windowStart = w.current, 0, w.windowStart.Add(latencyWindow)
	default:
		w.previous, w.current, w.windowStart = 0, 0, now
	}
}

// watchProcessors runs clientLatency.probeProcessors.
func (n *Node) watchProcessors(ctx context.Context) {
	err := n.clientLatency.probeProcessors(ctx, func() bool {
		view, err := n.store.View()
		if err != nil {
			return false
		}
		defer view.Close()
		return view.Cluster().Epochs.Next != 0
	})
	if err != nil {
		n.log.Warn("a rotation will not notice when it takes the processors from clients", "error", err)
	}
}
