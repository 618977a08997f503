package order

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"unicode/utf8"

	"tumbler/label"
)

// Limits of a list of administrators.
const (
	MaxAdministrators    = 8
	MaxAdministratorName = 30  // characters
	maxAdministratorKey  = 512 // bytes
)

// Errors of a list of administrators.
var (
	ErrTooManyAdministrators  = errors.New("more than 8 administrators")
	ErrAdministratorExists    = errors.New("the administrator is already on the list")
	ErrSignatureThreshold     = errors.New("the signature threshold is higher than the number of administrators")
	ErrSignatureThresholdZero = errors.New("the signature threshold is 0")
	ErrInvalidAdministrator   = errors.New("invalid administrator")

	ErrRevocationThreshold     = errors.New("the revocation threshold is higher than the number of administrators")
	ErrRevocationThresholdZero = errors.New("the revocation threshold is 0")
)

// SKI is the subject key identifier of an administrator's public key: the SHA-256 of the
// uncompressed point on P-521 (SEC 1, section 2.3.3). Signatures and people identify an
// administrator by it.
type SKI [32]byte

// String returns 64 hex digits.
func (s SKI) String() string { return hex.EncodeToString(s[:]) }

// MarshalText returns 64 hex digits.
func (s SKI) MarshalText() ([]byte, error) { return []byte(s.String()), nil }

// UnmarshalText reads 64 hex digits.
func (s *SKI) UnmarshalText(text []byte) error { return unhex(s[:], text, "subject key identifier") }

// Administrator is a person who signs orders and approvals.
type Administrator struct {
	Name string // see CheckAdministratorName
	Key  []byte // the SubjectPublicKeyInfo (RFC 5280) of a P-521 key, DER
}

// PublicKey returns the decoded key. It returns ErrInvalidAdministrator if that is no P-521 key.
func (a Administrator) PublicKey() (*ecdsa.PublicKey, error) {
	if len(a.Key) > maxAdministratorKey {
		return nil, fmt.Errorf("%w: the key of %q has %d bytes", ErrInvalidAdministrator, a.Name, len(a.Key))
	}
	parsed, err := x509.ParsePKIXPublicKey(a.Key)
	if err != nil {
		return nil, fmt.Errorf("%w: the key of %q: %w", ErrInvalidAdministrator, a.Name, err)
	}
	key, ok := parsed.(*ecdsa.PublicKey)
	if !ok || key.Curve != elliptic.P521() {
		return nil, fmt.Errorf("%w: the key of %q is not a P-521 key", ErrInvalidAdministrator, a.Name)
	}
	return key, nil
}

// SKI returns the identifier of the administrator's key. It returns ErrInvalidAdministrator if the
// key is no P-521 key.
func (a Administrator) SKI() (SKI, error) {
	key, err := a.PublicKey()
	if err != nil {
		return SKI{}, err
	}
	return SKIOf(key)
}

// Administrators is the list of administrators of a crypto unit, with two thresholds. While both
// thresholds are 0, the unit is in imprint mode.
type Administrators struct {
	List []Administrator
	// SignatureThreshold is how many administrators must sign an order. RevocationThreshold is how
	// many must sign an order that only removes administrators.
	SignatureThreshold  uint32
	RevocationThreshold uint32
}

// InImprintMode reports whether the thresholds are not set yet.
func (a *Administrators) InImprintMode() bool { return a.SignatureThreshold == 0 }

// Find returns the administrator whose key has the given identifier.
func (a *Administrators) Find(ski SKI) (Administrator, bool) {
	for _, admin := range a.List {
		if found, err := admin.SKI(); err == nil && found == ski {
			return admin, true
		}
	}
	return Administrator{}, false
}

