package core

import (
	"context"
	"errors"
	"testing"

	"golang.org/x/sync/semaphore"

	"tumbler/fsm"
)

// takeAll takes all slots until the test ends, and returns the context of a caller who has left.
func takeAll(t *testing.T, s *semaphore.Weighted) context.Context {
	for s.TryAcquire(1) {
		t.Cleanup(func() { s.Release(1) })
	}
	gone, cancel := context.WithCancel(t.Context())
	cancel()
	return gone
}

func TestOnlyFewRSAKeysAreGeneratedAtOnce(t *testing.T) {
	if _, _, err := generateMaterial(takeAll(t, generatingSlots), &fsm.KeyMetadata{Algorithm: "rsa-2048"}); !errors.Is(err, ErrUnavailable) {
		t.Errorf("a caller who has left gets the error %v", err)
	}
}
