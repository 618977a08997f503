package kms

import (
	"cmp"
	"context"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"io"
	"time"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/internal/textfile"
)

func issuerCommands(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "issuer",
		Usage: "Manage whose JWTs and certificates workloads can sign in with",
		Subcommands: []*urfave.Command{
			{
				Name:      "add",
				Usage:     "Trust an issuer of JWTs or of client certificates",
				ArgsUsage: "NAME",
				Description: "Only a Manager of the instance can do this. An issuer alone lets nobody in: that takes `tumbler kms sign-in-rule create`.\n\n" +
					"With --url alone, the nodes find the issuer's keys by OpenID discovery, and follow when they change. " +
					"If the nodes cannot reach the issuer, give its keys in a file, and use --replace when they change.\n\n" +
					"Examples:\n   tumbler kms issuer add ci --url https://ci.example.com\n" +
					"   kubectl get --raw /openid/v1/jwks > keys.json\n" +
					"   tumbler kms issuer add k8s --keys keys.json \\\n     --url https://kubernetes.default.svc.cluster.local\n" +
					"   tumbler kms issuer add mesh --client-ca mesh-ca.pem --kind ca",
				Flags: flags(
					command.StringFlag("url", "the issuer's `URL`, exactly as in the claim iss of its JWTs"),
					command.StringFlag("keys", "`FILE` with its public keys, as JWKS or PEM"),
					command.StringFlag("keys-url", "`URL` of its JWKS, instead of discovery"),
					command.StringFlag("server-ca", "PEM `FILE` of the CA that signed the issuer's server. Default: the CAs of the nodes' systems"),
					command.StringFlag("client-ca", "for an issuer of client certificates: PEM `FILE` with its CAs, or with the certificates themselves"),
					command.StringFlag("kind", "what --client-ca has: `KIND` ca for CAs, or pinned for the very certificates that may sign in"),
					command.BoolFlag("replace", "replace the issuer with this name, and keep its rules"),
				),
				Action: command.Action(s, addIssuer),
			},
			{
				Name:        "list",
				Usage:       "List the issuers",
				Description: "A Manager of the instance or of a key ring can do this.\n\nExample:\n   tumbler kms issuer list",
				Flags:       flags(),
				Action:      kmsAction(s, listIssuers),
			},
			{
				Name:        "delete",
				Usage:       "Delete an issuer that no sign-in rule names",
				ArgsUsage:   "NAME",
				Description: "Example:\n   tumbler kms issuer delete ci",
				Flags:       flags(),
				Action: kmsAction(s, func(ctx context.Context, i *command.Invocation, kms *client.KMS) error {
					done, err := kms.DeleteIssuer(ctx, i.Args[0])
					if err != nil {
						return err
					}
					return i.PrintChange(done, "The issuer was deleted.", "There is no issuer with this name")
				}),
			},
		},
	}
}

func addIssuer(ctx context.Context, i *command.Invocation) error {
	if err := cmp.Or(i.CheckExclusive("client-ca", "url", "keys", "keys-url", "server-ca"), i.CheckExclusive("keys", "keys-url", "server-ca")); err != nil {
		return err
	}
	if !i.Has("url") && !i.Has("keys") && !i.Has("keys-url") && !i.Has("client-ca") {
		return i.UsageErrorf("--url or --client-ca is missing")
	}
	issuer := client.Issuer{Name: i.Args[0], URL: i.String("url", ""), KeysURL: i.String("keys-url", ""), Kind: i.String("kind", "")}
	for flag, field := range map[string]*string{"keys": &issuer.Keys, "server-ca": &issuer.ServerCA, "client-ca": &issuer.ClientCA} {
		if !i.Has(flag) {
			continue
		}
		var err error
		if *field, err = readPublicFile(i, flag); err != nil {
			return err
		}
	}
	kms, err := i.KMSClient(ctx)
	if err == nil {
		err = kms.PutIssuer(ctx, issuer, i.Bool("replace"))
	}
	if err != nil {
		return err
	}
	if issuer.ClientCA != "" && issuer.Kind == "" && !i.Bool("replace") {
		i.Infof("Say whether these certificates may sign others: repeat this with --replace, and --kind ca or --kind pinned.")
	}
	return i.PrintOK(issuer, "The issuer "+issuer.Name+" is trusted. `tumbler kms sign-in-rule create` lets its workloads in.")
}

// readPublicFile returns the JSON or the PEM in the file of a flag.
func readPublicFile(i *command.Invocation, flag string) (string, error) {
	path := i.String(flag, "")
	data, err := i.ReadBytes(path)
	if err != nil {
		return "", err
	}
	if text, err := textfile.Decode(data); err == nil && json.Valid(text) {
		return string(text), nil
	}
	if _, err := x509.ParsePKIXPublicKey(data); err == nil {
		return string(pem.EncodeToMemory(&pem.Block{Type: "PUBLIC KEY", Bytes: data})), nil
	}
	text, err := textfile.PEM(data)
	if _, notPrivate := textfile.PrivateKey(text); err == nil && notPrivate == nil {
		return "", i.UsageErrorf("--%s %s has a private key: give only the public part", flag, path)
	}
	if err != nil || len(text) == 0 {
		return "", i.UsageErrorf("--%s %s: %v", flag, path, cmp.Or(err, io.ErrUnexpectedEOF))
	}
	return string(text), nil
}

func listIssuers(ctx context.Context, i *command.Invocation, kms *client.KMS) error {
	all, err := kms.Issuers(ctx)
	if err != nil {
		return err
	}
	return i.PrintResult(all, func(w io.Writer) {
		t := command.NewTable("NAME", "SIGNS", "URL", "KEYS", "CREATED", "KIND")
		for _, issuer := range all.Issuers {
			signs, keys := "JWTs", cmp.Or(issuer.KeysURL, "by discovery")
			if issuer.ClientCA != "" {
				signs = "certificates"
			}
			if issuer.ClientCA != "" || issuer.Keys != "" {
				keys = "stored"
			}
			t.AddRow(issuer.Name, signs, command.DashIfEmpty(issuer.URL), keys, issuer.CreatedAt.UTC().Format(time.DateOnly), command.DashIfEmpty(issuer.Kind))
		}
		t.Print(w)
	})
}
