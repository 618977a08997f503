package node

import (
	"context"
	"errors"
	"fmt"
	"time"

	"golang.org/x/sync/errgroup"

	"tumbler/audit"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/quiet"
)

const (
	dueKeysAtOnce   = 1000               // how many keys the leader takes from the schedule at a time
	rotatingAtOnce  = 8                  // how many of them it rotates at the same time, so that they share log entries
	maxUnrotatedDue = 10 * dueKeysAtOnce // after this many failures the cause is not the keys, so the leader waits for its next turn
)

// scheduleInterval returns how often the leader looks for keys and objects that need work.
func (k Keys) scheduleInterval() time.Duration { return min(time.Minute, k.PolicyMonth/10) }

// rotateKeysByPolicy gives root keys new versions when their rotation policies ask for that, while
// this node is the Raft leader. Keys that became due while the cluster was down are rotated once.
func (n *Node) rotateKeysByPolicy(ctx context.Context) {
	log := quiet.New(n.log.Named("policies"), quiet.Retries)
	ticker := time.NewTicker(n.config.Keys.scheduleInterval())
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}
		if err := n.rotateDueKeys(ctx); err != nil && ctx.Err() == nil {
			log.Warn("cannot rotate a key as its rotation policy asks, will try again", "error", err)
		}
	}
}

// rotateDueKeys rotates the keys that are due now. A key that cannot be rotated does not hold up
// the others. rotateDueKeys returns the last error.
func (n *Node) rotateDueKeys(ctx context.Context) (last error) {
	unrotated := map[fsm.ID]bool{}
	for ctx.Err() == nil && len(unrotated) < maxUnrotatedDue {
		if leader, _ := n.cluster.Leader(); leader != n.config.Number || n.config.Maintenance {
			break
		}
		ids, err := n.kms.KeysDueForRotation(dueKeysAtOnce, unrotated)
		if err != nil || len(ids) == 0 {
			return errors.Join(last, err)
		}
		rotated := make([]bool, len(ids))
		var group errgroup.Group
		group.SetLimit(rotatingAtOnce)
		for i, id := range ids {
			group.Go(func() (err error) {
				rotated[i], err = n.rotateIfDue(ctx, id)
				return err
			})
		}
		if err := group.Wait(); err != nil {
			last = err
		}
		for i, id := range ids {
			if !rotated[i] {
				unrotated[id] = true
			}
		}
	}
	return last
}

// rotateIfDue calls kms.Service.RotateIfDue, and writes to the audit log what it has changed.
func (n *Node) rotateIfDue(ctx context.Context, id fsm.ID) (bool, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	call := n.beginOwnCall(string(kms.ActionRotate), "rotation policy")
	rotated, err := n.kms.RotateIfDue(audit.WithCall(ctx, call), id)
	endOwnCall(call, rotated, err)
	if err == nil || errors.Is(err, kms.ErrConflict) { // somebody has changed the key at the same time, which is no failure
		return rotated, nil
	}
	return false, fmt.Errorf("key %s: %w", id, err)
}
