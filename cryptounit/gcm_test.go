package cryptounit

import (
	"bytes"
	"crypto"
	"crypto/aes"
	"crypto/cipher"
	"crypto/fips140"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"errors"
	"fmt"
	"strings"
	"testing"

	"tumbler/cryptounit/order"
)

// `make test-fips` also runs the tests of this file in strict mode.

// TestStrictModeKeepsTheFormats encrypts each result again with plain AES-GCM and the same nonce.
func TestStrictModeKeepsTheFormats(t *testing.T) {
	c := newInitializedInstance(t, 1, 1)
	u, key, plaintext, aad := c.unit(1), bytes.Repeat([]byte{7}, 32), []byte("secret"), []byte("aad")
	blobs, err := u.ImportKey(c.keyHeader(1, UseRoot, order.KMS), key, u.content.Registers.CurrentPattern)
	if err != nil {
		t.Fatal(err)
	}
	root, seen := keyBlobFromHeader(blobs[0]), map[string]bool{}
	if root.Size() != len(key) {
		t.Errorf("the key has %d bytes", root.Size())
	}
	for range 3 {
		iv, ciphertext, err := u.Wrap(root, plaintext, aad)
		if err != nil || seen[string(iv)] || !bytes.Equal(ciphertext, plainGCM(t, key).Seal(nil, iv, plaintext, aad)) {
			t.Errorf("Wrap returns %x, %x, %v", iv, ciphertext, err)
		}
		seen[string(iv)] = true
	}
	sealed, err := sealXAES(key, plaintext, aad)
	if err != nil || !bytes.Equal(sealed[xaesNonceSize:], sealWithNonce(t, key, sealed[:xaesNonceSize], plaintext, aad)) {
		t.Errorf("sealXAES returns %x, %v", sealed, err)
	}
}

// plainGCM returns AES-GCM that takes the caller's iv, also in strict mode.
func plainGCM(t *testing.T, key []byte) (gcm cipher.AEAD) {
	block, err := aes.NewCipher(key)
	if err == nil {
		fips140.WithoutEnforcement(func() { gcm, err = cipher.NewGCM(block) })
	}
	if err != nil {
		t.Fatal(err)
	}
	return gcm
}

func TestStrictModeMovesKeysWithoutSHA1(t *testing.T) {
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	c := newInitializedInstance(t, 1, 1)
	u, kek := c.unit(1), keyBlobFromHeader(c.generateBlob(1, c.keyHeader(1, UseKEK, order.SystemInternal)))
	key, _, err := u.GenerateManagedKey(kek, order.ID{1}, 1, 32)
	check(err)
	private, err := rsa.GenerateKey(rand.Reader, 2048)
	check(err)
	blobs, err := u.ImportKey(c.keyHeader(2, UseTransport, order.SystemInternal), x509.MarshalPKCS1PrivateKey(private), u.content.Registers.CurrentPattern)
	check(err)
	transport := keyBlobFromHeader(blobs[0])
	for _, cbc := range []bool{false, true} {
		e := EncryptedImport{Hash: crypto.SHA256, Nonce: []byte("twelve bytes")}
		e.Payload, err = u.WrapManagedKey(kek, key, &private.PublicKey, e.Hash)
		check(err)
		e.EncryptedNonce, e.IV, err = u.EncryptNonce(kek, key, e.Nonce, cbc)
		check(err)
		_, err = u.OpenImport(transport, e)
		check(err)
		e.Nonce[0]++
		if _, err = u.OpenImport(transport, e); !errors.Is(err, ErrNotAuthentic) {
			t.Errorf("the proof for another nonce: %v", err)
		}
	}
	_, wrapping := u.WrapManagedKey(kek, key, &private.PublicKey, crypto.SHA1)
	_, opening := u.OpenImport(transport, EncryptedImport{Hash: crypto.SHA1})
	for _, err := range []error{wrapping, opening} {
		if strings.Contains(fmt.Sprint(err), "strict FIPS mode") != fips140.Enforced() {
			t.Errorf("with SHA-1: %v", err)
		}
	}
}
