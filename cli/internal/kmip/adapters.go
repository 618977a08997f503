// Package kmip has the commands that manage KMIP adapters with their clients and objects, and that
// connect a program to an adapter. A client's private key is made on this machine, and is never
// sent to the cluster.
package kmip

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
)

// Command returns `tumbler kmip`.
func Command(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "kmip",
		Usage: "Connect databases, hypervisors and storage systems by KMIP",
		Description: "An adapter is a set of objects: keys, secrets and certificates. Its clients are known by their certificates. " +
			"Each client may do everything with the objects of its adapter, and sees no others.\n\n" +
			"You need the role KmipAdapterManager or Manager. Nodes serve KMIP only if their configuration has listen.kmip.\n\n" +
			"Example:\n   tumbler kmip setup orders-db --for percona-mongodb --dir orders-db\n   tumbler kmip object list --adapter orders-db",
		Subcommands: []*urfave.Command{setupCommand(s), adapterCommands(s), clientCommands(s), objectCommands(s)},
	}
}

// flags returns a command's own flags, followed by those of the key interface.
func flags(own ...urfave.Flag) []urfave.Flag { return append(own, command.KMSFlags()...) }

// action is command.Action for a command that uses the key interface.
func action(s command.Streams, do func(context.Context, *command.Invocation, *client.KMS) error) urfave.ActionFunc {
	return command.Action(s, func(ctx context.Context, i *command.Invocation) error {
		kms, err := i.KMSClient(ctx)
		if err != nil {
			return err
		}
		return do(ctx, i, kms)
	})
}

// adapterFlags is like flags, for a command that uses inAdapter.
func adapterFlags(own ...urfave.Flag) []urfave.Flag {
	return slices.Concat([]urfave.Flag{command.StringFlag("adapter", "name or ID of the `ADAPTER`")}, flags(own...))
}

// inAdapter is like action, for a command about the adapter that --adapter names.
func inAdapter(s command.Streams, do func(context.Context, *command.Invocation, *client.KMS, client.KMIPAdapter) error) urfave.ActionFunc {
	return action(s, func(ctx context.Context, i *command.Invocation, kms *client.KMS) error {
		if !i.Has("adapter") {
			return i.UsageErrorf("--adapter is missing. `tumbler kmip adapter list` lists the adapters")
		}
		adapter, err := kms.KMIPAdapter(ctx, i.String("adapter", ""))
		if err != nil {
			return err
		}
		return do(ctx, i, kms, adapter)
	})
}

func adapterCommands(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "adapter",
		Usage: "Manage the adapters, each of which has the keys of one system",
		Subcommands: []*urfave.Command{
			{
				Name:      "create",
				Usage:     "Create an adapter without clients and objects",
				ArgsUsage: "NAME",
				Description: "NAME has " + nameRule + ". The root key encrypts the adapter's objects, and cannot be deleted while the adapter exists.\n\n" +
					"Example:\n   tumbler kms key create vsphere --alias vsphere\n   tumbler kmip adapter create vsphere --root-key vsphere",
				Flags: flags(command.StringFlag("root-key", "ID or alias of an active root `KEY`"),
					command.StringFlag("description", "`TEXT` of up to 240 characters")),
				Action: action(s, createAdapter),
			},
			{
				Name:        "list",
				Usage:       "List the adapters",
				Description: "DESTROYED counts the objects that a Manager can still restore.\n\nExample:\n   tumbler kmip adapter list",
				Flags:       flags(),
				Action:      action(s, listAdapters),
			},
			{
				Name:        "show",
				Usage:       "Show an adapter, and list its clients",
				ArgsUsage:   "NAME|ID",
				Description: "Example:\n   tumbler kmip adapter show vsphere",
				Flags:       flags(),
				Action:      action(s, showAdapter),
			},
			{
				Name:      "delete",
				Usage:     "Delete an adapter with its clients and objects, for good",
				ArgsUsage: "NAME|ID",
				Description: "No command restores the objects, so the data that they encrypt is lost. " + forceRule + " The root key stays.\n\n" +
					"Examples:\n   tumbler kmip adapter delete vsphere\n   tumbler kmip adapter delete vsphere --force --yes",
				Flags:  flags(command.BoolFlag("force", "also delete objects that a client may depend on"), command.YesFlag("delete the adapter")),
				Action: action(s, deleteAdapter),
			},
		},
	}
}

