package orchestrator

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"sync"
	"sync/atomic"
	"time"

	"tumbler/fsm"
	"tumbler/kms"
)

// ConcurrentTurns is how many keys have their turn with their keystores at the same time.
const ConcurrentTurns = 32

const (
	// concurrentRecords is how many records the distributing node works on. It is larger, so that
	// keystores need not wait while the node waits for the cluster.
	concurrentRecords = 32 * ConcurrentTurns
	// concurrentUrgent is how many urgent records it works on besides. They are few, so that the
	// others get their turns too.
	concurrentUrgent = 4 * ConcurrentTurns

	idleInterval = 400 * time.Millisecond // how often a node without the lease looks for work
	busyInterval = 20 * time.Millisecond  // how often the distributing node does
)

// Urgent records go before all others, however many wait: see Key.isBeingRevoked. The state has one
// index of records by time. So that urgent ones have a part of that index to themselves, their
// times are divided, which puts them before ordinaryTimes (the first months of 1970).
const ordinaryTimes fsm.Time = 1 << 53

func urgentTime(due fsm.Time) fsm.Time { return due >> 10 }

// lease says which node distributes keys. Two nodes must not change a keystore at the same time,
// since some keystores could then get a key twice.
type lease struct {
	Entry
	Node  uint32   `cbor:"10,keyasint"`
	Until fsm.Time `cbor:"11,keyasint"`
}

func (*lease) describe() (fsm.RecordKind, []fsm.ID, fsm.Time) { return fsm.KindLease, nil, 0 }

var leaseID = derivedID("distribution-lease")

// distributor is the state of Service.Run.
type distributor struct {
	*Service
	connections
	finished      turnQueue
	quiet         quietState                // see isQuiet
	leaseRevision uint64                    // the revision of the lease that this node has written last
	turns         chan struct{}             // has a value for each key that has its turn
	dueTurns      atomic.Int64              // how many turns run that are not part of a sync of all keys
	admission     sync.Mutex                // keys that are due, but not urgent, wait here, so that only one of them at a time competes for a turn
	lockedKeys    sync.Map                  // see lockKey
	leaseNeeded   atomic.Pointer[time.Time] // see keepLease
}

// Run does what the records of the vaults are due for, until ctx ends: it brings changes to the
// keystores, tries again after failures, checks the keystores now and then, and rotates keys by
// their schedules. Every operational node calls it. The one that has the lease does the work, while
// mayWork reports true. If nothing is due, no node has the lease, and Run writes nothing.
func (s *Service) Run(ctx context.Context, mayWork func() bool) {
	d := &distributor{Service: s, turns: make(chan struct{}, ConcurrentTurns)}
	defer d.closeAll()
	for {
		select {
		case <-ctx.Done():
			return
		case <-time.After(idleInterval):
		case <-s.wake:
		}
		if d.isQuiet(ctx) {
			continue
		}
		urgent, _ := d.dueRecords(ctx, true, 1)
		if due, _ := d.dueRecords(ctx, false, 1); len(urgent)+len(due) > 0 && mayWork() {
			d.workWithLease(ctx, mayWork)
		}
	}
}

// quietState says that no record in the state at this index is due until this time.
type quietState struct {
	index uint64
	until fsm.Time
}

// isQuiet reports whether it is certain that no record is due. While the state stays the same and
// nothing is due soon, it reads the store only once a minute.
func (d *distributor) isQuiet(ctx context.Context) (quiet bool) {
	_ = d.own(ctx, false, func(c *call) error { // after an error, quiet is false
		index, now := c.View().VisibleIndex(), c.now()
		if quiet = index == d.quiet.index && now < d.quiet.until; quiet {
			return nil
		}
		until := now + fsm.Time(time.Minute)
		soon, err := c.View().DueVaultRecords(0, until, 1)
		if quiet = err == nil && len(soon) == 0; quiet {
			d.quiet = quietState{index, until}
		}
		return err
	})
	return quiet
}

func (d *distributor) dueRecords(ctx context.Context, isUrgent bool, limit int) (ids []fsm.ID, err error) {
	err = d.own(ctx, false, func(c *call) (err error) {
		if c.View().Sites().RefusesChanges() { // the node could not store what it has done
			return nil
		}
		from, to := ordinaryTimes, c.now()
		if isUrgent {
			from, to = 0, urgentTime(to)
		}
		ids, err = c.View().DueVaultRecords(from, to, limit)
		return err
	})
	return ids, err
}

var errLeaseTaken = errors.New("another node distributes the keys")

// takeLease takes or renews the lease. It returns until when this node may change keystores, which
// is some time before the lease ends.
func (d *distributor) takeLease(ctx context.Context) (until time.Time, err error) {
	start := time.Now()
	until = start.Add(d.cfg.Lease * 4 / 5)
	ctx, cancel := context.WithDeadline(ctx, until)
	defer cancel()
	return until, d.own(ctx, false, func(c *call) error {
		l, err := load[lease](c, leaseID)
		if errors.Is(err, ErrNotFound) {
			l, err = &lease{Entry: Entry{ID: leaseID}}, nil
		}
		if err != nil {
			return err
		}
		// If clocks were wrong, the lease may end far in the future. It then does not count.
		if left := time.Duration(l.Until - c.now()); l.Node != d.cfg.Node && left > 0 && left < max(time.Minute, 2*d.cfg.Lease) {
			return errLeaseTaken
		}
		if l.revision != d.leaseRevision {
			d.closeAll() // another node may have left something half done in the keystores, which only a new connection looks for
			d.noteEarlierLease(time.Now().Add(min(0, time.Duration(l.Until-c.now()))))
		}
		l.Node, l.Until = d.cfg.Node, c.now()+fsm.Time(d.cfg.Lease)
		if err = c.commit(changes{put: []entity{l}}); err == nil {
			d.leaseRevision = l.revision + 1
		}
		return err
	})
}

