// Package sealing protects the key with which a crypto unit encrypts its file. It encrypts that key
// with a sealing key, which comes from a file or from a transit engine. It never sees a master key.
package sealing

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"encoding/base64"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"

	"tumbler/internal/textfile"
)

// Sealer implements cryptounit.Sealer. A crypto unit encrypts its file unit.sealed with a random
// key, the file key. Sealer encrypts the file key with a sealing key. An encrypted file key
// consists of a header, a nonce, and the file key encrypted with AES-256-GCM, which also
// authenticates the header.
//
// The sealing key is in the file sealing.key_file, or a transit engine has encrypted it. In the
// second case each start of the node makes a new one, and keeps it in memory. So the node needs the
// transit engine only to start, and for checks.
type Sealer struct {
	mu               sync.Mutex
	keys             []cipher.AEAD // of sealing.key_file: the first one encrypts; all of them decrypt
	path             string        // path of that file
	openedWithOldKey bool          // the last call of Open needed another key than Seal uses

	transit           *Transit               // nil without sealing.transit
	transitKeys       map[string]cipher.AEAD // by their headers
	transitHeader     string                 // of the key that encrypts instead of keys[0]; "" unless sealing.type is transit
	errExpired        error                  // set if the transit key has expired. Seal then uses the sealing key that Open has decrypted
	openedWithTransit bool                   // the last call of Open needed the transit key
}

// KeySize is the size of a sealing key in bytes.
const KeySize = 32

// maxKeys is the maximum number of sealing keys in a file.
const maxKeys = 8

// The first byte of an encrypted file key.
const (
	sealedKeyFormat    = 1 // it is the whole header
	sealedByTransitKey = 2 // the ciphertext of the sealing key follows, and a zero
)

// NewKeyFile returns the content of a new sealing.key_file.
func NewKeyFile() string {
	key := make([]byte, KeySize)
	rand.Read(key)
	return base64.StdEncoding.EncodeToString(key) + "\n"
}

// FromKeyFile returns a Sealer with the keys in the file at path, which has the form of
// sealing.key_file.
func FromKeyFile(path string) (*Sealer, error) {
	keys, err := ReadKeys(path)
	if err != nil {
		return nil, err
	}
	s := &Sealer{path: path}
	for _, key := range keys {
		gcm, err := newCipher(key)
		if err != nil {
			return nil, err
		}
		s.keys = append(s.keys, gcm)
	}
	return s, nil
}

func newCipher(key []byte) (cipher.AEAD, error) {
	block, err := aes.NewCipher(key)
	if err != nil {
		return nil, err
	}
	return cipher.NewGCMWithRandomNonce(block)
}

// NewOpener returns a Sealer that decrypts with the keys in keyFile and with transit. keyFile may
// be "", and transit nil. Seal needs a key file, or a call of SealWithTransit.
func NewOpener(keyFile string, transit *Transit) (s *Sealer, err error) {
	if s = new(Sealer); keyFile != "" {
		if s, err = FromKeyFile(keyFile); err != nil {
			return nil, err
		}
	}
	s.transit, s.transitKeys = transit, map[string]cipher.AEAD{}
	return s, nil
}

// SealWithTransit makes a sealing key for Seal, and has the transit engine encrypt it. The Sealer
// must have a Transit, and must not be in use yet. An expired transit key is no error: see Expired.
func (s *Sealer) SealWithTransit() error {
	key, ciphertext, err := s.transit.newSealingKey()
	switch {
	case errors.Is(err, ErrTransitKeyExpired):
		s.errExpired = err
	case err != nil:
		return err
	default:
		s.transitHeader = string([]byte{sealedByTransitKey}) + ciphertext + "\x00"
		s.transitKeys[s.transitHeader] = key
	}
	return nil
}

// Expired returns an error if SealWithTransit has found that the transit key has expired. Seal then
// uses the sealing key that Open has decrypted.
func (s *Sealer) Expired() error { return s.errExpired }

// NeedsKeyFile reports whether a key from a file has encrypted a file key.
func NeedsKeyFile(sealed []byte) bool { return bytes.HasPrefix(sealed, []byte{sealedKeyFormat}) }

