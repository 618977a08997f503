package cluster

import (
	"context"
	"fmt"
	"io"
	"slices"
	"time"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/internal/retry"
)

func upgradeCommands(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "upgrade",
		Usage: "Follow and finalize the change to a new release",
		Subcommands: []*urfave.Command{
			{
				Name:        "status",
				Usage:       "Show the release of each node, and whether the previous release can still start",
				Description: "Example:\n   tumbler cluster upgrade status",
				Flags:       command.AdminFlags(),
				Action:      command.AdminAction(s, upgradeStatus),
			},
			{
				Name:  "finalize",
				Usage: "Let the cluster use the formats of the new release. This cannot be undone",
				Description: "Every member must run the new release, and answer. Afterwards the previous release no longer starts.\n\n" +
					"Example:\n   tumbler cluster upgrade finalize --yes",
				Flags:  command.AdminFlags(command.YesFlag("finalize the upgrade")),
				Action: command.AdminAction(s, finalizeUpgrade),
			},
		},
	}
}

// The states of an upgrade.
const (
	upgradeNone           = "none"            // every member answers, and none supports a higher feature level than the cluster has
	upgradeUnknown        = "unknown"         // the members that answer support no higher level, but some do not answer
	upgradeInProgress     = "in_progress"     // some members support a higher level
	upgradeAwaitsFinalize = "awaits_finalize" // all members do
)

// upgrade says how far the change to a release with a higher feature level is.
type upgrade struct {
	State   string   `json:"state"`
	Level   uint32   `json:"level"`             // the highest feature level that a member supports
	Waiting []uint32 `json:"waiting,omitempty"` // members that do not answer, or do not support Level
}

func upgradeOf(s client.Status) upgrade {
	u := upgrade{Level: s.Cluster.FeatureLevel}
	for _, m := range s.Members {
		u.Level = max(u.Level, m.FeatureLevel)
	}
	for _, m := range s.Members {
		if m.FeatureLevel < u.Level {
			u.Waiting = append(u.Waiting, m.Number)
		}
	}
	switch isNewer := s.Cluster.Bootstrapped && u.Level > s.Cluster.FeatureLevel; {
	case isNewer && u.Waiting == nil:
		u.State = upgradeAwaitsFinalize
	case isNewer:
		u.State = upgradeInProgress
	case u.Waiting == nil:
		u.State = upgradeNone
	default:
		u.State = upgradeUnknown
	}
	return u
}

// releasesTimeout is how long readUpgrade waits for a node to learn the releases of the members. A
// node asks them once a second. So after a restart, which is when operators use these commands, it
// does not know them all at once.
const releasesTimeout = 5 * time.Second

// readUpgrade returns the status of a node that has a leader, and the upgrade in it.
func readUpgrade(ctx context.Context, i *command.Invocation) (client.Status, upgrade, error) {
	for start := time.Now(); ; {
		s, err := i.Admin.Status(ctx)
		if err == nil && (!s.Cluster.Bootstrapped || s.Cluster.Leader == 0) {
			err = fmt.Errorf("node %d does not know the releases of the members, because it has no leader: see `tumbler cluster status`", s.Node.Number)
		}
		u := upgradeOf(s)
		mayLearnMore := u.State == upgradeUnknown || slices.ContainsFunc(s.Members, func(m client.Member) bool { return m.Alive && m.FeatureLevel == 0 })
		if err != nil || !mayLearnMore || time.Since(start) > releasesTimeout {
			return s, u, err
		}
		if !retry.Sleep(ctx, 200*time.Millisecond) {
			return s, u, ctx.Err()
		}
	}
}

func upgradeStatus(ctx context.Context, i *command.Invocation) error {
	s, u, err := readUpgrade(ctx, i)
	if err != nil {
		return err
	}
	return i.PrintResult(map[string]any{"feature_level": s.Cluster.FeatureLevel, "upgrade": u, "members": s.Members}, func(w io.Writer) {
		t := command.NewTable("NODE", "RELEASE", "SUPPORTS LEVEL", "STATE")
		for _, m := range s.Members {
			level := "-"
			if m.FeatureLevel > 0 {
				level = fmt.Sprint(m.FeatureLevel)
			}
			t.AddRow(m.Number, command.DashIfEmpty(m.Version), level, memberState(m))
		}
		t.Print(w)
		command.PrintLine(w, "\nThe cluster is at feature level %d.", s.Cluster.FeatureLevel)
		switch u.State {
		case upgradeNone:
			command.PrintLine(w, "There is nothing to finalize. Every release that supports this level can start.")
		case upgradeUnknown:
			command.PrintLine(w, "The release of node %s is not known, because it does not answer.", command.JoinNumbers(u.Waiting))
		case upgradeInProgress:
			command.PrintLine(w, "The previous release can still start on every node.\nNext: start node %s with the new release.", command.JoinNumbers(u.Waiting))
		case upgradeAwaitsFinalize:
			command.PrintLine(w, "The previous release can still start on every node.\nWhen you trust the new one, run `tumbler cluster upgrade finalize`.")
		}
	})
}

func finalizeUpgrade(ctx context.Context, i *command.Invocation) error {
	s, u, err := readUpgrade(ctx, i)
	switch {
	case err != nil:
		return err
	case u.State == upgradeUnknown:
		return fmt.Errorf("nothing was changed: the cluster is at feature level %d already, and no node that answers supports a higher one. Node %s does not answer, "+
			"so its release is unknown", s.Cluster.FeatureLevel, command.JoinNumbers(u.Waiting))
	case u.State != upgradeNone:
		if err := i.Confirm("Raise the feature level from %d to %d? The previous release can never start again.", s.Cluster.FeatureLevel, u.Level); err != nil {
			return err
		}
	}
	done, err := i.Admin.FinalizeUpgrade(ctx, u.Level)
	if err != nil {
		return err
	}
	return i.PrintChange(done, fmt.Sprintf("The upgrade is final. The cluster is at feature level %d.", u.Level),
		fmt.Sprintf("The cluster is already at feature level %d", u.Level))
}
