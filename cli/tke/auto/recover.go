package auto

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/ceremony"
	"tumbler/cli/tke/signrequest"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// RecoverCommand returns `tke auto-recover`.
func RecoverCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:    "auto-recover",
		Aliases: []string{"auto-mk-recover"},
		Usage:   "Give the master key to crypto units of the instance that do not have it",
		Description: "The signature threshold sets how many administrators must sign. A crypto unit that has the master key encrypts it for the others. If you end the command\n" +
			"with Ctrl-C, the recovery continues. Run it again to follow the same recovery: it then signs nothing, and fails if a flag does not match that\n" +
			"recovery.\n\n" +
			"Recovery units also get the retired master keys of the source, to restore old backups.\n\n" +
			"Examples:\n   tumbler tke auto-recover\n   tumbler tke auto-recover --units 6 --source 4",
		Flags: ceremony.OrderFlags(
			command.StringFlag("units", "CRYPTO UNIT `NUM`s that get the master key, separated by spaces or commas. Default: all whose registers are Empty"),
			command.StringFlag("source", "CRYPTO UNIT `NUM` that provides the master key. Default: the recovery unit with the most retired master keys that has it, or else the first operational one"),
			command.BoolFlag(flagNoRetiredKeys, "give recovery units only the current master key"),
			ceremony.DetachFlag(),
			ceremony.FingerprintsFlag(),
			ceremony.ConfirmFingerprintsFlag(),
		),
		Action: ceremony.Action(s, recoverKey),
	}
}

func recoverKey(ctx context.Context, c *ceremony.Ceremony) error {
	chosen, err := c.UnitNumbers("units")
	if err != nil {
		return err
	}
	source, err := c.UnitNumber("source")
	if err != nil {
		return err
	}
	if err := c.Open(ctx); err != nil {
		return err
	}
	if open := c.Cluster.Open; open != nil && open.Kind == order.Recover.String() {
		if err := checkRecovery(ctx, c, chosen); err != nil {
			return err
		}
		command.PrintLine(c.HumanOutput(), "A recovery is already in progress (order %d, %s): nothing was signed.", open.Number, open.State)
		return followRecovery(ctx, c, open.Digest)
	}
	if err := c.CheckReady(); err != nil {
		return err
	}
	o, err := c.Draft(order.Recover)
	if err != nil {
		return err
	}
	if err := c.CheckOrderUnits(&o); err != nil {
		return err
	}
	units, err := c.ReadResponding(ctx, o.Units)
	if err != nil {
		return err
	}
	if o.Subject.Units, err = recoverTargets(o, units, chosen); err != nil {
		return err
	}
	unreachable := slices.DeleteFunc(ceremony.NumbersOf(o.Units), func(n uint32) bool { return units[n].Report != nil })
	if len(chosen) > 0 { // recoverTargets has checked that these respond
		unreachable = nil
	}
	retired, err := readRetiredKeys(ctx, c)
	if err != nil {
		return err
	}
	if len(o.Subject.Units) == 0 {
		retired.warnAboutMissing(c, &o)
	}
	const problem = "crypto unit %s does not respond, and may not have the master key: start its node, and run the command again"
	switch {
	case len(o.Subject.Units) == 0 && len(unreachable) > 0:
		return fmt.Errorf("%w: "+problem+". All other crypto units have the master key", command.ErrIncomplete, command.JoinNumbers(unreachable))
	case len(o.Subject.Units) == 0 && len(chosen) > 0:
		return c.PrintOK(map[string]any{"units": []uint32{}}, "Crypto unit "+command.JoinNumbers(chosen)+" has the master key: there is nothing to recover.")
	case len(o.Subject.Units) == 0:
		return c.PrintOK(map[string]any{"units": []uint32{}}, "Every crypto unit of the instance has the master key: there is nothing to recover.")
	case len(unreachable) > 0:
		command.PrintWarning(c.HumanOutput(), problem+".", command.JoinNumbers(unreachable))
	}
	if o.Generator, err = recoverSource(o, units, source, retired); err != nil {
		return err
	}
	o.Subject.Pattern = o.CurrentPattern
	if err := retired.addTo(&o); err != nil {
		return err
	}
	signrequest.ShowRetired(c.HumanOutput(), &o)
	retired.warnAboutMissing(c, &o)
	digest, err := c.SignAndSubmit(ctx, o)
	if err != nil || digest == "" {
		return err
	}
	c.Infof("Master key recovery started: from crypto unit %d to %s.", o.Generator, command.JoinNumbers(ceremony.NumbersOf(o.Subject.Units)))
	if units[o.Generator].Report.Registers.CurrentPattern != o.CurrentPattern {
		c.Infof("This is a retired master key. Replace it after the recovery (`tumbler tke auto-mk-rotate`).")
	}
	return followRecovery(ctx, c, digest)
}

