package orchestrator

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"tumbler/fsm"
	"tumbler/internal/retry"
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
	held.Failures, held.Detail = held.Failures+1, describeFailure(err)
	held.Next = t.now + fsm.Time(retry.Backoff{First: firstRetry, Longest: t.longestPause(held)}.Pause(int(held.Failures)))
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
		version := keystore.Version{Number: uint32(i + 1), Check: v.Check, Mark: v.Mark}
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
