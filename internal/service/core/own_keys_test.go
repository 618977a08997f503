package core

import (
	"testing"

	"tumbler/fsm"
)

func TestOnlyTheNewestTokenKeysStay(t *testing.T) {
	t.Parallel()
	for versions, oldest := range map[uint32]uint32{1: 1, 250: 1, 251: 2, 1000: 751} {
		var key fsm.Key
		for n := range versions {
			key.Versions = append(key.Versions, fsm.KeyVersion{Number: n + 1})
		}
		if got := new(call).oldestTokenVersion(key); got != oldest {
			t.Errorf("of %d valid versions, the oldest that stays is %d, want %d", versions, got, oldest)
		}
	}
}
