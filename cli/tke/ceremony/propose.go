package ceremony

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/signing"
	"tumbler/cli/tke/signrequest"
	"tumbler/cryptounit/order"
	"tumbler/failpoint"
	"tumbler/internal/format/proposal"
	"tumbler/internal/retry"
)

// LacksQuorum reports whether err says that this workstation has too few signature keys, and the
// cluster can collect the other signatures.
func (c *Ceremony) LacksQuorum(err error) bool {
	return c.Cluster.TakesProposals && isTooFew(err)
}

func isTooFew(err error) bool {
	known, ok := errors.AsType[*client.Error](err)
	return ok && known.ReturnCode == command.ReturnTooFewSignatures
}

// signAndPropose signs a request with the keys that are here, and asks the cluster for the other
// signatures. The command then ends with command.ExitDegraded, so that a script does not go on.
func (c *Ceremony) signAndPropose(ctx context.Context, r *signrequest.SigningRequest) error {
	p, isKnown := c.findEqual(r)
	if isKnown && !c.Has(flagProposalLife) {
		c.Infof("This is proposed already: nothing was signed.")
	} else {
		end, err := c.endOfOrderFile()
		if err == nil {
			r, err = r.WithExpiry(end)
		}
		if err == nil && c.HasSignatureKeys() {
			_, err = c.SignMissing(r)
		}
		if err == nil {
			p, err = c.Propose(ctx, r)
		}
		if err != nil {
			return err
		}
	}
	c.isProposed = true
	return c.PrintResult(p, func(w io.Writer) {
		ShowMissing(w, p)
		command.PrintLine(w, "For workstations without a network, repeat this command with --%s FILE.", FlagOrder)
	})
}

// ShowMissing says who must still sign a proposal, and how.
func ShowMissing(w io.Writer, p client.Proposal) {
	command.PrintLine(w, "WAITING FOR SIGNATURES")
	command.PrintWrapped(w, "", command.Sprintf("Proposal %s (%s) %s, until %s. The last signature starts it. On their own workstations they run:",
		p.ID, p.Summary, p.Progress, command.FormatTime(p.Expires)))
	command.PrintLine(w, "    tumbler tke order sign %s", p.ID)
}

// findEqual returns the open proposal that differs from a request only in its expiry.
func (c *Ceremony) findEqual(r *signrequest.SigningRequest) (client.Proposal, bool) {
	for _, p := range c.Cluster.Proposals {
		like, err := r.WithExpiry(p.Expires)
		if err != nil {
			continue
		}
		if same, err := like.Proposal(); err == nil && proposal.Short(same.ID()) == p.ID {
			return p, true
		}
	}
	return client.Proposal{}, false
}

// Propose gives the cluster a request with the signatures that it has. If those are enough, the
// leader submits its orders: see FollowProposal.
func (c *Ceremony) Propose(ctx context.Context, r *signrequest.SigningRequest) (client.Proposal, error) {
	content, err := r.Proposal()
	if err != nil {
		return client.Proposal{}, err
	}
	messages, err := content.Encode()
	if err != nil {
		return client.Proposal{}, err
	}
	c.noteEnroll(r)
	c.Submitted, c.proposed = true, messages
	p, err := c.Admin.Propose(ctx, messages)
	p.ID, p.Summary, p.Messages = proposal.Short(content.ID()), content.Summary(), nil // people pass the ID on, so no node may choose it
	return p, err
}

// ReadProposal returns the proposal with this ID, as the node describes it and as a request. The
// request has exactly what the ID stands for.
func (c *Ceremony) ReadProposal(ctx context.Context, id string) (p client.Proposal, _ *signrequest.SigningRequest, err error) {
	if p, err = c.Admin.Proposal(ctx, id); err != nil {
		return p, nil, err
	}
	content, err := proposal.Decode(p.Messages)
	switch {
	case err != nil:
	case proposal.Short(content.ID()) != id:
		err = errors.New("the node has sent another one")
	default:
		err = content.CheckLife(failpoint.Now())
	}
	var r *signrequest.SigningRequest
	if err == nil && p.IsOpen() {
		r, err = signrequest.ForProposal(content, c.Cluster)
	}
	if err != nil {
		return p, nil, fmt.Errorf("proposal %s: %w. Nothing was signed: ask another node (--address)", id, err)
	}
	p.ID, p.Summary, p.Messages = id, content.Summary(), nil
	return p, r, nil
}

