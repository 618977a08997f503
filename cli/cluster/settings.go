package cluster

import (
	"context"
	"io"
	"slices"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/internal/nodesettings"
	"tumbler/node"
)

func settingsCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "settings",
		Usage: "Show the backups, buckets, sinks and webhooks of nodes",
		Description: "The cluster remembers these settings, also of nodes that were removed. It has no credentials, " +
			"no names of files, and no paths of URLs.\n\nExample:\n   tumbler cluster settings --number 3",
		Flags:  append([]urfave.Flag{command.StringFlag("number", "show only the node with this `NUMBER`")}, command.AdminFlags()...),
		Action: command.AdminAction(s, showSettings),
	}
}

func showSettings(ctx context.Context, i *command.Invocation) error {
	number, given, err := i.Uint("number", 1, node.MaxNumber)
	if err != nil {
		return err
	}
	status, err := i.Admin.Status(ctx)
	if err != nil {
		return err
	}
	list := slices.DeleteFunc(nodesettings.Of(status), func(s client.Setting) bool { return given && s.Node != uint32(number) })
	out := struct {
		Settings []client.Setting `json:"settings"`
	}{append([]client.Setting{}, list...)}
	return i.PrintResult(out, func(w io.Writer) {
		if nodesettings.Write(w, list); len(list) == 0 {
			command.PrintLine(w, "No backups, bucket, audit sink or webhook is known.")
		}
	})
}

func acceptGapsCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:      "accept",
		Usage:     "Say that what the status warns of is intended",
		ArgsUsage: "NAME...",
		Description: "The warning has the NAME: standing-order, one-disk, backups, bucket, audit-sink:NAME or webhook:HOST. " +
			"The command ends that warning and its alert, and the cluster forgets a missing setting. " +
			"If the same thing is set up and ends again, the status warns again.\n\nExample:\n   tumbler cluster accept bucket",
		Flags:  command.AdminFlags(),
		Action: command.AdminAction(s, acceptGaps),
	}
}

func acceptGaps(ctx context.Context, i *command.Invocation) error {
	done, err := i.Admin.AcceptGaps(ctx, client.AcceptRequest{Names: i.Args})
	if err != nil {
		return err
	}
	return i.PrintChange(done, done.Message, "The status has no such warning")
}
