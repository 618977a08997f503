// Package rotation has the commands that show and control a master key rotation, and that print and
// check its receipt.
package rotation

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/ceremony"
	"tumbler/cli/tke/signrequest"
	"tumbler/cryptounit/order"
)

// Command returns `tke rotation`.
func Command(s command.Streams) *urfave.Command {
	const operator = "The setting applies to the rotation in progress, even after restarts. An operator's certificate is enough: this can delay a rotation,\nand nothing else.\n\n"
	return &urfave.Command{
		Name:  "rotation",
		Usage: "Show and control master key rotations",
		Subcommands: []*urfave.Command{
			{
				Name:        "status",
				Usage:       "Show the rotation in progress, or the last one",
				Description: "Example:\n   tumbler tke rotation status --output json",
				Flags:       command.AdminFlags(),
				Action:      command.AdminAction(s, status),
			},
			{
				Name:        "watch",
				Usage:       "Follow the rotation in progress until it ends, is blocked, or waits for approval",
				Description: "Ctrl-C ends this command. The rotation continues.\n\nExample:\n   tumbler tke rotation watch",
				Flags:       command.AdminFlags(),
				Action:      ceremony.Action(s, watch),
			},
			{
				Name:  "activate",
				Usage: "Approve the new master key of a rotation that was started with --hold",
				Description: "One administrator signs.\n\n" +
					"Example:\n   tumbler tke rotation activate --keynum 1",
				Flags:  ceremony.OrderFlags(),
				Action: ceremony.Action(s, activate),
			},
			{
				Name:  "cancel",
				Usage: "Cancel the rotation in progress",
				Description: "One administrator signs. The current master key stays, and no key changes. A rotation can no longer be cancelled when the new master key is\n" +
					"the current one.\n\n" +
					"Example:\n   tumbler tke rotation cancel --keynum 1 --yes",
				Flags:  ceremony.OrderFlags(command.YesFlag("cancel the rotation"), ceremony.DetachFlag()),
				Action: ceremony.Action(s, cancel),
			},
			{
				Name:  "quarantine",
				Usage: "Exclude keys that no crypto unit can decrypt, so that a blocked rotation can continue",
				Description: "The signature threshold sets how many administrators must sign. Programs that use these keys get an error until the same key material is\n" +
					"imported again (`tumbler kms key restore --import`), or the key is purged.\n" +
					"A key of a PKCS #11 token cannot be imported again: destroy its object. If the key that decrypts the blobs of GREP11 is excluded, those blobs are lost.\n\n" +
					"Example:\n   tumbler tke rotation quarantine --keynum 1,2 --yes",
				Flags:  ceremony.OrderFlags(command.YesFlag("exclude the keys")),
				Action: ceremony.Action(s, quarantine),
			},
			{
				Name:  "history",
				Usage: "List rotations, newest first",
				Description: "Rotations under a standing order are listed 50 at a time.\n\n" +
					"Example:\n   tumbler tke rotation history",
				Flags:  command.AdminFlags(command.StringFlag("before", "list only orders below this `NUMBER`")),
				Action: command.AdminAction(s, history),
			},
			{
				Name:  "receipt",
				Usage: "Print the receipt of a rotation, or check one without a cluster",
				Description: "A receipt proves who signed an order and what each crypto unit did. ORDER is its number, or at least 8 digits of its digest; without it the receipt is that of the last one.\n\n" +
					"With --verify a file is checked. The command trusts only the list in the file of --administrators, and not the one in the receipt. By default it uses the list\n" +
					"in CLOUDTKEFILES that was valid when the order was signed.\n\n" +
					"Examples:\n   tumbler tke rotation receipt --out rotation-2.receipt\n" +
					"   tumbler tke rotation receipt --verify rotation-2.receipt --administrators administrators-$TUMBLER_INSTANCE.der",
				ArgsUsage: "[ORDER]",
				Flags: command.AdminFlags(command.StringFlag("out", "write the receipt (DER) to a new `FILE`"),
					command.StringFlag("verify", "check the receipt in this `FILE`"),
					command.StringFlag("administrators", "`FILE` with the list of administrators to trust (DER)"), command.WorkstationFlags()[0]),
				Action: command.Action(s, receipt),
			},
			{
				Name:  "pause",
				Usage: "Pause rewrapping in all crypto units",
				Description: "Within a second no more keys are rewrapped. Verification continues, and a rotation whose keys are all rewrapped also continues: start it with\n" +
					"--hold to approve the last step yourself. " + operator + "Example:\n   tumbler tke rotation pause",
				Flags: command.AdminFlags(),
				Action: command.Action(s, func(ctx context.Context, i *command.Invocation) error {
					return setThrottle(ctx, i, client.SetThrottleRequest{Paused: new(true)})
				}),
			},
			{
				Name:        "resume",
				Usage:       "Continue rewrapping after a pause",
				Description: "A limit that was set with `tumbler tke rotation throttle` stays.\n\nExample:\n   tumbler tke rotation resume",
				Flags:       command.AdminFlags(),
				Action: command.Action(s, func(ctx context.Context, i *command.Invocation) error {
					return setThrottle(ctx, i, client.SetThrottleRequest{Paused: new(false)})
				}),
			},
			{
				Name:  "throttle",
				Usage: "Limit how many keys all crypto units together rewrap in a second",
				Description: "RATE is a number of keys per second. 0 or off removes the limit. You can set it as soon as a rotation is open, even during a pause.\n" + operator +
					"Examples:\n   tumbler tke rotation throttle 5000\n   tumbler tke rotation throttle off",
				ArgsUsage: "RATE",
				Flags:     command.AdminFlags(),
				Action:    command.Action(s, throttle),
			},
		},
	}
}

