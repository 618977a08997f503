package kms

import (
	"context"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/internal/paging"
	"tumbler/internal/textfile"
	service "tumbler/kms"
)

func keyCommands(s command.Streams) *urfave.Command {
	const plaintextFile = " to a new `FILE` (mode 0600)"
	aad := command.ListFlag("aad", "additional authenticated `TEXT`, the same for wrap and unwrap; repeat the flag for more")
	group := &urfave.Command{
		Name:  "key",
		Usage: "Manage and use keys",
		Subcommands: []*urfave.Command{
			{
				Name:      "create",
				Usage:     "Create or import a key",
				ArgsUsage: "[NAME]",
				Description: "A root key never leaves the crypto units: it wraps and unwraps data. A standard key can be read by programs.\n\n" +
					"The key inherits the policies of the instance. A Manager can override them with --rotation and --dual-auth-delete. With either flag, " +
					"the key has a rotation policy only if --rotation gives it one.\n\n" +
					"Examples:\n   tumbler kms key create --name orders --alias orders\n   tumbler kms key create --name invoices --key-ring shop --rotation 3\n" +
					"   tumbler kms key create --name legacy --import material.bin --import-token",
				Flags: flags(slices.Concat([]urfave.Flag{
					command.StringFlag("name", "`NAME`, 2 to 90 characters, instead of the argument"),
					command.StringFlag("description", "`TEXT`, 2 to 240 characters"),
					command.ListFlag("alias", "`ALIAS` of the key; repeat the flag for more, up to 5"),
					command.BoolFlag("standard", "create a standard key instead of a root key"),
					command.StringFlag("key-ring", "create the key in this key `RING` instead of default"),
				}, importFlags("`FILE` with the key material: 16, 24 or 32 bytes for a root key"), policyFlags(rotationPolicy, dualAuthPolicy))...),
				Action: command.Action(s, createKey),
			},
			{
				Name:  "list",
				Usage: "List keys",
				Description: "A second table shows the key rings, policies and registrations of the keys that have any, and the dates that --filter asks about.\n\n" +
					"A filter has conditions that are separated by spaces: state=1,2 (1 active, 2 suspended, 3 deactivated, 5 destroyed), extractable=true, " +
					"and creationDate, expirationDate, lastRotateDate, lastUpdateDate or deletionDate with gt, gte, lt or lte. " +
					"A day without a time, such as creationDate=2026-01-31, is that whole day in UTC.\n\n" +
					"Examples:\n   tumbler kms key list --search orders\n" +
					"   tumbler kms key list --key-ring shop --filter 'state=1 creationDate=lt:\"2026-01-01T00:00:00Z\"'",
				Flags: flags(append(paging.Flags("keys"),
					command.StringFlag("search", "only keys with this `TEXT` in their name or in an alias"),
					command.StringFlag("key-ring", "only keys in this key `RING`"),
					command.StringFlag("filter", "only keys that meet these `CONDITIONS`"),
					command.BoolFlag("all", "include deleted keys"))...),
				Action: command.Action(s, listKeys),
			},
			{
				Name:        "show",
				Usage:       "Show a key, without its key material",
				ArgsUsage:   "KEY",
				Description: "Example:\n   tumbler kms key show orders",
				Flags:       flags(),
				Action:      command.Action(s, showKey),
			},
			{
				Name:      "delete",
				Usage:     "Delete a key, so that data under it cannot be unwrapped",
				ArgsUsage: "KEY",
				Description: "You can restore the key from 30 seconds to 30 days after the deletion, unless it is purged. Its aliases are free for other keys at once.\n\n" +
					"A key with registrations needs --force. If a registration prevents the deletion, delete that first. " +
					"A key with dual authorization needs `tumbler kms key set-for-deletion` by another user first, even with --force.\n\n" +
					"Example:\n   tumbler kms key delete orders --yes",
				Flags:  flags(command.YesFlag("delete the key"), command.BoolFlag("force", "delete the key even if resources are registered that need it")),
				Action: command.Action(s, deleteKey),
			},
			{
				Name:      "purge",
				Usage:     "Remove a deleted key forever",
				ArgsUsage: "KEY",
				Description: "This needs an API key with the role KeyPurge, and works from 4 hours after the deletion. Backups may still have the key.\n" +
					"To find a key by its name, the API key also needs the role Reader.\n\nExample:\n   tumbler kms key purge orders --yes",
				Flags:  flags(command.YesFlag("purge the key")),
				Action: command.Action(s, purgeKey),
			},
			{
				Name:      "restore",
				Usage:     "Restore a deleted key, or the key material of a quarantined one",
				ArgsUsage: "KEY",
				Description: "A deleted key can be restored from 30 seconds to 30 days after its deletion. It gets back those aliases that no other key has taken.\n\n" +
					"A key that was excluded from a master key rotation answers with KEY_MATERIAL_QUARANTINED_ERR. Import its original key material again with --import.\n" +
					"For a root key also give something that it wrapped (--ciphertext, and --aad if it was used): a crypto unit first checks that the key\n" +
					"material decrypts it. For a standard key nothing can be checked: make sure that the key material is the same.\n\n" +
					"Examples:\n   tumbler kms key restore orders\n" +
					"   tumbler kms key restore legacy --import material.bin --ciphertext data.key.wrapped",
				Flags: flags(append(importFlags("`FILE` with the original key material"),
					command.StringFlag("ciphertext", "`FILE` with data that the key wrapped; - is standard input"), aad)...),
				Action: command.Action(s, restoreKey),
			},
			{
				Name:  "wrap",
				Usage: "Encrypt data with a root key",
				Description: "The command prints the ciphertext in base64.\n\n" +
					"Example:\n   tumbler kms key wrap orders --in data.key > data.key.wrapped",
				ArgsUsage: "KEY",
				Flags: flags(
					command.StringFlag("in", "`FILE` with the data; - is standard input"),
					command.BoolFlag("random", "wrap 32 new random bytes, and return them with --plaintext-out or --output json"),
					command.StringFlag("plaintext-out", "write the random bytes"+plaintextFile), aad),
				Action: command.Action(s, wrap),
			},
			{
				Name:        "unwrap",
				Usage:       "Decrypt what wrap returned",
				ArgsUsage:   "KEY",
				Description: "Example:\n   tumbler kms key unwrap orders --in data.key.wrapped --out data.key",
				Flags: flags(
					command.StringFlag("in", "`FILE` with the ciphertext. Default: standard input"),
					command.StringFlag("out", "write the data"+plaintextFile+". Default: standard output"), aad),
				Action: command.Action(s, unwrap),
			},
			{
				Name:      "rotate",
				Usage:     "Give a key, or all keys, new key material as a new version",
				ArgsUsage: "[KEY]",
				Description: "From now on the key wraps with the new version. It still unwraps what older versions wrapped. This does not change the master key: for that, see\n" +
					"`tumbler tke auto-mk-rotate`. For scheduled rotation, see `tumbler kms key-policy set`.\n\n" +
					"--all rotates all root keys, signing keys and managed keys for which the API key has a role. " +
					"It lists the keys that it cannot rotate, with what to do. The exit code is 1 only if a rotation has failed. " +
					"Before its first change it prints the value of --older-than that continues an interrupted run.\n\n" +
					"Examples:\n   tumbler kms key rotate orders\n   tumbler kms key rotate --all\n   tumbler kms key rotate legacy --import material.bin --import-token",
				Flags: flags(append(importFlags("`FILE` with the new key material of a key that was imported"),
					command.BoolFlag("all", "rotate all keys instead of KEY"),
					command.StringFlag("older-than", "with --all: only keys whose current version was made before this `TIME`"))...),
				Action: command.Action(s, rotateKey),
			},
			{
				Name:      "rewrap",
				Usage:     "Encrypt what wrap returned again, with the key's current version",
				ArgsUsage: "KEY",
				Description: "The command prints the new ciphertext in base64. The data does not leave the crypto unit.\n\n" +
					"Example:\n   tumbler kms key rewrap orders --in data.key.wrapped > data.key.rewrapped",
				Flags:  flags(command.StringFlag("in", "`FILE` with the ciphertext. Default: standard input"), aad),
				Action: command.Action(s, rewrap),
			},
			{
				Name:      "versions",
				Usage:     "List the versions of a key, newest first",
				ArgsUsage: "KEY",
				Description: "A second table shows about how many messages each version has encrypted through the " +
					"transit interface. Rotate the key before that reaches the limit of 2^32.\n\n" +
					"Example:\n   tumbler kms key versions orders",
				Flags:  flags(paging.Flags("versions")...),
				Action: command.Action(s, listVersions),
			},
			minVersionCommand(s),
		},
	}
	group.Subcommands = append(group.Subcommands, changeCommands(s, keyChanges())...)
	return group
}

