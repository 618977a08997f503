package node

import (
	"context"
	"errors"
	"fmt"
	"time"

	"golang.org/x/sync/errgroup"

	"tumbler/audit"
	"tumbler/ep11"
	"tumbler/fsm"
	"tumbler/internal/api/keys"
	"tumbler/internal/service/host"
	"tumbler/internal/service/route"
	"tumbler/kms"
	"tumbler/quiet"
)

// keyService serves /api/v2, and changes keys when their time has come.
type keyService struct {
	node     host.Node
	interval time.Duration // see Keys.scheduleInterval
}

func newKeyService(h host.Node, c Keys, tokens *ep11.Service) host.Service {
	s := keyService{h, c.scheduleInterval()}
	return host.Service{
		Name:       "keys",
		Protocols:  route.Protocols{keys.Protocol(h.KMS, tokens)},
		Loops:      []host.Loop{s.rotateKeysByPolicy, s.countEncryptions},
		BeforeStop: func(ctx context.Context) { s.saveEncryptionCounts(ctx, lastCountTimeout) },
	}
}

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
func (s keyService) rotateKeysByPolicy(ctx context.Context) {
	log := quiet.New(s.node.Log.Named("policies"), quiet.Retries)
	jobs := []keyJob{
		{s.node.KMS.KeysDueForRotation, s.node.KMS.RotateIfDue, kms.ActionRotate, "rotation policy", "cannot rotate a key as its rotation policy asks"},
		{s.node.KMS.KeysWithEndedTrims, s.node.KMS.RemoveTrimmedVersions, kms.ActionTrim, "end of a trim", "cannot remove the trimmed versions of a key"},
	}
	ticker := time.NewTicker(s.interval)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}
		for _, job := range jobs {
			if err := s.changeDueKeys(ctx, job); err != nil && ctx.Err() == nil {
				log.Warn(job.failure+", will try again", "error", err)
			}
		}
	}
}

// changeDueKeys changes the keys that are due now. A key that cannot be changed does not hold up
// the others. changeDueKeys returns the last error.
func (s keyService) changeDueKeys(ctx context.Context, job keyJob) (last error) {
	unchanged := map[fsm.ID]bool{}
	for ctx.Err() == nil && len(unchanged) < maxUnchangedDue {
		if !s.node.IsLeader() {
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
				changed[i], err = s.changeIfDue(ctx, job, id)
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
func (s keyService) changeIfDue(ctx context.Context, job keyJob, id fsm.ID) (bool, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	call := s.node.BeginOwnCall(string(job.action), job.author)
	changed, err := job.change(audit.WithCall(ctx, call), id)
	host.EndOwnCall(call, changed, err)
	if err == nil || errors.Is(err, kms.ErrConflict) { // somebody has changed the key at the same time, which is no failure
		return changed, nil
	}
	return false, fmt.Errorf("key %s: %w", id, err)
}

const (
	countInterval    = 30 * time.Second // a crash loses the counts of at most this time
	lastCountTimeout = time.Second      // a node that stops may have no leader any more
)

// countEncryptions regularly tells the cluster how many messages this node has encrypted, which
// API keys it has seen, and which calls a bridge has failed.
func (s keyService) countEncryptions(ctx context.Context) {
	ticker := time.NewTicker(countInterval)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
			s.saveEncryptionCounts(ctx, countInterval)
		}
	}
}

func (s keyService) saveEncryptionCounts(ctx context.Context, timeout time.Duration) {
	limited, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	if err := s.node.KMS.SaveEncryptionCounts(limited); err != nil && ctx.Err() == nil {
		s.node.Log.Warn("cannot save how many messages each key has encrypted", "error", err)
	}
	if err := s.node.KMS.SaveAPIKeyUses(limited); err != nil && ctx.Err() == nil {
		s.node.Log.Debug("cannot save when API keys were used, will try again", "error", err)
	}
	if err := s.node.KMS.SaveBridgeFailures(limited); err != nil && ctx.Err() == nil {
		s.node.Log.Debug("cannot save which calls a bridge has failed, will try again", "error", err)
	}
}
