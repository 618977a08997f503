package transitkey

import (
	"bytes"
	"cmp"
	"crypto"
	"crypto/aes"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/hmac"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/x509"
	"errors"

	"golang.org/x/crypto/chacha20poly1305"
)

// Operation is what a key does for a Request.
type Operation uint8

// Values of Operation, each with what it returns in the Result.
const (
	Encrypt   Operation = iota + 1 // Data: for a cipher the nonce, the ciphertext and the tag
	Decrypt                        // Data
	Sign                           // Data. For a derived key also Public
	Verify                         // Valid
	MAC                            // Data: the HMAC
	PublicKey                      // Public: of the derived key if there is a context
	Export                         // Parts
)

// Request is one operation with its input.
type Request struct {
	Operation      Operation
	Data           []byte
	Context        []byte // only a derived key uses it
	AssociatedData []byte // of a ciphertext
	Signature      []byte // to verify
	Options
}

// Options say how data is signed, or encrypted with RSA.
type Options struct {
	Hash      crypto.Hash // 0 only for a signature with Prehashed and PKCS1, which then has no DigestInfo
	Prehashed bool        // the data is a digest
	PKCS1     bool        // RSA: PKCS #1 v1.5 instead of PSS or OAEP
	OrPKCS1   bool        // RSA with PSS, only to verify: a signature with PKCS #1 v1.5 is valid too
	Salt      int         // RSA with PSS: bytes of salt, or one of the constants PSSSaltLength… of package rsa
	Plain     bool        // ECDSA: r and s side by side as in JWS, instead of DER
}

// Result is what an Operation returns. It shares no memory with the key.
type Result struct {
	Data  []byte
	Valid bool
	Parts
}

// ErrNotAuthentic means that a ciphertext was not made with this key, context and associated data.
var ErrNotAuthentic = errors.New("the ciphertext is not authentic")

// Do does an operation. The error is a Refusal or ErrNotAuthentic if the request is at fault.
func (k *Key) Do(r *Request) (out Result, err error) {
	t := k.spec.Type
	switch r.Operation {
	case Encrypt, Decrypt:
		switch {
		case !t.Encrypts() || k.onlySigns:
			err = refuse("this key of the type %v cannot encrypt or decrypt", t)
		case t.IsRSA():
			out.Data, err = k.cryptRSA(r)
		default:
			out.Data, err = k.cryptSymmetric(r)
		}
	case Sign, Verify, PublicKey:
		return k.useSigningKey(r)
	case MAC:
		out.Data, err = k.mac(r)
	case Export:
		return k.export()
	}
	return out, err
}

func (k *Key) export() (out Result, err error) {
	if !k.spec.Exportable {
		return out, refuse("the key was not created exportable")
	}
	out.Secret, out.HMACKey = bytes.Clone(k.secret), bytes.Clone(k.hmacKey)
	if k.public != nil {
		out.Public, err = x509.MarshalPKIXPublicKey(k.public)
	}
	return out, err
}

func (k *Key) mac(r *Request) ([]byte, error) {
	if err := CheckHash(r.Hash); err != nil {
		return nil, err
	}
	if k.hmacKey == nil {
		return nil, refuse("this key has no key for HMACs")
	}
	m := hmac.New(r.Hash.New, k.hmacKey)
	m.Write(r.Data)
	return m.Sum(nil), nil
}

// derive returns size bytes for a context: HKDF-SHA256 (RFC 5869) without salt.
func derive(secret, context []byte, size int) ([]byte, error) {
	if len(context) == 0 {
		return nil, refuse("missing 'context' for key derivation: the key is derived")
	}
	return hkdf.Key(sha256.New, secret, nil, string(context), size)
}

