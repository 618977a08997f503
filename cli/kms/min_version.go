package kms

import (
	"context"
	"errors"
	"fmt"
	"strconv"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/internal/bulk"
	"tumbler/cli/internal/spool"
)

const (
	currentVersion = "current"
	switchOffCost  = "What they have encrypted or signed can no longer be unwrapped, rewrapped,\n" +
		"decrypted or verified, until you switch them on again."
)

var errNoVersionNumbers = errors.New("the node's release cannot switch off versions: " +
	"upgrade all nodes, and run `tumbler cluster upgrade finalize`")

func minVersionCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:      "min-version",
		Usage:     "Switch off the older versions of a key, or of all keys",
		ArgsUsage: "[KEY] [VERSION]",
		Description: "VERSION is the minimum version, the oldest that still works: a number from " +
			"`tumbler kms key versions`, or the word current. Older versions no longer unwrap, " +
			"rewrap, decrypt, verify, encrypt or sign, so rewrap your data first. They keep their " +
			"key material: a lower number switches them on again. This needs the role Manager.\n\n" +
			"Examples:\n   tumbler kms key min-version orders 3\n" +
			"   tumbler kms key min-version --all current --yes",
		Flags: flags(command.BoolFlag("all", "change all keys instead of KEY; VERSION must be current"),
			command.YesFlag("change all keys")),
		Action: command.Action(s, setMinVersion),
	}
}

func setMinVersion(ctx context.Context, i *command.Invocation) error {
	if i.Bool("all") {
		if i.Args[0] != currentVersion || i.Args[1] != "" {
			return i.UsageErrorf("with --all, the only argument is the word current")
		}
		return setAllMinVersions(ctx, i)
	}
	number, err := strconv.ParseUint(i.Args[1], 10, 32)
	if i.Args[1] != currentVersion && (err != nil || number == 0) {
		return i.UsageErrorf("give KEY and VERSION, which is a number from 1 or the word current")
	}
	kms, id, err := keyToChange(ctx, i, false)
	if err != nil {
		return err
	}
	before, err := kms.Metadata(ctx, id)
	switch {
	case err != nil:
		return err
	case versionNumber(before) == 0:
		return errNoVersionNumbers
	case i.Args[1] == currentVersion:
		number = uint64(versionNumber(before))
	}
	key, err := kms.SetMinVersion(ctx, before.ID, uint32(number))
	if err != nil {
		return err
	}
	lines := []string{"All versions of the key work."}
	if number > 1 {
		lines[0] = fmt.Sprintf("The versions below %d are switched off.", number)
	}
	if key.MinVersion > before.MinVersion {
		lines = append(lines, "If programs still need them, undo this:",
			fmt.Sprintf("  tumbler kms key min-version %s %d", key.ID, max(before.MinVersion, 1)))
	}
	return i.PrintOK(key, lines...)
}

func setAllMinVersions(ctx context.Context, i *command.Invocation) error {
	kms, err := i.KMSClient(ctx)
	if err != nil {
		return err
	}
	// The plan has the numbers, so a version that is replaced after the question stays on.
	var plan spool.List[plannedKey]
	var result bulk.Result
	defer plan.Clear()
	defer result.Close()
	err = eachKey(ctx, i, kms, func(k *client.Key) error {
		planned := plannedKey{ID: k.ID, Name: k.Name, Version: versionNumber(*k)}
		switch {
		case planned.Version == 0:
			return errNoVersionNumbers
		case planned.Version == max(k.MinVersion, 1):
			result.Unchanged++
			return nil
		case k.State == client.KeyDestroyed:
			planned.Obstacle = bulk.Reason{Code: "deleted", Advice: "A restore brings back the older versions. " +
				"Switch them off then, or run `tumbler kms key purge KEY`."}
		}
		return plan.Add(planned)
	})
	if err == nil && plan.Len() > 0 {
		err = i.Confirm("Switch off the older versions of %s?\n"+switchOffCost, command.Plural(plan.Len(), "key"))
	}
	if err != nil {
		return err
	}
	jobOf := func(k plannedKey) bulk.Job {
		return k.job(func(ctx context.Context, _ bool) error {
			_, err := kms.SetMinVersion(ctx, k.ID, k.Version)
			return err
		})
	}
	if err := bulk.Stream(ctx, i, &result, changesAtOnce, jobOf, &plan); err != nil {
		return fmt.Errorf("%w. To continue, run the command again", err)
	}
	return result.Print(i, result, fmt.Sprintf("Switched off the older versions of %s. %s needed no change.",
		command.Plural(result.Changed, "key"), command.Plural(result.Unchanged, "key")))
}

// versionNumber returns the number of a key's current version, or 0 if the node does not send it.
func versionNumber(k client.Key) uint32 {
	if k.KeyVersion == nil {
		return 0
	}
	return k.KeyVersion.Number
}
