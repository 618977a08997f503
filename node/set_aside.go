package node

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"tumbler/api/client"
	"tumbler/cluster"
	"tumbler/cluster/storage"
	"tumbler/fsm"
	"tumbler/internal/operation/rescue"
	"tumbler/orchestrator"
)

// setAsideKeys watches the log entries that a new leader has replaced, and that this node keeps for
// their keys.
type setAsideKeys struct {
	log     hclog.Logger
	store   *fsm.Store
	cluster *cluster.Cluster

	lacking atomic.Int64 // keys and versions that the cluster lacks
	report  atomic.Pointer[client.SetAside]
}

// run keeps lacking and report up to date, and deletes the commands that nobody needs.
func (s *setAsideKeys) run(ctx context.Context) {
	recount(ctx, s.log, "cannot read the log entries that were set aside", s.prune)
}

func (s *setAsideKeys) prune(context.Context) error {
	view, err := s.store.View()
	if err != nil {
		return err
	}
	defer view.Close()
	lacking, err := rescue.PruneSetAside(s.cluster.Log().Dir, view)
	if before := s.lacking.Swap(int64(lacking)); int64(lacking) > before {
		s.log.Warn("a new leader has replaced log entries with keys that the cluster lacks, and this node keeps them: "+
			"see \"Keys were set aside\" in docs/operate/disasters.md", "keys", lacking)
	}
	return errors.Join(err, s.updateReport(view))
}

func (s *setAsideKeys) updateReport(view *fsm.View) error {
	var report client.SetAside
	needs, err := rescue.SetAsideNeeds(s.cluster.Log().Dir, view)
	if err == nil {
		report.Epoch = view.CurrentEpoch()
	}
	for pattern, keys := range needs {
		need := client.SetAsideNeed{Keys: keys}
		if !pattern.IsZero() {
			need.Pattern = pattern.String()
		}
		report.Needs = append(report.Needs, need)
	}
	slices.SortFunc(report.Needs, func(a, b client.SetAsideNeed) int { return strings.Compare(a.Pattern, b.Pattern) })
	s.report.Store(&report)
	return err
}

// compareSnapshot returns the cluster.Config.CompareSnapshot for a store.
func compareSnapshot(store *fsm.Store) func(string, uint64, []*raft.Log) ([]*raft.Log, error) {
	return func(checkpoint string, index uint64, commands []*raft.Log) ([]*raft.Log, error) {
		lacking, err := store.CompareSnapshot(checkpoint, index, commands, orchestrator.VersionsOf)
		if errors.Is(err, fsm.ErrOtherHistory) {
			err = fmt.Errorf("%w: %w", err, storage.ErrEntriesLost)
		}
		return lacking, err
	}
}
