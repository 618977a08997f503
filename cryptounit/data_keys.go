package cryptounit

import (
	"crypto/hkdf"
	"crypto/sha256"
)

// dataKeyLabel separates the keys of SealDataKey from all other uses of a root key.
const dataKeyLabel = "tumbler/v1/data-key\x00"

// SealDataKey encrypts a data key that another service has unwrapped, with XAES-256-GCM. It derives
// the key for that from a root key and from origin, a digest of the other service's ciphertext that
// is stored nowhere. So the root key alone does not open the result.
func (u *Unit) SealDataKey(root KeyBlob, origin [sha256.Size]byte, dataKey []byte) (sealed []byte, err error) {
	err = u.withDerivedKEK(root, dataKeyLabel+string(origin[:]), func(kek []byte) (err error) {
		sealed, err = sealUnderKEK(kek, dataKey, nil)
		return err
	})
	return sealed, err
}

// OpenDataKey decrypts what SealDataKey returned for the same root key and origin. It returns
// ErrNotAuthentic for anything else.
func (u *Unit) OpenDataKey(root KeyBlob, origin [sha256.Size]byte, sealed []byte) (dataKey []byte, err error) {
	err = u.withDerivedKEK(root, dataKeyLabel+string(origin[:]), func(kek []byte) (err error) {
		dataKey, err = openUnderKEK(kek, sealed, nil)
		return err
	})
	return dataKey, err
}

// withDerivedKEK calls f with the key that HKDF derives from a root key for this info.
func (u *Unit) withDerivedKEK(root KeyBlob, info string, f func(kek []byte) error) error {
	return u.withKeyBlob(root, func(h Header, material []byte) (err error) {
		if h.Use != UseRoot {
			return errorf(ErrWrongUse, "it is not a root key")
		}
		var kek []byte
		inSecret(func() { kek, err = hkdf.Expand(sha256.New, material, info, KEKSize) })
		if err != nil {
			return err
		}
		defer erase(kek)
		return f(kek)
	})
}