func createAdapter(ctx context.Context, i *command.Invocation, kms *client.KMS) error {
	if !i.Has("root-key") {
		return i.UsageErrorf("--root-key is missing. `tumbler kms key create` creates a root key")
	}
	made, err := kms.CreateKMIPAdapter(ctx, i.Args[0], i.String("description", ""), i.String("root-key", ""))
	if err != nil {
		return err
	}
	return i.PrintOK(made, fmt.Sprintf("The adapter %s was created.", made.Name), "Next, register a client: see `tumbler kmip client add --help`.")
}

func listAdapters(ctx context.Context, i *command.Invocation, kms *client.KMS) error {
	all, err := kms.KMIPAdapters(ctx)
	if err != nil {
		return err
	}
	return i.PrintResult(map[string]any{"adapters": all}, func(w io.Writer) {
		if len(all) == 0 {
			command.PrintLine(w, "There is no adapter. To create one, see `tumbler kmip setup --help`.")
			return
		}
		t := command.NewTable("NAME", "OBJECTS", "DESTROYED", "DESCRIPTION")
		for _, a := range all {
			t.AddRow(a.Name, command.FormatCount(a.Objects), command.FormatCount(a.DestroyedObjects), command.DashIfEmpty(a.Description))
		}
		t.Print(w)
		printProblems(w, all...)
	})
}

// printProblems warns of the adapters whose root key stops their clients.
func printProblems(w io.Writer, adapters ...client.KMIPAdapter) {
	for _, a := range adapters {
		for _, problem := range problemsOf(a) {
			command.PrintWarning(w, "%s", problem)
		}
	}
}

func problemsOf(a client.KMIPAdapter) []string {
	effect := map[string]string{
		"disabled": "clients get no object until `tumbler kms key enable " + a.ProfileData.RootKey + "`",
		"expired":  "clients can create no object",
	}[a.RootKeyProblem]
	if a.RootKeyProblem == "" {
		return nil
	}
	return []string{fmt.Sprintf("the root key of the adapter %s is %s, so %s", a.Name, a.RootKeyProblem, cmp.Or(effect, "clients get no object from this node"))}
}

func showAdapter(ctx context.Context, i *command.Invocation, kms *client.KMS) error {
	a, err := kms.KMIPAdapter(ctx, i.Args[0])
	if err != nil {
		return err
	}
	clients, err := kms.KMIPCertificates(ctx, a.ID)
	if err != nil {
		return err
	}
	result := struct {
		client.KMIPAdapter
		Clients []client.KMIPCertificate `json:"clients"`
	}{a, clients}
	return i.PrintResult(result, func(w io.Writer) {
		command.PrintFields(w, "Name", a.Name, "ID", a.ID, "Description", a.Description, "Root key", a.ProfileData.RootKey,
			"Created", command.FormatTime(a.CreatedAt), "Objects", command.FormatCount(a.Objects), "Destroyed objects", command.FormatCount(a.DestroyedObjects))
		printProblems(w, a)
		command.PrintLine(w, "")
		printClients(w, clients)
	})
}

func deleteAdapter(ctx context.Context, i *command.Invocation, kms *client.KMS) error {
	a, err := kms.KMIPAdapter(ctx, i.Args[0])
	if err != nil {
		return err
	}
	objects := a.Objects + a.DestroyedObjects
	if objects == 0 {
		err = i.Confirm("Delete the empty adapter %s? Its clients lose their access.", a.Name)
	} else {
		err = i.Confirm("Delete the adapter %s and its %s?\nClients can still get %s of them, and a Manager can restore the others.\n"+
			"Afterwards nobody can, and the data that they encrypt is lost.", a.Name, command.Plural(objects, "object"), command.FormatCount(a.Objects))
	}
	if err == nil {
		err = kms.DeleteKMIPAdapter(ctx, a.ID, i.Bool("force") && objects > 0) // a key in use must not be deleted after a question about an empty adapter
	}
	if err != nil {
		return err
	}
	return i.PrintOK(client.Result{}, "The adapter was deleted. Its root key still exists: "+a.ProfileData.RootKey)
}
