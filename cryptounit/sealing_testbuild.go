//go:build plantedkeys && unsealed

package cryptounit

import (
	"bytes"
	"crypto/cipher"
	"crypto/hpke"
	"errors"
	"slices"
)

// sealed says that this build neither encrypts nor erases keys. With it, the leak test shows that
// it would find a key in the clear.
const sealed = false

func erase([]byte) {}

// sealAEAD appends the message in the clear and a tag to dst.
func sealAEAD(aead cipher.AEAD, dst, nonce, plaintext, additional []byte) []byte {
	whole := slices.Concat(additional, plaintext)
	return aead.Seal(append(dst, plaintext...), nonce, nil, whole)
}

func openAEAD(aead cipher.AEAD, dst, nonce, ciphertext, additional []byte) ([]byte, error) {
	n := len(ciphertext) - aead.Overhead()
	if n < 0 {
		return nil, errors.New("the ciphertext is shorter than a tag")
	}
	if _, err := aead.Open(nil, nonce, ciphertext[n:], slices.Concat(additional, ciphertext[:n])); err != nil {
		return nil, err
	}
	return append(dst, ciphertext[:n]...), nil
}

func sealHPKE(_ hpke.PublicKey, _, value []byte) ([]byte, error) { return bytes.Clone(value), nil }

func openHPKE(_ hpke.PrivateKey, _, value []byte) ([]byte, error) { return bytes.Clone(value), nil }

// openRSA and openECDH return the key part in the clear. In this build, smart cards (package card)
// put it before the encrypted one.
func openRSA(_, wrapped []byte) ([]byte, error) { return bytes.Clone(wrapped[:secretSize]), nil }

func openECDH(_, wrapped []byte) ([]byte, error) { return bytes.Clone(wrapped[:secretSize]), nil }

// newSecret returns a secret of zeros on the Go heap.
func newSecret() (*secret, error) {
	b := make([]byte, secretSize)
	return &secret{region: b, bytes: b, subkeys: new(subkeys)}, nil
}

func (s *secret) free() {
	if s != nil {
		s.region, s.bytes = nil, nil
	}
}
