package cryptounit

import (
	"slices"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// checkUnitNamed returns ErrOrderForeign unless the order names this unit with its role and
// identity.
func (c *content) checkUnitNamed(o *order.Order) error {
	if !slices.Contains(o.Units, order.UnitRef{Number: c.Number, Role: c.Role, Identity: c.publicIdentity}) {
		return errorf(ErrOrderForeign, "it does not name crypto unit %d (%v) with identity %v", c.Number, c.Role, c.publicIdentity)
	}
	return nil
}

// checkOrderScope returns ErrOrderForeign unless the order names this unit, and the cluster,
// instance and incarnation of the unit. A new unit belongs to no cluster until an order of kind
// Init or Enroll.
func (c *content) checkOrderScope(o *order.Order) error {
	if err := c.checkUnitNamed(o); err != nil {
		return err
	}
	if c.Cluster.IsZero() {
		if o.Kind == order.Init {
			return nil
		}
		return errorf(ErrOrderForeign, "the unit belongs to no cluster yet: enroll it first")
	}
	if o.Cluster != c.Cluster || o.Instance != c.Instance || o.Incarnation != c.Incarnation {
		return errorf(ErrOrderForeign, "it is for cluster %v, instance %v, incarnation %d, and the unit belongs to %v, %v, %d",
			o.Cluster, o.Instance, o.Incarnation, c.Cluster, c.Instance, c.Incarnation)
	}
	return nil
}

// checkOrderNumber returns an error if another order is open, or if the number of the order is not
// higher than that of the last one.
func (c *content) checkOrderNumber(o *order.Order) error {
	if c.openDigest() != (order.Digest{}) && o.Kind != order.GrantAPIKey { // such an order does not change the unit
		return ErrOtherOrderOpen
	}
	if o.Number <= c.LastOrder {
		return errorf(ErrOrderNumber, "it has number %d, and the last one has %d", o.Number, c.LastOrder)
	}
	if o.IsDerived() {
		return c.checkDerivedNumber(o)
	}
	return nil
}

func (u *Unit) checkNotExpired(o *order.Order) error {
	if u.now().After(o.NotAfter) {
		return errorf(ErrOrderExpired, "it was valid until %v", o.NotAfter)
	}
	return nil
}

// Accept begins an order to init, rotate or recover the master key. It makes an importer key for
// the order, and returns the signed statement Ready with the public importer key. If the order is
// already open, the unit signs the statement again.
func (u *Unit) Accept(signed order.SignedOrder) (order.SignedStatement, error) {
	return u.updateAndSign(func(c *content) (*order.Statement, error) {
		if c.openDigest() != signed.Digest() {
			if err := u.beginOrder(c, &signed); err != nil {
				return nil, err
			}
		}
		if len(c.OpenOrder.ImporterKey) == 0 {
			return nil, errorf(ErrImporterKey, "it was erased when the unit loaded the master key")
		}
		return &order.Statement{Kind: order.Ready, Order: c.OpenOrder.Digest, ImporterKey: c.OpenOrder.ImporterKey, Report: c.report()}, nil
	})
}

// beginOrder verifies an order, and makes it the open order with a new importer key.
func (u *Unit) beginOrder(c *content, signed *order.SignedOrder) error {
	list, err := c.decodeAdministrators()
	if err != nil {
		return err
	}
	o, err := signed.Verify(list)
	if err != nil {
		return err
	}
	if err := u.checkAcceptable(c, o); err != nil {
		return err
	}
	der, err := signed.Encode()
	if err != nil {
		return err
	}
	open := &openOrder{Digest: signed.Digest(), Order: der}
	if c.importerSecret, err = newImporterKey(o.Suite, open); err != nil {
		return err
	}
	c.Cluster, c.Instance, c.Incarnation = o.Cluster, o.Instance, o.Incarnation
	c.OpenOrder, c.keyParts = open, nil
	c.noteOrder(o)
	return nil
}

// checkAcceptable returns an error if the state of the unit does not allow the order.
func (u *Unit) checkAcceptable(c *content, o *order.Order) error {
	if !o.Kind.StaysOpen() {
		return errorf(ErrOrderForeign, "an order of kind %v does not have several steps", o.Kind)
	}
	if err := c.checkOrderScope(o); err != nil {
		return err
	}
	if !slices.Contains(o.Participants(), c.Number) {
		return errorf(order.ErrUnitNotNamed, "the unit neither sends nor gets the master key")
	}
	if err := c.checkOrderNumber(o); err != nil {
		return err
	}
	if err := u.checkNotExpired(o); err != nil {
		return err
	}
	if err := u.checkDue(c, o); err != nil {
		return err
	}
	sendsKey := o.Kind == order.Recover && c.Number == o.Generator
	switch {
	case c.Registers.New != masterkey.NewRegisterEmpty:
		return masterkey.ErrNewNotEmpty
	case sendsKey && !c.hasMasterKey(o.Subject.Pattern):
		return errorf(ErrNoRetiredKey, "%v", o.Subject.Pattern)
	case o.Kind == order.Rotate && c.Registers.CurrentPattern != o.CurrentPattern:
		return errorf(ErrOrderForeign, "it replaces master key %v, but the unit's current master key is %v", o.CurrentPattern, c.Registers.CurrentPattern)
	case o.Kind != order.Rotate && !sendsKey && c.Registers.Current != masterkey.CurrentRegisterEmpty:
		return masterkey.ErrCurrentNotEmpty
	case sendsKey:
		return c.checkHasMasterKeys(o.Retired)
	}
	return nil
}

// hasMasterKey reports whether the unit has the master key with this pattern as its current key or
// as a retired one.
func (c *content) hasMasterKey(p masterkey.Pattern) bool { return c.masterKey(p) != nil }

// retiredIndex returns the index of the retired key with this pattern, or -1.
func (c *content) retiredIndex(p masterkey.Pattern) int {
	return slices.IndexFunc(c.Retired, func(r retiredKeyInfo) bool { return r.Pattern == p })
}

// retireCurrentKey makes the current master key the newest retired key, as the replicated state
// does, also if it was retired before. It does not change the current register.
func (u *Unit) retireCurrentKey(c *content) {
	if c.currentKey != nil {
		c.dropRetiredKey(c.Registers.CurrentPattern)
		c.Retired = append(c.Retired, retiredKeyInfo{c.Registers.CurrentPattern, u.now().Unix()})
		c.retiredKeys = append(c.retiredKeys, c.currentKey)
	}
}

// dropRetiredKey removes the retired key with this pattern, if there is one.
func (c *content) dropRetiredKey(p masterkey.Pattern) {
	if i := c.retiredIndex(p); i >= 0 {
		c.Retired, c.retiredKeys = slices.Delete(c.Retired, i, i+1), slices.Delete(c.retiredKeys, i, i+1)
	}
}

// verifyEvidence decodes the evidence of the open order. It verifies the signatures with the unit's
// own list of administrators, and returns an error unless the evidence is enough for the step.
func (c *content) verifyEvidence(evidence *order.Evidence, step order.Step) (*order.DecodedEvidence, error) {
	list, err := c.decodeAdministrators()
	if err != nil {
		return nil, err
	}
	if evidence == nil {
		return nil, errorf(ErrOrderNotOpen, "there is no evidence")
	}
	decoded, err := evidence.Verify(list)
	if err != nil {
		return nil, err
	}
	if c.OpenOrder == nil || c.OpenOrder.Digest != decoded.Digest || c.OpenOrder.Cleared {
		return nil, errorf(ErrOrderNotOpen, "%v", decoded.Digest)
	}
	if err := order.Needs(step, c.Number, decoded); err != nil {
		return nil, err
	}
	if pattern, err := decoded.Pattern(); err == nil && !c.OpenOrder.Pattern.IsZero() && pattern != c.OpenOrder.Pattern {
		return nil, errorf(order.ErrConflictingPatterns, "the unit has master key %v, but the evidence is about master key %v", c.OpenOrder.Pattern, pattern)
	}
	return decoded, nil
}

// takeStep verifies the evidence for a step, calls change, and returns a signed statement of the
// given kind.
func (u *Unit) takeStep(
	evidence *order.Evidence, step order.Step, kind order.StatementKind, change func(*content, *order.DecodedEvidence) error,
) (order.SignedStatement, error) {
	return u.updateAndSign(func(c *content) (*order.Statement, error) {
		if step == order.StepActivate {
			if err := c.resumeSetAside(evidence); err != nil {
				return nil, err
			}
		}
		decoded, err := c.verifyEvidence(evidence, step)
		if err != nil {
			return nil, err
		}
		if c.OpenOrder.Pattern.IsZero() {
			return nil, errorf(masterkey.ErrNewEmpty, "the unit has not loaded a master key for the order")
		}
		if err := change(c, decoded); err != nil {
			return nil, err
		}
		return &order.Statement{Kind: kind, Order: decoded.Digest, Pattern: c.OpenOrder.Pattern}, nil
	})
}

// Commit commits the new register, and returns the signed statement Committed. From then on the
// unit can encrypt keys under the new master key.
func (u *Unit) Commit(evidence *order.Evidence) (order.SignedStatement, error) {
	return u.takeStep(evidence, order.StepCommit, order.Committed, func(c *content, _ *order.DecodedEvidence) (err error) {
		if c.Registers.New == masterkey.NewRegisterFullCommitted || c.OpenOrder.Activated {
			return nil
		}
		c.SetAside, c.setAsideKey = nil, nil // see setNewKeyAside
		c.Registers, err = c.Registers.Commit(c.OpenOrder.Pattern)
		return err
	})
}

// Activate makes the new master key the current one, and returns the signed statement Activated. A
// recovery unit keeps the replaced master key if the order says so.
func (u *Unit) Activate(evidence *order.Evidence) (order.SignedStatement, error) {
	return u.takeStep(evidence, order.StepActivate, order.Activated, func(c *content, decoded *order.DecodedEvidence) error {
		if err := c.checkRewrappedVerified(decoded); err != nil {
			return err
		}
		return u.activateNewKey(c, decoded.Order)
	})
}

// SetImmediate activates the first master key of an instance if the key came in parts. It returns
// the signed statement Activated.
func (u *Unit) SetImmediate(evidence *order.Evidence) (order.SignedStatement, error) {
	return u.takeStep(evidence, order.StepSetImmediate, order.Activated, func(c *content, decoded *order.DecodedEvidence) error {
		if !c.OpenOrder.Activated && c.Registers.Current != masterkey.CurrentRegisterEmpty {
			return masterkey.ErrCurrentNotEmpty
		}
		return u.activateNewKey(c, decoded.Order)
	})
}

// checkRewrappedVerified returns an error unless each partition that this unit rewrapped was
// verified afterwards. order.Needs is not enough for that: nobody signs the number of blobs in the
// evidence, so a compromised host could leave out what this unit rewrapped.
func (c *content) checkRewrappedVerified(evidence *order.DecodedEvidence) error {
	for _, n := range c.OpenOrder.Rewrapped {
		if n.Partition >= order.PartitionCount(evidence.LastBlob) {
			return errorf(order.ErrKeyCount, "the unit rewrapped partition %d, but the blobs 1 to %d have no such partition", n.Partition, evidence.LastBlob)
		}
		later := func(s *order.Statement) bool {
			return s.Kind == order.Verified && s.Verification.Partition == n.Partition && s.Verification.Pass >= n.Pass
		}
		if !slices.ContainsFunc(evidence.Statements, later) {
			return &order.MissingEvidenceError{Step: order.StepActivate, Statement: order.Verified, Partitions: []uint32{n.Partition}}
		}
	}
	return nil
}

// activateNewKey moves the master key from the new register to the current one, and erases what the
// order no longer needs.
func (u *Unit) activateNewKey(c *content, o *order.Order) error {
	if c.OpenOrder.Activated {
		return nil
	}
	registers, err := c.Registers.Activate(c.OpenOrder.Pattern)
	if err != nil {
		return err
	}
	u.takeOverRetiredKeys(c)
	if c.Role == order.Recovery && o.RetiredKey == order.Keep {
		u.retireCurrentKey(c)
	}
	c.Registers, c.currentKey, c.newKey, c.importerSecret = registers, c.newKey, nil, nil
	c.OpenOrder.Activated, c.OpenOrder.ImporterKey, c.OpenOrder.Envelopes, c.OpenOrder.Rewrapped = true, nil, nil, nil
	return u.noteActivation(c, o)
}

// ClearNew cancels an order that is not activated. It clears the new register, erases the importer
// key, and returns the signed statement Cleared. After a signed cancel the unit can never accept
// the order. ClearNew ignores all statements in the evidence, so a forged statement cannot prevent
// a cancel.
func (u *Unit) ClearNew(evidence *order.Evidence) (order.SignedStatement, error) {
	return u.updateAndSign(func(c *content) (*order.Statement, error) {
		list, err := c.decodeAdministrators()
		if err != nil {
			return nil, err
		}
		if evidence == nil {
			return nil, errorf(order.ErrNotCancelled, "there is no evidence")
		}
		decoded, err := (&order.Evidence{Order: evidence.Order, Cancel: evidence.Cancel}).Verify(list)
		if err != nil {
			return nil, err
		}
		if err := order.Needs(order.StepClearNew, c.Number, decoded); err != nil {
			return nil, err
		}
		o := decoded.Order
		if err := c.checkOrderScope(o); err != nil {
			return nil, err
		}
		if c.OpenOrder == nil || c.OpenOrder.Digest != decoded.Digest {
			if err := c.checkClearable(o); err != nil {
				return nil, err
			}
			if o.IsDerived() && decoded.Cancel.IsDerived() { // a host can make up both, with any number
				return &order.Statement{Kind: order.Cleared, Order: decoded.Digest}, nil
			}
		} else if c.OpenOrder.Activated {
			return nil, ErrAlreadyActivated
		}
		if decoded.Cancel.IsDerived() {
			c.setNewKeyAside()
		}
		c.Registers, c.newKey, c.importerSecret, c.keyParts = c.Registers.ClearNew(), nil, nil, nil
		c.OpenOrder = &openOrder{Digest: decoded.Digest, Cleared: true}
		// Do not store the number of the cancel. One administrator alone can sign a cancel, and
		// could block all later orders with a high number.
		c.noteOrder(o)
		// A new unit belongs to no cluster yet, but the statement must name one.
		c.Cluster, c.Instance, c.Incarnation = o.Cluster, o.Instance, o.Incarnation
		return &order.Statement{Kind: order.Cleared, Order: decoded.Digest}, nil
	})
}
