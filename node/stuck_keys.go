package node

import (
	"context"
	"time"

	"tumbler/quiet"
)

// recountInterval is the shortest pause between two counts. After a slow count the pause is longer,
// so that counting takes a hundredth of a processor.
const recountInterval = 2 * time.Second

// recount calls count again and again, until ctx ends. It logs errors with the text failure.
func (n *Node) recount(ctx context.Context, failure string, count func(context.Context) error) {
	log := quiet.New(n.log.Named("status"), quiet.Retries)
	for {
		began := time.Now()
		if err := count(ctx); err != nil && ctx.Err() == nil {
			log.Warn(failure, "error", err)
		}
		if !sleep(ctx, min(max(recountInterval, 100*time.Since(began)), 10*time.Minute)) {
			return
		}
	}
}

// countStuckKeys keeps Node.stuckKeys up to date on a node that serves keys.
func (n *Node) countStuckKeys(ctx context.Context) {
	n.recount(ctx, "cannot count the managed keys that are out of sync", func(ctx context.Context) error {
		if n.noKeysReason() != "" {
			n.stuckKeys.Store(0) // other nodes know better
			return nil
		}
		count, err := n.orchestrator.CountStuckKeys(ctx)
		if err == nil {
			n.stuckKeys.Store(int64(count))
		}
		return err
	})
}
