package node

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"tumbler/api/client"
	"tumbler/cluster"
	"tumbler/fsm"
	"tumbler/quiet"
)

const (
	// followerTimeout is how long a node keeps its log for a member that answers, but is behind.
	followerTimeout = 30 * time.Second
	// maxCleanupRetry is the longest pause after a failed clean-up.
	maxCleanupRetry = time.Minute
	// recheckInterval is how long the loops of this file wait at most for a change of the state. A
	// snapshot resets fsm.Store.Cleaned, and Watch does not always report that.
	recheckInterval = 2 * time.Second
	// backupCountInterval is how often a node looks whether somebody has deleted earlier backups.
	backupCountInterval = 10 * time.Second
)

// cleanupState is what a node reports about its clean-up, besides fsm.Store.Cleaned.
type cleanupState struct {
	problem        atomic.Value // a string: why the last attempt failed
	earlierBackups atomic.Int64
	claimed        atomic.Uint64 // bytes, see claimSpaceToRewrite
}

// leadCleanup starts a clean-up when one is due, and ends it when all members have finished.
func (l *leaderLoop) leadCleanup(ctx context.Context, view *fsm.View) (err error) {
	now, c := l.clock.Now(), view.Cleanup()
	isLate := func(m cluster.Member) bool { // a node that is down may have installed a snapshot since its report
		return !m.Alive || l.lastSelfCheck(m.Number).Cleanup.Index < c.Index
	}
	switch {
	case now.IsZero():
	case l.store.CleanupDue(now):
		_, err = l.replica.Propose(ctx, &fsm.StartCleanup{At: fsm.TimeOf(now), Repeats: l.store.HasLateWrite(c)})
	case c.Finished < c.Index && l.store.Cleaned() >= c.Index && !slices.ContainsFunc(l.cluster.Members(), isLate):
		_, err = l.replica.Propose(ctx, &fsm.FinishCleanup{Index: c.Index, At: fsm.TimeOf(now)})
	}
	return err
}

// runCleanups does this node's part of each clean-up, until ctx ends.
func (n *Node) runCleanups(ctx context.Context) {
	go n.countEarlierBackups(ctx) // not in n.work: the node must stop even if that disk hangs
	log := quiet.New(n.log.Named("cleanup"), quiet.Retries)
	for pause := checkInterval; sleep(ctx, pause); {
		index, ok := n.waitForCleanup(ctx)
		if !ok {
			return
		}
		started := time.Now()
		if err := n.cleanUp(ctx, index); err == nil {
			pause = checkInterval
			n.cleanup.problem.Store("")
			log.Info("removed deleted and replaced keys from the files of this node",
				"took", time.Since(started).Round(time.Millisecond).String())
		} else if ctx.Err() == nil {
			if pause = min(2*pause, maxCleanupRetry); pause > time.Second { // a snapshot can disturb an attempt
				n.cleanup.problem.Store(err.Error())
			}
			log.Warn("cannot finish the clean-up, will try again", "error", err)
		}
	}
}

// waitForCleanup returns the index of a clean-up as soon as this node has one to do. It returns
// false if the node stops.
func (n *Node) waitForCleanup(ctx context.Context) (index uint64, ok bool) {
	for {
		_, changed := n.store.Watch()
		view, err := n.store.View()
		if err != nil {
			return 0, false
		}
		index = view.Cleanup().Index
		view.Close()
		if n.store.Cleaned() < index {
			return index, true
		}
		if !sleepUntilChange(ctx, changed, recheckInterval) {
			return 0, false
		}
	}
}

func (n *Node) cleanUp(ctx context.Context, index uint64) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	n.work.Go(func() {
		for sleep(ctx, checkInterval) {
			_, _ = n.backpressure(ctx) // slows the compactions down while clients wait
		}
	})
	if err := n.pruneSetAside(ctx); err != nil {
		return err
	}
	// With less than min_free_mib, the node would reject new keys.
	keep := n.config.Disk.minFreeBytes()
	release, err := n.claimSpaceToRewrite(keep)
	if err != nil {
		if err := n.cleanLog(ctx, index); err != nil { // frees the old snapshot and the log's tables
			return err
		}
		if release, err = n.claimSpaceToRewrite(keep); err != nil {
			return err
		}
	}
	defer release()
	return n.store.Clean(ctx, func(index uint64) error { return n.cleanLog(ctx, index) })
}

// claimSpaceToRewrite returns an error unless keep bytes stay free while the store is written
// again. A backup and a clean-up both follow a rotation, so the space counts as used until release.
func (n *Node) claimSpaceToRewrite(keep uint64) (release func(), err error) {
	size, sizeErr := n.store.CleanupBytes()
	free, freeErr := diskFree(n.config.DataDir)
	if err := errors.Join(sizeErr, freeErr); err != nil {
		return nil, err
	}
	release = func() { n.cleanup.claimed.Add(-size) }
	if needed := n.cleanup.claimed.Add(size) + keep; free < needed {
		release()
		return nil, fmt.Errorf("the disk of data_dir has %d MiB free, and needs %d MiB: free some space",
			free>>20, needed>>20+1)
	}
	return release, nil
}

// cleanLog replaces the snapshot, and erases the entries before index. It first lets the members
// that answer get these entries. A follower waits too, because it may become the leader.
func (n *Node) cleanLog(ctx context.Context, index uint64) error {
	isBehind := func(r peerReport) bool { return r.Applied < index }
	waiting, cancel := context.WithTimeout(ctx, followerTimeout)
	defer cancel()
	for slices.ContainsFunc(n.peers.allReports(), isBehind) {
		if !sleep(waiting, checkInterval) {
			break
		}
	}
	if err := n.cluster.EraseBefore(ctx, index); !errors.Is(err, cluster.ErrNoNewEntry) {
		return err
	}
	if _, err := n.replica.Propose(ctx, &fsm.DismissNotifications{}); err != nil { // changes nothing
		return err
	}
	return n.cluster.EraseBefore(ctx, index)
}

// countEarlierBackups keeps the number of backups under earlier master keys up to date.
func (n *Node) countEarlierBackups(ctx context.Context) {
	var countedEpoch uint64
	var countedAt time.Time
	for n.backups != nil {
		_, changed := n.store.Watch()
		view, err := n.store.View()
		if err != nil {
			return
		}
		c, retires := view.Cluster(), view.Retirement().Cutover.Index != 0
		view.Close()
		if retires && (c.Epochs.Current != countedEpoch || time.Since(countedAt) > backupCountInterval) {
			countedEpoch, countedAt = c.Epochs.Current, time.Now()
			count := n.backups.CountEarlier(c.Instance.String(), n.config.Number, countedEpoch)
			n.cleanup.earlierBackups.Store(int64(count))
		}
		if !sleepUntilChange(ctx, changed, recheckInterval) {
			return
		}
	}
}

func (n *Node) cleanupReport() client.NodeCleanup {
	problem, _ := n.cleanup.problem.Load().(string)
	return client.NodeCleanup{
		Index: n.store.Cleaned(), Error: problem, EarlierBackups: int(n.cleanup.earlierBackups.Load()),
	}
}
