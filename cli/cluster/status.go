package cluster

import (
	"context"
	"fmt"
	"io"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
)

func statusCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:        "status",
		Usage:       "Show the status of a node, its cluster and the rotation in progress",
		Description: "Example:\n   tumbler cluster status --address localhost:8453",
		Flags:       command.AdminFlags(),
		Action:      command.AdminAction(s, status),
	}
}

func status(ctx context.Context, i *command.Invocation) error {
	s, err := i.Admin.Status(ctx)
	if err != nil {
		return err
	}
	return i.PrintResult(s, func(w io.Writer) {
		showStatus(w, s)
		for _, warning := range s.Warnings {
			command.PrintWarning(w, "%s", warning)
		}
	})
}

func showStatus(w io.Writer, s client.Status) {
	n, c := s.Node, s.Cluster
	ready := command.YesNo(n.Ready)
	if n.NotReady != "" {
		ready += " (" + n.NotReady + ")"
	}
	disk := ""
	if n.Disk.MinFree > 0 {
		disk = fmt.Sprintf("%s free, at least %s needed, %s reserved", command.FormatMiB(n.Disk.Free), command.FormatMiB(n.Disk.MinFree), command.FormatMiB(n.Disk.Reserved))
	}
	command.PrintLine(w, "NODE %d", n.Number)
	command.PrintFields(w,
		"Role", n.Role,
		"Location", command.DashIfEmpty(n.Location),
		"Release", n.Version,
		"Started", command.FormatTime(n.StartedAt),
		"Ready", ready,
		"Reconciled", command.YesNo(n.Reconciled),
		"Applied index", command.FormatCount(n.AppliedIndex),
		"Disk", disk,
		"Clock", formatClock(n.Clock))
	command.PrintLine(w, "CLUSTER")
	if !c.Bootstrapped {
		command.PrintFields(w, "Not known yet", n.NotReady)
		return
	}
	leader := "none at the moment"
	if c.Leader > 0 {
		leader = fmt.Sprintf("node %d", c.Leader)
	}
	command.PrintFields(w,
		"Cluster", c.ID,
		"Incarnation", c.Incarnation,
		"Instance", c.Instance,
		"Feature level", c.FeatureLevel,
		"Leader", leader,
		"Members alive", fmt.Sprintf("%d of %d", c.Alive, c.Members),
		"Initialized", command.YesNo(c.Initialized),
		"Current pattern", command.DashIfEmpty(c.CurrentPattern),
		"Epoch", c.Epoch,
		"Keys", fmt.Sprintf("%s (system internal %s, KMS %s, EP11 %s)", command.FormatCount(c.Blobs.Total()), command.FormatCount(c.Blobs.SystemInternal), command.FormatCount(c.Blobs.KMS), command.FormatCount(c.Blobs.EP11)))
	if len(s.Service.BlockedOperations) > 0 {
		command.PrintFields(w, "Blocked operations", fmt.Sprintf("%s (%s)", strings.Join(s.Service.BlockedOperations, ", "), s.Service.Reason))
	}
	if r := s.Rotation; r != nil {
		command.PrintLine(w, "ROTATION %d", r.Number)
		command.PrintFields(w, "State", fmt.Sprintf("%s, %.0f%%", r.State, r.Percent), "Waiting for", r.WaitingFor)
	}
	showBackups(w, s.Backups)
	for _, k := range s.RetiredKeys {
		command.PrintLine(w, "RETIRED MASTER KEY")
		command.PrintFields(w, "Pattern", k.Pattern, "Retired", command.FormatTime(k.Since))
	}
}