func status(ctx context.Context, i *command.Invocation) error {
	s, err := i.Admin.Rotation(ctx)
	if err != nil {
		return err
	}
	return i.PrintResult(s, func(w io.Writer) { showRotation(w, s) })
}

func showRotation(w io.Writer, s client.RotationStatus) {
	if s.Warning != "" { // printed after everything else
		defer command.PrintWarning(w, "%s", s.Warning)
	}
	o := s.Order
	if o == nil {
		command.PrintLine(w, "There has been no rotation yet.")
		return
	}
	command.PrintLine(w, "ORDER %d: %s", o.Number, o.Kind)
	command.PrintFields(w, "Digest", o.Digest, "State", s.State, "Waiting for", s.WaitingFor)
	if s.Stall != nil {
		command.PrintFields(w, "Stalled", "waiting for "+s.Stall.WaitsFor, "What to do", s.Stall.Advice)
	}
	if s.Throttle != nil && !client.Finished(s.State) {
		command.PrintFields(w, "Throttle", ceremony.DescribeThrottle(s.Throttle))
	}
	command.PrintFields(w, "Policy", o.Policy)
	if o.Generator > 0 {
		command.PrintFields(w, "Generator", fmt.Sprintf("crypto unit %d", o.Generator))
	}
	if o.KeyParts > 0 {
		command.PrintFields(w, "Key parts", fmt.Sprintf("%d, encrypted with %s", o.KeyParts, signrequest.DescribeSuite(o.Suite)))
	}
	activation := o.Activate
	if activation == order.NeedsApproval.String() {
		activation = "needs approval"
	}
	command.PrintFields(w,
		"Activation", activation,
		"Pattern before", command.DashIfEmpty(s.PatternBefore),
		"Pattern after", command.DashIfEmpty(s.PatternAfter),
		"Seconds", fmt.Sprintf("%.1f", s.Seconds),
		"Blocked operations", strings.Join(s.BlockedOperations, ", "))
	if k := s.Keys; k.Highest > 0 {
		rate := command.FormatCount(uint64(k.KeysPerSecond)) + " keys/s"
		if s.Stall != nil {
			rate = "waiting"
		}
		command.PrintLine(w, "KEYS")
		command.PrintFields(w, "Rewrapped", progress(k.Rewrapped, k.Total), "Verified", progress(k.Verified, k.Total),
			"Progress", fmt.Sprintf("%.0f%%, %s", k.Percent, rate))
		for _, class := range []struct {
			name string
			client.Progress
		}{{"System internal", k.Classes.SystemInternal}, {"KMS", k.Classes.KMS}, {"EP11", k.Classes.EP11}} {
			if class.Total > 0 {
				command.PrintFields(w, class.name, progress(class.Done, class.Total))
			}
		}
		command.PrintFields(w, "Partitions", fmt.Sprintf("%d written and %d verified of %d", s.Partitions.Written, s.Partitions.Verified, s.Partitions.Total))
	}
	command.PrintRetirement(w, s.Retirement)
	command.PrintLine(w, "CRYPTO UNITS")
	t := command.NewTable("UNIT", "TYPE", "CURRENT", "NEW", "STATEMENT", "WAITING FOR", "REMARK")
	for _, u := range s.Units {
		statement, remark := "-", "-"
		if u.Statement != nil {
			statement = u.Statement.Kind
		}
		if u.Fenced {
			remark = "fenced"
		} else if !u.Alive {
			remark = "unreachable"
		} else if s.Stall != nil && slices.Contains(s.Stall.Units, u.Number) {
			remark = "holds up the rotation"
		}
		t.AddRow(u.Number, strings.ToUpper(u.Role), u.Registers.Current.State, u.Registers.New.State, statement, command.DashIfEmpty(u.AwaitedStatement), remark)
	}
	t.Print(w)
	if len(s.SuspectBlobs) > 0 {
		command.PrintLine(w, "KEYS THAT CANNOT BE DECRYPTED")
		ceremony.ShowUndecryptable(w, s.SuspectBlobs)
	}
}

