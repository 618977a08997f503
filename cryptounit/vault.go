package cryptounit

import (
	"crypto"
	"crypto/aes"
	"crypto/rand"
	"crypto/rsa"
	"crypto/subtle"
	"encoding/binary"
	"slices"

	"tumbler/cryptounit/order"
)

// Each vault has a key-encryption key (KEK), which is a blob with UseKEK. The KEK encrypts the
// vault's managed keys, and the credentials of its keystores, with XAES-256-GCM. So a master key
// rotation rewraps one blob for a vault, however many keys it has.

// KEKSize is the size of a KEK in bytes.
const KEKSize = 32

// minWrappingBits is the smallest RSA key for which the unit encrypts a managed key.
const minWrappingBits = 2048

// ManagedKey is one version of a managed key, encrypted under the KEK of its vault. It can be
// decrypted only with the same Key and Version.
type ManagedKey struct {
	Key     order.ID
	Version uint32
	Sealed  []byte
}

func (k ManagedKey) additionalData() []byte {
	return binary.BigEndian.AppendUint32(slices.Concat([]byte("tumbler/v1/managed-key\x00"), k.Key[:]), k.Version)
}

// secretData returns the additional data of a secret. It differs from that of every managed key, so
// OpenSecret never returns one.
func secretData(owner order.ID) []byte {
	return slices.Concat([]byte("tumbler/v1/vault-secret\x00"), owner[:])
}

func sealUnderKEK(kek, plaintext, additional []byte) (sealed []byte, err error) {
	inSecret(func() { sealed, err = sealXAES(kek, plaintext, additional) })
	return sealed, err
}

// openUnderKEK returns ErrNotAuthentic unless sealUnderKEK has returned sealed for the same KEK and
// additional data.
func openUnderKEK(kek, sealed, additional []byte) (plaintext []byte, err error) {
	inSecret(func() { plaintext, err = openXAES(kek, sealed, additional) })
	if err != nil {
		return nil, ErrNotAuthentic
	}
	return plaintext, nil
}

// withKEK calls f with the key in a blob with UseKEK.
func (u *Unit) withKEK(kek KeyBlob, f func(kek []byte) error) error {
	return u.withKeyBlob(kek, func(h Header, material []byte) error {
		if h.Use != UseKEK {
			return errorf(ErrWrongUse, "it is not the key of a vault")
		}
		return f(material)
	})
}

// GenerateManagedKey generates an AES key of size bytes, as this version of this key. check has the
// first bytes of a block of zeros, encrypted with the key.
func (u *Unit) GenerateManagedKey(kek KeyBlob, key order.ID, version uint32, size int) (made ManagedKey, check [3]byte, err error) {
	if size != 16 && size != 24 && size != 32 {
		return made, check, errorf(ErrWrongUse, "an AES key cannot have %d bytes", size)
	}
	made = ManagedKey{Key: key, Version: version}
	err = u.withKEK(kek, func(kek []byte) (err error) {
		inSecret(func() {
			value := make([]byte, size)
			defer erase(value)
			random(kindKey, value)
			if check, err = checkValue(value); err == nil {
				made.Sealed, err = sealXAES(kek, value, made.additionalData())
			}
		})
		return err
	})
	return made, check, err
}

func checkValue(key []byte) (check [3]byte, err error) {
	block, err := aes.NewCipher(key)
	if err != nil {
		return check, err
	}
	var zeros [aes.BlockSize]byte
	defer erase(zeros[:]) // the whole block is the key with which AES-GCM authenticates
	block.Encrypt(zeros[:], zeros[:])
	return [3]byte(zeros[:]), nil
}

// withManagedKey decrypts a managed key, calls f with it, and erases it. It returns ErrNotAuthentic
// if the KEK has not encrypted this version of this key.
func (u *Unit) withManagedKey(kek KeyBlob, key ManagedKey, f func(value []byte) error) error {
	return u.withKEK(kek, func(kek []byte) error {
		value, err := openUnderKEK(kek, key.Sealed, key.additionalData())
		if err != nil {
			return err
		}
		defer erase(value)
		return f(value)
	})
}

