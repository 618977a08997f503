// Package proposal has what administrators sign together while the cluster collects their
// signatures: consecutive orders, the approvals of one step, or a revocation.
//
// A proposal has no authority of its own. Each of its messages has its own signatures, which the
// leader and the crypto units verify as if the message had come in a file.
package proposal

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"tumbler/cryptounit/order"
)

// Limits of a proposal.
const (
	MaxSize = 128 << 10 // bytes of all messages, without their signatures
	// Grace is how much longer than the first order the later ones are valid. So a signature in the
	// last minute leaves time for all steps.
	Grace = 24 * time.Hour
	// MaxLife is how far ahead a message may expire: 30 days, Grace, and an hour for wrong clocks.
	MaxLife = 30*24*time.Hour + Grace + time.Hour
)

// ShortDigits is how many hex digits of an ID people see. A node must not be able to find another
// proposal with the same ones.
const ShortDigits = 20

// NotJoined is in the problem of a proposal that only waits for a new node.
const NotJoined = "has not joined yet"

// Short returns the form of an ID that people see.
func Short(id order.Digest) string { return id.String()[:ShortDigits] }

// Proposal has Orders, Approvals or a Revocation.
type Proposal struct {
	Orders     []Step
	Approvals  []Approval
	Revocation *Revocation

	messages []message
}

// Step is an order with its signatures.
type Step struct {
	*order.Order
	Signed *order.SignedOrder
}

// Approval is an approval with its signatures.
type Approval struct {
	*order.Approval
	Signed *order.SignedApproval
}

// Revocation is a revocation with its signatures.
type Revocation struct {
	*order.Revocation
	Signed *order.SignedRevocation
}

// message is what the three kinds have in common.
type message struct {
	signed interface {
		Encode() ([]byte, error)
		Signers(*order.Administrators) ([]order.Administrator, error)
	}
	document   []byte
	signatures *[]order.Signature
	notAfter   time.Time
}

// Decode decodes signed messages (DER), and checks that they belong together. It does not verify
// their signatures. Its errors wrap order.ErrMalformed.
func Decode(messages [][]byte) (*Proposal, error) {
	p := &Proposal{}
	if len(messages) == 0 || len(messages) > order.MaxUnits {
		return nil, fmt.Errorf("%w: a proposal has 1 to %d messages", order.ErrMalformed, order.MaxUnits)
	}
	for n, der := range messages {
		if err := p.add(der); err != nil {
			return nil, fmt.Errorf("%w: message %d of the proposal is no order, approval or revocation", order.ErrMalformed, n+1)
		}
	}
	if err := p.check(); err != nil {
		return nil, fmt.Errorf("%w: the proposal %w", order.ErrMalformed, err)
	}
	return p, nil
}

func (p *Proposal) add(der []byte) error {
	if s, err := order.DecodeSignedOrder(der); err == nil {
		o, _ := s.Decode() // DecodeSignedOrder has checked it
		p.Orders, p.messages = append(p.Orders, Step{o, s}), append(p.messages, message{s, s.Order, &s.Signatures, o.NotAfter})
		return nil
	}
	if s, err := order.DecodeSignedRevocation(der); err == nil && len(s.Chain)+len(s.KeySignature) == 0 {
		r, _ := s.Decode() // likewise
		p.Revocation, p.messages = &Revocation{r, s}, append(p.messages, message{s, s.Revocation, &s.Signatures, r.NotAfter})
		return nil
	}
	s, err := order.DecodeSignedApproval(der)
	if err != nil {
		return err
	}
	a, err := order.DecodeApproval(s.Approval)
	if err == nil {
		p.Approvals, p.messages = append(p.Approvals, Approval{a, s}), append(p.messages, message{s, s.Approval, &s.Signatures, a.NotAfter})
	}
	return err
}

func (p *Proposal) check() error {
	size, signers := 0, p.messages[0].signers()
	for _, m := range p.messages {
		if size += len(m.document); m.notAfter.IsZero() {
			return errors.New("has a message that never expires")
		}
		if !slices.Equal(m.signers(), signers) || len(*m.signatures) != len(signers) {
			return errors.New("must have one signature of each signer on each message")
		}
	}
	switch {
	case size > MaxSize:
		return fmt.Errorf("has %d bytes, and at most %d are allowed: use a file (--order)", size, MaxSize)
	case len(p.messages) != max(len(p.Orders), len(p.Approvals), 1):
		return errors.New("has messages of different kinds")
	case slices.ContainsFunc(p.Approvals, func(a Approval) bool { return a.Step != p.Approvals[0].Step }):
		return errors.New("approves different steps")
	}
	return checkChain(p.Orders)
}

