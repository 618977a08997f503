package rewrap

import (
	"math"
	"slices"
	"testing"
	"time"

	"tumbler/fsm"
)

const testMaxLatency = 20 * time.Millisecond

// steppedLimiter is an adaptiveLimiter with a clock that the test moves.
type steppedLimiter struct {
	adaptiveLimiter
	now time.Time
}

// step lets one interval pass in which the unit processed that number of keys and a client waited
// for latency. It returns the new rate.
func (c *steppedLimiter) step(latency time.Duration, keys int) float64 {
	c.now = c.now.Add(adaptiveInterval)
	c.taken = keys
	c.adjust(latency, testMaxLatency, c.now)
	return c.rate
}

func TestAdaptiveLimiter(t *testing.T) {
	const all = 1_000_000
	c := &steppedLimiter{now: fixedTime()}
	if rate := c.step(0, all); rate != 0 || c.batchSize(4096) != 4096 || c.take(all, c.now) != 0 {
		t.Errorf("no client calls, and the rate is %v", rate)
	}
	if rate := c.step(testMaxLatency+1, all); rate != adaptiveMinRate {
		t.Errorf("clients already wait too long, and the first rate is %v", rate)
	}
	c.step(0, all)
	if rate := c.step(time.Millisecond, all); rate != adaptiveFirstRate || c.batchSize(4096) != adaptiveMaxBatch {
		t.Errorf("the first rate is %v, with batches of %d", rate, c.batchSize(4096))
	}
	if rate := c.step(testMaxLatency, all); rate != 1.125*adaptiveFirstRate {
		t.Errorf("after the highest latency that is allowed the rate is %v", rate)
	}
	if rate := c.step(time.Millisecond, 100); rate != 1.125*adaptiveFirstRate {
		t.Errorf("a rate that was not used was raised to %v", rate)
	}
	for range 100 {
		c.step(time.Millisecond, all)
	}
	if c.rate != adaptiveMaxRate || c.batchSize(4096) != adaptiveMaxBatch {
		t.Errorf("the highest rate is %v, with batches of %d", c.rate, c.batchSize(4096))
	}
	if rate := c.step(testMaxLatency+1, all); rate != 0.8*adaptiveMaxRate {
		t.Errorf("after a high latency the rate is %v", rate)
	}
	c.adjust(time.Second, testMaxLatency, c.now.Add(adaptiveInterval-1))
	if c.rate != 0.8*adaptiveMaxRate {
		t.Error("the rate was lowered twice in one interval")
	}
	for range 100 {
		c.step(time.Second, all)
	}
	if c.rate != adaptiveMinRate {
		t.Errorf("the lowest rate is %v, not %v", c.rate, adaptiveMinRate)
	}
	if rate := c.step(0, 0); rate != 0 || c.take(all, c.now) != 0 {
		t.Errorf("clients stopped calling, and the rate is %v", rate)
	}
}

func TestSlowedDownVerifierIsNotStalled(t *testing.T) {
	p := NewPlanner(time.Second)
	written := fsm.Partition{From: 1, End: 100_001, Cursor: 100_001, Verifier: 3, Lease: 1, Pass: 1}
	r := fsm.Rotation{State: fsm.StateVerifying, Rewrap: fsm.Rewrap{Partitions: []fsm.Partition{written}}}
	now := fixedTime()
	p.Next(r, nil, now)
	now = now.Add(time.Duration(MaxConcurrentPartitions * 100_000 / adaptiveMinRate * float64(time.Second)))
	p.Next(r, nil, now)
	if p.verifiers.stalled(now)[3] {
		t.Error("a verifier stalled because it went slowly for clients")
	}
	now = now.Add(time.Second)
	p.Next(r, nil, now)
	if !p.verifiers.stalled(now)[3] {
		t.Error("one lease later the verifier has not stalled")
	}
}

func TestBatchesAreEven(t *testing.T) {
	for _, c := range []struct {
		left  uint64
		limit int
		want  []int
	}{
		{1, 4096, []int{1}}, {4096, 4096, []int{4096}}, {4097, 4096, []int{2049, 2048}}, {15_625, 4096, []int{3907, 3906, 3906, 3906}}, {5, 2, []int{2, 2, 1}},
	} {
		var got []int
		for left := c.left; left > 0; left -= uint64(got[len(got)-1]) {
			got = append(got, evenBatchSize(left, c.limit))
		}
		if !slices.Equal(got, c.want) {
			t.Errorf("%d blobs in batches of at most %d: the sizes are %v, not %v", c.left, c.limit, got, c.want)
		}
	}
}

func TestTokenBucketKeepsItsRate(t *testing.T) {
	for _, rate := range []float64{0.2, 1, 7, 1000, 250_000} {
		var bucket tokenBucket
		taken, now := 0, fixedTime()
		batch := max(1, int(rate*throttleInterval.Seconds()))
		for end := now.Add(100 * time.Second); now.Before(end); {
			wait := bucket.take(batch, rate, now)
			if wait > throttleInterval {
				t.Fatalf("rate %v: the delay is %v, longer than throttleInterval", rate, wait)
			}
			if wait == 0 {
				taken += batch
			}
			now = now.Add(max(wait, time.Millisecond))
		}
		if want := 100 * rate; math.Abs(float64(taken)-want) > want*0.05+float64(2*batch) {
			t.Errorf("rate %v: %d keys in 100 s", rate, taken)
		}
	}
	var bucket tokenBucket
	if bucket.take(1_000_000, 10, fixedTime()) != 0 || bucket.take(1, 10, fixedTime()) == 0 {
		t.Error("a large batch does not delay the next one")
	}
	if bucket.take(1, 20, fixedTime()) == 0 || bucket.take(1, 20, fixedTime().Add(throttleInterval+10*time.Millisecond)) != 0 {
		t.Error("after a change of the rate the delay is not throttleInterval")
	}
	if bucket.take(1_000_000, 0, fixedTime()) != 0 {
		t.Error("there is a delay without a limit")
	}
}

// TestThrottledOwnerIsNotStalled: at one key per second a batch can take longer than a lease.
func TestThrottledOwnerIsNotStalled(t *testing.T) {
	units := []LiveUnit{{1, fsm.RoleOperational}, {2, fsm.RoleOperational}, {3, fsm.RoleOperational}, {4, fsm.RoleRecovery}}
	for _, throttled := range []bool{true, false} {
		s := newSimulation(units, 6)
		s.planner = NewPlanner(time.Second)
		if throttled {
			s.rotation.Throttle = &fsm.Throttle{Rate: 1}
		}
		if c := s.planner.Next(s.rotation, s.live(), s.now); c != nil {
			for _, a := range c.Assignments {
				p := &s.rotation.Rewrap.Partitions[a.Partition]
				p.Owner, p.Verifier, p.Lease = a.Owner, a.Verifier, p.Lease+1
			}
		}
		_ = s.planner.Next(s.rotation, s.live(), s.now)
		if c := s.planner.Next(s.rotation, s.live(), s.now.Add(4*time.Second)); (c == nil) != throttled {
			t.Errorf("throttled %v: after four leases without a batch the planner returns %+v", throttled, c)
		}
	}
}
