package fsm

import (
	"errors"
	"hash/maphash"
	"sync/atomic"
)

// MaxCachedSize is the size in bytes of the largest record that views keep in memory after they
// have decoded it. Larger records of keys have a cache of their own.
const MaxCachedSize = 2048

// recordSlots is how many such records there are at most.
const recordSlots = 8192

// recordCache keeps decoded records for as long as no command changes them. All views of one Pebble
// store share it, whatever their index.
//
// Each key of the store belongs to one slot. A slot has one record, and "changed": the index of the
// last command that changed any key of the slot. The apply goroutine sets it before a view can show
// the command. So two views have the same record if changed ≤ the index of the older view.
type recordCache struct {
	seed          maphash.Seed
	slots         [recordSlots]cacheSlot
	prefixChanged [256]atomic.Uint64 // the index of the last command that changed a range of keys, by their first byte
	access        *accessChanges
	large         largeKeyCache
}

type cacheSlot struct {
	changed atomic.Uint64
	record  atomic.Pointer[cachedRecord]
}

type cachedRecord struct {
	key   string
	value any
	index uint64 // of the view from which it was read
}

func newRecordCache() *recordCache {
	return &recordCache{seed: maphash.MakeSeed(), access: new(accessChanges), large: largeKeyCache{byID: map[ID]*largeKey{}}}
}

func (c *recordCache) slot(key []byte) *cacheSlot {
	return &c.slots[maphash.Bytes(c.seed, key)%recordSlots]
}

// noteChange notes that the command at index changes key.
func (c *recordCache) noteChange(key []byte, index uint64) {
	c.access.note(key, index)
	if c.slot(key).changed.Store(index); key[0] == prefixKey {
		c.large.forget(idAtEnd(key))
	}
}

// noteRangeChange notes that the command at index may change every key that begins with prefix.
func (c *recordCache) noteRangeChange(prefix byte, index uint64) {
	c.prefixChanged[prefix].Store(index)
	c.access.note([]byte{prefix}, index)
}

// getCached returns the value of a key in a view, or ErrNotFound. Unless the cache has the value,
// it calls decode. Callers share the result.
func getCached[T any](v *View, key []byte, decode func(key, value []byte) (T, error)) (decoded T, err error) {
	return getCachedWith(v, key, getBytes, decode)
}

// getCachedOrZero is like getCached for a record that is usually missing. It returns the zero value
// then, and the cache remembers that.
func getCachedOrZero[T any](v *View, key []byte) (T, error) {
	read := func(from reader, key []byte) ([]byte, error) {
		value, err := getBytes(from, key)
		if errors.Is(err, ErrNotFound) {
			return []byte{0xa0}, nil // a map without fields
		}
		return value, err
	}
	return getCachedWith(v, key, read, asRecord[T])
}

func getCachedWith[T any](v *View, key []byte, read func(reader, []byte) ([]byte, error), decode func(key, value []byte) (T, error)) (decoded T, err error) {
	slot := v.cache.slot(key)
	known := slot.record.Load() // first the record: its view may be newer than v, and changed must have every command of that view
	changed := max(slot.changed.Load(), v.cache.prefixChanged[key[0]].Load())
	if known != nil && changed <= min(known.index, v.appliedIndex) && known.key == string(key) {
		return known.value.(T), nil
	}
	value, err := read(v.snap.get(), key)
	if err != nil {
		return decoded, err
	}
	if decoded, err = decode(key, value); err == nil && changed <= v.appliedIndex && len(value) <= MaxCachedSize {
		slot.record.Store(&cachedRecord{string(key), decoded, v.appliedIndex})
	}
	return decoded, err
}

// asRecord and asBytes are arguments for getCached.
func asRecord[T any](key, value []byte) (record T, err error) {
	err = decodeRecord(key, value, &record)
	return record, err
}

func asBytes(_, value []byte) ([]byte, error) { return value, nil }
