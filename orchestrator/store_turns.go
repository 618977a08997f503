package orchestrator

import (
	"context"
	"slices"
	"sync"
	"time"

	"tumbler/fsm"
	"tumbler/kms"
)

// keysPerCommand is how many keys one command of the log changes at most. That many records of the
// largest size fit into a command.
const keysPerCommand = 32

// maxResultDelay is how long results wait for more of them while the node is busy.
const maxResultDelay = 250 * time.Millisecond

// turnQueue has the turns that have ended, and whose results are not stored yet.
type turnQueue struct {
	storing sync.Mutex // held while a command with results is on its way

	mu    sync.Mutex
	turns []*turn
}

func (q *turnQueue) add(t *turn) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.turns = append(q.turns, t)
}

func (q *turnQueue) isFull() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return len(q.turns) >= keysPerCommand
}

// take removes the oldest turns from the queue, as many as one command can store.
func (q *turnQueue) take() []*turn {
	q.mu.Lock()
	defer q.mu.Unlock()
	taken := slices.Clone(q.turns[:min(len(q.turns), keysPerCommand)])
	q.turns = slices.Delete(q.turns, 0, len(taken))
	return taken
}

// storeTurn writes what a turn has learned to the record of its key. Turns that end while a command
// is on its way share the next one, since each command costs a disk sync on every node. If that
// command fails, each turn tries alone: so a key that somebody changes all the time holds up no
// other.
func (d *distributor) storeTurn(ctx context.Context, t *turn) error {
	d.finished.add(t)
	d.finished.storing.Lock()
	for !t.wasTaken {
		d.waitForMoreResults()
		d.storeTogether(ctx, d.finished.take())
	}
	d.finished.storing.Unlock()
	if t.isStored {
		return nil
	}
	return d.own(ctx, false, func(c *call) error { return c.storeResults(t) })
}

// waitForMoreResults lets a command fill up, but only while many turns run that will have results.
// Those of a sync of all keys mostly have none.
func (d *distributor) waitForMoreResults() {
	for start := time.Now(); d.dueTurns.Load() > ConcurrentTurns/2 && !d.finished.isFull() && time.Since(start) < maxResultDelay; {
		time.Sleep(busyInterval)
	}
}

// storeTogether makes one attempt to store the results of turns, and notes in them whether it has
// worked.
func (d *distributor) storeTogether(ctx context.Context, turns []*turn) {
	isStored := false
	_ = d.own(ctx, false, func(c *call) error { // each turn gets the error when it tries alone
		isStored = c.storeResults(turns...) == nil
		return nil
	})
	for _, t := range turns {
		t.wasTaken, t.isStored = true, isStored
	}
}

// storeResults proposes one command with the results of turns.
func (c *call) storeResults(turns ...*turn) error {
	ids := make([]fsm.ID, len(turns))
	for i, t := range turns {
		ids[i] = t.key.ID
	}
	keys, err := loadAll[Key](c, ids)
	if err != nil || len(keys) != len(turns) {
		return notFoundUnless(err, fsm.KindManagedKey, kms.FormatID(ids[0])) // only a turn that tries alone returns this error
	}
	var all changes
	for i, t := range turns {
		own, err := t.result(c, keys[i])
		if err != nil {
			return err
		}
		all.put, all.expect = append(all.put, own.put...), append(all.expect, own.expect...)
	}
	if len(all.put) == 0 {
		return nil
	}
	return c.commit(all)
}

// result returns the changes that write what the turn has learned to k, the current record of its
// key.
//
// Somebody may have changed the key during the turn. The visited copies then get only what their
// keystores have (memo, status, version and id), and are due again at once: whether they are in
// sync was decided for the key as it was before.
func (t *turn) result(c *call, k *Key) (result changes, err error) {
	isUnchanged := k.Asked == t.key.Asked && k.Edition == t.key.Edition
	for _, learned := range t.key.Copies {
		switch held := k.CopyIn(learned.Keystore); {
		case held == nil || !t.visited[learned.Keystore]:
		case !isUnchanged:
			held.Memo, held.Status, held.Version, held.ID = learned.Memo, learned.Status, learned.Version, learned.ID
			// A sync of all keys sets Pending only in the turn's copy of the record. If that sync
			// has failed, a rotation's OnlyRotates must not replace it.
			if held.Next = c.now(); !held.Pending || learned.Pending && !learned.OnlyRotates {
				held.Pending, held.OnlyRotates = learned.Pending, learned.OnlyRotates
			}
		case learned.Store.Closing == ModeDisconnect, learned.Store.Closing != "" && learned.InSync:
			// The key forgets the keystore, but only if that still closes in the same way. If not,
			// the key is still due, and its next turn reads the keystore again.
			store, err := load[Keystore](c, learned.Keystore)
			if err != nil || store.revision != learned.Store.revision {
				return changes{}, err
			}
			if err := c.rememberDeletedRootKey(k, learned); err != nil {
				return changes{}, err
			}
			k.Copies = slices.DeleteFunc(k.Copies, func(held Copy) bool { return held.Keystore == learned.Keystore })
			result.expect = append(result.expect, store)
		default:
			*held = learned
		}
	}
	if isUnchanged && t.hasArrived {
		k.useNewestVersion()
		for i := range k.Copies {
			if held := &k.Copies[i]; !held.Removed {
				c.distribute(k, held)
			}
		}
	}
	if isUnchanged && k.Asked == t.key.Asked && !k.mustPurge() && !t.isWaiting.Load() { // otherwise there is more work, and a call waits for that too
		k.Tried = k.Asked
	}
	result.put = []entity{k}
	return result, nil
}
