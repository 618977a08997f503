package order

import (
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"fmt"
	"strings"
	"unicode/utf8"

	"tumbler/label"
)

// Shortest and longest name of an API key, in characters.
const (
	minAPIKeyName = 2
	maxAPIKeyName = 90
)

// APIKey is an API key that a quorum of administrators orders. It has the role Manager for the
// whole instance. The workstation of an administrator creates its secret, and nodes see only the
// hash.
type APIKey struct {
	ID   ID     // random
	Hash Digest // SHA-256 of the 32 random bytes in the secret
	Name string // 2 to 90 characters that pass label.Check
}

// The secret of an API key consists of secretPrefix and the base64url encoding (RFC 4648,
// section 5) of the key's id and secretRandom random bytes.
const (
	secretPrefix = "tumbler_"
	secretRandom = 32
)

// NewAPIKey creates an API key and its secret. The key contains a simple hash of the secret. That
// is enough, since the secret is random.
func NewAPIKey(name string) (key *APIKey, secret string, err error) {
	if err := checkAPIKeyName(name); err != nil {
		return nil, "", err
	}
	random := make([]byte, secretRandom)
	rand.Read(random)
	key = &APIKey{Hash: sha256.Sum256(random), Name: name}
	rand.Read(key.ID[:])
	key.ID[6], key.ID[8] = key.ID[6]&0x0f|0x40, key.ID[8]&0x3f|0x80 // a random UUID (RFC 9562, section 5.4)
	return key, secretPrefix + base64.RawURLEncoding.EncodeToString(append(key.ID[:], random...)), nil
}

// ParseAPIKeySecret returns the id and the hash of the API key with this secret. It returns false
// if secret does not have the form that NewAPIKey writes.
func ParseAPIKeySecret(secret string) (id ID, hash Digest, ok bool) {
	rest, found := strings.CutPrefix(secret, secretPrefix)
	raw, err := base64.RawURLEncoding.Strict().DecodeString(rest)
	// A strict base64 decoder still ignores line breaks, so encode the bytes again and compare.
	if !found || err != nil || len(raw) != len(id)+secretRandom || base64.RawURLEncoding.EncodeToString(raw) != rest {
		return id, hash, false
	}
	copy(id[:], raw)
	return id, sha256.Sum256(raw[len(id):]), true
}

type wireAPIKey struct {
	Format int64
	ID     []byte
	Hash   []byte
	Name   string `asn1:"utf8"`
}

// Encode returns the DER of the API key.
func (k *APIKey) Encode() ([]byte, error) {
	if err := checkAPIKeyName(k.Name); err != nil {
		return nil, invalid("%v", err)
	}
	if k.ID.IsZero() || k.Hash.IsZero() {
		return nil, invalid("the API key has no id or no hash")
	}
	return encode(wireAPIKey{formatVersion, k.ID[:], k.Hash[:], k.Name})
}

func DecodeAPIKey(der []byte) (*APIKey, error) {
	var w wireAPIKey
	r := decode(der, &w, "API key")
	r.format(w.Format)
	k := &APIKey{Name: w.Name}
	r.fixed(k.ID[:], w.ID, "id")
	r.fixed(k.Hash[:], w.Hash, "hash")
	return decoded(r, k)
}

func checkAPIKeyName(name string) error {
	if n := utf8.RuneCountInString(name); n < minAPIKeyName || n > maxAPIKeyName {
		return fmt.Errorf("the name %q has %d characters, and must have %d to %d", name, n, minAPIKeyName, maxAPIKeyName)
	}
	if err := label.Check(name); err != nil {
		return fmt.Errorf("the name %q: %w", name, err)
	}
	return nil
}
