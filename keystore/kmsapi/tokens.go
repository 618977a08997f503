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
	"sync/atomic"
	"time"

	"tumbler/keystore"
)

// cache has a token that all calls share. Only one call at a time gets a new one.
type cache[T any] struct {
	fetching chan struct{}
	current  atomic.Pointer[cached[T]]
}

type cached[T any] struct {
	value T
	until time.Time
}

func newCache[T any]() *cache[T] { return &cache[T]{fetching: make(chan struct{}, 1)} }

// get returns the token. If there is none, fetch returns a new one, and for how long to use it.
func (c *cache[T]) get(ctx context.Context, fetch func(context.Context) (T, time.Duration, error)) (*cached[T], error) {
	select {
	case c.fetching <- struct{}{}:
		defer func() { <-c.fetching }()
	case <-ctx.Done():
		return nil, fmt.Errorf("%w: waiting for a token: %w", keystore.ErrUnreachable, ctx.Err())
	}
	if token := c.current.Load(); token != nil && time.Now().Before(token.until) {
		return token, nil
	}
	value, lifetime, err := fetch(ctx)
	if err != nil {
		return nil, err
	}
	token := &cached[T]{value, time.Now().Add(lifetime)}
	c.current.Store(token)
	return token, nil
}

// drop forgets a token that the service has rejected, unless another call has replaced it already.
func (c *cache[T]) drop(token *cached[T]) { c.current.CompareAndSwap(token, nil) }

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
	retrieve := request{what: "retrieving the import token", method: http.MethodGet, path: "/import_token"}
	err := s.call(ctx, retrieve, &answer)
	if r := refusalIn(err); r.status != 0 && r.Unwrap() == nil {
		err = s.call(ctx, request{what: "creating an import token", method: http.MethodPost, path: "/import_token",
			body: map[string]any{"expiration": int(importTokenLifetime.Seconds()), "maxAllowedRetrievals": importTokenRetrievals}}, nil)
		if err == nil {
			err = s.call(ctx, retrieve, &answer)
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
		token, err := s.importToken.get(ctx, s.fetchImportToken)
		if err != nil {
			return err
		}
		m, hash := material{Algorithm: "RSAES_OAEP_SHA_256"}, crypto.SHA256
		if s.hpcs {
			m.Algorithm, hash = "RSAES_OAEP_SHA_1", crypto.SHA1
		}
		if m.Payload, err = v.Material.Wrap(token.value.public, hash); err == nil {
			m.EncryptedNonce, m.IV, err = v.Material.EncryptNonce(token.value.nonce, s.hpcs)
		}
		if err != nil {
			return fmt.Errorf("encrypting version %d for the import token: %w", v.Number, err)
		}
		err = send(m)
		r := refusalIn(err)
		aboutToken := r.status < 500 && (strings.Contains(r.code, "NONCE") || strings.Contains(r.code, "IMPORT_TOKEN"))
		if aboutToken || r.status == http.StatusBadRequest || r.status == http.StatusUnprocessableEntity { // another service may have other codes
			s.importToken.drop(token)
		}
		if !aboutToken || attempt == maxImportAttempts {
			return err
		}
	}
}
