// Package registers has the commands about master key registers: key parts in files and on smart
// cards, and loading, committing, rotating and clearing registers. It also has the commands about
// retired master keys.
package registers

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/ceremony"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// Commands returns the commands that load, commit, rotate and clear registers.
func Commands(s command.Streams) []*urfave.Command {
	return []*urfave.Command{
		loadCommand(s),
		{
			Name:  "cryptounit-mk-commit",
			Usage: "Commit the new master key in every crypto unit",
			Description: "The signature threshold sets how many administrators must sign. The command first shows the verification pattern that they sign.\n" +
				"If the master key replaces another one, all keys are then rewrapped automatically.\n" +
				"Programs keep working: the restricted policy takes effect with `cryptounit-mk-rotate`.\n" +
				"(Until an upgrade from release 0.1.0 is finalized, it begins with this command.)\n\n" +
				"Example:\n   tumbler tke cryptounit-mk-commit --keynum 1,2",
			Flags:  ceremony.OrderFlags(ceremony.FingerprintsFlag(), ceremony.ConfirmFingerprintsFlag()),
			Action: ceremony.Action(s, commit),
		},
		{
			Name:  "cryptounit-mk-rotate",
			Usage: "Make the committed master key the current one as soon as all keys are rewrapped",
			Description: "One administrator signs. The cluster does the work, even if this command ends. Run it again to see the progress.\n\n" +
				"Example:\n   tumbler tke cryptounit-mk-rotate --keynum 1 --yes",
			Flags:  ceremony.OrderFlags(ceremony.FingerprintsFlag(), command.YesFlag("rotate the master key"), ceremony.DetachFlag()),
			Action: ceremony.Action(s, rotate),
		},
		{
			Name:  "cryptounit-mk-setimm",
			Usage: "Make the committed first master key the current one",
			Description: "One administrator signs. The command fails if a crypto unit has a master key already, because all keys under that would be lost:\n" +
				"`cryptounit-mk-rotate` replaces a master key.\n\n" +
				"Example:\n   tumbler tke cryptounit-mk-setimm --keynum 1 --yes",
			Flags:  ceremony.OrderFlags(ceremony.FingerprintsFlag(), command.YesFlag("make it the current master key")),
			Action: ceremony.Action(s, setImmediate),
		},
		{
			Name:  "cryptounit-mk-clrnew",
			Usage: "Clear the new master key registers, which cancels the order in progress",
			Description: "One administrator signs. The current master key stays. An order can no longer be cancelled when its master key is the current one.\n\n" +
				"Example:\n   tumbler tke cryptounit-mk-clrnew --keynum 1 --yes",
			Flags:  ceremony.OrderFlags(command.YesFlag("cancel the order"), ceremony.DetachFlag()),
			Action: ceremony.Action(s, clearNew),
		},
		{
			Name:  "cryptounit-mk-clrcur",
			Usage: "Clear the current master key register of crypto units",
			Description: "For each crypto unit, as many of its administrators sign as its signature threshold says. The command fails if no other crypto unit has\n" +
				"the master key. To load it again, run `tumbler tke auto-recover`.\n\n" +
				"Example:\n   tumbler tke cryptounit-mk-clrcur --units 3",
			Flags: ceremony.OrderFlags(command.StringFlag("units", "CRYPTO UNIT `NUM`s, separated by spaces or commas. Default: the selected ones"),
				command.YesFlag("clear the registers")),
			Action: ceremony.Action(s, clearCurrent),
		},
	}
}

const (
	messageCommitted    = "The new master key register has been committed in the selected crypto units."
	messageSetImmediate = "Set immediate completed successfully in the selected crypto units."
)

// errNothingLoaded means that no order whose master key comes from key parts is in progress.
var errNothingLoaded = errors.New("the new master key registers are Empty: load a master key first (`tumbler tke cryptounit-mk-load`)")

