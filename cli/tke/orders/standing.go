package orders

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/ceremony"
	"tumbler/cli/tke/signrequest"
	"tumbler/cryptounit/order"
	"tumbler/failpoint"
	"tumbler/internal/spelling"
)

// StandingCommand returns `tke standing-order`.
func StandingCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "standing-order",
		Usage: "Let the master key rotate automatically",
		Subcommands: []*urfave.Command{
			{
				Name:  "create",
				Usage: "Sign one order for all rotations until a date",
				Description: "The signature threshold sets how many administrators must sign. Afterwards no signature key is needed.\n" +
					"The rotations have the policy online, and the first comes after one interval. The order replaces\n" +
					"an earlier standing order. It ends with a restore, a rotation after a break-in, or a change of\n" +
					"administrators or crypto units.\n\n" +
					"Examples:\n   tumbler tke standing-order create --every 90d --until 730d --keep 4\n" +
					"   tumbler tke standing-order create --every 30d --until 2030-01-01 --keep 12 --order standing.order",
				Flags: ceremony.OrderFlags(
					command.StringFlag("every", "time between two rotations: `DURATION` from 1h to 731d (required)"),
					command.StringFlag("until", "`END` of the order, within ten years: a date (00:00 UTC), "+
						"a time in RFC 3339, or a duration such as 365d (required)"),
					command.StringFlag("keep", "`NUMBER` of retired master keys that recovery units keep for old backups, "+
						"from 1 to 1000. Each rotation destroys the older ones (required)"),
					command.BoolFlag("for-tests", "allow --every to be as short as 1s"),
					command.BoolFlag(command.FlagYes, "create the order without asking. Also accept the fingerprints "+
						"of crypto units, if this workstation does not know any yet"),
					ceremony.FingerprintsFlag(),
				),
				Action: ceremony.Action(s, createStanding),
			},
			{
				Name:        "show",
				Usage:       "Show the standing order, and when the next rotation is due",
				Description: "Example:\n   tumbler tke standing-order show",
				Flags:       command.AdminFlags(),
				Action:      command.AdminAction(s, showStanding),
			},
			{
				Name:  "end",
				Usage: "End the standing order",
				Description: "One administrator signs. A rotation under the order is cancelled, unless its master key is the\n" +
					"current one already.\n\nExample:\n   tumbler tke standing-order end --keynum 1 --yes",
				Flags:  ceremony.OrderFlags(command.YesFlag("end the order")),
				Action: ceremony.Action(s, endStanding),
			},
		},
	}
}

// parseEnd reads a time, a day that stands for its beginning, or a duration from now.
func parseEnd(text string, now time.Time) (_ time.Time, ok bool) {
	if span, ok := spelling.Duration(text); ok {
		return now.Add(span), true
	}
	end, _, ok := spelling.Time(text)
	return end, ok
}

// readSchedule reads --every, --until and --keep.
func readSchedule(i *command.Invocation, now time.Time) (none order.Schedule, err error) {
	if !i.Has("every") || !i.Has("until") || !i.Has("keep") {
		return none, i.UsageErrorf("--every, --until and --keep are required")
	}
	least := order.MinInterval
	if i.Bool("for-tests") {
		least = time.Second
	}
	every, ok := spelling.Duration(i.String("every", ""))
	if !ok || every < least || every > order.MaxInterval || every%time.Second != 0 {
		return none, i.UsageErrorf("--every %s is not a duration from 1h to 731d, in whole seconds", i.String("every", ""))
	}
	end := i.String("until", "")
	until, ok := parseEnd(end, now)
	switch {
	case !ok:
		return none, i.UsageErrorf("--until %s is not a date such as 2030-01-01, or a duration such as 365d", end)
	case until.Sub(now) <= every:
		return none, i.UsageErrorf("--until %s leaves no time for a rotation: it must be more than one interval away", end)
	case until.Sub(now) > order.MaxStandingLife:
		return none, i.UsageErrorf("--until %s is more than ten years away", end)
	}
	keep, _, err := i.Uint("keep", 1, order.MaxKeptKeys)
	return order.Schedule{Seconds: uint32(every / time.Second), Until: until.UTC().Truncate(time.Second), Keep: uint32(keep)}, err
}

