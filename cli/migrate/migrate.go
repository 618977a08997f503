// Package migrate has the commands that bring keys from another service.
package migrate

import (
	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
)

// Command returns `tumbler migrate`.
func Command(s command.Streams) *urfave.Command {
	return &urfave.Command{Name: "migrate", Usage: "Copy the keys of another service", Subcommands: []*urfave.Command{{
		Name:  "vault",
		Usage: "Copy the keys of a transit mount of Vault or OpenBao",
		Description: "This copies each key with all its versions and settings, and then proves it: what Vault encrypts and signs, " +
			"Tumbler must decrypt and verify. It never replaces a key, so you can stop it and run it again. " +
			"A key is in the clear only in the memory of this command.\n\n" +
			"Vault gives out a key only if it has exportable and allow_plaintext_backup. --make-exportable sets both, " +
			"and nothing can undo that in Vault. The token for Vault is in VAULT_TOKEN, or in --from-token-file. " +
			"Here you need the role Writer, and Manager if the mount is missing.\n\n" +
			"Examples:\n   tumbler migrate vault --from https://vault.example.com:8200 --dry-run\n" +
			"   tumbler migrate vault --mount sops --key-ring shop --make-exportable",
		Flags: append([]urfave.Flag{
			command.StringFlag("from", "`URL` of Vault [$VAULT_ADDR]"),
			command.StringFlag("from-ca", "`FILE` with the CA of Vault [$VAULT_CACERT]; the default is the CAs of this machine"),
			command.StringFlag("from-token-file", "`FILE` with the token for Vault"),
			command.StringFlag("from-namespace", "`NAME` of the namespace in Vault [$VAULT_NAMESPACE]"),
			command.StringFlag("mount", "`PATH` of the mount in Vault; transit is the default"),
			command.StringFlag("to-mount", "`PATH` of the mount here; the same as in Vault is the default"),
			command.StringFlag("key-ring", "`NAME` of the key ring for a new mount, or for the keys in transit"),
			command.ListFlag("only", "copy only the key with this `NAME`"),
			command.BoolFlag("make-exportable", "change the keys in Vault so that they can be copied"),
			command.BoolFlag("exportable", "let the copies be exportable too, as a way back"),
			command.BoolFlag("dry-run", "list what would be copied and what cannot be, and change nothing"),
		}, command.KMSFlags()...),
		Action: command.Action(s, migrateVault),
	}}}
}
