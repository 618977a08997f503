package fsm

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"slices"
	"sort"
	"sync"

	"github.com/cockroachdb/pebble/v2"
)

// ErrChangesUnknown means that only a whole backup can have what has changed after an index.
var ErrChangesUnknown = errors.New("the changes do not fit into an increment")

// changeSet leads from one state to a later one, if its lists are applied in this order. A pair is
// the bounds of a range, or a key and its value.
type changeSet struct {
	RemovedRanges [][2][]byte `cbor:"1,keyasint,omitempty"`
	Removed       [][]byte    `cbor:"2,keyasint,omitempty"`
	Put           [][2][]byte `cbor:"3,keyasint,omitempty"`
}

// A journal remembers which keys of the store the recent commits have changed. It is only in
// memory, and has no values, so no secret outlasts a clean-up in it.
type journal struct {
	mu      sync.Mutex
	from    uint64 // it has all commits after this index
	commits []journalEntry
	size    int // sum of journalEntry.size
}

type journalEntry struct {
	index  uint64
	keys   []string
	ranges [][2][]byte
}

// size counts keys. An entry itself takes as much memory as two of them.
func (e journalEntry) size() int { return 2 + len(e.keys) + 2*len(e.ranges) }

// maxJournalSize keeps a journal at about 30 MiB.
const maxJournalSize = 500_000

// endsChains reports whether a restore of the later state needs a later file of the crypto unit.
func endsChains(before, after *Cluster) bool {
	return before.Pattern != after.Pattern || before.Epochs.Current != after.Epochs.Current || before.BackupNeeded != after.BackupNeeded ||
		len(before.Retired) != len(after.Retired) || !bytes.Equal(before.Administrators, after.Administrators)
}

// noteCommit adds a batch to the journal, without counts of encryptions and the blobs of a rewrap.
// A restore cancels that rewrap. It also derives the index for lists, see deriveLists.
func (s *Store) noteCommit(b *pebble.Batch) error {
	j, e := s.journal, journalEntry{index: s.applied}
	j.mu.Lock()
	defer j.mu.Unlock()
	if !s.config.KeepsChanges || endsChains(&s.published.control.cluster, &s.control.cluster) {
		j.from, j.commits, j.size = s.applied, nil, 0
		return nil
	}
	current := epochPrefix(s.control.cluster.Epochs.Current)
	for r := b.Reader(); len(r) > 0; {
		switch kind, key, value, _, err := r.Next(); {
		case err != nil:
			return err
		case kind == pebble.InternalKeyKindRangeDelete:
			e.ranges = append(e.ranges, [2][]byte{slices.Clone(key), slices.Clone(value)})
		case key[0] == prefixList || key[0] == prefixListCount:
		case kind == pebble.InternalKeyKindSet && (key[0] == prefixEncryptions || key[0] == prefixBlob && !bytes.HasPrefix(key, current)):
		default:
			e.keys = append(e.keys, string(key))
		}
	}
	for j.commits, j.size = append(j.commits, e), j.size+e.size(); j.size > maxJournalSize; j.commits = j.commits[1:] {
		j.from, j.size, j.commits[0] = j.commits[0].index, j.size-j.commits[0].size(), journalEntry{}
	}
	return nil
}

// between returns the commits after one index, up to another.
func (j *journal) between(after, until uint64) (_ []journalEntry, isKnown bool) {
	j.mu.Lock()
	defer j.mu.Unlock()
	if after < j.from || after > until {
		return nil, false
	}
	firstAfter := func(index uint64) int {
		return sort.Search(len(j.commits), func(i int) bool { return j.commits[i].index > index })
	}
	return slices.Clone(j.commits[firstAfter(after):firstAfter(until)]), true
}

// Changes returns what Store.ApplyChanges needs to get from an earlier view or snapshot of this
// store to this view. It needs Config.KeepsChanges. It returns ErrChangesUnknown if that takes more
// than maxSize bytes, or if check rejects a blob.
func (v *View) Changes(after uint64, maxSize int, check func(blob []byte) error) ([]byte, error) {
	commits, isKnown := v.journal.between(after, v.Index())
	if !isKnown {
		return nil, fmt.Errorf("%w: there was a restart, a change of master keys or administrators, or too much else after entry %d", ErrChangesUnknown, after)
	}
	var set changeSet
	var keys []string
	for _, e := range commits {
		set.RemovedRanges, keys = append(set.RemovedRanges, e.ranges...), append(keys, e.keys...)
	}
	slices.Sort(keys)
	size, tooLarge := 0, fmt.Errorf("%w: they have more than %d bytes", ErrChangesUnknown, maxSize)
	for _, key := range slices.Compact(keys) {
		value, err := getBytes(v.snap.get(), []byte(key))
		switch size += len(key) + len(value); {
		case size > maxSize:
			return nil, tooLarge
		case errors.Is(err, ErrNotFound):
			set.Removed = append(set.Removed, []byte(key))
		case err != nil:
			return nil, err
		case key[0] == prefixBlob && check(value) != nil:
			return nil, fmt.Errorf("%w: blob %d cannot be decrypted", ErrChangesUnknown, blobNumber([]byte(key)))
		default:
			set.Put = append(set.Put, [2][]byte{[]byte(key), value})
		}
	}
	encoded, err := encMode.Marshal(set)
	if len(encoded) > maxSize {
		return nil, tooLarge
	}
	return encoded, err
}

