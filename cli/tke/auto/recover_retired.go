package auto

import (
	"context"
	"slices"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/ceremony"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

const flagNoRetiredKeys = "no-retired-keys"

// retiredMoveLevel is the feature level from which a recovery can move retired keys.
const retiredMoveLevel = 3

// retiredKeys are the retired keys that every recovery unit should have, the oldest first.
type retiredKeys struct {
	keys    []client.RetiredKey
	canMove bool // the feature level allows that
}

func readRetiredKeys(ctx context.Context, c *ceremony.Ceremony) (retiredKeys, error) {
	if c.Bool(flagNoRetiredKeys) {
		return retiredKeys{}, nil
	}
	status, err := c.Admin.Status(ctx)
	if err != nil || len(status.RetiredKeys) == 0 {
		return retiredKeys{}, err
	}
	if status.Cluster.FeatureLevel < retiredMoveLevel {
		isDestroyed := func(k client.RetiredKey) bool { return k.DestroyedBy != 0 }
		return retiredKeys{keys: slices.DeleteFunc(status.RetiredKeys, isDestroyed)}, nil
	}
	movable, err := c.Admin.MovableRetiredKeys(ctx)
	return retiredKeys{movable.Keys, true}, err
}

// in returns the keys that a crypto unit has.
func (r retiredKeys) in(unit uint32) []client.RetiredKey {
	return slices.DeleteFunc(slices.Clone(r.keys), func(k client.RetiredKey) bool {
		return !slices.Contains(k.Units, unit)
	})
}

// addTo names the retired keys of the order's source in the order, if a recovery unit is a target.
func (r retiredKeys) addTo(o *order.Order) error {
	isRecovery := func(u order.UnitRef) bool { return u.Role == order.Recovery }
	if !r.canMove || !slices.ContainsFunc(o.Subject.Units, isRecovery) {
		return nil
	}
	keys := r.in(o.Generator)
	for _, k := range keys[max(0, len(keys)-order.MaxRetired):] {
		var p masterkey.Pattern
		if err := p.UnmarshalText([]byte(k.Pattern)); err != nil {
			return err
		}
		o.Retired = append(o.Retired, p)
	}
	return nil
}

// ChooseSource sets the source of a recovery, from these crypto units, and the retired keys that
// move. The order must have its targets.
func ChooseSource(ctx context.Context, c *ceremony.Ceremony, o *order.Order, sources ceremony.Units) error {
	retired, err := readRetiredKeys(ctx, c)
	if err != nil {
		return err
	}
	units := map[uint32]ceremony.Unit{}
	for _, u := range sources {
		units[u.Number] = u
	}
	if o.Generator, err = recoverSource(*o, units, 0, retired); err != nil {
		return err
	}
	return retired.addTo(o)
}

// warnAboutMissing names the recovery units that will not have all retired keys after the order.
func (r retiredKeys) warnAboutMissing(c *ceremony.Ceremony, o *order.Order) {
	warned := false
	for _, u := range o.Units {
		gets := map[string]bool{}
		for _, p := range o.RetiredFor(u.Number) {
			gets[p.String()] = true
		}
		missing := slices.DeleteFunc(slices.Clone(r.keys), func(k client.RetiredKey) bool {
			return gets[k.Pattern] || slices.Contains(k.Units, u.Number)
		})
		if u.Role == order.Recovery && len(missing) > 0 {
			command.PrintWarning(c.HumanOutput(), "Crypto unit %d is left without %s that crypto unit %s has.",
				u.Number, command.Plural(len(missing), "retired master key"), command.JoinNumbers(missing[0].Units))
			warned = true
		}
	}
	if !warned {
		return
	}
	advice := "Older backups may need retired master keys. To give them to a crypto unit that has the " +
		"master key already, clear it (`tumbler tke cryptounit-mk-clrcur --units NUM`), and run " +
		"`tumbler tke auto-recover` while a unit that has them responds."
	if !r.canMove {
		advice += " They move only after `tumbler cluster upgrade finalize`."
	}
	command.PrintWrapped(c.HumanOutput(), "", advice)
}
