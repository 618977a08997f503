package card

import (
	"errors"
	"testing"
)

// TestLastPINTryNeedsPermission uses the flags of PKCS #11 directly, because SoftHSM2 never locks a
// card.
func TestLastPINTryNeedsPermission(t *testing.T) {
	const low, final, locked = 0x10000, 0x20000, 0x40000
	for flags, want := range map[uint]struct {
		refused, asked error // errors without and with AllowLastTry
		warned         bool  // whether there is a warning with AllowLastTry
	}{
		0x42d:                {},
		low:                  {warned: true},
		low | final:          {refused: ErrLastTry, warned: true},
		final:                {refused: ErrLastTry, warned: true},
		locked:               {refused: ErrLocked, asked: ErrLocked},
		low | final | locked: {refused: ErrLocked, asked: ErrLocked},
	} {
		warned := 0
		ask := Prompter{Warn: func(string) { warned++ }}
		if err := ask.checkPINState(ID{Label: "alice"}, parsePINState(flags)); !errors.Is(err, want.refused) {
			t.Errorf("flags %x: got error %v, want %v", flags, err, want.refused)
		}
		ask.AllowLastTry, warned = true, 0
		if err := ask.checkPINState(ID{Label: "alice"}, parsePINState(flags)); !errors.Is(err, want.asked) || warned > 0 != want.warned {
			t.Errorf("flags %x with AllowLastTry: got error %v, want %v; %d warnings", flags, err, want.asked, warned)
		}
	}
	if err := wrongPINError(ID{}, pinLocked); !errors.Is(err, ErrLocked) {
		t.Error(err)
	}
	for _, s := range []pinState{pinOK, pinWasWrong, pinLastTry} {
		if err := wrongPINError(ID{}, s); !errors.Is(err, ErrWrongPIN) || errors.Is(err, ErrLocked) {
			t.Error(err)
		}
	}
}
