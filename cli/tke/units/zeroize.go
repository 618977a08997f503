package units

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/ceremony"
	"tumbler/cli/tke/signing"
	"tumbler/cli/tke/signrequest"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

const flagDestroyMasterKey = "destroy-master-key"

// ZeroizeCommand returns `tke cryptounit-zeroize`.
func ZeroizeCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "cryptounit-zeroize",
		Usage: "Clear everything in crypto units: master keys, administrators and identity",
		Description: "As many of a crypto unit's own administrators sign as its signature threshold says, and nobody in imprint mode. Afterwards it is a new crypto unit in\n" +
			"imprint mode. Remove the previous one from the instance (`tumbler tke unenroll`), and add the new one (`enroll`, `auto-recover`).\n\n" +
			"The last crypto unit with the master key is only zeroized if --destroy-master-key names that key.\n\n" +
			"If a node does not start because its crypto unit was restored from an old file, start it with `tumbler node run --maintenance` first.\n\n" +
			"Example:\n   tumbler tke cryptounit-zeroize --units 5",
		Flags: ceremony.OrderFlags(
			command.StringFlag("units", "CRYPTO UNIT `NUM`s, separated by spaces or commas"),
			DestroyMasterKeyFlag(),
			command.YesFlag("zeroize the crypto units"),
		),
		Action: ceremony.Action(s, zeroize),
	}
}

// DestroyMasterKeyFlag returns --destroy-master-key. With it administrators agree to lose the
// master key, if no other crypto unit has it.
func DestroyMasterKeyFlag() urfave.Flag {
	return command.StringFlag(flagDestroyMasterKey, "verification `PATTERN` of the current master key, or its first 16 digits: destroy it, and all keys under it, if no other crypto unit has it")
}

// MasterKeyToDestroy returns the verification pattern that --destroy-master-key names, or "".
func MasterKeyToDestroy(c *ceremony.Ceremony) string {
	given, current := c.String(flagDestroyMasterKey, ""), c.Cluster.CurrentPattern
	if len(given) >= len(command.ShortHash(current)) && strings.HasPrefix(current, given) {
		return current
	}
	return given
}

func zeroize(ctx context.Context, c *ceremony.Ceremony) error {
	chosen, err := c.ParseUnitNumbers(c.String("units", ""))
	if err != nil {
		return err
	}
	if err := c.CheckExclusive(ceremony.FlagOrder, flagDestroyMasterKey); err != nil { // --destroy-master-key is not signed; `tumbler tke order submit` has the same flag
		return err
	}
	if err := c.Open(ctx); err != nil {
		return err
	}
	units, done, err := unitsToZeroize(ctx, c, chosen)
	if err != nil {
		return err
	}
	if len(units) == 0 {
		c.Infof("All these crypto units were zeroized before: nothing was changed.")
		return c.PrintZeroized(done)
	}
	if !c.Has(ceremony.FlagOrder) { // otherwise the command that submits the file checks it
		if err := c.CheckMasterKeyStays(ctx, units, MasterKeyToDestroy(c)); err != nil {
			return err
		}
	}
	if !c.JSON {
		showUnitsToZeroize(c.Streams.Out, units)
	}
	c.WarnAboutKeysIn(ctx, units.Numbers())
	if err := c.Confirm("Are you sure you want to zeroize the selected crypto units?"); err != nil {
		return err
	}
	if c.Has(ceremony.FlagOrder) {
		return passZeroizeRequest(ctx, c, units)
	}
	// All approvals are signed before the first crypto unit is zeroized: a wrong password must not
	// leave the work half done.
	requests := make([]client.ZeroizeRequest, len(units))
	keys := map[string][]signing.SignatureKey{} // by list of administrators, so that each key is opened once
	for n, u := range units {
		requests[n].MasterKey = MasterKeyToDestroy(c)
		if u.InImprintMode() {
			continue
		}
		list := string(u.Report.Administrators)
		if keys[list] == nil {
			if keys[list], err = c.OpenQuorum(u.Administrators, int(u.Administrators.SignatureThreshold)); c.LacksQuorum(err) {
				return passZeroizeRequest(ctx, c, units)
			} else if err != nil {
				return err
			}
		}
		approval := order.Approval{Step: order.StepZeroize, Unit: u.Identity, Generation: u.Generation}
		if requests[n].Approval, err = ceremony.SignUnitApproval(approval, keys[list]); err != nil {
			return err
		}
	}
	return c.ZeroizeAll(ctx, units, requests, done)
}

// passZeroizeRequest passes approvals to other workstations, for crypto units that have the same
// administrators.
func passZeroizeRequest(ctx context.Context, c *ceremony.Ceremony, units ceremony.Units) error {
	r := &signrequest.SigningRequest{Administrators: units[0].Administrators}
	var err error
	if r.Instance, err = order.ParseID(c.Cluster.Instance); err != nil {
		return fmt.Errorf("decoding the instance's ID: %w", err)
	}
	for _, u := range units {
		if u.InImprintMode() {
			return fmt.Errorf("crypto unit %d is in imprint mode, and needs no signature: run the command without --%s", u.Number, ceremony.FlagOrder)
		}
		if string(u.Report.Administrators) != string(units[0].Report.Administrators) {
			return fmt.Errorf("crypto units %d and %d have different administrators or thresholds: write a file for each", units[0].Number, u.Number)
		}
		approval := order.Approval{Step: order.StepZeroize, Incarnation: uint64(c.Cluster.Incarnation), Unit: u.Identity, Generation: u.Generation}
		if err := r.AddApproval(u.Number, approval); err != nil {
			return err
		}
	}
	_, err = c.SignOrPass(ctx, r)
	return err
}

// unitsToZeroize reads the chosen crypto units. done has the crypto units that were zeroized
// before, and units the others.
func unitsToZeroize(ctx context.Context, c *ceremony.Ceremony, chosen []uint32) (units ceremony.Units, done []ceremony.ZeroizedUnit, err error) {
	refs, err := ceremony.UnitRefs(c.Cluster.Units)
	if err != nil {
		return nil, nil, err
	}
	for _, n := range chosen {
		if !slices.Contains(ceremony.NumbersOf(refs), n) {
			return nil, nil, noUnitError(n)
		}
	}
	refs = slices.DeleteFunc(refs, func(u order.UnitRef) bool { return !slices.Contains(chosen, u.Number) })
	if _, err := c.Dir.CheckIdentities(ceremony.IncarnationOf(c.Cluster), ceremony.Identities(refs)); err != nil {
		return nil, nil, err
	}
	all, err := c.ReadUnits(ctx, refs)
	if err != nil {
		return nil, nil, err
	}
	for _, u := range all {
		if now, ok := u.FindZeroized(); ok {
			done = append(done, now)
		} else if u.Err != nil {
			return nil, nil, fmt.Errorf("%w: start its node, with --maintenance if the crypto unit was restored from an old file", u.Err)
		} else {
			units = append(units, u)
		}
	}
	return units, done, nil
}

func showUnitsToZeroize(w io.Writer, units ceremony.Units) {
	t := command.NewTable("UNIT", "TYPE", "LOCATION", "CURRENT MASTER KEY", "RETIRED KEYS")
	for _, u := range units {
		register := u.Report.Registers.Current.String()
		if u.Report.Registers.Current == masterkey.CurrentRegisterValid {
			register += " " + command.ShortHash(u.Report.Registers.CurrentPattern.String())
		}
		t.AddRow(u.Number, strings.ToUpper(u.Report.Role.String()), formatLocation(u.Shown.Location), register, u.Report.Retired)
	}
	t.Print(w)
}
