package kms

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/internal/paging"
	service "tumbler/kms"
)

func keyRingCommands(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "key-ring",
		Usage: "Manage key rings: groups of keys that have roles of their own",
		Subcommands: []*urfave.Command{
			{
				Name:      "create",
				Usage:     "Create a key ring",
				ArgsUsage: "RING",
				Description: "RING has 2 to 100 letters, digits and -. An instance has the key ring default, and up to 5,000 others. Each key is in one of them.\n\n" +
					"Example:\n   tumbler kms key-ring create shop\n   tumbler kms key create --name orders --key-ring shop\n" +
					"   tumbler kms apikey create --name shop --role Writer --only-key-ring shop",
				Flags:  flags(),
				Action: kmsAction(s, createKeyRing),
			},
			{
				Name:        "list",
				Usage:       "List the key rings that your roles cover, with their limits",
				Description: "The oldest comes first.\n\nExample:\n   tumbler kms key-ring list\n   tumbler kms key-ring list --limit 100 --offset 200",
				Flags: flags(
					command.StringFlag("limit", "`NUMBER` of key rings to list, up to 5000; all by default"),
					command.StringFlag("offset", "`NUMBER` of key rings to skip"),
				),
				Action: kmsAction(s, listKeyRings),
			},
			{
				Name:        "show",
				Usage:       "Show the limits of a key ring",
				ArgsUsage:   "RING",
				Description: "This needs the role Reader for the key ring.\n\nExample:\n   tumbler kms key-ring show shop",
				Flags:       flags(),
				Action:      kmsAction(s, showKeyRing),
			},
			{
				Name:      "set",
				Usage:     "Limit the rate of calls and the number of keys of a key ring",
				ArgsUsage: "RING",
				Description: "This needs the role Manager for the instance. A limit that you leave out stays as it is.\n\n" +
					"The rate is for each node: three operational nodes together serve up to three times as many calls. " +
					"Each item of a batch counts as a call. A Manager can always disable a key.\n\n" +
					"The number of keys is for the whole cluster, and leaves out deleted keys. A key ring that has more already keeps them.\n\n" +
					"Example:\n   tumbler kms key-ring set shop --calls-per-second 500 --max-keys 10000\n   tumbler kms key-ring set shop --calls-per-second 0",
				Flags: flags(
					command.StringFlag("calls-per-second", "allow `N` calls per second on each node, up to 1,000,000; 0 removes the limit"),
					command.StringFlag("max-keys", "allow `N` keys, up to 1,000,000,000; 0 removes the limit"),
				),
				Action: kmsAction(s, setKeyRingLimits),
			},
			{
				Name:      "delete",
				Usage:     "Delete a key ring that has no keys",
				ArgsUsage: "RING",
				Description: "This deletes no key. `tumbler kms key move` takes a key out of the key ring.\n\n" +
					"--force moves its deleted keys to the key ring default. Whoever has a role for default can then restore and use them, as far as that role allows. " +
					"To prevent that, purge them first.\n\nExample:\n   tumbler kms key-ring delete shop --force",
				Flags:  flags(command.BoolFlag("force", "move its deleted keys to the key ring default, whose roles can then restore and use them")),
				Action: kmsAction(s, deleteKeyRing),
			},
		},
	}
}

func createKeyRing(ctx context.Context, i *command.Invocation, kms *client.KMS) error {
	err := kms.CreateKeyRing(ctx, i.Args[0])
	return printChange(i, err, "KEY_RING_NOT_UNIQUE_ERR", "The key ring was created.", "The key ring already exists")
}

func deleteKeyRing(ctx context.Context, i *command.Invocation, kms *client.KMS) error {
	err := kms.DeleteKeyRing(ctx, i.Args[0], i.Bool("force"))
	if err == nil && i.Bool("force") {
		return i.PrintOK(client.Result{}, "The key ring was deleted. Any deleted keys it held are now in the key ring default.",
			"Whoever has a role for default can restore and use them, if the role allows it.")
	}
	return printChange(i, err, "KEY_RING_NOT_FOUND_ERR", "The key ring was deleted.", "There is no such key ring")
}

