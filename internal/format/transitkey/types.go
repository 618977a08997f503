// Package transitkey has the types of keys that the transit interface knows: their material, their
// cryptography, and the formats in which they come in and go out. Ciphertexts, signatures, HMACs
// and backups are those of Vault's transit engine.
//
// Only a crypto unit decodes stored material. The material says whether the key is exportable, so
// nobody can change that without the master key.
package transitkey

import (
	"crypto/elliptic"
	"crypto/fips140"
	"fmt"
	"slices"
)

// Type is the algorithm of a key.
type Type uint8

// Values of Type. Material contains the numbers, so they never change.
const (
	AES256    Type = 1
	AES128    Type = 2
	ChaCha20  Type = 3
	HMAC      Type = 4
	Ed25519   Type = 5
	ECDSAP256 Type = 6
	ECDSAP384 Type = 7
	ECDSAP521 Type = 8
	RSA2048   Type = 9
	RSA3072   Type = 10
	RSA4096   Type = 11
	XChaCha20 Type = 12 // only OpenBao has it
)

type typeInfo struct {
	name     string
	inBackup int            // its number in Vault's backups
	size     int            // of the key of a cipher, in bytes
	curve    elliptic.Curve // of ECDSA
	bits     int            // of RSA
}

var types = [...]typeInfo{
	AES256:    {name: "aes256-gcm96", inBackup: 0, size: 32},
	AES128:    {name: "aes128-gcm96", inBackup: 8, size: 16},
	ChaCha20:  {name: "chacha20-poly1305", inBackup: 5, size: 32},
	HMAC:      {name: "hmac", inBackup: 11},
	Ed25519:   {name: "ed25519", inBackup: 2},
	ECDSAP256: {name: "ecdsa-p256", inBackup: 1, curve: elliptic.P256()},
	ECDSAP384: {name: "ecdsa-p384", inBackup: 6, curve: elliptic.P384()},
	ECDSAP521: {name: "ecdsa-p521", inBackup: 7, curve: elliptic.P521()},
	RSA2048:   {name: "rsa-2048", inBackup: 3, bits: 2048},
	RSA3072:   {name: "rsa-3072", inBackup: 9, bits: 3072},
	RSA4096:   {name: "rsa-4096", inBackup: 4, bits: 4096},
	XChaCha20: {name: "xchacha20-poly1305", inBackup: 11, size: 32},
}

// Types returns all types.
func Types() (all []Type) {
	for t := range types[1:] {
		all = append(all, Type(t+1))
	}
	return all
}

// findType returns the first type for which matches reports true, or 0.
func findType(matches func(typeInfo) bool) Type {
	return Type(1 + slices.IndexFunc(types[1:], matches))
}

// ParseType returns the type with this name.
func ParseType(name string) (Type, error) {
	t := findType(func(t typeInfo) bool { return t.name == name })
	if t == 0 {
		return 0, refuse("unknown key type %.40q: the types are %v", name, Types())
	}
	return t, nil
}

func (t Type) String() string { return types[t].name }

// IsCipher reports whether t is AES-GCM or a kind of ChaCha20-Poly1305.
func (t Type) IsCipher() bool { return types[t].size != 0 }

func (t Type) isChaCha() bool { return t == ChaCha20 || t == XChaCha20 }

// IsRSA reports whether t is RSA of some size.
func (t Type) IsRSA() bool { return types[t].bits != 0 }

// Encrypts reports whether keys of the type encrypt and decrypt.
func (t Type) Encrypts() bool { return t.IsCipher() || t.IsRSA() }

// Signs reports whether keys of the type are pairs, which sign.
func (t Type) Signs() bool { return !t.IsCipher() && t != HMAC }

// Derives reports whether keys of the type can be derived from a context.
func (t Type) Derives() bool { return t.IsCipher() || t == Ed25519 }

// IsSlow reports whether an operation with a private key takes a millisecond or more.
func (t Type) IsSlow() bool { return t.Signs() && t != Ed25519 && t != ECDSAP256 }

// PublicKeyName returns how Vault names the public keys of the type.
func (t Type) PublicKeyName() string {
	if curve := types[t].curve; curve != nil {
		return curve.Params().Name
	}
	return t.String()
}

// Sizes of a key of the type HMAC, in bytes.
const (
	minHMACSize = 32
	maxHMACSize = 512
)

// Spec has what all versions of a key have in common, and what never changes.
type Spec struct {
	Type       Type
	Size       int  // of a key of the type HMAC that Generate makes, in bytes; 0 for all other types
	Derived    bool // each context has its own key
	Convergent bool // equal plaintexts with equal contexts give equal ciphertexts
	Exportable bool
}

// Check returns a Refusal if no key can be generated for s.
func (s Spec) Check() error {
	switch {
	case s.Type == HMAC && (s.Size < minHMACSize || s.Size > maxHMACSize):
		return refuse("key_size: a key of the type hmac needs %d to %d bytes", minHMACSize, maxHMACSize)
	case s.Type != HMAC && s.Size != 0:
		return refuse("key_size is only for the type hmac")
	}
	return s.checkUse()
}

// checkUse is like Check for a key that exists, whose material has its size.
func (s Spec) checkUse() error {
	switch {
	case s.Type == 0 || int(s.Type) >= len(types):
		return refuse("this release does not know the key type %d", s.Type)
	case s.Convergent && !s.Derived:
		return refuse("convergent encryption requires derivation: also give derived, or a context")
	case s.Derived && !s.Type.Derives():
		return refuse("a key of the type %v cannot be derived", s.Type)
	case s.Convergent && !s.Type.IsCipher():
		return refuse("a key of the type %v cannot have convergent encryption", s.Type)
	}
	return nil
}

// Refusal is an error that the caller's input has caused. Its text has no secret.
type Refusal string

func (r Refusal) Error() string { return string(r) }

func refuse(format string, args ...any) error { return Refusal(fmt.Sprintf(format, args...)) }

// refuseInStrictMode returns a Refusal in strict FIPS mode if isUnapproved is true. The standard
// library would panic, or return an error that looks like a wrong ciphertext.
func refuseInStrictMode(isUnapproved bool, what string) error {
	if !isUnapproved || !fips140.Enforced() {
		return nil
	}
	return refuse("this node runs in strict FIPS mode, which does not allow %s", what)
}
