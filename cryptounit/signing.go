package cryptounit

import (
	"crypto"
	"crypto/hkdf"
	"crypto/hmac"
	"crypto/sha256"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit/mechanism"
)

// GenerateSigningKey returns the private key of a new pair, for blobs with UseSigning. It can take
// seconds.
func GenerateSigningKey(m ck.Mechanism, size ck.Template) (*HiddenMaterial, error) {
	return secretly(func() (*HiddenMaterial, error) {
		_, private, err := mechanism.GeneratePair(m, size, ck.Template{ck.CKA_SIGN: ck.Bool(true)})
		if err != nil {
			return nil, err
		}
		return hide(UseSigning, private.Encode()), nil
	})
}

// Sign signs data with the key in a blob with UseSigning.
func (u *Unit) Sign(blob KeyBlob, m ck.Mechanism, data []byte) ([]byte, error) {
	key, err := u.openStored(blob, UseSigning, nil)
	if err != nil {
		return nil, err
	}
	o := &mechanism.Operation{Function: ck.Sign, Mechanism: m}
	return secretly(func() ([]byte, error) { return o.Finish(key.Key, data, nil) })
}

// PublicKey returns the SubjectPublicKeyInfo of the key in a blob with UseSigning.
func (u *Unit) PublicKey(blob KeyBlob) ([]byte, error) {
	key, err := u.openStored(blob, UseSigning, nil)
	if err != nil {
		return nil, err
	}
	return key.Attributes()[ck.CKA_PUBLIC_KEY_INFO], nil
}

// HMAC returns the HMAC (RFC 2104) of a program's message. Its key is HKDF-SHA256 of a root key or
// a signing key, so that no key serves two algorithms.
func (u *Unit) HMAC(blob KeyBlob, hash crypto.Hash, message []byte) (mac []byte, err error) {
	err = u.withKeyBlob(blob, func(h Header, material []byte) error {
		if h.Use != UseRoot && h.Use != UseSigning {
			return errorf(ErrWrongUse, "it is neither a root key nor a signing key")
		}
		key, err := hkdf.Key(sha256.New, material, nil, "tumbler/v1/hmac", sha256.Size)
		if err == nil {
			m := hmac.New(hash.New, key)
			m.Write(message)
			mac = m.Sum(nil)
		}
		return err
	})
	return mac, err
}
