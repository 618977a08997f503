package cryptounit

import (
	"runtime"
	"sync"
	"time"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit/mechanism"
	"tumbler/cryptounit/order"
	"tumbler/internal/format/transitkey"
)

// A keyCache has two generations of at most keysPerGeneration keys. A key that is used moves to the
// newer one. The older one is dropped when the newer one is full, or after generationTime. So a key
// stays for at most twice that time after its last use.
const (
	keysPerGeneration = 1024 // a key takes up to 100 KiB, and most take less than 5
	generationTime    = 30 * time.Second
)

// openedKey is an EP11 key in the clear, or else a pair of the transit interface.
type openedKey struct {
	*mechanism.Key
	transit *transitkey.Key

	id     order.ID
	isSlow bool
	object ck.Template // of a stored key, see mechanism.Key.InObject. The cache does not keep it
}

// keyCache keeps opened keys by their blobs, since opening a key costs more than most operations
// with it. The keys are allocated in inSecret, so the garbage collector erases those that the cache
// drops. An idle process collects only every two minutes, so the cache starts collections. It is
// safe for concurrent use.
type keyCache struct {
	mu           sync.Mutex
	newer, older map[string]openedKey
	timer        *time.Timer // nil while the cache is empty
	closed       bool
}

func (c *keyCache) get(blob []byte) (key openedKey, ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if key, ok = c.newer[string(blob)]; ok {
		return key, true
	}
	if key, ok = c.older[string(blob)]; ok {
		c.addLocked(blob, key)
	}
	return key, ok
}

func (c *keyCache) add(blob []byte, key openedKey) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.closed {
		c.addLocked(blob, key)
	}
}

func (c *keyCache) addLocked(blob []byte, key openedKey) {
	if len(c.newer) == 0 || len(c.newer) == keysPerGeneration {
		if len(c.newer) > 0 {
			c.older = c.newer
		}
		c.newer = map[string]openedKey{}
	}
	c.newer[string(blob)] = key
	if c.timer == nil {
		c.timer = time.AfterFunc(generationTime, c.age)
	}
}

// age drops the older generation, and erases all keys that were dropped.
func (c *keyCache) age() {
	defer collectTwice()
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.older, c.newer, c.timer = c.newer, nil, nil; len(c.older) > 0 {
		c.timer = time.AfterFunc(generationTime, c.age)
	}
}

// close drops all keys for good, and begins to erase them. The timer goes on, and erases those that
// calls are still using now.
func (c *keyCache) close() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.newer, c.older, c.closed = nil, nil, true; c.timer != nil {
		go collectTwice() // the caller holds the unit's lock, so it must not wait
	}
}

// collectTwice starts a collection now, and another one a second later. Packages ecdsa and ed25519
// keep their own copy of a key. A cleanup drops that copy after the first collection, so only the
// second one erases it.
func collectTwice() {
	runtime.GC()
	time.AfterFunc(time.Second, runtime.GC)
}
