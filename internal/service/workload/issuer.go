package workload

import (
	"context"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/fips140"
	"crypto/rsa"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/netip"
	"net/url"
	"strings"

	"github.com/go-jose/go-jose/v4"

	"tumbler/certificate"
	"tumbler/fsm"
	"tumbler/internal/outbound"
	"tumbler/label"
)

const (
	maxPEM    = 16 << 10 // bytes of the certificates of an issuer
	maxKeySet = 32 << 10 // bytes of the keys in the record of an issuer
	maxAnswer = 1 << 20  // bytes of an issuer's answer
	maxKeys   = 100      // of an issuer
	maxURL    = 1024     // bytes

	discoveryPath = "/.well-known/openid-configuration"
)

// CheckIssuer returns an error unless the fields of an issuer fit together. It calls no server.
func CheckIssuer(i *fsm.Issuer) error {
	switch {
	case i.ClientCA != "" && *i != fsm.Issuer{ClientCA: i.ClientCA, Kind: i.Kind}:
		return errors.New("an issuer of client certificates has only client_ca and kind")
	case i.ClientCA != "":
		if err := checkCertificates("client_ca", i.ClientCA); err != nil {
			return err
		}
		return checkKind(i)
	case i.Kind != "":
		return errors.New("kind: only an issuer with client_ca has one")
	case len(i.URL) > maxURL:
		return fmt.Errorf("url: %d bytes; want at most %d", len(i.URL), maxURL)
	case i.URL != "" && label.Check(i.URL) != nil:
		return fmt.Errorf("url: %w", label.Check(i.URL))
	case i.Keys != "" && (i.KeysURL != "" || i.ServerCA != ""):
		return errors.New("an issuer with keys needs no keys_url and no server_ca: nodes do not call it")
	case len(i.Keys) > maxKeySet:
		return fmt.Errorf("keys: %d bytes; want at most %d", len(i.Keys), maxKeySet)
	case i.Keys != "":
		if _, err := parseKeys([]byte(i.Keys)); err != nil {
			return fmt.Errorf("keys: %w", err)
		}
		return nil
	case i.KeysURL == "" && i.URL == "":
		return errors.New("give the url of an issuer of JWTs, its keys, or the client_ca of an issuer of certificates")
	}
	if i.ServerCA != "" {
		if err := checkCertificates("server_ca", i.ServerCA); err != nil {
			return err
		}
	}
	if i.KeysURL != "" {
		return checkURL("keys_url", i.KeysURL)
	}
	if strings.HasSuffix(i.URL, discoveryPath) {
		return errors.New("url: give the claim iss of the tokens, without " + discoveryPath)
	}
	return checkURL("url", i.URL)
}

func checkCertificates(field, text string) error {
	if len(text) > maxPEM {
		return fmt.Errorf("%s: %d bytes; want at most %d", field, len(text), maxPEM)
	}
	if _, err := certificate.ParseAuthorities([]byte(text)); err != nil {
		return fmt.Errorf("%s: %w", field, err)
	}
	return nil
}

const errForbiddenAddress = outbound.ForbiddenError("an issuer")

func checkURL(field, text string) error {
	u, err := url.Parse(text)
	if err != nil || u.Scheme != "https" || u.Hostname() == "" || u.User != nil || len(text) > maxURL {
		return fmt.Errorf("%s: want a URL that begins with https://, without a user and a password", field)
	}
	if address, _ := netip.ParseAddr(u.Hostname()); outbound.IsForbidden(address) {
		return fmt.Errorf("%s: %w", field, errForbiddenAddress)
	}
	return nil
}

var errPrivateKey = errors.New("there is a private or secret key: give only public keys")

// parseKeys returns the keys for signatures in a JWKS (RFC 7517), or in PEM.
func parseKeys(text []byte) (usable []jose.JSONWebKey, err error) {
	parse := keysInPEM
	if json.Valid(text) {
		parse = keysInJWKS
	}
	all, err := parse(text)
	if err != nil {
		return nil, err
	}
	for _, key := range all {
		if isStrong(key.Key) && key.Use != "enc" && key.Use != "x509-svid" {
			usable = append(usable, key)
		}
	}
	if len(usable) == 0 || len(usable) > maxKeys {
		return nil, fmt.Errorf("%d usable keys; want 1 to %d public keys as JWKS or PEM: RSA of 2048 to 4096 bits, ECDSA or Ed25519", len(usable), maxKeys)
	}
	return usable, nil
}

