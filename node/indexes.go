package node

import (
	"context"
	"time"

	"tumbler/fsm"
	"tumbler/internal/retry"
)

// recordsInIndexStep keeps one fsm.BuildIndexes short, since other changes wait for it.
const recordsInIndexStep = 256

// buildIndexes builds the missing indexes while this node is the leader. The state has the
// progress, so the next leader, or a restored cluster, goes on from there.
func (n *Node) buildIndexes(ctx context.Context) {
	for pause := checkInterval; retry.Sleep(ctx, pause); {
		if pause = checkInterval; !n.replica.holds(isIndexStepDue) || !n.replica.isLeader() || n.peers.anyDiskLow() {
			continue
		}
		began := time.Now()
		if _, err := n.replica.Propose(ctx, &fsm.BuildIndexes{Limit: recordsInIndexStep}); err != nil {
			n.log.Debug("cannot build the indexes, will try again", "error", err)
			continue
		}
		pause = time.Since(began) // clients get half of the time, and the busier they are, the slower the build
		if n.replica.holds(buildsIntoIncrements) {
			pause = max(pause, checkInterval)
		}
	}
}

// buildsIntoIncrements reports whether increments must save the entries of the next step. At full
// speed those would exceed their limits within seconds.
func buildsIntoIncrements(v *fsm.View) bool {
	missing, _ := v.MissingIndexes()
	return len(missing) > 0 && missing[0] != "keys"
}

// isIndexStepDue reports whether an index is missing, and no rewrap needs the processors.
func isIndexStepDue(v *fsm.View) bool {
	missing, _ := v.MissingIndexes()
	state := v.ServiceState().Rotation
	return len(missing) > 0 && state != fsm.StateRewrapping && state != fsm.StateVerifying
}

// collectIndexes sends the progress of buildIndexes.
func collectIndexes(send sendMetric, view *fsm.View) {
	missing, records := view.MissingIndexes()
	send(gauge, "indexes_missing", "Indexes that the cluster has yet to build after an upgrade.", float64(len(missing)))
	send(gauge, "index_build_records", "Records that the index which is being built has so far; 0 if none is missing.", float64(records))
}
