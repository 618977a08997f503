package fsm

import (
	"bytes"
	"errors"
	"maps"
	"slices"
)

// indexID is the number of a row of onlineIndexes. The state contains the numbers: never use one
// again for something else.
type indexID uint8

const (
	indexOfKeys       indexID = 1
	indexOfRecords    indexID = 2
	indexOfAPIKeys    indexID = 3
	indexOfSignIns    indexID = 4
	indexOfSessions   indexID = 5
	indexOfRegistered indexID = 6

	indexOfSignedOrders indexID = 7
)

// onlineIndexes describes the indexes that a running cluster builds after an upgrade. To add one:
//
//   - Add its row with the next number.
//   - Wherever a command stores or removes one of its records, change the entries and counters
//     only if tx.isIndexed is true for the key of that record. BuildIndexes reaches the others.
//   - Read the index only if hasIndex is true.
//
// Both methods return false below the row's level. docs/design/indexes.md has the reasons.
var onlineIndexes = [...]onlineIndex{
	indexOfKeys: {name: "keys", level: IndexLevel, records: prefixKey,
		prefixes: []byte{prefixListCount, prefixList}, add: decoding((*tx).addToLists)},
	indexOfRecords: {name: "records of services", level: IndexLevel, records: prefixVaultRecord,
		prefixes: []byte{prefixRecordList}, add: decoding((*tx).addToRecordLists)},
	indexOfAPIKeys: {name: "API keys", level: IndexLevel, records: prefixAPIKey,
		prefixes: []byte{prefixAccessList, prefixAccessCount}, add: (*tx).indexAccessRecord},
	indexOfSignIns: {name: "sign-in rules", level: IndexLevel, records: prefixSignIn,
		prefixes: []byte{prefixAccessList, prefixAccessCount}, add: (*tx).indexAccessRecord},
	indexOfSessions: {name: "sessions", level: IndexLevel, records: prefixKnownToken,
		prefixes: []byte{prefixAccessList, prefixAccessCount}, add: (*tx).indexAccessRecord},
	indexOfRegistered: {name: "registrations", level: IndexLevel, records: prefixRegistered,
		prefixes: []byte{prefixRegisteredIn}, add: (*tx).indexRegistered},
	indexOfSignedOrders: {name: "orders", level: IndexLevel, records: prefixOrder,
		prefixes: []byte{prefixSignedOrder}, add: decoding((*tx).indexSignedOrder)},
}

// onlineIndex is a row of onlineIndexes.
type onlineIndex struct {
	name     string // for people
	level    uint32 // see commandType.level
	records  byte   // the prefix of the records that it indexes
	prefixes []byte // of its entries and counters. A salvage clears them: store nothing else there
	// add adds the entries and counts of one record, and must not reject it. tx.isIndexed is still
	// false for the record. The bytes are valid until add returns.
	add func(t *tx, key, value []byte) error
}

// decoding returns an onlineIndex.add that decodes the record.
func decoding[T any](add func(*tx, *T)) func(*tx, []byte, []byte) error {
	return func(t *tx, key, value []byte) error {
		record, err := asRecord[T](key, value)
		if err == nil {
			add(t, &record)
		}
		return err
	}
}

// indexProgress says how much of an index is built. The zero value means nothing.
type indexProgress struct {
	IsComplete bool   `cbor:"1,keyasint,omitzero"`
	Next       []byte `cbor:"2,keyasint,omitempty"` // the index has the records before this key
	Records    uint64 `cbor:"3,keyasint,omitzero"`  // how many BuildIndexes has read
}

// builtIndexes is the record with the progress of all indexes.
type builtIndexes struct {
	Progress map[indexID]indexProgress `cbor:"1,keyasint"`
}

// isIndexed reports whether an index covers the record with this key of the store.
func (t *tx) isIndexed(id indexID, key []byte) bool {
	p := t.control.indexes.Progress[id]
	return p.IsComplete || bytes.Compare(key, p.Next) < 0
}

// hasIndex reports whether an index is complete.
func (c *controlState) hasIndex(id indexID) bool { return c.indexes.Progress[id].IsComplete }
func (t *tx) hasIndex(id indexID) bool           { return t.control.hasIndex(id) }
func (v *View) hasIndex(id indexID) bool         { return v.control.hasIndex(id) }

