package mechanism

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"encoding/asn1"
	"errors"
	"slices"

	ck "tumbler/cryptoki"
	"tumbler/internal/keywrap"
)

// Wrap encrypts an extractable key with the key-encryption key kek. A secret key is encrypted as
// its value, and a private key as PKCS #8. Only CKM_IBM_ATTRIBUTEBOUND_WRAP uses mac.
func Wrap(m ck.Mechanism, key, kek, mac *Key) ([]byte, error) {
	if _, err := Check(ck.Wrap, m, kek.attributes); err != nil {
		return nil, err
	}
	plaintext := key.attributes[ck.CKA_VALUE]
	switch refused := checkWrapRules(m, key, kek); {
	case !key.attributes.Is(ck.CKA_EXTRACTABLE):
		return nil, ck.CKR_KEY_UNEXTRACTABLE.With("the key's attribute CKA_EXTRACTABLE is false")
	case refused != nil:
		return nil, refused
	case (m.Type == attributeBoundWrap) != key.attributes.Is(ck.CKA_IBM_ATTRBOUND):
		return nil, ck.CKR_KEY_NOT_WRAPPABLE.With("keys with CKA_IBM_ATTRBOUND, and only those, are wrapped with CKM_IBM_ATTRIBUTEBOUND_WRAP")
	case m.Type == attributeBoundWrap:
		return wrapBound(key, kek, mac)
	case mac != nil:
		return nil, errNeedlessMACKey
	case key.isPrivate():
		var err error
		if plaintext, err = marshalPKCS8(key); err != nil {
			return nil, err
		}
	}
	wrapped, err := (&Operation{Function: ck.Wrap, Mechanism: m}).process(kek, plaintext, true)
	if errors.Is(err, ck.CKR_DATA_LEN_RANGE) {
		return nil, ck.CKR_KEY_SIZE_RANGE.With("%s cannot wrap a key of %d bytes", Name(m.Type), len(plaintext))
	}
	return wrapped, err
}

// MayUnwrapSlowKey reports whether Unwrap may have to check a private key. That takes as long as an
// operation with the key, see IsSlow.
func MayUnwrapSlowKey(m ck.Mechanism, asked ck.Template) bool {
	return m.Type == attributeBoundWrap || asked.Class() == ck.CKO_PRIVATE_KEY
}

// Unwrap returns the key that Wrap has encrypted, with the attributes of a template.
func Unwrap(m ck.Mechanism, wrapped []byte, kek, mac *Key, asked ck.Template) (*Key, error) {
	_, err := Check(ck.Unwrap, m, kek.attributes)
	if err == nil {
		asked, err = withUnwrapTemplate(m, kek, asked)
	}
	switch {
	case err != nil:
		return nil, err
	case m.Type == attributeBoundWrap:
		return unwrapBound(wrapped, kek, mac, asked)
	case mac != nil:
		return nil, errNeedlessMACKey
	}
	plaintext, err := (&Operation{Function: ck.Unwrap, Mechanism: m}).process(kek, wrapped, true)
	if err != nil {
		return nil, errCannotUnwrap
	}
	components := secretKey(secretTypeOf(asked), plaintext)
	if asked.Class() == ck.CKO_PRIVATE_KEY {
		components = parsePKCS8(withoutZeroPadding(m, plaintext))
	}
	if components == nil || asked.Has(ck.CKA_KEY_TYPE) && asked.KeyType() != components.KeyType() ||
		asked.Has(ck.CKA_VALUE_LEN) && asked.Number(ck.CKA_VALUE_LEN) != uint64(len(plaintext)) {
		return nil, errCannotUnwrap
	}
	key, err := newKey(asked, components, notGenerated)
	if err == nil {
		key.describeAs(kek.unwrapTemplate())
	}
	return key, err
}

