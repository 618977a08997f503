package kms

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/google/uuid"
	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/internal/format/fieldalias"
	"tumbler/internal/spelling"
)

func apiKeyCommands(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "apikey",
		Usage: "Manage the API keys of programs",
		Subcommands: []*urfave.Command{
			{
				Name:      "create",
				Usage:     "Create an API key, whose secret is shown only now",
				ArgsUsage: "[NAME]",
				Description: "Reader lists keys, wraps and unwraps. ReaderPlus also reads standard keys. Writer also creates and rotates keys, and manages aliases and registrations.\n" +
					"Manager also disables, deletes and restores keys, sets policies,\n" +
					"and creates API keys: the Manager of a key ring only for that key ring. Only KeyPurge purges deleted keys, and it does nothing else.\n" +
					"\nIn vaults, VaultAdministrator manages keystores and templates. KeyCreator creates, changes, rotates and deletes keys. KeyDeployer activates, deactivates,\n" +
					"destroys, aligns and syncs them. Reader only reads, and Manager does all of it.\n\n" +
					"KeyOperator calls GREP11, and uses PKCS #11 tokens as their user. KeystoreOperator creates, unlocks and deletes tokens, and is their security officer.\n" +
					"Writer includes KeyOperator, and Manager both. Reader lists tokens and their objects.\n\n" +
					"KmipAdapterManager manages all KMIP adapters. It can register a client, and so get every KMIP object.\n\n" +
					"If every Manager's API key is lost, administrators create one: `tumbler tke apikey-add`.\n\n" +
					"Examples:\n   tumbler kms apikey create --role Writer --name backup --secret-out backup.key\n" +
					"   tumbler kms apikey create --role Writer --only-key-ring shop --name shop\n" +
					"   tumbler kms apikey create --role KeyCreator --role KeyDeployer --only-vault shop --name carol\n" +
					"   tumbler kms apikey create --role KeyOperator --only-token web --name nginx\n" +
					"   tumbler kms apikey create --role Reader --only-key orders --until 2099-12-31 --name shop",
				Flags: slices.Concat(grantFlags(), []urfave.Flag{
					command.StringFlag("name", "`NAME`, 2 to 90 characters, instead of the argument"),
					command.StringFlag("secret-out", "write the secret to a new `FILE` (mode 0600) instead of showing it"),
				}, command.KMSFlags()),
				Action: command.Action(s, createAPIKey),
			},
			{
				Name:        "list",
				Usage:       "List API keys and their roles",
				Description: "With a client certificate, such as that of an auditor, it lists all API keys. Without one, or with --api-key-file, it lists those that you manage. LAST USED may be up to 10 minutes too early.\n\nExample:\n   tumbler kms apikey list",
				Flags:       command.KMSFlags(), // people give all kms commands the same flags
				Action:      command.Action(s, listAPIKeys),
			},
			{
				Name:      "delete",
				Usage:     "Delete an API key, which also ends its tokens",
				ArgsUsage: "NAME|ID",
				Description: "Give its name, or its ID or the beginning of that. Its sign-in rules are deleted too.\n\n" +
					"Examples:\n   tumbler kms apikey delete backup\n   tumbler kms apikey delete 5d4c2a1e-1111-4222-8333-444455556666 --yes",
				Flags:  slices.Concat([]urfave.Flag{command.YesFlag("delete the API key")}, command.KMSFlags()),
				Action: command.Action(s, deleteAPIKey),
			},
		},
	}
}

// grantFlags returns the flags that readGrants reads.
func grantFlags() []urfave.Flag {
	return []urfave.Flag{
		command.ListFlag("role", "`ROLE` Manager, Writer, ReaderPlus, Reader, KeyPurge, VaultAdministrator, KeyCreator, KeyDeployer, "+
			"KeyOperator, KeystoreOperator or KmipAdapterManager; repeat the flag for more"),
		command.ListFlag("only-key", "limit the roles to the key with this `ID`, alias or name; repeat the flag for more"),
		command.StringFlag("only-key-ring", "limit the roles to the keys of this key `RING`"),
		command.StringFlag("only-vault", "limit the roles to the `VAULT` with this name or ID"),
		command.StringFlag("only-token", "limit KeyOperator and KeystoreOperator to the PKCS #11 token with this `LABEL` or ID"),
		command.StringFlag("until", "when the roles end: `TIME` such as 2099-12-31T18:00:00Z, 2099-12-31 for the end of that day in UTC, or 30d from now"),
	}
}

