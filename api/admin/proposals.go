package admin

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"tumbler/api/client"
	"tumbler/audit"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/internal/format/proposal"
)

func (s *Server) proposals(ctx context.Context, _ request) (out client.Proposals, err error) {
	err = s.viewLinearizable(ctx, func(v *fsm.View) error {
		all, err := s.listProposals(v, true)
		out.Proposals = append([]client.Proposal{}, all...)
		return err
	})
	return out, err
}

func (s *Server) listProposals(v *fsm.View, ended bool) (out []client.Proposal, _ error) {
	all, err := v.Proposals(s.now(), ended)
	for _, p := range all {
		if ended || p.End == 0 {
			out = append(out, proposalOf(p))
		}
	}
	return out, err
}

func (s *Server) proposal(ctx context.Context, r request) (client.Proposal, error) {
	_, out, err := s.findProposal(ctx, r.PathValue("id"))
	return out, err
}

// findProposal returns the proposal with a short ID, with its messages.
func (s *Server) findProposal(ctx context.Context, short string) (id fsm.Digest, out client.Proposal, err error) {
	err = s.viewLinearizable(ctx, func(v *fsm.View) error {
		all, err := v.Proposals(s.now(), true)
		for _, p := range all {
			if proposal.Short(p.ID) == short {
				id, out = p.ID, proposalOf(p)
				out.Messages = p.Messages
				return nil
			}
		}
		if err != nil {
			return err
		}
		return fsm.ErrProposalUnknown
	})
	return id, out, err
}

func (s *Server) propose(ctx context.Context, r request, in client.ProposeRequest) (client.Proposal, error) {
	p, err := proposal.Decode(in.Messages)
	if err != nil {
		return client.Proposal{}, err
	}
	put := &fsm.PutProposal{Messages: in.Messages, By: r.ClientName}
	err = s.viewLinearizable(ctx, func(v *fsm.View) error {
		if put.Administrators, put.At = v.Cluster().Administrators, fsm.TimeOf(s.now()); len(put.Administrators) == 0 {
			return fsm.ErrNoMasterKey
		}
		return nil
	})
	if err == nil {
		err = verifySignatures(func(list *order.Administrators) (bool, error) { return true, p.Verify(list) }, put.Administrators)
	}
	if err == nil {
		_, err = s.backend.Proposer.Propose(ctx, put)
	}
	if err != nil {
		return client.Proposal{}, err
	}
	_, out, err := s.findProposal(ctx, proposal.Short(p.ID()))
	return out, outcomeUnknown(err)
}

func (s *Server) endProposal(ctx context.Context, r request, in client.EndProposalRequest) (client.Proposal, error) {
	id, out, err := s.findProposal(ctx, r.PathValue("id"))
	if err == nil {
		_, err = s.backend.Proposer.Propose(ctx, &fsm.EndProposal{ID: id, At: fsm.TimeOf(s.now()), By: r.ClientName, Submitted: in.Submitted})
	}
	if err != nil {
		return client.Proposal{}, err
	}
	_, out, err = s.findProposal(ctx, out.ID)
	return out, outcomeUnknown(err)
}

// SubmitOrder submits a signed order (DER), with all checks of a client's call.
func (s *Server) SubmitOrder(ctx context.Context, der []byte) error {
	_, err := s.submitOrder(ctx, request{}, client.SubmitOrderRequest{Order: der})
	return s.explain(err)
}

func (s *Server) signedChanges(ctx context.Context, _ request) (client.SignedChanges, error) {
	out := client.SignedChanges{Orders: [][]byte{}}
	err := s.viewLinearizable(ctx, func(v *fsm.View) error {
		records, err := v.OrdersOfKinds(order.Enroll, order.Unenroll, order.ChangeAdministrators, order.Restore)
		for _, r := range records {
			if r.Kind != order.Restore.String() || isTakeover(r.Order) {
				out.Orders = append(out.Orders, r.Order)
			}
		}
		return err
	})
	return out, err
}

// addProposals adds the open proposals to a status, and a warning for each that is stalled.
func (s *Server) addProposals(out *client.Status, v *fsm.View) {
	var err error
	if out.Proposals, err = s.listProposals(v, false); err != nil {
		out.Warnings = append(out.Warnings, "cannot read the proposals: "+err.Error())
	}
	for _, p := range out.Proposals {
		if p.Problem != "" {
			out.Warnings = append(out.Warnings, fmt.Sprintf("proposal %s (%s) is signed, but waits: %s. The leader keeps trying; to stop that, run `tumbler tke order withdraw %[1]s`", p.ID, p.Summary, p.Problem))
		}
	}
}

