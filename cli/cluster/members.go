package cluster

import (
	"context"
	"fmt"
	"io"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
)

func membersCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:        "members",
		Usage:       "List the members",
		Description: "Example:\n   tumbler cluster members",
		Flags:       command.AdminFlags(),
		Action:      command.AdminAction(s, members),
	}
}

func members(ctx context.Context, i *command.Invocation) error {
	list, err := i.Admin.Members(ctx)
	if err != nil {
		return err
	}
	return i.PrintResult(list, func(w io.Writer) {
		if len(list.Members) == 0 {
			command.PrintLine(w, "The node is not a member of a cluster yet. To create one, run `tumbler cluster bootstrap`; to join one, run `tumbler cluster join`.")
			return
		}
		t := command.NewTable("NUMBER", "ADDRESS", "API ADDRESS", "VOTER", "LEADER", "ALIVE", "READY", "APPLIED", "DISK FREE", "CLOCK")
		for _, m := range list.Members {
			alive, ready, applied, free := command.YesNo(m.Alive), "-", "-", "-"
			if m.LostLog {
				alive = "LOG LOST"
			}
			if m.Alive {
				ready = command.YesNo(m.Ready)
			}
			if m.AppliedIndex > 0 {
				applied = command.FormatCount(m.AppliedIndex)
			}
			if m.DiskFree > 0 {
				free = command.FormatMiB(m.DiskFree)
			}
			if m.DiskLow {
				free += " (LOW)"
			}
			t.AddRow(m.Number, m.Address, command.DashIfEmpty(m.APIAddress), command.YesNo(m.Voter), command.YesNo(m.Leader), alive, ready, applied, free, formatClock(m.Clock))
		}
		t.Print(w)
	})
}

// formatClock returns how a node's clock differs from the cluster's time.
func formatClock(c *client.Clock) string {
	switch {
	case c == nil:
		return "-"
	case c.Wrong:
		return c.String() + " (WRONG)"
	}
	return c.String()
}

func leaveCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "leave",
		Usage: "Remove the node at --address, or the one with --number, from the cluster",
		Description: "This works for a node whose crypto unit is not part of the instance, and for one that is running but has lost its log. For any other node,\n" +
			"administrators run `tumbler tke unenroll`.\n\n" +
			"Example:\n   tumbler cluster leave --number 3 --yes",
		Flags:  command.AdminFlags(command.StringFlag("number", "remove the member with this `NUMBER`; any node can do this"), command.YesFlag("remove the node")),
		Action: command.Action(s, leave),
	}
}

func leave(ctx context.Context, i *command.Invocation) error {
	number, err := i.UnitNumber("number")
	if err != nil {
		return err
	}
	if err := i.Connect(); err != nil {
		return err
	}
	question := "Remove the node at the first address from its cluster? It cannot serve until it joins again."
	if number != 0 {
		question = fmt.Sprintf("Remove node %d from the cluster?", number)
	}
	if err := i.Confirm("%s", question); err != nil {
		return err
	}
	var done client.Result
	if number != 0 {
		done, err = i.Admin.RemoveMember(ctx, number)
	} else {
		done, err = i.Admin.Leave(ctx)
	}
	if err != nil {
		return err
	}
	return i.PrintChange(done, "The node has left the cluster.", "The node is not a member of the cluster")
}

func transferLeaderCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:        "transfer-leader",
		Usage:       "Make another member the leader",
		Description: "Example:\n   tumbler cluster transfer-leader --to 2",
		Flags:       command.AdminFlags(command.StringFlag("to", "`NUMBER` of the member. Default: the most up-to-date one")),
		Action:      command.Action(s, transferLeader),
	}
}

func transferLeader(ctx context.Context, i *command.Invocation) error {
	number, err := i.UnitNumber("to")
	if err != nil {
		return err
	}
	if err := i.Connect(); err != nil {
		return err
	}
	done, err := i.Admin.TransferLeader(ctx, number)
	if err != nil {
		return err
	}
	message := "Another member is the leader now."
	if number != 0 { // the node may have been the leader before
		message = fmt.Sprintf("Node %d is the leader now.", number)
	}
	return i.PrintOK(done, message)
}