// missingIndexes returns the indexes that the feature level allows, and that are not complete.
func (c *controlState) missingIndexes() (ids []indexID) {
	for i, row := range onlineIndexes {
		if id := indexID(i); row.add != nil && row.level <= c.cluster.FeatureLevel && !c.hasIndex(id) {
			ids = append(ids, id)
		}
	}
	return ids
}

func (t *tx) setProgress(id indexID, p indexProgress) {
	all := builtIndexes{Progress: map[indexID]indexProgress{}}
	maps.Copy(all.Progress, t.control.indexes.Progress) // readers share the old map
	all.Progress[id] = p
	t.copyControl().indexes = all
	t.put(dbKey(prefixBuiltIndexes), all)
}

// startWithIndexes marks the indexes of a new cluster as complete. Call it before the first record
// is stored.
func (t *tx) startWithIndexes() {
	for _, id := range t.control.missingIndexes() {
		t.setProgress(id, indexProgress{IsComplete: true})
	}
}

// These limits keep one BuildIndexes short, since all other commands wait for it. They are part of
// its effect, so they must never change.
const (
	maxBuildRecords = 4096
	maxBuildBytes   = 1 << 20 // it stops after the record that exceeds this
)

// BuildIndexes adds up to Limit records to the indexes that are not complete. Limit is 1 to 4,096.
// Result.Count says how many records it has read.
type BuildIndexes struct {
	Limit uint32 `cbor:"1,keyasint"`
}

func (c *BuildIndexes) apply(t *tx) error {
	if c.Limit == 0 || c.Limit > maxBuildRecords {
		return ErrInvalid.with("a limit of %d records, not 1 to %d", c.Limit, maxBuildRecords)
	}
	size := 0
	for _, id := range t.control.missingIndexes() {
		row, p := &onlineIndexes[id], t.control.indexes.Progress[id]
		from := p.Next
		if len(from) == 0 {
			from = dbKey(row.records)
		}
		p.IsComplete, p.Next = true, nil
		err := scanRange(t.from, from, dbKey(row.records+1), func(key, value []byte) (bool, error) {
			if t.result.Count == uint64(c.Limit) || size > maxBuildBytes {
				p.IsComplete, p.Next = false, slices.Clone(key)
				return false, nil
			}
			t.result.Count, p.Records, size = t.result.Count+1, p.Records+1, size+len(value)
			if err := row.add(t, key, value); !errors.Is(err, ErrUndecodable) {
				return true, err
			}
			return true, nil // nobody can use this record, and it would stop the node at every start
		})
		if t.setProgress(id, p); err != nil || !p.IsComplete {
			return err
		}
	}
	return nil
}

// isIndexStep is like isRewrapStep for a BuildIndexes that has completed no index.
func (t *tx) isIndexStep(command Command, before *controlState) bool {
	_, builds := command.(*BuildIndexes)
	return builds && len(t.control.missingIndexes()) == len(before.missingIndexes())
}

// MissingIndexes returns the names of the indexes that BuildIndexes has yet to complete, in the
// order in which it builds them, and how many records it has read for the first.
func (v *View) MissingIndexes() (names []string, records uint64) {
	for i, id := range v.control.missingIndexes() {
		if names = append(names, onlineIndexes[id].name); i == 0 {
			records = v.control.indexes.Progress[id].Records
		}
	}
	return names, records
}

// indexPrefixes returns the prefixes of all that BuildIndexes writes.
func indexPrefixes() []byte {
	prefixes := []byte{prefixBuiltIndexes}
	for _, row := range onlineIndexes {
		prefixes = append(prefixes, row.prefixes...)
	}
	return prefixes
}

// rebuildIndexes builds all of onlineIndexes again from the mended records.
func (m *mender) rebuildIndexes() {
	m.clear(indexPrefixes()...)
	m.publish()
	for control := m.store.control; m.err == nil && len(control.missingIndexes()) > 0; {
		b := m.db.NewIndexedBatch()
		t := &tx{from: b, store: m.store, control: control, index: m.store.applied}
		err := (&BuildIndexes{Limit: maxBuildRecords}).apply(t)
		m.err = errors.Join(err, t.close(), t.write(b), commitBatch(b), b.Close())
		if control = t.control; m.stop != nil {
			m.found(m.stop())
		}
	}
	m.publish()
}