// FollowProposal shows how the leader submits the orders of a signed proposal, until it is done.
// Then it reads Cluster again.
func (c *Ceremony) FollowProposal(ctx context.Context, p client.Proposal) (client.Proposal, error) {
	progress, answered := c.NewProgress(), time.Now()
	defer progress.Stop()
	for p.State == client.ProposalSigned {
		switch {
		case p.Problem == "":
			progress.ShowState("The proposal " + p.Progress)
		case p.Accepted > 0 && strings.Contains(p.Problem, proposal.NotJoined): // a new node can need long for a large key store
			progress.ShowState("Waiting: " + p.Problem)
		default:
			return p, fmt.Errorf("%w: proposal %s has all its signatures, but cannot continue: %s. The leader keeps trying until %s; to stop that, run `tumbler tke order withdraw %[2]s`",
				command.ErrIncomplete, p.ID, p.Problem, command.FormatTime(p.Expires))
		}
		retry.Sleep(ctx, unitPollInterval)
		switch now, err := c.Admin.Proposal(ctx, p.ID); {
		case ctx.Err() != nil:
			return p, fmt.Errorf("%w: the cluster continues on its own, and `tumbler tke order list` shows its progress", command.ErrInterrupted)
		case err == nil:
			now.ID, now.Summary, now.Messages = p.ID, p.Summary, nil
			p, answered = now, time.Now()
		case !isTemporary(err) || time.Since(answered) > unitTimeout:
			return p, fmt.Errorf("proposal %s is signed, and the cluster continues on its own (`tumbler tke order list`), but: %w", p.ID, err)
		}
	}
	if progress.Stop(); p.State != client.ProposalDone {
		return p, EndedError(p)
	}
	if err := c.learnFrom(c.proposed...); err != nil {
		return p, err
	}
	return p, poll(ctx, unitTimeout, func() (string, error) { return "", c.Open(ctx) })
}

// EndedError returns the error for a proposal that has ended before it was done.
func EndedError(p client.Proposal) error {
	return fmt.Errorf("proposal %s (%s) %s: to continue, run the command that made it again", p.ID, p.Summary, p.Progress)
}

// FinishProposal follows a signed proposal, unless the command has --detach, and prints the result.
func (c *Ceremony) FinishProposal(ctx context.Context, p client.Proposal) (err error) {
	if !c.Bool(flagDetach) {
		if p, err = c.FollowProposal(ctx, p); err != nil {
			return err
		}
		_ = poll(ctx, lateUnitTimeout, func() (string, error) { // so that the status shows the result. It says why if a node stays behind
			status, err := c.Admin.Status(ctx)
			if slices.ContainsFunc(status.Members, func(m client.Member) bool { return !m.Ready && slices.Contains(p.Adds, m.Number) }) {
				return "a new node is not ready", nil
			}
			return "", err
		})
	}
	return c.PrintResult(p, func(w io.Writer) {
		command.PrintLine(w, "OK\nProposal %s (%s) %s.", p.ID, p.Summary, p.Progress)
		if s := c.Cluster.StandingOrder; s != nil && !p.IsOpen() {
			command.PrintLine(w, "Standing order: %s.", s.Summary)
		}
	})
}

// SignAndCarryOut has consecutive orders signed together, here or on other workstations, and prints
// the result. The first order must be complete except for its administrators.
func (c *Ceremony) SignAndCarryOut(ctx context.Context, orders []order.Order, question string) error {
	list, err := Administrators(c.Cluster)
	if err != nil {
		return err
	}
	if orders[0].NotAfter, err = c.endOfOrderFile(); err != nil {
		return err
	}
	r, err := signrequest.ForOrders(orders, list)
	if err != nil {
		return err
	}
	if err := c.CheckContinuation(r); err != nil {
		return err
	}
	c.WarnAboutRequest(ctx, r)
	r.ShowOrders(c.HumanOutput())
	r.ShowSideEffects(c.HumanOutput())
	if err := c.Confirm("%s", question); err != nil {
		return err
	}
	if isElsewhere, err := c.SignOrPass(ctx, r); isElsewhere || err != nil {
		return err
	}
	p, err := c.Propose(ctx, r)
	if err != nil {
		return err
	}
	return c.FinishProposal(ctx, p)
}

