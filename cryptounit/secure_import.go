package cryptounit

import (
	"bytes"
	"crypto"
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"crypto/rsa"
	_ "crypto/sha1" // for crypto.SHA1: existing programs use RSA-OAEP with it
	"crypto/subtle"
	"crypto/x509"
	"fmt"
	"io"
)

// transportKeyBits is the size of the RSA keys for which programs encrypt the keys that they
// import.
const transportKeyBits = 4096

// HiddenMaterial is a key in the clear that only this package can read. MakeKeys turns it into
// blobs, but only for the use that it was made for. So a caller can repeat MakeKeys under another
// master key, without repeating the slow work that gave it the key. The caller must call Erase.
type HiddenMaterial struct {
	use   Use
	size  int // bytes; 0 after Erase
	bytes []byte
}

// Erase overwrites the key. m may be nil.
func (m *HiddenMaterial) Erase() {
	if m != nil {
		inSecret(func() { erase(m.bytes) })
		*m = HiddenMaterial{}
	}
}

func hide(use Use, key []byte) *HiddenMaterial { return &HiddenMaterial{use, len(key), key} }

// Format writes [redacted], whatever the verb is.
func (HiddenMaterial) Format(f fmt.State, _ rune) { _, _ = io.WriteString(f, "[redacted]") }

// GenerateTransportKey returns a new RSA key of 4,096 bits, for blobs with UseTransport. It takes
// seconds.
func GenerateTransportKey() (m *HiddenMaterial, err error) {
	inSecret(func() {
		var key *rsa.PrivateKey
		if key, err = rsa.GenerateKey(rand.Reader, transportKeyBits); err == nil {
			m = hide(UseTransport, x509.MarshalPKCS1PrivateKey(key))
		}
	})
	return m, err
}

// withTransportKey calls f with the private key in a blob with UseTransport.
func (u *Unit) withTransportKey(key KeyBlob, f func(*rsa.PrivateKey) error) error {
	return u.withKeyBlob(key, func(h Header, material []byte) error {
		if h.Use != UseTransport {
			return errorf(ErrWrongUse, "it is not the key of an import token")
		}
		private, err := x509.ParsePKCS1PrivateKey(material)
		if err != nil {
			return errorf(ErrWrongUse, "it is not an RSA key")
		}
		return f(private)
	})
}

// TransportPublicKey returns the public key of a blob with UseTransport, as a SubjectPublicKeyInfo
// in DER (RFC 5280, section 4.1).
func (u *Unit) TransportPublicKey(key KeyBlob) (der []byte, err error) {
	err = u.withTransportKey(key, func(private *rsa.PrivateKey) (err error) {
		der, err = x509.MarshalPKIXPublicKey(&private.PublicKey)
		return err
	})
	return der, err
}

// EncryptedImport is a root key that a program has encrypted for a transport key, with a proof that
// the program knows the root key.
type EncryptedImport struct {
	Payload []byte      // the root key, encrypted with RSA-OAEP (RFC 8017, section 7.1) without a label
	Hash    crypto.Hash // of RSA-OAEP: crypto.SHA256 or crypto.SHA1
	Nonce   []byte      // the nonce of the import token
	// EncryptedNonce is Nonce, encrypted with the root key and IV: with AES-GCM if IV has 12 bytes,
	// and with AES-CBC and the padding of PKCS #7 if it has 16.
	EncryptedNonce []byte
	IV             []byte
}

// OpenImport decrypts a root key with a transport key. If anything in e is wrong, it returns
// ErrNotAuthentic without a reason: the reason could help an attacker to decrypt the payloads of
// others.
func (u *Unit) OpenImport(key KeyBlob, e EncryptedImport) (m *HiddenMaterial, err error) {
	if e.Hash != crypto.SHA256 && e.Hash != crypto.SHA1 {
		return nil, ErrNotAuthentic
	}
	err = u.withTransportKey(key, func(private *rsa.PrivateKey) error {
		root, err := rsa.DecryptOAEP(e.Hash.New(), nil, private, e.Payload, nil)
		if err != nil || !e.provesKnowledgeOf(root) {
			erase(root)
			return ErrNotAuthentic
		}
		m = hide(UseRoot, root)
		return nil
	})
	return m, err
}

// provesKnowledgeOf reports whether root is an AES key that has encrypted the nonce. It encrypts
// the nonce again and compares the results, so that no padding is checked.
func (e EncryptedImport) provesKnowledgeOf(root []byte) bool {
	want, err := encryptNonce(root, e.Nonce, e.IV)
	return err == nil && subtle.ConstantTimeCompare(want, e.EncryptedNonce) == 1
}

// gcmIVSize is the size in bytes of an iv for AES-GCM.
const gcmIVSize = 12

// encryptNonce returns EncryptedImport.EncryptedNonce.
func encryptNonce(root, nonce, iv []byte) ([]byte, error) {
	block, err := aes.NewCipher(root)
	if err != nil {
		return nil, err
	}
	switch len(iv) {
	case gcmIVSize:
		gcm, err := cipher.NewGCM(block)
		if err != nil {
			return nil, err
		}
		return gcm.Seal(nil, iv, nonce, nil), nil
	case aes.BlockSize:
		padding := aes.BlockSize - len(nonce)%aes.BlockSize
		out := append(bytes.Clone(nonce), bytes.Repeat([]byte{byte(padding)}, padding)...)
		cipher.NewCBCEncrypter(block, iv).CryptBlocks(out, out)
		return out, nil
	}
	return nil, errorf(ErrNotAuthentic, "the iv has %d bytes", len(iv))
}
