package node

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/api/client"
	"tumbler/audit"
	"tumbler/cluster"
	"tumbler/failpoint"
	"tumbler/fsm"
	"tumbler/internal/operation/standing"
	"tumbler/internal/retry"
	"tumbler/node/internal/clock"
	"tumbler/quiet"
)

// standingOrderDriver carries out the standing order.
type standingOrderDriver struct {
	log          hclog.Logger
	cluster      *cluster.Cluster
	replica      *replica
	clock        *clock.Clock
	beginOwnCall func(action, name string) *audit.Call

	members         func() []client.Member
	keptBackups     func(context.Context) client.KeptBackups
	refresh         func(ctx context.Context, units []uint32) (lowDisk []uint32, err error)
	prepareRotation func(context.Context) error
}

// run starts and cancels the rotations of the standing order, while this node is
// the Raft leader.
func (d standingOrderDriver) run(ctx context.Context) {
	log := quiet.New(d.log.Named("standing-order"), quiet.Retries)
	var scheduler standing.Scheduler
	backoff := retry.Backoff{First: time.Second, Longest: time.Minute}
	for attempt := 1; retry.Sleep(ctx, backoff.Pause(attempt)); {
		var err error
		if !d.replica.isLeader() {
			scheduler = standing.Scheduler{}
		} else {
			err = d.takeStandingStep(ctx, &scheduler)
		}
		if waits, ok := errors.AsType[*postponedError](err); ok {
			if waits.needsPerson {
				log.Warn("the standing order postpones its rotation, will try again", "reason", waits.why)
			}
			err = nil // the check is cheap, so the pause stays short
		}
		if err == nil || ctx.Err() != nil {
			attempt = 1
			continue
		}
		attempt++ // back off, since each attempt puts the reports of all units into the log
		log.Warn("cannot do what the standing order asks for, will try again", "error", err)
	}
}

func (d standingOrderDriver) takeStandingStep(ctx context.Context, scheduler *standing.Scheduler) error {
	now := d.clock.ReliableNow()
	if now.IsZero() {
		return nil
	}
	alive := map[uint32]bool{}
	for _, m := range d.cluster.Members() {
		alive[m.Number] = m.Alive
	}
	view, err := d.replica.LocalView()
	if err != nil {
		return err
	}
	command := scheduler.Next(view, func(unit uint32) bool { return alive[unit] }, now)
	number, units := view.StandingOrder().Number, view.Units()
	pruned := standing.Pruned(view)
	view.Close()
	ctx, cancel := context.WithTimeout(ctx, refreshTimeout+prunedKeysTimeout+requestTimeout)
	defer cancel()
	action := "standing-order.expire"
	switch command.(type) {
	case nil:
		return nil
	case *fsm.CancelStandingRotation:
		action = "standing-order.cancel-rotation"
	case *fsm.StartStandingRotation:
		action = "standing-order.start-rotation"
		if err := d.checkNotPostponed(); err != nil {
			return err
		}
		if err := d.prepareStandingRotation(ctx, units); err != nil {
			return err
		}
		d.logPrunedKeys(ctx, pruned)
		if err := d.checkNotPostponed(); err != nil { // by now a new standing order may keep fewer keys
			return err
		}
	}
	call := d.beginOwnCall(action, fmt.Sprintf("standing order %d", number))
	if err := call.Start(); err != nil {
		return err
	}
	err = failpoint.Step("standing-order", func() error {
		_, err := d.replica.Propose(ctx, command)
		return err
	})
	outcome := audit.Done
	if _, rejected := errors.AsType[*fsm.CommandError](err); rejected {
		outcome = audit.Rejected
	} else if err != nil {
		outcome = audit.Failed
	}
	_ = call.End(outcome, "") // the audit log reports its own failure
	return err
}

// postponedError has the results of standing.Postponed.
type postponedError struct {
	why         string
	needsPerson bool
}

func (e *postponedError) Error() string { return e.why }

// checkNotPostponed returns a *postponedError if the next rotation may destroy the master key of
// keys that a member has set aside.
func (d standingOrderDriver) checkNotPostponed() error {
	members := d.members()
	view, err := d.replica.LocalView()
	if err != nil {
		return err
	}
	defer view.Close()
	if why, needsPerson := standing.Postponed(view, members); why != "" {
		return &postponedError{why, needsPerson}
	}
	return nil
}

// prepareStandingRotation does what package admin does before it submits a signed rotation.
func (d standingOrderDriver) prepareStandingRotation(ctx context.Context, units []fsm.Unit) error {
	var enrolled []uint32
	for _, u := range units {
		if u.IsEnrolled() {
			enrolled = append(enrolled, u.Number)
		}
	}
	lowDisk, err := d.refresh(ctx, enrolled)
	if err != nil {
		return fmt.Errorf("getting new reports from the crypto units: %w", err)
	}
	if len(lowDisk) > 0 {
		return fmt.Errorf("%w: nodes %v", fsm.ErrDiskSpace, lowDisk)
	}
	return d.prepareRotation(ctx)
}

// prunedKeysTimeout is how long a slow disk or bucket can delay a rotation in logPrunedKeys.
const prunedKeysTimeout = 5 * time.Second

// logPrunedKeys logs the retired keys that the next rotation of the standing order destroys, with
// the backups that need them. No person runs a command at that time.
func (d standingOrderDriver) logPrunedKeys(ctx context.Context, pruned []fsm.RetiredKey) {
	if len(pruned) == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, prunedKeysTimeout)
	defer cancel()
	kept := d.keptBackups(ctx)
	for _, k := range pruned {
		var files []string
		for _, b := range kept.Backups {
			if slices.Contains(b.Needs, k.Pattern.String()) {
				files = append(files, fmt.Sprintf("node %d: %s", b.Node, b.Location))
			}
		}
		d.log.Info("the next rotation destroys a retired master key: these backups need it, and so "+
			"may copies that Tumbler does not know",
			"pattern", k.Pattern.String(), "needed_by", files, "not_listed", kept.Problems)
	}
}
