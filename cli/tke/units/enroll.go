package units

import (
	"context"
	"fmt"
	"slices"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/ceremony"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// EnrollCommand returns `tke enroll`.
func EnrollCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "enroll",
		Usage: "Add crypto units, whose nodes have joined the cluster, to the instance",
		Description: "The signature threshold sets how many administrators must sign. The crypto units get the instance's administrators from the order. They get the master\n" +
			"key with `tumbler tke auto-recover`. If the command was interrupted, run it again to continue.\n\n" +
			"Example:\n   tumbler tke enroll --units 6 --fingerprints fingerprints.txt",
		Flags: ceremony.OrderFlags(
			command.StringFlag("units", "CRYPTO UNIT `NUM`s, separated by spaces or commas. Default: all that are not part of the instance yet"),
			ceremony.FingerprintsFlag(),
			ceremony.AddedFingerprintsFlag(),
		),
		Action: ceremony.Action(s, enroll),
	}
}

func enroll(ctx context.Context, c *ceremony.Ceremony) error {
	chosen, err := c.UnitNumbers("units")
	if err != nil {
		return err
	}
	if err := c.Open(ctx); err != nil {
		return err
	}
	if err := c.CheckReady(); err != nil {
		return err
	}
	err = c.WaitForUnits(ctx, func(ctx context.Context) (string, error) { return c.CheckRegistered(ctx, chosen) })
	if err != nil {
		return err
	}
	added, enrolled, err := chooseUnits(c, chosen)
	if err != nil {
		return err
	}
	if len(added) == 0 && len(chosen) == 0 {
		return c.PrintOK(ceremony.UnitsChanged{Units: []uint32{}}, "All crypto units that have joined the cluster are already part of the instance.")
	}
	if len(added) == 0 { // an earlier run has enrolled all chosen crypto units
		c.Infof("Crypto unit %s is already part of the instance: nothing was signed.", command.JoinNumbers(chosen))
		return c.FinishEnroll(ctx, "", enrolled)
	}
	o, err := c.Draft(order.Enroll)
	if err != nil {
		return err
	}
	o.Subject.Units = added
	o.Units = append(o.Units, added...)
	ceremony.SortUnits(o.Units)
	units, err := c.ReadUnits(ctx, added)
	if err != nil {
		return err
	}
	for _, u := range units {
		if err := checkNew(u, c.Cluster.Administrators, o); err != nil {
			return err
		}
	}
	if err := c.CheckOrderUnits(&o, units.Numbers()...); err != nil {
		return err
	}
	digest, err := c.SignAndSubmit(ctx, o)
	if err != nil || digest == "" {
		return err
	}
	return c.FinishEnroll(ctx, digest, added)
}

// chooseUnits returns the chosen crypto units, or all that have joined the cluster if none are
// chosen. added are those that are not part of the instance yet, and enrolled those that are.
func chooseUnits(c *ceremony.Ceremony, chosen []uint32) (added, enrolled []order.UnitRef, err error) {
	all, err := ceremony.UnitRefs(c.Cluster.Units)
	if err != nil {
		return nil, nil, err
	}
	for _, n := range chosen {
		if !slices.Contains(ceremony.NumbersOf(all), n) {
			return nil, nil, fmt.Errorf("crypto unit %d has not registered: start its node, and have it join the cluster (`tumbler cluster join`)", n)
		}
	}
	for _, u := range all {
		isEnrolled := slices.ContainsFunc(c.Cluster.Units, func(shown client.OrderUnit) bool { return shown.Number == u.Number && shown.Enrolled })
		switch {
		case len(chosen) > 0 && !slices.Contains(chosen, u.Number):
		case isEnrolled:
			enrolled = append(enrolled, u)
		default:
			added = append(added, u)
		}
	}
	return added, enrolled, nil
}

// checkNew returns an error if a crypto unit cannot be added to the instance: it does not respond,
// or belongs to another instance.
func checkNew(u ceremony.Unit, administrators []byte, o order.Order) error {
	if err := u.CheckRole(); err != nil {
		return err
	}
	if u.HasOtherAdministrators(administrators) {
		return fmt.Errorf("crypto unit %d has other administrators or thresholds than the instance: start its node with an empty data_dir, which creates a new crypto unit", u.Number)
	}
	r := u.Report.Registers
	if r.New != masterkey.NewRegisterEmpty || r.Current != masterkey.CurrentRegisterEmpty && r.CurrentPattern != o.CurrentPattern {
		return fmt.Errorf("crypto unit %d has another master key than the instance: start its node with an empty data_dir, which creates a new crypto unit", u.Number)
	}
	return nil
}