// ApplyChanges brings the state of a backup forward. It calls each with a function that applies one
// result of View.Changes, whole or not at all. Raft must not use the store, and no view may be
// open.
func (s *Store) ApplyChanges(each func(apply func(changes []byte) error) error) error {
	if err := s.checkStopped(); err != nil {
		return err
	}
	return cmp.Or(each(s.applyChangeSet), s.load(s.db, s.subdir))
}

func (s *Store) applyChangeSet(encoded []byte) (err error) {
	var set changeSet
	if err := decMode.Unmarshal(encoded, &set); err != nil {
		return fmt.Errorf("%w: %w", ErrUndecodable, err)
	}
	isEmpty := func(bounds [2][]byte) bool { return bytes.Compare(bounds[0], bounds[1]) >= 0 }
	b := s.db.NewIndexedBatch()
	defer func() { err = errors.Join(err, b.Close()) }()
	for _, bounds := range slices.DeleteFunc(set.RemovedRanges, isEmpty) {
		err = cmp.Or(err, b.DeleteRange(bounds[0], bounds[1], nil))
	}
	for _, key := range set.Removed {
		err = cmp.Or(err, b.Delete(key, nil))
	}
	for _, pair := range set.Put {
		err = cmp.Or(err, b.Set(pair[0], pair[1], nil), s.deriveLists(b, pair[0], pair[1]))
	}
	if err != nil {
		return err
	}
	return commitBatch(b)
}

// deriveLists adds to b what a changed record means for the index of lists. Increments leave that
// index out, since its build alone would exceed their limits. So it covers the same keys as in the
// backup, and the restored cluster builds the rest.
func (s *Store) deriveLists(b *pebble.Batch, key, value []byte) error {
	t := &tx{from: b, store: s, control: s.control}
	switch {
	case bytes.Equal(key, dbKey(prefixBuiltIndexes)):
		later, err := asRecord[builtIndexes](key, value)
		if err != nil {
			return err
		}
		t.copyControl().indexes = later
		t.setProgress(indexOfKeys, s.control.indexes.Progress[indexOfKeys])
	case bytes.HasPrefix(key, dbKey(prefixKey)) && t.isIndexed(indexOfKeys, key):
		var before, after Key
		if err := cmp.Or(decodeRecord(key, value, &after), getRecord(s.db, key, &before)); err != nil && !errors.Is(err, ErrNotFound) {
			return err
		}
		t.updateLists(&before, &after)
	}
	return t.write(b)
}

// NewChanges is like NewKeys for all commands that an increment must save.
func (v *View) NewChanges(after uint64) NewKeys { return v.changes.after(after) }

// LastChange returns the index of the last of those commands in the view, or a later one.
func (v *View) LastChange() uint64 {
	l := v.changes
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.spans) == 0 {
		return l.from
	}
	return min(l.spans[len(l.spans)-1].last, v.Index())
}

// isBookkeeping reports whether a command only counts or observes. Such a command causes no
// increment.
func isBookkeeping(command Command) bool {
	switch c := command.(type) {
	case *Group, *PutBatch, *CountEncryptions, *CountBridgeFailures, *NoteAPIKeyUses, *AdvanceWebhook, *DigestState, *SetUnitDown, *ReportStall, *RegisterUnit, *NoteSetting, *NoteSiteLink:
		return true
	case *ChangeVaults:
		return len(c.Put) == 1 && c.Put[0].Kind.row().isBookkeeping
	}
	return false
}

// noteChange is like noteNewKeys for View.NewChanges.
func (s *Store) noteChange(t *tx, command Command) {
	if isBookkeeping(command) && !endsChains(&s.control.cluster, &t.control.cluster) {
		return
	}
	var at Time
	if c, ok := command.(timedCommand); ok {
		at = c.proposedAt()
	}
	s.changes.add(t.index, 1, cmp.Or(at, TimeOf(t.entry.AppendedAt)))
}
