package orchestrator

import (
	"context"
	"errors"
	"sync"
	"time"

	"tumbler/fsm"
	"tumbler/keystore"
)

const (
	visitTimeout  = time.Minute            // how long a keystore may take for one key
	probeInterval = 250 * time.Millisecond // time between two attempts with a keystore that does not work
	probePatience = time.Second            // how long other keys wait for the result of such an attempt
	maxIdle       = 10 * time.Minute       // a connection that was not used for this long is closed when another one is used
)

// connections has the open connections of the distributing node, by the ids of their keystores.
type connections struct {
	mu   sync.Mutex
	open map[fsm.ID]*connection

	// These are the last times at which a keystore may have got a change that its connection does
	// not know: see keystore.Key.OthersUntil.
	earlierLease    time.Time                         // from another process
	changedByClosed map[keystore.Connection]time.Time // from a closed connection, by Keystore.place
}

// connection is a connection to a keystore. While the keystore does not work, one key at a time
// tries it, and the others fail at once with the same error. Keys also fail at once while
// ConcurrentTurns others wait for the keystore. So one that hangs holds up the keys of other
// keystores for at most slowTurn.
type connection struct {
	store    keystore.Keystore
	users    sync.WaitGroup
	record   *Keystore // guarded by connections.mu. A newer edition may have new credentials
	lastUsed time.Time // guarded by connections.mu
	changed  time.Time // when it last changed a key. Guarded by connections.mu

	mu          sync.Mutex
	calls       int   // how many keys wait for the keystore
	failure     error // nil: the keystore works
	failedAt    time.Time
	probe       chan struct{} // while a key tries the keystore again: closed when it has its result
	probedAt    time.Time     // when that key began
	throttledAt time.Time     // when a key last had to wait for a quota
}

// closeLocked closes a connection when its last user is done.
func (cs *connections) closeLocked(id fsm.ID) {
	c := cs.open[id]
	delete(cs.open, id)
	cs.rememberLocked(c)
	go func() {
		c.users.Wait()
		_ = c.store.Close() // nothing depends on it
	}()
}

// rememberLocked keeps the time of the last change of a closed connection.
func (cs *connections) rememberLocked(c *connection) {
	if cs.changedByClosed == nil {
		cs.changedByClosed = map[keystore.Connection]time.Time{}
	}
	if place := c.record.place(); c.changed.After(cs.changedByClosed[place]) {
		cs.changedByClosed[place] = c.changed
	}
}

// noteChange notes that a connection has just changed a key. It may be closed by now.
func (cs *connections) noteChange(c *connection) {
	cs.mu.Lock()
	defer cs.mu.Unlock()
	if c.changed = time.Now(); cs.open[c.record.ID] != c {
		cs.rememberLocked(c)
	}
}

// noteEarlierLease notes until when another process may have changed the keystores.
func (cs *connections) noteEarlierLease(until time.Time) {
	cs.mu.Lock()
	defer cs.mu.Unlock()
	cs.earlierLease = until
}

// othersUntil returns keystore.Key.OthersUntil for a keystore.
func (cs *connections) othersUntil(k *Keystore) time.Time {
	cs.mu.Lock()
	defer cs.mu.Unlock()
	if closed := cs.changedByClosed[k.place()]; closed.After(cs.earlierLease) {
		return closed
	}
	return cs.earlierLease
}

func (cs *connections) closeAll() {
	cs.mu.Lock()
	defer cs.mu.Unlock()
	for id := range cs.open {
		cs.closeLocked(id)
	}
}

// loadKeystore is like load. If the record is the one that a connection has, the crypto unit need
// not authenticate it again. The caller must not change it.
func (cs *connections) loadKeystore(c *call, id fsm.ID) (*Keystore, error) {
	stored, err := c.View().VaultRecord(id)
	var known *Keystore
	cs.mu.Lock()
	if open := cs.open[id]; open != nil {
		known = open.record
	}
	cs.mu.Unlock()
	if err == nil && known != nil && known.revision == stored.Revision {
		return known, nil
	}
	return load[Keystore](c, id)
}

