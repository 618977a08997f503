package cluster

import (
	"cmp"
	"context"
	"fmt"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
)

func profileCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:      "profile",
		Usage:     "Write a processor profile of one node to a new FILE",
		ArgsUsage: "FILE",
		Description: "The profile says in which functions the node at the first address spends its time. It has\n" +
			"no keys and no other data. Read it with `go tool pprof -top FILE`.\n\n" +
			"Example:\n   tumbler cluster profile --address node-2:8443 --seconds 10 node-2.pprof",
		Flags: command.AdminFlags(command.StringFlag("seconds",
			fmt.Sprintf("watch the node for this `NUMBER` of seconds, at most %d. Default: %d",
				client.MaxProfileSeconds, client.DefaultProfileSeconds))),
		Action: command.AdminAction(s, profile),
	}
}

func profile(ctx context.Context, i *command.Invocation) error {
	path := i.Args[0]
	if path == "-" {
		return i.NoStandardOutputError("FILE")
	}
	seconds, _, err := i.Uint("seconds", 1, client.MaxProfileSeconds)
	if err != nil {
		return err
	}
	seconds = cmp.Or(seconds, client.DefaultProfileSeconds)
	file, err := command.CreateSecretFile(path)
	if err != nil {
		return err
	}
	defer file.Cleanup()
	i.Infof("Watching the node at %s for %s....", i.Admin.Addresses()[0], command.Plural(seconds, "second"))
	p, err := i.Admin.Profile(ctx, int(seconds))
	if err != nil {
		return err
	}
	if err := file.WriteSecret(string(p.Data)); err != nil {
		return err
	}
	result := struct {
		File    string `json:"file"`
		Node    uint32 `json:"node"`
		Seconds int    `json:"seconds"`
	}{path, p.Node, p.Seconds}
	return i.PrintOK(result, command.Sprintf("The profile of node %d is in %s. Read it with `go tool pprof -top FILE`.", p.Node, path))
}