// readGrants returns the grants that the flags describe: one for each combination of --role and
// --only-key.
func readGrants(i *command.Invocation) ([]client.Grant, error) {
	roles, keys, ring := i.CommaSeparated("role", ""), i.StringSlice("only-key"), i.String("only-key-ring", "")
	if len(roles) == 0 {
		return nil, i.UsageErrorf("--role is missing")
	}
	if len(keys) == 0 && i.Has("only-key") || slices.Contains(keys, "") { // no key would mean every key
		return nil, i.UsageErrorf("--only-key names no key")
	}
	if err := cmp.Or(i.CheckExclusive("only-key", "only-key-ring"), i.CheckExclusive("only-vault", "only-key", "only-key-ring"),
		i.CheckExclusive("only-token", "only-key", "only-key-ring", "only-vault")); err != nil {
		return nil, err
	}
	var until time.Time
	if text := i.String("until", ""); text != "" {
		var ok bool
		if span, isSpan := spelling.Duration(text); isSpan {
			until = time.Now().Add(span).UTC().Truncate(time.Second)
		} else if _, until, ok = spelling.Time(text); !ok {
			return nil, i.UsageErrorf("--until %s is not a time such as 2099-12-31 or 2099-12-31T18:00:00Z, nor a duration such as 30d", text)
		}
		if !until.After(time.Now()) {
			return nil, i.UsageErrorf("--until %s is in the past", text)
		}
		if until.Year() > 2200 { // nodes reject later times
			return nil, i.UsageErrorf("--until %s is too late: give a time before 2201", text)
		}
	}
	if len(keys) == 0 {
		keys = []string{""}
	}
	var grants []client.Grant
	for _, role := range roles {
		n := slices.IndexFunc(client.Roles(), func(known string) bool { return strings.EqualFold(known, role) })
		if n < 0 {
			return nil, i.UsageErrorf("--role %q is not one of %s", role, strings.Join(client.Roles(), ", "))
		}
		role = client.Roles()[n]
		for _, key := range keys {
			grants = append(grants, client.Grant{
				Role: role, KeyRing: ring, Key: key, Vault: i.String("only-vault", ""), Token: i.String("only-token", ""), Expires: until,
			})
		}
	}
	return grants, nil
}

func createAPIKey(ctx context.Context, i *command.Invocation) error {
	name, err := i.NewName()
	if err != nil {
		return err
	}
	request := client.CreateAPIKeyRequest{Name: name}
	if request.Grants, err = readGrants(i); err != nil {
		return err
	}
	kms, err := managerClient(ctx, i)
	if err != nil {
		return err
	}
	roles := formatGrants(request.Grants) // with the keys and the vault as the user has named them
	if err := resolveGrants(ctx, i, kms, request.Grants); err != nil {
		return err
	}
	path := i.String("secret-out", "")
	file, err := command.CreateSecretFile(path)
	if err != nil {
		return err
	}
	defer file.Cleanup()
	created, err := kms.CreateAPIKey(ctx, request)
	if errors.Is(err, client.ErrOutcomeUnknown) {
		return fmt.Errorf("%w. An API key named %s may exist, but nobody has its secret: look for it with `tumbler kms apikey list`, and delete it", err, request.Name)
	}
	if err != nil {
		return err
	}
	lines := []string{"API key:  " + created.Secret, "ID:       " + created.ID, "Roles:    " + roles}
	if path != "" {
		if err := file.WriteSecret(created.Secret + "\n"); err != nil {
			return err
		}
		created.Secret, lines = "", append(lines[1:], "The secret is in "+path)
	}
	result := fieldalias.NewAPIKey{CreatedAPIKey: created}
	if i.JSON {
		result.Complete(ctx, kms.FindAPIKeys)
	}
	return i.PrintOK(result, lines...)
}

