package core

import (
	"bytes"
	"errors"
	"strings"
	"testing"

	"tumbler/fsm"
)

// goldenCiphertext must always be readable, since clients store ciphertexts.
const goldenCiphertext = "eyJjaXBoZXJ0ZXh0IjoiVTJWaGJHVmsiLCJpdiI6ImFYWT0iLCJ2ZXJzaW9uIjoiNC4wLjAiLCJoYW5kbGUiOiIwMTAyMDAwMC0wMDAwLTAwMDAtMDAwMC0wMDAwMDAwMDAwMDAifQ=="

func TestCiphertextFormat(t *testing.T) {
	id := fsm.ID{1, 2}
	if got := encodeCiphertext(id, []byte("iv"), []byte("Sealed")); got != goldenCiphertext {
		t.Fatalf("the ciphertext is encoded as %s", got)
	}
	version, iv, sealed, err := decodeCiphertext(goldenCiphertext)
	if err != nil || version != id || string(iv) != "iv" || string(sealed) != "Sealed" {
		t.Fatalf("the ciphertext is decoded as version %x, iv %q, data %q: %v", version, iv, sealed, err)
	}
}

func TestAdditionalDataIsUnambiguous(t *testing.T) {
	seen := map[string][]string{}
	for _, aad := range [][]string{nil, {""}, {"", ""}, {"ab"}, {"a", "b"}, {"", "ab"}, {"ab", ""}} {
		key := string(AdditionalData(fsm.ID{}, aad))
		if other, twice := seen[key]; twice {
			t.Errorf("%q and %q give the same bytes", aad, other)
		}
		seen[key] = aad
	}
}

func FuzzCiphertext(f *testing.F) {
	f.Add(goldenCiphertext)
	f.Add("")
	f.Add("e30=")
	f.Add(strings.TrimSuffix(goldenCiphertext, "="))
	f.Fuzz(func(t *testing.T, s string) {
		version, iv, sealed, err := decodeCiphertext(s)
		if err != nil {
			if !errors.Is(err, ErrInvalidCiphertext) {
				t.Fatalf("the ciphertext is rejected with another error than ErrInvalidCiphertext: %v", err)
			}
			return
		}
		if encodeCiphertext(version, iv, sealed) != s {
			t.Fatal("the ciphertext encodes to another text")
		}
	})
}

func FuzzToken(f *testing.F) {
	good := claims{Issuer: tokenIssuer, Subject: FormatID(fsm.ID{1}), Audience: FormatID(fsm.ID{2}), ID: FormatID(fsm.ID{3}), Issued: 1, Expires: 2}
	f.Add(encodeToken(good, make([]byte, 32)))
	good.Person = Person{ID: "248289761001", Name: "Jane Doe"}
	f.Add(encodeToken(good, make([]byte, 32)))
	f.Add("..")
	f.Add("eyJhbGciOiJub25lIn0.e30.")
	f.Fuzz(func(t *testing.T, token string) {
		c, input, mac, ok := decodeToken(token)
		if !ok {
			return
		}
		if encodeToken(c, mac) != token || c.signingInput() != input || len(mac) != 32 {
			t.Fatal("the token encodes to another text")
		}
	})
}

func FuzzID(f *testing.F) {
	f.Add(FormatID(fsm.ID{1}))
	f.Add("A1020000-0000-0000-0000-000000000000")
	f.Fuzz(func(t *testing.T, s string) {
		if id, ok := ParseID(s); ok && FormatID(id) != strings.ToLower(s) {
			t.Fatalf("%q parses as %s", s, FormatID(id))
		}
	})
}

func FuzzSearch(f *testing.F) {
	f.Add("not:exact:name:x")
	f.Add("::,")
	f.Fuzz(func(t *testing.T, s string) {
		if match, _, err := parseSearch(s); err == nil && match != nil {
			match(s, []string{s})
		}
	})
}

func FuzzFilter(f *testing.F) {
	f.Add(` state=1,5 extractable=true creationDate=gte:"2026-01-01T00:00:00.5+01:00" deletionDate=none`)
	f.Add(`lastRotateDate=" expirationDate=lt:`)
	f.Fuzz(func(t *testing.T, s string) {
		parsed, err := parseFilter(s)
		if n := len(parsed.ranges) + strings.Count(s, "state="); err == nil && n != len(strings.Fields(s)) {
			t.Errorf("%q has %d conditions: one was ignored", s, n)
		}
	})
}

func FuzzNetwork(f *testing.F) {
	for _, text := range []string{"192.0.2.1", "192.0.2.1/24", "2001:db8::/32", "::ffff:192.0.2.1", "fe80::1%eth0"} {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, s string) {
		if network, ok := parseNetwork(s); ok && !network.Contains(network.Addr().Unmap()) {
			t.Errorf("%q is accepted, but no caller can be in it", s)
		}
	})
}

func TestTokenOfAnotherAlgorithmDoesNotParse(t *testing.T) {
	c := claims{Issuer: tokenIssuer}
	token := encodeToken(c, bytes.Repeat([]byte{1}, 32))
	if _, _, _, ok := decodeToken(token); !ok {
		t.Fatal("a valid token does not parse")
	}
	none := "eyJhbGciOiJub25lIiwidHlwIjoiSldUIn0" + token[strings.Index(token, "."):]
	if _, _, _, ok := decodeToken(none); ok {
		t.Fatal("a token with the algorithm none parses")
	}
}
