package cluster

import (
	"context"
	"math"
	"slices"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
	"tumbler/cli/internal/sitetakeover"
	"tumbler/cli/tke/ceremony"
	"tumbler/internal/sitename"
)

func takeoverCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "takeover",
		Usage: "Let the nodes of one site serve alone, after the other sites were lost",
		Description: "The nodes of the site must run, and have no leader. A quorum of administrators signs one order, and\n" +
			"states that all other nodes are off. The site then becomes a new cluster at its old addresses, with\n" +
			"all keys that it has. That cannot be undone: the other nodes can only join again as new ones.\n" +
			"You can interrupt and repeat the command. See docs/operate/takeover.md.\n\n" +
			"Examples:\n   tumbler cluster takeover --site b\n" +
			"   tumbler cluster takeover --site b --others-are-off --yes\n" +
			"   tumbler cluster takeover --site b --order takeover.order",
		Flags: slices.DeleteFunc(ceremony.OrderFlags(
			command.StringFlag("site", "`NAME` of the site that has survived"),
			command.StringFlag("without", "leave out these nodes of the site (`NUMS`, separated by commas), and lose the changes that only they have"),
			command.StringFlag("incarnation", "`NUMBER` of the new cluster's incarnation; by default the lowest one that is free on this workstation"),
			sitetakeover.OthersAreOffFlag(), ceremony.FingerprintsFlag(), command.YesFlag("sign it"),
		), func(f urfave.Flag) bool { return f.Names()[0] == "proposal-life" }), // a proposal needs a leader
		Action: ceremony.Action(s, takeOver),
	}
}

func takeOver(ctx context.Context, c *ceremony.Ceremony) (err error) {
	options := sitetakeover.Options{Site: c.String("site", "")}
	if options.Site == "" {
		return c.UsageErrorf("--site is missing: name the site that has survived")
	}
	if err := sitename.Check(options.Site); err != nil {
		return c.UsageErrorf("--site %v", err)
	}
	if options.Without, err = c.UnitNumbers("without"); err != nil {
		return err
	}
	if options.Incarnation, _, err = c.Uint("incarnation", 2, math.MaxUint32); err != nil {
		return err
	}
	return sitetakeover.Run(ctx, c, options)
}
