package cluster

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"strings"

	"github.com/google/uuid"
	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/internal/format/fieldalias"
	"tumbler/internal/textfile"
)

func bootstrapCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "bootstrap",
		Usage: "Create a cluster, with the node at --address as its first member",
		Description: "This also creates the first API key, with the role Manager. Its secret is shown only now. If the node is a member already, nothing is changed.\n\n" +
			"Example:\n   tumbler cluster bootstrap --address localhost:8443 --api-key-out manager.key",
		Flags:  command.AdminFlags(command.StringFlag("api-key-out", "write the API key's secret to a new `FILE` (mode 0600) instead of showing it")),
		Action: command.AdminAction(s, bootstrap),
	}
}

// codeBootstrapped is the code of the error for a node that is a member already.
const codeBootstrapped client.Code = "already_bootstrapped"

func bootstrap(ctx context.Context, i *command.Invocation) error {
	path := i.String("api-key-out", "")
	file, err := command.CreateSecretFile(path)
	if errors.Is(err, fs.ErrExist) {
		return reportBootstrapped(ctx, i, path, err)
	}
	if err != nil {
		return err
	}
	defer file.Cleanup()
	if err := checkNoCluster(ctx, i.Admin); err != nil {
		return err
	}
	made, err := i.Admin.Bootstrap(ctx)
	if client.HasCode(err, codeBootstrapped) {
		if path == "" {
			return reportBootstrapped(ctx, i, path, err)
		}
		return fmt.Errorf("%w. The secret of its first API key was only shown when the cluster was created. %s", err, command.HintLostAPIKeys)
	}
	if err != nil {
		return err
	}
	apiKey := made.APIKey.Secret + " (Manager). Write it down: it is not shown again"
	if path != "" {
		if err := file.WriteSecret(made.APIKey.Secret + "\n"); err != nil {
			return err
		}
		made.APIKey.Secret, apiKey = "", "its secret is in "+path
	}
	result := struct {
		client.BootstrapResult
		APIKey fieldalias.NewAPIKey `json:"api_key"`
	}{made, fieldalias.NewAPIKey{CreatedAPIKey: made.APIKey}}
	if i.JSON {
		result.APIKey.Complete(ctx, i.Admin.FindAPIKeys)
	}
	return i.PrintResult(result, func(w io.Writer) {
		command.PrintLine(w, "OK\nA cluster with one member was created.")
		command.PrintFields(w, "Cluster", made.Cluster, "Instance", made.Instance, "API key", apiKey)
		command.PrintLine(w, "Next: `tumbler cluster token create` and `tumbler cluster join` for each other node, then `tumbler tke auto-init`.")
	})
}

// checkNoCluster returns an error if the node at the first address is no member, but a node at
// another address is, or may be. Then bootstrap would create a second cluster.
func checkNoCluster(ctx context.Context, admin *client.Client) error {
	if len(admin.Addresses()) == 1 {
		return nil
	}
	survey, err := admin.Survey(ctx)
	if err != nil {
		return err
	}
	first := survey.Answers[0]
	if first.Err != nil || len(first.Status.Members) > 0 {
		return nil // the call itself says what is wrong
	}
	if len(survey.Best.Members) > 0 {
		return fmt.Errorf("no cluster was created, because node %d is a member of one: add the node at %s to that cluster with `tumbler cluster join`. "+
			"To create a second cluster, give only one --address", survey.Best.Node.Number, first.Address)
	}
	for _, a := range survey.Answers {
		if a.Err != nil {
			return fmt.Errorf("no cluster was created, because the node at %s does not answer, and may be a member of one: start it. "+
				"If you are sure that there is no cluster, give only one --address", a.Address)
		}
	}
	return nil
}

// reportBootstrapped reports success if the node is already a member of a cluster, and path is
// either "" or a file with the secret of one of the cluster's API keys. Otherwise it returns err.
func reportBootstrapped(ctx context.Context, i *command.Invocation, path string, err error) error {
	status, failed := i.Admin.StatusOfFirstAddress(ctx)
	if failed != nil || !status.Cluster.Bootstrapped {
		return err
	}
	apiKey := "The secret of its first API key was only shown when the cluster was created. " + command.HintLostAPIKeys
	if path != "" {
		if ok, failed := hasAPIKey(ctx, i.Admin, path); failed != nil || !ok {
			return errors.Join(err, failed)
		}
		apiKey = "The secret of an API key is in " + path
	}
	return i.PrintOK(map[string]any{"cluster": status.Cluster.ID, "instance": status.Cluster.Instance, "unchanged": true},
		fmt.Sprintf("Node %d is already a member of cluster %s: nothing was changed.", status.Node.Number, status.Cluster.ID), apiKey)
}

// hasAPIKey reports whether a file has the secret of an API key of the cluster. A secret begins
// with the key's ID in base64.
func hasAPIKey(ctx context.Context, admin *client.Client, path string) (bool, error) {
	secret, err := textfile.ReadSecret(path)
	if err != nil {
		return false, err
	}
	keys, err := admin.APIKeys(ctx)
	for _, k := range keys.APIKeys {
		id, invalid := uuid.Parse(k.ID)
		const whole = 15 // compare only 15 of the 16 bytes of an ID: the last byte shares a base64 digit with the bytes after the ID
		if invalid == nil && strings.Contains(secret, "_"+base64.RawURLEncoding.EncodeToString(id[:whole])) {
			return true, nil
		}
	}
	return false, err
}
