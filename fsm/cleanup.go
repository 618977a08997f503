package fsm

import "time"

// Cleanup records the newest clean-up. In a clean-up each node removes from its files all encrypted
// keys that the state has deleted or replaced. The record is zero below RetirementLevel.
type Cleanup struct {
	// Index is the log entry that started it. Nodes delete all entries before that one.
	Index uint64 `cbor:"1,keyasint,omitzero"`
	// At is when it started. Before the first clean-up it is the time from which that one is
	// planned.
	At Time `cbor:"2,keyasint,omitzero"`
	// Pending is set if a secret was deleted or replaced after Index.
	Pending bool `cbor:"3,keyasint,omitzero"`
	// Finished is the Index of the newest clean-up that all members have finished.
	Finished uint64 `cbor:"4,keyasint,omitzero"`
	// RetiredAt is when all members last finished the clean-up of a rotation.
	RetiredAt Time `cbor:"5,keyasint,omitzero"`
}

// secretPrefixes are the kinds of records that have encrypted keys, credentials or data objects.
var secretPrefixes = []byte{prefixBlob, prefixVaultRecord, prefixQuarantine, prefixBridge, prefixDataKey}

// The time between two clean-ups, if only deletions ask for one. The longer one holds while an
// order is open.
const (
	cleanupInterval    = 12 * time.Hour
	maxCleanupInterval = 20 * time.Hour
)

// maxCleanupDelay is how long the old epoch waits for the replacement of Tumbler's own keys, which
// the next order can hold up. A second clean-up then follows that replacement.
const maxCleanupDelay = time.Minute

// Cleanup returns the record of the newest clean-up.
func (v *View) Cleanup() Cleanup { return v.control.cleanup }

// CoveredBy reports whether the clean-up with this index leaves nothing under the old master key.
func (r Retirement) CoveredBy(cleanup uint64) bool { return !r.Replacing() && cleanup >= r.Replaced }

// CleanupDue reports whether the leader should propose StartCleanup.
func (s *Store) CleanupDue(now time.Time) bool {
	s.mu.RLock()
	state := s.published.control
	s.mu.RUnlock()
	c, r, isOpen := state.cleanup, state.retirement, state.openRotation() != nil
	age, purged := now.Sub(c.At.Time()).Abs(), state.cluster.PurgedKeys
	switch {
	case state.cluster.Epochs.Old != 0:
		return false
	case c.Index < r.Cutover.Index && now.Sub(r.Cutover.At.Time()).Abs() >= maxCleanupDelay:
		return true
	case c.Index > r.Cutover.Index && s.HasLateWrite(c):
		return true
	case c.Index >= r.Cutover.Index && c.Pending && age >= maxCleanupInterval:
		return true
	case r.Replacing() || purged > MaxSweep || purged > 0 && !state.canSweep():
		return false
	case !r.CoveredBy(c.Index):
		return true
	}
	return c.Pending && age >= cleanupInterval && !isOpen
}

// HasLateWrite reports whether a delayed command has brought an old blob into the log after the
// start of a clean-up. It knows only the commands that this process has applied.
func (s *Store) HasLateWrite(c Cleanup) bool { return s.lateWrite.Load() > c.Index }

// isLateWrite reports whether a command has blobs under a master key that is no longer current. The
// state does not store them, but they are in the log, perhaps after the start of the clean-up.
func isLateWrite(command Command, now *Cluster) bool {
	carrier, ok := command.(blobCarrier)
	return ok && carrier.hasOldBlobs(now)
}

// isOld reports whether the material is encrypted under another master key than the current one.
func (m Material) isOld(now *Cluster) bool {
	return len(m.Blobs) > 0 && m.Blobs[0].Pattern != now.Pattern
}

func (t *tx) setCleanup(c Cleanup) {
	t.mutableControl().cleanup = c
	t.put(dbKey(prefixCleanup), c)
}

// requestCleanup records that the command deletes or replaces a secret.
func (t *tx) requestCleanup() {
	c := t.control.cleanup
	if c.Pending || t.control.cluster.FeatureLevel < RetirementLevel {
		return
	}
	if r := t.control.rotation; c.At == 0 && r != nil && len(r.Steps) > 0 {
		c.At = r.Steps[0].At // not every command has a time
	}
	c.Pending = true
	t.setCleanup(c)
}

// StartCleanup starts a clean-up, which takes over from an unfinished one. Only the leader may
// propose the command.
type StartCleanup struct {
	At Time `cbor:"1,keyasint"`
	// Repeats means that the earlier clean-ups do not count, see Store.HasLateWrite.
	Repeats bool `cbor:"2,keyasint,omitzero"`
}

func (c *StartCleanup) apply(t *tx) error {
	// While programs keep destroying objects, the leader would never see that all are swept.
	if t.control.cluster.PurgedKeys > 0 && t.control.canSweep() {
		if err := (&SweepPurged{Limit: MaxSweep}).apply(t); err != nil {
			return err
		}
	}
	record := t.control.cleanup
	record.Index, record.At, record.Pending = t.index, c.At, false
	if c.Repeats {
		record.Finished = 0
	}
	t.setCleanup(record)
	t.notifyWatchers()
	return nil
}

// FinishCleanup records that all members have finished a clean-up. It has no effect if another one
// has started since. Only the leader may propose the command.
type FinishCleanup struct {
	Index uint64 `cbor:"1,keyasint"` // Cleanup.Index
	At    Time   `cbor:"2,keyasint"`
}

func (c *FinishCleanup) apply(t *tx) error {
	record, r := t.control.cleanup, t.control.retirement
	if c.Index != record.Index || c.Index == record.Finished {
		return nil
	}
	if r.CoveredBy(c.Index) && !r.CoveredBy(record.Finished) {
		n := Notification{At: c.At, Kind: CleanupComplete, Order: r.Cutover.Order, OrderNumber: r.Cutover.OrderNumber}
		err := scanPrefix(t.from, dbKey(prefixQuarantine), func(_, _ []byte) (bool, error) {
			n.Keys++
			return true, nil
		})
		if err != nil {
			return err
		}
		t.addNotification(n)
		record.RetiredAt = c.At
	}
	record.Finished = c.Index
	t.setCleanup(record)
	t.notifyWatchers()
	return nil
}
