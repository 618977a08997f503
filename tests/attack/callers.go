package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"sync"
	"time"

	"tumbler/api/client"
)

// callPause is the time before a call is repeated.
const callPause = 50 * time.Millisecond

// The flag -short raises these times.
var (
	callTimeout = 10 * time.Second // how long a caller repeats one call
	roundPause  = callPause        // between two rounds of a caller, unless waitServed waits for it
)

// callers are honest clients that use keys during the whole run, and must be served in spite of all
// attacks. Each caller uses one node. In each round it makes a new connection, gets a new token,
// creates a key, wraps data with it, and unwraps the data. It repeats a call that fails, for at
// most callTimeout.
type callers struct {
	configs []client.KMSConfig // one for each caller
	wanted  []chan struct{}    // for each caller: ends its pause
	stop    context.CancelFunc
	group   sync.WaitGroup

	mu      sync.Mutex
	rounds  []time.Time   // when the last completed round of each caller started
	changed chan struct{} // closed when a round ends
	began   time.Time     // time of the last resetStats
	failure error         // first failure of a round that started after began
	slowest time.Duration // duration of the slowest call since began
	calls   int           // calls in the whole run
	worst   time.Duration // duration of the slowest call in the whole run
}

func startCallers(ctx context.Context, configs []client.KMSConfig) *callers {
	ctx, stop := context.WithCancel(ctx)
	c := &callers{configs: configs, stop: stop, rounds: make([]time.Time, len(configs)), changed: make(chan struct{})}
	for i := range configs {
		wanted := make(chan struct{}, 1)
		c.wanted = append(c.wanted, wanted)
		c.group.Go(func() {
			for ctx.Err() == nil {
				began := time.Now()
				err := c.round(ctx, i)
				c.recordRound(ctx, i, began, err)
				select {
				case <-ctx.Done():
				case <-wanted:
				case <-time.After(roundPause):
				}
			}
		})
	}
	return c
}

// round makes one round of calls for caller i.
func (c *callers) round(ctx context.Context, i int) error {
	kms, err := client.NewKMS(c.configs[i])
	if err != nil {
		return err
	}
	defer kms.Close()
	var key client.Key
	if err := c.call(ctx, func(ctx context.Context) (err error) {
		key, err = kms.Create(ctx, client.CreateKeyRequest{Name: "honest"})
		return err
	}); err != nil {
		return fmt.Errorf("creating a key: %w", err)
	}
	data := make([]byte, 32)
	rand.Read(data)
	var wrapped, opened client.WrapResult
	if err := c.call(ctx, func(ctx context.Context) (err error) {
		wrapped, err = kms.Wrap(ctx, key.ID, data)
		return err
	}); err != nil {
		return fmt.Errorf("wrapping data: %w", err)
	}
	if err := c.call(ctx, func(ctx context.Context) (err error) {
		opened, err = kms.Unwrap(ctx, key.ID, wrapped.Ciphertext)
		return err
	}); err != nil {
		return fmt.Errorf("unwrapping data: %w", err)
	}
	if !bytes.Equal(opened.Plaintext, data) {
		return errors.New("unwrapping returned other data than was wrapped")
	}
	return nil
}

// call repeats ask until it succeeds, for at most callTimeout, and records how long that took.
func (c *callers) call(ctx context.Context, ask func(context.Context) error) error {
	began := time.Now()
	limit, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	err := ask(limit)
	for err != nil && limit.Err() == nil {
		select {
		case <-limit.Done():
		case <-time.After(callPause):
			err = ask(limit)
		}
	}
	took := time.Since(began)
	c.mu.Lock()
	defer c.mu.Unlock()
	if ctx.Err() == nil {
		c.calls++
		c.slowest, c.worst = max(c.slowest, took), max(c.worst, took)
	}
	return err
}

func (c *callers) recordRound(ctx context.Context, i int, began time.Time, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case ctx.Err() != nil:
		return
	case err == nil:
		c.rounds[i] = began
	case c.failure == nil && began.After(c.began):
		c.failure = fmt.Errorf("node %d did not serve an honest client: %w", i+1, err)
	}
	close(c.changed)
	c.changed = make(chan struct{})
}

// resetStats discards earlier failures and durations. Failures of rounds that have already started
// do not count either.
func (c *callers) resetStats() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.began, c.failure, c.slowest = time.Now(), nil, 0
}

// waitServed waits until every caller has completed a round that started after this call. If a
// round has failed since resetStats, it returns that failure, but only to one call of waitServed.
func (c *callers) waitServed(ctx context.Context) error {
	now := time.Now()
	for _, wanted := range c.wanted {
		select {
		case wanted <- struct{}{}:
		default: // its next pause is ended already
		}
	}
	for {
		c.mu.Lock()
		failure, changed, all := c.failure, c.changed, true
		for _, began := range c.rounds {
			all = all && began.After(now)
		}
		c.failure = nil
		c.mu.Unlock()
		if all || failure != nil {
			return failure
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// slowestCall returns the duration of the slowest call since resetStats.
func (c *callers) slowestCall() time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.slowest
}

// total returns the number of calls in the whole run, and the duration of the slowest one in
// milliseconds.
func (c *callers) total() (calls int, worst float64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.calls, float64(c.worst.Microseconds()) / 1000
}

func (c *callers) stopAndWait() {
	c.stop()
	c.group.Wait()
}