// keepLease makes the node keep its lease during a pause for which a keystore has asked. Only its
// connection knows what it waits for, so the next node would have to wait again.
func (d *distributor) keepLease(pause time.Duration) {
	for until := time.Now().Add(pause); ; {
		if old := d.leaseNeeded.Load(); old != nil && old.After(until) || d.leaseNeeded.CompareAndSwap(old, &until) {
			return
		}
	}
}

// job is the work on a record. A key that waits for its turn and becomes urgent gets a second job.
type job struct {
	id       fsm.ID
	isUrgent bool
}

// outcome says that a job has ended.
type outcome struct {
	job
	err error
}

// workWithLease takes the lease, and works until it is lost, or until nothing was due for some
// time.
func (d *distributor) workWithLease(ctx context.Context, mayWork func() bool) {
	until, err := d.takeLease(ctx)
	if err != nil {
		return
	}
	ctx, cancel := context.WithCancel(ctx)
	expiry := time.AfterFunc(time.Until(until), cancel)
	var running sync.WaitGroup
	defer func() {
		expiry.Stop()
		cancel()
		running.Wait()
	}()
	ticker := time.NewTicker(busyInterval)
	defer ticker.Stop()
	ended := make(chan outcome, concurrentRecords+concurrentUrgent)
	busy := map[bool]map[fsm.ID]bool{false: {}, true: {}} // the ids of the running jobs, by job.isUrgent
	postponed := map[fsm.ID]time.Time{}
	start := func(isUrgent bool, most int) {
		if !isUrgent && len(busy[false]) > most/2 { // a search passes all records that are in work, and the deleted entries of those that are done
			return
		}
		due, _ := d.dueRecords(ctx, isUrgent, most+len(postponed)) // after an error the next search tries again
		for _, id := range due {
			if j := (job{id, isUrgent}); len(busy[isUrgent]) < most && !busy[isUrgent][id] && postponed[id].IsZero() {
				busy[isUrgent][id] = true
				running.Go(func() { ended <- outcome{j, d.workOn(ctx, j)} })
			}
		}
	}
	for renewed, lastWork := time.Now(), time.Now(); ; {
		maps.DeleteFunc(postponed, func(_ fsm.ID, until time.Time) bool { return time.Now().After(until) })
		start(true, concurrentUrgent)
		start(false, concurrentRecords)
		needed := d.leaseNeeded.Load()
		if len(postponed)+len(busy[true])+len(busy[false]) > 0 || needed != nil && time.Now().Before(*needed) {
			lastWork = time.Now()
		}
		if time.Since(renewed) > d.cfg.Lease/4 {
			if renewed = time.Now(); time.Since(lastWork) > d.cfg.Lease/4 || !mayWork() {
				return
			}
			if until, err = d.takeLease(ctx); err != nil || !expiry.Reset(time.Until(until)) {
				return
			}
		}
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		case <-d.wake:
		}
		for range len(ended) {
			o := <-ended
			delete(busy[o.isUrgent], o.id)
			if pause := d.pauseAfter(o); pause > 0 && ctx.Err() == nil {
				postponed[o.id] = time.Now().Add(pause)
			}
		}
	}
}

// pauseAfter returns how long a record is left alone after the work on it, so that one which stays
// due does not keep the node busy.
func (d *distributor) pauseAfter(o outcome) time.Duration {
	switch {
	case o.err == nil:
		return 0
	case errors.Is(o.err, errNotYet), errors.Is(o.err, ErrNotFound), errors.Is(o.err, context.Canceled):
		return 250 * time.Millisecond
	}
	d.cfg.Logger.Warn("cannot do what is due in a vault, will try again", "record", kms.FormatID(o.id), "error", o.err, "cause", errors.Unwrap(o.err))
	return 2 * time.Second
}

// workOn does what a record is due for.
func (d *distributor) workOn(ctx context.Context, j job) error {
	id := j.id
	var stored fsm.VaultRecord
	err := d.own(ctx, false, func(c *call) (err error) {
		if stored, err = c.View().VaultRecord(id); errors.Is(err, fsm.ErrNotFound) {
			return ErrNotFound
		}
		return err
	})
	if err != nil {
		return err
	}
	switch stored.Kind {
	case fsm.KindManagedKey:
		return d.workOnKey(ctx, j)
	case fsm.KindVault:
		return d.workOnVault(ctx, id)
	case fsm.KindKeystore:
		return d.workOnKeystore(ctx, id)
	case fsm.KindApproval:
		return d.workOnApproval(ctx, id)
	}
	return fmt.Errorf("a record of kind %d is due, but that kind has no work", stored.Kind)
}
