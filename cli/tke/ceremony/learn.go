package ceremony

import (
	"bytes"
	"context"
	"errors"
	"maps"
	"slices"

	"tumbler/cli/command"
	"tumbler/cli/workstation"
	"tumbler/cryptounit/order"
	"tumbler/internal/proposal"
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
	last := uint64(0)
	for _, der := range orders {
		signed, err := order.DecodeSignedOrder(der)
		list, listErr := order.DecodeAdministrators(k.Administrators)
		if err != nil || listErr != nil {
			continue
		}
		o, err := signed.Verify(list)
		if err != nil || o.IsDerived() || o.Instance != cluster.Instance || o.Incarnation != cluster.Number || o.Number < max(k.NextOrder, last+1) {
			continue
		}
		isKnown := func(u order.UnitRef) bool { return k.units[u.Number] == u.Identity }
		switch {
		case o.Kind == order.ChangeAdministrators:
			k.Administrators = o.Subject.Administrators
		// Without NextOrder, only the removal of a known unit proves that an order is news.
		case o.Kind == order.Unenroll && (k.NextOrder > 0 || slices.ContainsFunc(o.Subject.Units, isKnown)), o.Kind == order.Enroll && k.NextOrder > 0:
			k.units, k.NextOrder = Identities(proposal.UnitsAfter(o)), o.Number
		default:
			continue
		}
		if last, k.learned = o.Number, append(k.learned, o); k.NextOrder > 0 {
			k.NextOrder = o.Number + 1
		}
	}
	return k
}

// learn updates the crypto units and administrators that the workstation knows, from orders that a
// quorum has signed. It takes nothing on a node's word: what stays different fails a later check.
func (c *Ceremony) learn(ctx context.Context) error {
	cluster := IncarnationOf(c.Cluster)
	known, err := c.Dir.Identities(cluster)
	shown, wrong := InstanceUnits(c.Cluster)
	if err != nil || wrong != nil || len(known) == 0 || !c.Cluster.TakesProposals {
		return nil //nolint:nilerr // the check of the identities reports both
	}
	k := knowledge{units: known}
	if k.Quorum, err = c.Dir.Quorum(cluster); err != nil {
		return err
	}
	isFirst := len(k.Administrators) == 0
	if isFirst {
		k.Administrators = c.storedAdministrators(cluster)
	}
	hasList := func(k knowledge) bool { return bytes.Equal(k.Administrators, c.Cluster.Administrators) }
	now := k
	if !hasList(k) || !maps.Equal(known, Identities(shown)) {
		changes, err := c.Admin.SignedChanges(ctx)
		if err != nil {
			return err
		}
		if now = k.after(cluster, changes.Orders); isFirst && !hasList(now) {
			if !c.isReportedByMost(ctx, known) {
				return nil
			}
			k.Administrators = c.Cluster.Administrators
			now = k.after(cluster, changes.Orders)
		}
	}
	if err := c.saveLearned(cluster, now, known); err != nil {
		return err
	}
	if hasList(now) && maps.Equal(now.units, Identities(shown)) {
		now.NextOrder = max(now.NextOrder, c.Cluster.NextNumber) // too high a number only makes the workstation learn less
	}
	if err := c.Dir.SaveQuorum(cluster, now.Quorum); err != nil && len(now.learned) > 0 { // otherwise the directory may be read-only
		return err
	}
	c.knowsAdministrators = hasList(now)
	return nil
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
	if maps.Equal(before, k.units) {
		return nil
	}
	for _, n := range slices.Sorted(maps.Keys(k.units)) {
		if before[n] != k.units[n] {
			command.PrintLine(c.HumanOutput(), "This workstation now knows crypto unit %d, which a quorum has added.", n)
		}
	}
	return c.Dir.SetIdentities(cluster, k.units)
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
	if !c.knowsAdministrators {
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
	if !c.knowsAdministrators {
		return errors.New("neither a signed order nor most crypto units confirm the administrators that the node shows, so nothing was signed: " +
			"use another node (--address), or have the order written to a file (--order)")
	}
	return nil
}