// OpenManagedKey returns a managed key as the material of a root key, for the internal keystore.
func (u *Unit) OpenManagedKey(kek KeyBlob, key ManagedKey) (m *HiddenMaterial, err error) {
	err = u.withManagedKey(kek, key, func(value []byte) error {
		m = hide(UseRoot, slices.Clone(value))
		return nil
	})
	return m, err
}

// WrapManagedKey encrypts a managed key for another keystore, with RSA-OAEP (RFC 8017, section 7.1)
// without a label. hash is crypto.SHA256 or crypto.SHA1. No other key can leave the unit in this
// way.
func (u *Unit) WrapManagedKey(kek KeyBlob, key ManagedKey, public *rsa.PublicKey, hash crypto.Hash) (wrapped []byte, err error) {
	if bits := public.Size() * 8; bits < minWrappingBits || bits > 8*minWrappingBits || hash != crypto.SHA256 && hash != crypto.SHA1 {
		return nil, errorf(ErrWrongUse, "the unit does not wrap with an RSA key of %d bits and %v", bits, hash)
	}
	if err := checkOAEPHash(hash); err != nil {
		return nil, err
	}
	err = u.withManagedKey(kek, key, func(value []byte) (err error) {
		wrapped, err = rsa.EncryptOAEP(hash.New(), rand.Reader, public, value, nil)
		return err
	})
	return wrapped, err
}

// EncryptNonce encrypts the nonce of another service's import token with a managed key and a random
// iv, as EncryptedImport describes it.
func (u *Unit) EncryptNonce(kek KeyBlob, key ManagedKey, nonce []byte, cbc bool) (encrypted, iv []byte, err error) {
	err = u.withManagedKey(kek, key, func(value []byte) (err error) {
		encrypted, iv, err = encryptNonce(value, nonce, cbc)
		return err
	})
	return encrypted, iv, err
}

// SealSecret encrypts a secret that belongs to a vault, such as the credentials of a keystore.
// owner is the id of what has the secret.
func (u *Unit) SealSecret(kek KeyBlob, owner order.ID, secret []byte) (sealed []byte, err error) {
	err = u.withKEK(kek, func(kek []byte) (err error) {
		sealed, err = sealUnderKEK(kek, secret, secretData(owner))
		return err
	})
	return sealed, err
}

// OpenSecret decrypts what SealSecret returned for the same owner. It returns ErrNotAuthentic for
// anything else.
func (u *Unit) OpenSecret(kek KeyBlob, owner order.ID, sealed []byte) (secret []byte, err error) {
	err = u.withKEK(kek, func(kek []byte) (err error) {
		secret, err = openUnderKEK(kek, sealed, secretData(owner))
		return err
	})
	return secret, err
}

// ResealManagedKey returns ManagedKey.Sealed under a newer version of the same KEK.
func (u *Unit) ResealManagedKey(from, to KeyBlob, key ManagedKey) ([]byte, error) {
	return u.reseal(from, to, key.Sealed, key.additionalData())
}

// ResealSecret returns a result of SealSecret under a newer version of the same KEK.
func (u *Unit) ResealSecret(from, to KeyBlob, owner order.ID, sealed []byte) ([]byte, error) {
	return u.reseal(from, to, sealed, secretData(owner))
}

// reseal decrypts its result once more and compares it, since that will be the only copy.
func (u *Unit) reseal(from, to KeyBlob, sealed, additional []byte) (resealed []byte, err error) {
	if from.Key != to.Key || from.Version >= to.Version {
		return nil, errorf(ErrWrongUse, "a value can move only to a newer version of its own KEK")
	}
	var value, again []byte
	defer func() { erase(value); erase(again) }()
	err = u.withKEK(from, func(kek []byte) (err error) {
		value, err = openUnderKEK(kek, sealed, additional)
		return err
	})
	if err != nil {
		return nil, err
	}
	err = u.withKEK(to, func(kek []byte) (err error) {
		if resealed, err = sealUnderKEK(kek, value, additional); err == nil {
			again, err = openUnderKEK(kek, resealed, additional)
		}
		if err == nil && subtle.ConstantTimeCompare(value, again) != 1 {
			err = ErrNotAuthentic
		}
		return err
	})
	return resealed, err
}
