package rewrap

import (
	"context"
	"fmt"
	"math"
	"sync"
	"time"

	"tumbler/fsm"
)

// waitBeforeBatch waits until this unit may propose a batch with that number of keys. There are
// three reasons to wait: a voter is far behind the leader, an operator has set a rate or paused the
// rotation, and clients wait too long for the cluster.
func (r *Runner) waitBeforeBatch(ctx context.Context, keys int) error {
	if err := r.waitForReplication(ctx); err != nil {
		return err
	}
	if err := r.waitForThrottle(ctx, keys); err != nil {
		return err
	}
	return r.waitForClients(ctx, keys)
}

// wait returns when delay returns 0. Until then it calls delay again: after the time that delay
// returned, or earlier if the rotation changes.
func (r *Runner) wait(ctx context.Context, delay func() (time.Duration, error)) error {
	for {
		_, changed := r.config.Store.Watch()
		d, err := delay()
		if err != nil {
			return err
		}
		if d == 0 {
			return ctx.Err()
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-changed:
		case <-time.After(d):
		}
	}
}

// lagPollInterval is how often a waiting unit checks whether the slowest voter has caught up.
const lagPollInterval = 20 * time.Millisecond

func (r *Runner) waitForReplication(ctx context.Context) error {
	return r.wait(ctx, func() (time.Duration, error) {
		pressure, err := r.backpressure(ctx)
		if err != nil {
			return 0, err
		}
		if pressure.ReplicationLag < MaxReplicationLag {
			return 0, nil
		}
		return lagPollInterval, nil
	})
}

// backpressure asks how busy the cluster is, and adjusts the rate of this unit to the latency of
// clients.
func (r *Runner) backpressure(ctx context.Context) (Backpressure, error) {
	pressure, err := r.config.Backpressure(ctx)
	if err != nil {
		return pressure, fmt.Errorf("asking how busy the cluster is: %w", err)
	}
	r.limiter.adjust(pressure.ClientLatency, r.config.MaxClientLatency, time.Now())
	return pressure, nil
}

// throttleInterval is the longest time until a unit follows a new throttle. Under a rate limit, a
// batch has as many keys as the unit may rewrap in this time.
const throttleInterval = 250 * time.Millisecond

// waitForThrottle waits until the throttle that an operator has set allows a batch with that number
// of keys. If the rotation is paused, it waits until Runner.schedule stops the job.
func (r *Runner) waitForThrottle(ctx context.Context, keys int) error {
	return r.wait(ctx, func() (time.Duration, error) {
		view, err := r.config.Store.View()
		if err != nil {
			return 0, err
		}
		defer view.Close()
		rotation, _ := view.Rotation()
		if rotation.CurrentThrottle().Paused {
			return throttleInterval, nil
		}
		return r.throttle.take(keys, unitRate(rotation), time.Now()), nil
	})
}

// unitRate returns this unit's share of the throttle in keys per second: the rate divided by the
// number of units that still rewrap. 0 means no limit.
func unitRate(r fsm.Rotation) float64 {
	rate := r.CurrentThrottle().Rate
	if rate == 0 {
		return 0
	}
	owners := map[uint32]bool{}
	for _, p := range r.Rewrap.Partitions {
		if p.Owner != 0 && !p.Written() {
			owners[p.Owner] = true
		}
	}
	return float64(rate) / float64(max(len(owners), 1))
}

// throttledBatchSize returns how many blobs a batch may have: at most limit, and fewer under a rate
// limit.
func throttledBatchSize(r fsm.Rotation, limit int) int {
	rate := unitRate(r)
	if rate == 0 {
		return limit
	}
	return min(limit, max(1, int(rate*throttleInterval.Seconds())))
}

// throttleExtraTime returns how much time an owner gets in addition to its lease, because the
// throttle makes it slow.
func throttleExtraTime(r fsm.Rotation) time.Duration {
	rate := unitRate(r)
	if rate == 0 {
		return 0
	}
	return time.Duration(math.Min(2*MaxConcurrentPartitions*float64(time.Second)/min(rate, 1), float64(24*time.Hour)))
}

// tokenBucket limits the keys per second. A batch may have more keys than are left: then the next
// batch waits longer. Its methods are safe for concurrent use.
type tokenBucket struct {
	mu        sync.Mutex
	rate      float64
	left      float64 // keys that may be taken now; negative after a large batch
	updatedAt time.Time
}

