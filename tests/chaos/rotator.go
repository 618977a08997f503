//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"
)

// rotator rotates the master key again and again. If its command fails because nodes are down, it
// runs the command again, which continues the rotation.
type rotator struct {
	cluster    *cluster
	inProgress sync.Mutex // locked during a rotation
	completed  atomic.Int64
	workload   *workload

	wantsBreakIn atomic.Bool       // the next rotation is to have --after-break-in
	standing     atomic.Uint64     // rotations under standing orders
	counted      map[uint64]uint64 // the same, by the number of the standing order
}

// rotationTimeout is how long one rotation command may take. It is long because nodes end and start
// meanwhile.
const rotationTimeout = time.Minute

func (r *rotator) run(ctx context.Context) {
	for n := 0; ctx.Err() == nil; n++ {
		r.inProgress.Lock()
		err := r.rotate(ctx, []string{"", "restricted", "online"}[n%3])
		r.inProgress.Unlock()
		if err != nil && ctx.Err() == nil {
			r.workload.fail("%w", err)
			return
		}
		sleep(ctx, 100*time.Millisecond) // so that check and others can lock inProgress
	}
}

// rotate orders a rotation with a policy. Without a policy it waits for the standing order.
func (r *rotator) rotate(ctx context.Context, policy string) error {
	switch policy {
	case "":
		return r.awaitStandingRotation(ctx)
	case "restricted":
		r.workload.restrictions.changes.Add(1)
		defer r.workload.restrictions.changes.Add(1)
	}
	args := []string{"tke", "auto-mk-rotate", "--policy", policy}
	if r.wantsBreakIn.Swap(false) {
		args = append(args, "--after-break-in")
		r.workload.paused.Lock()
		defer r.workload.paused.Unlock()
		if err := r.workload.signIn(r.cluster); err != nil { // they get tokens with their next calls
			return err
		}
	}
	return retry(ctx, "no rotation was completed", func(ctx context.Context) error {
		_, err := r.cluster.Run(ctx, args...)
		if err == nil {
			r.completed.Add(1)
		}
		return err
	})
}

// retry calls do until it succeeds. failure begins the error if that takes too long.
func retry(ctx context.Context, failure string, do func(context.Context) error) (err error) {
	for deadline := time.Now().Add(2 * recoveryTimeout); time.Now().Before(deadline) && ctx.Err() == nil; {
		call, cancel := context.WithTimeout(ctx, rotationTimeout)
		err = do(call)
		cancel()
		if err == nil {
			return nil
		}
		sleep(ctx, 200*time.Millisecond)
	}
	return fmt.Errorf("%s within %v: %w", failure, 2*recoveryTimeout, errors.Join(err, ctx.Err()))
}

// sleep waits for d, or until the context ends.
func sleep(ctx context.Context, d time.Duration) {
	select {
	case <-ctx.Done():
	case <-time.After(d):
	}
}
