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
	name   string
	number int
	id     string // "" if its creation got no answer
	// a data key, and its ciphertext under this root key. Both are nil before the first wrap
	data, wrapped []byte
	deleteSent    bool // a client has sent a request to delete the key
	isDeleted     bool // a node has confirmed that the key is deleted
}

// bucket returns the name prefix that the key shares with the other keys of its bucket. A client
// lists all keys of a bucket with one call.
func (k *key) bucket() string { return bucketName(k.number) }

func bucketName(number int) string { return fmt.Sprintf("b%06d-", number/bucketSize) }

// keys are the keys that clients have created. The methods are safe for concurrent use.
type keys struct {
	mu           sync.Mutex
	byName       map[string]*key
	alive        []*key // keys whose creation a node has confirmed. removeDeleted removes those that are deleted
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

func (s *keys) markDeleteSent(k *key) {
	s.mu.Lock()
	defer s.mu.Unlock()
	k.deleteSent = true
}

func (s *keys) wasDeleteSent(k *key) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return k.deleteSent
}

// markDeleted records that a node has confirmed the deletion of a key. Clients keep using the key
// until the next check, to see that it stays deleted.
func (s *keys) markDeleted(k *key) {
	s.mu.Lock()
	defer s.mu.Unlock()
	k.isDeleted = true
}

func (s *keys) saveWrapped(k *key, data, wrapped []byte) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if k.wrapped == nil { // keep the first one, which has seen the most rotations
		k.data, k.wrapped = data, wrapped
	}
}

func (s *keys) savedWrapped(k *key) (data, wrapped []byte) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return k.data, k.wrapped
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

// removeDeleted removes the keys that are deleted, and those whose creation was never confirmed. It
// returns their names.
func (s *keys) removeDeleted() (names []string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for name, k := range s.byName {
		if k.isDeleted || k.id == "" {
			delete(s.byName, name)
			names = append(names, name)
		}
	}
	s.alive = slices.DeleteFunc(s.alive, func(k *key) bool { return k.isDeleted })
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