func createKey(ctx context.Context, i *command.Invocation) error {
	request := client.CreateKeyRequest{Description: i.String("description", ""), Aliases: i.StringSlice("alias"),
		Extractable: i.Bool("standard"), KeyRing: i.String("key-ring", "")}
	var err error
	if request.Name, err = i.NewName(); err != nil {
		return err
	}
	if err := i.CheckExclusive("standard", "import-token", "encrypted-nonce"); err != nil {
		return err
	}
	if request.Policies, err = readKeyPolicies(i); err != nil {
		return err
	}
	material, encryption, err := readMaterial(i, !request.Extractable)
	if err != nil {
		return err
	}
	defer clear(material)
	kms, err := i.KMSClient(ctx)
	if err != nil {
		return err
	}
	if err := confirmDualAuth(i, "the new key"); err != nil {
		return err
	}
	if request.Payload, request.Encryption, err = encryptMaterial(ctx, i, kms, material, encryption); err != nil {
		return err
	}
	key, err := kms.Create(ctx, request)
	if needsKeyRing(err, request.KeyRing) {
		return fmt.Errorf("%w. Give --key-ring RING: `tumbler kms key-ring list` lists yours", err)
	}
	if err != nil {
		return err
	}
	key.Payload = nil
	return i.PrintOK(key, append([]string{"ID:    " + key.ID, "Name:  " + key.Name}, keyRemarks(key)...)...)
}

