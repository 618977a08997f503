package fsm

import (
	"cmp"
	"slices"

	"tumbler/cryptounit/order"
)

// RestoredUnit is a crypto unit that has applied the order of a Restoration.
type RestoredUnit struct {
	Report  []byte    // order.SignedStatement, DER
	Retired []Pattern // its retired master keys, the oldest first
}

// restoredUnits returns the records of the units with which the new cluster starts, and of their
// retired keys. In a takeover the units stay where they are.
func (t *tx) restoredUnits(o *order.Order, digest Digest, c *Restoration) (units []Unit, retired []RetiredKey, _ error) {
	for i, given := range append([]RestoredUnit{{c.Report, c.Retired}}, c.Others...) {
		named := o.Subject.Units[i]
		s, err := decodeReport(named.Number, named.Identity, given.Report)
		if err != nil {
			return nil, nil, err
		}
		if s.Report.Role != named.Role || s.Cluster != o.Cluster || s.Incarnation != o.Subject.Incarnation || s.Report.LastOrder != o.Number {
			return nil, nil, ErrStatementMalformed.with("the crypto unit made the report before it applied the order")
		}
		u := Unit{Number: named.Number, Role: named.Role, Identity: named.Identity, EnrolledBy: digest,
			Report: given.Report, Generation: s.Generation, GenerationProof: given.Report}
		if old := t.control.unit(u.Number); o.Takeover != nil { // checkUnitList has found it
			u.Location, u.APIAddress, u.Site = old.Location, old.APIAddress, old.Site
		}
		units = append(units, u)
		keys := append(slices.Clip(given.Retired), s.Report.Registers.CurrentPattern)
		retired = joinRetiredKeys(retired, t.retiredKeysOf(u.Number, keys, c.At))
	}
	return units, retired, nil
}

// joinRetiredKeys adds the retired keys of one more unit to a list, the oldest first.
func joinRetiredKeys(all, more []RetiredKey) []RetiredKey {
	if len(all) == 0 {
		return more
	}
	known := len(all)
	for _, k := range more {
		if at := slices.IndexFunc(all, func(other RetiredKey) bool { return other.Pattern == k.Pattern }); at >= 0 {
			all[at].Units = append(all[at].Units, k.Units...)
		} else {
			all = append(all, k)
		}
	}
	if len(all) > known {
		slices.SortStableFunc(all, func(a, b RetiredKey) int { return cmp.Compare(a.Since, b.Since) })
	}
	return all
}

// checkTakeover makes the checks of a restoration that only a takeover needs. Unlike a backup, the
// state has every confirmed change, so a removed administrator must not come back.
func (t *tx) checkTakeover(o *order.Order, c *Restoration) error {
	switch cluster := &t.control.cluster; {
	case o.Takeover == nil:
	case cluster.FeatureLevel < SiteLevel:
		return ErrOrderKind.with("a takeover needs feature level %d", SiteLevel)
	case string(c.Administrators) != string(cluster.Administrators):
		return ErrAdministratorsMismatch.with("the order names other administrators or thresholds than the instance has")
	}
	return nil
}
