package pkcs11

import (
	"context"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"slices"
	"strings"
	"time"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
	"tumbler/cli/internal/grep11port"
	"tumbler/cryptounit/order"
	"tumbler/internal/textfile"
	moduleclient "tumbler/pkcs11/client"
)

// usualKeyFile is the file for the application's API key, if the command is given none. The module
// looks for it beside its configuration.
const usualKeyFile = "pkcs11.key"

func configCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "config",
		Usage: "Write the configuration of the PKCS #11 module for this cluster",
		Description: "The module reads the file that $TUMBLER_PKCS11_CONFIG names, or else /etc/tumbler-pkcs11.yaml. " +
			"The file has the addresses of the nodes, the certificate of their CA, and the path of the application's API key. It has no secret, " +
			"and your own API key ($" + command.EnvAPIKey + ") is never used.\n\n" +
			"With a client certificate the command asks the cluster for its operational nodes. Without one it takes the nodes of --address. " +
			"It checks that the API key of --api-key-file has a role for each token.\n\n" +
			"Example:\n   tumbler kms apikey create --name web --role KeyOperator --only-token web --secret-out web.key\n" +
			"   tumbler pkcs11 config --token web --api-key-file web.key --out pkcs11.yaml",
		Flags: command.AdminFlags(
			command.ListFlag("token", "`LABEL` of a token that the application sees; repeat the flag for more. Default: all that its API key has a role for"),
			command.StringFlag("api-key-file", "`FILE` in which the module finds the application's API key. Default: "+usualKeyFile+" beside the configuration"),
			command.StringFlag("so-api-key-file", "`FILE` with an API key that has the role KeystoreOperator, for a program that logs in as the security officer"),
			grep11port.Flag(),
			command.StringFlag("out", "write a new `FILE` (mode 0600) instead of standard output"),
		),
		Action: command.Action(s, writeConfig),
	}
}

// configResult is the result of `tumbler pkcs11 config` in JSON.
type configResult struct {
	File       string   `json:"file,omitempty"`
	Nodes      []string `json:"nodes"`
	APIKeyFile string   `json:"api_key_file"`
	YAML       string   `json:"yaml"`
}

func writeConfig(ctx context.Context, i *command.Invocation) (err error) {
	config, connection := moduleclient.Config{Tokens: i.StringSlice("token"), APIKey: moduleclient.APIKey{File: usualKeyFile}}, i.ClientConfig()
	if slices.Contains(config.Tokens, "") {
		return i.UsageErrorf("--token names no token")
	}
	if config.Nodes, err = grep11Addresses(ctx, i); err != nil {
		return err
	}
	authorities, err := textfile.ReadPEM(connection.CAFile)
	if err != nil {
		return err
	}
	config.CA = string(authorities) // grep11Addresses has checked that the file has only certificates
	note := "Put the secret of an API key with the role KeyOperator into " + usualKeyFile + ",\nbeside the configuration. Your own API key was not used."
	if path := i.String("api-key-file", ""); path != "" {
		if config.File, err = checkKeyFile(ctx, i, path, config.Tokens); err != nil {
			return err
		}
		note = "The module reads its API key from " + config.File + "."
	}
	if path := i.String("so-api-key-file", ""); path != "" {
		if config.SO.File, err = checkKeyFile(ctx, i, path, config.Tokens); err != nil {
			return err
		}
		note += "\nFor the security officer it reads " + config.SO.File + "."
	}
	text, err := config.Encode()
	if err != nil {
		return err
	}
	result := configResult{File: i.OutputFile("out"), Nodes: config.Nodes, APIKeyFile: config.File, YAML: string(text)}
	if result.File == "" {
		return i.PrintResult(result, func(w io.Writer) {
			_, _ = w.Write(text) // command.Action reports output that is lost
			for line := range strings.SplitSeq(note, "\n") {
				command.PrintLine(i.Streams.Err, "%s", line)
			}
		})
	}
	file, err := command.CreateSecretFile(result.File)
	if err == nil {
		err = file.WriteSecret(result.YAML)
	}
	if err != nil {
		return err
	}
	return i.PrintOK(result, slices.Concat(
		[]string{fmt.Sprintf("Wrote %s, with %s.", result.File, command.Plural(len(config.Nodes), "node"))}, strings.Split(note, "\n"),
		[]string{"The application's user must be able to read these files.", "Give the application the path of the configuration in $TUMBLER_PKCS11_CONFIG."})...)
}

// checkKeyFile checks that a file has an API key with a role for each token, and returns the
// absolute path. It only warns if it cannot read the file or ask the cluster, since the
// configuration may be for another machine.
func checkKeyFile(ctx context.Context, i *command.Invocation, path string, labels []string) (string, error) {
	secret, err := textfile.ReadSecret(path)
	if err != nil {
		command.PrintWarning(i.Streams.Err, "the module will need its API key: %v", err)
		return filepath.Abs(path)
	}
	if _, _, ok := order.ParseAPIKeySecret(secret); !ok {
		return "", fmt.Errorf("%s has no API key: `tumbler kms apikey create --secret-out FILE` writes one", path)
	}
	if secret == textfile.Trim(i.Streams.Env(command.EnvAPIKey)) {
		command.PrintWarning(i.Streams.Err, "%s has your own API key: the application gets all your roles", path)
	}
	covered, err := tokensOf(ctx, i, secret)
	if err != nil {
		command.PrintWarning(i.Streams.Err, "the API key in %s could not list the tokens: %v", path, err)
		return filepath.Abs(path)
	}
	for _, label := range labels {
		if !slices.Contains(covered, label) {
			return "", fmt.Errorf("the token %q does not exist, or the API key in %s has no role for it. Its roles cover these tokens: %q", label, path, covered)
		}
	}
	return filepath.Abs(path)
}

// tokensOf returns the labels of the tokens for which an API key has a role.
func tokensOf(ctx context.Context, i *command.Invocation, secret string) (labels []string, err error) {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	kms, err := i.KMSClientWith(ctx, secret)
	if err != nil {
		return nil, err
	}
	all, err := kms.PKCS11Tokens(ctx)
	for _, t := range all.Tokens {
		labels = append(labels, t.Label)
	}
	return labels, err
}

// grep11Addresses returns host:port of GREP11 on each node that serves it.
func grep11Addresses(ctx context.Context, i *command.Invocation) ([]string, error) {
	if _, err := grep11port.Addresses(i, nil); err != nil { // a wrong flag needs no call
		return nil, err
	}
	nodes, err := operationalNodes(ctx, i)
	if err != nil {
		return nil, err
	}
	return grep11port.Addresses(i, nodes)
}

// operationalNodes returns the API addresses of the operational nodes. Without a client certificate
// it cannot ask, and returns those that the user has given.
func operationalNodes(ctx context.Context, i *command.Invocation) (addresses []string, err error) {
	if connection := i.ClientConfig(); connection.CertFile == "" {
		return connection.Check()
	}
	if err := i.Connect(); err != nil {
		return nil, err
	}
	status, err := i.Admin.Status(ctx)
	if err != nil {
		return nil, err
	}
	for _, m := range status.Members {
		switch {
		case m.Role != "operational":
		case m.APIAddress == "":
			command.PrintWarning(i.Streams.Err, "the address of node %d is not known: add it to the list `nodes`", m.Number)
		default:
			addresses = append(addresses, m.APIAddress)
		}
	}
	if len(addresses) == 0 {
		return nil, errors.New("the cluster has no operational node: see `tumbler cluster status`")
	}
	return addresses, nil
}
