package cryptounit

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/subtle"
	"crypto/x509"
	"fmt"
	"io"
	"math/big"
	"slices"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit/mechanism"
	"tumbler/cryptounit/order"
)

// The value of a KMIP object is encrypted with XAES-256-GCM, under a key that is derived from a
// root key and the object's id. So a master key rotation rewraps only the root key, and no role for
// the root key opens an object.

const objectKeyLabel = "tumbler/v1/kmip-object\x00"

// SealedObject is the encrypted value of a KMIP object.
type SealedObject struct {
	Root   KeyBlob
	ID     order.ID
	Sealed []byte
}

// ObjectValue is the value of a new KMIP object. The caller must call Erase. It is no
// HiddenMaterial, since OpenObject must never return one of those.
type ObjectValue struct{ bytes []byte }

// Erase overwrites the value.
func (v ObjectValue) Erase() { inSecret(func() { erase(v.bytes) }) }

// Format writes [redacted], whatever the verb is.
func (ObjectValue) Format(f fmt.State, _ rune) { _, _ = io.WriteString(f, "[redacted]") }

// ImportObject returns a copy of a value that a client brings.
func ImportObject(value []byte) (v ObjectValue) {
	inSecret(func() { v.bytes = slices.Clone(value) })
	return v
}

// GenerateObject returns a random key of size bytes.
func GenerateObject(size int) (v ObjectValue) {
	inSecret(func() {
		v.bytes = make([]byte, size)
		random(kindKey, v.bytes)
	})
	return v
}

// GenerateObjectPair returns a new key pair. With a curve it is in the formats of PKCS #8 and
// X.509. Otherwise it is an RSA key of rsaBits in those of PKCS #1, which can take seconds.
func GenerateObjectPair(curve elliptic.Curve, rsaBits int) (private, public ObjectValue, err error) {
	inSecret(func() {
		if curve == nil {
			var key *rsa.PrivateKey
			if key, err = rsa.GenerateKey(rand.Reader, rsaBits); err == nil {
				private.bytes, public.bytes = x509.MarshalPKCS1PrivateKey(key), x509.MarshalPKCS1PublicKey(&key.PublicKey)
			}
			return
		}
		var key *ecdsa.PrivateKey
		if key, err = ecdsa.GenerateKey(curve, rand.Reader); err == nil {
			public.bytes, err = x509.MarshalPKIXPublicKey(key.Public())
		}
		if err == nil {
			private.bytes, err = x509.MarshalPKCS8PrivateKey(key)
		}
	})
	return private, public, err
}

// SealObject returns SealedObject.Sealed. It decrypts that once, since it will be the only copy.
func (u *Unit) SealObject(root KeyBlob, id order.ID, value ObjectValue) (sealed []byte, err error) {
	err = u.withDerivedKEK(root, objectKeyLabel+string(id[:]), func(kek []byte) (err error) {
		sealed, err = secretly(func() ([]byte, error) {
			sealed, err := sealXAES(kek, value.bytes, nil)
			if err != nil {
				return nil, err
			}
			again, err := openXAES(kek, sealed, nil)
			defer erase(again)
			if err != nil || subtle.ConstantTimeCompare(value.bytes, again) != 1 {
				return nil, ErrNotAuthentic
			}
			return sealed, nil
		})
		return err
	})
	return sealed, err
}

// OpenObject returns the value of an object, for a client. It returns ErrNotAuthentic unless
// SealObject has encrypted it with the same root key and id.
func (u *Unit) OpenObject(o SealedObject) (value []byte, err error) {
	err = u.withDerivedKEK(o.Root, objectKeyLabel+string(o.ID[:]), func(kek []byte) (err error) {
		value, err = openUnderKEK(kek, o.Sealed, nil)
		return err
	})
	return value, err
}

