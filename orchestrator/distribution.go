package orchestrator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"tumbler/fsm"
	"tumbler/keystore"
	"tumbler/kms"
)

// ActionDistribute is the action in the audit log when the node changes a key in a keystore.
const ActionDistribute = "managedkeys.distribute"

// After a failure the next attempt comes after firstRetry, and then after twice as long each time,
// up to lastRetry.
const (
	firstRetry            = time.Second
	lastRetry             = 5 * time.Minute
	lastRetryOfRevocation = 10 * time.Second // see Key.isBeingRevoked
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
			select {
			case <-outdated.Done():
			case <-time.After(watchInterval):
			}
		}
	})
	return func() {
		timer.Stop()
		cancel()
	}
}

// visitAll visits copies at the same time, so that a keystore that hangs holds up no other.
// Keystores that may be the same place take turns, or that place could get the key twice.
func (t *turn) visitAll(ctx context.Context, due []*Copy) {
	places := map[keystore.Connection][]*Copy{}
	for _, held := range due {
		if place := held.Store.place(); held.isLeaving() {
			places[place] = append(places[place], held) // last, since isShared needs the ids that the others have now
		} else {
			places[place] = slices.Insert(places[place], 0, held)
		}
	}
	var running sync.WaitGroup
	left := len(places)
	for _, copies := range places {
		visit := func() {
			for _, held := range copies {
				t.visit(ctx, held, t.key.InUse)
			}
		}
		if left--; left > 0 {
			running.Go(visit)
		} else {
			visit()
		}
	}
	running.Wait()
}

// isShared reports whether a copy leaves the key, while a keystore that stays has the very
// same copy: two keystores can lead to one AWS account, for instance. id is the keystore's id for
// the copy.
func (t *turn) isShared(held *Copy, id string) bool {
	if !held.isLeaving() || id == "" || t.key.State == Destroyed {
		return false
	}
	for i := range t.key.Copies {
		if other := &t.key.Copies[i]; other.Store.place() == held.Store.place() && !other.isLeaving() && other.ID == id { // visits of other places run now
			return true
		}
	}
	return false
}

// mayBecomeShared reports whether a copy leaves an active key, while a keystore that stays and may
// be the same AWS account still waits. isShared needs the id that this keystore will then know.
func (t *turn) mayBecomeShared(held *Copy) bool {
	if !held.isLeaving() || t.key.State != Active || held.Store.Connection.Type != keystore.TypeAWS {
		return false
	}
	for i := range t.key.Copies {
		other := &t.key.Copies[i]
		if other.Store.place() == held.Store.place() && !other.isLeaving() && other.Pending && !other.InSync && other.Failures == 0 {
			return true
		}
	}
	return false
}

