// Package wrapformat decrypts the ciphertexts of `wrap` as docs/formats.md describes them, with none
// of Tumbler's code. A root key cannot be read, so this is how tests check which material it has.
package wrapformat

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"math/big"
	"slices"

	"github.com/google/uuid"
)

// Open decrypts a ciphertext that was made at feature level 2 or later, without additional data.
func Open(material []byte, ciphertext string) ([]byte, error) {
	var parts struct {
		Ciphertext, IV []byte
		Handle         uuid.UUID
	}
	text, err := base64.StdEncoding.DecodeString(ciphertext)
	if err := errors.Join(err, json.Unmarshal(text, &parts)); err != nil {
		return nil, err
	}
	if len(parts.IV) != 24 {
		return nil, fmt.Errorf("the iv has %d bytes, want 24", len(parts.IV))
	}
	key, err := hkdf.Expand(sha256.New, material, "tumbler/v1/wrap-key", 32)
	if err != nil {
		return nil, err
	}
	gcm, err := xaes(key, parts.IV[:12])
	if err != nil {
		return nil, err
	}
	aad := slices.Concat([]byte("tumbler/v1/wrap\x00"), parts.Handle[:], make([]byte, 4))
	return gcm.Open(nil, parts.IV[12:], parts.Ciphertext, aad)
}

// xaes returns the AES-GCM that XAES-256-GCM uses for a key and the first half of a nonce.
func xaes(key, half []byte) (cipher.AEAD, error) {
	block, err := aes.NewCipher(key)
	if err != nil {
		return nil, err
	}
	subkey := make([]byte, aes.BlockSize) // K1 of CMAC (NIST SP 800-38B, section 6.1)
	block.Encrypt(subkey, subkey)
	doubled := new(big.Int).Lsh(new(big.Int).SetBytes(subkey), 1).FillBytes(make([]byte, 1+aes.BlockSize))
	doubled[aes.BlockSize] ^= 0x87 * doubled[0]
	var derived []byte
	for counter := range byte(2) {
		input := slices.Concat([]byte{0, counter + 1, 'X', 0}, half)
		subtle.XORBytes(input, input, doubled[1:])
		block.Encrypt(input, input)
		derived = append(derived, input...)
	}
	if block, err = aes.NewCipher(derived); err != nil {
		return nil, err
	}
	return cipher.NewGCM(block)
}
