package cluster

import (
	"cmp"
	"context"
	"errors"
	"io"
	"time"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/internal/retry"
)

func exposedCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "exposed",
		Usage: "List what is still to be renewed after a break-in",
		Description: "After a rotation with --after-break-in, this lists what the intruder saw or could " +
			"have made, each with the command that renews it. Work from the top, and run it again.\n\n" +
			"The exit code is 0 if the list is empty, and 3 if it is not. With --ids it is 0 in both " +
			"cases. You need an operator's certificate, and no API key.\n\n" +
			"Examples:\n   tumbler cluster exposed\n   tumbler cluster exposed --kind key --output json\n" +
			"   tumbler cluster exposed --kind api-key --ids",
		Flags: command.AdminFlags(
			command.StringFlag("kind", "list everything of one `KIND`, and not just a few of each kind"),
			command.BoolFlag("ids", "with --kind: print only the IDs, one per line"),
			command.BoolFlag("wait", "with --kind: wait until nothing of that kind is left"),
		),
		Action: command.AdminAction(s, listExposed),
	}
}

func listExposed(ctx context.Context, i *command.Invocation) error {
	if err := cmp.Or(i.CheckRequires("ids", "kind"), i.CheckRequires("wait", "kind")); err != nil {
		return err
	}
	kind := i.String("kind", "")
	list, err := readExposure(ctx, i, kind)
	if err == nil && i.Bool("wait") && len(list.Groups) > 0 {
		command.PrintLine(i.Streams.Err, "Waiting until nothing of the kind %s is left....", kind)
		list, err = waitUntilRenewed(ctx, i, kind)
	}
	switch {
	case err != nil:
		return err
	case list.Order == 0:
		return errors.New("no rotation after a break-in has replaced the master key, so an intruder " +
			"would have everything: finish that rotation, or begin it with " +
			"`tumbler tke auto-mk-rotate --after-break-in`")
	case i.Bool("ids"):
		ids := []string{}
		for _, g := range list.Groups {
			for _, item := range g.Items {
				ids = append(ids, item.ID)
			}
		}
		return i.PrintResult(map[string]any{"ids": ids}, func(w io.Writer) {
			for _, id := range ids {
				command.PrintLine(w, "%s", id)
			}
		})
	}
	err = i.PrintResult(list, func(w io.Writer) { showExposure(w, list, kind) })
	if err == nil && len(list.Groups) > 0 {
		return command.Exit(command.ExitDegraded)
	}
	return err
}

// readExposure returns the list, with all pages of a kind in one group.
func readExposure(ctx context.Context, i *command.Invocation, kind string) (client.Exposure, error) {
	defer i.Busy("Reading the records")()
	list, err := i.Admin.Exposure(ctx, kind, "")
	for err == nil && list.Next != "" && len(list.Groups) == 1 {
		var page client.Exposure
		page, err = i.Admin.Exposure(ctx, kind, list.Next)
		for _, g := range page.Groups {
			all := &list.Groups[0]
			all.Count, all.Items = all.Count+g.Count, append(all.Items, g.Items...)
		}
		list.Next = page.Next
	}
	return list, err
}

// waitUntilRenewed returns the list of one kind as soon as it is empty.
func waitUntilRenewed(ctx context.Context, i *command.Invocation, kind string) (client.Exposure, error) {
	backoff := retry.Backoff{First: 100 * time.Millisecond, Longest: 2 * time.Second}
	for tries := 1; ; tries++ {
		if !retry.Sleep(ctx, backoff.Pause(tries)) {
			return client.Exposure{}, command.ErrInterrupted
		}
		if list, err := i.Admin.Exposure(ctx, kind, ""); err != nil || len(list.Groups) == 0 {
			return list, err
		}
	}
}

func showExposure(w io.Writer, list client.Exposure, kind string) {
	if !list.LockedOut {
		command.PrintWarning(w, "The intruder is not locked out yet.")
		command.PrintWrapped(w, "", "A key, PIN or credential counts as renewed only if it is made "+
			"after the kinds api-key, issuer and own-keys have left the list.")
		command.PrintLine(w, "")
	}
	var total uint64
	for _, g := range list.Groups {
		total += g.Count
		command.PrintLine(w, "%s: %s", g.Kind, command.FormatCount(g.Count))
		command.PrintWrapped(w, "  ", g.Advice)
		for _, item := range g.Items {
			command.PrintLine(w, "  - %s\n      %s", item.Name, item.Command)
		}
		if more := g.Count - uint64(len(g.Items)); more > 0 {
			command.PrintLine(w, "  and %s more: `tumbler cluster exposed --kind %s`",
				command.FormatCount(more), g.Kind)
		}
		command.PrintLine(w, "")
	}
	switch {
	case total > 0:
		command.PrintLine(w, "%s to renew after order %d.", command.Plural(total, "thing"), list.Order)
	case kind != "":
		command.PrintLine(w, "Nothing of the kind %s is left to renew.", kind)
	default:
		command.PrintLine(w, "Nothing is left to renew after order %d.", list.Order)
		command.PrintWrapped(w, "", "The cluster cannot check certificates, sealing keys, old backups, "+
			"policies, and keys that programs or keystores hold: see docs/design/security.md.")
	}
}
