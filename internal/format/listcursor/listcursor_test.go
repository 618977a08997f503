package listcursor

import (
	"slices"
	"strings"
	"testing"
)

func FuzzDecode(f *testing.F) {
	valid := Encode("a", "name", "\x00.")
	for end := range len(valid) + 2 {
		f.Add((valid + "\n")[:end])
	}
	f.Add(Encode("b", "name", ""))
	f.Add(strings.Repeat("x", MaxSize))
	f.Fuzz(func(t *testing.T, text string) {
		if at, ok := Decode("a", text, 2); ok && text != Start && Encode("a", at...) != text {
			t.Errorf("%q is read as %q", text, at)
		}
		cursor := Encode("a", text, "")
		if at, ok := Decode("a", cursor, 2); ok != (len(cursor) <= MaxSize) || ok && !slices.Equal(at, []string{text, ""}) {
			t.Errorf("the cursor for %q is read as %q, %t", text, at, ok)
		}
	})
}
