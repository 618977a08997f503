package ceremony

import (
	"bytes"
	"context"
	"errors"
	"maps"
	"slices"

	"tumbler/cli/command"
	"tumbler/cli/tke/signrequest"
	"tumbler/cli/workstation"
	"tumbler/cryptounit/order"
	"tumbler/internal/format/proposal"
)

// knowledge is what a workstation knows about a cluster.
type knowledge struct {
	workstation.Quorum
	units   map[uint32]order.Identity
	learned []*order.Order
}

// after returns what follows from signed orders (DER). An order counts only if it is for this
// cluster, is news, and has the signatures of a quorum that the workstation knows.
func (k knowledge) after(cluster workstation.Incarnation, orders [][]byte) knowledge {
	k.units = maps.Clone(k.units)
	for _, der := range orders {
		signed, err := order.DecodeSignedOrder(der)
		list, listErr := order.DecodeAdministrators(k.Administrators)
		if err != nil || listErr != nil {
			continue
		}
		o, err := signed.Verify(list)
		if err == nil && o.Instance == cluster.Instance && o.Incarnation == cluster.Number && o.Number >= k.NextOrder && o.Number > k.AdministratorsOrder {
			k.apply(o, signed.Digest().String() == k.Signed)
		}
	}
	return k
}

func (k *knowledge) apply(o *order.Order, isOwn bool) {
	isKnown := func(u order.UnitRef) bool { return k.units[u.Number] == u.Identity }
	// Without NextOrder, an order is news only if it was signed here last, or removes a known unit.
	isNews := isOwn || k.NextOrder > 0 || o.Kind == order.Unenroll && slices.ContainsFunc(o.Subject.Units, isKnown)
	if o.Kind == order.ChangeAdministrators {
		k.Administrators, k.AdministratorsOrder, k.learned = o.Subject.Administrators, o.Number, append(k.learned, o)
	} else if o.Kind != order.Enroll && o.Kind != order.Unenroll {
		return
	}
	if !isNews {
		return
	}
	// Only enrolled units are added, since the signers have compared only their fingerprints. If a
	// known unit has the same number, the workstation forgets that unit, and later asks the user.
	added := Identities(o.Subject.Units)
	maps.DeleteFunc(added, func(n uint32, _ order.Identity) bool { return !k.units[n].IsZero() })
	left := Identities(proposal.UnitsAfter(o))
	maps.DeleteFunc(k.units, func(n uint32, identity order.Identity) bool { return left[n] != identity })
	if k.NextOrder = o.Number + 1; o.Kind == order.Enroll {
		maps.Copy(k.units, added)
	}
}

func (c *Ceremony) readKnowledge() (k knowledge, err error) {
	if k.units, err = c.Dir.Identities(IncarnationOf(c.Cluster)); err == nil {
		k.Quorum, err = c.Dir.Quorum(IncarnationOf(c.Cluster))
	}
	return k, err
}

// learn updates the crypto units and administrators that the workstation knows, from orders that a
// quorum has signed. It takes nothing on a node's word: what stays different fails a later check.
func (c *Ceremony) learn(ctx context.Context) error {
	if !c.Cluster.TakesProposals {
		return nil
	}
	if err := c.learnTakeovers(ctx); err != nil {
		return err
	}
	k, err := c.readKnowledge()
	if err != nil || len(k.units) == 0 {
		return err
	}
	cluster, isFirst := IncarnationOf(c.Cluster), len(k.Administrators) == 0
	if isFirst {
		if k.Administrators = c.storedAdministrators(cluster); cluster.Number == 1 { // a restore uses numbers again
			k.AdministratorsOrder = c.Dir.LastChangeOfAdministrators(cluster.Instance)
		}
	}
	hasList := func(k knowledge) bool { return bytes.Equal(k.Administrators, c.Cluster.Administrators) }
	now := k
	if shown, _ := InstanceUnits(c.Cluster); k.Asked != c.Cluster.NextNumber || !hasList(k) || !maps.Equal(k.units, Identities(shown)) {
		changes, err := c.Admin.SignedChanges(ctx)
		if err != nil {
			return err
		}
		if now = k.after(cluster, changes.Orders); isFirst && !hasList(now) {
			// Reports can be old, so they replace a stored list only if a restore may have changed
			// it.
			if len(k.Administrators) > 0 && cluster.Number == 1 || !c.isReportedByMost(ctx, k.units) {
				return nil
			}
			k.Administrators = c.Cluster.Administrators
			now = k.after(cluster, changes.Orders)
		}
	}
	now.Asked = c.Cluster.NextNumber
	return c.saveLearned(cluster, now, k.units)
}

