package cluster

import (
	"context"
	"fmt"
	"io"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
)

func membersCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:        "members",
		Usage:       "List the members, with their free disk space and their clocks",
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
	if len(list.Members) == 0 && len(i.Admin.Addresses()) > 1 { // no node has a leader, but another one may be a member
		if survey, err := i.Admin.Survey(ctx); err == nil && len(survey.Best.Members) > 0 {
			list.Members = survey.Best.Members
		}
	}
	return i.PrintResult(list, func(w io.Writer) {
		if len(list.Members) == 0 {
			command.PrintLine(w, "The node is not a member of a cluster. `tumbler cluster status` says what to do.")
			return
		}
		t := command.NewTable("NODE", "CLUSTER ADDRESS", "STATE", "APPLIED", "DISK", "CLOCK")
		for _, m := range list.Members {
			applied, clock := "-", "-"
			if m.AppliedIndex > 0 {
				applied = command.FormatCount(m.AppliedIndex)
			}
			if m.Clock != nil {
				clock = map[bool]string{false: "right", true: "WRONG"}[m.Clock.Wrong]
			}
			t.AddRow(m.Number, m.Address, memberState(m), applied, freeSpace(m), clock)
		}
		t.Print(w)
	})
}

// memberState returns the state of a member in a few words. Capitals mean trouble.
func memberState(m client.Member) string {
	switch {
	case m.LostLog:
		return "LOG LOST"
	case !m.Alive && m.Down == nil:
		return "DOWN"
	case !m.Alive && m.Down.OrLonger:
		return "DOWN >" + m.Down.Duration()
	case !m.Alive:
		return "DOWN " + m.Down.Duration()
	case !m.Voter:
		return "joining"
	case !m.Ready:
		return "NOT READY"
	case m.Leader:
		return "leader"
	}
	return "ready"
}

// freeSpace returns how much space is free on the disk of a member.
func freeSpace(m client.Member) string {
	switch {
	case m.DiskLow:
		return "LOW"
	case m.DiskFree == 0:
		return "-"
	case m.DiskFree < 1<<30:
		return command.FormatMiB(m.DiskFree)
	}
	return command.FormatCount(m.DiskFree>>30) + " GiB"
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
	addresses := i.Admin.Addresses()
	if number == 0 && len(addresses) > 1 {
		return i.UsageErrorf("there are %d addresses: name the node to remove with --number, or with one --address", len(addresses))
	}
	question := fmt.Sprintf("Remove the node at %s from its cluster? It cannot serve until it joins again.", addresses[0])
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
		Description: "If the leader prefers a site (`tumbler cluster sites`), the leadership returns there.\n\nExample:\n   tumbler cluster transfer-leader --to 2",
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
	return i.PrintResult(done, func(w io.Writer) {
		command.PrintLine(w, "OK\n%s", message)
		if _, note, found := strings.Cut(done.Message, "; "); found {
			command.PrintWrapped(w, "NOTE: ", command.Sprintf("%s", note))
		}
	})
}