func isStrong(key any) bool {
	switch key := key.(type) {
	case *rsa.PublicKey:
		return key.N.BitLen() >= 2048 && key.N.BitLen() <= 4096
	case *ecdsa.PublicKey, ed25519.PublicKey:
		return true
	}
	return false
}

// keysInJWKS ignores keys that it does not understand (RFC 7517, section 5).
func keysInJWKS(text []byte) (keys []jose.JSONWebKey, err error) {
	var set struct {
		Keys []json.RawMessage `json:"keys"`
	}
	if json.Unmarshal(text, &set) != nil {
		return nil, errors.New("the JSON is not a JWKS")
	}
	if set.Keys == nil { // a single JWK
		set.Keys = []json.RawMessage{text}
	}
	for _, raw := range set.Keys {
		var key jose.JSONWebKey
		fips140.WithoutEnforcement(func() { err = key.UnmarshalJSON(raw) }) // it computes the SHA-1 of certificates
		if err != nil {
			continue
		}
		if !key.IsPublic() {
			return nil, errPrivateKey
		}
		keys = append(keys, key)
	}
	return keys, nil
}

func keysInPEM(text []byte) (keys []jose.JSONWebKey, err error) {
	for block, rest := pem.Decode(text); block != nil; block, rest = pem.Decode(rest) {
		var key jose.JSONWebKey
		switch block.Type {
		case "PUBLIC KEY":
			key.Key, err = x509.ParsePKIXPublicKey(block.Bytes)
		case "RSA PUBLIC KEY":
			key.Key, err = x509.ParsePKCS1PublicKey(block.Bytes)
		case "CERTIFICATE":
			var c *x509.Certificate
			if c, err = x509.ParseCertificate(block.Bytes); err == nil {
				key.Key = c.PublicKey
			}
		default:
			return nil, errPrivateKey
		}
		if err != nil {
			return nil, fmt.Errorf("PEM block %d is damaged", len(keys)+1)
		}
		keys = append(keys, key)
	}
	return keys, nil
}

// fetchKeys returns the present keys of an issuer of JWTs. Without a URL for them, it reads the
// discovery document (OpenID Connect Discovery 1.0, section 4).
func fetchKeys(ctx context.Context, i fsm.Issuer) ([]jose.JSONWebKey, error) {
	if i.Keys != "" {
		return parseKeys([]byte(i.Keys))
	}
	client, err := newClient(i.ServerCA)
	if err != nil {
		return nil, err
	}
	if i.KeysURL == "" {
		address := strings.TrimSuffix(i.URL, "/") + discoveryPath
		body, err := get(ctx, client, address)
		if err != nil {
			return nil, err
		}
		var document struct {
			Issuer  string `json:"issuer"`
			KeysURL string `json:"jwks_uri"`
		}
		if json.Unmarshal(body, &document) != nil || checkURL("jwks_uri", document.KeysURL) != nil {
			return nil, fmt.Errorf("%s is not a discovery document with an https:// URL in jwks_uri", address)
		}
		if document.Issuer != i.URL {
			return nil, fmt.Errorf("%s names the issuer %.200q: give exactly that as url", address, document.Issuer)
		}
		i.KeysURL = document.KeysURL
	}
	body, err := get(ctx, client, i.KeysURL)
	if err != nil {
		return nil, err
	}
	keys, err := parseKeys(body)
	if err != nil {
		return nil, fmt.Errorf("%.200s: %w", i.KeysURL, err)
	}
	return keys, nil
}

// newClient returns a client that follows no redirect, and calls no metadata service.
func newClient(ca string) (_ http.RoundTripper, err error) {
	config := outbound.Trust(nil)
	if ca != "" {
		config.RootCAs, err = certificate.ParseAuthorities([]byte(ca))
	}
	return outbound.NewTransport(outbound.Config{
		TLS: config, Proxy: outbound.ProxyFirst(fetchTimeout / 2), Forbidden: errForbiddenAddress, NoKeepAlive: true, MaxHeaderBytes: 64 << 10,
	}), err
}

func get(ctx context.Context, client http.RoundTripper, address string) ([]byte, error) {
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, address, nil)
	if err != nil {
		return nil, err
	}
	answer, err := client.RoundTrip(r)
	if err != nil {
		return nil, fmt.Errorf("%.200s: %.300s", address, err.Error())
	}
	defer answer.Body.Close()
	if answer.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("%.200s answers with status %d: nodes call it without credentials, and follow no redirect", address, answer.StatusCode)
	}
	body, err := io.ReadAll(http.MaxBytesReader(nil, answer.Body, maxAnswer))
	if err != nil {
		return nil, fmt.Errorf("%.200s: %w", address, err)
	}
	return body, nil
}