// needsKeyRing reports whether a new key was rejected because no key ring was given, and the
// caller's roles are for other key rings than the default one.
func needsKeyRing(err error, given string) bool {
	return given == "" && client.HasReason(err, "FORBIDDEN_ERR") && strings.Contains(err.Error(), `key ring "`+client.DefaultKeyRing+`"`)
}

func deleteKey(ctx context.Context, i *command.Invocation) error {
	question := "Delete key %s?\nData under it cannot be unwrapped any more."
	if i.Bool("force") {
		question += "\nThat includes the data of all resources that are registered with it."
	}
	kms, name, err := confirmKey(ctx, i, false, question)
	if err != nil {
		return err
	}
	key, err := kms.Delete(ctx, name, i.Bool("force"))
	if client.HasReason(err, "KEY_DELETED_ERR") {
		if key, err = kms.Metadata(ctx, name); err == nil {
			return i.PrintOK(key, "The key was already deleted.")
		}
	}
	if err != nil {
		return err
	}
	return i.PrintOK(key, "The key was deleted.", "After a wait (30 seconds by default), `tumbler kms key restore` can undo this",
		"until "+formatDate(key.RestoreExpirationDate)+", unless the key is purged.")
}

func purgeKey(ctx context.Context, i *command.Invocation) error {
	kms, name, err := confirmKey(ctx, i, true, "Purge key %s?\nIt cannot be restored.")
	if err != nil {
		return err
	}
	key, err := kms.Purge(ctx, name)
	if err != nil {
		return err
	}
	return i.PrintOK(key, "The key was purged.")
}

// codeKeyState is the reason code for an action that the key's state does not allow.
const codeKeyState = "KEY_ACTION_INVALID_STATE_ERR"

