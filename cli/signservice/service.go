// Package signservice signs with administrators' keys in a signing service, as Trusted Key Entry
// does. The private keys never leave the service.
//
// The service is an HTTPS server with two endpoints. The Authorization header has the token of
// the key:
//
//	GET  /keys/NAME   {"publickey": BASE64}   DER, a sequence of the integers X and Y of a P-521 key
//	POST /sign/NAME   {"hash_algorithm": "sha2-512", "input": BASE64}
//	                  {"signature": BASE64}   DER, a sequence of the integers R and S
//
// The service gets the message, and hashes it. The package verifies each signature with the public
// key that the service returned before. It uses TLS 1.3, except for a service on this machine. It
// does not follow redirects, which could send the token to another server. Errors never have
// tokens.
package signservice

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/sha512"
	"crypto/tls"
	"encoding/asn1"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math/big"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"time"

	"tumbler/certificate"
	"tumbler/cryptounit/order"
	"tumbler/internal/outbound"
	"tumbler/internal/textfile"
	"tumbler/strictjson"
)

// Environment variables.
const (
	EnvURL = "TKE_SIGNSERV_URL" // the URL of the service; if it is set, key files are not used
	EnvCA  = "TKE_SIGNSERV_CA"  // a PEM file with the CA of its certificate. Default: the CAs of the system
)

// Limits of one response: the time until it is complete, and its size in bytes.
const (
	responseTimeout = 30 * time.Second
	maxResponse     = 64 << 10
)

// Errors of a signing service.
var (
	ErrUnreachable     = errors.New("the signing service is not available")
	ErrTokenRejected   = errors.New("the signing service rejected the token")
	ErrNoKey           = errors.New("the signing service does not have this key")
	ErrInvalidResponse = errors.New("the signing service returned an invalid response")
)

// Service is a client of the signing service at one URL.
type Service struct {
	baseURL string
	client  *http.Client
}

// New returns a client for the service at a URL. Without a caFile it trusts the CAs of the system.
func New(address, caFile string) (*Service, error) {
	u, err := url.Parse(address)
	if err != nil || u.Host == "" || u.User != nil || u.RawQuery != "" || u.Fragment != "" {
		return nil, fmt.Errorf("%s is not a URL such as https://signing.example.com:8443", EnvURL)
	}
	if u.Scheme != "https" && (u.Scheme != "http" || !isLoopback(u.Hostname())) {
		return nil, fmt.Errorf("%s must begin with https: otherwise tokens and orders would be sent unencrypted", EnvURL)
	}
	config := &tls.Config{MinVersion: tls.VersionTLS13}
	if caFile != "" {
		pem, err := textfile.ReadPEM(caFile)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", EnvCA, err)
		}
		if config.RootCAs, err = certificate.ParseAuthorities(pem); err != nil {
			return nil, fmt.Errorf("%s: %s: %w", EnvCA, caFile, err)
		}
	}
	return &Service{strings.TrimRight(u.String(), "/"), outbound.NewClient(outbound.Config{
		TLS: config, Proxy: outbound.ProxyOnly(), AnyAddress: true, Timeout: responseTimeout, HTTP2: true,
	})}, nil
}

func isLoopback(host string) bool {
	ip := net.ParseIP(host)
	return host == "localhost" || ip != nil && ip.IsLoopback()
}

// Close closes idle connections.
func (s *Service) Close() { s.client.CloseIdleConnections() }

// keyNameRegexp matches the unreserved characters of a URL (RFC 3986, section 2.3).
var keyNameRegexp = regexp.MustCompile(`^[A-Za-z0-9._~-]{1,255}$`)

// checkName returns an error if a key's name cannot be part of a URL.
func checkName(name string) error {
	if !keyNameRegexp.MatchString(name) || name == "." || name == ".." {
		return fmt.Errorf("%q is not a valid name of a key in a signing service: use letters, digits, and the characters - . _ ~", name)
	}
	return nil
}