// withoutZeroPadding removes the zeros with which some tokens fill a private key to a multiple of 8
// bytes for AES key wrap. SoftHSM 2.6 does that even for CKM_AES_KEY_WRAP_PAD. With a mechanism
// whose ciphertext can be changed, the check would be a padding oracle.
func withoutZeroPadding(m ck.Mechanism, der []byte) []byte {
	const blockSize = 8
	if !slices.Contains(guardedWraps, m.Type) || len(der)%blockSize != 0 {
		return der
	}
	rest, err := asn1.Unmarshal(der, new(asn1.RawValue))
	if err != nil || len(rest) >= blockSize || !isZero(rest) {
		return der
	}
	return der[:len(der)-len(rest)]
}

var (
	errCannotUnwrap   = ck.CKR_WRAPPED_KEY_INVALID.With("the wrapped key was changed, was wrapped with another key or parameter, or does not fit the template")
	errNeedlessMACKey = ck.CKR_ARGUMENTS_BAD.With("only CKM_IBM_ATTRIBUTEBOUND_WRAP takes a MAC key")
)

// An attribute-bound wrap moves a key together with its attributes, so that nobody can unwrap it
// with wider ones. It is a seed, followed by the encoded key under AES-256-GCM. With an RSA
// key-encryption key, the seed is encrypted with OAEP. The key for GCM is HKDF-SHA-256 with the
// seed as the salt, of the MAC key and, if it is an AES key, the key-encryption key. The format is
// Tumbler's own: EP11 cannot unwrap it.
const (
	attributeBoundWrap = 0x80020004
	boundSeedSize      = 32
	minBoundMACKey     = 16 // bytes
	boundLabel         = "tumbler/v1/attribute-bound-wrap"
)

// boundCipher returns the cipher of an attribute-bound wrap. Nobody outside a crypto unit knows a
// secret key with CKA_IBM_ATTRBOUND, and so nobody knows its key.
func boundCipher(seed []byte, kek, mac *Key, use ck.Attribute) (cipher.AEAD, error) {
	switch {
	case mac == nil || mac.attributes.Class() != ck.CKO_SECRET_KEY || len(mac.attributes[ck.CKA_VALUE]) < minBoundMACKey:
		return nil, ck.CKR_KEY_TYPE_INCONSISTENT.With("the MAC key must be a secret key of at least %d bytes", minBoundMACKey)
	case !kek.attributes.Is(ck.CKA_IBM_ATTRBOUND) || !mac.attributes.Is(ck.CKA_IBM_ATTRBOUND):
		return nil, ck.CKR_KEY_FUNCTION_NOT_PERMITTED.With("the key-encryption key and the MAC key must have CKA_IBM_ATTRBOUND")
	case !mac.attributes.Is(use):
		return nil, notPermitted(use)
	case !allowsMechanism(mac.attributes, attributeBoundWrap):
		return nil, errNotAllowed
	}
	key, err := hkdf.Key(sha256.New, slices.Concat(mac.attributes[ck.CKA_VALUE], kek.attributes[ck.CKA_VALUE]), seed, boundLabel, 32)
	if err != nil {
		return nil, err
	}
	block, err := aes.NewCipher(key)
	if err != nil {
		return nil, err
	}
	return cipher.NewGCMWithRandomNonce(block)
}

func wrapBound(key, kek, mac *Key) ([]byte, error) {
	seed := make([]byte, boundSeedSize)
	rand.Read(seed)
	aead, err := boundCipher(seed, kek, mac, ck.CKA_SIGN)
	if public, ok := kek.value.(*rsa.PublicKey); ok && err == nil {
		seed, err = rsa.EncryptOAEP(sha256.New(), rand.Reader, public, seed, []byte(boundLabel))
	}
	if err != nil {
		return nil, err
	}
	return aead.Seal(seed, nil, key.Encode(), nil), nil
}

