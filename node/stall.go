package node

import (
	"context"
	"time"
)

// watchProgress lets package admin notice a rotation that stands still. It is no part of
// leaderLoop: every node shows the stall, and the leader's own work may be what hangs.
func (n *Node) watchProgress(ctx context.Context) {
	for sleep(ctx, time.Second) {
		leader, _ := n.cluster.Leader()
		err := n.administration.CheckProgress(ctx, leader == n.config.Number)
		if err != nil && ctx.Err() == nil {
			n.log.Debug("cannot check whether the rotation stands still, will try again", "error", err)
		}
	}
}
