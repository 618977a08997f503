package main

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"tumbler/api/client"
	"tumbler/cli/devcluster"
)

const (
	callers      = 16                    // number of clients that make calls at the same time
	callInterval = 40 * time.Millisecond // between two calls of a client. Together they make 400 calls a second, which leaves most of the machine to the rotation
)

// call has the start time and the duration of one wrap.
type call struct {
	start time.Time
	took  time.Duration
}

// workload has clients that wrap data keys at a constant rate until finish stops them.
type workload struct {
	stop  context.CancelFunc
	group sync.WaitGroup

	mu     sync.Mutex
	calls  []call // all calls so far
	failed error  // error of the first call that failed
}

// operation makes one call for the caller with this number.
type operation func(ctx context.Context, caller int) error

// wrapOnAllNodes gives each caller one of the clients, and one of the keys.
func wrapOnAllNodes(clients []*client.KMS, keys []string) operation {
	return func(ctx context.Context, caller int) error {
		_, err := clients[caller%len(clients)].Wrap(ctx, keys[caller%len(keys)], make([]byte, 32))
		return err
	}
}

func startCallers(ctx context.Context, do operation) *workload {
	ctx, stop := context.WithCancel(ctx)
	l := &workload{stop: stop}
	for i := range callers {
		l.group.Go(func() { l.run(ctx, i, do) })
	}
	return l
}

func (l *workload) run(ctx context.Context, caller int, do operation) {
	select {
	case <-ctx.Done():
		return
	case <-time.After(time.Duration(caller) * callInterval / callers): // the clients start at different times, so that their calls are spread evenly
	}
	ticks := time.NewTicker(callInterval)
	defer ticks.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticks.C:
		}
		start := time.Now()
		err := do(ctx, caller)
		if ctx.Err() != nil {
			return
		}
		l.mu.Lock()
		l.calls = append(l.calls, call{start, time.Since(start)})
		if err != nil && l.failed == nil {
			l.failed = fmt.Errorf("wrapping a data key: %w", err)
		}
		l.mu.Unlock()
	}
}

// finish stops the clients, and returns all their calls. If a call failed, it returns the first
// error.
func (l *workload) finish() ([]call, error) {
	l.stop()
	l.group.Wait()
	return l.calls, l.failed
}

// latenciesBetween returns the durations of the calls that were in progress at some time between
// from and to, in ascending order.
func latenciesBetween(calls []call, from, to time.Time) (took []time.Duration) {
	for _, c := range calls {
		if c.start.Before(to) && c.start.Add(c.took).After(from) {
			took = append(took, c.took)
		}
	}
	slices.Sort(took)
	return took
}

// p99 returns the 99th percentile of sorted durations, or 0 if there are none.
func p99(sorted []time.Duration) time.Duration {
	if len(sorted) == 0 {
		return 0
	}
	return sorted[len(sorted)*99/100]
}

// newClients returns a client for each node in nodes.
func newClients(nodes []*devcluster.Node, c *devcluster.Cluster) ([]*client.KMS, error) {
	var clients []*client.KMS
	for _, n := range nodes {
		kms, err := client.NewKMS(client.KMSConfig{Config: c.ClientConfig(n), APIKey: c.APIKey, Instance: c.Instance})
		if err != nil {
			return nil, err
		}
		clients = append(clients, kms)
	}
	return clients, nil
}

// median returns the middle one of an odd number of values.
func median(values []float64) float64 { return slices.Sorted(slices.Values(values))[len(values)/2] }
