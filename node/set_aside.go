package node

import (
	"context"
	"errors"
	"fmt"

	"github.com/hashicorp/raft"

	"tumbler/cluster/storage"
	"tumbler/fsm"
	"tumbler/internal/rescue"
	"tumbler/orchestrator"
)

// watchSetAside keeps Node.keysSetAside up to date, and deletes the commands that nobody needs.
func (n *Node) watchSetAside(ctx context.Context) {
	n.recount(ctx, "cannot read the log entries that were set aside", n.pruneSetAside)
}

func (n *Node) pruneSetAside(context.Context) error {
	view, err := n.store.View()
	if err != nil {
		return err
	}
	defer view.Close()
	lacking, err := rescue.PruneSetAside(n.cluster.Log().Dir, view)
	if before := n.keysSetAside.Swap(int64(lacking)); int64(lacking) > before {
		n.log.Warn("a new leader has replaced log entries with keys that the cluster lacks, and this node keeps them: "+
			"see \"Keys were set aside\" in docs/operate/disasters.md", "keys", lacking)
	}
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
