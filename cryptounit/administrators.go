package cryptounit

import (
	"slices"
	"time"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// decodeAdministrators returns the unit's list of administrators, or ErrImprint in imprint mode.
func (c *content) decodeAdministrators() (*order.Administrators, error) {
	return decodeList(c.Administrators)
}

// decodeList decodes a list of administrators. It returns ErrImprint if the list has no thresholds.
func decodeList(der []byte) (*order.Administrators, error) {
	list, err := order.DecodeAdministrators(der)
	if err != nil {
		return nil, err
	}
	if list.InImprintMode() {
		return nil, ErrImprint
	}
	return list, nil
}

// SetAdministrators sets the administrators and thresholds of a unit in imprint mode. A quorum of
// the new administrators must have signed the list for this unit (see order.SignedAdministrators).
// With thresholds of 0 the unit stays in imprint mode, and the list needs no signature.
func (u *Unit) SetAdministrators(list order.Administrators, signatures []order.Signature) error {
	der, err := list.Encode()
	if err != nil {
		return err
	}
	return u.update(func(c *content) error {
		if _, err := c.decodeAdministrators(); err == nil {
			if string(c.Administrators) == string(der) {
				return errUnchanged
			}
			return ErrNotImprint
		}
		signed := order.SignedAdministrators{Administrators: der, Signatures: signatures}
		if _, err := signed.VerifyFor(c.publicIdentity); err != nil {
			return err
		}
		c.Administrators = der
		return nil
	})
}

// ChangeAdministrators applies an order to change the administrators or thresholds.
func (u *Unit) ChangeAdministrators(signed order.SignedOrder) error {
	applied := func(c *content, o *order.Order) bool {
		return string(c.Administrators) == string(o.Subject.Administrators)
	}
	return u.applyOrder(signed, order.ChangeAdministrators, applied, func(c *content, o *order.Order) error {
		if _, err := decodeList(o.Subject.Administrators); err != nil {
			return errorf(order.ErrSignatureThresholdZero, "to return the unit to imprint mode, zeroize it")
		}
		c.Administrators = o.Subject.Administrators
		c.endStandingOrder() // also if a later order brings the same administrators back
		return nil
	})
}

// DestroyRetiredKey applies an order to destroy a retired key. An operational unit has no retired
// keys, and only records the number of the order.
func (u *Unit) DestroyRetiredKey(signed order.SignedOrder) error {
	applied := func(c *content, o *order.Order) bool { return c.retiredIndex(o.Subject.Pattern) < 0 }
	return u.applyOrder(signed, order.DestroyRetiredKey, applied, func(c *content, o *order.Order) error {
		c.dropRetiredKey(o.Subject.Pattern)
		return nil
	})
}

// applyOrder applies an order of the given kind, which has only one step. applied reports whether
// the unit has already applied the order. In that case applyOrder does nothing and returns nil.
// Otherwise it verifies the order, and change changes the content.
func (u *Unit) applyOrder(
	signed order.SignedOrder, kind order.Kind, applied func(*content, *order.Order) bool, change func(*content, *order.Order) error,
) error {
	return u.update(func(c *content) error {
		o, err := signed.Decode()
		if err != nil {
			return err
		}
		if o.Kind == kind && o.Number == c.LastOrder && applied(c, o) {
			return errUnchanged
		}
		if _, err := c.verifyOneStepOrder(signed, kind); err != nil {
			return err
		}
		if err := c.checkNotOvertaken(o); err != nil {
			return err
		}
		c.noteOrder(o)
		return change(c, o)
	})
}

// verifyOneStepOrder returns the order if it has the given kind, is for this unit, and is signed by
// a quorum of its administrators.
func (c *content) verifyOneStepOrder(signed order.SignedOrder, kind order.Kind) (*order.Order, error) {
	list, err := c.decodeAdministrators()
	if err != nil {
		return nil, err
	}
	o, err := signed.Verify(list)
	if err != nil {
		return nil, err
	}
	if o.Kind != kind {
		return nil, errorf(ErrOrderForeign, "its kind is %v, not %v", o.Kind, kind)
	}
	if err := c.checkOrderScope(o); err != nil {
		return nil, err
	}
	return o, c.checkOrderNumber(o)
}

// ClearCurrent erases the current master key. A quorum must have approved this for the unit and its
// present generation.
func (u *Unit) ClearCurrent(approval order.SignedApproval) error {
	return u.update(func(c *content) (err error) {
		if err := c.verifyApproval(&approval, order.StepClearCurrent, u.now); err != nil {
			return err
		}
		c.Registers, err = c.Registers.ClearCurrent()
		c.currentKey, c.SetAside, c.setAsideKey = nil, nil, nil
		return err
	})
}

// Zeroize erases everything except the unit's number, role and generation. Afterwards the unit is
// in imprint mode and has a new identity. A quorum must have approved this for the unit and its
// present generation. If the unit is in imprint mode already, approval is nil.
func (u *Unit) Zeroize(approval *order.SignedApproval) error {
	return u.update(func(c *content) error {
		if approval != nil {
			if err := c.verifyApproval(approval, order.StepZeroize, u.now); err != nil {
				return err
			}
		} else if _, err := c.decodeAdministrators(); err == nil {
			return ErrNotImprint
		}
		fresh, err := newImprintContent(c.Number, c.Role)
		if err != nil {
			return err
		}
		fresh.Generation = c.Generation
		*c = *fresh
		return nil
	})
}

// verifyApproval returns an error unless a quorum approved the step for this unit and its present
// generation.
func (c *content) verifyApproval(signed *order.SignedApproval, step order.Step, now func() time.Time) error {
	list, err := c.decodeAdministrators()
	if err != nil {
		return err
	}
	a, err := signed.Verify(list)
	if err != nil {
		return err
	}
	if a.HasExpired(now()) {
		return errorf(ErrOrderExpired, "the approval was valid until %v", a.NotAfter)
	}
	if a.Step != step || a.Unit != c.publicIdentity || a.Generation != c.Generation {
		return errorf(ErrOrderForeign, "the approval is for the step %v of unit %v at generation %d, not for %v of unit %v at generation %d",
			a.Step, a.Unit, a.Generation, step, c.publicIdentity, c.Generation)
	}
	return nil
}

// Enroll applies an order that enrolls this unit. The unit then belongs to the cluster and the
// instance of the order, but has no master key yet. It gets the master key by an order of kind
// Recover.
//
// administrators is the encoded list of administrators (order.Administrators) who signed the order.
// A unit in imprint mode takes over this list. Any other unit ignores it, and verifies the order
// with its own list.
func (u *Unit) Enroll(signed order.SignedOrder, administrators []byte) error {
	return u.update(func(c *content) error {
		o, err := signed.Decode()
		if err != nil {
			return err
		}
		if o.Kind == order.Enroll && o.Number == c.LastOrder && c.checkOrderScope(o) == nil {
			return errUnchanged
		}
		if _, err := c.decodeAdministrators(); err == nil {
			administrators = c.Administrators
		}
		list, err := decodeList(administrators)
		if err != nil {
			return err
		}
		if _, err := signed.Verify(list); err != nil {
			return err
		}
		if err := c.checkEnrollable(o); err != nil {
			return err
		}
		c.Cluster, c.Instance, c.Incarnation = o.Cluster, o.Instance, o.Incarnation
		c.Administrators, c.LastOrder = administrators, o.Number
		return nil
	})
}

// checkEnrollable returns an error unless the order enrolls this unit, and the unit belongs to no
// other cluster and has no other master key.
func (c *content) checkEnrollable(o *order.Order) error {
	if o.Kind != order.Enroll {
		return errorf(ErrOrderForeign, "its kind is %v, not %v", o.Kind, order.Enroll)
	}
	if err := c.checkUnitNamed(o); err != nil {
		return err
	}
	if self, _ := o.Unit(c.Number); !slices.Contains(o.Subject.Units, self) {
		return errorf(order.ErrUnitNotNamed, "the order does not enroll crypto unit %d", c.Number)
	}
	if !c.Cluster.IsZero() && (o.Cluster != c.Cluster || o.Instance != c.Instance || o.Incarnation != c.Incarnation) {
		return errorf(ErrOrderForeign, "the unit belongs to cluster %v, instance %v, incarnation %d: zeroize it first", c.Cluster, c.Instance, c.Incarnation)
	}
	if err := c.checkOrderNumber(o); err != nil {
		return err
	}
	if c.Registers.New != masterkey.NewRegisterEmpty {
		return masterkey.ErrNewNotEmpty
	}
	if c.Registers.Current != masterkey.CurrentRegisterEmpty && c.Registers.CurrentPattern != o.CurrentPattern {
		return errorf(masterkey.ErrCurrentNotEmpty, "it has master key %v, but the instance has master key %v: zeroize the unit first",
			c.Registers.CurrentPattern, o.CurrentPattern)
	}
	return nil
}
