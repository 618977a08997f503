package admin

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"tumbler/api/client"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/internal/operation/safeguard"
	"tumbler/internal/operation/standing"
)

// addStandingOrder adds the last standing order to a status, and a warning if a rotation is late.
func (s *Server) addStandingOrder(out *client.Status, v *fsm.View) {
	var err error
	if out.StandingOrder, err = s.standingOrder(v); err != nil {
		out.Warnings = append(out.Warnings, "cannot read the standing order: "+err.Error())
	} else if o := out.StandingOrder; o != nil && o.Problem != "" {
		out.Warnings = append(out.Warnings,
			fmt.Sprintf("the rotation under standing order %d is late: %s", o.Number, o.Problem))
	} else if o != nil && !o.Next.IsZero() {
		out.Advisories = append(out.Advisories, postponementAdvisory(v, out.Members)...)
	}
}

// postponementAdvisory announces that keys which were set aside will postpone the next rotation.
func postponementAdvisory(v *fsm.View, members []client.Member) []string {
	why, needsPerson := standing.Postponed(v, members)
	if !needsPerson {
		return nil
	}
	waits := "will wait, because"
	if slices.ContainsFunc(members, func(m client.Member) bool { return m.Version != "" && m.SetAside == nil }) {
		waits = "will not wait if a node of an earlier release is the leader, although"
	}
	return []string{fmt.Sprintf("the next rotation under standing order %d %s %s", v.StandingOrder().Number, waits, why)}
}

// standingOrder describes the last standing order. It returns nil if there was none.
func (s *Server) standingOrder(v *fsm.View) (*client.StandingOrder, error) {
	record := v.StandingOrder()
	if record.Order.IsZero() {
		return nil, nil
	}
	o, err := acceptedOrder(v, record.Order)
	if err != nil {
		return nil, err
	}
	out := &client.StandingOrder{Digest: hexText(record.Order), Number: o.Number, InForce: record.InForce(),
		IntervalSeconds: record.Seconds, Until: o.Schedule.Until, Keep: record.Keep, Units: unitNumbers(o.Units),
		Rotations: record.Rotations, Failures: record.Failures, Ended: record.Ended.Time()}
	if out.SignedBy, err = signerNames(v, record.Order); err != nil {
		return nil, err
	}
	if record.InForce() || record.Paused {
		out.Since = record.Since.Time().Truncate(time.Second)
	}
	if !out.InForce {
		by, err := acceptedOrder(v, record.EndedBy)
		if err != nil {
			return nil, err
		}
		out.EndedBecause = whyStandingOrderEnded(by)
		out.Summary = fmt.Sprintf("ended on %s, because %s", out.Ended.Format(time.DateOnly), out.EndedBecause)
		if safeguard.IsStandingOrderPaused(v) {
			out.Summary = fmt.Sprintf("%v; continues after the change of nodes", o.Schedule)
		}
		return out, nil
	}
	switch next := record.Next(); {
	case v.CanCancelItself():
		out.Summary = fmt.Sprintf("%v; a rotation is in progress", o.Schedule)
	case next.After(out.Until):
		out.Summary = fmt.Sprintf("%v; no further rotation is due: sign a new order", o.Schedule)
	default:
		out.Next = next.Truncate(time.Second)
		out.Summary = fmt.Sprintf("%v; next at %s", o.Schedule, next.Format(time.RFC3339))
		alive, now := s.aliveNodes(), s.now()
		if why := standing.Obstacle(v, func(unit uint32) bool { return alive[unit] }, now); why != "" && now.After(next) {
			out.Summary = fmt.Sprintf("%v; a rotation is due, but %s", o.Schedule, why)
		} else if why, _ := standing.Postponed(v, s.backend.Cluster.Members()); why != "" && now.After(next) {
			out.Summary = fmt.Sprintf("%v; a rotation is due, but postponed", o.Schedule)
		}
	}
	out.Problem = s.standingProblem(v)
	return out, nil
}

// standingProblem says why the standing order has not replaced the master key in time, or "".
func (s *Server) standingProblem(v *fsm.View) string {
	record, now := v.StandingOrder(), s.now()
	postponed, needsPerson := standing.Postponed(v, s.backend.Cluster.Members())
	if !v.CanCancelItself() && record.Due(now) && needsPerson {
		return postponed
	}
	// An order that replaces one with a longer interval can be due long before it was signed.
	signed, _ := v.Order(record.Order) // the caller has read it
	if standing.WaitsForProposal(v, now) == "" && !v.CanCancelItself() && min(now.Sub(record.Next()), now.Sub(signed.At.Time())) > standing.Patience(record) {
		alive, other := s.aliveNodes(), "it cannot start: see `tumbler tke auto-mk-rotate --dry-run`, and the leader's log"
		return cmp.Or(standing.Obstacle(v, func(unit uint32) bool { return alive[unit] }, now), postponed, other)
	}
	if record.Failures > 0 {
		return fmt.Sprintf("attempt %d was cancelled: see `tumbler tke rotation history`", record.Failures)
	}
	return ""
}

func acceptedOrder(v *fsm.View, digest fsm.Digest) (*order.Order, error) {
	record, err := v.Order(digest)
	if err != nil {
		return nil, err
	}
	parsed, err := parseOrder(record.Order)
	return parsed.order, err
}

// standingNumber returns the number of the standing order from which o is derived, or 0.
func standingNumber(o *order.Order) uint64 {
	if o != nil && o.IsDerived() {
		if _, from, err := o.StandingOrder(); err == nil {
			return from.Number
		}
	}
	return 0
}

// whyStandingOrderEnded describes the order fsm.StandingOrder.EndedBy.
func whyStandingOrderEnded(by *order.Order) string {
	return map[order.Kind]string{
		order.Standing:             "it has expired",
		order.EndStanding:          "an administrator ended it",
		order.Restore:              "the cluster was restored from a backup",
		order.Rotate:               "administrators ordered a rotation after a break-in",
		order.ChangeAdministrators: "the administrators or thresholds were changed",
		order.Enroll:               "a crypto unit was added",
		order.Unenroll:             "a crypto unit was removed",
	}[by.Kind]
}

// standingNotificationText returns the text of a notification about a standing order.
func standingNotificationText(n fsm.Notification, o *order.Order) string {
	switch {
	case o == nil:
		return "The standing order has changed: see `tumbler tke standing-order show`"
	case n.Kind == fsm.StandingOrderStarted:
		return fmt.Sprintf("Standing order %d is in force: the master key rotates %v", o.Number, o.Schedule)
	case n.Kind == fsm.StandingOrderEnded:
		return fmt.Sprintf("Standing order %d has ended, because %s. The master key no longer rotates automatically: "+
			"sign a new order with `tumbler tke standing-order create`", n.OrderNumber, whyStandingOrderEnded(o))
	}
	return fmt.Sprintf("The rotation under standing order %d made no progress, so it cancels itself and is tried again. "+
		"Look for the cause with `tumbler cluster status`", standingNumber(o))
}
