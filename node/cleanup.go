package node

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/api/client"
	"tumbler/backup/schedule"
	"tumbler/cluster"
	"tumbler/fsm"
	"tumbler/internal/retry"
	"tumbler/quiet"
	"tumbler/rewrap"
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

// cleaner removes deleted and replaced keys from the files of this node.
type cleaner struct {
	config       *Config
	log          hclog.Logger
	store        *fsm.Store
	cluster      *cluster.Cluster
	replica      *replica
	peers        *peerMonitor
	space        *rewriteSpace
	work         *sync.WaitGroup
	setAside     *setAsideKeys
	backups      *schedule.Schedule // nil: the node has no schedule
	backpressure func(context.Context) (rewrap.Backpressure, error)

	problem        atomic.Value // a string: why the last attempt failed
	earlierBackups atomic.Int64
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

// run does this node's part of each clean-up, until ctx ends.
func (c *cleaner) run(ctx context.Context) {
	go c.countEarlierBackups(ctx) // not in c.work: the node must stop even if that disk hangs
	log := quiet.New(c.log.Named("cleanup"), quiet.Retries)
	backoff := retry.Backoff{First: checkInterval, Longest: maxCleanupRetry}
	for attempt := 1; retry.Sleep(ctx, backoff.Pause(attempt)); {
		index, ok := c.waitForCleanup(ctx)
		if !ok {
			return
		}
		started := time.Now()
		if err := c.cleanUp(ctx, index); err == nil {
			attempt = 1
			c.problem.Store("")
			log.Info("removed deleted and replaced keys from the files of this node",
				"took", time.Since(started).Round(time.Millisecond).String())
		} else if ctx.Err() == nil {
			if attempt++; backoff.Pause(attempt) > time.Second { // a snapshot can disturb an attempt
				c.problem.Store(err.Error())
			}
			log.Warn("cannot finish the clean-up, will try again", "error", err)
		}
	}
}

// waitForCleanup returns the index of a clean-up as soon as this node has one to do. It returns
// false if the node stops.
func (c *cleaner) waitForCleanup(ctx context.Context) (index uint64, ok bool) {
	for {
		_, changed := c.store.Watch()
		view, err := c.store.View()
		if err != nil {
			return 0, false
		}
		index = view.Cleanup().Index
		view.Close()
		if c.store.Cleaned() < index {
			return index, true
		}
		if !sleepUntilChange(ctx, changed, recheckInterval) {
			return 0, false
		}
	}
}

func (c *cleaner) cleanUp(ctx context.Context, index uint64) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	c.work.Go(func() {
		for retry.Sleep(ctx, checkInterval) {
			_, _ = c.backpressure(ctx) // slows the compactions down while clients wait
		}
	})
	if err := c.setAside.prune(ctx); err != nil {
		return err
	}
	// With less than min_free_mib, the node would reject new keys.
	keep := c.config.Disk.minFreeBytes()
	release, err := c.space.claim(keep)
	if err != nil {
		if err := c.cleanLog(ctx, index); err != nil { // frees the old snapshot and the log's tables
			return err
		}
		if release, err = c.space.claim(keep); err != nil {
			return err
		}
	}
	defer release()
	return c.store.Clean(ctx, func(index uint64) error { return c.cleanLog(ctx, index) })
}

// cleanLog replaces the snapshot, and erases the entries before index. It first lets the members
// that answer get these entries. A follower waits too, because it may become the leader.
func (c *cleaner) cleanLog(ctx context.Context, index uint64) error {
	isBehind := func(r peerReport) bool { return r.Applied < index }
	waiting, cancel := context.WithTimeout(ctx, followerTimeout)
	defer cancel()
	for slices.ContainsFunc(c.peers.allReports(), isBehind) {
		if !retry.Sleep(waiting, checkInterval) {
			break
		}
	}
	if err := c.cluster.EraseBefore(ctx, index); !errors.Is(err, cluster.ErrNoNewEntry) {
		return err
	}
	if _, err := c.replica.Propose(ctx, &fsm.DismissNotifications{}); err != nil { // changes nothing
		return err
	}
	return c.cluster.EraseBefore(ctx, index)
}

// countEarlierBackups keeps the number of backups under earlier master keys up to date.
func (c *cleaner) countEarlierBackups(ctx context.Context) {
	var countedEpoch uint64
	var countedAt time.Time
	for c.backups != nil {
		_, changed := c.store.Watch()
		view, err := c.store.View()
		if err != nil {
			return
		}
		state, retires := view.Cluster(), view.Retirement().Cutover.Index != 0
		view.Close()
		if retires && (state.Epochs.Current != countedEpoch || time.Since(countedAt) > backupCountInterval) {
			countedEpoch, countedAt = state.Epochs.Current, time.Now()
			count := c.backups.CountEarlier(state.Instance.String(), c.config.Number, countedEpoch)
			c.earlierBackups.Store(int64(count))
		}
		if !sleepUntilChange(ctx, changed, recheckInterval) {
			return
		}
	}
}

func (c *cleaner) report() client.NodeCleanup {
	problem, _ := c.problem.Load().(string)
	return client.NodeCleanup{
		Index: c.store.Cleaned(), Error: problem, EarlierBackups: int(c.earlierBackups.Load()),
	}
}

// rewriteSpace shares the free disk space among the jobs that write the store again.
type rewriteSpace struct {
	store   *fsm.Store
	dataDir string
	claimed atomic.Uint64 // bytes
}

// claim returns an error unless keep bytes stay free while the store is written
// again. A backup and a clean-up both follow a rotation, so the space counts as used until release.
func (s *rewriteSpace) claim(keep uint64) (release func(), err error) {
	size, sizeErr := s.store.CleanupBytes()
	free, freeErr := diskFree(s.dataDir)
	if err := errors.Join(sizeErr, freeErr); err != nil {
		return nil, err
	}
	release = func() { s.claimed.Add(-size) }
	if needed := s.claimed.Add(size) + keep; free < needed {
		release()
		return nil, fmt.Errorf("the disk of data_dir has %d MiB free, and needs %d MiB: free some space",
			free>>20, needed>>20+1)
	}
	return release, nil
}
