package client

import (
	"context"
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"net/http"
	"time"
)

// ImportToken is an RSA key of the instance, with which clients encrypt the material of root keys
// for the crypto units. An instance has at most one.
type ImportToken struct {
	CreationDate         *time.Time `json:"creationDate,omitempty"`
	ExpirationDate       *time.Time `json:"expirationDate,omitempty"`
	MaxAllowedRetrievals int        `json:"maxAllowedRetrievals"`
	RemainingRetrievals  int        `json:"remainingRetrievals"`

	// Only RetrieveImportToken returns these fields.
	PublicKey []byte `json:"payload,omitempty"` // PEM
	Nonce     []byte `json:"nonce,omitempty"`
}

// Algorithms with which a payload can be encrypted for an import token.
const (
	OAEPWithSHA256 = "RSAES_OAEP_SHA_256"
	OAEPWithSHA1   = "RSAES_OAEP_SHA_1"
)

// Encryption says how a payload is encrypted for the import token. The zero value means that it is
// not encrypted.
type Encryption struct {
	Algorithm      string `json:"encryptionAlgorithm,omitempty"`
	EncryptedNonce []byte `json:"encryptedNonce,omitempty"` // the token's nonce, encrypted with the key material
	IV             []byte `json:"iv,omitempty"`             // 12 bytes for AES-GCM, 16 for AES-CBC
}

// CreateImportToken creates an import token, which replaces the previous one. That takes some
// seconds. lifetime is from 5 minutes to 24 hours, and retrievals from 1 to 500. With 0 they are 10
// minutes and 1.
func (k *KMS) CreateImportToken(ctx context.Context, lifetime time.Duration, retrievals int) (token ImportToken, err error) {
	err = k.call(ctx, request{method: http.MethodPost, path: "/import_token", effect: nonIdempotent}, struct {
		Seconds    int64 `json:"expiration,omitempty"`
		Retrievals int   `json:"maxAllowedRetrievals,omitempty"`
	}{int64(lifetime / time.Second), retrievals}, &token)
	return token, err
}

// RetrieveImportToken returns the import token with its public key and nonce. Each call uses up one
// retrieval.
func (k *KMS) RetrieveImportToken(ctx context.Context) (token ImportToken, err error) {
	return k.RetrieveImportTokenFor(ctx, "")
}

// RetrieveImportTokenFor is like RetrieveImportToken, with the nonce that every Writer of a key
// ring can use. With "" the nonce is for the caller.
func (k *KMS) RetrieveImportTokenFor(ctx context.Context, keyRing string) (token ImportToken, err error) {
	err = k.call(ctx, request{method: http.MethodGet, path: "/import_token", header: keyRingHeader(keyRing), effect: nonIdempotent}, nil, &token)
	return token, err
}

// Encrypt encrypts the material of a root key for a retrieved token: the material with RSA-OAEP and
// SHA-256 (RFC 8017), and the nonce with AES-GCM.
func (t ImportToken) Encrypt(material []byte) (payload []byte, _ Encryption, err error) {
	public, err := parseTransportKey(t.PublicKey)
	if err != nil {
		return nil, Encryption{}, err
	}
	block, err := aes.NewCipher(material)
	if err != nil {
		return nil, Encryption{}, fmt.Errorf("the key material has %d bytes, and a root key needs 16, 24 or 32", len(material))
	}
	gcm, err := cipher.NewGCMWithRandomNonce(block)
	if err != nil {
		return nil, Encryption{}, err
	}
	const ivSize = 12
	sealed := gcm.Seal(nil, nil, t.Nonce, nil) // begins with the IV
	payload, err = rsa.EncryptOAEP(sha256.New(), rand.Reader, public, material, nil)
	return payload, Encryption{OAEPWithSHA256, sealed[ivSize:], sealed[:ivSize]}, err
}

// parseTransportKey returns the public key of an import token. It rejects a weaker key than nodes
// create.
func parseTransportKey(text []byte) (*rsa.PublicKey, error) {
	if block, _ := pem.Decode(text); block != nil {
		key, err := x509.ParsePKIXPublicKey(block.Bytes)
		if public, ok := key.(*rsa.PublicKey); err == nil && ok && public.N.BitLen() >= 4096 {
			return public, nil
		}
	}
	return nil, errors.New("the import token has no RSA public key of 4096 bits, so the key material was not sent: create another import token")
}
