package node

import (
	"context"
	"errors"
	"slices"
	"time"

	"tumbler/api/client"
	"tumbler/fsm"
	"tumbler/quiet"
)

// ownKeysTakeover is how long the replacement of Tumbler's own keys may stall before nodes
// other than the leader take part. The leader's crypto unit may have no master key.
const ownKeysTakeover = time.Minute

// compareTimeout returns how long checkOwnState waits for a node that hangs. Each node reads its
// whole store, so it gets another minute for each million blobs.
func compareTimeout(blobs uint64) time.Duration {
	return time.Duration(5+blobs/1_000_000) * time.Minute
}

// replaceOwnKeys replaces Tumbler's own keys after each rotation, and removes their old versions.
func (n *Node) replaceOwnKeys(ctx context.Context) {
	log := quiet.New(n.log.Named("retirement"), quiet.Retries)
	var last fsm.Retirement
	var state fsm.RotationState
	var since, tried time.Time
	for {
		_, changed := n.store.Watch()
		view, err := n.store.View()
		if err != nil {
			return // the node stops
		}
		if r, s := view.Retirement(), view.ServiceState().Rotation; r != last || s != state {
			last, state, since, tried = r, s, time.Now(), time.Time{}
		}
		needsTags, blobs := view.NeedsNewTags(), view.Cluster().NextBlob
		view.Close()
		pause := time.Minute // old versions of the token key expire by the clock
		if last.Replacing() && state == fsm.StateNone {
			pause = time.Second
		}
		leader, _ := n.cluster.Leader()
		isOwnTurn := leader == n.config.Number || last.Replacing() && time.Since(since) > ownKeysTakeover
		if isOwnTurn && state != fsm.StateActivating && time.Since(tried) >= pause {
			if needsTags {
				err = n.checkOwnState(ctx, compareTimeout(blobs))
			}
			if err == nil {
				err = n.kms.ReplaceOwnKeys(ctx, n.ep11.tokens.RehashPINs, n.orchestrator.vaults.ReplaceKEKs)
			}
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

// checkOwnState returns an error unless this node has the state of the majority, and stops the
// nodes that do not. A record that an intruder has written to one disk must not get a new tag.
func (n *Node) checkOwnState(ctx context.Context, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	report, err := adminBackend{n}.Digest(ctx)
	own := slices.IndexFunc(report.Nodes, func(d client.NodeDigest) bool { return d.Number == n.config.Number })
	switch {
	case err != nil:
		return err
	case own < 0 || report.Nodes[own].Digest == "" || report.Majority == "":
		return errors.New("the comparison of the nodes' states has no majority: see `tumbler cluster digest`")
	case report.Nodes[own].Digest != report.Majority:
		return fsm.ErrRecordsDiffer
	}
	return nil
}
