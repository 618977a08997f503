// Package kms has the commands about keys, their key rings, policies and registrations, and about
// access: API keys, issuers, sign-in rules and tokens. They use the key interface, as programs do.
package kms

import (
	"context"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
)

// Command returns `tumbler kms`.
func Command(s command.Streams) *urfave.Command {
	groups := []*urfave.Command{
		apiKeyCommands(s), issuerCommands(s), ruleCommands(s), tokenCommands(s),
		keyCommands(s), aliasCommands(s), keyRingCommands(s), keyPolicyCommands(s), instancePolicyCommands(s),
		mechanismCommands(s), transitCommands(s), registrationCommands(s), importCommand(s), importTokenCommands(s),
	}
	for _, group := range groups {
		for _, c := range group.Subcommands {
			if strings.Contains(c.ArgsUsage, "KEY") {
				c.Description = keyArgument + "\n\n" + c.Description
			}
		}
	}
	return &urfave.Command{Name: "kms", Usage: "Manage keys, wrap and unwrap data", Subcommands: groups}
}

// flags returns a command's own flags, followed by those of the key interface.
func flags(own ...urfave.Flag) []urfave.Flag { return append(own, command.KMSFlags()...) }

// kmsAction is command.Action for a command that has no flags to check before it connects.
func kmsAction(s command.Streams, do func(context.Context, *command.Invocation, *client.KMS) error) urfave.ActionFunc {
	return command.Action(s, func(ctx context.Context, i *command.Invocation) error {
		kms, err := i.KMSClient(ctx)
		if err != nil {
			return err
		}
		return do(ctx, i, kms)
	})
}
