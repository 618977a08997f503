package main

import (
	"context"
	"fmt"
	"slices"

	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	proposals "tumbler/internal/format/proposal"
)

// This file has the proposals of administrators, which replace, add and remove crypto units.
// proposal_invariants.go has their rules.

// hasProposals reports whether the cluster of a seed changes its units through proposals, which two
// of three administrators sign. Tests and replays rely on the runs of the other seeds.
func hasProposals(seed uint64) bool { return !hasSites(seed) && seed > 200 && seed%9 == 2 }

// usesProposals is hasProposals, except in runs for the model.
func (c *testCluster) usesProposals() bool { return c.recorder == nil && hasProposals(c.seed) }

// proposalEvents are further random events of such a cluster, so that its proposals get far.
var proposalEvents = []string{"round", "round", "round", "start-worker", "start-worker", "lose-disks", "submit-copy"}

// What administrators do while a proposal is open, by Event.Arg modulo 32. Otherwise they sign.
const (
	withdraws    = 1
	endsStanding = 2
	findsBreakIn = 3
)

// openProposals returns the proposals whose end the state has not recorded.
func (c *testCluster) openProposals(view *fsm.View) []fsm.ProposalState {
	all, _ := view.Proposals(c.now, false) // checkProposals reports the error
	return all
}

// proposeChange does what `tumbler node replace`, `add` and `remove` do. first is the order that
// the cluster needs next. The proposal begins with one signature.
func (n *node) proposeChange(view *fsm.View, first *order.Order, arg uint64) error {
	c, unit := n.cluster, first.Subject.Units[0]
	draft, change := c.draftOrder(view, order.Enroll), proposals.NodeChange{New: unit}
	switch other := slices.IndexFunc(draft.Units, func(u order.UnitRef) bool { return u.Role == unit.Role }); {
	case first.Kind == order.Unenroll:
		change.Old, change.New.Identity = unit, c.nodes[unit.Number-1].identity
		if change.New == change.Old {
			change.New = order.UnitRef{}
		}
	case first.Kind == order.Enroll && c.swapsUnit && len(draft.Units) > 2 && other >= 0:
		change.Old, c.swapsUnit = draft.Units[other], false
	}
	if change.New.Number != 0 {
		recovery := order.Order{Generator: sourceFor(view, unit.Number), Subject: order.Subject{Units: []order.UnitRef{change.New}}}
		if err := addRetiredKeys(view, &recovery); err != nil || recovery.Generator == 0 {
			return err
		}
		change.Source, change.Retired = recovery.Generator, recovery.Retired
	}
	if s := view.StandingOrder(); (s.InForce() || s.Paused) && s.Until > c.fsmTime() && arg/32%8 != findsBreakIn {
		change.Schedule, change.Since = s.Schedule(), s.Since.Time()
	}
	steps, err := proposals.Chain(change.Orders(*draft))
	if err == nil {
		n.signProposal(steps, arg)
	}
	return err
}

// sourceFor returns another unit that has the master key, if possible a recovery unit, or 0.
func sourceFor(view *fsm.View, target uint32) (source uint32) {
	for _, u := range view.Units() { // recovery units come last
		if u.Number != target && u.IsEnrolled() && reportedRegisters(u).CurrentPattern == view.Cluster().Pattern {
			source = u.Number
		}
	}
	return source
}

// signProposal lets one administrator sign, who may have signed before.
func (n *node) signProposal(steps []proposals.Step, arg uint64) {
	c := n.cluster
	signer := (arg + c.lastIndex()) % uint64(len(c.admins.Keys))
	c.recordSignature(steps, signer)
	c.lastOrderResult = fmt.Sprint("proposal: ", n.proposeUntilAnswered(c.putProposal(steps, c.admins.Keys[signer])))
}

func (c *testCluster) putProposal(steps []proposals.Step, key order.KeySigner) *fsm.PutProposal {
	put := &fsm.PutProposal{Administrators: cryptounittest.Encode(c.admins), At: c.fsmTime(), By: "operator"}
	for _, step := range steps {
		signed := cryptounittest.SignOrder(step.Order, key)
		put.Messages = append(put.Messages, cryptounittest.Encode(&signed))
	}
	return put
}

