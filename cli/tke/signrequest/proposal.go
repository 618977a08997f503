package signrequest

import (
	"bytes"
	"encoding/asn1"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cryptounit/order"
	"tumbler/internal/format/proposal"
)

// Step is one of several consecutive orders.
type Step = proposal.Step

const (
	ordersMagic  = "tumbler/v1/orders"
	ordersFormat = 1
)

type wireOrdersFile struct {
	Magic          string `asn1:"utf8"`
	Format         int
	Administrators []byte
	Orders         [][]byte // SignedOrder
}

// ForOrders returns the request to sign consecutive orders together. The later orders need only
// their own choices and subjects: see proposal.Chain.
func ForOrders(orders []order.Order, list *order.Administrators) (_ *SigningRequest, err error) {
	if orders[0].Administrators, err = list.Digest(); err != nil {
		return nil, err
	}
	steps, err := proposal.Chain(orders)
	if err != nil {
		return nil, err
	}
	return forSteps(steps, list), nil
}

func forSteps(steps []Step, list *order.Administrators) *SigningRequest {
	return &SigningRequest{Administrators: list, SignedOrder: steps[0].Signed, Order: steps[0].Order, Instance: steps[0].Instance, Later: steps[1:]}
}

// Steps returns all orders that are to be signed.
func (r *SigningRequest) Steps() []Step {
	if !r.IsOrder() {
		return nil
	}
	return append([]Step{{Order: r.Order, Signed: r.SignedOrder}}, r.Later...)
}

func (r *SigningRequest) messages() (all [][]byte, err error) {
	add := func(der []byte, failed error) { all, err = append(all, der), errors.Join(err, failed) }
	for _, s := range r.Steps() {
		add(s.Signed.Encode())
	}
	for _, a := range r.Approvals {
		add(a.Signed.Encode())
	}
	if r.Revocation != nil {
		add(r.SignedRevocation.Encode())
	}
	return all, err
}

// Proposal returns the request as the cluster keeps it.
func (r *SigningRequest) Proposal() (*proposal.Proposal, error) {
	messages, err := r.messages()
	if err != nil {
		return nil, err
	}
	return proposal.Decode(messages)
}

// ForProposal returns the request to sign a proposal. It has passed the same checks as a file.
func ForProposal(p *proposal.Proposal, cluster client.OrderContext) (_ *SigningRequest, err error) {
	r := &SigningRequest{}
	r.Instance, err = order.ParseID(cluster.Instance)
	if err := errors.Join(err, r.decodeAdministrators(cluster.Administrators)); err != nil {
		return nil, err
	}
	for _, a := range p.Approvals {
		one := UnitApproval{Signed: *a.Signed, Approval: a.Approval}
		if at := slices.IndexFunc(cluster.Units, func(u client.OrderUnit) bool { return bytes.Equal(u.Identity, a.Unit[:]) }); at >= 0 {
			one.Unit = cluster.Units[at].Number
		} else if cluster.Open != nil {
			r.SignedOrder, _ = order.DecodeSignedOrder(cluster.Open.Order) // decode notices if it is missing
		}
		r.Approvals = append(r.Approvals, one)
	}
	if p.Revocation != nil {
		r.Revocation, r.SignedRevocation = p.Revocation.Revocation, p.Revocation.Signed
	} else if len(p.Orders) > 0 {
		r = forSteps(p.Orders, r.Administrators)
	}
	der, err := r.Encode()
	if err != nil {
		return nil, err
	}
	return decode(der)
}

// WithExpiry returns the request without its signatures, and valid until another time.
func (r *SigningRequest) WithExpiry(end time.Time) (_ *SigningRequest, err error) {
	if r.Revocation != nil {
		revocation := *r.Revocation
		revocation.NotAfter = end
		return ForRevocation(revocation, r.Administrators)
	}
	if r.IsOrder() {
		var orders []order.Order
		for _, s := range r.Steps() {
			orders = append(orders, *s.Order)
		}
		orders[0].NotAfter = end
		return ForOrders(orders, r.Administrators)
	}
	out := *r
	out.Approvals = nil
	for _, a := range r.Approvals {
		approval := *a.Approval
		approval.NotAfter = end
		err = errors.Join(err, out.AddApproval(a.Unit, approval))
	}
	return &out, err
}

func (r *SigningRequest) encodeOrders(list []byte) ([]byte, error) {
	messages, err := r.messages()
	if err != nil {
		return nil, err
	}
	return asn1.Marshal(wireOrdersFile{ordersMagic, ordersFormat, list, messages})
}

func decodeOrders(der []byte, w wireOrdersFile) (*SigningRequest, error) {
	r := &SigningRequest{}
	p, err := proposal.Decode(w.Orders)
	if err := errors.Join(err, r.decodeAdministrators(w.Administrators)); err != nil {
		return nil, err
	}
	if len(p.Orders) > 1 {
		r = forSteps(p.Orders, r.Administrators)
		if again, err := r.Encode(); err == nil && bytes.Equal(again, der) {
			return r, p.Verify(r.Administrators)
		}
	}
	return nil, fmt.Errorf("the file is not encoded as this release encodes it (%w)", order.ErrMalformed)
}

// ShowOrders prints the orders of a request. Of the later ones it leaves out what follows from the
// first.
func (r *SigningRequest) ShowOrders(w io.Writer) {
	if len(r.Later) > 0 {
		command.PrintLine(w, "%d ORDERS, WHICH ARE SIGNED TOGETHER AND CARRIED OUT ONE AFTER THE OTHER", len(r.Later)+1)
	}
	for n, s := range r.Steps() {
		if command.PrintLine(w, "ORDER %d: %s", s.Number, describeOrder(s.Order)); n == 0 {
			showOrder(w, s.Order, r.Administrators)
		} else {
			showEffect(w, s.Order, r.Administrators)
		}
	}
}

// EndsStandingOrder reports whether no standing order is in force after the request.
func (r *SigningRequest) EndsStandingOrder() (ends bool) {
	for _, s := range r.Steps() {
		ends = s.Kind != order.Standing && (ends || s.Kind == order.Restore || proposal.EndsStandingOrder(s.Order))
	}
	return ends
}

// AddedUnits returns the identities of the crypto units that the request enrolls, by number.
func (r *SigningRequest) AddedUnits() map[uint32]order.Identity {
	units := map[uint32]order.Identity{}
	for _, u := range (&proposal.Proposal{Orders: r.Steps()}).Changed(order.Enroll) {
		units[u.Number] = u.Identity
	}
	return units
}
