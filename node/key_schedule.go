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
	changingAtOnce  = 8                  // how many of them it changes at the same time, so that they share log entries
	maxUnchangedDue = 10 * dueKeysAtOnce // after this many failures the cause is not the keys, so the leader waits for its next turn
)

// scheduleInterval returns how often the leader looks for keys and objects that need work.
func (k Keys) scheduleInterval() time.Duration { return min(time.Minute, k.PolicyMonth/10) }

// A keyJob is a change that the leader makes to keys when their time has come.
type keyJob struct {
	due     func(limit int, skip map[fsm.ID]bool) ([]fsm.ID, error)
	change  func(context.Context, fsm.ID) (bool, error)
	action  kms.Action // for the audit log, like author
	author  string
	failure string // for the node's log
}

// rotateKeysByPolicy gives root keys new versions when their rotation policies ask for that, while
// this node is the Raft leader. Keys that became due while the cluster was down are rotated once.
// It also removes trimmed versions when they can no longer be restored.
func (n *Node) rotateKeysByPolicy(ctx context.Context) {
	log := quiet.New(n.log.Named("policies"), quiet.Retries)
	jobs := []keyJob{
		{n.kms.KeysDueForRotation, n.kms.RotateIfDue, kms.ActionRotate, "rotation policy", "cannot rotate a key as its rotation policy asks"},
		{n.kms.KeysWithEndedTrims, n.kms.RemoveTrimmedVersions, kms.ActionTrim, "end of a trim", "cannot remove the trimmed versions of a key"},
	}
	ticker := time.NewTicker(n.config.Keys.scheduleInterval())
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}
		for _, job := range jobs {
			if err := n.changeDueKeys(ctx, job); err != nil && ctx.Err() == nil {
				log.Warn(job.failure+", will try again", "error", err)
			}
		}
	}
}

// changeDueKeys changes the keys that are due now. A key that cannot be changed does not hold up
// the others. changeDueKeys returns the last error.
func (n *Node) changeDueKeys(ctx context.Context, job keyJob) (last error) {
	unchanged := map[fsm.ID]bool{}
	for ctx.Err() == nil && len(unchanged) < maxUnchangedDue {
		if leader, _ := n.cluster.Leader(); leader != n.config.Number || n.config.Maintenance {
			break
		}
		ids, err := job.due(dueKeysAtOnce, unchanged)
		if err != nil || len(ids) == 0 {
			return errors.Join(last, err)
		}
		changed := make([]bool, len(ids))
		var group errgroup.Group
		group.SetLimit(changingAtOnce)
		for i, id := range ids {
			group.Go(func() (err error) {
				changed[i], err = n.changeIfDue(ctx, job, id)
				return err
			})
		}
		if err := group.Wait(); err != nil {
			last = err
		}
		for i, id := range ids {
			if !changed[i] {
				unchanged[id] = true
			}
		}
	}
	return last
}

// changeIfDue does a job for one key, and writes to the audit log what it has changed.
func (n *Node) changeIfDue(ctx context.Context, job keyJob, id fsm.ID) (bool, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	call := n.beginOwnCall(string(job.action), job.author)
	changed, err := job.change(audit.WithCall(ctx, call), id)
	endOwnCall(call, changed, err)
	if err == nil || errors.Is(err, kms.ErrConflict) { // somebody has changed the key at the same time, which is no failure
		return changed, nil
	}
	return false, fmt.Errorf("key %s: %w", id, err)
}
