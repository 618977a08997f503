package fsm

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"sync"

	"github.com/cockroachdb/pebble/v2"
)

// errSuperseded is the result of a digest if a later one was requested before the node began to
// compute it.
var errSuperseded = errors.New("the digest was not computed, since a later one was requested: retry")

// stateDigest is the digest of the state at one log index.
type stateDigest struct {
	state *pebble.Snapshot // nil before the entry is committed, and once the digest is done
	views *sync.WaitGroup  // the Store.views that counts state as an open view

	done chan struct{} // closed when sum and err are set
	sum  [32]byte
	err  error
}

// finish sets the result, and releases the snapshot of the state.
func (d *stateDigest) finish(sum [32]byte, err error) {
	d.sum, d.err = sum, errors.Join(err, d.state.Close())
	d.views.Done()
	d.state, d.views = nil, nil
	close(d.done)
}

// maxDigests is the number of digests that the store keeps.
const maxDigests = 16

// registerDigest adds a digest that is not computed yet, so that DigestAt can wait for it. Call it
// before the entry is committed: a caller that waits for the entry must find the digest.
func (s *Store) registerDigest(index uint64) *stateDigest {
	d := &stateDigest{done: make(chan struct{})}
	s.mu.Lock()
	defer s.mu.Unlock()
	for old := range s.digests {
		if len(s.digests) >= maxDigests && old+maxDigests < index {
			delete(s.digests, old)
		}
	}
	s.digests[index] = d
	return d
}

// startDigest starts to compute a digest of the committed state in another goroutine. Auditors can
// request digests faster than a node can compute them. So the node computes one at a time. Of the
// digests that wait, it computes only the newest.
func (s *Store) startDigest(d *stateDigest) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.views.Add(1)
	d.state, d.views = s.db.NewSnapshot(), s.views
	if !s.digesting {
		s.digesting = true
		go s.computeDigests(d)
		return
	}
	if s.nextDigest != nil {
		s.nextDigest.finish([32]byte{}, errSuperseded)
	}
	s.nextDigest = d
}

// computeDigests computes a digest, and continues with nextDigest.
func (s *Store) computeDigests(d *stateDigest) {
	for d != nil {
		d.finish(hashState(stoppingReader{d.state, s}))
		s.mu.Lock()
		d, s.nextDigest = s.nextDigest, nil
		s.digesting = d != nil
		s.mu.Unlock()
	}
}

// stoppingReader ends a scan when the store stops. Close waits for a digest, and that of millions
// of keys takes minutes.
type stoppingReader struct {
	reader
	store *Store
}

func (r stoppingReader) NewIter(o *pebble.IterOptions) (*pebble.Iterator, error) {
	if err := r.store.checkStopped(); err != nil {
		return nil, err
	}
	return r.reader.NewIter(o)
}

// hashState returns the SHA-256 of all records except the results of commands. A node with another
// release may describe an error in other words, and must still have the same digest.
func hashState(from reader) (sum [32]byte, err error) {
	return hashRanges(from, [][2][]byte{{nil, {prefixResult}}, {{prefixResult + 1}, nil}})
}

// hashRanges returns the SHA-256 of all keys and values in ranges of keys, each after its length. A
// range has its first key, and the key after its last one; nil: it has no limit there.
func hashRanges(from reader, ranges [][2][]byte) (sum [32]byte, err error) {
	h := sha256.New()
	var length [8]byte
	add := func(b []byte) {
		binary.BigEndian.PutUint64(length[:], uint64(len(b)))
		h.Write(length[:])
		h.Write(b)
	}
	for _, r := range ranges {
		err := scanRange(from, r[0], r[1], func(key, value []byte) (bool, error) {
			add(key)
			add(value)
			return true, nil
		})
		if err != nil {
			return sum, err
		}
	}
	h.Sum(sum[:0])
	return sum, nil
}

// DigestAt waits until this node has computed the digest of the state at the index of a
// DigestState, and returns it. It returns ErrNotFound if the node applied that entry long ago, or
// before its last start. If many digests are requested at once, the node does not compute all: the
// error then says to retry.
func (s *Store) DigestAt(ctx context.Context, index uint64) (sum [32]byte, err error) {
	if err := s.WaitApplied(ctx, index); err != nil {
		return sum, err
	}
	s.mu.RLock()
	d := s.digests[index]
	s.mu.RUnlock()
	if d == nil {
		return sum, fmt.Errorf("%w: digest at index %d", ErrNotFound, index)
	}
	select {
	case <-ctx.Done():
		return sum, ctx.Err()
	case <-d.done:
		return d.sum, d.err
	}
}

// Digest returns the SHA-256 of all records that accepted commands change: all but the last command
// and the results.
func (v *View) Digest() ([32]byte, error) {
	return hashRanges(v.snap.get(), [][2][]byte{{nil, {prefixMeta}}, {{prefixMeta + 1}, {prefixResult}}, {{prefixResult + 1}, nil}})
}