// unwrapBound returns the key with the attributes that it had, and with further restrictions from a
// template.
func unwrapBound(wrapped []byte, kek, mac *Key, asked ck.Template) (_ *Key, err error) {
	private, isRSA := kek.value.(*rsa.PrivateKey)
	seedSize := boundSeedSize
	if isRSA {
		seedSize = private.Size()
	}
	if len(wrapped) < seedSize {
		return nil, errCannotUnwrap
	}
	seed := wrapped[:seedSize]
	if isRSA {
		if seed, err = rsa.DecryptOAEP(sha256.New(), nil, private, seed, []byte(boundLabel)); err != nil {
			return nil, errCannotUnwrap
		}
	}
	aead, err := boundCipher(seed, kek, mac, ck.CKA_VERIFY)
	if err != nil {
		return nil, err
	}
	encoded, err := aead.Open(nil, nil, wrapped[seedSize:], nil)
	if err != nil {
		return nil, errCannotUnwrap
	}
	key, err := Decode(encoded)
	if err != nil {
		return nil, err
	}
	for _, a := range []ck.Attribute{ck.CKA_ALLOWED_MECHANISMS, ck.CKA_WRAP_TEMPLATE, ck.CKA_UNWRAP_TEMPLATE, ck.CKA_ALWAYS_AUTHENTICATE} {
		isAsked := asked.Is(a) || a.Kind() != ck.KindBool && len(asked[a]) > 0
		if isAsked && !bytes.Equal(asked[a], key.attributes[a]) {
			return nil, ck.CKR_TEMPLATE_INCONSISTENT.With("an attribute-bound key keeps its %v", a)
		}
	}
	if err := key.checkObeyed(asked.Only(ck.CKA_CHECK_VALUE)); err != nil {
		return nil, err
	}
	restrictions := asked.With()
	if slices.ContainsFunc(ck.Uses, asked.Is) { // as for a new key, only those uses remain
		for _, use := range ck.Uses {
			restrictions[use] = ck.Bool(asked.Is(use))
		}
	}
	return key.Restricted(restrictions), checkTemplate(asked, key.attributes.Class(), attributeBoundWrap)
}

func keyWrapSize(o *Operation, _ ck.Template, n int) int {
	const halfBlock = keywrap.HalfBlock
	if o.decrypts() {
		return max(0, n-halfBlock)
	}
	return (n+halfBlock-1)/halfBlock*halfBlock + halfBlock
}

// keyWrap returns AES key wrap (RFC 3394). The parameter is empty, or another iv.
func keyWrap() Algorithm {
	check := func(m ck.Mechanism) error {
		if len(m.Value) == 0 {
			return nil
		}
		return checkIV(keywrap.HalfBlock)(m)
	}
	return Algorithm{check: check, size: keyWrapSize, run: whole(func(o *Operation, k *Key, data []byte) ([]byte, error) {
		iv := keywrap.DefaultIV()
		copy(iv[:], o.Mechanism.Value)
		switch {
		case !keywrap.CanWrap(len(data)) || o.decrypts() && !keywrap.CanUnwrap(len(data)):
			return nil, o.badLength("key wrap needs a key of at least 16 bytes, and a multiple of 8")
		case !o.decrypts():
			return keywrap.Wrap(k.block(), iv, data), nil
		}
		if key, ok := keywrap.Unwrap(k.block(), iv, data); ok {
			return key, nil
		}
		return nil, errCannotDecrypt
	})}
}

// keyWrapWithPadding returns AES key wrap with padding (RFC 5649).
func keyWrapWithPadding() Algorithm {
	return Algorithm{size: keyWrapSize, run: whole(func(o *Operation, k *Key, data []byte) ([]byte, error) {
		switch {
		case len(data) == 0 || o.decrypts() && !keywrap.CanUnwrapPadded(len(data)):
			return nil, o.badLength("key wrap with padding cannot take %d bytes", len(data))
		case !o.decrypts():
			return keywrap.WrapPadded(k.block(), data), nil
		}
		if key, ok := keywrap.UnwrapPadded(k.block(), data); ok {
			return key, nil
		}
		return nil, errCannotDecrypt
	})}
}