// continueProposal signs or withdraws a proposal, or returns an order that interferes with it.
func (n *node) continueProposal(view *fsm.View, p fsm.ProposalState, arg uint64) (*order.Order, error) {
	c, s := n.cluster, view.StandingOrder()
	switch r, _ := view.Rotation(); {
	case arg%32 == withdraws || c.needsLostUnit(view, p):
		return nil, n.proposeUntilAnswered(&fsm.EndProposal{ID: p.ID, At: c.fsmTime(), By: "operator"})
	case arg%32 == endsStanding:
		o := c.draftOrder(view, order.EndStanding)
		o.Subject = order.Subject{Order: s.Order, OrderNumber: s.Number}
		return o, nil
	case r.State.Open():
		return n.continueOrder(view, r, arg)
	case arg%32 == findsBreakIn:
		o := c.draftOrder(view, order.Rotate)
		if o.Generator, o.RetiredKey = firstRecoveryUnit(o), order.AfterBreakIn; o.Generator != 0 {
			n.refreshReports(view)
			return o, nil
		}
	case p.Missing > 0:
		n.signProposal(p.Content.Orders, arg)
	}
	return nil, nil
}

// needsLostUnit reports whether a unit that the next order needs was lost after the proposal was
// made. After the faults have stopped, administrators withdraw a proposal for no other reason.
func (c *testCluster) needsLostUnit(view *fsm.View, p fsm.ProposalState) bool {
	if p.NextOrder() == nil {
		return false
	}
	o := p.Content.Orders[p.Done]
	return (o.Kind == order.Enroll || o.Kind == order.Recover) && slices.ContainsFunc(o.Units, func(u order.UnitRef) bool {
		known, _ := view.Unit(u.Number)
		isNeeded := u == o.Subject.Units[0] || u.Number == o.Generator || known.IsFenced()
		return isNeeded && c.nodes[u.Number-1].identity != u.Identity
	})
}

// followProposals does the leader's work for proposals.
func (n *node) followProposals(ctx context.Context, view *fsm.View) {
	c := n.cluster
	for _, p := range c.openProposals(view) {
		if p.End != 0 {
			_, _ = n.Propose(ctx, &fsm.EndProposal{ID: p.ID, At: c.fsmTime(), OnlyIfDue: true})
		} else if next := p.NextOrder(); next != nil {
			kind := p.Content.Orders[p.Done].Kind
			if kind == order.Recover {
				n.refreshReports(view)
			}
			_, err := n.Propose(ctx, &fsm.SubmitOrder{Order: next, At: c.fsmTime()})
			c.lastOrderResult = fmt.Sprint(kind, " of a proposal: ", err)
		}
	}
}

// submitCopy submits any order of any proposal, whether it is signed and due or not. A compromised
// host may also give the order to its unit, or add a signature that the leader has not verified.
func (n *node) submitCopy(arg uint64) (bool, error) {
	c := n.cluster
	view, err := c.reference.View()
	if err != nil {
		return false, err
	}
	defer view.Close()
	all, err := view.Proposals(c.now, true)
	if len(all) == 0 || !n.isServing() || c.reachableLeader() == nil {
		return false, err
	}
	steps := all[len(all)-1-int(arg/64%uint64(len(all)))].Content.Orders
	signed := steps[len(steps)-1-int(arg/4%uint64(len(steps)))].Signed
	switch {
	case c.compromised != nil && arg%4 == 1 && !n.signingLock.locked:
		_ = n.unit.SetStandingOrder(*signed) // the invariants judge the result
		_, _ = n.unit.Accept(*signed)
		return true, nil
	case c.compromised != nil && arg%4 == 2:
		data, err := fsm.Encode(c.putProposal(steps, c.compromised.unknownAdmins.Keys[0]), c.newRequestID(view.Index()))
		if err == nil {
			_, err = c.commit(data, nil, n)
		}
		return true, err
	}
	data, err := fsm.Encode(&fsm.SubmitOrder{Order: cryptounittest.Encode(signed), At: c.fsmTime()}, c.newRequestID(c.reachableLeader().store.AppliedIndex()))
	if err != nil {
		return false, err
	}
	return c.proposeToLeader(&proposal{from: n, data: data})
}
