// Package node has the commands that run a node, and make its spare key.
package node

import (
	"context"
	"errors"
	"os"
	"slices"
	"time"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
	"tumbler/cli/setup"
	"tumbler/node"
)

// Command returns `tumbler node`.
func Command(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "node",
		Usage: "Run a node, or replace, add or remove one",
		Subcommands: append([]*urfave.Command{{
			Name:  "run",
			Usage: "Run a node until it gets SIGTERM or SIGINT",
			Description: "The configuration file has the node's number, ports, certificates and data directory; configs/ explains every setting.\n" +
				"A new node waits until `tumbler cluster bootstrap` or `tumbler cluster join` makes it a member.\n\n" +
				"Exit code 78 means that another start would fail too, until you do what the message says: the configuration is wrong, for instance.\n\n" +
				"Example:\n   tumbler node run --config /etc/tumbler/node.yaml",
			Flags: slices.Concat([]urfave.Flag{
				command.StringFlag("config", "configuration `FILE` [$TUMBLER_CONFIG]"),
				command.BoolFlag("check", "check the configuration and its files, and do not run the node"),
				command.BoolFlag("maintenance", "replicate the state, but serve no keys: to zeroize a crypto unit whose file was replaced by an old copy"),
				command.BoolFlag("accept-copy", "start although data_dir was copied or moved to another disk: only if this is the newest copy, and no other copy will ever run"),
			}, command.OutputFlags()),
			Action: command.Action(s, run),
		}, spareKeyCommand(s)}, setup.NodeCommands(s)...),
	}
}

// exitDelay is how much time a node that failed has to print its error. Then the process ends.
const exitDelay = 2 * time.Second

func run(ctx context.Context, i *command.Invocation) error {
	path := i.String("config", "TUMBLER_CONFIG")
	if path == "" {
		return i.UsageErrorf("--config is missing")
	}
	config, err := node.LoadConfig(path)
	if err != nil && !i.Bool("check") {
		return &command.ExitCodeError{Err: err, Code: command.ExitNeedsOperator}
	}
	if err == nil {
		err = config.CheckFiles() // the next start may succeed: a disk may be mounted late, or the clock may be set
		if wrong := config.CheckOwner(os.Geteuid()); err != nil && wrong != nil && os.Geteuid() != 0 {
			err = errors.Join(wrong, err) // that is why the files cannot be read
		}
	}
	if err != nil {
		return err
	}
	if i.Bool("check") {
		warnings, err := config.CheckCertificate()
		if err != nil {
			return err
		}
		lines := []string{"The configuration is valid: " + path}
		for _, warning := range config.Warnings() {
			command.PrintWarning(i.Streams.Err, "%s", warning)
		}
		for _, warning := range warnings {
			lines = append(lines, "Warning: "+warning)
		}
		if err := config.CheckWebhookFiles(); err != nil {
			lines = append(lines, "Correct the files of a webhook: "+err.Error())
		}
		if err := config.CheckOIDCFiles(); err != nil {
			lines = append(lines, "Correct the files for the OpenID provider: "+err.Error())
		}
		if err := config.CheckBucketFiles(); err != nil {
			lines = append(lines, "Correct the files for the bucket: "+err.Error())
		}
		if err := config.CheckAuditSinkFiles(); err != nil {
			lines = append(lines, "Correct the files of an audit sink: "+err.Error())
		}
		return i.PrintOK(map[string]string{"config": path}, lines...)
	}
	return runNode(ctx, i, config)
}

func runNode(ctx context.Context, i *command.Invocation, config node.Config) error {
	tuneRuntime()
	keepCollecting()
	config.Maintenance, config.AcceptCopy = i.Bool("maintenance"), i.Bool("accept-copy")
	i.RunsUntilStopped()
	err := node.Run(ctx, config)
	if err == nil || ctx.Err() != nil && errors.Is(err, context.Canceled) {
		return nil // a signal stopped the node
	}
	code := command.ExitFailed
	if node.NeedsOperator(err) {
		code = command.ExitNeedsOperator
	}
	// Writing the error may block forever. The process must end anyway, so that a supervisor can
	// start it again.
	time.AfterFunc(exitDelay, func() { os.Exit(code) })
	return &command.ExitCodeError{Err: err, Code: code}
}
