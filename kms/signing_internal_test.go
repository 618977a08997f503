package kms

import (
	"context"
	"errors"
	"testing"
)

func TestOnlyFewRSAKeysAreGeneratedAtOnce(t *testing.T) {
	for range cap(rsaSlots) {
		rsaSlots <- struct{}{}
		t.Cleanup(func() { <-rsaSlots })
	}
	gone, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := newSigningKey(gone, "rsa-2048"); !errors.Is(err, ErrUnavailable) {
		t.Errorf("a caller who has left gets the error %v", err)
	}
}
