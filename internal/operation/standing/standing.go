// Package standing decides when the leader starts or cancels a rotation under a standing order.
// Each crypto unit checks the order and the interval itself, so a fault here cannot cause a
// rotation that administrators have not allowed.
package standing

import (
	"fmt"
	"time"

	"tumbler/fsm"
	"tumbler/internal/format/proposal"
)

// maxReplacementWait is how long after a cutover the next rotation waits for the replacement of
// Tumbler's own keys. A replacement that never ends must not stop rotations for ever.
const maxReplacementWait = 24 * time.Hour

// Patience returns how long a rotation may make no progress, or be late, before that counts as
// trouble. It is shorter than ten minutes only for the intervals of tests.
func Patience(s fsm.StandingOrder) time.Duration {
	return min(10*time.Minute, max(s.Schedule().Interval(), 20*time.Second))
}

// Obstacle returns why no rotation can start now, or "". up reports whether a unit's node answers.
func Obstacle(view *fsm.View, up func(unit uint32) bool, now time.Time) string {
	if r, ok := view.Rotation(); ok && r.State.Open() {
		return fmt.Sprintf("order %d is in progress", r.Number)
	}
	for _, u := range view.Units() {
		switch {
		case !u.IsEnrolled():
		case u.Down || !up(u.Number):
			return fmt.Sprintf("crypto unit %d is down", u.Number)
		case u.IsFenced():
			return fmt.Sprintf("crypto unit %d is fenced", u.Number)
		}
	}
	if r := view.Retirement(); r.Replacing() && now.Sub(r.Cutover.At.Time()).Abs() < maxReplacementWait {
		return "the last rotation is still replacing Tumbler's own keys"
	}
	return WaitsForProposal(view, now)
}

// maxProposalWait is how long after its due time a rotation waits for proposals, however many there
// are. Whoever can propose must not stop rotations for ever.
const maxProposalWait = 24 * time.Hour

// WaitsForProposal says which proposal the next rotation waits for, or returns "". A rotation makes
// all orders invalid that are not submitted yet.
func WaitsForProposal(view *fsm.View, now time.Time) string {
	s := view.StandingOrder()
	if due := s.Since.Time().Add(s.Schedule().Interval()); now.Sub(due).Abs() >= maxProposalWait || s.Until.Time().Sub(now) < Patience(s) {
		return ""
	}
	all, _ := view.Proposals(now, false) // what cannot be read cannot be signed either
	for _, p := range all {
		if p.End == 0 && len(p.Content.Orders) > 0 {
			return "it waits up to a day for proposal " + proposal.Short(p.ID)
		}
	}
	return ""
}

// Scheduler watches the standing order for one leader. Each new leader begins with the zero value.
type Scheduler struct {
	order    fsm.Digest // the rotation that it watches
	progress uint64     // the most that this rotation has had
	since    time.Time  // when that was first seen
}

// Next returns the command that the leader should propose now, or nil. Before the leader starts a
// rotation, all units must submit new reports.
func (s *Scheduler) Next(view *fsm.View, up func(unit uint32) bool, now time.Time) fsm.Command {
	switch standing, at := view.StandingOrder(), fsm.TimeOf(now); {
	case !standing.InForce():
	case view.CanCancelItself():
		if s.idleFor(view, now) > Patience(standing) {
			return &fsm.CancelStandingRotation{Order: s.order, At: at}
		}
	case at > standing.Until:
		return &fsm.ExpireStandingOrder{At: at}
	case standing.Due(now) && Obstacle(view, up, now) == "":
		return &fsm.StartStandingRotation{At: at}
	}
	return nil
}

// idleFor returns for how long the open rotation has made no progress. A partition that starts over
// again and again makes none. An operator's pause does not count.
func (s *Scheduler) idleFor(view *fsm.View, now time.Time) time.Duration {
	r, _ := view.Rotation()
	progress := r.Rewrapped.Total() + uint64(len(view.Evidence().Statements))
	if r.Order != s.order || progress > s.progress || r.CurrentThrottle().Paused || now.Before(s.since) {
		*s = Scheduler{r.Order, progress, now}
	}
	return now.Sub(s.since)
}
