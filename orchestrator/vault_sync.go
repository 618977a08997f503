package orchestrator

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"tumbler/fsm"
)

// progressInterval is how often a sync of all keys stores how far it is.
const progressInterval = time.Second

// SyncProgress says how far a sync of all keys of a vault is. The keys have their turns in the order of their ids, so another node can go on from here.
type SyncProgress struct {
	Asked fsm.Time `cbor:"1,keyasint,omitempty"` // Vault.SyncAsked when this sync began. If that has changed, another sync follows
	After fsm.ID   `cbor:"2,keyasint,omitzero"`  // all keys up to this one have had their turns
	Keys  int      `cbor:"3,keyasint,omitempty"` // how many keys have had their turns
}

// syncVault asks for a sync of every key in a vault. Service.Run does it, since there may be too many keys for one call.
func syncVault(c *call, r Request) (*plan, error) {
	r.ETag = "*"
	vault, p, err := planFor[Vault](c, r)
	if err != nil {
		return nil, err
	}
	vault.SyncAsked, p.put = c.now(), []record{vault}
	return p, nil
}

// vaultSync is a running sync of all keys of a vault.
type vaultSync struct {
	*distributor
	vault fsm.ID
	ids   []fsm.ID // of all its keys, in ascending order

	mu       sync.Mutex
	progress SyncProgress
	isDone   []bool // for each of ids
	next     int    // index of the first key that is not done
	failure  error  // the first turn that failed has returned it
}

// workOnVault gives each key of a vault a turn with all its keystores. Nothing is written for a key that is in sync, so the sync costs the cluster little.
func (d *distributor) workOnVault(ctx context.Context, id fsm.ID) error {
	s, err := d.resumeSync(ctx, id)
	if err != nil || s == nil {
		return err
	}
	var running errgroup.Group
	running.SetLimit(concurrentRecords)
	began := time.Now()
	for i, stored := s.next, began; i < len(s.ids); i++ {
		if time.Since(stored) > progressInterval {
			if err, stored = s.storeProgress(ctx), time.Now(); err != nil {
				break
			}
		}
		// This loop waits for one place at a time. So a key that somebody changes meanwhile gets one of the next places.
		var endTurn func()
		if endTurn, err = d.waitForTurn(ctx); err != nil {
			break
		}
		running.Go(func() error {
			s.note(i, d.takeTurn(ctx, &turn{distributor: d, syncBegan: began, end: endTurn}, s.ids[i]))
			return nil
		})
	}
	_ = running.Wait() // s.failure has the error
	return cmp.Or(err, s.storeProgress(ctx))
}

// resumeSync returns the sync that is to be done in a vault, or nil.
func (d *distributor) resumeSync(ctx context.Context, id fsm.ID) (s *vaultSync, err error) {
	err = d.own(ctx, true, func(c *call) error {
		vault, err := load[Vault](c, id)
		if err != nil || vault.SyncAsked == 0 {
			return err
		}
		ids, err := c.View().VaultRecordUsers(id, fsm.KindManagedKey)
		s = &vaultSync{distributor: d, vault: id, ids: ids, isDone: make([]bool, len(ids)), progress: vault.Sync}
		for s.next < len(ids) && bytes.Compare(ids[s.next][:], vault.Sync.After[:]) <= 0 {
			s.next++
		}
		s.progress.Asked, s.progress.Keys = cmp.Or(vault.Sync.Asked, vault.SyncAsked), s.next
		return err
	})
	return s, err
}

// note notes the result of the turn of s.ids[i]. A keystore that fails is no error here: the key's record says so, and the key is tried again.
func (s *vaultSync) note(i int, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err != nil && !errors.Is(err, ErrNotFound) {
		s.failure = cmp.Or(s.failure, err)
		return
	}
	s.isDone[i] = true
	s.progress.Keys++
	for ; s.next < len(s.ids) && s.isDone[s.next]; s.next++ {
		s.progress.After = s.ids[s.next]
	}
}

// storeProgress writes the progress to the vault, or that the sync has ended. It also returns the error of a turn.
func (s *vaultSync) storeProgress(ctx context.Context) error {
	s.mu.Lock()
	progress, hasEnded, failure := s.progress, s.next == len(s.ids), s.failure
	s.mu.Unlock()
	return cmp.Or(failure, s.own(ctx, false, func(c *call) error {
		vault, err := load[Vault](c, s.vault)
		if err != nil {
			return err
		}
		if vault.Sync = progress; hasEnded {
			vault.Sync, vault.Synced = SyncProgress{}, progress.Asked
			if vault.SyncAsked == progress.Asked {
				vault.SyncAsked = 0
			}
		}
		return c.commit(changes{put: []record{vault}})
	}))
}

// hasNews reports whether the turn of a sync has learned anything but that the key is still in sync. before has the copies as they are stored.
func (t *turn) hasNews(before []Copy) bool {
	return t.hasArrived || !slices.EqualFunc(before, t.key.Copies, func(a, b Copy) bool {
		isSettled := a.InSync && !a.Pending && a.Next > t.now && a.Checked != 0 && a.Store.Closing == ""
		return isSettled && b.InSync && !b.Pending && a.Status == b.Status && a.Version == b.Version && a.ID == b.ID && bytes.Equal(a.Memo, b.Memo)
	})
}
