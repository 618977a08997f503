package fsm

import (
	"math"
	"slices"

	"github.com/cockroachdb/pebble/v2"

	"tumbler/internal/format/recordlist"
)

// This file stores the lists of package recordlist, for the kinds that have the column places.
// After prefixRecordList a key has one of these bytes, and then the parent, the kind, recordlist.By
// and recordlist.Value.
const (
	recordListCount byte = 0 // nothing more → counter
	recordListEntry byte = 1 // position → id of the record
)

func recordListKey(what byte, l recordlist.List) []byte {
	return dbKey(prefixRecordList, []byte{what}, l.Parent[:], []byte{l.Kind, byte(l.By)}, l.Value[:])
}

// recordListBounds returns what comes before the position in the keys of a list, and their range.
func recordListBounds(l recordlist.List) (prefix, lower, upper []byte) {
	switch l.By {
	case recordlist.Name:
		prefix = namePrefix(RecordKind(l.Kind), l.Parent)
	case recordlist.ID:
		prefix = dbKey(prefixRecordUser, l.Parent[:], []byte{l.Kind})
	case recordlist.Term:
		prefix = termPrefix(l.Parent, Term(l.Value))
	case recordlist.Created, recordlist.Updated, recordlist.Expiration, recordlist.Attribute, recordlist.State, recordlist.Template,
		recordlist.Keystore, recordlist.InSync, recordlist.OutOfSync, recordlist.Pending, recordlist.Exposed:
		prefix = recordListKey(recordListEntry, l)
	}
	if upper = prefixEnd(prefix); l.Until != "" {
		upper = slices.Concat(prefix, []byte(max(l.From, l.Until)))
	}
	return prefix, slices.Concat(prefix, []byte(l.From)), upper
}

// listKeys returns the keys of the record's entries in lists, and of the counters that include it.
func (r *VaultRecord) listKeys() (entries, counters [][]byte) {
	places := r.Kind.row().places
	if places == nil {
		return nil, nil
	}
	l := recordlist.List{Parent: r.Vault, Kind: uint8(r.Kind), By: recordlist.Name}
	counters = append(counters, recordListKey(recordListCount, l))
	for _, p := range places(r.Body) {
		l.By, l.Value = p.By, p.Value
		entries = append(entries, append(recordListKey(recordListEntry, l), p.Time+r.Name...))
		if p.By.IsCounted() {
			counters = append(counters, recordListKey(recordListCount, l))
		}
	}
	return entries, counters
}

// updateRecordLists notes the change of the record with an id, if the lists cover it yet. before is
// empty for a new record, and after for a deleted one.
func (t *tx) updateRecordLists(id ID, before, after *VaultRecord) {
	if t.isIndexed(indexOfRecords, dbKey(prefixVaultRecord, id[:])) {
		t.moveInRecordLists(before, after)
	}
}

func (t *tx) addToRecordLists(r *VaultRecord) { t.moveInRecordLists(&VaultRecord{}, r) }

func (t *tx) moveInRecordLists(before, after *VaultRecord) {
	oldEntries, oldCounters := before.listKeys()
	entries, counters := after.listKeys()
	for _, key := range keysNotIn(oldEntries, entries) {
		t.remove(key)
	}
	for _, key := range keysNotIn(entries, oldEntries) {
		t.putBytes(key, after.ID[:])
	}
	for _, key := range keysNotIn(oldCounters, counters) {
		t.addCount(key, -1)
	}
	for _, key := range keysNotIn(counters, oldCounters) {
		t.addCount(key, +1)
	}
}

// HasRecordLists reports whether the state has all lists of records. Otherwise only those may be
// read that it has at every feature level.
func (v *View) HasRecordLists() bool { return v.hasIndex(indexOfRecords) }

// CountRecords returns the length of a list. If no counter has it, it counts the entries, and
// returns math.MaxInt as soon as there are more than most.
func (v *View) CountRecords(l recordlist.List, most int) (count int, err error) {
	isWhole := l.From == "" && l.Until == ""
	if isWhole && l.By == l.By.Order() { // these lists have the same records
		l.By = recordlist.Name
	}
	if isWhole && l.By.IsCounted() && v.HasRecordLists() && RecordKind(l.Kind).row().places != nil {
		return readCount(v.snap.get(), recordListKey(recordListCount, l))
	}
	_, lower, upper := recordListBounds(l)
	err = scanRange(v.snap.get(), lower, upper, func(_, _ []byte) (bool, error) {
		if count++; count > most {
			count = math.MaxInt
		}
		return count != math.MaxInt, nil
	})
	return count, err
}

// SeekRecords calls use with a reader of the lists of records. The view must stay open meanwhile.
func (v *View) SeekRecords(use func(recordlist.Seeker) error) error {
	iter, err := v.snap.get().NewIter(nil)
	if err != nil {
		return err
	}
	defer iter.Close()
	return use(&recordSeeker{iter: iter})
}

type recordSeeker struct {
	iter   *pebble.Iterator
	list   recordlist.List // whose bounds iter has
	prefix []byte          // of its keys
}

func (s *recordSeeker) From(l recordlist.List, position string) (recordlist.Entry, error) {
	return s.seek(l, position, s.iter.SeekGE)
}

func (s *recordSeeker) Before(l recordlist.List, position string) (recordlist.Entry, error) {
	return s.seek(l, position, s.iter.SeekLT)
}

func (s *recordSeeker) seek(l recordlist.List, position string, move func([]byte) bool) (recordlist.Entry, error) {
	if s.prefix == nil || l != s.list {
		prefix, lower, upper := recordListBounds(l)
		s.iter.SetBounds(lower, upper)
		s.list, s.prefix = l, prefix
	}
	if !move(slices.Concat(s.prefix, []byte(position))) {
		return recordlist.Entry{}, s.iter.Error()
	}
	value, err := s.iter.ValueAndErr()
	return recordlist.Entry{Position: string(s.iter.Key()[len(s.prefix):]), ID: idAtEnd(value)}, err
}