// Check returns an error if a name, a key or a threshold is invalid, or if two administrators have
// the same key.
func (a *Administrators) Check() error {
	if len(a.List) > MaxAdministrators {
		return fmt.Errorf("%w: %d", ErrTooManyAdministrators, len(a.List))
	}
	switch {
	case a.SignatureThreshold == 0 && a.RevocationThreshold != 0:
		return ErrSignatureThresholdZero
	case a.RevocationThreshold == 0 && a.SignatureThreshold != 0:
		return ErrRevocationThresholdZero
	case a.SignatureThreshold > uint32(len(a.List)):
		return fmt.Errorf("%w: %d of %d", ErrSignatureThreshold, a.SignatureThreshold, len(a.List))
	case a.RevocationThreshold > uint32(len(a.List)):
		return fmt.Errorf("%w: %d of %d", ErrRevocationThreshold, a.RevocationThreshold, len(a.List))
	}
	seen := map[SKI]bool{}
	for _, admin := range a.List {
		if err := CheckAdministratorName(admin.Name); err != nil {
			return fmt.Errorf("%w: %w", ErrInvalidAdministrator, err)
		}
		ski, err := admin.SKI()
		if err != nil {
			return err
		}
		if seen[ski] {
			return fmt.Errorf("%w: %q", ErrAdministratorExists, admin.Name)
		}
		seen[ski] = true
	}
	return nil
}

// CheckAdministratorName returns an error unless name has 1 to MaxAdministratorName characters and
// passes label.Check.
func CheckAdministratorName(name string) error {
	if n := utf8.RuneCountInString(name); n == 0 || n > MaxAdministratorName {
		return fmt.Errorf("the name %q has %d characters, and must have 1 to %d", name, n, MaxAdministratorName)
	}
	if err := label.Check(name); err != nil {
		return fmt.Errorf("the name %q: %w", name, err)
	}
	return nil
}

// thresholdForChange returns how many administrators must sign to replace the list a by next: the
// revocation threshold to remove administrators, the signature threshold for all other changes, and
// the higher threshold if next does both. So a low revocation threshold is not enough to add an
// administrator or to change a threshold.
func (a *Administrators) thresholdForChange(next *Administrators) uint32 {
	removes := slices.ContainsFunc(a.List, func(admin Administrator) bool { return !next.has(admin) })
	changes := a.SignatureThreshold != next.SignatureThreshold || a.RevocationThreshold != next.RevocationThreshold ||
		slices.ContainsFunc(next.List, func(admin Administrator) bool { return !a.has(admin) })
	switch {
	case removes && changes:
		return max(a.SignatureThreshold, a.RevocationThreshold)
	case removes:
		return a.RevocationThreshold
	}
	return a.SignatureThreshold
}

// has reports whether the list has an administrator with the same name and key.
func (a *Administrators) has(admin Administrator) bool {
	return slices.ContainsFunc(a.List, func(b Administrator) bool { return b.Name == admin.Name && bytes.Equal(b.Key, admin.Key) })
}

type wireAdministrator struct {
	Name string `asn1:"utf8"`
	Key  []byte
}

type wireAdministrators struct {
	Format              int64
	List                []wireAdministrator
	SignatureThreshold  int64
	RevocationThreshold int64
}

// Encode returns the DER of the list. It returns the error of Check if the list is invalid.
func (a *Administrators) Encode() ([]byte, error) {
	if err := a.Check(); err != nil {
		return nil, err
	}
	list := make([]wireAdministrator, len(a.List))
	for i, admin := range a.List {
		list[i] = wireAdministrator(admin)
	}
	return encode(wireAdministrators{formatVersion, list, int64(a.SignatureThreshold), int64(a.RevocationThreshold)})
}

func DecodeAdministrators(der []byte) (*Administrators, error) {
	var w wireAdministrators
	r := decode(der, &w, "administrators")
	r.format(w.Format)
	a := &Administrators{
		SignatureThreshold:  r.u32(w.SignatureThreshold, "signature threshold"),
		RevocationThreshold: r.u32(w.RevocationThreshold, "revocation threshold"),
	}
	for _, admin := range w.List {
		a.List = append(a.List, Administrator(admin))
	}
	return decoded(r, a)
}

// Digest returns the digest by which orders name the list.
func (a *Administrators) Digest() (Digest, error) {
	der, err := a.Encode()
	if err != nil {
		return Digest{}, err
	}
	return digestOf("administrators", der), nil
}
