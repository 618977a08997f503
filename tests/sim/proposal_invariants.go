package main

import (
	"strings"

	"tumbler/cryptounit"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	proposals "tumbler/internal/format/proposal"
)

// The invariants of proposals. They hold even if hosts are compromised. isIdle has one more: after
// the faults have stopped, every proposal ends.
const (
	quorumSigns      = "no order is accepted without a quorum"
	ordersFollow     = "no order is accepted before the one that it follows is complete"
	scheduleGoesOn   = "a continued standing order has the old schedule and due time"
	standingStaysOff = "no standing order is continued after an administrator or a break-in has ended it"
)

// proposalHistory is what the simulation knows about proposals, without asking the state.
type proposalHistory struct {
	signer   map[order.Digest]uint64       // by order: the administrator who signed first
	follows  map[order.Digest]order.Digest // by order: the one before it in its proposal
	keeps    map[order.Digest]bool         // orders whose proposal continues the standing order
	accepted map[order.Digest]bool
	complete map[order.Digest]bool

	standing *order.Order // the standing order that may be continued, or nil
	since    fsm.Time     // when its present interval began
}

func newProposalHistory() proposalHistory {
	return proposalHistory{
		signer: map[order.Digest]uint64{}, follows: map[order.Digest]order.Digest{}, keeps: map[order.Digest]bool{},
		accepted: map[order.Digest]bool{}, complete: map[order.Digest]bool{},
	}
}

// recordSignature records that an administrator signs a proposal. Two make a quorum.
func (c *testCluster) recordSignature(steps []proposals.Step, signer uint64) {
	h := &c.history.proposals
	for i, step := range steps {
		digest := step.Signed.Digest()
		if first, isSigned := h.signer[digest]; !isSigned {
			h.signer[digest] = signer
		} else if first != signer {
			c.history.recordOrder(digest, step.Order)
		}
		if i > 0 {
			h.follows[digest] = steps[i-1].Signed.Digest()
		}
		h.keeps[digest] = h.keeps[digest] || steps[len(steps)-1].Kind == order.Standing
	}
}

// acceptedOrder returns the order that the state has accepted with this entry, or nil.
func (e *entry) acceptedOrder() (*order.Order, order.Digest) {
	submit, ok := e.command.(*fsm.SubmitOrder)
	if !ok || e.rejection != nil {
		return nil, order.Digest{}
	}
	signed, _ := order.DecodeSignedOrder(submit.Order) // the state has decoded it
	o, _ := signed.Decode()
	return o, signed.Digest()
}

// checkQuorum checks an entry that the leader has verified.
func (c *testCluster) checkQuorum(e *entry) error {
	if o, digest := e.acceptedOrder(); o != nil && c.history.orders[digest] == nil {
		return violated(quorumSigns, "entry %d: order %d (%v)", e.log.Index, o.Number, o.Kind)
	}
	return nil
}

// checkProposals checks an accepted entry, with the views before and after it.
func (c *testCluster) checkProposals(e *entry, before, after *fsm.View) error {
	h, s := &c.history.proposals, after.StandingOrder()
	if o, digest := e.acceptedOrder(); o != nil && !h.accepted[digest] {
		if err := h.checkOrder(o, digest, s); err != nil {
			return err
		}
	}
	if r, _ := after.Rotation(); r.State == fsm.StateComplete {
		h.complete[r.Order] = true
	}
	if s.InForce() {
		h.since = s.Since
	} else if r, _ := after.Rotation(); before.Cluster().Pattern != after.Cluster().Pattern {
		h.since = r.CutoverAt
	}
	_, err := after.Proposals(c.now, false)
	return err
}

// checkOrder checks and records a newly accepted order. s is the standing order afterwards.
func (h *proposalHistory) checkOrder(o *order.Order, digest order.Digest, s fsm.StandingOrder) error {
	previous, follows := h.follows[digest]
	switch continues := follows && o.Kind == order.Standing; {
	case follows && !h.complete[previous]:
		return violated(ordersFollow, "order %d (%v)", o.Number, o.Kind)
	case continues && h.standing == nil:
		return violated(standingStaysOff, "order %d", o.Number)
	case continues && (!s.InForce() || s.Since != h.since || s.Schedule() != h.standing.Schedule):
		return violated(scheduleGoesOn, "order %d gives %+v, not %+v since %d", o.Number, s, h.standing.Schedule, h.since)
	case o.Kind == order.Standing:
		h.standing = o
	case o.Kind == order.EndStanding, o.RetiredKey == order.AfterBreakIn, (o.Kind == order.Enroll || o.Kind == order.Unenroll) && !h.keeps[digest]:
		h.standing = nil
	}
	h.accepted[digest], h.complete[digest] = true, !o.Kind.StaysOpen()
	return nil
}

// checkNewStandingOrder checks a standing order that the unit has taken since the status old.
func (n *node) checkNewStandingOrder(old cryptounit.Status) error {
	h, now := n.cluster.history, n.status
	if o := h.orders[old.OpenOrder]; o != nil && o.RetiredKey == order.AfterBreakIn && o.CurrentPattern != now.Registers.CurrentPattern {
		n.standing.stolenKey = o.CurrentPattern
	}
	switch o := h.orders[now.StandingOrder]; {
	case now.StandingOrder.IsZero():
	case o == nil:
		return violated(quorumSigns, "unit %d has standing order %v", n.number, now.StandingOrder)
	case !o.Since.IsZero() && o.CurrentPattern == n.standing.stolenKey:
		return violated(standingStaysOff, "unit %d has order %d, from before the break-in", n.number, o.Number)
	}
	return nil
}

// countProposals counts the proposals that are done by their orders, and the others by their end.
func (c *testCluster) countProposals(view *fsm.View) map[string]int {
	counts := map[string]int{}
	all, _ := view.Proposals(c.now, true) // checkProposals reports the error
	for _, p := range all {
		var kinds []string
		for _, o := range p.Content.Orders {
			kinds = append(kinds, o.Kind.String())
		}
		counts[map[fsm.ProposalOutcome]string{
			0: "open", fsm.ProposalDone: strings.Join(kinds, " "), fsm.ProposalWithdrawn: "withdrawn",
			fsm.ProposalExpired: "expired", fsm.ProposalOutdated: "outdated", fsm.ProposalCancelled: "cancelled",
		}[p.Outcome]]++
	}
	return counts
}
