package main

import (
	"context"
	"fmt"
	"time"

	"tumbler/api/client"
	"tumbler/cli/devcluster"
)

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