// noOrderError returns why there is no order to continue.
func noOrderError(ctx context.Context, c *ceremony.Ceremony) error {
	units, err := c.ReadInstanceUnits(ctx)
	if err != nil {
		return err
	}
	for _, u := range units {
		if u.InImprintMode() {
			return imprintModeError(u)
		}
	}
	last, err := c.Admin.Rotation(ctx)
	if err != nil {
		return err
	}
	if o := last.Order; o != nil && o.KeyParts > 0 { // if this is a second run of the command, the user wants to know how the order ended
		return fmt.Errorf("%w. The last order with key parts, order %d (%s), is %s", errNothingLoaded, o.Number, o.Kind, last.State)
	}
	return errNothingLoaded
}

func imprintModeError(u ceremony.Unit) error {
	return command.ReturnCodeErrorf(command.ReturnImprintMode, 0, "crypto unit %d is in imprint mode: set its administrators and thresholds first (`tumbler tke cryptounit-admin-add`, then `cryptounit-thrhld-set`)", u.Number)
}

// finishedByParts returns the newest order with key parts, if it is of one of these kinds and made
// the current master key, or else nil.
func finishedByParts(ctx context.Context, c *ceremony.Ceremony, kinds ...order.Kind) (*client.RotationStatus, error) {
	last, err := c.FinishedOrder(ctx, func(o client.RotationOrder) bool { return o.KeyParts > 0 })
	if last != nil && !slices.ContainsFunc(kinds, func(k order.Kind) bool { return k.String() == last.Order.Kind }) {
		last = nil
	}
	return last, err
}

// readActiveOrder returns the order in progress, or an error that says why there is none.
func readActiveOrder(ctx context.Context, c *ceremony.Ceremony) (*ceremony.ActiveOrder, error) {
	if c.Cluster.Open == nil {
		return nil, noOrderError(ctx, c)
	}
	return c.ReadActiveOrder(ctx)
}

func commit(ctx context.Context, c *ceremony.Ceremony) error {
	if err := c.Open(ctx); err != nil {
		return err
	}
	finished, err := finishedByParts(ctx, c, order.Init, order.Rotate)
	if err != nil {
		return err
	}
	if finished != nil {
		c.ReportFinished(finished, "committed")
		o := finished.Order
		return c.PrintOK(orderOutput{o.Digest, o.Number, o.Kind, finished.State, finished.PatternAfter}, messageCommitted)
	}
	active, err := readActiveOrder(ctx, c)
	if err != nil {
		return err
	}
	if err := active.CheckLoaded(); err != nil {
		return err
	}
	pattern, err := active.Evidence.Pattern()
	if err != nil {
		return err
	}
	o := active.Order()
	c.ShowPattern("NEW MASTER KEY REGISTER of crypto unit "+command.JoinNumbers(o.Targets()), pattern)
	c.WarnIfReplaced(ctx, pattern)
	if active.CommitApproved() {
		c.Infof("Order %d (%v, %s) is already committed: nothing was signed.", o.Number, o.Kind, active.State)
	} else if submitted, err := c.ApproveStep(ctx, order.StepCommit, pattern); err != nil || !submitted {
		return err
	}
	if err := c.WaitForStatements(ctx, active, order.Committed, "has not committed yet. It does so automatically when its node is running", nil); err != nil {
		return err
	}
	next := "Next: `tumbler tke cryptounit-mk-rotate` makes it the current one as soon as all keys are rewrapped."
	if o.Kind == order.Init {
		next = "Next: `tumbler tke cryptounit-mk-setimm` makes it the current one."
	}
	return c.PrintOK(orderOutput{active.Evidence.Digest.String(), o.Number, o.Kind.String(), active.State, pattern.String()}, messageCommitted, next)
}

// orderOutput describes an order in the JSON output.
type orderOutput struct {
	Digest  string `json:"digest"`
	Order   uint64 `json:"order"`
	Kind    string `json:"kind"`
	State   string `json:"state"`
	Pattern string `json:"verification_pattern"`
}

