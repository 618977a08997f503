package node

import (
	"context"
	"time"
)

const (
	countInterval    = 30 * time.Second // a crash loses the counts of at most this time
	lastCountTimeout = time.Second      // a node that stops may have no leader any more
)

// countEncryptions regularly tells the cluster how many messages this node has encrypted.
func (n *Node) countEncryptions(ctx context.Context) {
	ticker := time.NewTicker(countInterval)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
			n.saveEncryptionCounts(ctx, countInterval)
		}
	}
}

func (n *Node) saveEncryptionCounts(ctx context.Context, timeout time.Duration) {
	limited, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	if err := n.kms.SaveEncryptionCounts(limited); err != nil && ctx.Err() == nil {
		n.log.Warn("cannot save how many messages each key has encrypted", "error", err)
	}
}
