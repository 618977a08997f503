// Package importer encrypts key parts to the importer key of a crypto unit, which the unit makes
// for one order. A key part is one of two or three values that are combined into a master key.
//
// Workstations use the package to encrypt parts. Crypto units use it to make importer keys, and to
// decrypt parts that a smart card encrypted. Cards do not know HPKE, so they use RSA with OAEP
// (order.SuiteRSA) or ECDH with AES key wrap (order.SuiteECDH).
//
// Private keys are byte slices here. The caller must erase them.
package importer

import (
	"crypto/aes"
	"crypto/ecdh"
	"crypto/fips140"
	"crypto/hkdf"
	"crypto/hpke"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha1" // smart cards have no other hash for OAEP, which needs no resistance to collisions
	"crypto/sha512"
	"crypto/x509"
	"errors"
	"fmt"
	"math/big"
	"slices"

	"tumbler/cryptounit/order"
	"tumbler/internal/keywrap"
)

// ErrPublicKey is returned for a public key that is not an importer key of the suite.
var ErrPublicKey = errors.New("the key is not an importer key of this suite")

// ErrSealed is returned for a key part that was changed, or encrypted to another importer key.
var ErrSealed = errors.New("the key part was changed, or encrypted to another importer key")

func errorf(err error, format string, args ...any) error {
	return fmt.Errorf("%w: %s", err, fmt.Sprintf(format, args...))
}

// KEM returns the key encapsulation mechanism of order.SuiteHPKE.
func KEM() hpke.KEM { return hpke.MLKEM768X25519() }

// Seal encrypts a key part to an importer key. info must come from order.EnvelopeContext.Info. The
// result is the value for order.Envelope.Sealed.
func Seal(suite order.Suite, public, info, part []byte) ([]byte, error) {
	if len(public) != suite.ImporterKeySize() {
		return nil, errorf(ErrPublicKey, "it has %d bytes, which is wrong for suite %v", len(public), suite)
	}
	switch suite {
	case order.SuiteHPKE:
		key, err := KEM().NewPublicKey(public)
		if err != nil {
			return nil, errorf(ErrPublicKey, "%v", err)
		}
		var sealed []byte
		fips140.WithoutEnforcement(func() { // version 1.0.0 of the module has no AES-GCM for HPKE
			sealed, err = hpke.Seal(key, hpke.HKDFSHA256(), hpke.AES256GCM(), info, part)
		})
		return sealed, err
	case order.SuiteRSA:
		return sealRSA(public, part)
	case order.SuiteECDH:
		return sealECDH(public, part)
	}
	return nil, errorf(ErrPublicKey, "the suite %v is unknown", suite)
}

const (
	rsaBits     = 4096
	rsaExponent = 65537
)

// NewRSA generates an importer key of order.SuiteRSA. It returns the private key in PKCS #1, and
// the modulus as the public key. It takes a second or two.
func NewRSA() (private, public []byte, err error) {
	key, err := rsa.GenerateKey(rand.Reader, rsaBits)
	if err != nil {
		return nil, nil, err
	}
	return x509.MarshalPKCS1PrivateKey(key), key.N.FillBytes(make([]byte, rsaBits/8)), nil
}

// ParseRSAPublicKey decodes a public importer key of order.SuiteRSA.
func ParseRSAPublicKey(public []byte) (*rsa.PublicKey, error) {
	if len(public) != rsaBits/8 || public[0]&0x80 == 0 || public[len(public)-1]&1 == 0 {
		return nil, errorf(ErrPublicKey, "it is not a modulus of %d bits", rsaBits)
	}
	return &rsa.PublicKey{N: new(big.Int).SetBytes(public), E: rsaExponent}, nil
}

// sealRSA encrypts with RSAES-OAEP (RFC 8017, section 7.1), SHA-1, MGF1 with SHA-1, and no label.
func sealRSA(public, value []byte) ([]byte, error) {
	key, err := ParseRSAPublicKey(public)
	if err != nil {
		return nil, err
	}
	var sealed []byte
	fips140.WithoutEnforcement(func() { sealed, err = rsa.EncryptOAEP(sha1.New(), rand.Reader, key, value, nil) })
	return sealed, err
}

