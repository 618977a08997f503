package cryptounit

import (
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/rand"
	"crypto/sha256"
)

// wrapKeyLabel separates the key of WrapXAES from all other uses of a root key.
const wrapKeyLabel = "tumbler/v1/wrap-key"

// WrapXAES encrypts data with XAES-256-GCM, under a key that it derives from a root key. The nonce
// has 24 random bytes, so unlike Wrap it can encrypt 2^80 messages. The ciphertext includes the
// tag.
func (u *Unit) WrapXAES(key KeyBlob, plaintext, aad []byte) (nonce, ciphertext []byte, err error) {
	out := make([]byte, xaesNonceSize, xaesOverhead+len(plaintext)) // before inSecret: see blobMemory
	nonce = out[:xaesNonceSize:xaesNonceSize]
	rand.Read(nonce)
	err = u.withWrapCipher(key, nonce, func(gcm cipher.AEAD) error {
		ciphertext = gcm.Seal(out[xaesNonceSize:], nonce[xaesHalfNonce:], plaintext, aad)
		return nil
	})
	if err != nil {
		return nil, nil, err
	}
	return nonce, ciphertext, nil
}

// UnwrapXAES decrypts what WrapXAES returned for the same key and aad. It returns ErrNotAuthentic
// for anything else.
func (u *Unit) UnwrapXAES(key KeyBlob, nonce, ciphertext, aad []byte) (plaintext []byte, err error) {
	if len(nonce) != xaesNonceSize {
		return nil, errorf(ErrNotAuthentic, "the nonce has %d bytes", len(nonce))
	}
	err = u.withWrapCipher(key, nonce, func(gcm cipher.AEAD) (err error) {
		// The plaintext is allocated here, so that the runtime erases it.
		if plaintext, err = gcm.Open(nil, nonce[xaesHalfNonce:], ciphertext, aad); err != nil {
			return ErrNotAuthentic
		}
		return nil
	})
	return plaintext, err
}

// withWrapCipher calls f with the AES-GCM that XAES uses for a root key and a nonce.
//
// A root key is a uniformly random key already, so HKDF needs no extraction (RFC 5869, section
// 3.3).
func (u *Unit) withWrapCipher(key KeyBlob, nonce []byte, f func(cipher.AEAD) error) error {
	m := new(struct { // before inSecret: see blobMemory
		key    [xaesKeySize]byte
		cipher xaes
	})
	return u.withKeyBlob(key, func(h Header, material []byte) error {
		if n := len(material); h.Use != UseRoot || n != 16 && n != 24 && n != 32 {
			return errorf(ErrWrongUse, "it is not a root key")
		}
		derived, err := hkdf.Expand(sha256.New, material, wrapKeyLabel, xaesKeySize)
		if err != nil {
			return err
		}
		defer erase(derived)
		defer erase(m.cipher.k1[:])
		if err := m.cipher.setKey(derived); err != nil {
			return err
		}
		var gcm cipher.AEAD
		inSecret(func() { gcm, err = m.cipher.derive((*[xaesHalfNonce]byte)(nonce), &m.key) })
		if err != nil {
			return err
		}
		return f(gcm)
	})
}
