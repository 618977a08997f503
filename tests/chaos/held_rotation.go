//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"

	"tumbler/api/client"
)

var (
	// earlyStates are those in which a rotation needs every crypto unit.
	earlyStates = []string{client.StatePreparing, client.StateGenerating, client.StateLoading, client.StateCommitting}

	// rotationStates are those in which a site fails. StateNone means that no rotation is open.
	rotationStates = slices.Concat([]string{client.StateNone}, earlyStates, []string{
		client.StateRewrapping, client.StateVerifying, client.StateRewrapped, client.StateActivating, client.StateCancelling,
	})

	cancelRotation = []string{"tke", "rotation", "cancel", "--keynum", "1", "--yes", "--detach"}
)

// holdRotation starts a rotation, and returns when all nodes have it in a state. It stays there
// until releaseRotation.
func (r *run) holdRotation(ctx context.Context, state string) error {
	c := r.cluster
	start := []string{"tke", "auto-mk-rotate", "--policy", "online", "--detach"}
	point, waiting := state, []*node{c.nodes[r.random.IntN(operational)]} // the others take the step
	switch state {
	case client.StateNone:
		return nil
	case client.StateGenerating:
		waiting = c.nodes[operational:]
	case client.StateRewrapping:
		point, waiting = "before-partition-note", c.nodes
	case client.StateVerifying:
		point, waiting = "verify", c.nodes
	case client.StateRewrapped:
		start, waiting = append(start, "--hold"), nil
	case client.StateCancelling:
		start = append(start, "--hold")
	}
	for _, n := range waiting {
		if err := os.WriteFile(n.Path("points/"+point), nil, 0o600); err != nil {
			return err
		}
	}
	if err := r.runUntilSuccess(ctx, start...); err != nil {
		return err
	}
	if state == client.StateCancelling {
		if err := errors.Join(r.waitForState(ctx, client.StateRewrapped), r.runUntilSuccess(ctx, cancelRotation...)); err != nil {
			return err
		}
	}
	return r.waitForState(ctx, state)
}

func (r *run) waitForState(ctx context.Context, state string) error {
	return r.retryUnanswered(ctx, func(ctx context.Context) (err error) {
		for _, n := range r.cluster.nodes {
			err = errors.Join(err, n.checkState(ctx, state))
		}
		return err
	})
}

// checkState returns an error unless the node has the rotation in a state.
func (n *node) checkState(ctx context.Context, state string) error {
	status, err := n.admin.Rotation(ctx)
	if err != nil || status.State == state || state == client.StateNone && client.Finished(status.State) {
		return err
	}
	return fmt.Errorf("node %d has the rotation in state %s (%s), not %s. Only a program with failpoints stays in every state",
		n.Number, status.State, status.WaitingFor, state)
}

// releaseRotation checks that the rotation is still in the state at a node that the fault has
// spared. So the fault has hit that state. Then it lets the crypto units go on.
func (r *run) releaseRotation(ctx context.Context, s scenario) error {
	err := r.survivors(s)[0].checkState(ctx, s.State)
	for _, n := range r.cluster.nodes {
		err = errors.Join(err, n.disarm())
	}
	return err
}

// endRotation does what docs/operate/troubleshooting.md says, and waits until the rotation has
// ended. Only one that needs a destroyed node is cancelled.
func (r *run) endRotation(ctx context.Context, s scenario) error {
	n := r.survivors(s)[0]
	return retry(ctx, "the rotation did not end", func(ctx context.Context) error {
		status, err := n.admin.Rotation(ctx)
		switch {
		case err != nil || s.mayEndAs(status.State):
			return err
		case s.Fault == destroy && slices.Contains(earlyStates, status.State):
			_, err = r.cluster.Run(ctx, cancelRotation...)
		case status.State == client.StateRewrapped && status.Hold:
			_, err = r.cluster.Run(ctx, "tke", "rotation", "activate", "--keynum", "1")
		}
		return errors.Join(err, fmt.Errorf("it is in state %s (%s)", status.State, status.WaitingFor))
	})
}

// mayEndAs reports whether the rotation of a scenario with three sites may end in a state.
func (s scenario) mayEndAs(state string) bool {
	switch {
	case s.State == client.StateNone, s.Fault == destroy && slices.Contains(earlyStates, s.State):
		return client.Finished(state)
	case s.State == client.StateCancelling:
		return state == client.StateCancelled
	}
	return state == client.StateComplete
}
