// Package cli is the command line `tumbler`. Each directory below has the commands about
// one subject: cli/cluster, cli/kms, cli/tke and so on.
//
// Scripts for `ibmcloud tke` must continue to work, so the commands of Trusted Key Entry keep their
// prompts, messages and tables. Each prompt can also be answered by a flag, a file or an
// environment variable, but a password never by a flag. Each command takes --output json. The exit
// code is 0 for success, 1 for a failure, whose first line is FAILED, and 2 for wrong usage. A
// change that waits for a second user also ends with 1, and its first line is WAITING FOR APPROVAL.
//
// Orders are created and signed on the workstation of an administrator. A node never gets a
// signature key, and cannot choose which crypto units an order names: the workstation checks their
// identities.
//
// A flag is defined where its command is, and read in the function of that command with the methods
// of command.Invocation. Flags of several commands are read in one function each, in cli/command,
// cli/tke/signing and cli/tke/ceremony.
package cli

import (
	"context"
	"os"
	"os/signal"
	"slices"
	"strconv"
	"strings"
	"syscall"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/audit"
	"tumbler/cli/cluster"
	"tumbler/cli/command"
	"tumbler/cli/dev"
	"tumbler/cli/internal/kmip"
	"tumbler/cli/kms"
	"tumbler/cli/kubernetes"
	"tumbler/cli/migrate"
	"tumbler/cli/node"
	"tumbler/cli/notifications"
	"tumbler/cli/orchestrator"
	"tumbler/cli/pkcs11"
	"tumbler/cli/pki"
	"tumbler/cli/setup"
	"tumbler/cli/tke"
	"tumbler/internal/command/format0"
)

// Main runs a command and returns the exit code. args[0] is the name of the program.
func Main(args []string, s command.Streams) int {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	context.AfterFunc(ctx, stop) // a second signal ends the process at once, even if the command hangs, for instance in a write to a pipe
	return run(ctx, args, s)
}

func run(ctx context.Context, args []string, s command.Streams) int {
	s, envErr := withEnvAliases(s)
	app := newApp(s)
	if len(args) > 2 && args[1] == completeWord {
		printCompletions(s.Out, app, args[2:])
		return command.ExitDone
	}
	if last := len(args) - 1; last > 0 && args[last] == oldCompleteFlag {
		printOldCompletions(s.Out, app, args[1:last])
		return command.ExitDone
	}
	asJSON := wantsJSON(args, s)
	if envErr != nil {
		return command.PrintError(s, envErr, asJSON)
	}
	typed := args[1:]
	args = append(args[:1:1], moveFlagsFirst(app.Commands, app.Flags, typed)...)
	err := app.RunContext(ctx, args)
	if err == nil {
		return command.ExitDone
	}
	return command.PrintError(s, suggestOtherGroup(app, typed, err), asJSON)
}

func newApp(s command.Streams) *urfave.App {
	app := &urfave.App{
		Name:  "tumbler",
		Usage: "A key management service that can replace its master key",
		Description: "A cluster of nodes serves keys. Administrators sign changes of its master key on their workstations.\n" +
			"To try Tumbler, run `tumbler dev`. To install a cluster, begin with `tumbler setup invite`. " +
			"Both write a file env, which gives a shell the addresses and certificates.\n\n" +
			"Examples:\n" +
			"   tumbler dev\n" +
			"   tumbler setup invite node-1 node-2 --recovery node-3\n" +
			"   tumbler kms key create orders\n" +
			"   tumbler cluster status\n" +
			"   tumbler tke auto-mk-rotate",
		Writer:         s.Out,
		ErrWriter:      s.Err,
		Reader:         s.In,
		HideVersion:    true,
		Flags:          slices.Concat(command.OutputFlags(), command.ConnectionFlags(), command.WorkstationFlags()),
		ExitErrHandler: func(*urfave.Context, error) {}, // run prints errors
		// The library must not split values at commas. Invocation.CommaSeparated does that for the
		// flags that allow it.
		DisableSliceFlagSeparator: true,
		Commands: slices.Concat(
			task("Get started", dev.Command(s), setup.Command(s)),
			task("Use keys, and connect programs", kms.Command(s), pkcs11.Command(s), kmip.Command(s), kubernetes.Command(s), migrate.Command(s)),
			task("Rotate the master key, and sign as an administrator", tke.Command(s)),
			task("Watch, back up and repair a cluster", cluster.Command(s), node.Command(s), notifications.Command(s), audit.Command(s), pki.Command(s)),
			task("Bring keys to other keystores", orchestrator.Commands(s)...),
			task("Get help", completionCommand(s), manualCommand(s), versionCommand(s)),
		),
	}
	app.Action = groupAction
	app.OnUsageError = usageError
	format0.Mount(app, s)
	addVersionFlag(app, s)
	addAliases(app, s.Err)
	setCommandDefaults(app.Commands)
	return app
}

