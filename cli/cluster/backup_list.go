package cluster

import (
	"context"
	"io"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
)

func listCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "list",
		Usage: "List the backups in the directories and buckets of the nodes",
		Description: "The oldest comes first. With --output json each has the master keys that it needs, and those that it has.\n\n" +
			"Example:\n   tumbler cluster backup list",
		Flags:  command.AdminFlags(),
		Action: command.AdminAction(s, listBackups),
	}
}

func listBackups(ctx context.Context, i *command.Invocation) error {
	kept, err := i.Admin.KeptBackups(ctx)
	if err != nil {
		return err
	}
	return i.PrintResult(kept, func(w io.Writer) {
		if len(kept.Backups) == 0 {
			command.PrintLine(w, "No node has listed a backup.")
		}
		for _, b := range kept.Backups { // no table: it would break the locations, which people copy
			command.PrintLine(w, "%s  node %d  master key %s\n  %s", command.FormatTime(b.Created), b.Node,
				command.ShortHash(strings.Join(b.Needs, "")), b.Location)
			if b.Problem != "" {
				command.PrintWarning(w, "%s", b.Problem)
			}
		}
		for _, problem := range kept.Problems {
			command.PrintWarning(w, "%s", problem)
		}
	})
}
