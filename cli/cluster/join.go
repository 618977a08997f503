package cluster

import (
	"context"
	"strings"
	"sync"
	"time"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
	"tumbler/internal/retry"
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
	member := strings.TrimSuffix(i.String("member", ""), "/")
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
	stop := showJoinProgress(ctx, i)
	done, err := i.Admin.Join(ctx, member, token)
	stop()
	if err != nil {
		return err
	}
	done.Unchanged = failed == nil && before.Cluster.Bootstrapped && before.Cluster.Leader > 0 // the node has checked that it is the same cluster
	return i.PrintChange(done, done.Message, "The node is already a member of the cluster")
}

// showJoinProgress asks the joining node every half second how far it has got, and shows that,
// until the caller calls stop.
func showJoinProgress(ctx context.Context, i *command.Invocation) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	running.Go(func() {
		progress := i.NewProgress()
		defer progress.Stop()
		for {
			if !retry.Sleep(ctx, 500*time.Millisecond) {
				return
			}
			if status, err := i.Admin.StatusOfFirstAddress(ctx); err == nil && status.Node.Joining {
				progress.ShowState(status.Node.NotReady)
			}
		}
	})
	return func() { cancel(); running.Wait() }
}
