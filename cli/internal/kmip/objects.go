package kmip

import (
	"context"
	"fmt"
	"io"
	"time"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/internal/paging"
)

// Numbers of KMIP 1.4, section 9.1.3.2.
const (
	typeSymmetricKey = 2

	stateActive               = 2
	stateDeactivated          = 3
	stateDestroyed            = 5
	stateDestroyedCompromised = 6
)

var destroyedStates = []int{stateDestroyed, stateDestroyedCompromised}

const (
	forceRule = "An object that is Active or Pre-Active needs --force, since a client may use it."
	exampleID = "5d4c2a1e-1111-4222-8333-444455556666"
)

func objectCommands(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:        "object",
		Usage:       "Manage the keys, secrets and certificates of an adapter",
		Description: "No command shows the value of an object. Only the adapter's clients get that.",
		Subcommands: []*urfave.Command{
			{
				Name:      "create",
				Usage:     "Create an active AES key of 256 bits, for a client that cannot",
				ArgsUsage: "NAME",
				Description: "NAME has up to 256 bytes, and no other object of the adapter may have it. A Ceph gateway finds the key by its name, and OpenBao by its ID.\n\n" +
					"Example:\n   tumbler kmip object create --adapter ceph invoices",
				Flags:  adapterFlags(),
				Action: inAdapter(s, createObject),
			},
			{
				Name:        "list",
				Usage:       "List the objects of an adapter, newest first",
				Description: "Examples:\n   tumbler kmip object list --adapter orders-db\n   tumbler kmip object list --adapter orders-db --destroyed",
				Flags: adapterFlags(append(paging.Flags("objects"),
					command.BoolFlag("destroyed", "list the destroyed objects instead, in the order of their destruction"),
					command.StringFlag("name", "list only the objects with exactly this `NAME`"))...),
				Action: inAdapter(s, listObjects),
			},
			{
				Name:        "show",
				Usage:       "Show the state of an object, and who has changed it",
				ArgsUsage:   "ID|NAME",
				Description: "A destroyed object needs its ID.\n\nExample:\n   tumbler kmip object show --adapter ceph invoices",
				Flags:       adapterFlags(),
				Action:      inAdapter(s, showObject),
			},
			{
				Name:      "restore",
				Usage:     "Undo a client's Destroy, within 30 days",
				ArgsUsage: "ID",
				Description: "A client must revoke an active object before it destroys it. --activate undoes that too, unless the object was revoked as compromised. It also works for an object that is only revoked.\n\n" +
					"You need the role Manager.\n\nExample:\n   tumbler kmip object restore " + exampleID + " \\\n     --adapter orders-db --activate",
				Flags:  adapterFlags(command.BoolFlag("activate", "also make the object active")),
				Action: inAdapter(s, restoreObject),
			},
			{
				Name:      "delete",
				Usage:     "Delete an object for good",
				ArgsUsage: "ID|NAME",
				Description: "No command restores it, so the data that it encrypts is lost. " + forceRule + " A destroyed object needs its ID.\n\n" +
					"Example:\n   tumbler kmip object delete --adapter ceph invoices --force",
				Flags:  adapterFlags(command.BoolFlag("force", "delete it even if a client may depend on it"), command.YesFlag("delete the object")),
				Action: inAdapter(s, deleteObject),
			},
		},
	}
}

// findObject returns the object that the argument names. A UUID is always an ID: clients choose the
// names, and must not be able to lead a command to another object.
func findObject(ctx context.Context, i *command.Invocation, kms *client.KMS, a client.KMIPAdapter) (none client.KMIPObject, err error) {
	word := i.Args[0]
	if isID(word) {
		return kms.KMIPObject(ctx, a.ID, word)
	}
	found, _, err := kms.KMIPObjects(ctx, a.ID, client.KMIPObjectQuery{Name: word})
	switch {
	case err != nil:
		return none, err
	case len(found) == 0:
		return none, fmt.Errorf("the adapter %s has no object with the name %q. A destroyed one needs its whole ID: `tumbler kmip object list --adapter %[1]s --destroyed` lists those", a.Name, word)
	case len(found) == 1:
		return found[0], nil
	}
	candidates := make([]command.Candidate, len(found))
	for n, o := range found {
		candidates[n] = command.Candidate{ID: o.ID, Name: shorten(o.Name), Remark: o.StateName + ", created " + command.FormatTime(o.CreatedAt)}
	}
	return none, i.AmbiguousError(word, "object", candidates)
}

func createObject(ctx context.Context, i *command.Invocation, kms *client.KMS, a client.KMIPAdapter) error {
	made, err := kms.CreateKMIPKey(ctx, a.ID, i.Args[0])
	if err != nil {
		return err
	}
	return i.PrintOK(made, "The key was created. Its ID is "+made.ID+".")
}

