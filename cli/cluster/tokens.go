package cluster

import (
	"context"
	"fmt"
	"io"
	"time"

	"github.com/google/uuid"
	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
)

func tokenCommands(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "token",
		Usage: "Manage the one-time tokens with which nodes join",
		Subcommands: []*urfave.Command{
			{
				Name:        "create",
				Usage:       "Create a token, whose secret is shown only now",
				Description: "Example:\n   tumbler cluster token create --ttl 10m --unit 4",
				Flags: command.AdminFlags(command.StringFlag("ttl", "how long the token can be used: `DURATION` such as 10m, 1h by default"),
					command.StringFlag("unit", "`NUMBER` of the node that can use the token. Default: any node")),
				Action: command.Action(s, createToken),
			},
			{
				Name:        "list",
				Usage:       "List the tokens",
				Description: "Example:\n   tumbler cluster token list",
				Flags:       command.AdminFlags(),
				Action:      command.AdminAction(s, listTokens),
			},
			{
				Name:        "revoke",
				Usage:       "Revoke a token",
				ArgsUsage:   "ID",
				Description: "Example:\n   tumbler cluster token revoke 5d4c2a1e-1111-4222-8333-444455556666",
				Flags:       command.AdminFlags(),
				Action:      command.AdminAction(s, revokeToken),
			},
		},
	}
}

func createToken(ctx context.Context, i *command.Invocation) error {
	ttl, err := i.Duration("ttl", 0)
	if err != nil {
		return err
	}
	if ttl%time.Second != 0 {
		return i.UsageErrorf("--ttl %s is not a whole number of seconds", ttl)
	}
	unit, err := i.UnitNumber("unit")
	if err != nil {
		return err
	}
	if err := i.Connect(); err != nil {
		return err
	}
	token, err := i.Admin.CreateToken(ctx, client.CreateTokenRequest{Unit: unit, TTLSeconds: int64(ttl / time.Second)})
	if err != nil {
		return err
	}
	return i.PrintOK(token, "Token:    "+token.Secret, "ID:       "+token.ID, "Expires:  "+command.FormatTime(token.ExpiresAt))
}

func listTokens(ctx context.Context, i *command.Invocation) error {
	tokens, err := i.Admin.Tokens(ctx)
	if err != nil {
		return err
	}
	node := func(number uint32) string {
		if number == 0 {
			return "-"
		}
		return fmt.Sprintf("node %d", number)
	}
	return i.PrintResult(tokens, func(w io.Writer) {
		t := command.NewTable("ID", "STATE", "FOR", "EXPIRES", "USED BY")
		for _, k := range tokens.Tokens {
			t.AddRow(command.ShortID(k.ID), k.State, node(k.Unit), command.FormatTime(k.ExpiresAt), node(k.UsedBy))
		}
		t.Print(w)
	})
}

func revokeToken(ctx context.Context, i *command.Invocation) error {
	id := i.Args[0]
	if uuid.Validate(id) != nil {
		tokens, err := i.Admin.Tokens(ctx)
		if err != nil {
			return err
		}
		all := make([]command.Candidate, len(tokens.Tokens))
		for n, k := range tokens.Tokens {
			all[n] = command.Candidate{ID: k.ID, Remark: k.State}
		}
		if id, err = i.Pick(id, "token", "tumbler cluster token list", all); err != nil {
			return err
		}
	}
	done, err := i.Admin.RevokeToken(ctx, id)
	if err != nil {
		return err
	}
	return i.PrintChange(done, "The token was revoked.", "There is no token with this ID")
}
