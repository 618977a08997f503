package leak

import (
	"bytes"
	"crypto/rand"
	"encoding/base64"
	"encoding/hex"
	"fmt"
	"slices"
	"strings"
	"testing"
)

// plantedValue returns a planted secret like those of a test build: halfSize bytes of each half are
// the same for all secrets of the kind, and the others are a counter.
func plantedValue(k secretKind, seed string) []byte {
	h := k.halves(seed)
	return slices.Concat(h[0], []byte{0, 0, 4, 210}, h[1], []byte{0, 0, 0, 7})
}

func searchIn(s *searcher, b []byte) *searchResult {
	p := &searchResult{}
	s.searchBytes(p, "here", b)
	return p
}

// TestAValueIsFoundInEveryEncoding checks that the search finds a secret as raw bytes, hex, decimal
// numbers, and base64 after any number of other bytes. It also checks that one half of a secret is
// enough.
func TestAValueIsFoundInEveryEncoding(t *testing.T) {
	s := newSearcher(needles("seed", plantedKinds()))
	v := plantedValue(plantedKinds()[0], "seed")
	forms := map[string]string{
		"raw": string(v), "hex": hex.EncodeToString(v), "HEX": fmt.Sprintf("%X", v), "printed": fmt.Sprintf("%d", v),
		"array": strings.ReplaceAll(fmt.Sprintf("%d", v), " ", ","),
	}
	for before := range 5 {
		framed := append(bytes.Repeat([]byte{0xfb}, before), v...)
		framed = append(framed, "and more"...)
		for name, encoding := range map[string]*base64.Encoding{"base64": base64.StdEncoding, "base64url": base64.RawURLEncoding} {
			forms[fmt.Sprintf("%s after %d", name, before)] = encoding.EncodeToString(framed)
		}
	}
	for name, text := range forms {
		p := searchIn(s, []byte("before "+text+" after"))
		if p.found != 2 || !strings.HasPrefix(p.findings[0].what, "master key, ") {
			t.Errorf("%s: found %d halves of the secret, want 2: %+v", name, p.found, p.findings)
		}
	}
	for _, half := range [][]byte{v[:16], v[16:]} {
		if p := searchIn(s, half); p.found != 1 {
			t.Errorf("the search found half a secret %d times, want once", p.found)
		}
	}
}

// TestTheSearchHasNoFalsePositives checks that a search finds nothing in random bytes and in
// secrets of another seed.
func TestTheSearchHasNoFalsePositives(t *testing.T) {
	s := newSearcher(needles("seed", plantedKinds()))
	noise := make([]byte, 1<<20)
	rand.Read(noise)
	for _, k := range plantedKinds() {
		noise = append(noise, plantedValue(k, "another seed")...)
	}
	if p := searchIn(s, noise); p.found != 0 || p.bytes != int64(len(noise)) {
		t.Errorf("found %d secrets in %d bytes, want none: %v", p.found, p.bytes, p.findings)
	}
}

// TestAValueBetweenTwoReadsIsFoundOnce checks that a search finds a secret once if the buffer of
// the search ends inside the secret.
func TestAValueBetweenTwoReadsIsFoundOnce(t *testing.T) {
	s := newSearcher(needles("seed", plantedKinds()))
	text := []byte(hex.EncodeToString(plantedValue(plantedKinds()[1], "seed")))
	for from := 1<<20 - len(text) - 200; from < 1<<20+8; from += 29 {
		stream := make([]byte, from, 1<<20+1<<12)
		stream = append(append(stream, text...), make([]byte, 1<<10)...)
		if p := searchIn(s, stream); p.found != 2 || !strings.HasSuffix(p.findings[0].first, fmt.Sprintf(" at %d", from)) {
			t.Fatalf("secret at offset %d: found %d halves, want 2: %v", from, p.found, p.findings)
		}
	}
}

// TestBase64NeedlesHaveTheRightLength checks that base64At returns only characters that do not
// depend on the bytes around the secret. With one more character the search would miss secrets.
func TestBase64NeedlesHaveTheRightLength(t *testing.T) {
	b := bytes.Repeat([]byte{0xff}, halfSize)
	for before, want := range []int{16, 15, 15} {
		if got := len(base64At(base64.RawStdEncoding, b, before)); got != want {
			t.Errorf("base64At returns %[2]d characters for a secret after %[1]d bytes, want %[3]d", before, got, want)
		}
	}
}