// replacementWarning returns "" unless an open proposal replaces the node with this number.
func (s *Server) replacementWarning(v *fsm.View, number uint32, members []client.Member) string {
	all, _ := s.listProposals(v, false) // addProposals reports the error
	for _, p := range all {
		if slices.Contains(p.Adds, number) && slices.ContainsFunc(members, isLeader) { // without a leader the old log may be needed
			return fmt.Sprintf("node %d is being replaced: proposal %s %s (`tumbler tke order sign %[2]s`)", number, p.ID, p.Progress)
		}
	}
	return ""
}

func proposalOf(p fsm.ProposalState) client.Proposal {
	out := client.Proposal{ID: proposal.Short(p.ID), Summary: p.Content.Summary(), ProposedBy: p.Created.By, ProposedAt: p.Created.At.Time(),
		Expires: p.Content.Expires(p.Done), SignedBy: []string{}, MaySign: []string{}, Missing: p.Missing, Orders: len(p.Content.Orders), Accepted: p.Done}
	list, _ := order.DecodeAdministrators(p.Administrators) // the view has decoded it before
	for _, a := range list.List {
		if ski, _ := a.SKI(); slices.Contains(p.Content.Signers(), ski) {
			out.SignedBy = append(out.SignedBy, a.Name)
		} else {
			out.MaySign = append(out.MaySign, a.Name)
		}
	}
	if out.Adds = unitNumbers(p.Content.Changed(order.Enroll)); p.NextOrder() != nil {
		out.Problem = p.Problem
	}
	out.State, out.Progress = proposalProgress(p, out.MaySign)
	if p.End > fsm.ProposalDone && p.Done > 0 {
		out.Progress += fmt.Sprintf(", after %d of %d steps", p.Done, out.Orders)
	}
	return out
}

// proposalProgress returns Proposal.State, and words that can follow "the proposal".
func proposalProgress(p fsm.ProposalState, maySign []string) (state, words string) {
	switch p.End {
	case fsm.ProposalDone:
		return client.ProposalDone, "was carried out"
	case fsm.ProposalWithdrawn:
		return client.ProposalWithdrawn, "was withdrawn by " + p.Ended.By
	case fsm.ProposalExpired:
		return client.ProposalExpired, "has expired"
	case fsm.ProposalOutdated:
		return client.ProposalOutdated, "was made invalid by another order"
	case fsm.ProposalCancelled:
		return client.ProposalCancelled, "was cancelled"
	}
	switch step := p.Done; {
	case p.Missing == 1:
		return client.ProposalSigning, "needs the signature of " + strings.Join(maySign, " or ")
	case p.Missing > 1 && p.Missing == len(maySign):
		return client.ProposalSigning, "needs the signatures of " + joinNames(maySign)
	case p.Missing > 1:
		return client.ProposalSigning, fmt.Sprintf("needs the signatures of %d of %s", p.Missing, joinNames(maySign))
	case len(p.Content.Orders) == 0:
		return client.ProposalSigned, "is signed, and `tumbler tke order sign` submits it"
	default:
		if p.IsBusy {
			step--
		}
		return client.ProposalSigned, fmt.Sprintf("is at step %d of %d: %s", step+1, len(p.Content.Orders), proposal.DescribeKind(p.Content.Orders[step].Kind))
	}
}

func proposalNotificationText(v *fsm.View, n fsm.Notification) string {
	state, err := v.Proposal(n.Order, n.At.Time())
	if errors.Is(err, fsm.ErrNotFound) {
		return "Proposal " + proposal.Short(n.Order) + " has ended"
	} else if err != nil {
		return "Cannot read a proposal: " + err.Error()
	}
	p := proposalOf(state)
	text := fmt.Sprintf("Proposal %s of %s (%s) %s", p.ID, p.ProposedBy, p.Summary, p.Progress)
	if p.State == client.ProposalSigning {
		text += ": `tumbler tke order sign " + p.ID + "`"
	}
	return text
}

// proposalDetail is auditDetail for a proposal. The leader's entries only name its orders.
func proposalDetail(entry *audit.Call, messages [][]byte) string {
	p, err := proposal.Decode(messages)
	if err != nil {
		return "a proposal that cannot be decoded"
	}
	what := p.Summary()
	if len(p.Orders) == 1 {
		what = auditDetail(entry, client.SubmitOrderRequest{Order: messages[0]})
	}
	return fmt.Sprintf("proposal %s with %d signatures, %s", proposal.Short(p.ID()), len(p.Signers()), what)
}