func createStanding(ctx context.Context, c *ceremony.Ceremony) error {
	schedule, err := readSchedule(c.Invocation, failpoint.Now())
	if err != nil {
		return err
	}
	if err := c.Open(ctx); err != nil {
		return err
	}
	if err := c.CheckReady(); err != nil {
		return err
	}
	status, err := c.Admin.Status(ctx)
	if err != nil {
		return err
	}
	if status.Cluster.FeatureLevel == 1 { // say so before people sign
		return errors.New("a standing order needs feature level 2: finalize the upgrade with `tumbler cluster upgrade finalize`")
	}
	if _, err := ceremony.ChooseGenerator(c.Cluster); err != nil {
		return err
	}
	o, err := c.Draft(order.Standing)
	if err != nil {
		return err
	}
	if err := c.CheckOrderUnits(&o); err != nil {
		return err
	}
	o.Policy, o.Schedule = order.Online, schedule
	signrequest.ShowSchedule(c.HumanOutput(), schedule)
	if previous := c.Cluster.StandingOrder; previous != nil && previous.InForce {
		command.PrintFields(c.HumanOutput(), "Replaces", fmt.Sprintf("standing order %d", previous.Number))
	}
	c.WarnAboutLostKeys(ctx, &o)
	if err := c.Confirm("Let the master key rotate automatically?"); err != nil {
		return err
	}
	digest, err := c.SignAndSubmit(ctx, o)
	if err != nil || digest == "" {
		return err
	}
	return finishStanding(ctx, c, digest, true)
}

func endStanding(ctx context.Context, c *ceremony.Ceremony) error {
	if err := c.Open(ctx); err != nil {
		return err
	}
	s := c.Cluster.StandingOrder
	if s == nil || !s.InForce && s.Since.IsZero() { // with Since, a change of nodes would continue it
		return c.PrintOK(standingOutput{s}, "No standing order is in force: nothing was signed.")
	}
	o, err := c.Draft(order.EndStanding)
	if err != nil {
		return err
	}
	o.Subject.OrderNumber = s.Number
	if err := o.Subject.Order.UnmarshalText([]byte(s.Digest)); err != nil {
		return fmt.Errorf("decoding the digest of standing order %d: %w", s.Number, err)
	}
	if err := c.Confirm("End standing order %d? The master key then no longer rotates automatically.", s.Number); err != nil {
		return err
	}
	if digest, err := c.SignAndSubmit(ctx, o); err != nil || digest == "" {
		return err
	}
	return finishStanding(ctx, c, s.Digest, false)
}

// finishStanding checks whether the standing order with this digest is in force, and prints it. The
// cluster accepts a file that is submitted again, but does not apply it again.
func finishStanding(ctx context.Context, c *ceremony.Ceremony, digest string, inForce bool) error {
	if err := c.ReadCluster(ctx); err != nil {
		return fmt.Errorf("the order was accepted, but its result is not known: see `tumbler tke standing-order show`: %w", err)
	}
	s := c.Cluster.StandingOrder
	if s == nil || s.Digest != digest || s.InForce != inForce {
		return errors.New("the order was submitted before, and the standing order has changed since: see `tumbler tke standing-order show`")
	}
	return c.PrintResult(standingOutput{s}, func(w io.Writer) {
		command.PrintLine(w, "OK")
		printStanding(w, s)
	})
}

type standingOutput struct {
	StandingOrder *client.StandingOrder `json:"standing_order"` // null: there never was one
}

func showStanding(ctx context.Context, i *command.Invocation) error {
	cluster, err := i.Admin.OrderContext(ctx)
	if err != nil {
		return err
	}
	return i.PrintResult(standingOutput{cluster.StandingOrder}, func(w io.Writer) {
		printStanding(w, cluster.StandingOrder)
		if s := cluster.StandingOrder; s != nil && s.InForce {
			ceremony.WarnAboutPrunedKeys(ctx, i, s.Keep, "next")
		}
	})
}

func printStanding(w io.Writer, s *client.StandingOrder) {
	if s != nil {
		command.PrintLine(w, "STANDING ORDER %d", s.Number)
		command.PrintFields(w, "Schedule", s.Summary, "Retired keys", fmt.Sprintf("at most %d", s.Keep),
			"Crypto units", command.JoinNumbers(s.Units), "Signed by", strings.Join(s.SignedBy, ", "),
			"Rotations so far", s.Rotations, "Digest", s.Digest)
	}
	if s == nil || !s.InForce {
		command.PrintLine(w, "The master key does not rotate automatically. To change that, run `tumbler tke standing-order create`.")
	} else if s.Problem != "" {
		command.PrintWarning(w, "The rotation is late: %s.", s.Problem)
	}
}
