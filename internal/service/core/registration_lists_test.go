package core

import "testing"

func FuzzRegistrationCursor(f *testing.F) {
	cursor := (&registrationList{place: placeInRecord + "crn:v1"}).nextCursor()
	f.Add(cursor)
	f.Add(cursor + "\n")
	f.Fuzz(func(t *testing.T, text string) {
		if l := new(registrationList); l.parseCursor(text) != (l.nextCursor() == text) {
			t.Errorf("%q is read as %q", text, l.nextCursor())
		}
	})
}
