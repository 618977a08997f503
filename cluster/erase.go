package cluster

import (
	"context"
	"errors"
)

// ErrNoNewEntry means that Raft takes no snapshot, since it has applied no entry after its start.
var ErrNoNewEntry = errors.New("a new snapshot needs a new entry of the log")

// EraseBefore replaces this node's snapshots with a new one, and erases the entries before an
// applied index from its disk. A member that lacks the entry at that index then needs the snapshot.
// After ErrNoNewEntry, propose any command and call EraseBefore again.
func (c *Cluster) EraseBefore(ctx context.Context, index uint64) error {
	c.snapshotMu.Lock() // a snapshot that is being taken may have older files
	old := c.snapshots.Newest().ID
	c.snapshotMu.Unlock()
	if err := c.Snapshot(ctx); err != nil {
		return err
	}
	if c.snapshots.Newest().ID == old {
		return ErrNoNewEntry
	}
	if err := c.log.EraseBefore(ctx, index); err != nil {
		return err
	}
	return c.snapshots.WaitReaped(ctx)
}