// CheckContinuation returns an error if a request continues another schedule than a quorum has
// signed. Otherwise a node could add rotations of its own choice to a change of nodes.
func (c *Ceremony) CheckContinuation(r *signrequest.SigningRequest) error {
	for _, step := range r.Steps() {
		if step.Since.IsZero() {
			continue
		}
		var old *order.Order
		signed, err := order.DecodeSignedOrder(c.Cluster.SignedStandingOrder)
		if err == nil {
			old, err = signed.Verify(r.Administrators)
		}
		if err != nil || old.Instance != step.Instance || old.Incarnation != step.Incarnation || old.Schedule.String() != step.Schedule.String() || old.Schedule.Keep != step.Schedule.Keep {
			return errors.New("no quorum has signed the standing order that is to continue, so nothing was signed: use another node (--address)")
		}
	}
	return nil
}

// WarnAboutRequest prints the side effects of a request that only the cluster knows.
func (c *Ceremony) WarnAboutRequest(ctx context.Context, r *signrequest.SigningRequest) {
	if len(r.Approvals) > 0 && r.Order != nil {
		c.WarnAboutApproval(ctx, r.Order)
	} else if len(r.Approvals) > 0 && r.Step() == order.StepZeroize {
		var units []uint32
		for _, a := range r.Approvals {
			units = append(units, a.Unit)
		}
		c.WarnAboutKeysIn(ctx, units)
	}
	var source uint32 // its retired keys stay, in the new unit
	for _, step := range r.Steps() {
		switch o := step.Order; {
		case len(o.Retired) > 0:
			source = o.Generator
		case o.Kind == order.Unenroll && len(o.Subject.Units) == 1 && o.Subject.Units[0].Number == source, !o.Since.IsZero():
		case o.Kind == order.Rotate && o.RetiredKey != order.AfterBreakIn:
			WarnAboutPrograms(c.HumanOutput(), c.Cluster, o.Policy, o.RetiredKey)
			fallthrough
		default:
			c.WarnAboutLostKeys(ctx, o)
		}
	}
	c.WarnAboutOtherOrders(r)
}

// WarnAboutOtherOrders names the standing order and the proposals that a request ends.
func (c *Ceremony) WarnAboutOtherOrders(r *signrequest.SigningRequest) {
	if !r.IsOrder() || r.Order.Number < c.Cluster.NextNumber || r.Order.Kind == order.EndStanding {
		return
	}
	if s := c.Cluster.StandingOrder; s != nil && s.InForce && r.EndsStandingOrder() {
		command.PrintWarning(c.HumanOutput(), "This ends standing order %d: the master key no longer rotates automatically.", s.Number)
		command.PrintLine(c.HumanOutput(), "Sign a new one afterwards (`tumbler tke standing-order create`).")
	}
	own, _ := c.findEqual(r)
	for _, p := range c.Cluster.Proposals {
		if p.Orders > 0 && p.ID != own.ID {
			command.PrintWarning(c.HumanOutput(), "If this starts first, proposal %s (%s) must be made again.", p.ID, p.Summary)
		}
	}
}

// CheckNoChangeOfNodes returns an error if an order would end a change of nodes halfway.
func (c *Ceremony) CheckNoChangeOfNodes(o *order.Order) error {
	for _, p := range c.Cluster.Proposals {
		if p.Accepted > 0 && p.Missing == 0 && o.Number >= c.Cluster.NextNumber && o.Kind != order.Cancel && o.Kind != order.EndStanding {
			return fmt.Errorf("proposal %s (%s) %s. Wait for it, or withdraw it (`tumbler tke order withdraw %[1]s`)", p.ID, p.Summary, p.Progress)
		}
	}
	return nil
}

// OpenQuorum prints the administrators, and opens as many of their signature keys as are needed.
func (c *Ceremony) OpenQuorum(list *order.Administrators, needed int) ([]signing.SignatureKey, error) {
	c.showAdministrators(list)
	if c.Cluster.TakesProposals && !c.HasSignatureKeys() {
		return nil, command.ReturnCodeErrorf(command.ReturnTooFewSignatures, 0, "%s has no signature key: use the workstation of an administrator", c.Dir.Path())
	}
	keys, err := c.Session.OpenQuorum(list, needed)
	if known, _ := errors.AsType[*client.Error](err); isTooFew(err) && hasFlag(c.Invocation, FlagOrder) {
		known.Message += ". For signatures on other workstations, write a file with --" + FlagOrder
	}
	return keys, err
}