// withObject calls f with the value of an object, without the unit's lock, and erases the value.
func (u *Unit) withObject(o SealedObject, f func(value []byte) ([]byte, error)) ([]byte, error) {
	value, err := u.OpenObject(o)
	if err != nil {
		return nil, err
	}
	defer erase(value)
	return secretly(func() ([]byte, error) { return f(value) })
}

// ResealObject returns SealedObject.Sealed under a newer version of the same root key.
func (u *Unit) ResealObject(o SealedObject, to KeyBlob) ([]byte, error) {
	if o.Root.Key != to.Key || o.Root.Version >= to.Version {
		return nil, errorf(ErrWrongUse, "an object can move only to a newer version of its own root key")
	}
	return u.withObject(o, func(value []byte) ([]byte, error) { return u.SealObject(to, o.ID, ObjectValue{value}) })
}

// DigestObject returns the SHA-256 of an object's value.
func (u *Unit) DigestObject(o SealedObject) ([]byte, error) {
	return u.withObject(o, func(value []byte) ([]byte, error) {
		digest := sha256.Sum256(value)
		return digest[:], nil
	})
}

// CryptWithObject encrypts or decrypts data. The object must be an AES key if class is
// CKO_SECRET_KEY, and otherwise an RSA key in DER. If the request is at fault, the error has a
// cryptoki.Code.
func (u *Unit) CryptWithObject(o SealedObject, class ck.Class, f ck.Function, m ck.Mechanism, data []byte) ([]byte, error) {
	return u.withObject(o, func(value []byte) ([]byte, error) {
		template, err := templateOfObject(class, value)
		if err != nil {
			return nil, err
		}
		key, err := mechanism.Import(template)
		if err != nil {
			return nil, err
		}
		return (&mechanism.Operation{Function: f, Mechanism: m}).Finish(key, data, nil)
	})
}

func templateOfObject(class ck.Class, value []byte) (ck.Template, error) {
	t := ck.Template{ck.CKA_CLASS: ck.Number(class), ck.CKA_KEY_TYPE: ck.Number(ck.CKK_RSA)}
	if class == ck.CKO_SECRET_KEY {
		t[ck.CKA_KEY_TYPE], t[ck.CKA_VALUE] = ck.Number(ck.CKK_AES), value
		return t, nil
	}
	key := ParseObjectKey(value)
	if private, ok := key.(*rsa.PrivateKey); ok && class == ck.CKO_PRIVATE_KEY {
		t[ck.CKA_PRIVATE_EXPONENT], t[ck.CKA_PRIME_1], t[ck.CKA_PRIME_2] = private.D.Bytes(), private.Primes[0].Bytes(), private.Primes[1].Bytes()
		key = &private.PublicKey
	}
	public, ok := key.(*rsa.PublicKey)
	if !ok {
		return nil, ck.CKR_KEY_TYPE_INCONSISTENT.With("the object is no RSA key in the format PKCS #1, PKCS #8 or X.509")
	}
	t[ck.CKA_MODULUS], t[ck.CKA_PUBLIC_EXPONENT] = public.N.Bytes(), big.NewInt(int64(public.E)).Bytes()
	return t, nil
}

// maxObjectKeySize has room for an RSA key of 8,192 bits. Checking a larger one would take minutes.
const maxObjectKeySize = 5000

// ParseObjectKey returns the private or public key in the value of an object, as package x509
// returns it, or nil. It knows the formats of PKCS #1, PKCS #8, SEC 1 and X.509.
func ParseObjectKey(der []byte) any {
	if len(der) > maxObjectKeySize {
		return nil
	}
	if key, err := x509.ParsePKCS1PrivateKey(der); err == nil {
		return key
	}
	if key, err := x509.ParsePKCS8PrivateKey(der); err == nil {
		return key
	}
	if key, err := x509.ParseECPrivateKey(der); err == nil {
		return key
	}
	if key, err := x509.ParsePKCS1PublicKey(der); err == nil {
		return key
	}
	if key, err := x509.ParsePKIXPublicKey(der); err == nil {
		return key
	}
	return nil
}
