package cryptounit

import (
	"runtime"
	"testing"
	"time"
)

// TestTheCacheAlsoCollectsTheCopiesOfLibraries keeps a copy of a key as package ecdsa does: until a
// cleanup of the key has run.
func TestTheCacheAlsoCollectsTheCopiesOfLibraries(t *testing.T) {
	collected := make(chan struct{})
	key, copied := new([64]byte), new([64]byte)
	runtime.AddCleanup(copied, func(c chan struct{}) { close(c) }, collected)
	runtime.AddCleanup(key, func(*[64]byte) {}, copied)
	new(keyCache).age()
	select {
	case <-collected:
	case <-time.After(20 * time.Second):
		t.Error("the copy is still in memory")
	}
}
