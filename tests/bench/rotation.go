package main

import (
	"context"
	"crypto/rand"
	"fmt"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"tumbler/api/client"
	"tumbler/cli/devcluster"
)

// importKeys imports count root keys, and returns the IDs of some of them, for the clients of a
// workload.
func importKeys(ctx context.Context, clients []*client.KMS, count int) ([]string, error) {
	const perCall = 1000
	some := make([]string, callers)
	start := time.Now()
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(2 * len(clients))
	for from := 0; from < count; from += perCall {
		group.Go(func() error {
			keys := make([]client.BulkKey, min(perCall, count-from))
			for i := range keys {
				keys[i].Name, keys[i].Payload = fmt.Sprintf("bench-%d", from+i), make([]byte, 32)
				rand.Read(keys[i].Payload)
			}
			ids, err := clients[from/perCall%len(clients)].CreateMany(ctx, keys)
			if err == nil && from == 0 {
				copy(some, ids)
			}
			return err
		})
	}
	err := group.Wait()
	fmt.Printf("imported %d keys, %.0f per second\n", count, float64(count)/time.Since(start).Seconds())
	return slices.DeleteFunc(some, func(id string) bool { return id == "" }), err
}

// rotate rotates the master key, and checks that the crypto units have verified every key.
func rotate(ctx context.Context, c *devcluster.Cluster) (client.RotationStatus, error) {
	var r client.RotationStatus
	out, err := c.Run(ctx, "tke", "auto-mk-rotate", "--policy", "online")
	if err != nil {
		return r, fmt.Errorf("%w\n%s", err, out)
	}
	if err := c.RunJSON(ctx, &r, "tke", "rotation", "status"); err != nil {
		return r, err
	}
	if r.State != client.StateComplete || r.Keys.Verified != r.Keys.Total {
		return r, fmt.Errorf("the rotation ended in state %s, with %d of %d keys verified", r.State, r.Keys.Verified, r.Keys.Total)
	}
	fmt.Printf("rotated %d keys in %.1f seconds\n", r.Keys.Total, r.Seconds)
	return r, nil
}

// rotateAndRetire also waits for the clean-up, which would slow down the next measurement. It
// returns how long that took after the end of the rotation. Release 0.1.0 has no clean-up.
func rotateAndRetire(ctx context.Context, c *devcluster.Cluster) (client.RotationStatus, time.Duration, error) {
	r, err := rotate(ctx, c)
	if err != nil {
		return r, 0, err
	}
	took, err := waitForRetirement(ctx, c, r)
	return r, took, err
}

// waitForRetirement waits for the clean-up after a rotation, and returns how long it has waited.
func waitForRetirement(ctx context.Context, c *devcluster.Cluster, r client.RotationStatus) (_ time.Duration, err error) {
	ended := time.Now()
	for err == nil && r.Retirement != nil && r.Retirement.State != client.RetirementDone {
		if time.Since(ended) > retirementTimeout {
			return 0, fmt.Errorf("after %v: %s", retirementTimeout, r.Retirement.Summary)
		}
		time.Sleep(500 * time.Millisecond)
		err = c.RunJSON(ctx, &r, "tke", "rotation", "status")
	}
	return time.Since(ended), err
}

const retirementTimeout = 30 * time.Minute

// stateEnteredAt returns when a rotation entered a state.
func stateEnteredAt(r client.RotationStatus, state string) (time.Time, error) {
	for _, t := range r.Times {
		if t.State == state {
			return t.At, nil
		}
	}
	return time.Time{}, fmt.Errorf("the status does not have the time of the state %s", state)
}

// peakMemory returns the largest resident memory of each node, in MiB.
func peakMemory(c *devcluster.Cluster) ([]int, error) {
	var mib []int
	for _, n := range c.Nodes {
		peak, err := n.PeakMemory()
		if err != nil {
			return nil, err
		}
		mib = append(mib, peak)
	}
	return mib, nil
}

// restart restarts a node, and returns the time from its start until it serves clients.
func restart(ctx context.Context, n *devcluster.Node) (time.Duration, error) {
	if err := devcluster.Stop(n); err != nil {
		return 0, err
	}
	start := time.Now()
	err := n.Launch()
	if err == nil {
		err = devcluster.WaitHealthy(ctx, "/readyz", n)
	}
	return time.Since(start), err
}
