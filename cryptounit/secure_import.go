package cryptounit

import (
	"bytes"
	"crypto"
	"crypto/aes"
	"crypto/cipher"
	"crypto/fips140"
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
	if err := checkOAEPHash(e.Hash); err != nil {
		return nil, err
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

// checkOAEPHash returns an error for SHA-1 in strict FIPS mode.
func checkOAEPHash(hash crypto.Hash) error {
	if hash == crypto.SHA1 && fips140.Enforced() {
		return errorf(ErrWrongUse, "this node runs in strict FIPS mode, which does not allow RSA-OAEP with SHA-1: the other side must use SHA-256")
	}
	return nil
}

// provesKnowledgeOf reports whether root is an AES key that has encrypted the nonce. With CBC it
// encrypts the nonce again and compares the results, so that no padding is checked.
func (e EncryptedImport) provesKnowledgeOf(root []byte) bool {
	block, err := aes.NewCipher(root)
	if err != nil {
		return false
	}
	if len(e.IV) == aes.BlockSize {
		return subtle.ConstantTimeCompare(encryptCBC(block, e.IV, e.Nonce), e.EncryptedNonce) == 1
	}
	gcm, err := newGCM(block)
	if err != nil {
		return false
	}
	nonce, err := openGCM(gcm, e.IV, e.EncryptedNonce, nil)
	return err == nil && subtle.ConstantTimeCompare(nonce, e.Nonce) == 1
}

// encryptNonce returns EncryptedImport.EncryptedNonce, and its random iv.
func encryptNonce(root, nonce []byte, cbc bool) (encrypted, iv []byte, err error) {
	block, err := aes.NewCipher(root)
	if err != nil {
		return nil, nil, err
	}
	if cbc {
		iv = make([]byte, aes.BlockSize)
		rand.Read(iv)
		return encryptCBC(block, iv, nonce), iv, nil
	}
	gcm, err := cipher.NewGCMWithRandomNonce(block)
	if err != nil {
		return nil, nil, err
	}
	out := gcm.Seal(nil, nil, nonce, nil)
	return out[gcmIVSize:], out[:gcmIVSize:gcmIVSize], nil
}

// encryptCBC encrypts with AES-CBC and the padding of PKCS #7.
func encryptCBC(block cipher.Block, iv, plaintext []byte) []byte {
	padding := aes.BlockSize - len(plaintext)%aes.BlockSize
	out := append(bytes.Clone(plaintext), bytes.Repeat([]byte{byte(padding)}, padding)...)
	cipher.NewCBCEncrypter(block, iv).CryptBlocks(out, out)
	return out
}