// OpenRSA decrypts a key part. private is the private key from NewRSA.
func OpenRSA(private, sealed []byte) ([]byte, error) {
	key, err := x509.ParsePKCS1PrivateKey(private)
	if err != nil {
		return nil, err
	}
	// Strict FIPS mode rejects SHA-1, but the only copy of a master key may be on such cards.
	var value []byte
	fips140.WithoutEnforcement(func() { value, err = rsa.DecryptOAEP(sha1.New(), nil, key, sealed, nil) })
	if err != nil {
		return nil, errorf(ErrSealed, "%v", err)
	}
	return value, nil
}

const (
	pointSize  = 133 // bytes of an uncompressed point on P-521
	scalarSize = 66  // bytes of a private key for P-521
)

// ECDHFromSeed derives an importer key of order.SuiteECDH from 32 random bytes. It returns the
// scalar as the private key, and the point as the public key. The scalar is 521 bits of HKDF-SHA512
// (RFC 5869).
func ECDHFromSeed(seed []byte) (private, public []byte, err error) {
	scalar, err := hkdf.Key(sha512.New, seed, nil, "tumbler/v1/importer-p521", scalarSize)
	if err != nil {
		return nil, nil, err
	}
	scalar[0] &= 1
	key, err := ecdh.P521().NewPrivateKey(scalar) // fails once in 2^262, if the scalar is too high
	if err != nil {
		return nil, nil, err
	}
	return scalar, key.PublicKey().Bytes(), nil
}

// sealECDH encrypts a key part to an importer key. It makes a new key pair for each part, and puts
// the public key before the ciphertext.
func sealECDH(public, value []byte) ([]byte, error) {
	to, err := ecdh.P521().NewPublicKey(public)
	if err != nil {
		return nil, errorf(ErrPublicKey, "%v", err)
	}
	from, err := ecdh.P521().GenerateKey(rand.Reader)
	if err != nil {
		return nil, err
	}
	key, err := sharedKey(from, to)
	if err != nil {
		return nil, err
	}
	defer clear(key)
	wrapped, err := wrapKey(key, value)
	return append(from.PublicKey().Bytes(), wrapped...), err
}

// OpenECDH decrypts a key part. private is the private key from ECDHFromSeed. Some smart cards wrap
// the part with RFC 3394, others with RFC 5649.
func OpenECDH(private, sealed []byte) ([]byte, error) {
	key, err := ecdh.P521().NewPrivateKey(private)
	if err != nil {
		return nil, err
	}
	if len(sealed) < pointSize {
		return nil, errorf(ErrSealed, "it has only %d bytes", len(sealed))
	}
	from, err := ecdh.P521().NewPublicKey(sealed[:pointSize])
	if err != nil {
		return nil, errorf(ErrSealed, "%v", err)
	}
	wrapping, err := sharedKey(key, from)
	if err != nil {
		return nil, err
	}
	defer clear(wrapping)
	return unwrapKey(wrapping, sealed[pointSize:])
}

// sharedKey returns the last 32 bytes of the shared secret. Smart cards do the same with
// CKM_ECDH1_DERIVE and CKD_NULL of PKCS #11.
func sharedKey(private *ecdh.PrivateKey, public *ecdh.PublicKey) ([]byte, error) {
	secret, err := private.ECDH(public)
	if err != nil {
		return nil, err
	}
	defer clear(secret)
	return slices.Clone(secret[len(secret)-32:]), nil
}

// wrapKey wraps a value with AES key wrap (RFC 3394).
func wrapKey(key, value []byte) ([]byte, error) {
	kek, err := aes.NewCipher(key)
	if err != nil || !keywrap.CanWrap(len(value)) {
		return nil, fmt.Errorf("%d bytes cannot be wrapped under a key of %d bytes", len(value), len(key))
	}
	return keywrap.Wrap(kek, keywrap.DefaultIV(), value), nil
}

// unwrapKey unwraps a key of 32 bytes. It accepts the initial values of both RFCs.
func unwrapKey(key, wrapped []byte) ([]byte, error) {
	kek, err := aes.NewCipher(key)
	if err != nil || !keywrap.CanUnwrap(len(wrapped)) {
		return nil, errorf(ErrSealed, "%d bytes cannot be unwrapped under a key of %d bytes", len(wrapped), len(key))
	}
	value, ok := keywrap.Unwrap(kek, keywrap.DefaultIV(), wrapped)
	if !ok {
		value, ok = keywrap.UnwrapPadded(kek, wrapped)
	}
	if !ok || len(value) != 32 {
		clear(value)
		return nil, errorf(ErrSealed, "its initial value or its length is wrong")
	}
	return value, nil
}
