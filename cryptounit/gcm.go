package cryptounit

import (
	"crypto/cipher"
	"crypto/fips140"
	"slices"
)

// gcmIVSize is the size in bytes of an iv for AES-GCM.
const gcmIVSize = 12

// newGCM returns AES-GCM for messages that consist of the iv, the ciphertext and the tag.
//
// FIPS 140-3 approves an encryption only if the module chooses the iv. So in FIPS mode NonceSize is
// 0, and the cipher itself writes and reads a random iv before the ciphertext. Otherwise the caller
// chooses the iv, which is faster. Each mode decrypts what the other has encrypted.
func newGCM(block cipher.Block) (cipher.AEAD, error) {
	if fips140.Enabled() {
		return cipher.NewGCMWithRandomNonce(block)
	}
	return cipher.NewGCM(block)
}

// sealGCM encrypts with a cipher from newGCM. buffer must hold a random iv, and should have room
// for the rest. The result is the iv that was used, the ciphertext and the tag.
func sealGCM(gcm cipher.AEAD, buffer, plaintext, additional []byte) []byte {
	iv := buffer[:gcm.NonceSize()]
	return gcm.Seal(iv, iv, plaintext, additional)
}

// openGCM decrypts with a cipher from newGCM, or returns ErrNotAuthentic. It allocates the
// plaintext, so in inSecret the runtime erases it.
func openGCM(gcm cipher.AEAD, iv, ciphertext, additional []byte) ([]byte, error) {
	if len(iv) != gcmIVSize {
		return nil, errorf(ErrNotAuthentic, "the iv has %d bytes", len(iv))
	}
	if gcm.NonceSize() == 0 {
		iv, ciphertext = nil, slices.Concat(iv, ciphertext)
	}
	plaintext, err := gcm.Open(nil, iv, ciphertext, additional)
	if err != nil {
		return nil, ErrNotAuthentic
	}
	return plaintext, nil
}
