package format0

import (
	"bytes"
	"fmt"
	"slices"

	"tumbler/cryptounit"
	"tumbler/cryptounit/order"
)

// checkUnit returns an error unless the unit belongs to the state, and can decrypt its keys.
func (c *conversion) checkUnit() error {
	unit, old := c.unit.Status(), &c.state.cluster
	switch {
	case old.Pattern.IsZero():
		return fmt.Errorf("%s has no master key, and so no keys: create a new cluster", c.result.Source)
	case unit.Cluster != old.ID || unit.Instance != old.Instance || unit.Incarnation < uint64(old.Incarnation):
		return fmt.Errorf("the crypto unit's file is from cluster %v, incarnation %d, and %s from cluster %v, incarnation %d: "+
			"give the file of a unit of that cluster and incarnation, or of a later one (--unit-file)",
			unit.Cluster, unit.Incarnation, c.result.Source, old.ID, old.Incarnation)
	case !c.unit.Decrypts(old.Pattern):
		return fmt.Errorf("the keys in %s need master key %v, which crypto unit %d does not have: give the file of a unit that has it (--unit-file)",
			c.result.Source, old.Pattern, unit.Number)
	}
	c.warnAboutRotation(unit)
	c.warnAboutRetiredKeys(unit)
	c.warnAboutAdministrators(unit)
	for _, a := range unit.Administrators.List {
		c.result.Administrators = append(c.result.Administrators, a.Name)
	}
	c.result.SignatureThreshold, c.result.RevocationThreshold = unit.Administrators.SignatureThreshold, unit.Administrators.RevocationThreshold
	return nil
}

func (c *conversion) warnAboutRotation(unit cryptounit.Status) {
	pattern, r := c.state.cluster.Pattern, &c.state.rotation
	if unit.Registers.CurrentPattern != pattern && !slices.Contains(unit.Retired, pattern) {
		c.warn("crypto unit %d had not activated the master key of the last rotation, so the keys are under the one before it again: "+
			"rotate the master key after the restore", unit.Number)
	} else if r.Plan.Kind == order.Rotate.String() && (r.State == statePreparing || r.State == stateRewrapping) {
		c.warn("a rotation was open, and is left out: start it again after the restore")
	}
}

// warnAboutRetiredKeys compares the retired master keys of the unit with those of the cluster.
func (c *conversion) warnAboutRetiredKeys(unit cryptounit.Status) {
	if unit.Role != order.Recovery {
		c.warn("crypto unit %d is operational, and has no retired master keys: to keep them, convert with a recovery unit", unit.Number)
		return
	}
	for _, k := range c.state.cluster.Retired {
		switch has := slices.Contains(unit.Retired, k.Pattern); {
		case has && k.DestroyOrder != 0:
			c.warn("crypto unit %d still has the retired master key %v, which order %d was to destroy: "+
				"if no backup needs it, run `tumbler tke retired-key destroy` after the restore", unit.Number, k.Pattern, k.DestroyOrder)
		case !has && k.DestroyOrder == 0 && k.Pattern != unit.Registers.CurrentPattern:
			c.warn("crypto unit %d lacks the retired master key %v: if old backups need it, "+
				"convert with another recovery unit, or keep the file of one that has it", unit.Number, k.Pattern)
		}
	}
}

func (c *conversion) warnAboutAdministrators(unit cryptounit.Status) {
	old := &c.state.cluster
	list, err := unit.Administrators.Encode()
	differs := err == nil && len(old.Administrators) > 0 && !bytes.Equal(list, old.Administrators)
	if differs && unit.LastOrder < old.LastOrder || unit.LastOrder < c.state.lastAdministration {
		c.warn("the administrators of crypto unit %d may be older than those of the cluster: check them", unit.Number)
	}
}
