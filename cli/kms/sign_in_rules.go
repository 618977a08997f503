package kms

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
)

func ruleCommands(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "sign-in-rule",
		Usage: "Manage which workloads sign in without a secret",
		Subcommands: []*urfave.Command{
			{
				Name:      "create",
				Usage:     "Give the workloads with a JWT or a certificate some roles",
				ArgsUsage: "NAME",
				Description: "The roles are those of an API key. With --role, the command creates an API key with the rule's name, whose secret nobody gets. " +
					"The Manager of a key ring can give roles for that key ring.\n\n" +
					"For a JWT, --subject is its claim sub. For a certificate it is a URI, a DNS name or an email address in it, or CN= and its common name. " +
					"The subject, and the value of a claim, may end in :* or /*.\n\n" +
					"Examples:\n   tumbler kms sign-in-rule create shop --issuer k8s --audience tumbler \\\n     --subject system:serviceaccount:shop:checkout \\\n     --role Reader --only-key-ring shop\n" +
					"   tumbler kms sign-in-rule create release --issuer ci --audience tumbler \\\n     --subject 'repo:example/shop:*' --claim ref=refs/heads/main \\\n     --roles-of signer\n" +
					"   tumbler kms sign-in-rule create billing --issuer mesh \\\n     --subject spiffe://example.com/billing --role Reader",
				Flags: slices.Concat([]urfave.Flag{
					command.StringFlag("issuer", "`NAME` of the issuer, as `tumbler kms issuer list` shows it"),
					command.StringFlag("subject", "the workload's `SUBJECT`"),
					command.StringFlag("audience", "the `AUDIENCE` that a JWT must be for. An issuer of JWTs needs it"),
					command.ListFlag("claim", "a further claim that a JWT must have, as `NAME=VALUE`; repeat the flag for more"),
					command.StringFlag("roles-of", "give the roles of the API key with this `NAME` or ID, instead of --role"),
				}, grantFlags(), command.KMSFlags()),
				Action: command.Action(s, createRule),
			},
			{
				Name:        "list",
				Usage:       "List the sign-in rules that you manage",
				Description: "Example:\n   tumbler kms sign-in-rule list",
				Flags:       flags(),
				Action:      kmsAction(s, listRules),
			},
			{
				Name:        "delete",
				Usage:       "Delete a sign-in rule, which also ends its tokens",
				ArgsUsage:   "NAME",
				Description: "The rule's API key stays. `tumbler kms apikey delete` deletes both.\n\nExample:\n   tumbler kms sign-in-rule delete shop",
				Flags:       flags(command.YesFlag("delete the rule")),
				Action:      kmsAction(s, deleteRule),
			},
		},
	}
}

// readRule returns the rule that the flags describe, without its API key.
func readRule(i *command.Invocation) (client.SignInRule, error) {
	rule := client.SignInRule{Name: i.Args[0], Issuer: i.String("issuer", ""), Subject: i.String("subject", ""), Audience: i.String("audience", "")}
	for _, name := range []string{"issuer", "subject"} {
		if !i.Has(name) {
			return rule, i.UsageErrorf("--%s is missing", name)
		}
	}
	for _, claim := range i.StringSlice("claim") {
		name, value, ok := strings.Cut(claim, "=")
		if _, isRepeated := rule.Claims[name]; !ok || isRepeated {
			return rule, i.UsageErrorf("--claim %q is not NAME=VALUE, or its name is given twice", claim)
		}
		if rule.Claims == nil {
			rule.Claims = map[string]string{}
		}
		rule.Claims[name] = value
	}
	if !i.Has("roles-of") && !i.Has("role") {
		return rule, i.UsageErrorf("--role or --roles-of is missing")
	}
	return rule, i.CheckExclusive("roles-of", "role", "only-key", "only-key-ring", "only-vault", "only-token", "until")
}

func createRule(ctx context.Context, i *command.Invocation) error {
	rule, err := readRule(i)
	var grants []client.Grant
	if err == nil && i.Has("role") {
		grants, err = readGrants(i)
	}
	if err != nil {
		return err
	}
	kms, err := i.KMSClient(ctx)
	if err != nil {
		return err
	}
	roles := formatGrants(grants)
	if grants != nil {
		err = createRuleWithAPIKey(ctx, i, kms, &rule, grants)
	} else if rule.APIKey, roles, err = findAPIKey(ctx, i, i.String("roles-of", "")); err == nil {
		roles, err = "those of the API key "+roles, kms.CreateSignInRule(ctx, rule)
	}
	if err != nil {
		return err
	}
	return i.PrintOK(rule, "Rule:   "+rule.Name, "Roles:  "+roles, "Workloads sign in with --sign-in-rule "+rule.Name+", and clients of Vault with the role "+rule.Name+".",
		"If teams share the instance, name it "+cmp.Or(i.String("only-key-ring", ""), "KEY-RING")+"/"+rule.Name+" there, so that no other team's rule can take its place.")
}

// createRuleWithAPIKey creates an API key for a rule, and deletes it again if the rule is refused.
func createRuleWithAPIKey(ctx context.Context, i *command.Invocation, kms *client.KMS, rule *client.SignInRule, grants []client.Grant) error {
	if err := resolveGrants(ctx, i, kms, grants); err != nil {
		return err
	}
	key, err := kms.CreateAPIKey(ctx, client.CreateAPIKeyRequest{Name: rule.Name, Grants: grants})
	if err != nil {
		return err
	}
	rule.APIKey = key.ID
	if err = kms.CreateSignInRule(ctx, *rule); err == nil || errors.Is(err, client.ErrOutcomeUnknown) {
		return err
	}
	if _, failed := kms.DeleteAPIKey(ctx, key.ID); failed != nil {
		return fmt.Errorf("%w. The API key %s is left over: delete it", err, key.ID)
	}
	return err
}

func listRules(ctx context.Context, i *command.Invocation, kms *client.KMS) error {
	all, err := kms.SignInRules(ctx)
	if err != nil {
		return err
	}
	var ids []string
	for _, rule := range all.Rules {
		ids = append(ids, rule.APIKey, rule.CreatedBy)
	}
	keys, err := lookUpAPIKeys(ctx, i, kms, ids)
	if err != nil {
		return err
	}
	return i.PrintResult(all, func(w io.Writer) {
		t := command.NewTable("NAME", "ISSUER", "SUBJECT AND CLAIMS", "ROLES", "BY")
		for _, rule := range all.Rules {
			conditions := []string{rule.Subject}
			if rule.Audience != "" {
				conditions = append(conditions, "aud="+rule.Audience)
			}
			for _, name := range slices.Sorted(maps.Keys(rule.Claims)) {
				conditions = append(conditions, name+"="+rule.Claims[name])
			}
			t.AddRow(rule.Name, rule.Issuer, strings.Join(conditions, ", "), listGrants(keys.byID[rule.APIKey].Grants), keys.name(rule.CreatedBy))
		}
		t.Print(w)
	})
}

func deleteRule(ctx context.Context, i *command.Invocation, kms *client.KMS) error {
	if !i.Bool(command.FlagYes) {
		if err := i.Confirm("Delete the sign-in rule %s? Its workloads lose access at once.", i.Args[0]); err != nil {
			return err
		}
	}
	done, err := kms.DeleteSignInRule(ctx, i.Args[0])
	if err != nil {
		return err
	}
	return i.PrintChange(done, "The sign-in rule was deleted.", "There is no sign-in rule with this name")
}
