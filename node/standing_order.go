package node

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"tumbler/audit"
	"tumbler/failpoint"
	"tumbler/fsm"
	"tumbler/internal/beat"
	"tumbler/internal/operation/standing"
	"tumbler/quiet"
)

// followStandingOrder starts and cancels the rotations of the standing order, while this node is
// the Raft leader.
func (n *Node) followStandingOrder(ctx context.Context) {
	log := quiet.New(n.log.Named("standing-order"), quiet.Retries)
	var scheduler standing.Scheduler
	for pause := time.Second; sleep(ctx, pause-time.Second+beat.Until(time.Second)); {
		var err error
		if leader, _ := n.cluster.Leader(); leader != n.config.Number || n.config.Maintenance {
			scheduler = standing.Scheduler{}
		} else {
			err = n.takeStandingStep(ctx, &scheduler)
		}
		if waits, ok := errors.AsType[*postponedError](err); ok {
			if waits.needsPerson {
				log.Warn("the standing order postpones its rotation, will try again", "reason", waits.why)
			}
			err = nil // the check is cheap, so the pause stays short
		}
		if err == nil || ctx.Err() != nil {
			pause = time.Second
			continue
		}
		pause = min(2*pause, time.Minute) // each attempt puts the reports of all units into the log
		log.Warn("cannot do what the standing order asks for, will try again", "error", err)
	}
}

func (n *Node) takeStandingStep(ctx context.Context, scheduler *standing.Scheduler) error {
	now := n.clock.ReliableNow()
	if now.IsZero() {
		return nil
	}
	alive := map[uint32]bool{}
	for _, m := range n.cluster.Members() {
		alive[m.Number] = m.Alive
	}
	view, err := n.store.View()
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
		if err := n.checkNotPostponed(); err != nil {
			return err
		}
		if err := n.prepareStandingRotation(ctx, units); err != nil {
			return err
		}
		n.logPrunedKeys(ctx, pruned)
		if err := n.checkNotPostponed(); err != nil { // by now a new standing order may keep fewer keys
			return err
		}
	}
	call := n.beginOwnCall(action, fmt.Sprintf("standing order %d", number))
	if err := call.Start(); err != nil {
		return err
	}
	err = failpoint.Step("standing-order", func() error {
		_, err := n.replica.Propose(ctx, command)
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
func (n *Node) checkNotPostponed() error {
	members := adminCluster{n.cluster, n}.Members()
	view, err := n.store.View()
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
func (n *Node) prepareStandingRotation(ctx context.Context, units []fsm.Unit) error {
	var enrolled []uint32
	for _, u := range units {
		if u.IsEnrolled() {
			enrolled = append(enrolled, u.Number)
		}
	}
	backend := adminBackend{n}
	lowDisk, err := backend.Refresh(ctx, enrolled)
	if err != nil {
		return fmt.Errorf("getting new reports from the crypto units: %w", err)
	}
	if len(lowDisk) > 0 {
		return fmt.Errorf("%w: nodes %v", fsm.ErrDiskSpace, lowDisk)
	}
	return backend.PrepareRotation(ctx)
}

// prunedKeysTimeout is how long a slow disk or bucket can delay a rotation in logPrunedKeys.
const prunedKeysTimeout = 5 * time.Second

// logPrunedKeys logs the retired keys that the next rotation of the standing order destroys, with
// the backups that need them. No person runs a command at that time.
func (n *Node) logPrunedKeys(ctx context.Context, pruned []fsm.RetiredKey) {
	if len(pruned) == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, prunedKeysTimeout)
	defer cancel()
	kept := n.keptBackups(ctx)
	for _, k := range pruned {
		var files []string
		for _, b := range kept.Backups {
			if slices.Contains(b.Needs, k.Pattern.String()) {
				files = append(files, fmt.Sprintf("node %d: %s", b.Node, b.Location))
			}
		}
		n.log.Info("the next rotation destroys a retired master key: these backups need it, and so "+
			"may copies that Tumbler does not know",
			"pattern", k.Pattern.String(), "needed_by", files, "not_listed", kept.Problems)
	}
}
