package node

import (
	"context"
	"errors"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/fsm"
	"tumbler/reconcile"
)

// leaderLoop proposes the commands of reconcile.LeaderTasks while this node is the Raft leader. It
// also creates the system keys, and removes nodes from the cluster whose units were removed. The
// replicated state checks every command, so two nodes that both think that they lead do no harm.
type leaderLoop struct {
	*Node
	log           hclog.Logger
	hasSystemKeys bool // kms.Service.EnsureSystemKeys has succeeded
}

// checkInterval is how often the leader looks for work if the state does not change.
const checkInterval = 200 * time.Millisecond

func (l *leaderLoop) run(ctx context.Context) {
	var tasks *reconcile.LeaderTasks // nil: this node is not the leader
	leading := l.cluster.LeaderCh()
	for {
		_, changed := l.store.Watch()
		var next <-chan time.Time
		if tasks != nil {
			next = time.After(checkInterval)
			if err := l.proposeNext(ctx, tasks); err != nil && ctx.Err() == nil {
				l.log.Debug("the leader could not do all of its work, will try again", "error", err)
			}
		}
		select {
		case <-ctx.Done():
			return
		case leads, open := <-leading:
			switch {
			case !open:
				return
			case !leads:
				tasks = nil
				l.planner.Store(nil)
			case tasks == nil:
				tasks = reconcile.NewLeaderTasks(l.config.Timeouts.Lease, l.config.Timeouts.Fence)
				l.planner.Store(tasks.Planner)
			}
		case <-changed:
		case <-next:
		}
	}
}

// proposeNext proposes what the leader has to propose now.
func (l *leaderLoop) proposeNext(ctx context.Context, tasks *reconcile.LeaderTasks) error {
	view, err := l.store.View()
	if err != nil {
		return err
	}
	defer view.Close()
	if err := l.syncMembership(ctx, view); err != nil {
		l.log.Warn("cannot remove a node whose crypto unit was removed, or a crypto unit without a node, will try again", "error", err)
	}
	if err := l.announceExpiries(ctx, view); err != nil {
		l.log.Debug("cannot announce that a certificate expires, will try again", "error", err)
	}
	if err := l.leadCleanup(ctx, view); err != nil {
		l.log.Debug("cannot start or end a clean-up, will try again", "error", err)
	}
	if err := l.reportDownUnits(ctx, view); err != nil {
		return err
	}
	if rotation, ok := view.Rotation(); !l.hasSystemKeys && (!ok || !rotation.State.Open()) && view.Cluster().Pattern != (fsm.Pattern{}) {
		if err := l.kms.EnsureSystemKeys(ctx); err != nil {
			return err
		}
		l.hasSystemKeys = true
	}
	alive := map[uint32]bool{}
	for _, m := range l.cluster.Members() {
		alive[m.Number] = m.Alive
	}
	for _, command := range tasks.Next(view, func(n uint32) bool { return alive[n] }, !l.peers.anyDiskLow(), time.Now()) {
		switch c := command.(type) { // LeaderTasks measures time with this machine's clock, but records need the cluster's time
		case *fsm.AssignPartitions:
			c.At = fsm.TimeOf(l.clock.Now())
		case *fsm.FenceUnit:
			c.At = fsm.TimeOf(l.clock.Now())
			l.log.Warn("excluding (fencing) a crypto unit that did not confirm the end of the order in time: check its node. "+
				"The unit takes the current master key before it serves again", "fenced", c.Unit)
		}
		_, err := l.replica.Propose(ctx, command)
		if errors.Is(err, fsm.ErrStaleLease) || errors.Is(err, fsm.ErrNotRewrapping) {
			return nil // the state has changed, which wakes the loop
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// reportDownUnits tells the state which units are down, and which answer again. The state makes
// notifications of that.
func (l *leaderLoop) reportDownUnits(ctx context.Context, view *fsm.View) error {
	for _, u := range view.Units() {
		down := l.peers.isDown(u.Number, u.Down)
		if down == u.Down || u.UnenrolledBy != (fsm.Digest{}) {
			continue
		}
		if _, err := l.replica.Propose(ctx, &fsm.SetUnitDown{Unit: u.Number, Down: down, At: fsm.TimeOf(l.clock.Now())}); err != nil {
			return err
		}
	}
	return nil
}
