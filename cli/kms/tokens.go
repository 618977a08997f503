package kms

import (
	"cmp"
	"context"
	"io"
	"slices"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/internal/textfile"
	"tumbler/kms"
)

func tokenCommands(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "token",
		Usage: "List sessions, and revoke them and other bearer tokens",
		Subcommands: []*urfave.Command{
			{
				Name:  "list",
				Usage: "List who is signed in to the web pages",
				Description: "The cluster does not store the tokens of programs. The audit log has the ID of each: " +
					"`tumbler audit show --action token.issue`.\n\nExample:\n   tumbler kms token list",
				Flags:  flags(),
				Action: kmsAction(s, listSessions),
			},
			{
				Name:      "revoke",
				Usage:     "End a session or a bearer token, on all nodes at once",
				ArgsUsage: "[ID]",
				Description: "Whoever has the secret of the API key, or fits one of its sign-in rules, can get a new token. " +
					"To prevent that, delete the API key or the rule.\n\n" +
					"Examples:\n   tumbler kms token revoke 7c1e09aa\n   tumbler kms token revoke --file leaked.txt\n" +
					"   tumbler kms token revoke 5d4c2a1e-1111-4222-8333-444455556666 --of shop\n   tumbler kms token revoke --all --of shop",
				Flags: flags(
					command.StringFlag("file", "`FILE` with the token itself, instead of its ID; - for standard input"),
					command.StringFlag("of", "`NAME` or ID of the token's API key. A session needs none"),
					command.BoolFlag("all", "revoke all tokens and sessions of that API key"),
				),
				Action: command.Action(s, revokeToken),
			},
		},
	}
}

func listSessions(ctx context.Context, i *command.Invocation, service *client.KMS) error {
	all, err := service.Sessions(ctx)
	if err != nil {
		return err
	}
	var ids []string
	for _, s := range all.Sessions {
		ids = append(ids, s.APIKey)
	}
	keys, err := lookUpAPIKeys(ctx, i, service, ids)
	if err != nil {
		return err
	}
	return i.PrintResult(all, func(w io.Writer) {
		t := command.NewTable("ID", "PERSON", "API KEY", "FROM", "SINCE")
		for _, s := range all.Sessions {
			t.AddRow(command.ShortID(s.ID), command.DashIfEmpty(s.Person), keys.name(s.APIKey), s.Address, command.FormatTime(s.StartedAt))
		}
		t.Print(w)
	})
}

// revokedTokens is the result of `tumbler kms token revoke` in JSON.
type revokedTokens struct {
	APIKey string `json:"api_key"`
	Token  string `json:"token,omitempty"` // its ID; "": all
}

func revokeToken(ctx context.Context, i *command.Invocation) error {
	if err := cmp.Or(i.CheckExclusive("file", "of", "all"), i.CheckRequires("all", "of")); err != nil {
		return err
	}
	if (i.Args[0] != "") == (i.Has("file") || i.Bool("all")) {
		return i.UsageErrorf("give one of ID, --file and --all")
	}
	if len(i.Args[0]) > len("5d4c2a1e-1111-4222-8333-444455556666") { // the argument is not shown: it may be a token
		return i.UsageErrorf("the argument is too long for an ID, which has 36 characters: put a token into a file, and give --file")
	}
	service, err := i.KMSClient(ctx)
	if err != nil {
		return err
	}
	target, err := findToken(ctx, i, service)
	if err != nil {
		return err
	}
	done := "Token " + target.Token + " is revoked."
	if i.Has("of") {
		done += " The cluster cannot check that a token has this ID: compare it with the audit log."
	}
	if i.Bool("all") {
		done, err = "All tokens and sessions of API key "+target.APIKey+" are revoked.", service.RevokeTokens(ctx, target.APIKey)
	} else {
		err = service.RevokeToken(ctx, target.APIKey, target.Token)
	}
	if err != nil {
		return err
	}
	return i.PrintOK(target, done)
}

// findToken returns the token that the argument and the flags name.
func findToken(ctx context.Context, i *command.Invocation, service *client.KMS) (t revokedTokens, err error) {
	if i.Has("of") {
		if i.Args[0] != "" && !isID(i.Args[0]) {
			return t, i.UsageErrorf("with --of, give the whole ID of the token")
		}
		t.APIKey, _, err = findAPIKey(ctx, i, i.String("of", ""))
		t.Token = i.Args[0]
		return t, err
	}
	if path := i.String("file", ""); path != "" {
		text, err := i.ReadText(path)
		token := strings.TrimPrefix(textfile.Trim(string(text)), "Bearer ")
		if t.Token, t.APIKey = kms.TokenID(token), kms.TokenAPIKeyID(token); err == nil && t.Token == "" {
			err = i.UsageErrorf("%s has no whole bearer token of Tumbler. If it has the secret of an API key, or a workload's JWT, "+
				"delete that API key or sign-in rule", command.InputName(path))
		}
		return t, err
	}
	open, err := service.Sessions(ctx)
	if err != nil {
		return t, err
	}
	all := make([]command.Candidate, len(open.Sessions))
	for n, s := range open.Sessions {
		all[n] = command.Candidate{ID: s.ID, Name: s.Person, Remark: "since " + command.FormatTime(s.StartedAt)}
	}
	if t.Token, err = i.Pick(i.Args[0], "session", "tumbler kms token list", all); err != nil {
		return t, err
	}
	n := slices.IndexFunc(open.Sessions, func(s client.Session) bool { return s.ID == t.Token })
	if n < 0 {
		return t, i.UsageErrorf("no session has this ID. For the token of a program, name its API key with --of")
	}
	t.APIKey = open.Sessions[n].APIKey
	return t, nil
}
