package node

import (
	"context"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/internal/retry"
	"tumbler/internal/service/findings"
	"tumbler/quiet"
)

// This file has the small loops that run beside a node's main work.

// sleepUntilChange waits until changed is closed, and at most for interval. It returns false if ctx
// ends before.
func sleepUntilChange(ctx context.Context, changed <-chan struct{}, interval time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-changed:
	case <-time.After(interval):
	}
	return true
}

// recountInterval is the usual time between two counts. After a slow count the pause is longer,
// so that counting takes a hundredth of a processor.
const recountInterval = 2 * time.Second

// recount calls count again and again, until ctx ends. It logs errors with the text failure.
func recount(ctx context.Context, log hclog.Logger, failure string, count func(context.Context) error) {
	log = quiet.New(log.Named("status"), quiet.Retries)
	for {
		began := time.Now()
		if err := count(ctx); err != nil && ctx.Err() == nil {
			log.Warn(failure, "error", err)
		}
		pause := min(max(recountInterval, 100*time.Since(began)), 10*time.Minute)
		if !retry.Sleep(ctx, pause) {
			return
		}
	}
}

// watchFindings keeps Node.findings up to date.
func (n *Node) watchFindings(ctx context.Context) {
	var finder findings.Finder
	var seen uint64
	recount(ctx, n.log, "cannot look for what the faults of earlier releases have left", func(ctx context.Context) error {
		if n.store.AppliedIndex() == seen || n.isStale() {
			return nil
		}
		view, err := n.store.View()
		if err != nil {
			return err
		}
		defer view.Close()
		found, err := finder.Find(ctx, view)
		if err == nil {
			seen = view.Index()
			n.findings.Store(&found)
		}
		return err
	})
}

func (n *Node) lastFindings() (warnings, advisories []string) {
	if found := n.findings.Load(); found != nil {
		return found.Warnings, found.Advisories
	}
	return nil, nil
}

// watchProcessors measures how long clients wait for a processor during a rotation.
func (n *Node) watchProcessors(ctx context.Context) {
	log := quiet.New(n.log, quiet.Retries)
	isRotating := func() bool {
		view, err := n.store.View()
		if err != nil {
			return false
		}
		defer view.Close()
		return view.Cluster().Epochs.Next != 0
	}
	for {
		_, changed := n.store.Watch()
		if err := n.clientLatency.ProbeProcessors(ctx, isRotating); err != nil {
			log.Warn("a rotation does not notice when it takes the processors from clients, will try again", "error", err)
		}
		select {
		case <-ctx.Done():
			return
		case <-changed:
		}
	}
}

// watchProgress lets package admin notice a rotation that stalls. It is no part of
// leaderLoop: every node shows the stall, and the leader's own work may be what hangs.
func (n *Node) watchProgress(ctx context.Context) {
	for retry.Sleep(ctx, time.Second) {
		leader, _ := n.cluster.Leader()
		err := n.administration.CheckProgress(ctx, leader == n.config.Number)
		if err != nil && ctx.Err() == nil {
			n.log.Debug("cannot check whether the rotation is stalled, will try again", "error", err)
		}
	}
}

// flushAfterRotations flushes the store after each cutover. Pebble doubles its memtables whenever
// one gets half full, and never makes them smaller. Rotations in a row would fill them with
// versions of the same few records, because they leave little time for clean-ups, which also flush.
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
			// The next rotation of a standing order waits for this count. setAsideKeys.run logs
			// errors.
			_ = n.setAside.prune(ctx)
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
