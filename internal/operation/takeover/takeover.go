// Package takeover turns the nodes of one site into a new cluster, after the other sites were lost.
//
// A workstation gets a [Draft] from each node, and a quorum signs the newest. Every node of the
// site then takes these steps, and continues with them after a crash:
//
//  1. It checks the order, stores a [Plan], and starts again. [Dir.Prepare] moves its log and its
//     store aside, so it is no longer a member of the old cluster.
//  2. It rescues those files, and asks the others how far their states reach. If the order fits the
//     newest state, its crypto unit applies the order.
//  3. When all units have, the node with the newest state restores it, with the keys in the logs of
//     all nodes, and starts again as the first member. The others join.
//  4. It offers a [Notice] to the other old nodes, which stop.
//
// No step erases a file of the old cluster.
package takeover

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"tumbler/api/client"
	"tumbler/cryptounit"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
)

// Decode decodes the order for a takeover. It checks no signature.
func Decode(der []byte) (*order.SignedOrder, *order.Order, error) {
	signed, err := order.DecodeSignedOrder(der)
	if err != nil {
		return nil, nil, err
	}
	o, err := DecodeDraft(&client.TakeoverDraft{Order: signed.Order})
	return signed, o, err
}

// DecodeDraft returns the order in a draft, which may be nil.
func DecodeDraft(draft *client.TakeoverDraft) (*order.Order, error) {
	if draft == nil {
		return nil, errors.New("the node has not described its state")
	}
	o, err := order.DecodeOrder(draft.Order)
	if err == nil && o.Takeover == nil {
		return nil, errors.New("the order is not for a takeover")
	}
	return o, err
}

// Draft returns the takeover by all units of a site that follows from a state. addresses has the
// nodes' ports for other nodes. The workstation must set the expiry.
func Draft(view *fsm.View, site string, addresses map[uint32]string) (*client.TakeoverDraft, error) {
	c := view.Cluster()
	if c.FeatureLevel < fsm.SiteLevel || c.Pattern.IsZero() {
		return nil, fmt.Errorf("a takeover needs a cluster with a master key at feature level %d: see docs/operate/disasters.md", fsm.SiteLevel)
	}
	draft := &client.TakeoverDraft{Administrators: c.Administrators}
	o := order.Order{
		Kind: order.Restore, Cluster: c.ID, Instance: c.Instance, Incarnation: uint64(c.Incarnation),
		Number: c.LastOrder + 1, CurrentPattern: c.Pattern, NotAfter: time.Unix(1, 0), Suite: order.SuiteHPKE,
		Policy: order.Restricted, Commit: order.Automatic, Activate: order.Automatic, RetiredKey: order.Keep,
		Subject:  order.Subject{Incarnation: uint64(c.Incarnation) + 1},
		Takeover: &order.Takeover{Site: site, Index: view.Index()},
	}
	for _, u := range view.Units() {
		if !u.IsEnrolled() {
			continue
		}
		ref := order.UnitRef{Number: u.Number, Role: u.Role, Identity: u.Identity}
		o.Units, o.Takeover.Addresses = append(o.Units, ref), append(o.Takeover.Addresses, addresses[u.Number])
		if u.Site == site {
			o.Subject.Units, draft.APIAddresses = append(o.Subject.Units, ref), append(draft.APIAddresses, u.APIAddress)
		}
	}
	if site == "" || len(o.Subject.Units) == 0 {
		return nil, fmt.Errorf("the cluster has recorded no crypto unit at site %q: see docs/operate/disasters.md", site)
	}
	list, listErr := order.DecodeAdministrators(c.Administrators)
	changes, err := view.OrdersOfKinds(order.ChangeAdministrators, order.DestroyRetiredKey)
	if err := errors.Join(listErr, err); err != nil {
		return nil, err
	}
	for _, record := range changes[max(0, len(changes)-order.MaxMissed):] {
		o.Takeover.Missed = append(o.Takeover.Missed, record.Order)
	}
	if o.Administrators, err = list.Digest(); err != nil {
		return nil, err
	}
	draft.Order, err = o.Encode()
	return draft, err
}

// Addresses returns the addresses in the order for a takeover, by the numbers of the nodes.
func Addresses(o *order.Order) map[uint32]string {
	all := map[uint32]string{}
	for i, u := range o.Units {
		all[u.Number] = o.Takeover.Addresses[i]
	}
	return all
}

// ErrOutdated means that administrators must sign another order.
var ErrOutdated = errors.New("the order does not fit the newest state at the site: run `tumbler cluster takeover` again")

// CheckFits returns ErrOutdated unless an order can be applied to the state that a draft describes.
// That state may be newer than the order says, since a rescue can find more committed entries.
func CheckFits(o, draft *order.Order) error {
	if o.Cluster != draft.Cluster || o.Incarnation != draft.Incarnation || o.Number < draft.Number ||
		o.Takeover.Index > draft.Takeover.Index || o.CurrentPattern != draft.CurrentPattern ||
		o.Administrators != draft.Administrators || !slices.Equal(o.Units, draft.Units) {
		return ErrOutdated
	}
	return nil
}

// Notice proves that a takeover has happened. The order alone does not: it may have been abandoned.
type Notice struct {
	Order   []byte   `json:"order"`   // order.SignedOrder, DER
	Reports [][]byte `json:"reports"` // one of each unit that has taken over, in the order of their numbers
}

// Verify returns the order if a quorum has signed it, and all its units have applied it.
func (n Notice) Verify(list *order.Administrators) (*order.Order, error) {
	signed, o, err := Decode(n.Order)
	if err != nil {
		return nil, err
	}
	if _, err := signed.Verify(list); err != nil {
		return nil, err
	}
	for i, u := range o.Subject.Units {
		if i >= len(n.Reports) || !hasApplied(o, u, n.Reports[i]) {
			return nil, fmt.Errorf("crypto unit %d has not signed that it has taken over", u.Number)
		}
	}
	return o, nil
}

func hasApplied(o *order.Order, u order.UnitRef, report []byte) bool {
	s, err := order.VerifyReport(report, u.Number, u.Identity)
	return err == nil && s.Cluster == o.Cluster && s.Incarnation == o.Subject.Incarnation && s.Report.LastOrder == o.Number
}

// Ends reports whether a takeover ends the cluster of a unit. fellows are the units in its node's
// state. Two restores of one backup can have the same incarnation, but never the same identities.
func Ends(o *order.Order, unit cryptounit.Status, fellows []fsm.Unit) bool {
	isKnown := func(named order.UnitRef) bool {
		return named.Identity == unit.Identity || slices.ContainsFunc(fellows, func(u fsm.Unit) bool { return u.Identity == named.Identity })
	}
	return o.Cluster == unit.Cluster && o.Incarnation <= unit.Incarnation && unit.Incarnation < o.Subject.Incarnation &&
		slices.ContainsFunc(o.Units, isKnown)
}
