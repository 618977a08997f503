package node

import (
	"context"
	"time"

	"tumbler/quiet"
)

// stuckKeysInterval is the shortest pause between two counts of the managed keys that stay out of
// sync. After a slow count the pause is longer, so that counting takes a hundredth of a processor.
const stuckKeysInterval = 2 * time.Second

// countStuckKeys keeps Node.stuckKeys up to date on a node that serves keys.
func (n *Node) countStuckKeys(ctx context.Context) {
	log := quiet.New(n.log.Named("orchestrator"), quiet.Retries)
	for {
		began := time.Now()
		if n.noKeysReason() == "" {
			count, err := n.orchestrator.CountStuckKeys(ctx)
			if err == nil {
				n.stuckKeys.Store(int64(count))
			} else if ctx.Err() == nil {
				log.Warn("cannot count the managed keys that are out of sync", "error", err)
			}
		} else {
			n.stuckKeys.Store(0) // other nodes know better
		}
		select {
		case <-ctx.Done():
			return
		case <-time.After(min(max(stuckKeysInterval, 100*time.Since(began)), 10*time.Minute)):
		}
	}
}