// resolveGrants replaces the names of keys and vaults with their IDs.
func resolveGrants(ctx context.Context, i *command.Invocation, kms *client.KMS, grants []client.Grant) (err error) {
	for n, g := range grants {
		if g.Key != "" {
			grants[n].Key, err = findKey(ctx, i, kms, g.Key, false)
		} else if g.Vault != "" {
			grants[n].Vault, err = findVault(ctx, i, kms, g.Vault)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// managerClient returns the client with which a Manager creates and deletes API keys. In format 0 a
// client certificate was enough for that, so the error explains why it is not.
func managerClient(ctx context.Context, i *command.Invocation) (*client.KMS, error) {
	kms, err := i.KMSClient(ctx)
	if missing, ok := errors.AsType[*client.ConfigError](err); ok && missing.Field == "API key" {
		err = fmt.Errorf("%w. For safety, a client certificate alone cannot create or delete API keys", err)
	}
	return kms, err
}

// findVault returns the ID of the vault that word names.
func findVault(ctx context.Context, i *command.Invocation, kms *client.KMS, word string) (string, error) {
	vaults, err := kms.Vaults().List(ctx, nil)
	if err != nil {
		return "", err
	}
	all := make([]command.Candidate, len(vaults))
	for n, v := range vaults {
		all[n] = command.Candidate{ID: v.ID, Name: v.Name}
	}
	return i.Pick(word, "vault", "tumbler vault list", all)
}

func deleteAPIKey(ctx context.Context, i *command.Invocation) error {
	id, described, err := findAPIKey(ctx, i, i.Args[0])
	if err != nil {
		return err
	}
	if !i.Bool(command.FlagYes) {
		warning := ""
		switch last, err := isLastManager(ctx, i, id); {
		case err != nil:
			warning = " If it is the last one with the role Manager, only administrators can create API keys afterwards (`tumbler tke apikey-add`)."
		case last:
			warning = " It is the last one with the role Manager: only administrators can create API keys afterwards (`tumbler tke apikey-add`)."
		}
		if err := i.Confirm("Delete API key %s?%s", described, warning); err != nil {
			return err
		}
	}
	kms, err := managerClient(ctx, i)
	if err != nil {
		return err
	}
	done, err := kms.DeleteAPIKey(ctx, id)
	if err != nil {
		return err
	}
	return i.PrintChange(done, strings.TrimSpace("The API key was deleted. "+done.Message), "There is no API key with this ID")
}

// findAPIKey returns the ID of the API key that word names, and how a question describes that API
// key.
func findAPIKey(ctx context.Context, i *command.Invocation, word string) (id, described string, err error) {
	if isID(word) {
		return word, word, nil
	}
	keys, err := readAPIKeys(ctx, i, client.APIKeyQuery{Find: word})
	if err != nil {
		return "", "", fmt.Errorf("%q is not a whole ID, and the API keys could not be listed to find it: %w", word, err)
	}
	all := make([]command.Candidate, len(keys.APIKeys))
	for n, k := range keys.APIKeys {
		all[n] = command.Candidate{ID: k.ID, Name: k.Name, Remark: "created " + command.FormatTime(k.CreatedAt)}
	}
	if id, err = i.Pick(word, "API key", "tumbler kms apikey list", all); err != nil {
		return "", "", err
	}
	return id, all[slices.IndexFunc(all, func(c command.Candidate) bool { return c.ID == id })].Name + " (" + id + ")", nil
}

// isLastManager reports whether an API key is the only one that can create others.
func isLastManager(ctx context.Context, i *command.Invocation, id string) (bool, error) {
	keys, err := readAPIKeys(ctx, i, client.APIKeyQuery{Managers: true, Limit: 2})
	managers := keys.APIKeys
	return len(managers) == 1 && strings.EqualFold(managers[0].ID, id), err
}

// hasEnded reports whether a role has ended, by this machine's clock.
func hasEnded(g client.Grant) bool { return !g.Expires.IsZero() && !g.Expires.After(time.Now()) }

// readAPIKeys searches all API keys if the user has a certificate of the cluster, and otherwise
// those that the user's API key manages.
func readAPIKeys(ctx context.Context, i *command.Invocation, q client.APIKeyQuery) (client.APIKeys, error) {
	config, err := i.KMSConfig()
	if config.CertFile != "" && config.SignInRule == "" && !i.Has("api-key-file") {
		if err := i.Connect(); err != nil {
			return client.APIKeys{}, err
		}
		return i.Admin.FindAPIKeys(ctx, q)
	}
	if err == nil && config.APIKey == "" && config.SignInRule == "" {
		return client.APIKeys{}, &client.ConfigError{Field: "API key", Err: errors.New(
			"not given. To list API keys, give that of a Manager, or an auditor's certificate. " +
				"Where the CA's key is, run `tumbler pki client --name NAME --role auditor`")}
	}
	kms, err := i.KMSClient(ctx)
	if err != nil {
		return client.APIKeys{}, err
	}
	return kms.FindAPIKeys(ctx, q)
}

func listAPIKeys(ctx context.Context, i *command.Invocation) error {
	keys, err := readAPIKeys(ctx, i, client.APIKeyQuery{})
	if err != nil {
		return err
	}
	return i.PrintResult(keys, func(w io.Writer) {
		t := command.NewTable("ID", "NAME", "ROLES", "CREATED", "BY", "LAST USED")
		known := knownAPIKeysOf(keys.APIKeys)
		for _, k := range keys.APIKeys {
			t.AddRow(command.ShortID(k.ID), k.Name, listGrants(k.Grants), k.CreatedAt.UTC().Format(time.DateOnly), known.name(k.CreatedBy), lastUsed(k))
		}
		t.Print(w)
	})
}

func lastUsed(k client.APIKey) string {
	if k.LastUsed.IsZero() {
		return "-"
	}
	return k.LastUsed.UTC().Format("2006-01-02 15:04")
}

// knownAPIKeys has the API keys that a table names, as far as the user sees them.
type knownAPIKeys struct {
	byID    map[string]client.APIKey
	seesAll bool
}

func knownAPIKeysOf(keys []client.APIKey) knownAPIKeys {
	known := knownAPIKeys{byID: map[string]client.APIKey{}}
	for _, k := range keys {
		known.byID[k.ID] = k
		known.seesAll = known.seesAll || !slices.ContainsFunc(k.Grants, func(g client.Grant) bool { return g.KeyRing != "" })
	}
	return known
}

// lookUpAPIKeys reads the API keys with these IDs for a table: a few among many one by one, and
// otherwise the whole list.
func lookUpAPIKeys(ctx context.Context, i *command.Invocation, kms *client.KMS, ids []string) (knownAPIKeys, error) {
	const few = 50
	if i.JSON {
		return knownAPIKeys{}, nil
	}
	if ids = slices.Compact(slices.Sorted(slices.Values(ids))); len(ids) > few {
		all, err := kms.APIKeys(ctx)
		return knownAPIKeysOf(all.APIKeys), err
	}
	first, err := kms.FindAPIKeys(ctx, client.APIKeyQuery{Limit: few})
	keys := first.APIKeys
	for _, id := range ids {
		if err == nil && len(first.APIKeys) == few && isID(id) {
			var found client.APIKeys
			found, err = kms.FindAPIKeys(ctx, client.APIKeyQuery{Find: id})
			keys = append(keys, found.APIKeys...)
		}
	}
	return knownAPIKeysOf(keys), err
}

// name returns the name of the API key with the ID by, or else what is known of it.
func (known knownAPIKeys) name(by string) string {
	switch k, ok := known.byID[by]; {
	case ok:
		return k.Name
	case uuid.Validate(by) != nil:
		return command.DashIfEmpty(by)
	case known.seesAll:
		return "deleted " + command.ShortID(by)
	}
	return command.ShortID(by)
}

// listGrants is formatGrants with short IDs, for a table.
func listGrants(grants []client.Grant) string {
	grants = slices.Clone(grants)
	for n, g := range grants {
		for _, id := range []*string{&g.Key, &g.Vault, &g.Token} {
			if *id != "" {
				*id = command.ShortID(*id)
			}
		}
		grants[n] = g
	}
	return formatGrants(grants)
}

// formatGrants returns roles as text for people.
func formatGrants(grants []client.Grant) string {
	words := make([]string, len(grants))
	for i, g := range grants {
		if words[i] = g.String(); hasEnded(g) {
			words[i] += " (ended)"
		}
	}
	return strings.Join(words, ", ")
}
