package fsm

import (
	"errors"
	"hash/maphash"
	"slices"
	"sync/atomic"
)

const (
	// keyIDFilterBits is the size of a keyIDFilter: 8 MiB. Among a million keys it mistakes 1.5% of
	// new ids for known ones, and 14% among ten million.
	keyIDFilterBits = 1 << 26
	// minBlobsToFilter is the number of blobs from which a store gets a keyIDFilter. A search in a
	// smaller store is cheap.
	minBlobsToFilter = 10_000
)

// keyIDFilter is a Bloom filter of the ids of all keys in one Pebble store. For each new key, every
// node checks that three ids are free. In Pebble that takes a search in every level.
//
// The filter is only in memory. The first new key after a start begins a scan of the store, and the
// filter rules out no id before that has ended. Its methods are safe for concurrent use.
type keyIDFilter struct {
	seed       maphash.Seed
	isWanted   atomic.Bool               // a command has tried to create a key since the start
	bits       atomic.Pointer[keyIDBits] // nil: the scan has not begun
	isComplete atomic.Bool
	isReplaced atomic.Bool // a snapshot has replaced the store, which ends the scan
}

type keyIDBits [keyIDFilterBits / 64]atomic.Uint64

func newKeyIDFilter() *keyIDFilter { return &keyIDFilter{seed: maphash.MakeSeed()} }

// position returns the bit of an id. Only the second half of the id counts: that is the same for
// the three ids of a request, so they need one bit.
func (f *keyIDFilter) position(id []byte) (word, mask uint64) {
	bit := maphash.Bytes(f.seed, id[len(id)/2:]) % keyIDFilterBits
	return bit / 64, 1 << (bit % 64)
}

// add records an id. Call it before the store has the key's record.
func (f *keyIDFilter) add(id []byte) {
	if bits := f.bits.Load(); bits != nil {
		word, mask := f.position(id)
		bits[word].Or(mask)
	}
}

// rulesOut reports whether it is certain that no key has one of the ids.
func (f *keyIDFilter) rulesOut(ids []ID) bool {
	return f.isComplete.Load() && !slices.ContainsFunc(ids, func(id ID) bool {
		word, mask := f.position(id[:])
		return f.bits.Load()[word].Load()&mask != 0
	})
}

// fillKeyIDFilter begins the scan for the filter, if that is due. The apply goroutine calls it
// after a commit, with mu locked. So each record is either in the store already, or passes add.
func (s *Store) fillKeyIDFilter() {
	f := s.keyIDs
	if !f.isWanted.Load() || f.bits.Load() != nil || s.control.cluster.NextBlob < minBlobsToFilter || s.stopped != nil {
		return
	}
	f.bits.Store(new(keyIDBits))
	from := stoppingReader{s.db, s} // no snapshot, which would keep deleted blobs: records of keys are never removed
	s.views.Go(func() {
		err := scanPrefix(from, dbKey(prefixKey), func(key, _ []byte) (bool, error) {
			if f.isReplaced.Load() {
				return false, ErrStopped
			}
			f.add(key[1:])
			return true, nil
		})
		if f.isComplete.Store(err == nil); err != nil && !errors.Is(err, ErrStopped) {
			s.config.Logger.Warn("cannot read the ids of all keys, so new keys take longer until the next start", "error", err)
		}
	})
}