// connect returns the connection to a keystore. The caller must call users.Done.
func (d *distributor) connect(ctx context.Context, k *Keystore) (*connection, error) {
	cs := &d.connections
	cs.mu.Lock()
	defer cs.mu.Unlock()
	for id, c := range cs.open {
		if id == k.ID && c.record.Edition < k.Edition || time.Since(c.lastUsed) > maxIdle {
			cs.closeLocked(id)
		}
	}
	c := cs.open[k.ID]
	if c == nil {
		var credentials keystore.Credentials
		err := d.own(ctx, false, func(c *call) (err error) {
			if credentials, err = c.unseal(k.Entry, k.SealedCredentials); !errors.Is(err, fsm.ErrOwnKeyChanged) {
				return err
			}
			current, err := load[Keystore](c, k.ID) // its KEK was replaced since the turn began
			if err == nil {
				k = current
				credentials, err = c.unseal(k.Entry, k.SealedCredentials)
			}
			return err
		})
		c = &connection{record: k}
		if err == nil {
			c.store, err = d.Service.open(k.Connection, credentials)
		}
		if err != nil {
			return nil, err
		}
		if cs.open == nil {
			cs.open = map[fsm.ID]*connection{}
		}
		cs.open[k.ID] = c
	}
	if c.lastUsed = time.Now(); c.record.revision < k.revision {
		c.record = k
	}
	c.users.Add(1)
	return c, nil
}

// withKeystore calls use with the connection to a keystore, unless the keystore is known not to
// work.
func (t *turn) withKeystore(ctx context.Context, k *Keystore, use func(context.Context, *connection) error) error {
	c, err := t.connect(ctx, k)
	if err != nil {
		return err
	}
	defer c.users.Done()
	defer c.count(-1)
	if c.count(+1) > ConcurrentTurns {
		return c.tooBusy()
	}
	isProbe, err := c.admit(t.syncBegan)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, visitTimeout)
	defer cancel()
	err = use(ctx, c)
	c.mu.Lock()
	defer c.mu.Unlock()
	if wait, ok := errors.AsType[*keystore.WaitError](err); ok && wait.IsQuota {
		c.throttledAt = time.Now()
	}
	switch {
	case errors.Is(err, errOutdated): // this says nothing about the keystore
	case errors.Is(err, keystore.ErrUnreachable), errors.Is(err, keystore.ErrConfiguration), ctx.Err() == context.DeadlineExceeded:
		c.failure, c.failedAt = err, time.Now()
	default:
		c.failure = nil
	}
	if isProbe {
		close(c.probe)
		c.probe = nil
	}
	return err
}

// tooBusy returns the error for a key that finds too many others waiting for the keystore. That is
// no failure if they wait for a quota.
func (c *connection) tooBusy() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if time.Since(c.throttledAt) < 2*slowTurn {
		return &keystore.WaitError{Reason: "the key waits for its turn, since the keystore limits the calls", Pause: slowTurn, IsQuota: true}
	}
	return errors.New("the keystore is too slow: other keys are still waiting for its answers")
}

// count changes the number of keys that wait for the keystore, and returns it.
func (c *connection) count(change int) int {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.calls += change
	return c.calls
}

// admit returns the last error of a keystore that does not work, unless the caller is to try it
// again as the probe.
//
// Somebody who asks for a sync of all keys has probably just repaired the keystore. So admit
// ignores a failure from before syncBegan, and then waits longer for the probe. Outside of such a
// sync, syncBegan is zero.
func (c *connection) admit(syncBegan time.Time) (isProbe bool, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	isOutdated := c.failedAt.Before(syncBegan)
	if probe := c.probe; probe != nil {
		patience := probePatience
		if isOutdated {
			patience = slowTurn
		}
		until := c.probedAt.Add(patience)
		c.mu.Unlock()
		select {
		case <-probe:
		case <-time.After(time.Until(until)):
		}
		c.mu.Lock()
		return false, c.failure
	}
	if c.failure == nil || time.Since(c.failedAt) < probeInterval && !isOutdated {
		return false, c.failure
	}
	c.probe, c.probedAt = make(chan struct{}), time.Now()
	return true, nil
}