func progress(done, total uint64) string {
	return command.FormatCount(done) + " of " + command.FormatCount(total)
}

func readHistory(ctx context.Context, i *command.Invocation) (client.Rotations, error) {
	if !i.Has("before") {
		return i.Admin.Rotations(ctx)
	}
	before, err := strconv.ParseUint(i.String("before", ""), 10, 64)
	if err != nil {
		return client.Rotations{}, i.UsageErrorf("--before needs the number of an order")
	}
	return i.Admin.RotationsBefore(ctx, before)
}

func history(ctx context.Context, i *command.Invocation) error {
	list, err := readHistory(ctx, i)
	if err != nil {
		return err
	}
	return i.PrintResult(list, func(w io.Writer) {
		t := command.NewTable("ORDER", "KIND", "STATE", "STARTED", "SECONDS", "KEYS", "DIGEST")
		for _, r := range list.Rotations {
			if r.Order == nil {
				continue
			}
			started := "-"
			if len(r.Times) > 0 {
				started = command.FormatTime(r.Times[0].At)
			}
			t.AddRow(r.Order.Number, r.Order.Kind, r.State, started, fmt.Sprintf("%.1f", r.Seconds), command.FormatCount(r.Keys.Total), command.ShortID(r.Order.Digest))
		}
		t.Print(w)
		for _, r := range list.Rotations {
			if r.Order != nil && r.Order.RetiredKey == order.AfterBreakIn.String() {
				command.PrintLine(w, "Order %d is a rotation after a break-in.", r.Order.Number)
			}
		}
		if list.MoreBefore != 0 {
			command.PrintLine(w, "Older rotations under a standing order: `tumbler tke rotation history --before %d`",
				list.MoreBefore)
		}
	})
}

func watch(ctx context.Context, c *ceremony.Ceremony) error {
	if err := c.Connect(); err != nil {
		return err
	}
	s, err := c.Admin.Rotation(ctx)
	if err != nil {
		return err
	}
	if s.Order == nil {
		return errors.New("there has been no rotation yet: start one with `tumbler tke auto-mk-rotate`")
	}
	if client.Finished(s.State) {
		return c.PrintOutcome(s)
	}
	return c.FollowToEnd(ctx, s.Order.Digest)
}
