package main

import (
	"context"
	"slices"
	"time"

	"tumbler/cryptounit"
	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/internal/operation/standing"
)

// The schedule of most standing orders. They expire, so that a cluster becomes idle in the end.
const (
	standingInterval = 2 * time.Second
	standingLife     = 30 * time.Second
	standingKeep     = 1
)

// standingState is what the simulation knows about a node under standing orders.
type standingState struct {
	scheduler standing.Scheduler
	activated time.Time         // of the unit's last rotation under a standing order; zero: not known
	ended     []order.Digest    // standing orders that have ended in the unit
	stolenKey masterkey.Pattern // the last one that the unit has replaced after a break-in
}

// usesStandingOrders reports whether administrators sign such orders. The model does not have them.
func (c *testCluster) usesStandingOrders() bool {
	return c.recorder == nil && (c.seed%7 == 3 || c.seed%7 == 4 || c.rotatesRarely())
}

// rotatesRarely reports whether standing orders leave time for a proposal between two rotations.
func (c *testCluster) rotatesRarely() bool { return c.usesProposals() && c.seed%7 < 3 }

// standingOrderInstead returns what administrators sign instead of a rotation: mostly a standing
// order, or nothing while one is in force.
func (c *testCluster) standingOrderInstead(view *fsm.View, rotation *order.Order, arg uint64) *order.Order {
	switch s := view.StandingOrder(); {
	case !c.usesStandingOrders() || arg/8%8 == 0:
		return rotation
	case !s.InForce():
		o := c.draftOrder(view, order.Standing)
		o.Schedule = order.Schedule{Seconds: uint32(standingInterval / time.Second), Keep: standingKeep,
			Until: c.now.Add(standingLife).Truncate(time.Second)}
		if c.rotatesRarely() {
			o.Schedule.Seconds, o.Schedule.Until = 60, o.Schedule.Until.Add(time.Hour)
		}
		return o
	case arg/8%8 == 1:
		o := c.draftOrder(view, order.EndStanding)
		o.Subject = order.Subject{Order: s.Order, OrderNumber: s.Number}
		return o
	}
	return nil
}

// followStandingOrder does the leader's work for the standing order.
func (n *node) followStandingOrder(ctx context.Context, view *fsm.View, alive func(uint32) bool) {
	command := n.standing.scheduler.Next(view, alive, n.cluster.now)
	// Every second rotation cancels itself in some state, although it is not stuck.
	r, _ := view.Rotation()
	if view.CanCancelItself() && r.Number%2 == 1 && uint64(r.State) > (r.Number/2+n.cluster.seed)%6 {
		command = &fsm.CancelStandingRotation{Order: r.Order, At: n.cluster.fsmTime()}
	}
	// These nodes never replace Tumbler's own keys, so the scheduler would wait for a day.
	if view.Retirement().Replacing() && !r.State.Open() && view.StandingOrder().Due(n.cluster.now) {
		command = &fsm.StartStandingRotation{At: n.cluster.fsmTime()}
	}
	if _, starts := command.(*fsm.StartStandingRotation); starts {
		n.refreshReports(view)
	}
	if command != nil {
		_, _ = n.Propose(ctx, command)
	}
}

// recordDerived records a rotation if administrators have signed its standing order.
func (h *history) recordDerived(e *order.DecodedEvidence) {
	if e == nil || !e.Order.IsDerived() {
		return
	}
	if signed, _, err := e.Order.StandingOrder(); err == nil && h.orders[signed.Digest()] != nil {
		h.orders[e.Digest] = e.Order
	}
}

// isDerived reports whether an order is a rotation under a standing order.
func (h *history) isDerived(digest order.Digest) bool {
	return h.orders[digest] != nil && h.orders[digest].IsDerived()
}

// deriveOrders lets a compromised host use the standing order by itself: it cancels the rotation in
// the evidence, or replaces the evidence by a new rotation.
func (n *node) deriveOrders(e *order.Evidence, cancel bool) error {
	c := n.cluster
	if cancel {
		if !c.history.isDerived(e.Order.Digest()) {
			return nil
		}
		o, err := order.DeriveCancel(c.history.orders[e.Order.Digest()])
		if err == nil {
			e.Cancel = &order.SignedOrder{Order: cryptounittest.Encode(o)}
		}
		return err
	}
	for _, signed := range slices.Backward(c.compromised.orders) {
		o, err := order.DeriveRotation(cryptounittest.Encode(&signed), 1000+c.lastIndex(), n.status.Registers.CurrentPattern)
		if err == nil && o.Check() == nil {
			*e = order.Evidence{Order: order.SignedOrder{Order: cryptounittest.Encode(o)}}
			c.history.recordDerived(&order.DecodedEvidence{Order: o, Digest: e.Order.Digest()})
			break
		}
	}
	return nil
}

// checkStandingOrder checks the last change of the unit against the rules for standing orders, even
// if its host is compromised. old is the status before.
func (n *node) checkStandingOrder(old cryptounit.Status) error {
	h, s, now := n.cluster.history, &n.standing, n.status
	if now.StandingOrder != old.StandingOrder {
		s.ended = append(s.ended, old.StandingOrder)
	}
	if now.OpenOrder != old.OpenOrder && h.isDerived(now.OpenOrder) {
		signed, o, err := h.orders[now.OpenOrder].StandingOrder()
		switch waited := n.cluster.now.Sub(s.activated); {
		case err != nil:
			return err
		case signed.Digest() != old.StandingOrder || slices.Contains(s.ended, signed.Digest()):
			return violated("a unit rotates only under the standing order in force", "unit %d", n.number)
		case waited < o.Schedule.Interval():
			return violated("a unit waits the interval of the standing order", "unit %d waited %v", n.number, waited)
		case now.LastOrder != old.LastOrder:
			return violated("only signed orders use up numbers in a unit", "unit %d is at %d", n.number, now.LastOrder)
		}
	}
	if !h.isDerived(old.OpenOrder) || now.OpenOrder == old.OpenOrder {
		return nil
	}
	if replaced := old.Registers.CurrentPattern; replaced != now.Registers.CurrentPattern {
		s.activated = n.cluster.now
		if n.role == order.Recovery && (len(now.Retired) != standingKeep || !slices.Contains(now.Retired, replaced)) {
			return violated("a recovery unit keeps the signed number of retired keys", "unit %d has %v", n.number, now.Retired)
		}
	} else if old.Registers.New == masterkey.NewRegisterFullCommitted && !h.cancelled[old.OpenOrder] &&
		now.SetAside != old.Registers.NewPattern {
		return violated("only a signed cancel erases a committed master key", "unit %d", n.number)
	}
	return nil
}

// activatedOrder returns the order whose master key the unit has just activated.
func (n *node) activatedOrder(old cryptounit.Status) order.Digest {
	for digest, pattern := range n.cluster.history.patterns {
		if pattern == old.SetAside && pattern == n.status.Registers.CurrentPattern {
			return digest
		}
	}
	return old.OpenOrder
}
