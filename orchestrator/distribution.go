package orchestrator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"tumbler/fsm"
	"tumbler/internal/format/recordlist"
	"tumbler/internal/retry"
	"tumbler/kms"
)

// slowTurn is the time after which a turn no longer counts for ConcurrentTurns, so that a slow
// keystore does not hold up the keys of others.
const slowTurn = 5 * time.Second

// turn is one turn of one key with its keystores.
type turn struct {
	*distributor
	syncBegan time.Time // if the turn is part of a sync of all keys: when this node began with that
	end       func()    // lets another key have its turn

	key          *Key // as it was read at the beginning. Its copies get what is learned
	now          fsm.Time
	began        time.Time // now, by this node's clock
	isRestricted bool
	visited      map[fsm.ID]bool // the keystores that have had their turn
	outdated     context.Context // ends if the turn takes long, and somebody has changed the key meanwhile
	hasArrived   bool            // every keystore has the newest version of a key that is being rotated
	isWaiting    atomic.Bool     // a keystore needs a moment, for which the caller of the change waits too

	wasTaken, isStored bool // from the turnQueue, and by a command with other turns. Guarded by turnQueue.storing
}

func (t *turn) isPartOfVaultSync() bool { return !t.syncBegan.IsZero() }

// waitForTurn waits until fewer than ConcurrentTurns keys have their turns. The caller must call
// end, and may call it twice.
func (d *distributor) waitForTurn(ctx context.Context) (end func(), err error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	select {
	case d.turns <- struct{}{}:
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	leave := sync.OnceFunc(func() { <-d.turns })
	timer := time.AfterFunc(slowTurn, leave)
	return func() {
		timer.Stop()
		leave()
	}, nil
}

// lockKey waits until no other turn of a key runs. A key can be due while a sync of all keys
// reaches it, and two turns could bring it to a keystore twice.
func (d *distributor) lockKey(id fsm.ID) (unlock func()) {
	unlocked := make(chan struct{})
	for {
		other, isLocked := d.lockedKeys.LoadOrStore(id, unlocked)
		if !isLocked {
			return func() {
				d.lockedKeys.Delete(id)
				close(unlocked)
			}
		}
		<-other.(chan struct{})
	}
}

// workOnKey does what is due for a key: its rotation by schedule, or a turn with its keystores.
func (d *distributor) workOnKey(ctx context.Context, j job) error {
	if !j.isUrgent {
		d.admission.Lock()
	}
	end, err := d.waitForTurn(ctx)
	if !j.isUrgent {
		d.admission.Unlock()
	}
	if err != nil {
		return err
	}
	d.dueTurns.Add(1)
	return d.takeTurn(ctx, &turn{distributor: d, end: sync.OnceFunc(func() { end(); d.dueTurns.Add(-1) })}, j.id)
}

// takeTurn visits the keystores of a key that are due, and stores what they have.
//
// A rotation has three steps. First every keystore that can have a version without using it gets
// the new version. If that has worked and all other keystores are in sync, they get it too, and use
// it at once. Only then it is the version in use, and the first ones switch to it.
func (d *distributor) takeTurn(ctx context.Context, t *turn, id fsm.ID) error {
	defer t.end()
	defer d.lockKey(id)()
	// The state must be current, so that the node brings no outdated key to a keystore.
	if err := d.own(ctx, true, func(c *call) error { return t.begin(c, id) }); err != nil || t.key == nil {
		return err
	}
	k, before := t.key, slices.Clone(t.key.Copies)
	isRotating := k.IsRotating() && k.State == Active
	var due []*Copy
	t.visited = map[fsm.ID]bool{}
	failures := map[fsm.ID]uint32{}
	for i := range k.Copies {
		held := &k.Copies[i]
		if t.isPartOfVaultSync() && !k.waitsForMasterKeyRotation(held, t.isRestricted) {
			held.markForSync(t.now)
		}
		if held.Next != 0 && held.Next <= t.now || held.Store.Closing == ModeDisconnect || isRotating && !held.Removed {
			due, t.visited[held.Keystore], failures[held.Keystore] = append(due, held), true, held.Failures
		}
	}
	if len(due) == 0 {
		return nil
	}
	defer t.watchKey(ctx)()
	t.visitAll(ctx, due)
	t.hasArrived = isRotating && t.handOverNewestVersion(ctx, failures)
	t.end() // the next key need not wait until the result is stored
	if t.isPartOfVaultSync() && !t.hasArrived && slices.EqualFunc(before, k.Copies, t.isStillInSync) {
		return nil
	}
	return d.storeTurn(ctx, t)
}

// begin reads the key and its keystores. If the key is due for something that needs no keystore,
// begin does that instead, and leaves t.key nil.
func (t *turn) begin(c *call, id fsm.ID) error {
	if c.View().Sites().RefusesChanges() { // a keystore must not get a version that only one site has
		return fsm.ErrSecondSite
	}
	k, err := load[Key](c, id)
	if err != nil {
		return err
	}
	t.now, t.began, t.isRestricted = c.now(), time.Now(), c.isRestricted()
	switch due := k.NextRotation(); {
	case t.isPartOfVaultSync(): // the key stays due for the other work
	case due != 0 && due <= t.now:
		return c.rotateBySchedule(k)
	case k.mustPurge():
		return c.purgeDeletedRootKeys(k)
	}
	for i := range k.Copies {
		if k.Copies[i].Store, err = t.loadKeystore(c, k.Copies[i].Keystore); err != nil {
			return err
		}
	}
	t.key = k
	return nil
}

// watchInterval is how often a turn looks whether its key has changed. Most turns end before the
// first look.
const watchInterval = time.Second

// watchKey sets t.outdated. So a keystore that hangs does not hold up the next change of the key,
// such as its deactivation, in the other keystores.
func (t *turn) watchKey(ctx context.Context) (stop func()) {
	outdated, cancel := context.WithCancel(ctx)
	t.outdated = outdated
	timer := time.AfterFunc(watchInterval, func() {
		for outdated.Err() == nil {
			if k, err := loadCurrent[Key](outdated, t.Service, t.key.ID); err == nil && k.Edition != t.key.Edition {
				cancel()
			}
			retry.Sleep(outdated, watchInterval)
		}
	})
	return func() {
		timer.Stop()
		cancel()
	}
}

func (c *call) rotateBySchedule(k *Key) error {
	if err := c.beginRotation(k); err != nil {
		return err
	}
	k.edited(c.change())
	detail := fmt.Sprintf("version %d of %q, by its schedule", len(k.Versions), k.Name)
	return c.service.cfg.Audit(string(kms.ActionRotateManagedKey), k.ID, detail, func() error { return c.commit(changes{put: []entity{k}}) })
}

// handOverNewestVersion gives the new version to the keystores that use a version as soon as they
// have it, unless any keystore is not ready. It reports whether all keystores have the version
// afterwards. failures has Copy.Failures from before the turn: its first visit has reset them, and
// the pauses must grow.
func (t *turn) handOverNewestVersion(ctx context.Context, failures map[fsm.ID]uint32) bool {
	newest := uint32(len(t.key.Versions))
	var external, internal []*Copy
	for i := range t.key.Copies {
		switch held := &t.key.Copies[i]; {
		case held.isLeaving():
		case !held.InSync:
			return false
		case held.Version >= newest:
		case held.Store.Connection.IsInternal():
			internal = append(internal, held)
		default:
			external = append(external, held)
		}
	}
	if t.isRestricted && len(internal) > 0 {
		internal[0].Failures = failures[internal[0].Keystore]
		t.recordFailure(internal[0], errors.New("the new version waits for the end of the master key rotation"))
		return false
	}
	for _, held := range slices.Concat(external, internal) { // this cluster comes last, since it is the least likely to fail
		held.Pending, held.OnlyRotates, held.Failures = true, true, failures[held.Keystore]
		if t.visit(ctx, held, newest); !held.InSync || held.Version < newest {
			return false
		}
	}
	return true
}

// markKeys calls mark for every key that needs a record, and stores the keys.
func (d *distributor) markKeys(ctx context.Context, used fsm.ID, mark func(*call, *Key) error) error {
	var ids []fsm.ID
	err := d.own(ctx, true, func(c *call) (err error) {
		ids, err = c.View().VaultRecordUsers(used, fsm.KindManagedKey)
		return err
	})
	for batch := range slices.Chunk(ids, keysPerCommand) {
		if err != nil {
			break
		}
		err = d.own(ctx, false, func(c *call) error {
			keys, err := loadAll[Key](c, batch)
			var marked changes
			for _, k := range keys {
				err, marked.put = cmp.Or(err, mark(c, k)), append(marked.put, k)
			}
			if err != nil || len(keys) == 0 {
				return err
			}
			return c.commit(marked)
		})
	}
	return err
}

// errNotYet means that a record is still due, but that nothing can be done for it now.
var errNotYet = errors.New("the keystore still has keys")

// workOnKeystore marks the keys of a keystore: for a check, or for its closing. It deletes a
// closing keystore when no key knows it any more.
func (d *distributor) workOnKeystore(ctx context.Context, id fsm.ID) error {
	store, err := loadCurrent[Keystore](ctx, d.Service, id)
	if err == nil && store.MustMarkKeys {
		err = d.markKeys(ctx, id, func(c *call, k *Key) error {
			switch held := k.CopyIn(id); {
			case held != nil && store.Closing != "":
				c.distribute(k, held)
			case held != nil && held.Next != 0:
				k.Asked++ // so a turn that has begun with the old connection does not count
				held.Next = c.now()
			}
			return nil
		})
	}
	if err != nil || store.Closing == "" && !store.MustMarkKeys {
		return err
	}
	return d.own(ctx, false, func(c *call) error {
		current, err := load[Keystore](c, id)
		if err != nil || current.Edition != store.Edition {
			return err
		}
		switch keys, err := c.countKeysOf(recordlist.Keystore, &current.Entry); {
		case err != nil:
			return err
		case keys == 0 && current.Closing != "":
			return c.commit(changes{remove: []entity{current}})
		case !current.MustMarkKeys:
			return errNotYet
		}
		current.MustMarkKeys = false
		return c.commit(changes{put: []entity{current}})
	})
}

// workOnApproval deletes an approval that has expired.
func (d *distributor) workOnApproval(ctx context.Context, id fsm.ID) error {
	return d.own(ctx, true, func(c *call) error {
		a, err := load[Approval](c, id)
		if err != nil || c.now() < a.Expires {
			return err
		}
		return c.commit(changes{remove: []entity{a}})
	})
}

// loadCurrent returns a record from the current state, with the node's own authority.
func loadCurrent[T any, P pointerTo[T]](ctx context.Context, s *Service, id fsm.ID) (found P, err error) {
	err = s.own(ctx, true, func(c *call) (err error) {
		found, err = load[T, P](c, id)
		return err
	})
	return found, err
}