// task puts commands below a heading of the help.
func task(heading string, commands ...*urfave.Command) []*urfave.Command {
	for _, c := range commands {
		c.Category = heading
	}
	return commands
}

// setCommandDefaults sets how commands and their subcommands report wrong flags. A command without
// an action lists its subcommands.
func setCommandDefaults(commands []*urfave.Command) {
	for _, c := range commands {
		c.OnUsageError = usageError
		c.HideHelpCommand = true
		if len(c.Subcommands) > 0 {
			action := c.Action
			c.Action = func(ctx *urfave.Context) error {
				if action == nil || ctx.Args().Present() && c.ArgsUsage == "" {
					return groupAction(ctx)
				}
				return action(ctx)
			}
			setCommandDefaults(c.Subcommands)
		}
	}
}

func usageError(c *urfave.Context, err error, _ bool) error {
	return &command.UsageError{Problem: err.Error(), Command: command.CommandPath(c), Advice: suggestFlag(c, err)}
}

// groupAction is the action of a command that only has subcommands. It lists them, or returns an
// error for an unknown one.
func groupAction(c *urfave.Context) error {
	if !c.Args().Present() {
		return urfave.ShowSubcommandHelp(c)
	}
	name, known := c.Args().First(), c.App.Commands
	if c.Command != nil && len(c.Command.Subcommands) > 0 {
		known = c.Command.Subcommands
	}
	problem := "there is no command " + strconv.Quote(name)
	if near := suggestCommand(name, known); near != "" {
		problem += " (" + near + ")"
	}
	return &command.UsageError{Problem: problem, Command: command.CommandPath(c)}
}

// moveFlagsFirst moves a command's flags before its arguments, because the library accepts them
// only there. So users can give flags anywhere after the command.
func moveFlagsFirst(commands []*urfave.Command, flags []urfave.Flag, args []string) []string {
	var ahead, rest []string
	for i := 0; i < len(args); i++ {
		arg := args[i]
		if arg == "--" {
			ahead, rest = append(ahead, arg), append(rest, args[i+1:]...)
			break
		}
		if strings.HasPrefix(arg, "-") && arg != "-" {
			ahead = append(ahead, arg)
			if takesValue(flags, arg) && i+1 < len(args) {
				i++
				ahead = append(ahead, args[i])
			}
			continue
		}
		if len(rest) == 0 {
			for _, c := range commands {
				if c.HasName(arg) {
					return append(append(ahead, arg), moveFlagsFirst(c.Subcommands, c.Flags, args[i+1:])...)
				}
			}
		}
		rest = append(rest, arg)
	}
	return append(ahead, rest...)
}

func takesValue(flags []urfave.Flag, arg string) bool {
	name := strings.TrimLeft(arg, "-")
	if strings.Contains(name, "=") {
		return false
	}
	for _, f := range flags {
		for _, n := range f.Names() {
			if n == name {
				_, isBool := f.(*urfave.BoolFlag)
				return !isBool
			}
		}
	}
	return false
}

// wantsJSON reports whether the output is JSON. It reads args itself, so that an error in the flags
// is printed as JSON too.
func wantsJSON(args []string, s command.Streams) bool {
	value := s.Env(command.EnvOutput)
	for i, arg := range args {
		if arg == "--" {
			break
		}
		name, given, inline := strings.Cut(strings.TrimLeft(arg, "-"), "=")
		if !strings.HasPrefix(arg, "-") || name != command.FlagOutput {
			continue
		}
		if inline {
			value = given
		} else if i+1 < len(args) {
			value = args[i+1]
		}
	}
	return value == command.OutputJSON
}
