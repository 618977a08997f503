package sealing

import (
	"bytes"
	"encoding/base64"
	"encoding/hex"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"tumbler/internal/textfile"
)

// FuzzReadKeys: each key has only one encoding, so an accepted line is the encoding of its key.
func FuzzReadKeys(f *testing.F) {
	key := base64.StdEncoding.EncodeToString(bytes.Repeat([]byte{7}, KeySize))
	f.Add([]byte(key))
	f.Add([]byte("# two\n\n " + key + " \r\n" + key + "\n"))
	f.Add([]byte(key[:8] + "\r" + key[8:]))
	path := filepath.Join(f.TempDir(), "keys")
	f.Fuzz(func(t *testing.T, data []byte) {
		if err := os.WriteFile(path, data, 0o600); err != nil {
			t.Fatal(err)
		}
		keys, err := ReadKeys(path)
		if err != nil {
			return
		}
		text, _ := textfile.Decode(data)
		for line := range strings.Lines(string(text)) {
			if line = textfile.Trim(line); line == "" || strings.HasPrefix(line, "#") {
				continue
			}
			if want, _ := textfile.Base64([]byte(line)); len(keys) == 0 || !bytes.Equal(keys[0], want) {
				t.Fatalf("the line %q is not the encoding of the next key in %x", line, keys)
			}
			keys = keys[1:]
		}
		if len(keys) > 0 {
			t.Errorf("no line has the keys %x", keys)
		}
	})
}

// FuzzSealedKey: only the bytes that Seal returned can be opened.
func FuzzSealedKey(f *testing.F) {
	path := filepath.Join(f.TempDir(), "sealing.key")
	if err := os.WriteFile(path, []byte(base64.StdEncoding.EncodeToString(bytes.Repeat([]byte{7}, KeySize))), 0o600); err != nil {
		f.Fatal(err)
	}
	s, err := FromKeyFile(path)
	if err != nil {
		f.Fatal(err)
	}
	fileKey := bytes.Repeat([]byte{9}, 32)
	// Seal chooses a random nonce, but all processes of the fuzzer need the same result.
	sealed, err := hex.DecodeString("015b9233484a13f717d7ed6066e84661a4321e04a2f6d5e9435bfdf14097982e226e51724d5c0d5cf055f5dd71bae27e099b5e86a1ca38a002cbb51aa2")
	if err != nil {
		f.Fatal(err)
	}
	f.Add(sealed)
	f.Add(sealed[:len(sealed)-1])
	f.Add(append([]byte{sealedKeyFormat + 1}, sealed[1:]...))
	f.Add([]byte{sealedKeyFormat})
	f.Add([]byte{})
	f.Fuzz(func(t *testing.T, data []byte) {
		opened, err := s.Open(data)
		if isSealed := bytes.Equal(data, sealed); isSealed != (err == nil) || isSealed && !bytes.Equal(opened, fileKey) {
			t.Errorf("%x opens to %x, %v", data, opened, err)
		}
	})
}

// FuzzTransitAnswer: only an answer with the status 200 is accepted, and its ciphertext fits into
// the unit's file. An error has no control characters.
func FuzzTransitAnswer(f *testing.F) {
	f.Add(200, []byte(`{"data":{"ciphertext":"vault:v1:AAAA","plaintext":"AAAA"}}`))
	f.Add(200, []byte(`{"data":{"ciphertext":"a\u0000b"}}`))
	f.Add(403, []byte(`{"errors":["permission\ndenied"]}`))
	f.Fuzz(func(t *testing.T, status int, text []byte) {
		data, err := decodeTransitAnswer(status, text)
		if err == nil && (status != 200 || strings.Contains(data.Ciphertext, "\x00")) || err != nil && strings.ContainsAny(err.Error(), "\n\x1b") {
			t.Errorf("%d %q is read as %+v, error %v", status, text, data, err)
		}
	})
}