// printChange prints the result of a call that returned err. The reason code alreadyDone means that
// there was nothing to change.
func printChange(i *command.Invocation, err error, alreadyDone, changed, unchanged string) error {
	if err != nil && !client.HasReason(err, alreadyDone) {
		return err
	}
	return i.PrintChange(client.Result{Unchanged: err != nil}, changed, unchanged)
}

func listKeyRings(ctx context.Context, i *command.Invocation, kms *client.KMS) error {
	limit, offset, err := paging.Read(i)
	if err != nil {
		return err
	}
	var rings []client.KeyRing
	total := 0
	if limit == 0 && offset == 0 {
		rings, err = kms.KeyRings(ctx)
	} else {
		rings, total, err = kms.KeyRingPage(ctx, limit, offset)
	}
	if err != nil {
		return err
	}
	return i.PrintResult(map[string]any{"key_rings": rings}, func(w io.Writer) {
		t := command.NewTable("KEY RING", "CREATED", "BY")
		hasLimits := slices.ContainsFunc(rings, func(r client.KeyRing) bool { return r.Limits != client.KeyRingLimits{} })
		if hasLimits { // a line has no room for both the limits and the creator
			t = command.NewTable("KEY RING", "CREATED", "CALLS/S PER NODE", "KEYS")
		}
		for _, r := range rings {
			if rate, keys := formatLimits(r.Limits); hasLimits {
				t.AddRow(r.ID, formatDate(r.CreationDate), rate, keys)
			} else {
				t.AddRow(r.ID, formatDate(r.CreationDate), command.DashIfEmpty(r.CreatedBy))
			}
		}
		t.Print(w)
		paging.PrintRest(w, "key ring", offset, len(rings), total)
	})
}

func formatLimits(l client.KeyRingLimits) (rate, keys string) {
	rate, keys = "no limit", "no limit"
	if l.CallsPerSecond != 0 {
		rate = command.FormatCount(l.CallsPerSecond)
	}
	if l.MaxKeys != 0 {
		keys = command.FormatCount(l.Keys) + " of " + command.FormatCount(l.MaxKeys)
	}
	return rate, keys
}

func describeLimits(l client.KeyRingLimits) []string {
	rate, keys := formatLimits(l)
	return []string{"Calls per second on each node: " + rate, "Keys: " + keys}
}

func showKeyRing(ctx context.Context, i *command.Invocation, kms *client.KMS) error {
	limits, err := kms.KeyRingLimits(ctx, i.Args[0])
	if err != nil {
		return err
	}
	return i.PrintResult(limits, func(w io.Writer) {
		for _, line := range describeLimits(limits) {
			command.PrintLine(w, "%s", line)
		}
	})
}

func setKeyRingLimits(ctx context.Context, i *command.Invocation, kms *client.KMS) error {
	rate, hasRate, badRate := i.Uint("calls-per-second", 0, service.MaxKeyRingRate)
	keys, hasKeys, badKeys := i.Uint("max-keys", 0, service.MaxKeyRingKeys)
	if err := cmp.Or(badRate, badKeys); err != nil {
		return err
	} else if !hasRate && !hasKeys {
		return i.UsageErrorf("give --calls-per-second, --max-keys, or both")
	}
	var changes client.KeyRingLimitChanges
	if hasRate {
		changes.CallsPerSecond = new(int(rate))
	}
	if hasKeys {
		changes.MaxKeys = new(int(keys))
	}
	if err := kms.SetKeyRingLimits(ctx, i.Args[0], changes); err != nil {
		return err
	}
	limits, err := kms.KeyRingLimits(ctx, i.Args[0])
	if err != nil {
		return fmt.Errorf("the limits are set, but reading them back failed: %w", err)
	}
	return i.PrintOK(limits, describeLimits(limits)...)
}