func (c *call) rotateBySchedule(k *Key) error {
	if err := c.beginRotation(k); err != nil {
		return err
	}
	k.edited(c.change())
	detail := fmt.Sprintf("version %d of %q, by its schedule", len(k.Versions), k.Name)
	return c.service.cfg.Audit(string(kms.ActionRotateManagedKey), k.ID, detail, func() error { return c.commit(changes{put: []record{k}}) })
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

var (
	errOutdated     = errors.New("the key was changed while the keystore was asked for it")
	errStillDiffers = errors.New("a foreign key is in the way") // a failure in the audit log, but another attempt would not help
)

// visit asks a keystore what it has, and changes that if the copy is pending. It notes the result
// in held. inUse is the version that the keystore is to use.
func (t *turn) visit(ctx context.Context, held *Copy, inUse uint32) {
	if held.Store.Closing == ModeDisconnect {
		return
	}
	if t.mayBecomeShared(held) {
		t.recordWait(held, &keystore.WaitError{Reason: "another keystore may have the same copy, and waits for AWS", Pause: time.Second})
		return
	}
	want := t.wanted(ctx, held, inUse)
	var h keystore.Holding
	var wait *keystore.WaitError
	err := t.withKeystore(ctx, held.Store, func(ctx context.Context, c *connection) (err error) {
		store := c.store
		want.OthersUntil = t.othersUntil(held.Store)
		// Only the look ends early. A change that was given up could reach the keystore after the
		// next one.
		look, cancel := context.WithCancel(ctx)
		defer cancel()
		defer context.AfterFunc(t.outdated, cancel)()
		if h, err = store.Inspect(look, want); err == nil && t.isShared(held, h.ID) {
			h.InSync, h.Detail = true, ""
		}
		if err != nil && t.outdated.Err() != nil {
			return errOutdated
		}
		if err != nil || h.InSync || !held.mayChange(h.Status) {
			return err
		}
		held.Status, held.InSync = h.Status, false // in case that the change fails
		if h.Memo != nil {
			want.Memo = h.Memo
		}
		detail := fmt.Sprintf("%q, version %d, %s, to keystore %q (%s): %s", t.key.Name, inUse, t.key.State, held.Store.Name, held.Store.Location(), shorten(h.Detail))
		defer t.noteChange(c)
		return t.cfg.Audit(ActionDistribute, t.key.ID, detail, func() (err error) {
			if h, err = store.Apply(ctx, want); err == nil && !h.InSync {
				return errStillDiffers
			}
			if errors.As(err, &wait) && !wait.IsQuota { // the keystore has taken the change
				return nil
			}
			return err
		})
	})
	if errors.As(err, &wait) || err == nil && wait != nil {
		t.recordWait(held, wait)
		return
	}
	if errors.Is(err, errStillDiffers) {
		err = nil
	}
	if err == nil && len(h.Memo) > keystore.MaxMemo {
		err = fmt.Errorf("the keystore's memo has %d bytes", len(h.Memo))
	}
	if err != nil {
		t.recordFailure(held, err)
		return
	}
	if !h.InSync && !held.NeedsSync {
		t.cfg.Logger.Warn("a managed key is out of sync", "key", kms.FormatID(t.key.ID), "keystore", kms.FormatID(held.Keystore), "detail", shorten(h.Detail))
	}
	if h.InSync || held.Detail != activatedInRotation || held.Pending {
		held.Detail = shorten(h.Detail)
	}
	held.Status, held.InSync, held.Version, held.ID, held.Memo = h.Status, h.InSync, h.Version, shorten(h.ID), h.Memo
	held.Pending, held.OnlyRotates, held.NeedsSync = false, false, !h.InSync
	held.Failures, held.Checked, held.Next = 0, t.now, t.now+fsm.Time(t.cfg.CheckEvery)
}

// mayChange reports whether a visit may change a copy that differs, and has this status in its
// keystore.
func (held *Copy) mayChange(status keystore.Status) bool {
	isStopped := status == keystore.StatusNotActive || status == keystore.StatusNotPresent
	return held.Store.Closing != "" || held.Pending && !(held.OnlyRotates && isStopped)
}

// isLeaving reports whether the keystore is being deleted, or the template no longer selects it.
func (held *Copy) isLeaving() bool { return held.Removed || held.Store.Closing != "" }

func (t *turn) recordFailure(held *Copy, err error) {
	held.InSync = false
	held.Next = t.now + fsm.Time(min(firstRetry<<min(held.Failures, 16), t.longestPause(held)))
	held.Failures, held.Detail = held.Failures+1, describeFailure(err)
}

func (t *turn) longestPause(held *Copy) time.Duration {
	if t.key.isBeingRevoked(*held) {
		return lastRetryOfRevocation
	}
	return lastRetry
}

// recordWait notes that a keystore needs time. The copy stays pending if it was, and the pauses
// after failures do not grow.
func (t *turn) recordWait(held *Copy, wait *keystore.WaitError) {
	pause := max(wait.Pause, busyInterval)
	if longest := t.longestPause(held); pause > longest { // at random, so that such keys do not all return at once
		pause = longest/10 + rand.N(longest*9/10)
	}
	held.InSync = held.InSync && held.Store.Closing == "" // or the key would forget the keystore
	if held.Next = t.now + fsm.Time(time.Since(t.began)+pause); held.Pending && !held.InSync {
		held.Detail = shorten(wait.Reason)
	}
	if pause < t.cfg.Wait {
		t.isWaiting.Store(true)
	}
	t.keepLease(pause)
}

// wanted returns how a keystore should have the key.
func (t *turn) wanted(ctx context.Context, held *Copy, inUse uint32) keystore.Key {
	k := t.key
	want := keystore.Key{ID: kms.FormatID(k.ID), Name: held.Name, Bits: k.Bits, InUse: inUse, Memo: held.Memo, IsDestroyed: k.State == Destroyed}
	want.IsChanged = held.Pending && !held.InSync && !held.OnlyRotates || held.Store.Closing != ""
	for i, v := range k.Versions {
		version := keystore.Version{Number: uint32(i + 1), Check: v.Check}
		switch {
		case k.State == PreActivation, k.State == Destroyed, held.Store.Closing == ModeDestroy:
			version.State = keystore.Absent
		case k.State == Deactivated, v.Deactivated, held.Removed, held.Store.Closing == ModeDeactivate:
			version.State = keystore.Inactive
		default:
			version.State = keystore.Active
			version.Material = material{t.Service, ctx, k, version.Number}
		}
		want.Versions = append(want.Versions, version)
	}
	return want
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
		switch keys, err := c.count(id, fsm.KindManagedKey); {
		case err != nil:
			return err
		case keys == 0 && current.Closing != "":
			return c.commit(changes{remove: []record{current}})
		case !current.MustMarkKeys:
			return errNotYet
		}
		current.MustMarkKeys = false
		return c.commit(changes{put: []record{current}})
	})
}

// workOnApproval deletes an approval that has expired.
func (d *distributor) workOnApproval(ctx context.Context, id fsm.ID) error {
	return d.own(ctx, true, func(c *call) error {
		a, err := load[Approval](c, id)
		if err != nil || c.now() < a.Expires {
			return err
		}
		return c.commit(changes{remove: []record{a}})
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
