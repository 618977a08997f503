package ceremony

import (
	"context"
	"fmt"
	"slices"

	"tumbler/api/client"
	"tumbler/cli/command"
)

// CheckMasterKeyStays returns an error if several crypto units are to be erased, and have all the
// copies of the master key. Each node checks only its own unit, so the cluster would refuse the
// last one when the others are erased already. toDestroy is the verification pattern of a master
// key that may be lost, or "".
func (c *Ceremony) CheckMasterKeyStays(ctx context.Context, erased Units, toDestroy string) error {
	key := c.Cluster.CurrentPattern
	isCurrent := func(u Unit) bool { return u.HasMasterKey() && u.Report.Registers.CurrentPattern.String() == key }
	holds := func(u Unit) bool {
		return isCurrent(u) || u.Err == nil && u.Report.Registers.NewPattern.String() == key
	}
	if len(erased) < 2 || key == "" || key == toDestroy || !slices.ContainsFunc(erased, holds) {
		return nil
	}
	stays := func(u Unit) bool {
		return isCurrent(u) && c.isInService(u.Number) && !slices.Contains(erased.Numbers(), u.Number)
	}
	all, err := c.ReadInstanceUnits(ctx)
	if err != nil || slices.ContainsFunc(all, stays) {
		return err
	}
	return &client.Error{Code: "last_master_key_copy",
		Message: fmt.Sprintf("nothing was changed: besides %s, no other crypto unit that answers holds the master key", command.JoinNumbers(erased.Numbers())),
		Hint:    "name fewer crypto units, or start others that hold it. To lose all keys of the instance, zeroize with --destroy-master-key " + command.ShortHash(key)}
}

// CheckMayClear returns an error if the cluster would refuse to clear the current master key
// register of one of several crypto units.
func (c *Ceremony) CheckMayClear(ctx context.Context, units Units) error {
	for _, u := range units {
		if len(units) > 1 && !c.isInService(u.Number) {
			return fmt.Errorf("nothing was changed: crypto unit %d is fenced, or not enrolled. Leave it out (--units)", u.Number)
		}
	}
	return c.CheckMasterKeyStays(ctx, units, "")
}

func (c *Ceremony) isInService(number uint32) bool {
	return slices.ContainsFunc(c.Cluster.Units, func(u client.OrderUnit) bool { return u.Number == number && u.Enrolled && !u.Fenced })
}

// ZeroizeAll zeroizes each crypto unit with its request, and prints them together with those that
// were done before. If a node fails, the error names the units that are erased by then.
func (c *Ceremony) ZeroizeAll(ctx context.Context, units Units, requests []client.ZeroizeRequest, done []ZeroizedUnit) error {
	for n, u := range units {
		one, err := c.Zeroize(ctx, u.UnitRef, requests[n])
		if err != nil {
			if n > 0 {
				err = fmt.Errorf("crypto unit %s was zeroized, but then: %w", command.JoinNumbers(units[:n].Numbers()), err)
			}
			return err
		}
		done = append(done, one)
	}
	return c.PrintZeroized(done)
}
