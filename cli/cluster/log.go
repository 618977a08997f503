package cluster

import (
	"context"
	"io"
	"slices"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
)

func logCommands(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "log",
		Usage: "Inspect the Raft log",
		Subcommands: []*urfave.Command{{
			Name:  "dump",
			Usage: "Print log entries of the first node that answers, one JSON object on each line",
			Description: "With --output json the entries are one JSON array.\n\n" +
				"Example:\n   tumbler cluster log dump --from 120 --limit 10",
			Flags:  command.AdminFlags(command.StringFlag("from", "first `INDEX`. Default: the first in the log"), command.StringFlag("limit", "`NUMBER` of entries. Default: all")),
			Action: command.Action(s, dumpLog),
		}},
	}
}

func dumpLog(ctx context.Context, i *command.Invocation) error {
	from, _, err := i.Uint("from", 1, 1<<63)
	if err != nil {
		return err
	}
	limit, isLimited, err := i.Uint("limit", 1, 1<<31)
	if err != nil {
		return err
	}
	if err := i.Connect(); err != nil {
		return err
	}
	node, err := oneMember(ctx, i)
	if err != nil {
		return err
	}
	const pageSize = 500
	entries := []client.LogEntry{}
	var log client.Log
	wanted := max(from, 1)
	for left := limit; !isLimited || left > 0; {
		page := uint64(pageSize)
		if isLimited {
			page = min(page, left)
		}
		if log, err = node.Log(ctx, from, int(page)); err != nil {
			return err
		}
		for _, e := range log.Entries {
			if i.JSON {
				entries = append(entries, e)
			} else if err := command.WriteJSONLine(i.Streams.Out, e); err != nil {
				return err
			}
		}
		left -= min(left, uint64(len(log.Entries)))
		if log.Next == 0 || len(log.Entries) == 0 {
			break
		}
		from = log.Next
	}
	// These notes go to standard error, because programs read the entries in both formats.
	if wanted < log.First {
		command.PrintLine(i.Streams.Err, "Entries before %d are left out: the node has replaced them by a snapshot.", log.First)
	}
	if log.Next != 0 {
		command.PrintLine(i.Streams.Err, "The log continues to entry %d. For the next entries, give --from %d.", log.Last, log.Next)
	}
	return i.PrintResult(entries, func(io.Writer) {})
}

// oneMember returns a client for the first address at which a member answers, because all pages
// must come from one log. If that is not the first address, it says so on standard error.
func oneMember(ctx context.Context, i *command.Invocation) (*client.Client, error) {
	if len(i.Admin.Addresses()) == 1 {
		return i.Admin, nil
	}
	survey, err := i.Admin.Survey(ctx)
	if err != nil {
		return nil, err
	}
	at := slices.IndexFunc(survey.Answers, func(a client.StatusAnswer) bool { return len(a.Status.Members) > 0 })
	if at <= 0 {
		return i.Admin, nil
	}
	a := survey.Answers[at]
	command.PrintLine(i.Streams.Err, "No member answers at %s. This is the log of node %d at %s.", survey.Answers[0].Address, a.Status.Node.Number, a.Address)
	return i.Admin.At(a.Address), nil
}
