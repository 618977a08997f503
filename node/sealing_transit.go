package node

import (
	"bytes"
	"cmp"
	"context"
	"crypto/cipher"
	"crypto/rand"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/api/rest"
	"tumbler/durable"
	"tumbler/kms"
	"tumbler/label"
)

// Transit is a key in the transit engine of another Tumbler, or of OpenBao or Vault. A node calls it when it starts, and for checks.
type Transit struct {
	// Addresses has https://host:port of one or more servers, which the node tries in turn. Required.
	Addresses []string `yaml:"addresses"`
	// Key is the name of the key. In a Tumbler give the id of a root key, since an alias can move to another key. Required.
	Key string `yaml:"key"`
	// Mount is the path of the engine. Default transit.
	Mount string `yaml:"mount"`
	// TokenFile has the token. For a Tumbler that is an API key with the role Reader for the key. Only the owner may be able to read the file. Required.
	TokenFile string `yaml:"token_file"`
	// CA is a PEM file with the CA of the servers. Default: the CAs of this machine.
	CA string `yaml:"ca"`
}

func (v *validation) checkTransit(t *Transit) {
	for _, address := range t.Addresses {
		if u, err := url.Parse(address); err != nil || u.Scheme != "https" || u.Host == "" || strings.TrimSuffix(address, "/") != "https://"+u.Host {
			v.addProblem("sealing.transit.addresses", "%q is not https://host:port", address)
		}
	}
	for _, required := range []struct {
		key, what string
		isGiven   bool
	}{
		{"addresses", "a list of https://host:port", len(t.Addresses) > 0},
		{"key", "the name of the key", t.Key != ""},
		{"token_file", "a file with the token or API key", t.TokenFile != ""},
	} {
		if !required.isGiven {
			v.addProblem("sealing.transit."+required.key, "is missing: give %s", required.what)
		}
	}
}

const (
	transitTimeout   = 5 * time.Second // for one server's answer
	maxTransitAnswer = 16 << 10        // bytes
)

// transitKey encrypts and decrypts sealing keys.
type transitKey struct {
	Transit
	instance string // of this node
	// wait is called if no server can serve now. If it returns nil, they are asked again. Without it, the call fails.
	wait func(problem error) error
}

// waitForTransit returns transitKey.wait for a node that starts. The transit engine may be starting too.
func waitForTransit(ctx context.Context, log hclog.Logger) func(error) error {
	var logged time.Time
	return func(problem error) error {
		if time.Since(logged) > time.Minute {
			logged = time.Now()
			log.Warn("waiting for the transit engine, without which the crypto unit's file cannot be decrypted", "error", problem)
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(time.Second):
			return nil
		}
	}
}

// newSealingKey returns a random sealing key, and its ciphertext. It checks that the token can also decrypt that, or the node could not start again.
func (t *transitKey) newSealingKey() (key cipher.AEAD, ciphertext string, err error) {
	value := make([]byte, sealingKeySize)
	rand.Read(value)
	defer clear(value)
	err = t.call("encrypt", func(post transitPost) error {
		encrypted, err := post("encrypt", transitData{Plaintext: value})
		if err != nil {
			return err
		}
		ciphertext = encrypted.Ciphertext
		again, err := post("decrypt", transitData{Ciphertext: ciphertext})
		defer clear(again.Plaintext)
		if err == nil && (ciphertext == "" || !bytes.Equal(again.Plaintext, value)) {
			err = errors.New("the server does not decrypt what it has encrypted")
		}
		return err
	})
	if err != nil {
		return nil, "", err
	}
	key, err = newSealingCipher(value)
	return key, ciphertext, err
}

// sealingKey returns the sealing key that newSealingKey has made.
func (t *transitKey) sealingKey(ciphertext string) (key cipher.AEAD, err error) {
	err = t.call("decrypt", func(post transitPost) error {
		decrypted, err := post("decrypt", transitData{Ciphertext: ciphertext})
		defer clear(decrypted.Plaintext)
		switch {
		case err != nil:
			return err
		case len(decrypted.Plaintext) != sealingKeySize:
			return errors.New("the answer has no sealing key")
		}
		key, err = newSealingCipher(decrypted.Plaintext)
		return err
	})
	return key, err
}

// transitData is the body of a request, and the data in an answer.
type transitData struct {
	Plaintext  []byte `json:"plaintext,omitempty"`
	Ciphertext string `json:"ciphertext,omitempty"`
}

// transitPost calls one server.
type transitPost func(action string, in transitData) (transitData, error)

// transitRejection is the answer of a transit engine that will be the same next time. All other failures of a server may end by themselves.
type transitRejection struct{ error }

var (
	errOwnInstance       = errors.New("this is a node of the same instance, which could not start again once all its nodes are down")
	errTransitKeyExpired = errors.New("the key has expired, and only decrypts")
)