// signers returns each signer once, in the order of the signatures.
func (m message) signers() (all []order.SKI) {
	for _, s := range *m.signatures {
		if !slices.Contains(all, s.Signer) {
			all = append(all, s.Signer)
		}
	}
	return all
}

// Encode returns the signed messages.
func (p *Proposal) Encode() (messages [][]byte, err error) {
	messages = make([][]byte, len(p.messages))
	for n, m := range p.messages {
		if messages[n], err = m.signed.Encode(); err != nil {
			return nil, err
		}
	}
	return messages, nil
}

// ID returns the hash of all that is signed. Signatures do not change it.
func (p *Proposal) ID() order.Digest {
	all := []byte("tumbler/v1/proposal\x00")
	for _, m := range p.messages {
		all = append(all, m.document...) // DER begins with its length
	}
	return sha256.Sum256(all)
}

// Expires returns until when the message after the first done ones can be submitted.
func (p *Proposal) Expires(done int) time.Time {
	return p.messages[min(done, len(p.messages)-1)].notAfter
}

// CheckLife returns an error if signatures would stay valid for longer than MaxLife.
func (p *Proposal) CheckLife(now time.Time) error {
	for _, m := range p.messages {
		if m.notAfter.Sub(now) > MaxLife {
			return fmt.Errorf("the proposal is valid until %s, and the limit is 30 days", m.notAfter.Format(time.DateOnly))
		}
	}
	return nil
}

// Signers returns who has signed, without verifying that.
func (p *Proposal) Signers() []order.SKI { return p.messages[0].signers() }

// Needed returns how many administrators of a list must sign.
func (p *Proposal) Needed(list *order.Administrators) int {
	switch {
	case len(p.Approvals) > 0:
		return int(p.Approvals[0].Threshold(list))
	case len(p.Orders) > 0:
		needed, _ := p.Orders[0].Threshold(list) // Decode has checked the order
		return int(needed)
	}
	return int(list.SignatureThreshold)
}

// Verify returns an error unless the proposal is for these administrators, and every signature is
// a valid one of theirs. It needs no quorum.
func (p *Proposal) Verify(list *order.Administrators) error {
	digest, err := list.Digest()
	if err != nil || len(p.Orders) > 0 && p.Orders[0].Administrators != digest || p.Revocation != nil && p.Revocation.Administrators != digest {
		return order.ErrAdministratorsMismatch
	}
	for _, m := range p.messages {
		if _, err := m.signed.Signers(list); err != nil {
			return err
		}
	}
	return nil
}

// Merge adds the signatures of further signers from a proposal with the same ID.
func (p *Proposal) Merge(other *Proposal) {
	signers := p.Signers()
	for n, m := range p.messages {
		for _, s := range *other.messages[n].signatures {
			if !slices.Contains(signers, s.Signer) {
				*m.signatures = append(*m.signatures, s)
			}
		}
	}
}

// Summary says in a few words what the proposal does. It has no text that somebody has chosen.
func (p *Proposal) Summary() string {
	if p.Revocation != nil {
		return "revoke a certificate"
	}
	if len(p.Approvals) > 0 {
		return "approve the step " + p.Approvals[0].Step.String()
	}
	added, removed := numbers(p.Changed(order.Enroll)), numbers(p.Changed(order.Unenroll))
	switch {
	case added != "" && added == removed:
		return "replace node " + removed
	case added != "" && removed != "":
		return "replace node " + removed + " by node " + added
	case added != "":
		return "add node " + added
	case removed != "":
		return "remove node " + removed
	}
	return DescribeKind(p.Orders[0].Kind)
}

// Changed returns the crypto units that the orders of a kind are about.
func (p *Proposal) Changed(kind order.Kind) (units []order.UnitRef) {
	for _, o := range p.Orders {
		if o.Kind == kind {
			units = append(units, o.Subject.Units...)
		}
	}
	return units
}

// ContinuesStandingOrder reports whether the last order takes the place of the standing order that
// the earlier ones end.
func (p *Proposal) ContinuesStandingOrder() bool {
	return len(p.Orders) > 0 && !p.Orders[len(p.Orders)-1].Since.IsZero()
}

func numbers(units []order.UnitRef) string {
	var all []string
	for _, u := range units {
		all = append(all, fmt.Sprint(u.Number))
	}
	return strings.Join(all, ", ")
}