// take returns 0 if the caller may process that number of keys now. Otherwise it returns how long
// the caller must wait before it calls take again. rate is in keys per second; 0 means no limit.
func (t *tokenBucket) take(keys int, rate float64, now time.Time) time.Duration {
	t.mu.Lock()
	defer t.mu.Unlock()
	if rate == 0 {
		t.rate = 0
		return 0
	}
	most := max(1, rate*throttleInterval.Seconds())
	if rate != t.rate {
		if t.rate == 0 {
			t.left, t.updatedAt = 1, now
		}
		t.rate, t.left = rate, max(t.left, -most) // under a new rate, an old batch delays the next one by at most throttleInterval
	}
	t.left = min(most, t.left+rate*now.Sub(t.updatedAt).Seconds())
	t.updatedAt = now
	if t.left <= 0 {
		return time.Duration(math.Min(-t.left/rate*float64(time.Second)+float64(time.Millisecond), float64(throttleInterval)))
	}
	t.left -= float64(keys)
	return 0
}

// Limits of an adaptiveLimiter. Rates are in keys per second.
const (
	adaptiveInterval  = 200 * time.Millisecond // shortest time between two changes of the rate
	adaptiveMinRate   = 4_000.0
	adaptiveFirstRate = 16_000.0
	adaptiveMaxRate   = 200_000.0
	adaptiveMaxBatch  = 2048 // keys. Stores ingest such a batch as a file (fsm.Config.MinIngestSize). A smaller one would make them compact, which delays clients
)

// adaptiveLimiter limits how many keys a unit rewraps and verifies per second while clients call.
// It begins at adaptiveFirstRate, or at adaptiveMinRate if clients already wait longer than
// Config.MaxClientLatency. It lowers the rate by a fifth when a client waited that long. The step
// is small because single long waits occur at any rate. Otherwise it raises the rate by an
// eighth, if the unit used at least half of it. While no client calls, there is no limit. Its
// methods are safe for concurrent use.
type adaptiveLimiter struct {
	mu         sync.Mutex
	adjustedAt time.Time
	rate       float64 // 0: no limit
	taken      int     // keys that were processed since adjustedAt
	bucket     tokenBucket
}

// adjust changes the rate, unless the last call that did so is less than adaptiveInterval ago.
// latency is the longest time that a client waited recently, or 0 if no client called.
func (c *adaptiveLimiter) adjust(latency, maxLatency time.Duration, now time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	elapsed := now.Sub(c.adjustedAt)
	if elapsed < adaptiveInterval {
		return
	}
	used := float64(c.taken) >= c.rate*elapsed.Seconds()/2
	c.adjustedAt, c.taken = now, 0
	switch {
	case latency == 0:
		c.rate = 0
	case c.rate == 0 && latency <= maxLatency:
		c.rate = adaptiveFirstRate
	case latency > maxLatency:
		c.rate = max(c.rate*0.8, adaptiveMinRate)
	case used:
		c.rate = min(c.rate*1.125, adaptiveMaxRate)
	}
}

func (c *adaptiveLimiter) needsAdjustment(now time.Time) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return now.Sub(c.adjustedAt) >= adaptiveInterval
}

// batchSize returns how many keys a batch may have: at most limit, and fewer while clients call.
func (c *adaptiveLimiter) batchSize(limit int) int {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.rate == 0 {
		return limit
	}
	return min(limit, adaptiveMaxBatch)
}

// take returns 0 if the caller may process that number of keys now. Otherwise it returns how long
// the caller must wait before it calls take again.
func (c *adaptiveLimiter) take(keys int, now time.Time) time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	delay := c.bucket.take(keys, c.rate, now)
	if delay == 0 {
		c.taken += keys
	}
	return delay
}

// refreshLatency adjusts the rate to the latency of clients, if the last adjustment is old enough.
func (r *Runner) refreshLatency(ctx context.Context) error {
	if !r.limiter.needsAdjustment(time.Now()) {
		return nil
	}
	_, err := r.backpressure(ctx)
	return err
}

// waitForClients waits until the adaptiveLimiter allows that number of keys.
func (r *Runner) waitForClients(ctx context.Context, keys int) error {
	return r.wait(ctx, func() (time.Duration, error) {
		if err := r.refreshLatency(ctx); err != nil {
			return 0, err
		}
		return r.limiter.take(keys, time.Now()), nil
	})
}

// adaptiveExtraTime returns how much time a verifier gets in addition to its lease, because it may
// have to slow down for clients. keys is the number of keys in a partition.
func adaptiveExtraTime(keys uint64) time.Duration {
	return time.Duration(MaxConcurrentPartitions * float64(keys) / adaptiveMinRate * float64(time.Second))
}
