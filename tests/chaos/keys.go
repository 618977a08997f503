//go:build linux

package main

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
)

// key is a root key that the clients use.
type key struct {
	name     string
	number   int
	id       string       // "" if its creation got no answer
	wraps    []wrappedKey // the first of each version, and all since the last check
	versions int          // how many a node has acknowledged
	endSent  bool         // a client has sent a request to delete or disable the key
	hasEnded bool         // a node has answered that the key is deleted or disabled
}

// wrappedKey is a data key in base64, and its ciphertext under a version of a root key.
type wrappedKey struct {
	data, ciphertext []byte
	version          string
}

// bucket returns the name prefix that the key shares with the other keys of its bucket. A client
// lists all keys of a bucket with one call.
func (k *key) bucket() string { return bucketName(k.number) }

func bucketName(number int) string { return fmt.Sprintf("b%06d-", number/bucketSize) }

// keys are the keys that clients have created. The methods are safe for concurrent use.
type keys struct {
	mu           sync.Mutex
	byName       map[string]*key
	alive        []*key // keys whose creation a node has confirmed. prune removes those that are deleted
	nextNumber   int
	createdCount int
}

// newKey returns a key with a new name. The caller then creates it in the cluster.
func (s *keys) newKey() *key {
	s.mu.Lock()
	defer s.mu.Unlock()
	k := &key{name: fmt.Sprintf("%s%d", bucketName(s.nextNumber), s.nextNumber), number: s.nextNumber}
	s.nextNumber++
	s.createdCount++
	s.byName[k.name] = k
	return k
}

func (s *keys) markCreated(k *key, id string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if k.id == "" {
		k.id = id
		s.alive = append(s.alive, k)
	}
}

// markFound records the ID of a key that a list contains although its creation got no answer.
func (s *keys) markFound(name, id string) {
	s.mu.Lock()
	k := s.byName[name]
	s.mu.Unlock()
	s.markCreated(k, id)
}

// discard removes a key whose creation was rejected.
func (s *keys) discard(k *key) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.byName, k.name)
	s.createdCount--
}

// random returns a random key of alive, or nil if there is none.
func (s *keys) random(random *rand.Rand) *key {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.alive) == 0 {
		return nil
	}
	return s.alive[random.IntN(len(s.alive))]
}

func (s *keys) markEndSent(k *key) {
	s.mu.Lock()
	defer s.mu.Unlock()
	k.endSent = true
}

func (s *keys) wasEndSent(k *key) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return k.endSent
}

// markEnded records that a node has called a key deleted or disabled. Clients keep using the key
// until the next check, to see that it stays so.
func (s *keys) markEnded(k *key) {
	s.mu.Lock()
	defer s.mu.Unlock()
	k.hasEnded = true
}

func (s *keys) addVersion(k *key) {
	s.mu.Lock()
	defer s.mu.Unlock()
	k.versions++
}

func (s *keys) saveWrapped(k *key, w wrappedKey) {
	s.mu.Lock()
	defer s.mu.Unlock()
	k.wraps = append(k.wraps, w)
}

func (s *keys) savedWrapped(k *key) []wrappedKey {
	s.mu.Lock()
	defer s.mu.Unlock()
	return k.wraps
}

// inBucket returns the names of all keys in a bucket.
func (s *keys) inBucket(bucket string) (names []string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for name := range s.byName {
		if len(name) > len(bucket) && name[:len(bucket)] == bucket {
			names = append(names, name)
		}
	}
	return names
}

func (s *keys) all() (all []*key) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, k := range s.byName {
		all = append(all, k)
	}
	return all
}

// prune removes the keys that are deleted or disabled, and those whose creation was never
// confirmed, and returns their names. Of the wraps of a version it keeps the first, which has seen
// the most rotations. The clients must be paused.
func (s *keys) prune() (names []string) {
	for _, k := range s.all() {
		k.wraps = slices.CompactFunc(k.wraps, func(a, b wrappedKey) bool { return a.version == b.version })
	}
	return s.remove(func(k *key) bool { return k.hasEnded || k.id == "" })
}

// remove removes the keys that match, and returns their names.
func (s *keys) remove(matches func(*key) bool) (names []string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for name, k := range s.byName {
		if matches(k) {
			delete(s.byName, name)
			names = append(names, name)
		}
	}
	s.alive = slices.DeleteFunc(s.alive, matches)
	return names
}

func (s *keys) count() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.alive)
}

func (s *keys) total() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.createdCount
}
