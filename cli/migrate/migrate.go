// Package migrate has the commands that bring keys from another service.
package migrate

import (
	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
)

// Command returns `tumbler migrate`.
func Command(s command.Streams) *urfave.Command {
	return &urfave.Command{Name: "migrate", Usage: "Copy the keys of another service", Subcommands: []*urfave.Command{planCommand(s), {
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
	}, {
		Name:  "kms",
		Usage: "Copy the keys of a service with /api/v2, such as Hyper Protect Crypto Services",
		Description: "This copies the key rings, and the keys with their ids, aliases, states, policies and registrations. " +
			"Standard keys keep their payloads. Root keys get new material, so the first run switches on the bridge, " +
			"through which their old ciphertexts still open. Then it proves each key, and names those that cloud services use. " +
			"It changes nothing in the old service, and never replaces a key, so you can stop it and run it again.\n\n" +
			"You need the role Manager for both instances. The API key of the old one is in " + envFromAPIKey + ", " +
			"or in --from-api-key-file. The cluster stores it, encrypted, while the bridge is on.\n\n" +
			"Examples:\n   tumbler migrate kms --from https://kms.example.com --dry-run\n" +
			"   tumbler migrate kms --from-api-key-file old.key --only orders",
		Flags: oldServiceFlags(
			command.ListFlag("only", "copy only the `KEY` with this id or alias, and no policies of the instance"),
			command.BoolFlag("no-bridge", "do not switch the bridge on"),
			command.BoolFlag("dry-run", "list what would be copied and what cannot be, and change nothing"),
		),
		Action: command.Action(s, migrateKMS),
	}, tokenCommand(s), blobsCommand(s), orchestratorCommand(s), bridgeCommand(s), {
		Name:      "remember",
		Usage:     "Send a list of old ciphertexts through the bridge",
		ArgsUsage: "FILE",
		Description: "The cluster remembers the data key of each ciphertext, so that it still opens when the old service is gone. " +
			"Use this for ciphertexts that no program unwraps in time, such as those in backups. No data key leaves the cluster. " +
			"You need the role Reader for the keys.\n\n" +
			"FILE, or standard input for -, has one object on each line, and at most a million. " +
			"aad is what the program gave when it wrapped, and may be missing:\n" +
			`   {"key": "orders", "ciphertext": "eyJjaXBo…", "aad": ["volume-7"]}` + "\n\n" +
			"Example:\n   tumbler migrate remember ciphertexts.jsonl",
		Flags:  command.KMSFlags(),
		Action: command.Action(s, remember),
	}, {
		Name:  "status",
		Usage: "Say whether the old service is still needed",
		Description: "For each copied root key this shows how many calls needed the old service, and when the last one was. " +
			"It also says what the cluster cannot know. You need the role Reader for the instance.\n\n" +
			"It asks the old service for registrations: the buckets, databases and volumes of cloud services that use a key. " +
			"The answer is never \"perhaps\" while there is one, or if it cannot ask as a Manager of the whole old instance.\n\n" +
			"Example:\n   tumbler migrate status --from-api-key-file manager.key",
		Flags:  oldServiceFlags(command.BoolFlag("one-instance", "leave out the keys that came from other instances than --from-instance")),
		Action: command.Action(s, showStatus),
	}}}
}

func bridgeCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{Name: "bridge", Usage: "Let the old service unwrap the ciphertexts of copied root keys", Subcommands: []*urfave.Command{{
		Name:  "on",
		Usage: "Switch the bridge on, or give it another address or API key",
		Description: "While the bridge is on, the old service unwraps each of its ciphertexts once, and the cluster remembers the data key. " +
			"A node tries the settings first. The API key in " + envFromAPIKey + " or --from-api-key-file needs only the role Reader for the old instance. " +
			"Here you need the role Manager for the instance.\n\n" +
			"Example:\n   tumbler migrate bridge on --from-api-key-file reader.key",
		Flags:  oldServiceFlags(command.YesFlag("store an API key that does not see all copied keys")),
		Action: command.Action(s, switchBridgeOn),
	}, {
		Name:      "limit",
		Usage:     "Set how many data keys the instance remembers",
		ArgsUsage: "NUMBER",
		Description: "At the limit a bridge refuses further old ciphertexts, and forgets none. It is a million at first, and can be ten million. " +
			"Each data key is on every node, and in every backup. You need the role Manager for the instance.\n\n" +
			"Example:\n   tumbler migrate bridge limit 2000000",
		Flags:  command.KMSFlags(),
		Action: command.Action(s, setLimit),
	}, {
		Name:  "off",
		Usage: "Switch the bridge off, and delete its API key",
		Description: "Old ciphertexts that the bridge has remembered still open. Others are refused, and `tumbler migrate status` counts them. " +
			"You can switch the bridge on again. You need the role Manager for the instance.\n\n" +
			"Example:\n   tumbler migrate bridge off",
		Flags:  append([]urfave.Flag{instanceFlag()}, command.KMSFlags()...),
		Action: command.Action(s, switchBridgeOff),
	}}}
}
