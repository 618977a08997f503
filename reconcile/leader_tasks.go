package reconcile

import (
	"time"

	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/rewrap"
)

// LeaderTasks decides during a rotation which unit rewraps which partition of the blobs, and which
// unit is fenced: excluded, because it did not confirm the end of the rotation. While no rotation
// is open, it removes purged keys from the state. Only the Raft leader uses LeaderTasks, because
// these decisions depend on a clock and on contact with other nodes. Each new leader creates its
// own.
type LeaderTasks struct {
	Planner      *rewrap.Planner
	fenceTimeout time.Duration // see NewLeaderTasks

	// The rotation whose last statements are missing, its state, and the time at which this leader
	// has first seen it in that state.
	order fsm.Digest
	state fsm.RotationState
	since time.Time
}

// NewLeaderTasks returns LeaderTasks for a new leader. If a unit makes no progress for the time
// lease, its partitions go to other units. At the end of a rotation, each unit has fenceTimeout to
// sign its last statement. Otherwise it is fenced.
func NewLeaderTasks(lease, fenceTimeout time.Duration) *LeaderTasks {
	return &LeaderTasks{Planner: rewrap.NewPlanner(lease), fenceTimeout: fenceTimeout}
}

// Next returns the commands that the leader should propose now, in this order. alive reports
// whether the leader has contact with a unit. hasFreeSpace is false if the disk of some member is
// nearly full. Then no unit rewraps.
func (l *LeaderTasks) Next(view *fsm.View, alive func(unit uint32) bool, hasFreeSpace bool, now time.Time) []fsm.Command {
	if c := view.Cluster(); c.Pattern != (fsm.Pattern{}) && c.PurgedKeys > 0 && view.CanSweep() {
		return []fsm.Command{&fsm.SweepPurged{Limit: fsm.MaxSweep}}
	}
	rotation, _ := view.Rotation()
	switch rotation.State { //nolint:exhaustive // in all other states the leader has nothing to do
	case fsm.StateRewrapping, fsm.StateVerifying, fsm.StateBlocked:
		if !hasFreeSpace { // as in a paused rotation, the planner must not take partitions away from units that wait
			rotation.Throttle = &fsm.Throttle{Paused: true}
		}
		if next := l.Planner.Next(rotation, reachableUnits(view, rotation, alive), now); next != nil {
			return []fsm.Command{next}
		}
	case fsm.StateActivating:
		return l.fence(view, rotation, order.Activated, rotation.Params.Targets, now)
	case fsm.StateCancelling:
		return l.fence(view, rotation, order.Cleared, rotation.Params.Units, now)
	}
	return nil
}

// reachableUnits returns the units of a rotation that the leader has contact with, and that are not
// fenced.
func reachableUnits(view *fsm.View, rotation fsm.Rotation, alive func(uint32) bool) (live []rewrap.LiveUnit) {
	for _, n := range rotation.Params.Units {
		if u, known := view.Unit(n); known && alive(n) && !u.IsFenced() {
			live = append(live, rewrap.LiveUnit{Number: n, Role: u.Role})
		}
	}
	return live
}

// fence returns a command that fences a unit, for each unit whose last statement is still missing
// after fenceTimeout.
func (l *LeaderTasks) fence(view *fsm.View, rotation fsm.Rotation, last order.StatementKind, units []uint32, now time.Time) (commands []fsm.Command) {
	if l.order != rotation.Order || l.state != rotation.State {
		l.order, l.state, l.since = rotation.Order, rotation.State, now
	}
	if now.Sub(l.since) <= l.fenceTimeout {
		return nil
	}
	evidence := view.Evidence()
	for _, n := range units {
		if u, _ := view.Unit(n); evidence.LatestStatement(last, n) == nil && u.FencedBy != rotation.Order {
			commands = append(commands, &fsm.FenceUnit{Order: rotation.Order, Unit: n, At: fsm.TimeOf(now)})
		}
	}
	return commands
}