// call runs attempt with one server after the other, until it succeeds. action names it in an error.
func (t *transitKey) call(action string, attempt func(transitPost) error) error {
	for {
		isTemporary, err := t.askEach(action, attempt)
		if err == nil || !isTemporary || t.wait == nil {
			return err
		}
		if err := t.wait(err); err != nil {
			return err
		}
	}
}

// askEach asks each server once. It reads the token and the CA each time, since they may be renewed.
func (t *transitKey) askEach(action string, attempt func(transitPost) error) (isTemporary bool, _ error) {
	token, err := durable.ReadFile(t.TokenFile)
	if err != nil {
		return false, &ConfigError{"sealing.transit.token_file", err.Error()}
	}
	authorities, err := readServerCA(t.CA)
	if err != nil {
		return false, &ConfigError{"sealing.transit.ca", err.Error()}
	}
	client := &http.Client{
		Transport:     &http.Transport{TLSClientConfig: &tls.Config{MinVersion: tls.VersionTLS12, RootCAs: authorities}, DisableKeepAlives: true},
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }, // the token is only for the configured servers
		Timeout:       transitTimeout,
	}
	var problems []string
	advice := ""
	for _, address := range t.Addresses {
		err := attempt(func(action string, in transitData) (transitData, error) {
			return t.post(client, address, action, strings.TrimSpace(string(token)), in)
		})
		switch {
		case err == nil:
			return false, nil
		case errors.Is(err, errTransitKeyExpired): // on all servers, so do not wait for one that is down
			return false, fmt.Errorf("sealing.transit: cannot %s with the key %q: %w: change to another key (docs/operate/sealing.md)", action, t.Key, err)
		case errors.Is(err, errOwnInstance):
		case errors.As(err, new(transitRejection)):
			advice = ". Check the token, and that the key is not disabled. sealing.transit.key must be the key's id or one of its aliases. " +
				"An alias may have moved to another key: then set it to the id of the old one. " +
				"If a key of a Tumbler was deleted, `tumbler kms key restore ID` brings it back there (docs/operate/sealing.md)"
		case errors.As(err, new(*tls.CertificateVerificationError)):
			isTemporary, err = true, fmt.Errorf("%w: check that sealing.transit.ca has the CA of this server, and that the certificate names this address", err)
		default:
			isTemporary = true
		}
		problems = append(problems, fmt.Sprintf("%s: %v", address, err))
	}
	return isTemporary, fmt.Errorf("sealing.transit: cannot %s with the key %q: %s%s", action, t.Key, strings.Join(problems, "; "), advice)
}

func (t *transitKey) post(client *http.Client, address, action, token string, in transitData) (none transitData, _ error) {
	body, _ := json.Marshal(in) // bytes and texts always encode
	defer clear(body)
	target, err := url.JoinPath(address, "v1", cmp.Or(t.Mount, "transit"), action, url.PathEscape(t.Key))
	if err != nil {
		return none, err
	}
	request, err := http.NewRequest(http.MethodPost, target, bytes.NewReader(body))
	if err != nil {
		return none, err
	}
	request.Header.Set("X-Vault-Token", token)
	response, err := client.Do(request)
	if err != nil {
		return none, errors.Unwrap(err) // without the URL
	}
	defer response.Body.Close()
	if strings.EqualFold(response.Header.Get(rest.HeaderInstance), t.instance) {
		return none, errOwnInstance
	}
	text, err := io.ReadAll(io.LimitReader(response.Body, maxTransitAnswer))
	defer clear(text)
	if err != nil {
		return none, err
	}
	return decodeTransitAnswer(response.StatusCode, text)
}

func decodeTransitAnswer(status int, text []byte) (none transitData, _ error) {
	var answer struct {
		Data   transitData `json:"data"`
		Errors []string    `json:"errors"`
	}
	if err := json.Unmarshal(text, &answer); err == nil && status == http.StatusOK {
		if strings.ContainsRune(answer.Data.Ciphertext, 0) { // in the unit's file a zero ends the ciphertext
			return none, errors.New("the answer has a ciphertext that is no text")
		}
		return answer.Data, nil
	}
	message := strings.Join(answer.Errors, "; ")
	err := fmt.Errorf("%d %s: %.300s", status, http.StatusText(status), label.Escape(cmp.Or(message, "no answer of a transit engine")))
	switch {
	case message == "" || !slices.Contains([]int{http.StatusBadRequest, http.StatusForbidden, http.StatusNotFound, http.StatusMethodNotAllowed}, status):
		return none, err // perhaps from a proxy that restarts
	case strings.Contains(message, string(kms.ErrKeyState.Code)) && strings.Contains(message, kms.ExpiredKeyDetail):
		return none, errTransitKeyExpired
	}
	return none, transitRejection{err}
}
