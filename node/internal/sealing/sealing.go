// Package sealing protects the key with which a crypto unit encrypts its file. It encrypts that key
// with a sealing key, which comes from a file, a transit engine, a TPM or a PKCS #11 token, and
// perhaps also for a spare key. It never sees a master key.
package sealing

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"crypto/hpke"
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
// The sealing key is in the file sealing.key_file, or it is wrapped: a transit engine or a Device
// has encrypted it. Each start of the node makes a new wrapped key, and keeps it in memory. So the
// node needs the engine or the device only to start, and for checks.
type Sealer struct {
	// Set these before the first use. Each may be nil.
	TPM, Token Device
	Spare      *Spare // Seal also encrypts for it

	mu               sync.Mutex
	keys             []cipher.AEAD              // of sealing.key_file: the first one encrypts; all of them decrypt
	spareSecrets     map[string]hpke.PrivateKey // of that file, by their ids. They only decrypt
	path             string                     // path of that file
	openedWithOldKey bool                       // the last call of Open found other keys than Seal uses
	keepsItsWays     bool                       // see KeepsItsWays

	transit     *Transit               // nil without sealing.transit
	wrappedKeys map[string]cipher.AEAD // by their headers
	header      string                 // of the wrapped key that encrypts instead of keys[0], or ""
	errExpired  error                  // set if the transit key has expired. Seal then uses the sealing key that Open has decrypted
}

// KeySize is the size of a sealing key in bytes.
const KeySize = 32

// maxKeys is the maximum number of sealing keys in a file.
const maxKeys = 8

// The first byte of an encrypted file key.
const (
	sealedKeyFormat    = 1 // it is the whole header
	sealedByTransitKey = 2 // the ciphertext of the sealing key follows, and a zero
	sealedByTPM        = 3 // a field with the wrapped sealing key follows: see appendField
	sealedByToken      = 4 // the same
	sealedWithSpare    = 5 // three fields follow: one of the other formats, the spare key's id, and HPKE's encapsulated key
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
	keys, spares, err := readKeyFile(path)
	if err != nil {
		return nil, err
	}
	s := &Sealer{path: path, spareSecrets: spares}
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
// be "", and transit nil. Seal needs a key file, or a call of one of the methods SealWith.
func NewOpener(keyFile string, transit *Transit) (s *Sealer, err error) {
	if s = new(Sealer); keyFile != "" {
		if s, err = FromKeyFile(keyFile); err != nil {
			return nil, err
		}
	}
	s.transit, s.wrappedKeys = transit, map[string]cipher.AEAD{}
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
		s.header = string([]byte{sealedByTransitKey}) + ciphertext + "\x00"
		s.wrappedKeys[s.header] = key
	}
	return nil
}

// Expired returns an error if SealWithTransit has found that the transit key has expired. Seal then
// uses the sealing key that Open has decrypted.
func (s *Sealer) Expired() error { return s.errExpired }

// OpensWithKeyFile reports whether a key from a file can decrypt a file key.
func OpensWithKeyFile(sealed []byte) bool {
	return len(sealed) > 0 && (sealed[0] == sealedKeyFormat || sealed[0] == sealedWithSpare)
}

// Seal encrypts a file key.
func (s *Sealer) Seal(fileKey []byte) ([]byte, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	key, header := s.wrappedKeys[s.header], []byte(s.header)
	if key == nil && s.errExpired != nil {
		return nil, s.errExpired
	}
	if key == nil {
		if err := s.CheckKeyFile(); err != nil {
			return nil, err
		}
		key, header = s.keys[0], []byte{sealedKeyFormat}
	}
	sealed := key.Seal(slices.Clone(header), nil, fileKey, header)
	if s.Spare != nil {
		return s.Spare.seal(sealed, fileKey)
	}
	return sealed, nil
}

// CheckKeyFile returns an error unless the key file has a key that encrypts. The Sealer must not be
// in use yet.
func (s *Sealer) CheckKeyFile() error {
	if len(s.keys) == 0 {
		return fmt.Errorf("%s has only a spare key, which does not seal: add a line from `openssl rand -base64 32`, or set another sealing.type", s.path)
	}
	return nil
}

// Open decrypts a file key with whichever sealing key encrypted it, or with its spare key.
func (s *Sealer) Open(sealed []byte) (fileKey []byte, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	var spare string
	if bytes.HasPrefix(sealed, []byte{sealedWithSpare}) {
		fileKey, spare, err = s.openWithSpare(sealed)
	} else {
		fileKey, err = s.openFirstWay(sealed)
	}
	if err == nil && spare != s.Spare.ID() {
		s.openedWithOldKey, s.keepsItsWays = true, false
	}
	return fileKey, err
}

