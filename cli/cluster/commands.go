// Package cluster has the commands about a cluster: its members, join tokens, log, state and
// backups.
package cluster

import (
	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
)

// Command returns `tumbler cluster`.
func Command(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "cluster",
		Usage: "Create and inspect a cluster",
		Subcommands: []*urfave.Command{
			bootstrapCommand(s),
			membersCommand(s),
			statusCommand(s),
			sitesCommand(s),
			settingsCommand(s),
			acceptGapsCommand(s),
			joinCommand(s),
			leaveCommand(s),
			transferLeaderCommand(s),
			takeoverCommand(s),
			upgradeCommands(s),
			digestCommand(s),
			profileCommand(s),
			exposedCommand(s),
			backupCommands(s),
			tokenCommands(s),
			logCommands(s),
		},
	}
}