// learnFrom is learn for orders (DER) that this command has seen accepted. From then on no node can
// keep them from the workstation.
func (c *Ceremony) learnFrom(orders ...[]byte) error {
	if c.Dir == nil || !c.Cluster.TakesProposals {
		return nil
	}
	k, err := c.readKnowledge()
	if err != nil {
		return err
	}
	return c.saveLearned(IncarnationOf(c.Cluster), k.after(IncarnationOf(c.Cluster), orders), k.units)
}

// noteEnroll remembers the order of a request that adds crypto units.
func (c *Ceremony) noteEnroll(r *signrequest.SigningRequest) {
	for _, step := range r.Steps() {
		if q, err := c.Dir.Quorum(r.Incarnation()); err == nil && step.Kind == order.Enroll {
			q.Signed = step.Signed.Digest().String()
			_ = c.Dir.SaveQuorum(r.Incarnation(), q) // then the next command asks for the fingerprints again
		}
	}
}

// storedAdministrators returns the list (DER) with which this workstation checks receipts, or nil.
func (c *Ceremony) storedAdministrators(cluster workstation.Incarnation) (der []byte) {
	if list, err := workstation.ReadAdministrators(c.Dir.AdministratorsFile(cluster.Instance)); err == nil {
		der, _ = list.Encode() // it was decoded just now
	}
	return der
}

// isReportedByMost reports whether more than half of these crypto units sign that they have the
// administrators that the cluster shows.
func (c *Ceremony) isReportedByMost(ctx context.Context, known map[uint32]order.Identity) bool {
	var refs []order.UnitRef
	for number, identity := range known {
		refs = append(refs, order.UnitRef{Number: number, Identity: identity})
	}
	units, _ := c.ReadUnits(ctx, refs) // after an error none counts
	units = slices.DeleteFunc(units, func(u Unit) bool {
		return u.Err != nil || !bytes.Equal(u.Report.Administrators, c.Cluster.Administrators)
	})
	return 2*len(units) > len(known)
}

func (c *Ceremony) saveLearned(cluster workstation.Incarnation, k knowledge, before map[uint32]order.Identity) error {
	for _, o := range k.learned {
		if o.Kind == order.ChangeAdministrators {
			if err := c.saveAdministrators(o); err != nil {
				return err
			}
		}
	}
	if c.trusted = k.Administrators; maps.Equal(before, k.units) {
		if err := c.Dir.SaveQuorum(cluster, k.Quorum); len(k.learned) > 0 { // otherwise the directory may be read-only
			return err
		}
		return nil
	}
	for _, n := range slices.Sorted(maps.Keys(k.units)) {
		if before[n] != k.units[n] {
			command.PrintLine(c.HumanOutput(), "This workstation now knows crypto unit %d, which a quorum has added.", n)
		}
	}
	if err := c.Dir.SetIdentities(cluster, k.units); err != nil {
		return err
	}
	return c.Dir.SaveQuorum(cluster, k.Quorum)
}

// saveAdministrators stores the administrators of an order, for the check of receipts.
func (c *Ceremony) saveAdministrators(o *order.Order) error {
	list, err := order.DecodeAdministrators(o.Subject.Administrators)
	if err != nil {
		return err
	}
	cluster := workstation.Incarnation{Instance: o.Instance, Number: o.Incarnation}
	practice, err := c.Dir.IsPractice(cluster)
	if err != nil || practice || bytes.Equal(c.storedAdministrators(cluster), o.Subject.Administrators) { // the stored list is for the cluster in use
		return err
	}
	return c.Dir.ReplaceAdministrators(o.Instance, list, o.Number) // receipts of earlier orders need the previous list
}

// CheckAdministrators returns an error unless the administrators that the cluster shows follow from
// what the workstation knows. Otherwise a node could invent the people who have signed already.
func (c *Ceremony) CheckAdministrators(ctx context.Context) error {
	if !bytes.Equal(c.trusted, c.Cluster.Administrators) {
		units, err := InstanceUnits(c.Cluster)
		if err == nil {
			err = c.CheckFingerprints(IncarnationOf(c.Cluster), Identities(units))
		}
		if err == nil {
			err = c.learn(ctx)
		}
		if err != nil {
			return err
		}
	}
	if !bytes.Equal(c.trusted, c.Cluster.Administrators) {
		return errors.New("neither a signed order nor most crypto units confirm the administrators that the node shows, so nothing was signed: " +
			"use another node (--address), or have the order written to a file (--order)")
	}
	return nil
}
