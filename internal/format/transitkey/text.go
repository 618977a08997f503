package transitkey

import (
	"cmp"
	"crypto"
	"crypto/aes"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/base64"
	"encoding/pem"

	"tumbler/internal/keywrap"
)

// FormatPublic returns a SubjectPublicKeyInfo as Vault shows it: in PEM, or for Ed25519 the key
// itself in base64. It returns "" for nil.
func FormatPublic(t Type, der []byte) string {
	switch {
	case der == nil:
		return ""
	case t == Ed25519:
		return base64.StdEncoding.EncodeToString(der[len(der)-ed25519.PublicKeySize:])
	}
	return string(pem.EncodeToMemory(&pem.Block{Type: "PUBLIC KEY", Bytes: der}))
}

// ParsePublic returns the bytes of the first PEM block in text. Import checks them.
func ParsePublic(text string) ([]byte, error) {
	block, _ := pem.Decode([]byte(text))
	if block == nil {
		return nil, refuse("public_key is not in PEM")
	}
	return block.Bytes, nil
}

// FormatSecret returns Parts.Secret as Vault exports it: RSA in PKCS #1 and ECDSA in SEC 1, both as
// PEM, and all other keys in base64. It returns "" for nil.
func FormatSecret(t Type, secret []byte) (string, error) {
	if !t.Signs() || secret == nil {
		return base64.StdEncoding.EncodeToString(secret), nil
	}
	private, err := x509.ParsePKCS8PrivateKey(secret)
	var block pem.Block
	switch key := private.(type) {
	case ed25519.PrivateKey:
		return base64.StdEncoding.EncodeToString(key), nil
	case *rsa.PrivateKey:
		block.Type, block.Bytes = "RSA PRIVATE KEY", x509.MarshalPKCS1PrivateKey(key)
	case *ecdsa.PrivateKey:
		block.Type = "EC PRIVATE KEY"
		block.Bytes, err = x509.MarshalECPrivateKey(key)
	}
	defer clear(block.Bytes)
	return string(pem.EncodeToMemory(&block)), err
}

// A secret travels to an RSA key in two parts: a new AES-256 key under RSA-OAEP, and the secret
// under that key with RFC 5649. That is CKM_RSA_AES_KEY_WRAP of PKCS #11.
const ephemeralSize = 32

func checkWrapping(hash crypto.Hash) error {
	return cmp.Or(refuseInStrictMode(true, "AES key wrap: bring the key with restore"), CheckHash(hash))
}

// Wrap encrypts Parts.Secret for the RSA key in a SubjectPublicKeyInfo.
func Wrap(publicKey []byte, hash crypto.Hash, secret []byte) ([]byte, error) {
	parsed, _ := x509.ParsePKIXPublicKey(publicKey)
	public, _ := parsed.(*rsa.PublicKey)
	switch err := checkWrapping(hash); {
	case err != nil:
		return nil, err
	case public == nil:
		return nil, refuse("the destination must be an RSA key")
	case len(secret) == 0:
		return nil, errOnlyPublic
	}
	ephemeral := make([]byte, ephemeralSize)
	defer clear(ephemeral)
	rand.Read(ephemeral)
	block, err := aes.NewCipher(ephemeral)
	if err != nil {
		return nil, err
	}
	first, err := rsa.EncryptOAEP(hash.New(), rand.Reader, public, ephemeral, nil)
	return append(first, keywrap.WrapPadded(block, secret)...), err
}

// Unwrap decrypts what Wrap has returned. Its Refusal does not say which part is wrong.
func Unwrap(private *rsa.PrivateKey, hash crypto.Hash, wrapped []byte) ([]byte, error) {
	if err := checkWrapping(hash); err != nil {
		return nil, err
	}
	n := min(private.Size(), len(wrapped))
	ephemeral, err := rsa.DecryptOAEP(hash.New(), nil, private, wrapped[:n], nil)
	defer clear(ephemeral)
	if block, noKey := aes.NewCipher(ephemeral); err == nil && noKey == nil && len(ephemeral) == ephemeralSize {
		if secret, ok := keywrap.UnwrapPadded(block, wrapped[n:]); ok && len(secret) > 0 {
			return secret, nil
		}
	}
	return nil, ErrOtherWrappingKey
}
