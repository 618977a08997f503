package sitename

import (
	"strings"
	"testing"
)

func TestCheck(t *testing.T) {
	for name, want := range map[string]bool{
		"a": true, "1": true, "frankfurt-1": true, strings.Repeat("a", 32): true,
		"": false, "-a": false, "a-": false, "A": false, "a b": false, "a\n": false, "zürich": false, strings.Repeat("a", 33): false,
	} {
		if err := Check(name); (err == nil) != want {
			t.Errorf("Check(%q) = %v", name, err)
		}
	}
}
