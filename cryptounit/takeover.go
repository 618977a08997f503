package cryptounit

import (
	"cmp"
	"errors"
	"slices"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// TakeOver applies an order with an order.Takeover, which moves the unit into a new incarnation.
// The unit keeps its identity and its audit log. It ends its open order, and makes the master key
// that the order names its current one. A recovery unit keeps every other committed master key as a
// retired one.
func (u *Unit) TakeOver(signed order.SignedOrder) error {
	return u.update(func(c *content) error { return u.takeOver(c, signed) })
}

// CheckTakeOver returns the error that TakeOver would return, and changes nothing.
func (u *Unit) CheckTakeOver(signed order.SignedOrder) error {
	return u.update(func(c *content) error { return cmp.Or(u.takeOver(c, signed), errUnchanged) })
}

func (u *Unit) takeOver(c *content, signed order.SignedOrder) error {
	o, err := signed.Decode()
	if err != nil {
		return err
	}
	if o.Takeover == nil {
		return errorf(ErrOrderForeign, "it is no takeover")
	}
	for _, missed := range o.Takeover.Missed {
		if err := c.applyMissed(missed); err != nil {
			return err
		}
	}
	list, err := c.decodeAdministrators()
	if err != nil {
		return err
	}
	if _, err := signed.Verify(list); err != nil {
		return err
	}
	if err := u.checkTakeover(c, o); err != nil {
		return err
	}
	if c.Registers.NewPattern == o.CurrentPattern && c.status().HasCommitted(o.CurrentPattern) {
		u.takeOverRetiredKeys(c) // the unit may be the target of a recovery
	}
	u.activateCommitted(c, o.CurrentPattern)
	u.retireCommitted(c, c.status().SetAside, c.setAsideKey)
	u.retireCommitted(c, c.Registers.NewPattern, c.newKey)
	c.beginIncarnation(o)
	return nil
}

// checkTakeover returns an error unless a verified takeover is for the unit in its present state.
// The unit may be in a later incarnation than the order, if an earlier takeover was not finished.
func (u *Unit) checkTakeover(c *content, o *order.Order) error {
	switch self := (order.UnitRef{Number: c.Number, Role: c.Role, Identity: c.publicIdentity}); {
	case !slices.Contains(o.Subject.Units, self):
		return errorf(order.ErrUnitNotNamed, "crypto unit %d with identity %v does not take over", c.Number, c.publicIdentity)
	case o.Cluster != c.Cluster || o.Instance != c.Instance:
		return errorf(ErrOrderForeign, "it is for cluster %v, instance %v", o.Cluster, o.Instance)
	case o.Subject.Incarnation == c.Incarnation && o.Number == c.LastOrder:
		return errUnchanged
	case o.Incarnation > c.Incarnation || o.Subject.Incarnation <= c.Incarnation:
		return errorf(ErrOrderForeign, "it continues incarnation %d as %d, but the unit belongs to incarnation %d",
			o.Incarnation, o.Subject.Incarnation, c.Incarnation)
	case o.Number <= c.LastOrder:
		return errorf(ErrOrderNumber, "it has number %d, and the last one has %d", o.Number, c.LastOrder)
	case c.currentKey != nil && c.Registers.CurrentPattern != o.CurrentPattern && !c.status().HasCommitted(o.CurrentPattern):
		return errorf(ErrOrderForeign, "it names master key %v, but the unit has %v", o.CurrentPattern, c.Registers.CurrentPattern)
	case u.ownClock().After(o.NotAfter): // without a majority, no node knows the cluster's time
		return errorf(ErrOrderExpired, "it was valid until %v", o.NotAfter)
	}
	return nil
}

// applyMissed verifies and applies one of order.Takeover.Missed, unless the unit has it already.
func (c *content) applyMissed(der []byte) error {
	signed, err := order.DecodeSignedOrder(der)
	if err != nil {
		return err
	}
	o, err := signed.Decode()
	if err != nil || o.Number <= c.LastOrder {
		return err
	}
	list, err := c.decodeAdministrators()
	if err != nil {
		return err
	}
	_, err = signed.Verify(list)
	if err := errors.Join(err, c.checkOrderScope(o), c.checkNotOvertaken(o)); err != nil {
		return err
	}
	switch c.LastOrder = o.Number; o.Kind { //nolint:exhaustive // a takeover ends the other orders
	case order.ChangeAdministrators:
		c.Administrators = o.Subject.Administrators
	case order.DestroyRetiredKey:
		c.dropRetiredKey(o.Subject.Pattern)
	default:
		return errorf(ErrOrderForeign, "a takeover cannot have an earlier order of kind %v", o.Kind)
	}
	return nil
}

// retireCommitted lets a recovery unit keep a master key that it has committed. The lost site may
// have activated that key, and encrypted new keys under it.
func (u *Unit) retireCommitted(c *content, p masterkey.Pattern, key *secret) {
	if c.Role == order.Recovery && c.status().HasCommitted(p) && !c.hasMasterKey(p) {
		c.Retired = append(c.Retired, retiredKeyInfo{p, u.ownClock().Unix()})
		c.retiredKeys = append(c.retiredKeys, key)
	}
}
