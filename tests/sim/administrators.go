package main

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/tests/testcluster"
)

// draftOrder returns an order for the cluster in a view.
func (c *testCluster) draftOrder(view *fsm.View, kind order.Kind) *order.Order {
	return testcluster.DraftOrder(view, c.admins, kind, c.now)
}

// administer does what the administrators must do next according to this node's replica. arg
// chooses between several possibilities.
func (n *node) administer(arg uint64) error {
	view, err := n.store.View()
	if err != nil {
		return err
	}
	defer view.Close()
	rotation, ok := view.Rotation()
	var o *order.Order
	if open := n.cluster.openProposals(view); len(open) > 0 {
		o, err = n.continueProposal(view, open[0], arg)
	} else if ok && rotation.State.Open() {
		o, err = n.continueOrder(view, rotation, arg)
	} else {
		o, err = n.newOrder(view, arg)
	}
	if err != nil || o == nil || o.Check() != nil { // the order may not be possible now
		return err
	}
	signed := n.cluster.admins.SignOrder(o)
	n.cluster.history.recordOrder(signed.Digest(), o)
	err = n.proposeUntilAnswered(&fsm.SubmitOrder{Order: cryptounittest.Encode(&signed), At: n.cluster.fsmTime()})
	n.cluster.lastOrderResult = fmt.Sprint(o.Kind, ": ", err)
	return nil
}

// continueOrder does what an open order needs: an approval, key parts, or another order, which it
// returns. It also cancels some orders.
func (n *node) continueOrder(view *fsm.View, r fsm.Rotation, arg uint64) (*order.Order, error) {
	c := n.cluster
	draft := func(kind order.Kind) *order.Order {
		o := c.draftOrder(view, kind)
		o.Subject.Order, o.Subject.OrderNumber = r.Order, r.Number
		return o
	}
	switch {
	case r.State == fsm.StateBlocked:
		o := draft(order.Quarantine)
		for _, suspect := range r.SuspectBlobs {
			for _, s := range slices.Backward(view.Evidence().Statements) {
				if s.Kind == order.CannotDecrypt && s.Blob.Number == suspect.Number {
					o.Subject.Blobs = append(o.Subject.Blobs, *s.Blob)
					break
				}
			}
		}
		if len(o.Subject.Blobs) == 0 {
			return nil, nil
		}
		return o, nil
	case c.hasWrongPart(r):
		return draft(order.Cancel), nil
	case r.Params.SignedActivation && r.State == fsm.StateRewrapped && view.Evidence().LatestApproval(order.StepActivate) == nil:
		n.approve(r, order.StepActivate)
	case r.Params.SignedCommit && r.State == fsm.StateCommitting && view.Evidence().LatestApproval(order.StepCommit) == nil:
		n.approve(r, order.StepCommit)
	case arg%8 != 0 && c.needsCustodians(view, r) && !c.isStuck(view, r):
		return nil, n.deliverParts(view, arg)
	case arg%8 == 0 || r.State < fsm.StateRewrapping && c.isStuck(view, r):
		return draft(order.Cancel), nil
	}
	return nil, nil
}

// approve signs and submits the approval of a step.
func (n *node) approve(r fsm.Rotation, step order.Step) {
	signed := n.cluster.admins.SignApproval(order.Approval{Step: step, Cluster: clusterID, Incarnation: 1, Order: r.Order, Pattern: r.NewPattern})
	_ = n.proposeUntilAnswered(&fsm.SubmitApproval{Order: r.Order, Approval: cryptounittest.Encode(&signed), At: n.cluster.fsmTime()})
}

// isStuck reports whether the order waits for a unit that is lost, or recovers a unit that has a
// master key already.
func (c *testCluster) isStuck(view *fsm.View, r fsm.Rotation) bool {
	for _, number := range r.Params.Units {
		if u, known := view.Unit(number); known && c.isLost(u) {
			return true
		}
		recovers := r.Params.Kind == order.Recover.String() && r.State == fsm.StatePreparing && slices.Contains(r.Params.Targets, number)
		if n := c.nodes[number-1]; recovers && n.process != nil && n.status.Registers.Current != masterkey.CurrentRegisterEmpty {
			return true
		}
	}
	return false
}

// isLost reports whether the node runs with another crypto unit than u.
func (c *testCluster) isLost(u fsm.Unit) bool {
	n := c.nodes[u.Number-1]
	return n.process != nil && n.identity != u.Identity
}

