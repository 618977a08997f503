package kms

import (
	"context"
	"io"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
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
				Description: "RING has 2 to 100 letters, digits and -. An instance has the key ring default, and up to 50 others. Each key is in one of them.\n\n" +
					"Example:\n   tumbler kms key-ring create shop\n   tumbler kms key create --name orders --key-ring shop\n" +
					"   tumbler kms apikey create --name shop --role Writer --only-key-ring shop",
				Flags:  flags(),
				Action: kmsAction(s, createKeyRing),
			},
			{
				Name:        "list",
				Usage:       "List the key rings that your roles cover",
				Description: "Example:\n   tumbler kms key-ring list",
				Flags:       flags(),
				Action:      kmsAction(s, listKeyRings),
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
	rings, err := kms.KeyRings(ctx)
	if err != nil {
		return err
	}
	return i.PrintResult(map[string]any{"key_rings": rings}, func(w io.Writer) {
		t := command.NewTable("KEY RING", "CREATED", "BY")
		for _, r := range rings {
			t.AddRow(r.ID, formatDate(r.CreationDate), command.DashIfEmpty(r.CreatedBy))
		}
		t.Print(w)
	})
}