// checkRecovery returns an error if a flag does not match the recovery in progress, or if a chosen
// crypto unit neither has the master key nor gets it.
func checkRecovery(ctx context.Context, c *ceremony.Ceremony, chosen []uint32) error {
	_, o, err := c.DecodeActiveOrder()
	if err != nil {
		return err
	}
	if err := c.CheckFlagsMatch(o); err != nil {
		return err
	}
	if c.Bool(flagNoRetiredKeys) && len(o.Retired) > 0 {
		return ceremony.FlagMismatchError(o, flagNoRetiredKeys, "true", "false")
	}
	recovered := ceremony.NumbersOf(o.Subject.Units)
	others := slices.DeleteFunc(slices.Clone(chosen), func(n uint32) bool { return slices.Contains(recovered, n) })
	if len(others) == 0 {
		return nil
	}
	units, err := c.ReadResponding(ctx, o.Units)
	if err != nil {
		return err
	}
	for _, n := range others {
		if r := units[n].Report; r == nil || r.Registers.CurrentPattern != o.CurrentPattern {
			return ceremony.FlagMismatchError(o, "units", strconv.Itoa(int(n)), command.JoinNumbers(recovered))
		}
	}
	return nil
}

// recoverTargets returns the crypto units with empty registers, among the chosen ones, or among all
// that respond. units has those that respond.
func recoverTargets(o order.Order, units map[uint32]ceremony.Unit, chosen []uint32) ([]order.UnitRef, error) {
	var targets []order.UnitRef
	for _, ref := range o.Units {
		r, isChosen := units[ref.Number].Report, slices.Contains(chosen, ref.Number)
		switch {
		case len(chosen) > 0 && !isChosen:
		case r != nil && r.Registers == masterkey.Empty():
			targets = append(targets, ref)
		case isChosen && r == nil:
			return nil, fmt.Errorf("crypto unit %d does not respond: start its node", ref.Number)
		case isChosen && r.Registers.CurrentPattern != o.CurrentPattern:
			return nil, fmt.Errorf("crypto unit %d has another master key, %v: remove it from the instance (`tumbler tke unenroll`), and add a new crypto unit", ref.Number, r.Registers.CurrentPattern)
		}
	}
	for _, n := range chosen {
		if _, ok := o.Unit(n); !ok {
			return nil, fmt.Errorf("crypto unit %d is not part of the instance: add it first (`tumbler tke enroll`)", n)
		}
	}
	return targets, nil
}

// recoverSource returns the crypto unit that provides the master key: the chosen one, or else one
// that has it: recovery units first, and among them the one with the most retired keys. After a
// restore from an old backup, perhaps no crypto unit has this master key as its current one. Then a
// recovery unit may have it as a retired key.
func recoverSource(o order.Order, units map[uint32]ceremony.Unit, chosen uint32, retired retiredKeys) (uint32, error) {
	has := func(r *order.Report) bool { return r.Registers.CurrentPattern == o.CurrentPattern }
	mayHave := func(r *order.Report) bool { return r.Role == order.Recovery && r.Retired > 0 }
	if chosen != 0 {
		if r := units[chosen].Report; r == nil || !has(r) && !mayHave(r) {
			return 0, fmt.Errorf("crypto unit %d does not respond, or does not have the master key %v: choose another --source", chosen, o.CurrentPattern)
		}
		return chosen, nil
	}
	candidates := slices.Clone(o.Units)
	slices.SortStableFunc(candidates, func(a, b order.UnitRef) int { return len(retired.in(b.Number)) - len(retired.in(a.Number)) })
	for _, suitable := range []func(*order.Report) bool{has, mayHave} {
		for _, role := range []order.Role{order.Recovery, order.Operational} {
			for _, ref := range candidates {
				if r := units[ref.Number].Report; r != nil && ref.Role == role && suitable(r) && r.Registers.New == masterkey.NewRegisterEmpty {
					return ref.Number, nil
				}
			}
		}
	}
	return 0, fmt.Errorf("no crypto unit that responds has the master key %v: start one that has it", o.CurrentPattern)
}

func followRecovery(ctx context.Context, c *ceremony.Ceremony, digest string) error {
	if c.Bool("detach") {
		return c.PrintDetached(digest)
	}
	status, err := c.Follow(ctx, digest)
	if err != nil {
		return err
	}
	if status.State != client.StateComplete {
		return errors.New("the recovery was cancelled: run the command again")
	}
	if len(status.Fenced) > 0 {
		return fmt.Errorf("%w: crypto unit %s did not confirm the recovery, and was fenced. Start its node: it installs the master key before it serves", command.ErrIncomplete, command.JoinNumbers(status.Fenced))
	}
	return c.PrintOK(status, "The master key was recovered.")
}
