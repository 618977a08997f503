package cryptounit

import (
	"crypto/hkdf"
	"crypto/rand"
	"crypto/sha256"
	"fmt"
	"sync"
	"syscall"

	"tumbler/cryptounit/masterkey"
)

// secretSize is the size of every secret in bytes.
const secretSize = 32

// secret is a key of 32 bytes: a master key, a key part, a subkey or a seed. It is not on the Go
// heap, but on a locked page that is not part of core dumps. The pages before and after that page
// cannot be accessed. A secret is printed as [redacted]. Only code in inSecret may use its bytes.
type secret struct {
	region  []byte   // three pages: one that cannot be accessed, the one with bytes, and another one that cannot be accessed
	bytes   []byte   // the key
	subkeys *subkeys // subkeys of a master key
}

// secretOf returns a secret with the bytes of b, and erases b.
func secretOf(b []byte) (*secret, error) {
	if len(b) != secretSize {
		return nil, fmt.Errorf("a secret has %d bytes, not %d", len(b), secretSize)
	}
	s, err := newSecret()
	if err != nil {
		return nil, err
	}
	copy(s.bytes, b)
	erase(b)
	return s, nil
}

// hasPattern reports whether s is the master key with this verification pattern. For a nil secret,
// it reports whether the pattern is zero.
func (s *secret) hasPattern(p masterkey.Pattern) (same bool) {
	if s == nil {
		return p.IsZero()
	}
	inSecret(func() { same = masterkey.PatternOf(s.bytes) == p })
	return same
}

const redacted = "[redacted]"

// Format prints [redacted] for every verb.
func (s secret) Format(f fmt.State, _ rune) { _, _ = f.Write([]byte(redacted)) }

// MarshalText returns [redacted].
func (s secret) MarshalText() ([]byte, error) { return []byte(redacted), nil }

// purpose says what a subkey of a master key is for. A master key itself encrypts nothing.
type purpose string

// Values of purpose. They are the info of HKDF, so they never change.
const (
	purposeBlob purpose = "tumbler/v1/blob" // encrypts blobs
	purposeKEK  purpose = "tumbler/v1/kek"  // encrypts blobs of key-encryption keys
	purposeEP11 purpose = "tumbler/v1/ep11" // the EP11 subkey: encrypts the blobs and states that programs hold

	purposeIncrement purpose = "tumbler/v1/increment" // authenticates the increments of backups
)

// subkeys caches the subkeys of a master key, since deriving a subkey takes longer than the rest of
// a wrap. The subkeys are erased with the master key.
type subkeys struct {
	mu        sync.Mutex
	byPurpose map[purpose]*secret
	opened    keyCache       // the EP11 keys that were decrypted with this master key
	wrapping  recentWrapKeys // of the root keys under this master key
}

// subkey returns the subkey of a master key for a purpose.
func (s *secret) subkey(p purpose) (*secret, error) {
	k := s.subkeys
	k.mu.Lock()
	defer k.mu.Unlock()
	if known := k.byPurpose[p]; known != nil {
		return known, nil
	}
	b, err := deriveSubkey(s.bytes, p)
	if err != nil {
		return nil, err
	}
	key, err := secretOf(b)
	if err != nil {
		return nil, err
	}
	if k.byPurpose == nil {
		k.byPurpose = map[purpose]*secret{}
	}
	k.byPurpose[p] = key
	return key, nil
}

func (k *subkeys) free() {
	k.opened.close()
	k.mu.Lock()
	defer k.mu.Unlock()
	for _, key := range k.byPurpose {
		key.free()
	}
	k.byPurpose = nil
}

// deriveSubkey returns HKDF-SHA256 (RFC 5869) of a master key, without salt.
func deriveSubkey(masterKey []byte, p purpose) ([]byte, error) {
	key, err := hkdf.Key(sha256.New, masterKey, nil, string(p), xaesKeySize)
	if err != nil {
		return nil, fmt.Errorf("deriving the subkey %s: %w", p, err)
	}
	return key, nil
}

// secretKind says what random bytes are for. The leak test, which searches memory and files for
// keys, replaces random bytes of some kinds by bytes that it can find. Nonces and file keys do not
// come from the function random.
type secretKind uint8

const (
	kindMasterKey   secretKind = iota + 1
	kindKey                    // a key of a program that never leaves the unit
	kindPayload                // a standard key, which programs may read
	kindIdentity               // an Ed25519 seed
	kindImporterKey            // the secret from which an importer key is made, see newImporterKey
)

func secretKindOf(use Use) secretKind {
	if use == UseStandard {
		return kindPayload
	}
	return kindKey
}

// randomBytes fills b with random bytes.
func randomBytes(b []byte) { rand.Read(b) } // rand.Read never returns an error

// prSetDumpable is the constant PR_SET_DUMPABLE of Linux.
const prSetDumpable = 4

// protectProcess prevents core dumps of this process, and prevents debuggers without root's rights
// from attaching to it. Both last until the process ends.
func protectProcess() error {
	if err := syscall.Setrlimit(syscall.RLIMIT_CORE, &syscall.Rlimit{}); err != nil {
		return fmt.Errorf("switching off core dumps of this process (RLIMIT_CORE): %w", err)
	}
	if _, _, errno := syscall.RawSyscall(syscall.SYS_PRCTL, prSetDumpable, 0, 0); errno != 0 {
		return fmt.Errorf("protecting the memory of this process from debuggers and core dumps (PR_SET_DUMPABLE): %w", errno)
	}
	return nil
}

// ErasesKeys reports whether this program erases the stack, the registers and the heap memory in
// which it has used a key. That needs a build with GOEXPERIMENT=runtimesecret, on Linux with amd64
// or arm64. Master keys are in locked memory in every build.
func ErasesKeys() bool { return canErase }
