package cluster

import (
	"context"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
)

func joinCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "join",
		Usage: "Add the node at --address to a cluster",
		Description: "The node needs a token from `tumbler cluster token create`. The token gives it no master key: administrators decide about that.\n" +
			"If all nodes have new addresses, run this for each member except one, without a token: the members then find each other again.\n\n" +
			"Example:\n   TUMBLER_JOIN_TOKEN=... tumbler cluster join --address localhost:8453 --member localhost:8444",
		Flags: command.AdminFlags(command.StringFlag("member", "Raft `ADDRESS` of any member; its port is by default the API port + 1"),
			command.StringFlag("token-file", "`FILE` with the join token [$TUMBLER_JOIN_TOKEN holds the token itself]")),
		Action: command.Action(s, join),
	}
}

func join(ctx context.Context, i *command.Invocation) error {
	member := i.String("member", "")
	if member == "" {
		return i.UsageErrorf("--member is missing")
	}
	token, err := i.Secret("join token", "TUMBLER_JOIN_TOKEN", "token-file")
	if err != nil {
		return err
	}
	if err := i.Connect(); err != nil {
		return err
	}
	before, failed := i.Admin.StatusOfFirstAddress(ctx)
	done, err := i.Admin.Join(ctx, member, token)
	if err != nil {
		return err
	}
	done.Unchanged = failed == nil && before.Cluster.Bootstrapped && before.Cluster.Leader > 0 // the node has checked that it is the same cluster
	return i.PrintChange(done, done.Message, "The node is already a member of the cluster")
}
