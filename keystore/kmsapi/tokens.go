package kmsapi

import (
	"context"
	"crypto"
	"crypto/rsa"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"time"

	"tumbler/internal/remote/kmsclient"
	"tumbler/keystore"
)

// importToken is the public part of the instance's import token.
type importToken struct {
	public *rsa.PublicKey
	nonce  []byte
}

const (
	importTokenLifetime   = time.Hour
	importTokenRetrievals = 500
	maxImportAttempts     = 3
)

// fetchImportToken returns the instance's import token. It creates one only if it can
// retrieve none: otherwise two connections to the same instance would keep replacing each other's
// token.
func (s *store) fetchImportToken(ctx context.Context) (importToken, time.Duration, error) {
	var answer struct{ Payload, Nonce []byte }
	retrieve := kmsclient.Request{What: "retrieving the import token", Method: http.MethodGet, Path: "/import_token"}
	err := s.Call(ctx, retrieve, &answer)
	if r := kmsclient.RefusalIn(err); r.Status != 0 && r.Unwrap() == nil {
		err = s.Call(ctx, kmsclient.Request{What: "creating an import token", Method: http.MethodPost, Path: "/import_token",
			Body: map[string]any{"expiration": int(importTokenLifetime.Seconds()), "maxAllowedRetrievals": importTokenRetrievals}}, nil)
		if err == nil {
			err = s.Call(ctx, retrieve, &answer)
		}
	}
	if err != nil {
		return importToken{}, 0, err
	}
	public, err := parsePublicKey(answer.Payload)
	return importToken{public, answer.Nonce}, importTokenLifetime, err // if it expires earlier, the service says so
}

func parsePublicKey(text []byte) (*rsa.PublicKey, error) {
	if block, _ := pem.Decode(text); block != nil {
		key, _ := x509.ParsePKIXPublicKey(block.Bytes)
		if public, ok := key.(*rsa.PublicKey); ok {
			return public, nil
		}
	}
	return nil, errors.New("the service's import token has no RSA public key")
}

// material is a version of a managed key, encrypted for the import token.
type material struct {
	Payload        []byte `json:"payload"`
	Algorithm      string `json:"encryptionAlgorithm"`
	EncryptedNonce []byte `json:"encryptedNonce"`
	IV             []byte `json:"iv"`
}

// withMaterial encrypts a version for the import token, and calls send. If the token has expired or
// was replaced, it does so again with the current one.
func (s *store) withMaterial(ctx context.Context, v keystore.Version, send func(material) error) error {
	for attempt := 1; ; attempt++ {
		token, err := s.importToken.Get(ctx, s.fetchImportToken)
		if err != nil {
			return err
		}
		m, hash := material{Algorithm: "RSAES_OAEP_SHA_256"}, crypto.SHA256
		if s.hpcs {
			m.Algorithm, hash = "RSAES_OAEP_SHA_1", crypto.SHA1
		}
		if m.Payload, err = v.Material.Wrap(token.Value.public, hash); err == nil {
			m.EncryptedNonce, m.IV, err = v.Material.EncryptNonce(token.Value.nonce, s.hpcs)
		}
		if err != nil {
			return fmt.Errorf("encrypting version %d for the import token: %w", v.Number, err)
		}
		err = send(m)
		r := kmsclient.RefusalIn(err)
		aboutToken := r.Status < 500 && (strings.Contains(r.Code, "NONCE") || strings.Contains(r.Code, "IMPORT_TOKEN"))
		if aboutToken || r.Status == http.StatusBadRequest || r.Status == http.StatusUnprocessableEntity { // another service may have other codes
			s.importToken.Drop(token)
		}
		if !aboutToken || attempt == maxImportAttempts {
			return err
		}
	}
}
