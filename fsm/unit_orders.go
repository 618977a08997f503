package fsm

import (
	"slices"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// checkImmediateOrder makes the checks for orders that are complete with the log entry that accepts
// them. They are rejected while a rotation is open, so that the rotation has the same units and
// administrators from its first step to its last.
func (t *tx) checkImmediateOrder(o *order.Order) error {
	if err := t.checkNoOpenOrder(o); err != nil {
		return err
	}
	if t.control.cluster.Pattern == (Pattern{}) {
		return ErrNoMasterKey
	}
	return nil
}

// changeUnits applies an order that enrolls or unenrolls units.
func (t *tx) changeUnits(o *order.Order, digest Digest, c *SubmitOrder) error {
	if err := t.checkImmediateOrder(o); err != nil {
		return err
	}
	for _, named := range o.Subject.Units {
		if err := t.checkUnitChange(o, named); err != nil {
			return err
		}
	}
	if err := t.checkUnitList(o); err != nil {
		return err
	}
	if o.Kind == order.Unenroll {
		if err := t.checkRemainingUnits(o); err != nil {
			return err
		}
	}
	for _, named := range o.Subject.Units {
		u := t.mutableUnit(named.Number)
		u.FencedBy = Digest{}
		if o.Kind == order.Enroll {
			u.EnrolledBy = digest
		} else {
			u.UnenrolledBy = digest
			t.removeRetiredKeyHolder(func(RetiredKey) bool { return true }, named.Number)
		}
	}
	t.recordOrder(o, digest, c, t.control.cluster.Administrators)
	if o.Kind == order.Enroll {
		t.addUnitOrder(o, digest)
	}
	return nil
}

// checkUnitChange returns an error if the unit cannot be enrolled or unenrolled.
func (t *tx) checkUnitChange(o *order.Order, named order.UnitRef) error {
	u := t.control.unit(named.Number)
	switch {
	case u == nil:
		return ErrUnitUnknown.with("%d", named.Number)
	case u.UnenrolledBy != (Digest{}):
		return ErrUnitUnenrolled.with("crypto unit %d", named.Number)
	case named.Identity != u.Identity || named.Role != u.Role:
		return ErrOrderUnits.with("crypto unit %d has another identity or role", named.Number)
	case o.Kind == order.Unenroll && !u.IsEnrolled():
		return ErrOrderUnits.with("crypto unit %d is not enrolled", named.Number)
	case o.Kind == order.Unenroll:
		return nil
	case u.IsEnrolled():
		return ErrUnitEnrolled.with("crypto unit %d", named.Number)
	}
	report, err := t.lastReport(named.Number)
	if err != nil {
		return err
	}
	list, err := order.DecodeAdministrators(report.Administrators)
	switch {
	case err != nil:
		return ErrStatementMalformed.with("crypto unit %d: %v", named.Number, err)
	case !list.InImprintMode() && string(report.Administrators) != string(t.control.cluster.Administrators):
		return ErrAdministratorsMismatch.with("crypto unit %d has other administrators or thresholds than the instance", named.Number)
	case report.Registers.New != masterkey.NewRegisterEmpty:
		return ErrNewRegister.with("the register of crypto unit %d has %v", named.Number, report.Registers.NewPattern)
	case report.Registers.Current != masterkey.CurrentRegisterEmpty && report.Registers.CurrentPattern != o.CurrentPattern:
		return ErrCurrentRegister.with("crypto unit %d has another master key, %v: zeroize the unit first",
			named.Number, report.Registers.CurrentPattern)
	}
	return nil
}

// checkRemainingUnits returns ErrTooFewUnitsLeft if the order would leave fewer than two units, or
// none with the master key.
func (t *tx) checkRemainingUnits(o *order.Order) error {
	remaining := slices.DeleteFunc(slices.Clone(t.control.units), func(u Unit) bool { return !u.IsEnrolled() || isSubject(o, u.Number) })
	holders, err := t.countMasterKeyHolders(remaining)
	switch {
	case err != nil:
		return err
	case len(remaining) < 2:
		return ErrTooFewUnitsLeft.with("%d would remain, and a rotation needs two", len(remaining))
	case holders == 0:
		return ErrTooFewUnitsLeft.with("no remaining unit has the current master key")
	}
	return nil
}

// isSubject reports whether the order enrolls, unenrolls, restores or recovers that unit.
func isSubject(o *order.Order, number uint32) bool {
	return slices.ContainsFunc(o.Subject.Units, func(u order.UnitRef) bool { return u.Number == number })
}

// addUnitOrder adds an order that each unit applies on its own. View.NextUnitOrder finds it.
func (t *tx) addUnitOrder(o *order.Order, digest Digest) {
	t.putBytes(dbKey(prefixUnitOrder, u64(o.Number)), digest[:])
}

// changeAdministrators applies an order that replaces the administrators of the instance.
func (t *tx) changeAdministrators(o *order.Order, digest Digest, c *SubmitOrder) error {
	if err := t.checkImmediateOrder(o); err != nil {
		return err
	}
	if err := t.checkUnitList(o); err != nil {
		return err
	}
	next, err := order.DecodeAdministrators(o.Subject.Administrators)
	if err != nil || next.InImprintMode() {
		return ErrOrderMalformed.with("an order cannot remove all administrators")
	}
	t.recordOrder(o, digest, c, t.control.cluster.Administrators)
	t.mutableCluster().Administrators = o.Subject.Administrators
	t.addUnitOrder(o, digest)
	return nil
}

// destroyRetiredKey applies an order that destroys a retired key. Each unit that has the key erases
// it when it applies the order.
func (t *tx) destroyRetiredKey(o *order.Order, digest Digest, c *SubmitOrder) error {
	if err := t.checkImmediateOrder(o); err != nil {
		return err
	}
	if err := t.checkUnitList(o); err != nil {
		return err
	}
	at := slices.IndexFunc(t.control.cluster.Retired, func(k RetiredKey) bool { return k.Pattern == o.Subject.Pattern })
	switch {
	case at < 0:
		return ErrRetiredUnknown.with("%v", o.Subject.Pattern)
	case t.control.cluster.Retired[at].DestroyOrder != 0:
		return ErrRetiredUnknown.with("order %d destroys %v already", t.control.cluster.Retired[at].DestroyOrder, o.Subject.Pattern)
	}
	t.recordOrder(o, digest, c, t.control.cluster.Administrators)
	t.mutableRetiredKeys()[at].DestroyOrder = o.Number
	t.addUnitOrder(o, digest)
	return nil
}

// addRetiredKey adds the master key that a rotation replaces to the retired keys, if the order says
// that recovery units keep it.
func (t *tx) addRetiredKey(o *order.Order, at Time) {
	var units []uint32
	for _, u := range o.Units {
		if u.Role == order.Recovery {
			units = append(units, u.Number)
		}
	}
	if o.RetiredKey == order.Keep && len(units) > 0 {
		// Key parts can bring a retired key back, so it may be in the list already. The order names
		// all units that have it.
		others := slices.DeleteFunc(t.mutableRetiredKeys(), func(k RetiredKey) bool { return k.Pattern == o.CurrentPattern })
		t.mutableCluster().Retired = append(others, RetiredKey{Pattern: o.CurrentPattern, Since: at, Units: units})
	}
}

// mutableRetiredKeys returns a copy of the retired keys, which the caller can change.
func (t *tx) mutableRetiredKeys() []RetiredKey {
	cluster := t.mutableCluster()
	cluster.Retired = slices.Clone(cluster.Retired)
	return cluster.Retired
}

// removeRetiredKeyHolder notes that a unit no longer has the retired keys for which chosen returns
// true. A retired key that no unit has any more is removed.
func (t *tx) removeRetiredKeyHolder(chosen func(RetiredKey) bool, unit uint32) {
	loses := func(k RetiredKey) bool { return chosen(k) && slices.Contains(k.Units, unit) }
	if !slices.ContainsFunc(t.control.cluster.Retired, loses) {
		return
	}
	keys := t.mutableRetiredKeys()
	for i, k := range keys {
		if loses(k) {
			keys[i].Units = slices.DeleteFunc(slices.Clone(k.Units), func(n uint32) bool { return n == unit })
		}
	}
	t.mutableCluster().Retired = slices.DeleteFunc(keys, func(k RetiredKey) bool { return len(k.Units) == 0 })
}
