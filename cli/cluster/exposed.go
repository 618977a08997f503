package cluster

import (
	"cmp"
	"context"
	"errors"
	"io"
	"slices"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
)

func exposedCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "exposed",
		Usage: "List what is still to be renewed after a break-in",
		Description: "After a rotation with --after-break-in, this lists what the intruder saw or could " +
			"have made, each with the command that renews it. Work from the top, and run it again.\n\n" +
			"The exit code is 0 if the list is empty, and 3 if it is not. With --ids it is 0 in both " +
			"cases. You need an operator's certificate, and no API key.\n\n" +
			"An interrupted run prints what it has found, and a position for --continue. A run that " +
			"has read only a part of the list always has the exit code 1.\n\n" +
			"Examples:\n   tumbler cluster exposed\n   tumbler cluster exposed --kind key --output json\n" +
			"   tumbler cluster exposed --kind api-key --ids",
		Flags: command.AdminFlags(
			command.StringFlag("kind", "list everything of one `KIND`, and not just a few of each kind"),
			command.BoolFlag("ids", "with --kind: print only the IDs, one per line"),
			command.BoolFlag("wait", "with --kind: wait until nothing of that kind is left"),
			command.StringFlag("continue", "list the rest, from the `POSITION` of an interrupted run"),
		),
		Action: command.AdminAction(s, listExposed),
	}
}

func listExposed(ctx context.Context, i *command.Invocation) (err error) {
	if err := cmp.Or(i.CheckRequires("ids", "kind"), i.CheckRequires("wait", "kind"), i.CheckExclusive("wait", "continue")); err != nil {
		return err
	}
	kind, l := i.String("kind", ""), exposedList{onlyIDs: i.Bool("ids")}
	defer l.clear()
	if i.Bool("wait") {
		l.list, err = waitUntilRenewed(ctx, i, kind)
	} else {
		err = l.read(ctx, i, kind)
	}
	l.list.Groups = slices.DeleteFunc(l.list.Groups, isRenewed)
	switch {
	case err != nil:
		return err
	case l.list.Order == 0:
		return errors.New("no rotation after a break-in has replaced the master key, so an intruder " +
			"would have everything: finish that rotation, or begin it with " +
			"`tumbler tke auto-mk-rotate --after-break-in`")
	case l.whyPartial != nil && len(l.list.Groups) == 0: // it would look like an empty list
		return l.whyPartial
	case l.onlyIDs:
		err = l.printIDs(i)
	case !i.JSON:
		err = l.show(i.Streams.Out, kind)
	case l.moreItems.Len() > 0:
		err = l.moreItems.AppendJSON(i.Streams.Out, l.list, "items")
	default:
		err = i.PrintResult(l.list, nil)
	}
	if err == nil && l.whyPartial != nil { // as text, since standard output has its document already
		return command.Exit(command.PrintError(i.Streams, l.whyPartial, false))
	}
	if err == nil && !l.onlyIDs && len(l.list.Groups) > 0 {
		return command.Exit(command.ExitDegraded)
	}
	return err
}

func (l *exposedList) printIDs(i *command.Invocation) error {
	ids := []string{}
	for _, g := range l.list.Groups {
		for _, item := range g.Items {
			ids = append(ids, item.ID)
		}
	}
	switch {
	case i.JSON && l.moreIDs.Len() > 0:
		return l.moreIDs.AppendJSON(i.Streams.Out, map[string]any{"ids": ids}, "ids")
	case i.JSON:
		return i.PrintResult(map[string]any{"ids": ids}, nil)
	}
	for _, id := range ids {
		command.PrintLine(i.Streams.Out, "%s", id)
	}
	for id, err := range l.moreIDs.All() {
		if err != nil {
			return err
		}
		command.PrintLine(i.Streams.Out, "%s", id)
	}
	return nil
}

func (l *exposedList) show(w io.Writer, kind string) error {
	const itemFormat = "  - %s\n      %s"
	list := l.list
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
			command.PrintLine(w, itemFormat, item.Name, item.Command)
		}
		for item, err := range l.moreItems.All() {
			if err != nil {
				return err
			}
			command.PrintLine(w, itemFormat, item.Name, item.Command)
		}
		if more := g.Count - uint64(len(g.Items)+l.moreItems.Len()); more > 0 {
			command.PrintLine(w, "  and %s more: `tumbler cluster exposed --kind %s`",
				command.FormatCount(more), g.Kind)
		}
		command.PrintLine(w, "")
	}
	switch {
	case l.whyPartial != nil:
		command.PrintLine(w, "%s to renew in this part of the list.", command.Plural(total, "thing"))
	case total > 0:
		command.PrintLine(w, "%s to renew after order %d.", command.Plural(total, "thing"), list.Order)
	case kind != "":
		command.PrintLine(w, "Nothing of the kind %s is left to renew.", kind)
	default:
		command.PrintLine(w, "Nothing is left to renew after order %d.", list.Order)
		command.PrintWrapped(w, "", "The cluster cannot check certificates, sealing keys, old backups, "+
			"policies, and keys that programs or keystores hold: see docs/design/security.md.")
	}
	return nil
}
