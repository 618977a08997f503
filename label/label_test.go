package label_test

import (
	"encoding/json"
	"strings"
	"testing"
	"unicode"
	"unicode/utf8"

	"tumbler/label"
)

func TestCheckAcceptsUnambiguousNames(t *testing.T) {
	for _, name := range []string{
		"Alice", "Bob O'Neill", "José", "Jose\u0301", "Zoë Müller-Lüdenscheidt", "Nguyễn Văn Minh", "Анна", "Ελένη", "אליס", "أليس", "田中 花子", "이수진",
		"สมศรี", "ẹ́kọ́", "eu-de.zone-1.01.02", "key 42 (old)", "α release", "🔑 root",
	} {
		if err := label.Check(name); err != nil {
			t.Errorf("Check rejects %q: %v", name, err)
		}
		if shown := label.Escape(name); shown != name {
			t.Errorf("Escape changes %q to %s", name, shown)
		}
	}
}

func TestCheckRejectsDeceptiveNames(t *testing.T) {
	for name, shown := range map[string]string{
		"":                           "",
		"Carol\x1b[1A\x1b[2K":        `Carol\u001b[1A\u001b[2K`,
		"Carol\x7f\x08\x00":          `Carol\u007f\u0008\u0000`,
		"Carol\u009b2K":              `Carol\u009b2K`,
		"Carol\nOK":                  `Carol\nOK`,
		"Carol\r\tBob":               `Carol\r\tBob`,
		"Carol\xff\xc0":              `Carol\xff\xc0`,
		"Carol\ufffd":                "Carol\ufffd", // JSON decoders replace invalid UTF-8 by U+FFFD
		"\u202elorac":                `\u202elorac`,
		"\u2066Carol\u2069":          `\u2066Carol\u2069`,
		"Ca\u200brol":                `Ca\u200brol`,
		"Ca\u200drol":                `Ca\u200drol`,
		"Ca\u00adrol":                `Ca\u00adrol`,
		"\ufeffCarol":                `\ufeffCarol`,
		"Carol\u2028Bob":             `Carol\u2028Bob`,
		"Carol\u00a0":                `Carol\u00a0`,
		"\u3164":                     `\u3164`, // a letter that fonts draw as a blank
		"\u2800":                     `\u2800`,
		"Carol\ufe0f":                `Carol\ufe0f`, // a variation selector
		"Carol\U000e0041":            `Carol\udb40\udc41`,
		"\u0301":                     `\u0301`,
		" \u0301a":                   ` \u0301a`,
		"e\u0301\u0301\u0301\u0301x": "e\u0301\u0301\u0301" + `\u0301x`,
		" Carol":                     " Carol",
		"Carol ":                     "Carol ",
		"Carol  Dora":                "Carol  Dora",
		"\u0421arol":                 "\u0421arol", // a Cyrillic letter
		"Ali\u03f2e":                 "Ali\u03f2e", // a Greek letter
	} {
		if err := label.Check(name); err == nil {
			t.Errorf("Check accepts %q", name)
		} else if message := err.Error(); label.Escape(message) != message {
			t.Errorf("Check rejects %q with the message %q, which must be escaped itself", name, message)
		}
		if got := label.Escape(name); got != shown {
			t.Errorf("Escape changes %q to %s, want %s", name, got, shown)
		}
	}
	if got := label.EscapeLines("a\n\tb\r\x1bc\n"); got != "a\n\tb"+`\r\u001bc`+"\n" {
		t.Errorf("EscapeLines returns %q", got)
	}
}

func TestCheckPath(t *testing.T) {
	for path, accepted := range map[string]bool{
		"/var/lib/tumbler": true, "My  Files/ключи": true, ".": true,
		"": false, " ": false, " tke": false, "tke ": false, "tke\n": false, "t\x00ke": false, "\ufefftke": false, "tke\u200b": false, "schl\xfcssel": false,
	} {
		if err := label.CheckPath(path); (err == nil) != accepted {
			t.Errorf("%q: got error %v, want accepted: %t", path, err, accepted)
		}
	}
}

// TestUnicodeVersion fails if a new Go release changes which names are valid. Every node must
// accept the same orders.
func TestUnicodeVersion(t *testing.T) {
	if unicode.Version != "15.0.0" {
		t.Errorf("Unicode %s has new characters. Nodes of earlier releases reject names with them, so accept them only at a new feature level", unicode.Version)
	}
}

// FuzzEscape checks that escaped text has no control characters, that valid names do not change,
// and that JSON keeps its value.
func FuzzEscape(f *testing.F) {
	for _, seed := range []string{"Alice", "\x1b[2K", "\u202ea", "e\u0301", "\xff", "\U000e0041", `{"a":"\u2028"}`} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, text string) {
		shown := label.Escape(text)
		if !utf8.ValidString(shown) || strings.ContainsFunc(shown, func(c rune) bool { return c < ' ' || c >= 0x7f && c < 0xa0 }) {
			t.Errorf("Escape changes %q to %q, which has control characters or is not valid UTF-8", text, shown)
		}
		if again := label.Escape(shown); again != shown {
			t.Errorf("a second Escape changes %q to %q", shown, again)
		}
		if label.Check(text) == nil && shown != text {
			t.Errorf("Check accepts the name %q, but Escape changes it to %q", text, shown)
		}
		encoded, err := json.Marshal(text)
		if err != nil {
			t.Fatal(err)
		}
		var before, after string
		if json.Unmarshal(encoded, &before) != nil || json.Unmarshal([]byte(label.EscapeLines(string(encoded))), &after) != nil || before != after {
			t.Errorf("EscapeLines changes the meaning of the JSON %s: %s", encoded, label.EscapeLines(string(encoded)))
		}
	})
}
