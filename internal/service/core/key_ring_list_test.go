package core

import "testing"

func FuzzKeyRingCursor(f *testing.F) {
	valid := keyRingCursor(KeyRing{Name: "shop"}.Position())
	for _, seed := range []string{valid, valid + "\n", "AAAA"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, cursor string) {
		if position, err := parseKeyRingCursor(cursor); err == nil && cursor != FirstCursor && keyRingCursor(position) != cursor {
			t.Errorf("%q has the position %q", cursor, position)
		}
	})
}
