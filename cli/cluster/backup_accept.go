package cluster

import (
	"context"
	"fmt"
	"math"
	"slices"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
	"tumbler/cli/tke/ceremony"
	"tumbler/cryptounit/order"
	"tumbler/internal/textfile"
)

func acceptCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:      "accept",
		Usage:     "Let this workstation administer a cluster that was restored elsewhere",
		ArgsUsage: "FINGERPRINT",
		Description: "A workstation that did not sign a restore rejects the restored crypto unit, because that has a new fingerprint. `tumbler cluster backup restore` prints " +
			"this command with all its values. Take them from there, and not from a running node.\n\n" +
			"Example:\n   tumbler cluster backup accept --lost --incarnation 2 --unit 3 --instance 0c2f8a5e-9f1b-4c7e-8f53-2f1f0a6f6f10 " +
			"f02d74d567423cdc39c208920cd1220c50e24336c6742e725f1a4c925bc2aac2",
		Flags: slices.Concat([]urfave.Flag{
			command.StringFlag("instance", "`UUID` of the instance"),
			command.StringFlag("incarnation", "`NUMBER` of the restored cluster's incarnation"),
			command.StringFlag("unit", "CRYPTO UNIT `NUM` of the restored crypto unit"),
		}, ceremony.PurposeFlags(), command.OutputFlags(), command.WorkstationFlags()),
		Action: ceremony.Action(s, accept),
	}
}

// acceptLines returns the command that makes another workstation accept a restored cluster.
func acceptLines(r restoredCluster) []string {
	return []string{
		fmt.Sprintf("    tumbler cluster backup accept %s --incarnation %d --unit %d \\", ceremony.PurposeFlag(r.Practice), r.Incarnation, r.Unit),
		fmt.Sprintf("      --instance %s \\", r.Instance),
		fmt.Sprintf("      %s", r.Fingerprint),
	}
}

func accept(_ context.Context, c *ceremony.Ceremony) (err error) {
	var unit order.UnitRef
	restore := order.Order{Incarnation: 1} // which incarnation the backup had matters only to a workstation that knows none
	if unit.Number, err = c.UnitNumber("unit"); err != nil {
		return err
	}
	if restore.Subject.Incarnation, _, err = c.Uint("incarnation", 2, math.MaxUint32); err != nil {
		return err
	}
	restore.Instance, err = order.ParseID(c.String("instance", ""))
	if err != nil || unit.Number == 0 || restore.Subject.Incarnation == 0 || unit.Identity.UnmarshalText(textfile.HexDigits(c.Args[0])) != nil {
		return c.UsageErrorf("give --instance, --incarnation, --unit and the fingerprint as `tumbler cluster backup restore` printed them")
	}
	restore.Subject.Units = []order.UnitRef{unit}
	practice, err := c.AskPractice()
	if err != nil {
		return err
	}
	if err := c.OpenDir(); err != nil {
		return err
	}
	if err := c.Dir.RememberRestored(&restore, practice); err != nil {
		return err
	}
	original := "It rejects the original cluster from now on."
	if practice {
		original = "The original cluster stays in use."
	}
	return c.PrintOK(map[string]any{"incarnation": restore.Subject.Incarnation, "practice": practice},
		fmt.Sprintf("This workstation accepts incarnation %d.", restore.Subject.Incarnation), original)
}