func listObjects(ctx context.Context, i *command.Invocation, kms *client.KMS, a client.KMIPAdapter) (err error) {
	q, destroyed := client.KMIPObjectQuery{Name: i.String("name", "")}, i.Bool("destroyed")
	if destroyed {
		if q.States = destroyedStates; q.Name != "" {
			return i.UsageErrorf("--name cannot be used with --destroyed")
		}
	}
	if q.Limit, q.Offset, err = paging.Read(i); err != nil {
		return err
	}
	page, total, err := kms.KMIPObjects(ctx, a.ID, q)
	if err != nil {
		return err
	}
	return i.PrintResult(map[string]any{"objects": page, "total": total}, func(w io.Writer) {
		t := command.NewTable("ID", "NAME", "TYPE", "STATE")
		if destroyed {
			t = command.NewTable("ID", "NAME", "TYPE", "KEPT UNTIL")
		}
		for _, o := range page {
			last := o.StateName
			if destroyed {
				last = o.RecoverableUntil.UTC().Format(time.DateOnly)
			}
			t.AddRow(o.ID, command.DashIfEmpty(shorten(o.Name)), o.TypeName, last)
		}
		t.Print(w)
		paging.PrintRest(w, "object", q.Offset, len(page), total)
		if !destroyed && a.DestroyedObjects > 0 {
			command.PrintLine(w, "To list %s, give --destroyed.", command.Plural(a.DestroyedObjects, "destroyed object"))
		}
	})
}

// describeChange returns when and by whom an object was changed, or "" if it was not.
func describeChange(at time.Time, by, certificate string) string {
	switch {
	case at.IsZero():
		return ""
	case certificate != "":
		return command.FormatTime(at) + " by the client " + by
	}
	return command.FormatTime(at) + " by the API key " + command.ShortID(by)
}

func showObject(ctx context.Context, i *command.Invocation, kms *client.KMS, a client.KMIPAdapter) error {
	o, err := findObject(ctx, i, kms, a)
	if err != nil {
		return err
	}
	return i.PrintResult(o, func(w io.Writer) {
		command.PrintFields(w, "ID", o.ID, "Name", o.Name, "Type", o.TypeName, "State", o.StateName,
			"Created", describeChange(o.CreatedAt, o.CreatedBy, o.CreatedByCert), "Last changed", describeChange(o.UpdatedAt, o.UpdatedBy, o.UpdatedByCert),
			"Destroyed", describeChange(o.DestroyedAt, o.DestroyedBy, o.DestroyedByCert))
		if o.Recoverable {
			command.PrintLine(w, "\nUntil %s, `tumbler kmip object restore` can restore it.", command.FormatTime(o.RecoverableUntil))
		}
	})
}

func restoreObject(ctx context.Context, i *command.Invocation, kms *client.KMS, a client.KMIPAdapter) error {
	if !isID(i.Args[0]) {
		return i.UsageErrorf("give the whole ID of the object, as `tumbler kmip object list --adapter %s --destroyed` shows it", a.Name)
	}
	o, err := kms.RestoreKMIPObject(ctx, a.ID, i.Args[0], i.Bool("activate"))
	if err != nil {
		return err
	}
	text := fmt.Sprintf("The object is back. Its state is %s.", o.StateName)
	if o.State == stateDeactivated {
		text += " To undo the Revoke too, run this command again with --activate."
	}
	if o.Name != "" {
		if _, total, err := kms.KMIPObjects(ctx, a.ID, client.KMIPObjectQuery{Name: o.Name, Limit: 1}); err == nil && total > 1 {
			text += fmt.Sprintf(" %d objects have its name now, so a client that finds keys by name may fail, or take another one.", total)
		}
	}
	return i.PrintOK(o, append([]string{text}, problemsOf(a)...)...)
}

func deleteObject(ctx context.Context, i *command.Invocation, kms *client.KMS, a client.KMIPAdapter) error {
	o, err := findObject(ctx, i, kms, a)
	if err == nil {
		err = i.Confirm("Delete the object %s of the adapter %s?\nIt is a %s with the name %.128q, and its state is %s.\nNobody can restore it, and the data that it encrypts is lost.",
			o.ID, a.Name, o.TypeName, o.Name, o.StateName)
	}
	if err == nil {
		err = kms.DeleteKMIPObject(ctx, a.ID, o.ID, i.Bool("force"))
	}
	if err != nil {
		return err
	}
	return i.PrintOK(client.Result{}, "The object was deleted.")
}

// shorten cuts a name for a list. A client can give an object one of thousands of characters.
func shorten(name string) string {
	if short := fmt.Sprintf("%.64s", name); short != name {
		return short + "…"
	}
	return name
}