// newOrder returns the next order while none is open. It unenrolls lost units, enrolls new ones,
// gives them the master key, and otherwise rotates the master key.
func (n *node) newOrder(view *fsm.View, arg uint64) (*order.Order, error) {
	c := n.cluster
	kind, subject := c.chooseOrder(view, arg)
	if kind != order.Enroll || c.usesProposals() {
		n.refreshReports(view) // the other orders depend on the newest reports of the units
	}
	view, err := n.store.View()
	if err != nil {
		return nil, err
	}
	defer view.Close()
	o := c.draftOrder(view, kind)
	o.Subject.Units = subject
	if c.usesProposals() && len(subject) > 0 {
		if now, units := c.chooseOrder(view, arg); now != kind || !slices.Equal(units, subject) {
			return nil, nil // the new reports show that another change is needed
		}
		return nil, n.proposeChange(view, o, arg)
	}
	switch kind { //nolint:exhaustive // chooseOrder returns only these
	case order.Enroll:
		o.Units = append(o.Units, subject...)
		slices.SortFunc(o.Units, func(a, b order.UnitRef) int { return cmp.Compare(a.Number, b.Number) })
	case order.Init:
		o.Generator = firstRecoveryUnit(o)
	case order.Recover:
		o.Subject.Pattern = o.CurrentPattern
		for _, u := range view.Units() {
			if reportedRegisters(u).CurrentPattern == o.CurrentPattern && u.IsEnrolled() && (o.Generator == 0 || u.Role == fsm.RoleRecovery) {
				o.Generator = u.Number
			}
		}
		if o.Generator == 0 {
			return nil, nil
		}
		return o, addRetiredKeys(view, o)
	case order.Rotate:
		o.Generator = firstRecoveryUnit(o)
		if o.Generator == 0 {
			return nil, nil
		}
		if arg%4 == 1 {
			o.Policy = order.Restricted
		}
		if arg%8 == 2 {
			o.Activate = order.NeedsApproval
		}
		if arg%8 == 3 {
			o.RetiredKey = order.Destroy
		}
		if c.compromised == nil && c.seed%4 == 2 && arg%3 != 0 { // custodians bring the master key in parts
			o.Generator, o.Parts, o.Commit, o.Activate = 0, 2+uint32(arg%2), order.NeedsApproval, order.NeedsApproval
		}
		return c.standingOrderInstead(view, o, arg), nil
	}
	return o, nil
}

// addRetiredKeys lets a recovery move the retired keys of its source, if a target can take them.
func addRetiredKeys(view *fsm.View, o *order.Order) error {
	keys, err := view.MovableRetiredKeys()
	hasTarget := slices.ContainsFunc(o.Subject.Units, func(u order.UnitRef) bool { return u.Role == order.Recovery })
	for _, k := range keys {
		if hasTarget && slices.Contains(k.Units, o.Generator) {
			o.Retired = append(o.Retired, k.Pattern)
		}
	}
	return err
}

// chooseOrder returns the kind of the next order, and the units that it is about.
func (c *testCluster) chooseOrder(view *fsm.View, arg uint64) (order.Kind, []order.UnitRef) {
	if view.Cluster().Pattern == (fsm.Pattern{}) {
		return order.Init, nil
	}
	removed := uint32(0)
	if arg%16 == 5 && c.sites == nil && canRemoveUnit(view) {
		removed = uint32(arg/16%uint64(len(c.nodes))) + 1
	}
	var empty []order.UnitRef
	for _, u := range view.Units() {
		switch {
		case u.IsEnrolled() && (c.isLost(u) || u.Number == removed):
			return order.Unenroll, []order.UnitRef{testcluster.UnitRef(u)}
		case !u.IsEnrolled() && u.UnenrolledBy == (fsm.Digest{}):
			return order.Enroll, []order.UnitRef{testcluster.UnitRef(u)}
		case u.IsEnrolled() && reportedRegisters(u).Current == masterkey.CurrentRegisterEmpty:
			empty = append(empty, testcluster.UnitRef(u))
		}
	}
	if len(empty) > 0 {
		return order.Recover, empty
	}
	return order.Rotate, nil
}

// canRemoveUnit reports whether the cluster can rotate its master key with one unit less.
func canRemoveUnit(view *fsm.View) bool {
	enrolled, recovery := 0, 0
	for _, u := range view.Units() {
		if u.IsEnrolled() && !u.IsFenced() {
			enrolled++
			if u.Role == fsm.RoleRecovery {
				recovery++
			}
		}
	}
	return enrolled > 3 && recovery > 1
}

// reportedRegisters returns the master key registers in the last report of a unit.
func reportedRegisters(u fsm.Unit) masterkey.Registers {
	signed, err := order.DecodeSignedStatement(u.Report)
	if err != nil {
		return masterkey.Registers{}
	}
	if s, err := signed.Decode(); err == nil && s.Report != nil {
		return s.Report.Registers
	}
	return masterkey.Registers{}
}

// refreshReports lets every reachable unit submit a new report, and waits until all have done so.
func (n *node) refreshReports(view *fsm.View) {
	c := n.cluster
	for _, u := range view.Units() {
		m := c.nodes[u.Number-1]
		if m.isReachable() && m.isServing() && m.workers[reporting] == nil {
			m.startWorker(reporting, func() { _ = m.submitter.Register(context.Background()) })
		}
	}
	c.yieldUntil(func() bool {
		return !slices.ContainsFunc(c.nodes, func(m *node) bool { return m.process != nil && m.workers[reporting] != nil })
	}, nil)
}

// firstRecoveryUnit returns the number of the first recovery unit in an order, or 0 if there is
// none.
func firstRecoveryUnit(o *order.Order) uint32 {
	for _, u := range o.Units {
		if u.Role == order.Recovery {
			return u.Number
		}
	}
	return 0
}