func rotate(ctx context.Context, c *ceremony.Ceremony) error {
	if err := c.Confirm("When all keys are rewrapped, the committed new master key will become the current one in the selected crypto units.\nDo you want to continue?"); err != nil {
		return err
	}
	if err := c.Open(ctx); err != nil {
		return err
	}
	finished, err := finishedByParts(ctx, c, order.Rotate)
	if err != nil {
		return err
	}
	if finished != nil {
		c.ReportFinished(finished, "done")
		return c.PrintOutcome(*finished)
	}
	active, err := readActiveOrder(ctx, c)
	if err != nil {
		return err
	}
	o, digest := active.Order(), active.Evidence.Digest.String()
	if o.Kind != order.Rotate {
		return fmt.Errorf("order %d (%v) does not replace a master key: if it creates the first one, finish it with `tumbler tke cryptounit-mk-setimm`", o.Number, o.Kind)
	}
	if err := active.CheckCommitted(); err != nil {
		return err
	}
	if o.Activate == order.Automatic || active.Evidence.LatestApproval(order.StepActivate) != nil {
		c.Infof("Order %d (%s) is in progress and has all its signatures: nothing was signed.", o.Number, active.State)
		return c.FollowToEnd(ctx, digest)
	}
	if active.State == client.StateCommitting { // the commit was signed a moment ago, and the crypto units still work on it
		if _, err := c.WaitForOrder(ctx, digest, func(s client.RotationStatus) bool { return s.State != client.StateCommitting }); err != nil {
			return err
		}
	}
	// The cluster takes the approval while keys are still rewrapped.
	if submitted, err := c.ApproveActive(ctx, active, order.StepActivate); err != nil || !submitted {
		return err
	}
	c.Infof(ceremony.MessageStarted)
	return c.FollowToEnd(ctx, digest)
}

// keysLostError returns the error for crypto units whose master key would be overwritten.
func keysLostError(units []uint32) error {
	return fmt.Errorf("crypto unit %s has a master key already, and all keys under it would be lost: to replace it, run `tumbler tke cryptounit-mk-rotate`", command.JoinNumbers(units))
}

func setImmediate(ctx context.Context, c *ceremony.Ceremony) error {
	if err := c.Open(ctx); err != nil {
		return err
	}
	finished, err := finishedByParts(ctx, c, order.Init)
	if err != nil {
		return err
	}
	if finished != nil {
		c.ReportFinished(finished, "done")
		return printSetImmediate(c, *finished)
	}
	if c.Cluster.Open == nil || c.Cluster.Open.State != client.StateActivating {
		units, err := c.ReadInstanceUnits(ctx)
		if err != nil {
			return err
		}
		units = slices.DeleteFunc(units, func(u ceremony.Unit) bool { return !u.HasMasterKey() })
		if len(units) > 0 {
			return keysLostError(units.Numbers())
		}
	}
	active, err := readActiveOrder(ctx, c)
	if err != nil {
		return err
	}
	o := active.Order()
	if o.Kind != order.Init {
		return keysLostError(o.Targets())
	}
	if err := active.CheckUsesKeyParts(); err != nil {
		return err
	}
	if err := active.CheckCommitted(); err != nil {
		return err
	}
	if active.Evidence.LatestApproval(order.StepSetImmediate) == nil {
		pattern, err := active.Evidence.Pattern()
		if err != nil {
			return err
		}
		if err := confirmSetImmediate(c, pattern); err != nil {
			return err
		}
		if submitted, err := c.ApproveStep(ctx, order.StepSetImmediate, pattern); err != nil || !submitted {
			return err
		}
	}
	status, err := c.WaitForOrder(ctx, active.Evidence.Digest.String(), func(s client.RotationStatus) bool { return client.Finished(s.State) })
	if err != nil {
		return err
	}
	if err := c.Dir.SaveAdministrators(o.Instance, active.Administrators); err != nil { // the receipt of the order is checked with this list
		return err
	}
	return printSetImmediate(c, status)
}

func confirmSetImmediate(c *ceremony.Ceremony, pattern masterkey.Pattern) error {
	first, second := command.SplitPattern(pattern.String())
	return c.Confirm("Warning! The value in the new master key register will become the current master key in the selected crypto units.\n"+
		"Key storage must be ready for it: keys under another master key cannot be used with it.\n%s\n%s\nDo you want to continue?", first, second)
}

func printSetImmediate(c *ceremony.Ceremony, status client.RotationStatus) error {
	return c.PrintResult(status, func(w io.Writer) {
		ceremony.ShowFenced(w, status)
		command.PrintLine(w, "OK\n%s", messageSetImmediate)
	})
}
