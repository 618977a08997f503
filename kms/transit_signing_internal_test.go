package kms

import (
	"context"
	"errors"
	"testing"

	"golang.org/x/sync/semaphore"

	"tumbler/fsm"
	"tumbler/internal/format/transitkey"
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

func TestOnlySlowSignaturesWaitForEachOther(t *testing.T) {
	c := &call{ctx: takeAll(t, signingSlots), view: emptyView(t)}
	for algorithm, want := range map[string]error{"rsa-2048": ErrUnavailable, "ecdsa-p384": ErrUnavailable, "ecdsa-p256": ErrInvalidField, "ed25519": ErrInvalidField} {
		var key fsm.Key // without a version, which a call finds out if it need not wait
		key.Metadata.Algorithm = algorithm
		if _, err := (&Batch{call: c, key: key}).inUnit(transitkey.Sign, Task{Item: Item{Version: 1}}); !errors.Is(translateError(err), want) {
			t.Errorf("%s: %v, want %v", algorithm, err, want)
		}
	}
}

func emptyView(t *testing.T) *fsm.View {
	t.Helper()
	store, err := fsm.Open(fsm.Config{Dir: t.TempDir()})
	if err != nil {
		t.Fatal(err)
	}
	view, err := store.View()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		view.Close()
		_ = store.Close()
	})
	return view
}
