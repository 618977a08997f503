package transitkey

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/x509"
)

// A backup travels to a crypto unit in two parts: a new AES-256 key under RSA-OAEP with SHA-256 and
// this label, and the backup under that key with AES-GCM.
const backupLabel = "tumbler/v1/transit-backup"

func newGCM(key []byte) (cipher.AEAD, error) {
	block, err := aes.NewCipher(key)
	if err != nil {
		return nil, err
	}
	return cipher.NewGCMWithRandomNonce(block)
}

// EncryptBackup encrypts what Backup.Encode has returned, for the RSA key in a
// SubjectPublicKeyInfo.
func EncryptBackup(publicKey, text []byte) ([]byte, error) {
	parsed, _ := x509.ParsePKIXPublicKey(publicKey)
	public, ok := parsed.(*rsa.PublicKey)
	if !ok {
		return nil, refuse("the wrapping key is no RSA key")
	}
	ephemeral := make([]byte, ephemeralSize)
	defer clear(ephemeral)
	rand.Read(ephemeral)
	aead, err := newGCM(ephemeral)
	if err != nil {
		return nil, err
	}
	first, err := rsa.EncryptOAEP(sha256.New(), rand.Reader, public, ephemeral, []byte(backupLabel))
	return aead.Seal(first, nil, text, nil), err
}

// ErrOtherWrappingKey is the Refusal of Unwrap and DecryptBackup for what they cannot decrypt.
var ErrOtherWrappingKey = refuse("the ciphertext was not made for this wrapping key")

// DecryptBackup is the inverse of EncryptBackup. Its Refusal does not say which part is wrong.
func DecryptBackup(private *rsa.PrivateKey, encrypted []byte) ([]byte, error) {
	n := min(private.Size(), len(encrypted))
	ephemeral, err := rsa.DecryptOAEP(sha256.New(), nil, private, encrypted[:n], []byte(backupLabel))
	defer clear(ephemeral)
	if aead, noKey := newGCM(ephemeral); err == nil && noKey == nil {
		if text, err := aead.Open(nil, nil, encrypted[n:], nil); err == nil {
			return text, nil
		}
	}
	return nil, ErrOtherWrappingKey
}