// UnenrollCommand returns `tke unenroll`.
func UnenrollCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "unenroll",
		Usage: "Remove crypto units from the instance, and their nodes from the cluster",
		Description: "The signature threshold sets how many administrators must sign. The crypto units may be down or lost. A node that is running stops. If somebody else may\n" +
			"have a removed crypto unit, replace the master key afterwards: the removed one does not get the new key.\n\n" +
			"Example:\n   tumbler tke unenroll --units 5 --yes",
		Flags:  ceremony.OrderFlags(command.StringFlag("units", "CRYPTO UNIT `NUM`s, separated by spaces or commas"), command.YesFlag("remove the crypto units")),
		Action: ceremony.Action(s, unenroll),
	}
}

// removesLastRecoveryUnit reports whether the instance has recovery units, and all of them are
// among those with these numbers.
func removesLastRecoveryUnit(units []client.OrderUnit, numbers []uint32) bool {
	recovery := slices.DeleteFunc(slices.Clone(units), func(u client.OrderUnit) bool { return !u.Enrolled || u.Role != order.Recovery.String() })
	return len(recovery) > 0 && !slices.ContainsFunc(recovery, func(u client.OrderUnit) bool { return !slices.Contains(numbers, u.Number) })
}

func unenroll(ctx context.Context, c *ceremony.Ceremony) error {
	chosen, err := c.ParseUnitNumbers(c.String("units", ""))
	if err != nil {
		return err
	}
	if err := c.Open(ctx); err != nil {
		return err
	}
	if err := c.CheckReady(); err != nil {
		return err
	}
	removed, err := unitsToRemove(c, chosen)
	if err != nil {
		return err
	}
	if err := checkUnitsExisted(ctx, c, chosen); err != nil {
		return err
	}
	if len(removed) == 0 {
		c.Infof("Crypto unit %s is no longer part of the instance: nothing was signed.", command.JoinNumbers(chosen))
		return c.FinishUnenroll(ctx, "", chosen)
	}
	if removesLastRecoveryUnit(c.Cluster.Units, ceremony.NumbersOf(removed)) {
		command.PrintWarning(c.HumanOutput(), "No recovery unit will be left. The cluster loses its retired master keys, and has no automatic rotation until you add one. "+
			"Keep the backups and the sealing key of the old node.")
	}
	c.WarnAboutKeysIn(ctx, ceremony.NumbersOf(removed))
	if err := c.Confirm("Remove crypto unit %s from the instance, and its node from the cluster?", command.JoinNumbers(ceremony.NumbersOf(removed))); err != nil {
		return err
	}
	o, err := c.Draft(order.Unenroll)
	if err != nil {
		return err
	}
	o.Subject.Units = removed
	digest, err := c.SignAndSubmit(ctx, o)
	if err != nil || digest == "" {
		return err
	}
	return c.FinishUnenroll(ctx, digest, chosen)
}

// checkUnitsExisted returns an error if one of the chosen crypto units never existed. If an earlier
// run of the command removed a crypto unit, the cluster still lists its node as a removed member.
func checkUnitsExisted(ctx context.Context, c *ceremony.Ceremony, chosen []uint32) error {
	members, err := c.Admin.Members(ctx)
	if err != nil {
		return err
	}
	for _, n := range chosen {
		if !slices.ContainsFunc(c.Cluster.Units, func(u client.OrderUnit) bool { return u.Number == n }) &&
			!slices.ContainsFunc(members.Members, func(m client.Member) bool { return m.Number == n }) && !slices.Contains(members.Removed, n) {
			return noUnitError(n)
		}
	}
	return nil
}

func noUnitError(number uint32) error {
	return fmt.Errorf("there is no crypto unit %d: `tumbler tke cryptounits` lists them", number)
}

// unitsToRemove returns the chosen crypto units that are part of the instance. It returns an error
// if a chosen crypto unit has joined the cluster, but is not part of the instance.
func unitsToRemove(c *ceremony.Ceremony, chosen []uint32) ([]order.UnitRef, error) {
	units, err := ceremony.InstanceUnits(c.Cluster)
	if err != nil {
		return nil, err
	}
	var removed []order.UnitRef
	operational := 0
	for _, u := range units {
		if slices.Contains(chosen, u.Number) {
			removed = append(removed, u)
		} else if u.Role == order.Operational {
			operational++
		}
	}
	for _, u := range c.Cluster.Units {
		if !u.Enrolled && slices.Contains(chosen, u.Number) {
			return nil, fmt.Errorf("crypto unit %d is not part of the instance: to remove its node from the cluster, run `tumbler cluster leave --number %d`", u.Number, u.Number)
		}
	}
	if len(removed) > 0 && operational == 0 {
		return nil, fmt.Errorf("crypto unit %s cannot be removed: no operational crypto unit would remain, and no key could be used. Add another one first (`tumbler tke enroll`)", command.JoinNumbers(chosen))
	}
	return removed, nil
}
