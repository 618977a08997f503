package node

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/cluster"
	"tumbler/fsm"
	"tumbler/internal/format/salvage"
	"tumbler/internal/retry"
)

const (
	storeCheckDelay    = 5 * time.Second // from the start to the first check of the store
	storeCheckInterval = time.Hour       // from the end of a check to the next one
	storeCheckRate     = 16 << 20        // bytes per second
)

// storeCheck looks for damage in the files of the store.
type storeCheck struct {
	number  uint32
	log     hclog.Logger
	store   *fsm.Store
	cluster *cluster.Cluster
	peers   *peerMonitor
	fail    func(error)

	damage atomic.Pointer[string] // what run has found
}

// run regularly reads all tables of the store, so that the node finds damage while other
// copies exist. Then it stops the node, but not while the cluster needs it: the checksums keep
// damaged data from callers, so the intact keys can still be used.
func (s *storeCheck) run(ctx context.Context) {
	var err error
	for pause := storeCheckDelay; !errors.Is(err, salvage.ErrDamaged); pause = storeCheckInterval {
		if err != nil && ctx.Err() == nil {
			s.log.Warn("cannot check the files of the store, will try again", "error", err)
		}
		if !retry.Sleep(ctx, pause) {
			return
		}
		err = s.checkTables(ctx)
	}
	s.damage.Store(new(firstLine(err)))
	s.log.Error("the store is damaged, so the node stops as soon as the other nodes can serve without it. "+
		"If they are lost, run `tumbler cluster backup save --rescue` now", "error", err)
	// Another node may have found damage at the same time, so wait for its next report.
	for pause := 3 * peerInterval; retry.Sleep(ctx, pause); pause = recountInterval {
		if s.othersCanServe() {
			s.fail(err)
			return
		}
	}
}

func (s *storeCheck) checkTables(ctx context.Context) error {
	paths, err := s.store.TableFiles()
	for _, path := range paths {
		size, err := salvage.CheckTable(path)
		if err != nil && retry.Sleep(ctx, time.Second) { // a disk can fail to read once
			size, err = salvage.CheckTable(path)
		}
		if err != nil {
			if now, _ := s.store.TableFiles(); slices.Contains(now, path) { // otherwise a compaction has replaced it
				return err
			}
		}
		if !retry.Sleep(ctx, time.Duration(size)*time.Second/storeCheckRate) {
			return ctx.Err()
		}
	}
	return err
}

// othersCanServe reports whether the other members that are ready, and could start again, are a
// majority with an operational crypto unit.
func (s *storeCheck) othersCanServe() bool {
	view, err := s.store.View()
	if err != nil {
		return false
	}
	defer view.Close()
	reports, voters := voterReports(s.cluster.Members(), s.peers.allReports())
	sound, servesKeys := 0, false
	for _, r := range reports {
		if r.Number != s.number && r.NotReady == "" && r.SelfCheck.StartProblem == "" {
			unit, _ := view.Unit(r.Number)
			sound++
			servesKeys = servesKeys || unit.IsEnrolled() && unit.Role == fsm.RoleOperational && unit.FencedBy == fsm.Digest{}
		}
	}
	return sound > voters/2 && servesKeys
}

// startProblem returns why the node could not start again, or "".
func (n *Node) startProblem() string {
	if damage := n.storeCheck.damage.Load(); damage != nil {
		return *damage
	}
	return n.startCheck.problem()
}

// damagedStoreError adds what to do to salvage.ErrDamaged.
func (c Config) damagedStoreError(err error) error {
	return fmt.Errorf("%w. Check the disk, move raft/ and state/ out of %s, keep unit/, start the node, remove it from the cluster, "+
		"and let it join again with a new token. But %w", err, c.DataDir, errMayBeLastCopy)
}
