package kms

import (
	"cmp"
	"context"
	"io"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
)

func transitCommands(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "transit",
		Usage: "Manage the policies for the clients of Vault: export, and Vault's defaults",
		Subcommands: []*urfave.Command{
			{
				Name:        "show",
				Usage:       "Show the policies of the transit interface",
				Description: "This needs the role Manager for the whole instance.\n\nExample:\n   tumbler kms transit show",
				Flags:       flags(),
				Action:      kmsAction(s, showTransitPolicies),
			},
			{
				Name:  "set",
				Usage: "Set policies of the transit interface",
				Description: "A policy whose flag is missing does not change. Both are off at first.\n\n" +
					"With --export on, a Writer can create keys that are exportable, and a Manager can read those in the clear. " +
					"No other key ever leaves the crypto units. With off, such keys still work, but do not leave either.\n\n" +
					"With --vault-defaults on, a new key in transit/ is like one in any other mount: it ignores a context unless it is derived, " +
					"and nobody can delete it until deletion_allowed is set. Keys that exist stay as they are.\n\n" +
					"Example:\n   tumbler kms transit set --vault-defaults on",
				Flags: flags(
					command.StringFlag("export", "`on|off`: whether keys can be created exportable, and be exported"),
					command.StringFlag("vault-defaults", "`on|off`: whether new keys in transit/ get Vault's defaults")),
				Action: command.Action(s, setTransitPolicies),
			},
		},
	}
}

func showTransitPolicies(ctx context.Context, i *command.Invocation, kms *client.KMS) error {
	p, err := kms.TransitPolicies(ctx)
	if err != nil {
		return err
	}
	word := func(enabled *bool) string {
		if enabled != nil && *enabled {
			return on
		}
		return off
	}
	return i.PrintResult(p, func(w io.Writer) {
		command.PrintFields(w, "Export", word(p.Export), "Vault's defaults", word(p.VaultDefaults))
	})
}

// readSwitch reads a flag that is on or off. It returns nil without the flag.
func readSwitch(i *command.Invocation, flag string) (enabled *bool, err error) {
	data, err := policy{flag: flag, want: on, parse: isOn}.read(i)
	if data != nil {
		enabled = &data.Enabled
	}
	return enabled, err
}

func setTransitPolicies(ctx context.Context, i *command.Invocation) error {
	export, badExport := readSwitch(i, "export")
	defaults, badDefaults := readSwitch(i, "vault-defaults")
	if err := cmp.Or(badExport, badDefaults); err != nil {
		return err
	}
	if export == nil && defaults == nil {
		return i.UsageErrorf("give --export or --vault-defaults")
	}
	kms, err := i.KMSClient(ctx)
	if err == nil {
		err = kms.SetTransitPolicies(ctx, client.TransitPolicies{Export: export, VaultDefaults: defaults})
	}
	if err != nil {
		return err
	}
	return showTransitPolicies(ctx, i, kms)
}

// transitFields returns the settings of a key, for printFields.
func transitFields(t *client.TransitSettings) []string {
	if t == nil {
		return nil
	}
	return []string{"Context", t.Context, "Exportable", command.YesNo(t.Exportable), "Deletion allowed", command.YesNo(t.DeletionAllowed)}
}
