package orchestrator

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"tumbler/fsm"
	"tumbler/kms"
)

// progressInterval is how often a sync of all keys stores how far it is.
const progressInterval = time.Second

// SyncProgress says how far a sync of all keys of a vault is. The keys have their turns in the
// order of their ids, so another node can go on from here.
type SyncProgress struct {
	Request    fsm.Time `cbor:"1,keyasint,omitempty"` // Vault.SyncAsked when this sync began. If that has changed, another sync follows
	After      fsm.ID   `cbor:"2,keyasint,omitzero"`  // all keys up to this one have had their turns
	Keys       int      `cbor:"3,keyasint,omitempty"` // how many keys have had their turns
	HasSkipped bool     `cbor:"4,keyasint,omitempty"` // a key was left out, since a record is not authentic
}

// syncVault asks for a sync of every key in a vault. Service.Run does it, since there may be too
// many keys for one call.
func syncVault(c *call, r Request) (*plan, error) {
	r.ETag = "*"
	vault, p, err := planFor[Vault](c, r)
	if err != nil {
		return nil, err
	}
	vault.SyncAsked, p.put = c.now(), []entity{vault}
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
}

// workOnVault gives each key of a vault a turn with all its keystores. Nothing is written for a key
// that is in sync, so the sync costs the cluster little.
func (d *distributor) workOnVault(ctx context.Context, id fsm.ID) error {
	s, err := d.resumeSync(ctx, id)
	if err != nil || s == nil {
		return err
	}
	ended := make(chan error, 1)
	go func() { ended <- s.giveTurns(ctx) }()
	ticker := time.NewTicker(progressInterval)
	defer ticker.Stop()
	for {
		select {
		case err := <-ended:
			return errors.Join(err, s.storeProgress(ctx, err == nil))
		case <-ticker.C:
			_ = s.storeProgress(ctx, false) // without it, only more keys are repeated after a crash
		}
	}
}

// giveTurns gives the remaining keys their turns, until one returns an error. A keystore that fails
// is no error here: the key's record says so, and the key is tried again later.
func (s *vaultSync) giveTurns(ctx context.Context) error {
	running, untilError := errgroup.WithContext(ctx) // the turns get ctx, since a change of a keystore must not be given up
	running.SetLimit(concurrentRecords)
	began := time.Now()
	for i := s.next; i < len(s.ids); i++ {
		// Only one key of the sync waits here at a time. So a key that somebody changes meanwhile
		// does not wait behind all others.
		end, err := s.waitForTurn(untilError)
		if err != nil {
			return cmp.Or(running.Wait(), err)
		}
		running.Go(func() error {
			return s.noteResult(i, s.takeTurn(ctx, &turn{distributor: s.distributor, syncBegan: began, end: end}, s.ids[i]))
		})
	}
	return running.Wait()
}

// resumeSync returns the sync that is to be done in a vault, or nil.
func (d *distributor) resumeSync(ctx context.Context, id fsm.ID) (s *vaultSync, err error) {
	err = d.own(ctx, true, func(c *call) error {
		vault, err := load[Vault](c, id)
		if err != nil || vault.SyncAsked == 0 {
			return err
		}
		ids, err := c.View().VaultRecordUsers(id, fsm.KindManagedKey)
		s = &vaultSync{distributor: d, vault: id, ids: ids, isDone: make([]bool, len(ids)), progress: vault.SyncProgress}
		for s.next < len(ids) && bytes.Compare(ids[s.next][:], vault.SyncProgress.After[:]) <= 0 {
			s.next++
		}
		s.progress.Request, s.progress.Keys = cmp.Or(vault.SyncProgress.Request, vault.SyncAsked), s.next
		return err
	})
	return s, err
}

// noteResult notes that the turn of s.ids[i] has ended. It returns the turn's error if the turn
// must be repeated.
func (s *vaultSync) noteResult(i int, err error) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case errors.Is(err, kms.ErrRecordNotAuthentic): // that will not pass, and must not hold up the other keys
		s.cfg.Logger.Warn("a sync of all keys leaves out a key", "key", kms.FormatID(s.ids[i]), "error", err)
		s.progress.HasSkipped = true
	case err != nil && !errors.Is(err, ErrNotFound):
		return err
	}
	s.isDone[i] = true
	s.progress.Keys++
	for ; s.next < len(s.ids) && s.isDone[s.next]; s.next++ {
		s.progress.After = s.ids[s.next]
	}
	return nil
}

// storeProgress writes to the vault how far the sync is, or that it has ended.
func (s *vaultSync) storeProgress(ctx context.Context, hasEnded bool) error {
	s.mu.Lock()
	progress := s.progress
	s.mu.Unlock()
	return s.own(ctx, false, func(c *call) error {
		vault, err := load[Vault](c, s.vault)
		if err != nil || vault.SyncProgress == progress && !hasEnded {
			return err
		}
		vault.SyncProgress = progress
		if hasEnded {
			vault.endSync()
		}
		return c.commit(changes{put: []entity{vault}})
	})
}

// endSync notes that the sync in v.SyncProgress has ended.
func (v *Vault) endSync() {
	if !v.SyncProgress.HasSkipped {
		v.AllCheckedSince = v.SyncProgress.Request
	}
	if v.SyncAsked == v.SyncProgress.Request {
		v.SyncAsked = 0
	}
	v.SyncProgress = SyncProgress{}
}

// isStillInSync reports whether a turn has learned nothing about a copy but that it is still in
// sync. stored is the copy from before the turn.
func (t *turn) isStillInSync(stored, learned Copy) bool {
	hadWork := stored.Pending || stored.Next <= t.now || stored.Checked == 0 || stored.Store.Closing != "" // the record must then say that the work is done
	isSame := stored.Status == learned.Status && stored.Version == learned.Version && stored.ID == learned.ID && bytes.Equal(stored.Memo, learned.Memo)
	return stored.InSync && learned.InSync && !learned.Pending && !hadWork && isSame
}