// cryptSymmetric encrypts or decrypts. For convergent encryption the nonce is the beginning of an
// HMAC of the plaintext, under 32 more derived bytes.
func (k *Key) cryptSymmetric(r *Request) (_ []byte, err error) {
	key, chosenNonce := k.secret, k.spec.Convergent && r.Operation == Encrypt
	var nonceKey []byte
	if k.spec.Derived {
		derived, err := derive(key, r.Context, len(key)+sha256.Size)
		if err != nil {
			return nil, err
		}
		defer clear(derived)
		key, nonceKey = derived[:len(key)], derived[len(key):]
	}
	aead, err := newAEAD(k.spec.Type, key, chosenNonce)
	if err != nil {
		return nil, err
	}
	n := aead.NonceSize() // 0 if the cipher itself writes and reads the nonce
	if r.Operation == Decrypt {
		if len(r.Data) < n {
			return nil, ErrNotAuthentic
		}
		plaintext, err := aead.Open(nil, r.Data[:n], r.Data[n:], r.AssociatedData)
		if err != nil {
			return nil, ErrNotAuthentic
		}
		return plaintext, nil
	}
	nonce := make([]byte, n, n+len(r.Data)+aead.Overhead())
	if chosenNonce {
		m := hmac.New(sha256.New, nonceKey)
		m.Write(r.Data)
		copy(nonce, m.Sum(nil))
	} else {
		rand.Read(nonce)
	}
	return aead.Seal(nonce, nonce, r.Data, r.AssociatedData), nil
}

// newAEAD returns the cipher of a type. Unless the caller must choose the nonce, AES-GCM makes its
// own, as FIPS 140-3 wants.
func newAEAD(t Type, key []byte, chosenNonce bool) (cipher.AEAD, error) {
	if err := refuseInStrictMode(t.isChaCha() || chosenNonce, "ChaCha20 or convergent encryption"); err != nil {
		return nil, err
	}
	if t == ChaCha20 {
		return chacha20poly1305.New(key)
	}
	if t == XChaCha20 {
		return chacha20poly1305.NewX(key)
	}
	block, err := aes.NewCipher(key)
	switch {
	case err != nil:
		return nil, err
	case chosenNonce:
		return cipher.NewGCM(block)
	}
	return cipher.NewGCMWithRandomNonce(block)
}

// cryptRSA encrypts or decrypts with OAEP and SHA-256, or with PKCS #1 v1.5 (RFC 8017, section 7).
func (k *Key) cryptRSA(r *Request) (out []byte, err error) {
	if len(r.AssociatedData) > 0 {
		return nil, refuse("a key of the type %v cannot authenticate associated_data or a context", k.spec.Type)
	}
	if err := refuseInStrictMode(r.PKCS1, "encryption with PKCS #1 v1.5: use oaep"); err != nil {
		return nil, err
	}
	if r.Operation == Decrypt {
		return k.decryptRSA(r)
	}
	public := k.public.(*rsa.PublicKey)
	if r.PKCS1 {
		out, err = rsa.EncryptPKCS1v15(rand.Reader, public, r.Data) //nolint:staticcheck // the caller asks for this padding
	} else {
		out, err = rsa.EncryptOAEP(sha256.New(), rand.Reader, public, r.Data, nil)
	}
	if errors.Is(err, rsa.ErrMessageTooLong) {
		err = refuse("%d bytes are too many for a key of the type %v, which takes %d with OAEP and %d with PKCS #1 v1.5: encrypt a data key",
			len(r.Data), k.spec.Type, public.Size()-2*sha256.Size-2, public.Size()-11)
	}
	return out, err
}

func (k *Key) decryptRSA(r *Request) ([]byte, error) {
	private, _ := k.private.(*rsa.PrivateKey)
	if private == nil {
		return nil, errOnlyPublic
	}
	var options crypto.DecrypterOpts
	if !r.PKCS1 {
		options = &rsa.OAEPOptions{Hash: crypto.SHA256}
	}
	plaintext, err := private.Decrypt(nil, r.Data, options)
	if err != nil {
		return nil, ErrNotAuthentic
	}
	return plaintext, nil
}

var errOnlyPublic = refuse("only the public key of this version was imported")

// CheckHash returns a Refusal unless this node can use the hash function.
func CheckHash(h crypto.Hash) error {
	var unknown error
	if !h.Available() || h.Size() < crypto.SHA1.Size() {
		unknown = refuse("this needs a hash function: SHA-1, SHA-2 or SHA-3")
	}
	return cmp.Or(unknown, refuseInStrictMode(h == crypto.SHA1, "SHA-1: use SHA-2"))
}
