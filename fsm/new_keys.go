package fsm

import (
	"sort"
	"sync"
)

// NewKeys describes the key material that the log entries after an index have added: keys and
// versions of keys of every class, versions of managed keys, remembered data keys, and new or
// changed PKCS #11 objects.
type NewKeys struct {
	Count uint64 // may be too high by a thousandth, but is 0 if there is no such material
	Since Time   // when the first of it was made; 0 if Count is 0
	// Partial is set if the index is from before this node opened its store or installed a
	// snapshot. Count and Since then cover only the entries that it has applied since.
	Partial bool
}

// NewKeys returns the key material after a log index. It may include entries that are newer than
// the view.
func (v *View) NewKeys(after uint64) NewKeys { return v.newKeys.after(after) }

// newKeyLedger remembers which log entries have added key material. It is only in memory and no
// part of the replicated state, so it works at every feature level.
type newKeyLedger struct {
	from uint64 // the ledger knows the entries after this index

	mu        sync.Mutex
	total     uint64
	spans     []newKeySpan // by index
	mergeSize int          // the number of spans after the last merge
}

// newKeySpan covers the log entries after the previous span, up to last.
type newKeySpan struct {
	last   uint64
	before uint64 // newKeyLedger.total before the first entry
	since  Time   // of the first entry
}

// ledgerPrecision is how many times as many keys must follow a span as a merge puts into it. So the
// ledger grows only with the logarithm of the number of keys.
const ledgerPrecision = 1000

func (l *newKeyLedger) add(index, count uint64, at Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.spans = append(l.spans, newKeySpan{index, l.total, at})
	l.total += count
	if len(l.spans) < 2*max(l.mergeSize, ledgerPrecision) {
		return
	}
	merged := l.spans[:1]
	for i := 1; i < len(l.spans); i++ {
		previous, end := &merged[len(merged)-1], l.total
		if i+1 < len(l.spans) {
			end = l.spans[i+1].before
		}
		if (end-previous.before)*ledgerPrecision <= l.total-end {
			previous.last = l.spans[i].last
		} else {
			merged = append(merged, l.spans[i])
		}
	}
	l.spans, l.mergeSize = merged, len(merged)
}

func (l *newKeyLedger) after(index uint64) NewKeys {
	l.mu.Lock()
	defer l.mu.Unlock()
	keys := NewKeys{Partial: index < l.from}
	if i := sort.Search(len(l.spans), func(i int) bool { return l.spans[i].last > index }); i < len(l.spans) {
		keys.Count, keys.Since = l.total-l.spans[i].before, l.spans[i].since
	}
	return keys
}

// recordChange is the change of one vault record. For a new record, before is empty.
type recordChange struct {
	before, after *VaultRecord
	hasNewBlob    bool
}

// countKeysInRecord counts the key material that a change of a vault record adds without a blob.
func (t *tx) countKeysInRecord(c recordChange) {
	if count := c.after.Kind.row().newKeys; count != nil {
		t.keysInRecords += uint64(count(t, c))
	} else if c.after.Kind.hasMaterial() {
		t.keysInRecords += uint64(countEachChange(t, c))
	}
}

func countEachChange(_ *tx, c recordChange) int {
	if c.hasNewBlob { // noteNewKeys counts that
		return 0
	}
	return 1
}

// noteNewKeys adds the key material of an accepted command to the ledger. s.control must still be
// the state before the command.
func (s *Store) noteNewKeys(t *tx, command Command) {
	count := t.keysInRecords + t.control.cluster.NextBlob - max(1, s.control.cluster.NextBlob)
	if count == 0 {
		return
	}
	var at Time
	if c, ok := command.(materialCommand); ok {
		at = c.proposedAt()
	}
	s.newKeys.add(t.index, count, at)
}
