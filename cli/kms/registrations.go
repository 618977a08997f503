package kms

import (
	"cmp"
	"context"
	"io"
	"slices"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/internal/paging"
)

func registrationCommands(s command.Streams) *urfave.Command {
	const crn = "crn:v1:shop:private:store:eu:a/1:main:bucket:invoices"
	settings := func() []urfave.Flag {
		return flags(
			command.BoolFlag("prevent-key-deletion", "nobody can delete the key, not even with --force"),
			command.StringFlag("description", "`TEXT` that describes the resource"),
			command.StringFlag("metadata", "`TEXT` for the program that owns the resource"))
	}
	return &urfave.Command{
		Name:  "registration",
		Usage: "Manage the records of which resources need a root key",
		Subcommands: []*urfave.Command{
			{
				Name:      "create",
				Usage:     "Register a resource that needs a root key",
				ArgsUsage: "KEY CRN",
				Description: "CRN names the resource: it has 10 segments that are separated by colons, and the first is crn. " +
					"A key with registrations can be deleted only with --force. A key has up to 10,000.\n\n" +
					"Example:\n   tumbler kms registration create orders " + crn + " --prevent-key-deletion",
				Flags:  settings(),
				Action: command.Action(s, createRegistration),
			},
			{
				Name:      "list",
				Usage:     "List the registrations of a key, or of all keys",
				ArgsUsage: "[KEY]",
				Description: "Examples:\n   tumbler kms registration list orders\n" +
					"   tumbler kms registration list --crn 'crn:v1:shop:*:*:*:*:*:bucket:inv*'",
				Flags: flags(append(paging.Flags("registrations"),
					command.StringFlag("crn", "only resources with this `CRN`; a segment may end with *"),
					command.BoolFlag("prevent-key-deletion", "only registrations that prevent the deletion of their key"))...),
				Action: command.Action(s, listRegistrations),
			},
			{
				Name:      "replace",
				Usage:     "Replace all settings of a registration",
				ArgsUsage: "KEY CRN",
				Description: "A setting whose flag is missing is removed.\n\n" +
					"Example:\n   tumbler kms registration replace orders " + crn + " --description 'Old invoices'",
				Flags:  settings(),
				Action: command.Action(s, replaceRegistration),
			},
			{
				Name:      "delete",
				Usage:     "Delete a registration",
				ArgsUsage: "KEY CRN",
				Description: "The resource and the key stay as they are. If a restore has lost registrations, they still guard their key: " +
					"give the word lost as the CRN to delete those.\n\nExample:\n   tumbler kms registration delete orders " + crn,
				Flags:  flags(),
				Action: command.Action(s, deleteRegistration),
			},
		},
	}
}

func readRegistration(i *command.Invocation) client.RegistrationSettings {
	return client.RegistrationSettings{PreventKeyDeletion: i.Bool("prevent-key-deletion"), Description: i.String("description", ""), Metadata: i.String("metadata", "")}
}

func createRegistration(ctx context.Context, i *command.Invocation) error {
	kms, id, err := keyToChange(ctx, i, false)
	if err != nil {
		return err
	}
	const exists = "REGISTRATION_NOT_UNIQUE_ERR"
	crn, settings := i.Args[1], readRegistration(i)
	err = kms.CreateRegistration(ctx, id, crn, settings)
	if client.HasReason(err, exists) {
		all, _, failed := kms.Registrations(ctx, client.RegistrationOptions{Key: id, CRN: crn})
		if failed != nil || !slices.ContainsFunc(all, func(r client.Registration) bool { return r.ResourceCRN == crn && r.RegistrationSettings == settings }) {
			return err
		}
	}
	return printChange(i, err, exists, "The resource was registered.", "The resource is already registered")
}

func replaceRegistration(ctx context.Context, i *command.Invocation) error {
	kms, id, err := keyToChange(ctx, i, false)
	if err != nil {
		return err
	}
	if err := kms.ReplaceRegistration(ctx, id, i.Args[1], readRegistration(i)); err != nil {
		return err
	}
	return i.PrintOK(client.Result{}, "The registration was replaced.")
}

func deleteRegistration(ctx context.Context, i *command.Invocation) error {
	kms, id, err := keyToChange(ctx, i, false)
	if err != nil {
		return err
	}
	err = kms.DeleteRegistration(ctx, id, i.Args[1])
	return printChange(i, err, "REGISTRATION_NOT_FOUND_ERR", "The registration was deleted.", "The key has no such registration")
}

// findRegistrations is like client.KMS.Registrations. It searches all keys in short calls, since
// one call might not get through them in time.
func findRegistrations(ctx context.Context, kms *client.KMS, o client.RegistrationOptions) (page []client.Registration, total int, err error) {
	if o.Key != "" || o.CRN == "" && o.PreventKeyDeletion == nil {
		return kms.Registrations(ctx, o)
	}
	page, limit := []client.Registration{}, cmp.Or(o.Limit, 200)
	o.Limit = 1000
	for r, err := range kms.AllRegistrations(ctx, o) {
		if err != nil {
			return nil, 0, err
		}
		if total++; total > o.Offset && len(page) < limit {
			page = append(page, r)
		}
	}
	return page, total, nil
}

func listRegistrations(ctx context.Context, i *command.Invocation) error {
	limit, offset, err := paging.Read(i)
	if err != nil {
		return err
	}
	options, total := client.RegistrationOptions{CRN: i.String("crn", ""), Limit: limit, Offset: offset}, 0
	if i.Bool("prevent-key-deletion") {
		options.PreventKeyDeletion = new(true)
	}
	page, err := useKey(ctx, i, func(kms *client.KMS, key string) (page []client.Registration, err error) {
		options.Key = key
		page, total, err = findRegistrations(ctx, kms, options)
		return page, err
	})
	if err != nil {
		return err
	}
	return i.PrintResult(map[string]any{"registrations": page, "total": total}, func(w io.Writer) {
		if total == 0 {
			command.PrintLine(w, "There are no such registrations.")
		}
		for _, r := range page { // no table: it would break the CRNs, which people copy
			command.PrintLine(w, "%s", r.ResourceCRN)
			printFields(w, "Key", r.KeyID+" "+r.KeyName, "Prevents deletion", command.YesNo(r.PreventKeyDeletion), "Description", r.Description, "Metadata", r.Metadata)
		}
		paging.PrintRest(w, "registration", offset, len(page), total)
	})
}
