package kms

import (
	"context"
	"fmt"
	"net/http"
	"slices"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
)

// keyChange is a command that changes a key with one call. Its first argument is the key. arg is
// its second one, or "".
type keyChange struct {
	name, args, usage, help string
	flags                   []urfave.Flag

	ask    func(ctx context.Context, i *command.Invocation, kms *client.KMS, id, arg string) error // may be nil
	call   func(kms *client.KMS, ctx context.Context, id, arg string) error
	isDone func(k client.Key, arg string) bool                               // whether the key needs no change; may be nil
	warn   func(ctx context.Context, kms *client.KMS, k client.Key) []string // further lines of the result; may be nil

	changed   []string // lines of the result
	unchanged string
}

// withoutArg adapts a method that needs only the key to keyChange.call.
func withoutArg(call func(*client.KMS, context.Context, string) error) func(*client.KMS, context.Context, string, string) error {
	return func(kms *client.KMS, ctx context.Context, id, _ string) error { return call(kms, ctx, id) }
}

// keyChanges returns those of `tumbler kms key`.
func keyChanges() []keyChange {
	return []keyChange{{
		name: "disable", args: "KEY", usage: "Suspend a key, so that nobody can use it for now",
		help: "A disabled root key cannot wrap, unwrap or be rotated, and a disabled standard key cannot be read. Nothing is lost. " +
			"You can enable it again after 30 seconds.\n\n" +
			"Example:\n   tumbler kms key disable orders",
		call:      withoutArg((*client.KMS).Disable),
		isDone:    func(k client.Key, _ string) bool { return k.State == client.KeySuspended },
		changed:   []string{"The key is disabled.", "After a wait (30 seconds by default), `tumbler kms key enable` can undo this."},
		warn:      warnOfRegistrations,
		unchanged: "The key is already disabled",
	}, {
		name: "enable", args: "KEY", usage: "Make a disabled key active again",
		help:      "This works from 30 seconds after the key was disabled.\n\nExample:\n   tumbler kms key enable orders",
		call:      withoutArg((*client.KMS).Enable),
		isDone:    func(k client.Key, _ string) bool { return k.State == client.KeyActive },
		changed:   []string{"The key is enabled."},
		unchanged: "The key is already active",
	}, {
		name: "set-for-deletion", args: "KEY", usage: "Give the first of two authorizations to delete a key",
		help: "This is for a key with dual authorization (see `tumbler kms key-policy set`). The key still works. " +
			"Another user with the role Manager can delete it within 7 days.\n\n" +
			"Example:\n   tumbler kms key set-for-deletion orders --api-key-file alice.key\n   tumbler kms key delete orders --api-key-file bob.key",
		call:      withoutArg((*client.KMS).SetForDeletion),
		isDone:    func(k client.Key, _ string) bool { return hasDualAuth(k) && k.DualAuthDelete.SetForDeletion },
		changed:   []string{"The key is set for deletion, and still works.", "Another user can delete it within 7 days, with `tumbler kms key delete`."},
		unchanged: "The key is already set for deletion",
	}, {
		name: "unset-for-deletion", args: "KEY", usage: "Withdraw the first authorization to delete a key",
		help:      "Example:\n   tumbler kms key unset-for-deletion orders",
		call:      withoutArg((*client.KMS).UnsetForDeletion),
		isDone:    func(k client.Key, _ string) bool { return hasDualAuth(k) && !k.DualAuthDelete.SetForDeletion },
		changed:   []string{"The key is no longer set for deletion."},
		unchanged: "The key is not set for deletion",
	}, {
		name: "move", args: "KEY RING", usage: "Move a key to another key ring",
		help: "API keys with roles for the old key ring lose the key, and those with roles for the new one get it. You need the role Manager for both.\n\n" +
			"Example:\n   tumbler kms key move orders shop",
		call:      (*client.KMS).SetKeyRing,
		isDone:    func(k client.Key, ring string) bool { return k.KeyRingID == ring },
		changed:   []string{"The key was moved."},
		unchanged: "The key is already in this key ring",
	}, {
		name: "sync", args: "KEY", usage: "Ask the resources that use a key to read its state again",
		help: "If the key has registrations, the cluster makes a notification of the kind key-sync, and sends it to its webhooks.\n\n" +
			"Example:\n   tumbler kms key sync orders",
		call:    withoutArg((*client.KMS).Sync),
		changed: []string{"If the key has registrations, the cluster's webhooks get a notification."},
	}}
}

