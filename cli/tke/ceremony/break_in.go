package ceremony

import (
	"context"
	"errors"
	"io"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/signrequest"
	"tumbler/cryptounit/order"
)

const (
	flagBreakIn = "after-break-in"
	// breakInLevel is the feature level from which a cluster accepts order.AfterBreakIn.
	breakInLevel = 2
)

// BreakInFlag returns --after-break-in.
func BreakInFlag() urfave.Flag {
	return command.BoolFlag(flagBreakIn, "somebody may know the master key: destroy it, and end all "+
		"bearer tokens, sessions and logins. Blobs of GREP11 that programs have not rewrapped are "+
		"lost, and so are backups without the file of a crypto unit")
}

// CheckBreakIn returns an error if the cluster cannot do what --after-break-in asks for. Otherwise
// it says who makes the new backup. Without that flag it does nothing.
func (c *Ceremony) CheckBreakIn(ctx context.Context) error {
	if !c.Bool(flagBreakIn) {
		return nil
	}
	status, err := c.Admin.Status(ctx)
	switch {
	case err != nil:
		return err
	case status.Cluster.CurrentPattern == "":
		return c.UsageErrorf("--%s replaces a master key, and the instance has none yet", flagBreakIn)
	case status.Cluster.FeatureLevel < breakInLevel:
		return errors.New("--after-break-in needs an upgrade that is final, and nothing was signed: " +
			"run `tumbler cluster upgrade finalize` first")
	}
	if len(status.Backups) == 0 {
		command.PrintWarning(c.HumanOutput(), "No node has a backup schedule.")
		command.PrintWrapped(c.HumanOutput(), "", "Make a backup as soon as the rotation is complete: "+
			"`tumbler cluster backup save --unit NUMBER FILE`, with the number of a recovery unit.")
	}
	for _, b := range status.Backups {
		if b.Error != "" {
			command.PrintWarning(c.HumanOutput(), "The backups of node %d fail: %s", b.Node, b.Error)
		} else {
			command.PrintLine(c.HumanOutput(), "Node %d will write and verify a new backup.", b.Node)
		}
	}
	return nil
}

// warnAboutBreakIn prints the costs, and what the cluster knows about them.
func warnAboutBreakIn(w io.Writer, cluster client.OrderContext) {
	signrequest.ShowBreakInCosts(w)
	text := "The cluster has given out no blobs that still work."
	if cluster.HeldBlobs {
		text = "The cluster has given out blobs, and cannot count how many programs still hold. " +
			"To give programs time to rewrap them, let the rotation wait (auto-mk-rotate --hold)."
	}
	command.PrintWrapped(w, "", text)
}

// showStepsAfterBreakIn says how to go on after a complete rotation, if that followed a break-in.
func showStepsAfterBreakIn(w io.Writer, s client.RotationStatus) {
	if s.Order.RetiredKey == order.AfterBreakIn.String() {
		command.PrintWrapped(w, "", "Stolen API keys, PINs and keys still work. Next: "+
			"`tumbler cluster exposed` lists what to renew, and whether a new backup is missing.")
	}
}
