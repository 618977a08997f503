package client

import (
	"context"
	"net/url"
	"time"
)

// Values of Proposal.State. The first two are those of an open proposal.
const (
	ProposalSigning   = "signing" // signatures are missing
	ProposalSigned    = "signed"  // the leader submits its orders. Anything else a workstation submits
	ProposalDone      = "done"
	ProposalWithdrawn = "withdrawn"
	ProposalExpired   = "expired"
	ProposalOutdated  = "outdated"  // another order came first
	ProposalCancelled = "cancelled" // one of its orders was cancelled
)

// Proposal is something for which the cluster collects the signatures of administrators. A signer
// relies on nothing but Messages.
type Proposal struct {
	ID         string    `json:"id"` // the first 20 hex digits of a hash of Messages without their signatures
	State      string    `json:"state"`
	Summary    string    `json:"summary"`  // what it does, for the user
	Progress   string    `json:"progress"` // how far it has got, for the user
	ProposedBy string    `json:"proposed_by"`
	ProposedAt time.Time `json:"proposed_at"`
	Expires    time.Time `json:"expires"`
	SignedBy   []string  `json:"signed_by"` // names of administrators
	MaySign    []string  `json:"may_sign"`  // names of the others
	Missing    int       `json:"missing"`   // how many of those must sign
	Orders     int       `json:"orders"`
	Accepted   int       `json:"accepted"`           // how many of the orders the cluster has accepted
	Adds       []uint32  `json:"adds,omitempty"`     // numbers of the crypto units that it enrolls
	Problem    string    `json:"problem,omitempty"`  // why the next order cannot be submitted
	Messages   [][]byte  `json:"messages,omitempty"` // signed orders, approvals or a revocation, DER
}

// IsOpen reports whether the proposal has not ended.
func (p Proposal) IsOpen() bool { return p.State == ProposalSigning || p.State == ProposalSigned }

// Proposals lists proposals, the oldest first.
type Proposals struct {
	Proposals []Proposal `json:"proposals"`
}

// Proposals returns the open proposals and the last ones that have ended, without their messages.
func (c *Client) Proposals(ctx context.Context) (Proposals, error) {
	return get[Proposals](ctx, c, "/proposals")
}

// Proposal returns one proposal with its messages.
func (c *Client) Proposal(ctx context.Context, id string) (Proposal, error) {
	return get[Proposal](ctx, c, "/proposals/"+url.PathEscape(id))
}

// ProposeRequest has a proposal with some or all of its signatures.
type ProposeRequest struct {
	Messages [][]byte `json:"messages"` // as in Proposal
}

// Propose adds a proposal, or further signatures to it. It is safe to repeat.
func (c *Client) Propose(ctx context.Context, messages [][]byte) (Proposal, error) {
	return post[Proposal](ctx, c, "/proposals", idempotent, ProposeRequest{messages})
}

// EndProposalRequest says why a proposal ends.
type EndProposalRequest struct {
	Submitted bool `json:"submitted,omitempty"` // the caller has submitted its approvals or its revocation
}

// EndProposal withdraws a proposal, unless it is done. It is safe to repeat.
func (c *Client) EndProposal(ctx context.Context, id string, why EndProposalRequest) (Proposal, error) {
	return post[Proposal](ctx, c, "/proposals/"+url.PathEscape(id)+"/end", idempotent, why)
}

// SignedChanges has the accepted orders that have changed crypto units or administrators.
type SignedChanges struct {
	Orders [][]byte `json:"orders"` // order.SignedOrder, DER, by number
}

// SignedChanges returns the orders from which a workstation learns what a quorum has changed.
func (c *Client) SignedChanges(ctx context.Context) (SignedChanges, error) {
	return get[SignedChanges](ctx, c, "/orders/changes")
}