func aliasCommands(s command.Streams) *urfave.Command {
	return &urfave.Command{Name: "alias", Usage: "Manage the aliases, by which programs find keys", Subcommands: changeCommands(s, []keyChange{{
		name: "create", args: "KEY ALIAS", usage: "Give a key another alias",
		help: "An alias identifies one key, and works wherever its ID does. It has 2 to 90 letters, digits, - and _. A key has up to 5.\n\n" +
			"Example:\n   tumbler kms alias create orders orders-eu",
		call:      (*client.KMS).CreateAlias,
		isDone:    func(k client.Key, alias string) bool { return slices.Contains(k.Aliases, alias) },
		changed:   []string{"The alias was created."},
		unchanged: "The key already has this alias",
	}, {
		name: "delete", args: "KEY ALIAS", usage: "Remove an alias from a key",
		help: "Programs that use the alias no longer find the key, and any key can take the alias.\n\n" +
			"Example:\n   tumbler kms alias delete orders orders-eu",
		flags:     []urfave.Flag{command.YesFlag("remove an alias that is the name of another key")},
		ask:       confirmUncoveredName,
		call:      (*client.KMS).DeleteAlias,
		isDone:    func(k client.Key, alias string) bool { return !slices.Contains(k.Aliases, alias) },
		changed:   []string{"The alias was deleted."},
		unchanged: "The key does not have this alias",
	}})}
}

func changeCommands(s command.Streams, changes []keyChange) (commands []*urfave.Command) {
	for _, c := range changes {
		commands = append(commands, &urfave.Command{
			Name: c.name, ArgsUsage: c.args, Usage: c.usage, Description: c.help, Flags: flags(c.flags...), Action: command.Action(s, c.run),
		})
	}
	return commands
}

// run makes the change, and prints the key. A change that was already made is no error, so that a
// script can repeat the command.
func (c keyChange) run(ctx context.Context, i *command.Invocation) error {
	kms, id, err := keyToChange(ctx, i, false)
	if err != nil {
		return err
	}
	arg := ""
	if len(i.Args) > 1 {
		arg = i.Args[1]
	}
	if c.ask != nil {
		if err := c.ask(ctx, i, kms, id, arg); err != nil {
			return err
		}
	}
	err = c.call(kms, ctx, id, arg)
	if c.isDone != nil && (hasStatus(err, http.StatusConflict) || hasStatus(err, http.StatusNotFound)) {
		if key, failed := kms.Metadata(ctx, id); failed == nil && key.State != client.KeyDestroyed && c.isDone(key, arg) {
			return i.PrintOK(key, c.unchanged+nothingChanged)
		}
	}
	if err != nil {
		return err
	}
	key, err := changedKey(ctx, kms, id)
	if err != nil {
		return err
	}
	if c.warn != nil && !i.JSON {
		return i.PrintOK(key, slices.Concat(c.changed, c.warn(ctx, kms, key))...)
	}
	return i.PrintOK(key, c.changed...)
}

// warnOfRegistrations says that resources need a key that was disabled. The command does not
// ask first: disabling is for emergencies, and can be undone.
func warnOfRegistrations(ctx context.Context, kms *client.KMS, k client.Key) []string {
	if k.Extractable {
		return nil
	}
	const see = "See `tumbler kms registration list KEY`."
	_, total, err := kms.Registrations(ctx, client.RegistrationOptions{Key: k.ID, Limit: 1})
	switch {
	case err != nil:
		return []string{"Warning: could not read whether registered resources need the key.", see}
	case total > 0:
		return []string{"Warning: " + command.Plural(total, "registered resource") + " cannot use the key now.", see}
	}
	return nil
}

const nothingChanged = ": nothing was changed."

// changedKey reads a key that the command has just changed.
func changedKey(ctx context.Context, kms *client.KMS, id string) (client.Key, error) {
	key, err := kms.Metadata(ctx, id)
	if err != nil {
		return key, fmt.Errorf("the change was made, but reading the key afterwards failed: %w", err)
	}
	return key, nil
}