// call makes a request, and decodes the response into answer.
func (s *Service) call(ctx context.Context, method, what, name, token string, body, answer any) error {
	var reader io.Reader
	if body != nil {
		encoded, err := json.Marshal(body)
		if err != nil {
			return err
		}
		reader = bytes.NewReader(encoded)
	}
	r, err := http.NewRequestWithContext(ctx, method, s.baseURL+"/"+what+"/"+name, reader)
	if err != nil {
		return err
	}
	r.Header.Set("Content-Type", "application/json")
	if token != "" {
		r.Header.Set("Authorization", token)
	}
	response, err := s.client.Do(r)
	if err != nil {
		if ctx.Err() != nil {
			return ctx.Err()
		}
		return fmt.Errorf("%w: %w: check that the service is running, its URL (%s) and the CA of its certificate (%s)", ErrUnreachable, err, EnvURL, EnvCA)
	}
	defer func() { _ = response.Body.Close() }()
	if err := s.statusError(response.StatusCode, name); err != nil {
		return err
	}
	text, err := io.ReadAll(io.LimitReader(response.Body, maxResponse+1))
	if err != nil {
		return fmt.Errorf("%w: %w: run the command again", ErrUnreachable, err)
	}
	if len(text) > maxResponse {
		return fmt.Errorf("%w for key %s: it has more than %d bytes", ErrInvalidResponse, name, maxResponse)
	}
	if err := json.Unmarshal(text, answer); err != nil {
		return fmt.Errorf("%w for key %s: it is not the expected JSON: check %s", ErrInvalidResponse, name, EnvURL)
	}
	return nil
}

func (s *Service) statusError(status int, name string) error {
	switch {
	case status == http.StatusOK:
		return nil
	case status == http.StatusUnauthorized, status == http.StatusForbidden:
		return fmt.Errorf("%w of key %s: check the token that you gave, or the one in %s", ErrTokenRejected, name, KeysFile)
	case status == http.StatusNotFound:
		return fmt.Errorf("%w: %s: check the name in %s, and %s", ErrNoKey, name, KeysFile, EnvURL)
	case status >= 500:
		return fmt.Errorf("%w for key %s: HTTP status %d: check the log of the service", ErrUnreachable, name, status)
	}
	return fmt.Errorf("%w for key %s: HTTP status %d: check %s", ErrInvalidResponse, name, status, EnvURL)
}

// Key is a P-521 key in the service. It is an order.Signer.
type Key struct {
	ctx       context.Context //nolint:containedctx // the methods of an order.Signer have no context
	service   *Service
	name      string
	token     string
	publicKey *ecdsa.PublicKey
}

// Format writes the name in every format, and never the token.
func (k *Key) Format(f fmt.State, _ rune) { _, _ = io.WriteString(f, k.name) }

// publicPoint is a public key as the service encodes it.
type publicPoint struct{ X, Y *big.Int }

// Key returns a key of the service. When ctx ends, the key cannot sign any more.
func (s *Service) Key(ctx context.Context, name, token string) (*Key, error) {
	if err := checkName(name); err != nil {
		return nil, err
	}
	var answer struct {
		PublicKey string `json:"publickey"`
	}
	if err := s.call(ctx, http.MethodGet, "keys", name, token, nil, &answer); err != nil {
		return nil, err
	}
	public, err := parsePublicKey(answer.PublicKey)
	if err != nil {
		return nil, fmt.Errorf("%w: the public key of %s: %w", ErrInvalidResponse, name, err)
	}
	return &Key{ctx, s, name, token, public}, nil
}

// parsePublicKey returns a point of P-521.
func parsePublicKey(text string) (*ecdsa.PublicKey, error) {
	der, err := base64.StdEncoding.DecodeString(text)
	if err != nil {
		return nil, fmt.Errorf("it is not base64")
	}
	var p publicPoint
	if rest, err := asn1.Unmarshal(der, &p); err != nil || len(rest) > 0 {
		return nil, fmt.Errorf("it is not a DER sequence of two integers")
	}
	const size = 66 // bytes of a coordinate of P-521
	if p.X.Sign() < 0 || p.Y.Sign() < 0 || p.X.BitLen() > 8*size || p.Y.BitLen() > 8*size {
		return nil, fmt.Errorf("it is not a point of P-521")
	}
	uncompressed := make([]byte, 1+2*size)
	uncompressed[0] = 4
	p.X.FillBytes(uncompressed[1 : 1+size])
	p.Y.FillBytes(uncompressed[1+size:])
	public, err := ecdsa.ParseUncompressedPublicKey(elliptic.P521(), uncompressed)
	if err != nil {
		return nil, fmt.Errorf("it is not a point of P-521")
	}
	return public, nil
}

