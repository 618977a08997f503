//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"

	"tumbler/api/client"
	"tumbler/cluster/storage"
)

// awaitStandingRotation waits until the cluster has rotated the master key by itself. It signs a
// standing order if none is in force. That stays in force during the rotator's own rotations.
func (r *rotator) awaitStandingRotation(ctx context.Context) error {
	before := r.standing.Load()
	return retry(ctx, "no rotation came by itself", func(ctx context.Context) error {
		cluster, err := r.readCluster(ctx)
		switch s := cluster.StandingOrder; {
		case err != nil:
			return err
		case s == nil || !s.InForce:
			_, err := r.cluster.Run(ctx, "tke", "standing-order", "create",
				"--every", "5s", "--for-tests", "--until", "30d", "--keep", "2", "--yes")
			return errors.Join(err, errors.New("no standing order was in force"))
		case strings.Contains(s.Problem, "Keys were set aside"):
			return errors.Join(errors.New(s.Problem), r.deleteSetAside())
		case r.standing.Load() == before || cluster.Open != nil:
			return fmt.Errorf("the standing order is %+v", *s)
		}
		return nil
	})
}

// deleteSetAside does what an operator does about keys that were set aside when a leader failed. No
// client has got them.
func (r *rotator) deleteSetAside() (err error) {
	for _, n := range r.cluster.nodes {
		files, _ := filepath.Glob(n.Path("data/raft/" + storage.SetAsideDir + "/*.command"))
		for _, file := range files {
			err = errors.Join(err, os.RemoveAll(file))
		}
	}
	return err
}

// readCluster returns the newest state of the orders, and counts the standing order's rotations.
// The caller has locked inProgress.
func (r *rotator) readCluster(ctx context.Context) (client.OrderContext, error) {
	cluster, err := r.cluster.admin.OrderContext(ctx)
	if s := cluster.StandingOrder; err == nil && s != nil {
		r.standing.Add(s.Rotations - r.counted[s.Number])
		r.counted[s.Number] = s.Rotations
	}
	return cluster, err
}

// endStandingOrder ends the standing order, and waits until no order is open. The caller has locked
// inProgress.
func (r *rotator) endStandingOrder(ctx context.Context) error {
	return retry(ctx, "the standing order did not end", func(ctx context.Context) error {
		if _, err := r.cluster.Run(ctx, "tke", "standing-order", "end", "--yes"); err != nil {
			return err
		}
		cluster, err := r.readCluster(ctx)
		if err == nil && cluster.Open != nil {
			return fmt.Errorf("order %d is %s", cluster.Open.Number, cluster.Open.State)
		}
		return err
	})
}

// restrictions knows when a rotation with the policy restricted may be open. At other times no node
// may refuse a call because of a rotation.
type restrictions struct {
	changes atomic.Int64 // odd while one may be open
}

// watch returns a function that reports whether one may have been open since the call of watch.
func (r *restrictions) watch() (restricted func() bool) {
	before := r.changes.Load()
	return func() bool { return before%2 == 1 || r.changes.Load() != before }
}
