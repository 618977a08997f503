package registers

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/ceremony"
	"tumbler/cli/tke/signrequest"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

func clearNew(ctx context.Context, c *ceremony.Ceremony) error {
	if err := c.Open(ctx); err != nil {
		return err
	}
	if c.Cluster.Open == nil {
		return reportNothingToClear(ctx, c)
	}
	return c.CancelOrder(ctx, "The new master key register has been cleared in the selected crypto units.")
}

// reportNothingToClear succeeds if the new master key registers are empty, or will be as soon as
// their nodes are running.
func reportNothingToClear(ctx context.Context, c *ceremony.Ceremony) error {
	if err := noOrderError(ctx, c); !errors.Is(err, errNothingLoaded) {
		return err
	}
	units, err := c.ReadInstanceUnits(ctx)
	if err != nil {
		return err
	}
	for _, u := range units {
		if u.Err == nil && u.Report.Registers.New != masterkey.NewRegisterEmpty {
			return fmt.Errorf("no order is in progress, but the new master key register of crypto unit %d is not Empty: it is cleared automatically when the node has caught up with the cluster", u.Number)
		}
	}
	unreachable := []uint32{}
	for _, u := range c.Cluster.Units {
		if !u.Alive {
			unreachable = append(unreachable, u.Number)
		}
	}
	if len(unreachable) > 0 {
		return c.PrintOK(map[string]any{"cleared": []uint32{}, "unreachable": unreachable}, fmt.Sprintf(
			"There is nothing to clear. Crypto unit %s does not respond: it clears its new master key register automatically when its node is running.", command.JoinNumbers(unreachable)))
	}
	return c.PrintOK(map[string]any{"cleared": []uint32{}}, "There is nothing to clear: the new master key registers are Empty.")
}

func clearCurrent(ctx context.Context, c *ceremony.Ceremony) error {
	chosen, err := c.UnitNumbers("units")
	if err != nil {
		return err
	}
	if err := c.Open(ctx); err != nil {
		return err
	}
	if err := c.CheckNoActiveOrder(); err != nil {
		return err
	}
	units, err := unitsToClear(ctx, c, chosen)
	if err != nil {
		return err
	}
	if len(units) == 0 {
		return c.PrintOK(map[string]any{"cleared": []uint32{}}, "There is nothing to clear: the current master key registers are Empty.")
	}
	if !c.JSON {
		t := command.NewTable("CRYPTO UNIT", "CURRENT MASTER KEY REGISTER")
		for _, u := range units {
			t.AddRow(u.Number, u.Report.Registers.CurrentPattern)
		}
		t.Print(c.Streams.Out)
	}
	if err := c.Confirm("Clear the current master key register of these crypto units? They cannot use any key then."); err != nil {
		return err
	}
	r, err := newClearRequest(c.Cluster, units)
	if err != nil {
		return err
	}
	if written, err := c.SignOrPass(ctx, r); err != nil || written {
		return err
	}
	return c.ClearCurrent(ctx, r.Approvals)
}

// newClearRequest returns what administrators sign: an approval for each crypto unit.
func newClearRequest(cluster client.OrderContext, units ceremony.Units) (*signrequest.SigningRequest, error) {
	r := &signrequest.SigningRequest{Administrators: units[0].Administrators}
	var err error
	if r.Instance, err = order.ParseID(cluster.Instance); err != nil {
		return nil, fmt.Errorf("decoding the instance's ID: %w", err)
	}
	id, err := order.ParseID(cluster.Cluster)
	if err != nil {
		return nil, fmt.Errorf("decoding the cluster's ID: %w", err)
	}
	for _, u := range units {
		if !bytes.Equal(u.Report.Administrators, units[0].Report.Administrators) {
			return nil, fmt.Errorf("crypto units %d and %d have different administrators or thresholds: clear them one at a time (--units)", units[0].Number, u.Number)
		}
		approval := order.Approval{Step: order.StepClearCurrent, Cluster: id, Incarnation: uint64(cluster.Incarnation), Unit: u.Identity, Generation: u.Generation}
		if err := r.AddApproval(u.Number, approval); err != nil {
			return nil, err
		}
	}
	return r, nil
}

// unitsToClear returns the chosen crypto units, or else the selected ones, that have a master key.
// It returns an error if no other crypto unit has it.
func unitsToClear(ctx context.Context, c *ceremony.Ceremony, chosen []uint32) (ceremony.Units, error) {
	all, err := c.ReadInstanceUnits(ctx)
	if err != nil {
		return nil, err
	}
	if err := c.CheckKnownIdentities(); err != nil {
		return nil, err
	}
	for _, n := range chosen {
		if !slices.Contains(all.Numbers(), n) {
			return nil, fmt.Errorf("there is no crypto unit %d in this instance: `tumbler tke cryptounits` lists them", n)
		}
	}
	var toClear ceremony.Units
	isKept := false
	for _, u := range all {
		isChosen := slices.Contains(chosen, u.Number)
		if len(chosen) == 0 {
			if isChosen, err = c.Dir.UnitSelected(c.Cluster.Instance, u.Number); err != nil {
				return nil, err
			}
		}
		switch {
		case !isChosen:
			isKept = isKept || u.HasMasterKey() && u.Report.Registers.CurrentPattern.String() == c.Cluster.CurrentPattern
		case u.Err != nil:
			return nil, fmt.Errorf("%w: start its node", u.Err)
		case u.InImprintMode():
			return nil, imprintModeError(u)
		case u.HasMasterKey():
			toClear = append(toClear, u)
		}
	}
	if len(toClear) > 0 && !isKept {
		return nil, errors.New("no other crypto unit that responds has the master key, and all keys under it would be lost: clear fewer crypto units (--units, or `tumbler tke cryptounit-rm`). " +
			"To replace the master key, run `tumbler tke cryptounit-mk-rotate`; to destroy it with all keys, run `tumbler tke cryptounit-zeroize`")
	}
	return toClear, c.CheckMayClear(ctx, toClear)
}