func (k *Key) Public() *ecdsa.PublicKey { return k.publicKey }

// SignMessage returns the service's signature of the SHA-512 of a message, after it was verified.
func (k *Key) SignMessage(message []byte) ([]byte, error) {
	request := struct {
		Hash  string `json:"hash_algorithm"`
		Input []byte `json:"input"`
	}{"sha2-512", message}
	var answer struct {
		Signature string `json:"signature"`
	}
	if err := k.service.call(k.ctx, http.MethodPost, "sign", k.name, k.token, request, &answer); err != nil {
		return nil, err
	}
	signature, err := base64.StdEncoding.DecodeString(answer.Signature)
	if err != nil {
		return nil, fmt.Errorf("%w: the signature of %s is not base64", ErrInvalidResponse, k.name)
	}
	digest := sha512.Sum512(message)
	if !ecdsa.VerifyASN1(k.publicKey, digest[:], signature) {
		return nil, fmt.Errorf("%w: the signature of %s does not match the message and the key", ErrInvalidResponse, k.name)
	}
	return signature, nil
}

// KeysFile is the file in the workstation directory that lists the keys.
const KeysFile = "SIGNSERVKEYS"

// Entry is a key of the list.
type Entry struct {
	Key   string `json:"key"`             // the name in the service
	Token string `json:"token,omitempty"` // without it the command asks for the token, which is safer
	Name  string `json:"name,omitempty"`  // name of the administrator. Default: the key's name. Trusted Key Entry does not have this field
}

// AdministratorName returns the name of the administrator who owns the key.
func (e Entry) AdministratorName() string {
	if e.Name != "" {
		return e.Name
	}
	return e.Key
}

// Format writes the key's name in every format, and never the token.
func (e Entry) Format(f fmt.State, _ rune) { _, _ = io.WriteString(f, e.Key) }

// ReadKeys reads the list in the workstation directory. exposed reports whether the file has tokens
// that other users of this machine can read.
func ReadKeys(dir string) (list []Entry, exposed bool, err error) {
	path := filepath.Join(dir, KeysFile)
	text, err := textfile.Read(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, false, fmt.Errorf("%s is set, but there is no file %s: create one such as [{\"key\":\"alice\"},{\"key\":\"bob\"}]", EnvURL, path)
	}
	if err != nil {
		return nil, false, err
	}
	if list, err = parseKeys(text); err != nil {
		return nil, false, fmt.Errorf("%s: %w", path, err)
	}
	info, err := os.Stat(path)
	if err != nil {
		return nil, false, err
	}
	for _, e := range list {
		exposed = exposed || e.Token != "" && textfile.CheckPrivate(path, info.Mode()) != nil
	}
	return list, exposed, nil
}

func parseKeys(text []byte) ([]Entry, error) {
	var list []Entry
	if err := strictjson.Unmarshal(text, &list); err != nil {
		return nil, fmt.Errorf("this is not a JSON list such as [{\"key\":\"alice\"},{\"key\":\"bob\"}]: %w", err)
	}
	if len(list) == 0 {
		return nil, errors.New("the list is empty: name at least one key, as in [{\"key\":\"alice\"}]")
	}
	seen := map[string]bool{}
	for _, e := range list {
		if err := checkName(e.Key); err != nil {
			return nil, err
		}
		if seen[e.Key] {
			return nil, fmt.Errorf("%s is in the list twice", e.Key)
		}
		seen[e.Key] = true
		if err := order.CheckAdministratorName(e.AdministratorName()); err != nil {
			return nil, fmt.Errorf("key %s: %w: give a valid name of the administrator as \"name\"", e.Key, err)
		}
	}
	return list, nil
}
