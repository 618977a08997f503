package node

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"tumbler/api/admin"
	"tumbler/api/client"
	"tumbler/audit"
	"tumbler/cryptounit/order"
	"tumbler/failpoint"
	"tumbler/fsm"
	"tumbler/internal/format/proposal"
	"tumbler/node/internal/clock"
)

// proposalPatience is how long a step may fail before the status says why. A new node needs a
// moment to join, and its crypto unit to apply an order.
const proposalPatience = 20 * time.Second

// attempts are those of this leader to submit one order of a proposal.
type attempts struct {
	step        int
	first, next time.Time
}

// proposalDriver carries out the proposals that administrators have signed.
type proposalDriver struct {
	replica        *replica
	clock          *clock.Clock
	administration *admin.Server
	beginOwnCall   func(action, name string) *audit.Call
}

// run submits the orders of signed proposals and ends proposals, while this node is the
// Raft leader. The state shows which order is next, so a new leader simply goes on.
func (d proposalDriver) run(ctx context.Context) {
	var tried map[fsm.Digest]attempts
	for ctx.Err() == nil {
		_, changed := d.replica.Watch()
		before := tried
		tried = map[fsm.Digest]attempts{}
		for _, p := range d.proposalsToLead() {
			tried[p.ID] = d.advanceProposal(ctx, p, before[p.ID])
		}
		if len(tried) == 0 { // a rewrap changes the state all the time
			changed = nil
		}
		select {
		case <-ctx.Done():
		case <-changed:
		case <-time.After(time.Second):
		}
	}
}

// proposalsToLead returns the open proposals that no longer wait for signatures.
func (d proposalDriver) proposalsToLead() (due []fsm.ProposalState) {
	now := d.clock.ReliableNow()
	if !d.replica.isLeader() || now.IsZero() {
		return nil
	}
	d.replica.holds(func(v *fsm.View) bool {
		all, _ := v.Proposals(now, false) // the status reports the error
		for _, p := range all {
			if p.End != 0 || p.Missing == 0 {
				due = append(due, p)
			}
		}
		return true
	})
	return due
}

func (d proposalDriver) advanceProposal(ctx context.Context, p fsm.ProposalState, a attempts) attempts {
	ctx, cancel := context.WithTimeout(ctx, refreshTimeout+requestTimeout)
	defer cancel()
	if p.End != 0 {
		_, _ = d.replica.Propose(ctx, &fsm.EndProposal{ID: p.ID, At: fsm.TimeOf(d.clock.Now()), OnlyIfDue: true}) // the next turn tries again
	}
	if p.NextOrder() == nil {
		return attempts{}
	}
	if a.first.IsZero() || a.step != p.Done {
		a = attempts{step: p.Done, first: time.Now()}
	}
	if time.Now().Before(a.next) {
		return a
	}
	problem := d.awaitedUnit(p.Content.Orders[p.Done].Order)
	if problem == "" {
		if err := d.submitNextOrder(ctx, p); err != nil {
			if known, ok := errors.AsType[*client.Error](err); ok {
				err = errors.New(known.Message)
			}
			problem = strings.ToValidUTF8(fmt.Sprintf("%.500s", err), "?")
			a.next = time.Now().Add(min(time.Second/2+time.Since(a.first)/4, time.Minute)) // each attempt puts reports into the log
		}
	}
	if problem != p.Problem && (problem == "" || time.Since(a.first) > proposalPatience) {
		_, _ = d.replica.Propose(ctx, &fsm.NoteProposal{ID: p.ID, Problem: problem}) // the next attempt repeats it
	}
	return a
}

// awaitedUnit says which new crypto unit is not ready for an order yet, or returns "".
func (d proposalDriver) awaitedUnit(o *order.Order) (problem string) {
	d.replica.holds(func(v *fsm.View) bool {
		for _, named := range o.Subject.Units {
			if u, known := v.Unit(named.Number); o.Kind == order.Enroll && (!known || !u.UnenrolledBy.IsZero()) {
				problem = fmt.Sprintf("the new node %d %s (its log says how far it has got)", named.Number, proposal.NotJoined)
			}
		}
		return true
	})
	return problem
}

func (d proposalDriver) submitNextOrder(ctx context.Context, p fsm.ProposalState) error {
	step := p.Content.Orders[p.Done]
	call := d.beginOwnCall("proposal.submit-order", "proposal "+proposal.Short(p.ID))
	call.Detail = fmt.Sprintf("order %d (%v) %v", step.Number, step.Kind, step.Signed.Digest())
	if err := call.Start(); err != nil {
		return err
	}
	err := failpoint.Step("proposal-order", func() error { return d.administration.SubmitOrder(ctx, p.NextOrder()) })
	outcome := audit.Done
	if err != nil {
		outcome = audit.Failed
	}
	_ = call.End(outcome, "") // the audit log reports its own failure
	return err
}
