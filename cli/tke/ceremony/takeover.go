package ceremony

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"tumbler/cli/command"
	"tumbler/cli/workstation"
	"tumbler/cryptounit/order"
	"tumbler/failpoint"
)

// TakeoverExpiry returns until when a new takeover can be submitted. It uses this workstation's
// clock, because no node knows the cluster's time without a majority.
func (c *Ceremony) TakeoverExpiry() (time.Time, error) {
	if c.Cluster.Now = failpoint.Now(); c.Has(FlagOrder) {
		return c.endOfOrderFile()
	}
	return c.Cluster.Now.Add(orderLifetime).UTC().Truncate(time.Second), nil
}

// checkTakeoverNumber returns an error if the workstation knows another cluster with the
// incarnation that a takeover creates.
func (c *Ceremony) checkTakeoverNumber(o *order.Order) error {
	err := c.Dir.CheckRestored(o)
	if taken, ok := errors.AsType[*workstation.IncarnationTakenError](err); ok {
		return fmt.Errorf("the order creates incarnation %d, and this workstation knows another cluster with that number or a higher one: "+
			"nothing was signed. Run `tumbler cluster takeover` again with --incarnation %d", taken.Restored.Number, taken.Free)
	}
	return err
}

// learnTakeovers follows the signed takeovers from a cluster that the workstation knows to one that
// it does not know yet.
func (c *Ceremony) learnTakeovers(ctx context.Context) error {
	cluster := IncarnationOf(c.Cluster)
	if known, err := c.Dir.Identities(cluster); err != nil || len(known) > 0 || cluster.Number == 1 {
		return err
	}
	changes, err := c.Admin.SignedChanges(ctx)
	for _, der := range changes.Orders {
		if signed, malformed := order.DecodeSignedOrder(der); malformed == nil {
			if o, malformed := signed.Decode(); malformed == nil && o.Takeover != nil && o.Instance == cluster.Instance {
				err = errors.Join(err, c.learnTakeover(signed, o, changes.Orders))
			}
		}
	}
	return err
}

// learnTakeover stores the cluster of a takeover, if the workstation knows its signers and its
// crypto units. orders (DER) has the changes of both.
func (c *Ceremony) learnTakeover(signed *order.SignedOrder, o *order.Order, orders [][]byte) error {
	old := workstation.Incarnation{Instance: o.Instance, Number: o.Incarnation}
	units, unitsErr := c.Dir.Identities(old)
	quorum, quorumErr := c.Dir.Quorum(old)
	practice, err := c.Dir.IsPractice(old)
	if err := errors.Join(unitsErr, quorumErr, err); err != nil || len(units) == 0 {
		return err
	}
	if len(quorum.Administrators) == 0 {
		quorum.Administrators = c.storedAdministrators(old)
	}
	k := knowledge{Quorum: quorum, units: units}.after(old, orders)
	if !k.vouchesFor(signed) {
		return nil
	}
	for _, change := range k.learned {
		if err := c.saveAdministrators(change); err != nil {
			return err
		}
	}
	command.PrintLine(c.HumanOutput(), "This workstation now knows that site %s has taken over, as a quorum has ordered.", o.Takeover.Site)
	return c.Dir.RememberRestored(o, practice)
}

// vouchesFor reports whether the known quorum has signed an order whose subject has only known
// crypto units.
func (k knowledge) vouchesFor(signed *order.SignedOrder) bool {
	list, err := order.DecodeAdministrators(k.Administrators)
	if err != nil {
		return false
	}
	o, err := signed.Verify(list)
	return err == nil && !slices.ContainsFunc(o.Subject.Units, func(u order.UnitRef) bool { return k.units[u.Number] != u.Identity })
}
