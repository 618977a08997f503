package fsm

import (
	"crypto/sha256"
	"errors"
	"sync"
)

// maxLargeKeyBytes limits the stored size of all records in a largeKeyCache. That is room for about
// 100 keys with 2,000 versions. Decoded, they take up to twice as much memory.
const maxLargeKeyBytes = 24 << 20

// largeKeyCache is the part of a recordCache for the records of keys above MaxCachedSize. To decode
// and hash one costs as much as hundreds of wraps, so they share no slots with other records. A
// record leaves the cache when a command changes it, or at random to make room.
type largeKeyCache struct {
	mu    sync.RWMutex
	byID  map[ID]*largeKey
	bytes int
}

// largeKey is a record with the results that would take a pass over its versions.
type largeKey struct {
	key     Key
	size    int
	since   uint64 // every view from this index on has the record
	digest  func() Digest
	numbers func() map[ID]uint32 // of the versions
}

func newLargeKey(k Key, size int) *largeKey {
	return &largeKey{
		key: k, size: size,
		digest: sync.OnceValue(func() Digest { return sha256.Sum256(k.AuthenticatedData()) }),
		numbers: sync.OnceValue(func() map[ID]uint32 {
			numbers := make(map[ID]uint32, len(k.Versions))
			for _, v := range k.Versions {
				numbers[v.ID] = v.Number
			}
			return numbers
		}),
	}
}

func (c *largeKeyCache) forget(id ID) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.forgetLocked(id)
}

func (c *largeKeyCache) forgetLocked(id ID) {
	if known := c.byID[id]; known != nil {
		c.bytes -= known.size
		delete(c.byID, id)
	}
}

// largeKey returns the record that the state has at an index, or nil if the cache lacks it.
func (c *recordCache) largeKey(id ID, index uint64) *largeKey {
	c.large.mu.RLock()
	defer c.large.mu.RUnlock()
	known := c.large.byID[id]
	if known == nil || index < known.since || c.prefixChanged[prefixKey].Load() > known.since {
		return nil
	}
	return known
}

// decodeKey decodes the record of a key that the state has at an index. It keeps a large one,
// unless a later command may have changed it.
func (c *recordCache) decodeKey(key, value []byte, index uint64) (Key, error) {
	k, err := asRecord[Key](key, value)
	if err != nil || len(value) <= MaxCachedSize || len(k.Versions) == 0 {
		return k, err
	}
	entry, large := newLargeKey(k, len(value)), &c.large
	large.mu.Lock() // noteChange sets the index of the slot first, and then takes this lock
	defer large.mu.Unlock()
	if entry.since = max(c.slot(key).changed.Load(), c.prefixChanged[prefixKey].Load()); entry.since > index {
		return k, nil
	}
	large.forgetLocked(idAtEnd(key))
	for id := range large.byID {
		if large.bytes+entry.size <= maxLargeKeyBytes {
			break
		}
		large.forgetLocked(id)
	}
	large.byID[idAtEnd(key)], large.bytes = entry, large.bytes+entry.size
	return k, nil
}

// keyRecord returns the record of a key, even if it was purged.
func (v *View) keyRecord(id ID) (Key, error) {
	if known := v.cache.largeKey(id, v.appliedIndex); known != nil {
		return known.key, nil
	}
	return getCached(v, dbKey(prefixKey, id[:]), func(key, value []byte) (Key, error) {
		return v.cache.decodeKey(key, value, v.appliedIndex)
	})
}

// sharedKey is like tx.key for a command that only reads the record, which it shares with views.
func (t *tx) sharedKey(id ID) (k Key, err error) {
	if t.entry == nil { // a restore also writes past the cache
		return t.key(id, 0)
	}
	if known := t.store.records.largeKey(id, t.index); known != nil {
		k = known.key
	} else {
		key, value := dbKey(prefixKey, id[:]), []byte(nil)
		if value, err = getBytes(t.from, key); err == nil {
			k, err = t.store.records.decodeKey(key, value, t.index-1)
		}
	}
	if errors.Is(err, ErrNotFound) || k.Purged {
		return k, ErrKeyNotFound
	}
	return k, err
}

// entryOf returns the entry of the cache from which a view has returned k, or nil.
func (v *View) entryOf(k *Key) *largeKey {
	known := v.cache.largeKey(k.ID, v.appliedIndex)
	if known == nil || k.Revision != known.key.Revision ||
		len(k.Versions) != len(known.key.Versions) || &k.Versions[0] != &known.key.Versions[0] {
		return nil
	}
	return known
}

// KeyDigest returns the SHA-256 of k.AuthenticatedData, and whether the record is larger than
// MaxCachedSize. It hashes a large record only once. k must be as a view has returned it.
func (v *View) KeyDigest(k *Key) (_ Digest, isLarge bool) {
	if known := v.entryOf(k); known != nil {
		return known.digest(), true
	}
	data := k.AuthenticatedData()
	return sha256.Sum256(data), len(data) > MaxCachedSize
}

// VersionByID returns a version of a key, and whether the key has it. If a view has returned k, it
// takes no longer with many versions.
func (v *View) VersionByID(k *Key, id ID) (KeyVersion, bool) {
	if current := k.CurrentVersion(); current.ID == id {
		return current, len(k.Versions) > 0
	}
	if known := v.entryOf(k); known != nil {
		return k.Version(known.numbers()[id])
	}
	return k.Version(k.VersionNumber(id))
}
