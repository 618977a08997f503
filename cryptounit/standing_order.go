package cryptounit

import (
	"errors"
	"slices"
	"time"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// standingOrder is what a unit remembers of its last standing order.
type standingOrder struct {
	Digest order.Digest
	Units  []order.Identity
	Ended  bool
	// Since is when the unit last activated a rotation, or else got its first standing order: Unix
	// time in nanoseconds, by Config.OwnClock. CheckClock sets it to 0.
	Since int64
	// LastRotation is the number of the last derived rotation that the unit accepted, or that an
	// administrator cancelled. No quorum signs these numbers, so they never become LastOrder.
	LastRotation uint64
	// Rotated says that the unit has activated a derived rotation, under any standing order.
	Rotated bool `json:",omitzero"`
}

func identitiesOf(o *order.Order) (all []order.Identity) {
	for _, u := range o.Units {
		all = append(all, u.Identity)
	}
	return all
}

// SetStandingOrder applies a standing order, which replaces the previous one. From then on the unit
// accepts the rotations that are derived from it, one for each interval.
func (u *Unit) SetStandingOrder(signed order.SignedOrder) error {
	applied := func(c *content, _ *order.Order) bool { return c.Standing.Digest == signed.Digest() }
	return u.applyOrder(signed, order.Standing, applied, func(c *content, o *order.Order) error {
		if c.Standing.Digest.IsZero() {
			c.Standing.Since = u.ownClock().UnixNano()
			if !o.Since.IsZero() { // a new unit must not delay the rotation that is due
				c.Standing.Since = min(c.Standing.Since, o.Since.UnixNano())
			}
		}
		c.Standing = standingOrder{Digest: signed.Digest(), Units: identitiesOf(o),
			Since: c.Standing.Since, Rotated: c.Standing.Rotated}
		return nil
	})
}

// EndStandingOrder ends the unit's standing order for good. It needs no signature: it only takes
// authority away, and a host can keep every rotation from its unit anyway.
func (u *Unit) EndStandingOrder() error {
	return u.update(func(c *content) error {
		if c.standingDigest().IsZero() {
			return errUnchanged
		}
		c.endStandingOrder()
		return nil
	})
}

// endStandingOrder changes nothing in a unit that never had a standing order, so that release 0.1.0
// can still read its file.
func (c *content) endStandingOrder() { c.Standing.Ended = !c.Standing.Digest.IsZero() }

// standingDigest returns the digest of the standing order in force, or zero.
func (c *content) standingDigest() order.Digest {
	if c.Standing.Ended {
		return order.Digest{}
	}
	return c.Standing.Digest
}

// noteOrder records a verified order, so that the unit does not accept it again. An order that
// shows a break-in or other units ends the standing order.
func (c *content) noteOrder(o *order.Order) {
	if o.IsDerived() {
		c.Standing.LastRotation = max(c.Standing.LastRotation, o.Number)
		return
	}
	c.LastOrder = max(c.LastOrder, o.Number)
	if o.RetiredKey == order.AfterBreakIn || !slices.Equal(identitiesOf(o), c.Standing.Units) {
		c.endStandingOrder()
	}
}

// checkDerivedNumber returns an error unless a derived order belongs to the unit's last standing
// order, and is new to the unit.
func (c *content) checkDerivedNumber(o *order.Order) error {
	signed, standing, err := o.StandingOrder()
	switch last := c.Standing.LastRotation; {
	case err != nil:
		return err
	case signed.Digest() != c.Standing.Digest:
		return errorf(ErrOrderForeign, "the unit does not have standing order %d", standing.Number)
	case o.Number <= last:
		return errorf(ErrOrderNumber, "it has number %d, and the last one has %d", o.Number, last)
	}
	return nil
}

// checkNotOvertaken returns an error if an order with one step was signed before a derived
// rotation, which its number cannot show. A unit that catches up gets each order under the master
// key that the order names, since no rotation happens without the unit. Only a cleared or a
// restored unit does not, and a restore resets Rotated. Any rotation can overtake a continued
// standing order, whose number is several ahead when it is signed.
func (c *content) checkNotOvertaken(o *order.Order) error {
	if (c.Standing.Rotated || !o.Since.IsZero()) && c.currentKey != nil && o.CurrentPattern != c.Registers.CurrentPattern {
		return errorf(ErrOrderForeign, "it was signed under master key %v, but the unit has %v",
			o.CurrentPattern, c.Registers.CurrentPattern)
	}
	return nil
}

// checkClearable returns an error unless the unit may confirm the cancel of an order that it does
// not have open. A host may have used up the numbers of derived rotations. Then the current master
// key shows that the unit has not activated this one.
func (c *content) checkClearable(o *order.Order) error {
	err := c.checkOrderNumber(o)
	if errors.Is(err, ErrOrderNumber) && o.IsDerived() && o.Number > c.LastOrder &&
		o.CurrentPattern == c.Registers.CurrentPattern {
		return nil
	}
	return err
}

// CheckClock notes that the interval of the standing order has passed if its start lies in the
// future. Call it regularly: when the clock has reached that time, the mistake no longer shows.
func (u *Unit) CheckClock() error {
	return u.update(func(c *content) error {
		if c.Standing.Since == 0 || time.Unix(0, c.Standing.Since).Sub(u.ownClock()) <= order.MaxAhead {
			return errUnchanged
		}
		c.Standing.Since = 0
		c.Generation-- // as in KeepAuditHead
		return nil
	})
}

// checkDue returns an error if o is derived, and its standing order allows no rotation now.
func (u *Unit) checkDue(c *content, o *order.Order) error {
	if !o.IsDerived() {
		return nil
	}
	_, standing, err := o.StandingOrder()
	switch since, now := time.Unix(0, c.Standing.Since).UTC(), u.ownClock(); {
	case err != nil:
		return err
	case c.Standing.Ended:
		return errorf(ErrNotDue, "standing order %d has ended", standing.Number)
	case !standing.Schedule.Elapsed(since, now):
		return errorf(ErrNotDue, "the unit waits until this machine's clock shows %s",
			since.Add(standing.Schedule.Interval()).Format(time.RFC3339))
	}
	return nil
}

// noteActivation begins the next interval. After a derived rotation it also erases the oldest
// retired keys, but never the key that this rotation has replaced.
func (u *Unit) noteActivation(c *content, o *order.Order) error {
	if o.Kind == order.Rotate && !c.Standing.Digest.IsZero() {
		c.Standing.Since = u.ownClock().UnixNano()
	}
	if !o.IsDerived() {
		return nil
	}
	_, standing, err := o.StandingOrder()
	if err != nil {
		return err
	}
	c.Standing.Rotated = true
	for len(c.Retired) > int(standing.Schedule.Keep) {
		c.dropRetiredKey(c.Retired[0].Pattern)
	}
	return nil
}

// setNewKeyAside keeps the committed master key of a rotation that cancels itself. Nobody has
// signed that cancel, so a host may have let another unit activate the key. The unit uses the key
// for nothing, and erases it when it commits the next rotation: all units have then accepted that
// rotation under the old master key, so none has activated this one, and none can be the first.
func (c *content) setNewKeyAside() {
	if c.Registers.New == masterkey.NewRegisterFullCommitted {
		c.SetAside, c.setAsideKey = c.OpenOrder, c.newKey
		c.SetAside.Envelopes = nil
	}
}

// resumeSetAside opens the rotation again whose key the unit has set aside, if the evidence says
// that another unit has activated that key. The caller verifies the evidence afterwards.
func (c *content) resumeSetAside(evidence *order.Evidence) error {
	if c.SetAside == nil || evidence == nil || evidence.Order.Digest() != c.SetAside.Digest {
		return nil
	}
	decoded, err := evidence.Decode()
	if err != nil {
		return err
	}
	activated := func(s *order.Statement) bool { return s.Kind == order.Activated }
	if !slices.ContainsFunc(decoded.Statements, activated) {
		return nil
	}
	if c.Registers.New != masterkey.NewRegisterEmpty {
		return masterkey.ErrNewNotEmpty
	}
	open := *c.SetAside // the previous content shares it
	c.Registers.New, c.Registers.NewPattern = masterkey.NewRegisterFullCommitted, open.Pattern
	c.OpenOrder, c.newKey, c.importerSecret, c.keyParts = &open, c.setAsideKey, nil, nil
	c.SetAside, c.setAsideKey = nil, nil
	return nil
}
