package node

import "context"

// flushAfterRotations flushes the store after each cutover. Pebble doubles its memtables whenever one
// gets half full, and never makes them smaller. Rotations in a row would fill them with versions of
// the same few records, because they leave little time for clean-ups, which also flush.
func (n *Node) flushAfterRotations(ctx context.Context) {
	for flushed := uint64(0); ; {
		_, changed := n.store.Watch()
		view, err := n.store.View()
		if err != nil {
			return
		}
		epoch := view.CurrentEpoch()
		view.Close()
		if flushed != 0 && epoch != flushed {
			_ = n.store.Flush() // the store itself reports a disk that fails
		}
		flushed = epoch
		select {
		case <-ctx.Done():
			return
		case <-changed:
		}
	}
}
