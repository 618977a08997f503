package kmsapi

import "testing"

func FuzzMark(f *testing.F) {
	f.Add("p-3-v2-00ab0c")
	f.Add("p-03-v2-ab0c and more")
	f.Fuzz(func(t *testing.T, text string) {
		if m, ok := parseMark(text, "p-"); ok && "p-"+m.String() != text {
			t.Fatalf("%q is read as %v", text, m)
		}
	})
}