func (s *Sealer) openFirstWay(sealed []byte) ([]byte, error) {
	switch {
	case bytes.HasPrefix(sealed, []byte{sealedByTransitKey}):
		return s.openWithTransit(sealed)
	case len(sealed) == 0 || !slices.Contains([]byte{sealedKeyFormat, sealedByTPM, sealedByToken}, sealed[0]):
		return nil, errors.New("the encrypted key of the crypto unit's file has an unknown format: if a newer release wrote the file, run that release. " +
			"If no other release has used it, put back an intact copy")
	case s.errExpired != nil: // Seal would fail later
		return nil, s.errExpired
	case sealed[0] != sealedKeyFormat:
		return s.openWithDevice(sealed)
	case s.path == "":
		return nil, errors.New("a key file has sealed the crypto unit's file: keep it as sealing.key_file until the node has sealed the file in the new way")
	}
	for i, key := range s.keys {
		if fileKey, err := key.Open(nil, nil, sealed[1:], sealed[:1]); err == nil {
			s.openedWithOldKey, s.keepsItsWays = i > 0 || s.header != "", false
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
	return s.openWithWrappedKey(sealed, rest, func() (cipher.AEAD, error) { return s.transit.sealingKey(string(ciphertext)) })
}

// openWithWrappedKey decrypts rest, which is sealed without its header. It calls unwrap unless it
// has the sealing key already.
func (s *Sealer) openWithWrappedKey(sealed, rest []byte, unwrap func() (cipher.AEAD, error)) (fileKey []byte, err error) {
	header := string(sealed[:len(sealed)-len(rest)])
	key := s.wrappedKeys[header]
	if key == nil {
		if key, err = unwrap(); err != nil {
			return nil, err
		}
	}
	if fileKey, err = key.Open(nil, nil, rest, []byte(header)); err != nil {
		return nil, errDamaged
	}
	if s.errExpired != nil {
		s.header = header
	}
	s.wrappedKeys[header], s.openedWithOldKey, s.keepsItsWays = key, header != s.header, strings.HasPrefix(s.header, header[:1])
	return fileKey, nil
}

// ReplaceKeys replaces the keys from the key file with those of other, which has read the same file
// again. undo puts the previous keys back.
func (s *Sealer) ReplaceKeys(other *Sealer) (undo func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	keys, spares := s.keys, s.spareSecrets
	s.keys, s.spareSecrets = other.keys, other.spareSecrets
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.keys, s.spareSecrets = keys, spares
	}
}

// NeedsReseal reports whether the last call of Open needed another key than Seal uses. Then the
// unit's file should be encrypted again.
func (s *Sealer) NeedsReseal() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.openedWithOldKey
}

// KeepsItsWays reports whether the last call of Open found a wrapped key of the type that Seal
// uses, and the same spare key.
func (s *Sealer) KeepsItsWays() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.keepsItsWays
}

// ReadKeys reads a file with sealing keys. Each line is the base64 of 32 bytes, or the secret half
// of a spare key, which ReadKeys only checks. Empty lines and lines that begin with # are ignored.
func ReadKeys(path string) ([][]byte, error) {
	keys, _, err := readKeyFile(path)
	return keys, err
}

func readKeyFile(path string) (keys [][]byte, spares map[string]hpke.PrivateKey, err error) {
	data, err := textfile.Read(path)
	if err != nil {
		return nil, nil, err
	}
	spares = map[string]hpke.PrivateKey{}
	for number, line := range bytes.Split(data, []byte("\n")) {
		text := textfile.Trim(string(line))
		if text == "" || strings.HasPrefix(text, "#") {
			continue
		}
		if strings.HasPrefix(text, spareSecretPrefix) || strings.HasPrefix(text, sparePublicPrefix) {
			spare, ok := parseSpareSecret(text)
			if !ok {
				return nil, nil, fmt.Errorf("%s: line %d is not the secret half of a spare key, or is mistyped: give the file .key of `tumbler node spare-key`", path, number+1)
			}
			spares[spareID(spare.PublicKey())] = spare
			continue
		}
		key, err := textfile.Base64([]byte(text))
		if err != nil || len(key) != KeySize {
			return nil, nil, fmt.Errorf("%s: line %d is not the base64 of %d bytes: correct it from your copy of the key. "+
				"Only if nothing was sealed with it yet, make a key with `openssl rand -base64 32`", path, number+1, KeySize)
		}
		keys = append(keys, key)
	}
	if len(keys)+len(spares) > maxKeys {
		return nil, nil, fmt.Errorf("%s has %d keys, and at most %d are allowed: remove the last ones, "+
			"and keep a copy for the backups that need them", path, len(keys)+len(spares), maxKeys)
	}
	if len(keys)+len(spares) == 0 {
		return nil, nil, fmt.Errorf("%s has no key: make one with `openssl rand -base64 32`", path)
	}
	return keys, spares, nil
}
