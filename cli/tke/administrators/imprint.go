package administrators

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/ceremony"
	"tumbler/cli/tke/signing"
	"tumbler/cryptounit/order"
)

// unitsInImprintMode decides whether the administrators of the selected crypto units can be changed
// directly, without an order. That is so if the instance has no master key yet, or if none of the
// selected crypto units is part of the instance. Then it returns those that are in imprint mode,
// and true.
func unitsInImprintMode(ctx context.Context, c *ceremony.Ceremony, change listChange) (units ceremony.Units, direct bool, err error) {
	var selected []client.OrderUnit
	for _, u := range c.Cluster.Units {
		isSelected, err := c.Dir.UnitSelected(c.Cluster.Instance, u.Number)
		if err != nil {
			return nil, false, err
		}
		if isSelected {
			selected = append(selected, u)
		}
	}
	if len(selected) == 0 {
		return nil, false, errors.New("no crypto unit is selected: select some with `tumbler tke cryptounit-add`")
	}
	if c.Cluster.CurrentPattern != "" && slices.ContainsFunc(selected, func(u client.OrderUnit) bool { return u.Enrolled }) {
		return nil, false, nil
	}
	if err := c.CheckNoActiveOrder(); err != nil {
		return nil, true, err
	}
	refs, err := ceremony.UnitRefs(selected)
	if err != nil {
		return nil, true, err
	}
	if _, err := c.Dir.CheckIdentities(ceremony.IncarnationOf(c.Cluster), ceremony.Identities(refs)); err != nil {
		return nil, true, err
	}
	all, err := c.ReadUnits(ctx, refs)
	if err != nil {
		return nil, true, err
	}
	for _, u := range all {
		switch {
		case u.Err != nil:
			return nil, true, fmt.Errorf("%w: start its node, or remove the crypto unit from the selection (`tumbler tke cryptounit-rm --units %d`)", u.Err, u.Number)
		case u.InImprintMode():
			units = append(units, u)
		case change.setsThresholds && change.applied(u.Administrators): // an earlier run of the command has changed this crypto unit
		default:
			next := "create the instance's master key first (`tumbler tke auto-init`, `tumbler tke cryptounit-mk-load`)"
			if c.Cluster.CurrentPattern != "" {
				next = "add the crypto unit to the instance first (`tumbler tke enroll`)"
			}
			return nil, true, fmt.Errorf("crypto unit %d is no longer in imprint mode: %s. To leave this crypto unit out, run `tumbler tke cryptounit-rm --units %d`", u.Number, next, u.Number)
		}
	}
	return units, true, nil
}

// changeImprintUnits changes the lists of crypto units in imprint mode. Only a list with thresholds
// needs signatures: the administrators in that list sign it. All signature keys are opened before
// the first crypto unit is changed. Crypto units that have the change from an earlier run are left
// out, unless all have it.
func changeImprintUnits(ctx context.Context, c *ceremony.Ceremony, units ceremony.Units, change listChange) error {
	if c.Has(ceremony.FlagOrder) {
		return c.UsageErrorf("--%s cannot be used for crypto units in imprint mode: they are changed without an order", ceremony.FlagOrder)
	}
	remaining := slices.DeleteFunc(slices.Clone(units), func(u ceremony.Unit) bool { return !change.setsThresholds && change.applied(u.Administrators) })
	if len(remaining) == 0 {
		remaining = units
	}
	for _, u := range remaining {
		if err := change.check(u.Administrators); err != nil {
			return fmt.Errorf("crypto unit %d: %w", u.Number, err)
		}
	}
	if err := change.confirm(); err != nil {
		return err
	}
	lists := make([]string, len(remaining))     // DER
	keys := map[string][]signing.SignatureKey{} // by the list that they sign, so that each key is opened once
	for n, u := range remaining {
		change.apply(u.Administrators)
		der, err := u.Administrators.Encode()
		if err != nil {
			return err
		}
		lists[n] = string(der)
		if needed := int(u.Administrators.SignatureThreshold); needed > 0 && keys[lists[n]] == nil {
			if keys[lists[n]], err = c.OpenQuorum(u.Administrators, needed); err != nil {
				return err
			}
		}
	}
	for n, u := range remaining {
		if err := c.SetAdministrators(ctx, u.UnitRef, []byte(lists[n]), keys[lists[n]]); err != nil {
			if n > 0 {
				err = fmt.Errorf("crypto unit %s was changed, but then: %w. Run the command again", command.JoinNumbers(remaining[:n].Numbers()), err)
			}
			return err
		}
	}
	if change.setsThresholds && len(remaining) > 0 {
		instance, err := order.ParseID(c.Cluster.Instance)
		if err != nil {
			return err
		}
		if err := c.Dir.SaveAdministrators(instance, remaining[0].Administrators); err != nil {
			return err
		}
	}
	return c.PrintOK(map[string]any{"units": remaining.Numbers()}, change.message)
}
