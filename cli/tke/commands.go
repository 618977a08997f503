// Package tke has the commands of Trusted Key Entry, whose names, prompts and messages scripts for
// `ibmcloud tke` know, and the commands of Tumbler that belong to them. Each directory has the
// commands about one subject; ceremony and signing have what they share.
package tke

import (
	"slices"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
	"tumbler/cli/tke/administrators"
	"tumbler/cli/tke/app"
	"tumbler/cli/tke/auto"
	"tumbler/cli/tke/orders"
	"tumbler/cli/tke/registers"
	"tumbler/cli/tke/rotation"
	"tumbler/cli/tke/signing"
	"tumbler/cli/tke/units"
)

// Command returns `tumbler tke`.
func Command(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "tke",
		Usage: "Manage administrators, crypto units and master keys (Trusted Key Entry)",
		Description: "CLOUDTKEFILES names the workstation directory. It has your signature keys and key parts, the selection of crypto units, and the identities of the\n" +
			"crypto units that this workstation knows.",
		Subcommands: slices.Concat(
			group("In the browser", app.Command(s)),
			group("Signature keys", signing.Commands(s)...),
			group("Key parts", registers.KeyPartCommands(s)...),
			group("Crypto units", append(units.Commands(s), units.EnrollCommand(s), units.UnenrollCommand(s), units.ZeroizeCommand(s))...),
			group("Administrators", append(administrators.Commands(s), administrators.APIKeyCommand(s))...),
			group("Master key registers", append(registers.Commands(s), registers.RetiredCommand(s))...),
			group("Master keys from recovery crypto units", auto.InitCommand(s), auto.RotateCommand(s), auto.RecoverCommand(s)),
			group("Orders and rotations", orders.Command(s), orders.StandingCommand(s), rotation.Command(s)),
		),
	}
}

// group puts commands under a heading of the help.
func group(heading string, commands ...*urfave.Command) []*urfave.Command {
	for _, c := range commands {
		c.Category = heading
	}
	return commands
}
