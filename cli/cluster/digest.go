package cluster

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
)

func digestCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "digest",
		Usage: "Compare the replicated state of all nodes",
		Description: "The command stops each node whose state differs from that of the majority.\n\n" +
			"Example:\n   tumbler cluster digest --output json",
		Flags:  command.AdminFlags(),
		Action: command.AdminAction(s, digest),
	}
}

func digest(ctx context.Context, i *command.Invocation) error {
	i.Infof("Comparing the replicated state of every node....")
	report, err := i.Admin.Digest(ctx)
	if err != nil {
		return err
	}
	var missing []uint32
	for _, n := range report.Nodes {
		if n.Digest == "" {
			missing = append(missing, n.Number)
		}
	}
	shown := i.PrintResult(report, func(w io.Writer) {
		command.PrintLine(w, "INDEX: %d", report.Index)
		t := command.NewTable("NUMBER", "DIGEST", "REMARK")
		for _, n := range report.Nodes {
			remark := n.Error
			switch {
			case n.Diverged && n.Stopped:
				remark = "DIVERGED, STOPS"
			case n.Diverged:
				remark = "DIVERGED; " + n.Error
			}
			t.AddRow(n.Number, command.DashIfEmpty(command.ShortHash(n.Digest)), command.DashIfEmpty(remark))
		}
		t.Print(w)
		if report.Agreed && len(missing) == 0 {
			command.PrintLine(w, "OK")
		}
	})
	if !report.Agreed {
		return divergenceError(report)
	}
	if len(missing) > 0 {
		return fmt.Errorf("%w: node %s was not compared, and the others have the same state. Start it, and run the command again", command.ErrIncomplete, command.JoinNumbers(missing))
	}
	return shown
}

// divergenceError returns the error for nodes whose states differ.
func divergenceError(report client.DigestReport) error {
	var diverged []uint32
	for _, n := range report.Nodes {
		if n.Diverged {
			diverged = append(diverged, n.Number)
		}
	}
	switch {
	case report.Majority != "":
		return fmt.Errorf("the replicated state of node %s differs from that of the majority. If the node still runs, stop it. To rebuild it, remove raft/ and state/ from its data directory (keep unit/), start it, "+
			"remove it from the cluster (`tumbler cluster leave --number`), and have it join again", command.JoinNumbers(diverged))
	case slices.ContainsFunc(report.Nodes, func(n client.NodeDigest) bool { return n.Digest == "" }):
		return errors.New("no majority of the nodes has the same digest: start the nodes that did not respond, and run the command again")
	}
	return errors.New("the replicated states differ, and no majority of the nodes has the same one, so no node stops: find out which disk is damaged or was changed, or restore the cluster from a backup")
}
