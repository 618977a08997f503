package kms

import (
	"bytes"
	"encoding/json"
	"testing"
)

// FuzzCiphertext checks that an accepted ciphertext gives the same bytes from the JSON of wrap.
func FuzzCiphertext(f *testing.F) {
	for _, seed := range []string{"YQ", `{"ciphertext":"YQ=="}`, `{"ciphertext":1}`} {
		f.Add([]byte(seed))
	}
	f.Fuzz(func(t *testing.T, text []byte) {
		value, err := decodeText(text, decodeCiphertext)
		if err != nil {
			return
		}
		written, _ := json.Marshal(map[string][]byte{"ciphertext": value})
		if again, err := decodeCiphertext(written); err != nil || !bytes.Equal(again, value) {
			t.Errorf("%q is written as %s and read as %x, %v", text, written, again, err)
		}
	})
}
