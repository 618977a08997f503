package administrators

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/ceremony"
	"tumbler/cryptounit/order"
)

// APIKeyCommand returns `tke apikey-add`.
func APIKeyCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "apikey-add",
		Usage: "Create an API key with the role Manager, if all others are lost",
		Description: "The signature threshold sets how many administrators must sign. The secret is created on this workstation, and only its hash leaves it.\n" +
			"A Manager can use and delete every key, and create API keys (`tumbler kms apikey create`). Delete the API keys whose secrets are lost.\n\n" +
			"Example:\n   tumbler tke apikey-add --name emergency --secret-out manager.key",
		Flags:  ceremony.OrderFlags(command.StringFlag("name", "`NAME`, 2 to 90 characters"), command.StringFlag("secret-out", "write the secret to a new `FILE` (mode 0600)")),
		Action: ceremony.Action(s, addAPIKey),
	}
}

func addAPIKey(ctx context.Context, c *ceremony.Ceremony) error {
	name, path := c.String("name", ""), c.String("secret-out", "")
	if name == "" || path == "" {
		return c.UsageErrorf("--name or --secret-out is missing")
	}
	key, secret, err := order.NewAPIKey(name)
	if err != nil {
		return c.UsageErrorf("%v", err)
	}
	if err := c.Open(ctx); err != nil {
		return err
	}
	if c.Cluster.CurrentPattern == "" {
		return c.CheckReady()
	}
	o, err := c.Draft(order.GrantAPIKey)
	if err != nil {
		return err
	}
	if o.Subject.APIKey, err = key.Encode(); err != nil {
		return err
	}
	file, err := command.CreateSecretFile(path)
	if errors.Is(err, fs.ErrExist) {
		return checkExistingSecret(ctx, c, name, path, err)
	}
	if err != nil {
		return err
	}
	defer file.Cleanup()
	if err := file.WriteSecret(secret + "\n"); err != nil { // the secret must be on disk before the cluster accepts the order
		return err
	}
	digest, err := c.SignAndSubmit(ctx, o)
	if err != nil && c.Submitted {
		return fmt.Errorf("%w. API key %v may exist now: look for it with `tumbler kms apikey list`. Its secret is in %s", err, key.ID, path)
	}
	if err != nil {
		_ = os.Remove(path) // the cluster has not created an API key with this secret
	}
	if err != nil || digest == "" {
		return err
	}
	return c.PrintOK(map[string]string{"id": key.ID.String(), "secret_file": path}, fmt.Sprintf("API key %v was created, with the role Manager. Its secret is in %s", key.ID, path))
}

// checkExistingSecret succeeds if the file has the secret of an existing API key with this name and
// the role Manager. Otherwise it returns an error. It never uses the secret for a new API key: the
// secret may belong to a deleted API key, and other people may know it.
func checkExistingSecret(ctx context.Context, c *ceremony.Ceremony, name, path string, exists error) error {
	secret, err := c.Secret("the API key", "", "secret-out")
	id, _, ok := order.ParseAPIKeySecret(secret)
	if err != nil || !ok {
		return exists
	}
	keys, err := c.Admin.FindAPIKeys(ctx, client.APIKeyQuery{Find: id.String()})
	if err != nil {
		return err
	}
	at := slices.IndexFunc(keys.APIKeys, func(k client.APIKey) bool { return k.ID == id.String() })
	if at < 0 {
		return fmt.Errorf("%s exists already, and has the secret of API key %v, which does not exist: an earlier run was interrupted, or the API key was deleted. "+
			"Delete the file and run the command again, unless an order for that API key is still to be submitted", path, id)
	}
	if keys.APIKeys[at].Name != name || !slices.Contains(keys.APIKeys[at].Grants, client.Grant{Role: client.RoleManager}) {
		return exists
	}
	return c.PrintOK(map[string]string{"id": id.String(), "secret_file": path},
		fmt.Sprintf("API key %v exists already, and its secret is in %s: nothing was signed.", id, path))
}
