package node

import (
	"context"
	"errors"
	"time"

	"tumbler/fsm"
	"tumbler/quiet"
)

// ownKeysTakeover is how long the replacement of Tumbler's own keys may stand still before nodes
// other than the leader take part. The leader's crypto unit may have no master key.
const ownKeysTakeover = time.Minute

// replaceOwnKeys replaces Tumbler's own keys after each rotation, and removes their old versions.
func (n *Node) replaceOwnKeys(ctx context.Context) {
	log := quiet.New(n.log.Named("retirement"), quiet.Retries)
	var last fsm.Retirement
	var since, tried time.Time
	for {
		_, changed := n.store.Watch()
		view, err := n.store.View()
		if err != nil {
			return // the node stops
		}
		if r := view.Retirement(); r != last || view.ServiceState().Rotation != fsm.StateNone {
			last, since, tried = r, time.Now(), time.Time{}
		}
		view.Close()
		pause := time.Minute // old versions of the token key expire by the clock
		if last.Replacing() {
			pause = time.Second
		}
		leader, _ := n.cluster.Leader()
		isOwnTurn := leader == n.config.Number || last.Replacing() && time.Since(since) > ownKeysTakeover
		if isOwnTurn && time.Since(tried) >= pause {
			err := n.kms.ReplaceOwnKeys(ctx, n.ep11.RehashPINs, n.orchestrator.ReplaceKEKs)
			if tried = time.Now(); err != nil && ctx.Err() == nil && !errors.Is(err, fsm.ErrSweepLater) {
				log.Warn("cannot replace Tumbler's own keys after the rotation, will try again", "error", err)
			}
		}
		select {
		case <-ctx.Done():
			return
		case <-changed:
		case <-time.After(pause):
		}
	}
}
