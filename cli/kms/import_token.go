package kms

import (
	"cmp"
	"context"
	"encoding/base64"
	"io"
	"strings"
	"time"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/internal/textfile"
)

func importTokenCommands(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "import-token",
		Usage: "Manage the RSA key that protects key material on its way in",
		Description: "Key material that is encrypted for the import token is decrypted only in a crypto unit. If the key material is in a file, you need " +
			"none of these commands: give --import-token to `tumbler kms key create`, `rotate` or `restore`.",
		Subcommands: []*urfave.Command{
			{
				Name:  "create",
				Usage: "Create an import token, which replaces the previous one",
				Description: "This takes a few seconds. Key material that was encrypted for the previous token can no longer be imported.\n\n" +
					"Example:\n   tumbler kms import-token create --expiration 1h --max-retrievals 10",
				Flags: flags(
					command.StringFlag("expiration", "`DURATION` until the token expires, from 5m to 24h; 10m by default"),
					command.StringFlag("max-retrievals", "`NUMBER` of times that it can be retrieved, up to 500; 1 by default")),
				Action: command.Action(s, createImportToken),
			},
			{
				Name:  "retrieve",
				Usage: "Show the public key and the nonce, which uses up one retrieval",
				Description: "This is for key material in another system, such as an HSM. There, encrypt the key material with the public key (RSA-OAEP), and the " +
					"nonce with the key material (AES-GCM or AES-CBC). Then import both before the token expires.\n\n" +
					"Example:\n   tumbler kms import-token retrieve\n" +
					"   tumbler kms key create --name legacy --import material.enc --encrypted-nonce \"$NONCE\" --iv \"$IV\"",
				Flags:  flags(command.StringFlag("key-ring", "get the nonce for this key `RING`, if somebody else will import the key there")),
				Action: kmsAction(s, retrieveImportToken),
			},
		},
	}
}

func createImportToken(ctx context.Context, i *command.Invocation) error {
	lifetime, err := i.Duration("expiration", 10*time.Minute)
	if err != nil {
		return err
	}
	if lifetime < 5*time.Minute || lifetime > 24*time.Hour {
		return i.UsageErrorf("--expiration %s is not from 5m to 24h", i.String("expiration", ""))
	}
	retrievals, _, err := i.Uint("max-retrievals", 1, 500)
	if err != nil {
		return err
	}
	kms, err := i.KMSClient(ctx)
	if err != nil {
		return err
	}
	token, err := newImportToken(ctx, i, kms, lifetime, int(retrievals))
	if err != nil {
		return err
	}
	return i.PrintOK(token, "The import token expires at "+formatDate(token.ExpirationDate)+".",
		"`tumbler kms import-token retrieve` can show it "+command.Plural(token.RemainingRetrievals, "time")+".")
}

func newImportToken(ctx context.Context, i *command.Invocation, kms *client.KMS, lifetime time.Duration, retrievals int) (client.ImportToken, error) {
	defer i.Busy("Creating the import token")()
	return kms.CreateImportToken(ctx, lifetime, retrievals)
}

func retrieveImportToken(ctx context.Context, i *command.Invocation, kms *client.KMS) error {
	token, err := kms.RetrieveImportTokenFor(ctx, i.String("key-ring", ""))
	if err != nil {
		return err
	}
	return i.PrintResult(token, func(w io.Writer) {
		command.PrintFields(w, "Expires", formatDate(token.ExpirationDate), "Retrievals left", token.RemainingRetrievals,
			"Nonce (base64)", base64.StdEncoding.EncodeToString(token.Nonce))
		for line := range strings.Lines(string(token.PublicKey)) {
			command.PrintLine(w, "%s", strings.TrimSpace(line))
		}
	})
}

// importFlags returns --import with this help, and the flags that say how its key material is
// encrypted.
func importFlags(usage string) []urfave.Flag {
	return []urfave.Flag{
		command.StringFlag("import", usage+"; - is standard input"),
		command.StringFlag(flagEncoding, "`ENCODING` of the file of --import: raw (the default), hex or base64"),
		command.BoolFlag("import-token", "encrypt the key material of a root key here, so that only a crypto unit can read it. "+
			"This retrieves the import token, or replaces it if it is expired or used up"),
		command.StringFlag("encrypted-nonce", "the key material is already encrypted for the import token, and this is its encrypted nonce in `BASE64`"),
		command.StringFlag("iv", "IV of the encrypted nonce in `BASE64`: 12 bytes for AES-GCM, 16 for AES-CBC"),
		command.StringFlag("encryption-algorithm", "`ALGORITHM` of the encrypted key material: "+client.OAEPWithSHA256+" (the default) or "+client.OAEPWithSHA1),
	}
}

// readMaterial reads the flags of importFlags. The payload is nil without --import. The caller must
// clear it. isRoot says that it is known to be for a root key.
func readMaterial(i *command.Invocation, isRoot bool) (payload []byte, e client.Encryption, err error) {
	err = cmp.Or(i.CheckRequires("import-token", "import"), i.CheckRequires("encrypted-nonce", "import"),
		i.CheckRequires("encrypted-nonce", "iv"), i.CheckRequires("iv", "encrypted-nonce"), i.CheckRequires("encryption-algorithm", "encrypted-nonce"),
		i.CheckRequires(flagEncoding, "import"), i.CheckExclusive("import-token", "encrypted-nonce"))
	if err != nil {
		return nil, e, err
	}
	if i.Has("encrypted-nonce") {
		nonce, badNonce := textfile.Base64([]byte(i.String("encrypted-nonce", "")))
		iv, badIV := textfile.Base64([]byte(i.String("iv", "")))
		if badNonce != nil || badIV != nil {
			return nil, e, i.UsageErrorf("--encrypted-nonce and --iv must be base64")
		}
		e = client.Encryption{Algorithm: cmp.Or(i.String("encryption-algorithm", ""), client.OAEPWithSHA256), EncryptedNonce: nonce, IV: iv}
	}
	if payload, err = readInput(i, "import"); err == nil && payload != nil {
		payload, err = decodeMaterial(i, payload, isRoot)
	}
	if n := len(payload); err == nil && i.Bool("import-token") && n != 16 && n != 24 && n != 32 { // before the token is touched
		clear(payload)
		return nil, e, i.UsageErrorf("the key material has %s, and a root key needs 16, 24 or 32", command.Plural(n, "byte"))
	}
	return payload, e, err
}

// encryptMaterial encrypts what readMaterial returned for the import token. Without --import-token
// it returns its arguments.
func encryptMaterial(ctx context.Context, i *command.Invocation, kms *client.KMS, payload []byte, e client.Encryption) ([]byte, client.Encryption, error) {
	if !i.Bool("import-token") {
		return payload, e, nil
	}
	token, err := kms.RetrieveImportToken(ctx)
	if client.HasReason(err, "IMPORT_TOKEN_NOT_FOUND_ERR") || client.HasReason(err, "IMPORT_TOKEN_EXPIRED_ERR") {
		const retrievals = 500 // further commands use the token too, and need not wait for a new one
		if _, err = newImportToken(ctx, i, kms, 0, retrievals); err == nil {
			token, err = kms.RetrieveImportToken(ctx)
		}
	}
	if err != nil {
		return nil, e, err
	}
	return token.Encrypt(payload)
}