// Seal encrypts a file key.
func (s *Sealer) Seal(fileKey []byte) ([]byte, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	key, header := s.transitKeys[s.transitHeader], []byte(s.transitHeader)
	if key == nil && s.errExpired != nil {
		return nil, s.errExpired
	}
	if key == nil {
		key, header = s.keys[0], []byte{sealedKeyFormat}
	}
	return key.Seal(slices.Clone(header), nil, fileKey, header), nil
}

// Open decrypts a file key with whichever sealing key encrypted it.
func (s *Sealer) Open(sealed []byte) ([]byte, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case bytes.HasPrefix(sealed, []byte{sealedByTransitKey}):
		return s.openWithTransit(sealed)
	case !NeedsKeyFile(sealed):
		return nil, errors.New("the encrypted key of the crypto unit's file has an unknown format: if a newer release wrote the file, run that release. " +
			"If no other release has used it, put back an intact copy")
	case s.errExpired != nil: // Seal would fail later
		return nil, s.errExpired
	case s.path == "":
		return nil, errors.New("a key file has sealed the crypto unit's file: keep it as sealing.key_file until the node has sealed the file with the transit key")
	}
	for i, key := range s.keys {
		if fileKey, err := key.Open(nil, nil, sealed[1:], sealed[:1]); err == nil {
			s.openedWithOldKey, s.openedWithTransit = i > 0 || s.transitHeader != "", false
			return fileKey, nil
		}
	}
	return nil, fmt.Errorf("no sealing key in %s decrypts the crypto unit's file: give the one that encrypted it", s.path)
}

func (s *Sealer) openWithTransit(sealed []byte) (fileKey []byte, err error) {
	if s.transit == nil {
		return nil, errors.New("a transit engine has sealed the crypto unit's file: give its key as sealing.transit")
	}
	ciphertext, rest, _ := bytes.Cut(sealed[1:], []byte{0})
	header := string(sealed[:len(sealed)-len(rest)])
	key := s.transitKeys[header]
	if key == nil {
		if key, err = s.transit.sealingKey(string(ciphertext)); err != nil {
			return nil, err
		}
	}
	if fileKey, err = key.Open(nil, nil, rest, []byte(header)); err != nil {
		return nil, errors.New("the encrypted key of the crypto unit's file is damaged")
	}
	if s.errExpired != nil {
		s.transitHeader = header
	}
	s.transitKeys[header], s.openedWithOldKey, s.openedWithTransit = key, header != s.transitHeader, true
	return fileKey, nil
}

// ReplaceKeys replaces the keys from the key file with those of other, which has read the same file
// again. undo puts the previous keys back.
func (s *Sealer) ReplaceKeys(other *Sealer) (undo func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	previous := s.keys
	s.keys = other.keys
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.keys = previous
	}
}

// NeedsReseal reports whether the last call of Open needed another key than Seal uses. Then the
// unit's file should be encrypted again.
func (s *Sealer) NeedsReseal() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.openedWithOldKey
}

// StaysWithTransit reports whether the last call of Open needed the transit key, and Seal uses it
// too.
func (s *Sealer) StaysWithTransit() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.openedWithTransit && s.transitHeader != ""
}

// ReadKeys reads a file with sealing keys. Each line is the base64 of 32 bytes. Empty lines and
// lines that begin with # are ignored.
func ReadKeys(path string) ([][]byte, error) {
	data, err := textfile.Read(path)
	if err != nil {
		return nil, err
	}
	var keys [][]byte
	for number, line := range bytes.Split(data, []byte("\n")) {
		text := textfile.Trim(string(line))
		if text == "" || strings.HasPrefix(text, "#") {
			continue
		}
		key, err := textfile.Base64([]byte(text))
		if err != nil || len(key) != KeySize {
			return nil, fmt.Errorf("%s: line %d is not the base64 of %d bytes: correct it from your copy of the key. "+
				"Only if nothing was sealed with it yet, make a key with `openssl rand -base64 32`", path, number+1, KeySize)
		}
		keys = append(keys, key)
	}
	if len(keys) > maxKeys {
		return nil, fmt.Errorf("%s has %d keys, and at most %d are allowed: remove the last ones, "+
			"and keep a copy for the backups that need them", path, len(keys), maxKeys)
	}
	if len(keys) == 0 {
		return nil, fmt.Errorf("%s has no key: make one with `openssl rand -base64 32`", path)
	}
	return keys, nil
}