func restoreKey(ctx context.Context, i *command.Invocation) error {
	aad := i.StringSlice("aad")
	if !i.Has("import") && (i.Has("ciphertext") || i.Has("aad")) {
		return i.UsageErrorf("--ciphertext and --aad can only be used with --import")
	}
	if i.String("import", "") == "-" && i.String("ciphertext", "") == "-" {
		return i.UsageErrorf("--import and --ciphertext cannot both be standard input")
	}
	material, encryption, err := readMaterial(i, i.Bool("import-token")) // the cluster checks the key material of a root key
	if err != nil {
		return err
	}
	defer clear(material)
	wrapped, err := readInput(i, "ciphertext")
	if err != nil {
		return err
	}
	var ciphertext string
	if wrapped != nil {
		if ciphertext, err = parseCiphertext(i, wrapped); err != nil {
			return err
		}
	}
	kms, name, err := keyToChange(ctx, i, material == nil)
	if err != nil {
		return err
	}
	before, _ := kms.Metadata(ctx, name) // only for its aliases: the restore explains every problem
	if material == nil {
		key, err := kms.Restore(ctx, name)
		if client.HasReason(err, codeKeyState) { // the key is not deleted
			if now, failed := kms.Metadata(ctx, name); failed == nil && now.State == client.KeyActive {
				return i.PrintOK(now, "The key is already active.")
			}
		}
		if err != nil {
			return err
		}
		return printRestored(i, before, key, "The key was restored.")
	}
	payload, encryption, err := encryptMaterial(ctx, i, kms, material, encryption)
	if err != nil {
		return err
	}
	key, err := kms.RestoreEncrypted(ctx, name, payload, encryption, ciphertext, aad...)
	if client.HasReason(err, codeKeyState) && ciphertext != "" { // the key is not quarantined
		unwrapped, failed := kms.Unwrap(ctx, name, ciphertext, aad...)
		clear(unwrapped.Plaintext)
		if now, unknown := kms.Metadata(ctx, name); failed == nil && unknown == nil {
			return i.PrintOK(now, "The key already has its key material, which decrypts the ciphertext: nothing was changed.", "The key's own key material was not compared with the key material in --import.")
		}
	}
	if err != nil {
		return err
	}
	return printRestored(i, before, key, "The key has its key material again.")
}

// printRestored prints the result of a restore, with the aliases that the key did not get back.
func printRestored(i *command.Invocation, before, key client.Key, result string) error {
	lines := []string{result}
	for _, alias := range before.Aliases {
		if !slices.Contains(key.Aliases, alias) {
			lines = append(lines, fmt.Sprintf("Another key has taken its alias %s. Programs that need the restored key must use its ID, %s.", alias, key.ID))
		}
	}
	return i.PrintOK(key, lines...)
}

// maxInput is the largest accepted file in bytes: more than any key or wrapped data has.
const maxInput = 1 << 20

// maxSent is the size in bytes of the largest data that is sent to a node. Up to there, the node's
// error names the limit of the data, and not that of a request.
const maxSent = 2 * service.MaxStandardPayload

// readInput returns the content of the file that a flag names, or nil without the flag. An empty
// file is an error.
func readInput(i *command.Invocation, flag string) ([]byte, error) {
	if !i.Has(flag) {
		return nil, nil
	}
	data, err := readFile(i, i.String(flag, ""))
	if err == nil && len(data) == 0 {
		err = i.UsageErrorf("--%s %s is empty", flag, i.String(flag, ""))
	}
	return data, err
}

// readFile returns the content of a file, or of standard input if the path is "-".
func readFile(i *command.Invocation, path string) (data []byte, err error) {
	if path == "-" {
		data, err = textfile.ReadAll(io.LimitReader(i.Input, maxInput+1), command.InputName(path), 2*maxInput)
	} else if info, statErr := os.Stat(path); statErr == nil && info.Size() > maxInput {
		return nil, tooLargeError(path)
	} else {
		data, err = i.ReadBytes(path)
	}
	if len(data) > maxInput {
		return nil, tooLargeError(command.InputName(path))
	}
	return data, err
}

// tooLargeError names the limits of keys. Those of files and requests are higher, and would
// mislead.
func tooLargeError(what string) error {
	return fmt.Errorf("%s is too large: a root key has at most 32 bytes, and a standard key or wrapped data at most %s. "+
		"Encrypt larger data with a data key: `tumbler kms key wrap KEY --random --plaintext-out FILE` makes one",
		what, command.FormatCount(service.MaxStandardPayload))
}
