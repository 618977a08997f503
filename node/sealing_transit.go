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
	"strings"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/api/rest"
	"tumbler/durable"
	"tumbler/label"
)

// Transit is a key in the transit engine of another Tumbler, or of OpenBao or Vault. A node calls it when it starts, and when it checks a backup.
type Transit struct {
	// Addresses has https://host:port of one or more servers, which the node tries in turn. Required.
	Addresses []string `yaml:"addresses"`
	// Key is the name of the key. In a Tumbler that is the alias or the id of a root key. Required.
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
	encrypted, err := t.call("encrypt", transitData{Plaintext: value})
	if err != nil {
		return nil, "", err
	}
	again, err := t.call("decrypt", transitData{Ciphertext: encrypted.Ciphertext})
	defer clear(again.Plaintext)
	if err == nil && !bytes.Equal(again.Plaintext, value) {
		err = errors.New("sealing.transit: the server does not decrypt what it has encrypted")
	}
	if err != nil {
		return nil, "", err
	}
	key, err = newSealingCipher(value)
	return key, encrypted.Ciphertext, err
}

// sealingKey returns the sealing key that newSealingKey has made.
func (t *transitKey) sealingKey(ciphertext string) (cipher.AEAD, error) {
	decrypted, err := t.call("decrypt", transitData{Ciphertext: ciphertext})
	if err != nil {
		return nil, err
	}
	defer clear(decrypted.Plaintext)
	return newSealingCipher(decrypted.Plaintext)
}

// transitData is the body of a request, and the data in an answer.
type transitData struct {
	Plaintext  []byte `json:"plaintext,omitempty"`
	Ciphertext string `json:"ciphertext,omitempty"`
}

// call encrypts or decrypts.
func (t *transitKey) call(action string, in transitData) (transitData, error) {
	for {
		out, isTemporary, err := t.askEach(action, in)
		if err == nil || !isTemporary || t.wait == nil {
			return out, err
		}
		if err := t.wait(err); err != nil {
			return out, err
		}
	}
}

// askEach asks one server after the other. It reads the token and the CA each time, since they may be renewed.
func (t *transitKey) askEach(action string, in transitData) (_ transitData, isTemporary bool, _ error) {
	token, err := durable.ReadFile(t.TokenFile)
	if err != nil {
		return transitData{}, false, &ConfigError{"sealing.transit.token_file", err.Error()}
	}
	authorities, err := readServerCA(t.CA)
	if err != nil {
		return transitData{}, false, &ConfigError{"sealing.transit.ca", err.Error()}
	}
	client := &http.Client{
		Transport:     &http.Transport{TLSClientConfig: &tls.Config{MinVersion: tls.VersionTLS12, RootCAs: authorities}, DisableKeepAlives: true},
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }, // the token is only for the configured servers
		Timeout:       transitTimeout,
	}
	var problems []string
	for _, address := range t.Addresses {
		out, status, err := t.post(client, address, action, strings.TrimSpace(string(token)), in)
		if err == nil {
			return out, false, nil
		}
		problems = append(problems, fmt.Sprintf("%s: %v", address, err))
		isTemporary = isTemporary || status == 0 || status == http.StatusTooManyRequests || status >= http.StatusInternalServerError
	}
	return transitData{}, isTemporary, fmt.Errorf("sealing.transit: cannot %s with the key %q: %s", action, t.Key, strings.Join(problems, "; "))
}

// post calls one server. status is 0 if it has not answered.
func (t *transitKey) post(client *http.Client, address, action, token string, in transitData) (out transitData, status int, err error) {
	body, _ := json.Marshal(in) // bytes and texts always encode
	defer clear(body)
	target, err := url.JoinPath(address, "v1", cmp.Or(t.Mount, "transit"), action, url.PathEscape(t.Key))
	if err != nil {
		return out, 0, err
	}
	request, err := http.NewRequest(http.MethodPost, target, bytes.NewReader(body))
	if err != nil {
		return out, 0, err
	}
	request.Header.Set("X-Vault-Token", token)
	response, err := client.Do(request)
	if err != nil {
		return out, 0, errors.Unwrap(err) // without the URL
	}
	defer response.Body.Close()
	if strings.EqualFold(response.Header.Get(rest.HeaderInstance), t.instance) {
		return out, http.StatusConflict, errors.New("this is a node of the same instance, which could not start again once all its nodes are down")
	}
	text, err := io.ReadAll(io.LimitReader(response.Body, maxTransitAnswer))
	defer clear(text)
	if err != nil {
		return out, 0, err
	}
	out, err = decodeTransitAnswer(response.StatusCode, text)
	return out, response.StatusCode, err
}

func decodeTransitAnswer(status int, text []byte) (transitData, error) {
	var answer struct {
		Data   transitData `json:"data"`
		Errors []string    `json:"errors"`
	}
	if err := json.Unmarshal(text, &answer); err != nil || status != http.StatusOK {
		return transitData{}, fmt.Errorf("%d %s: %.300s", status, http.StatusText(status), label.Escape(cmp.Or(strings.Join(answer.Errors, "; "), "no answer of a transit engine")))
	}
	if strings.ContainsRune(answer.Data.Ciphertext, 0) { // in the unit's file a zero ends the ciphertext
		return transitData{}, errors.New("the answer has a ciphertext that is no text")
	}
	return answer.Data, nil
}
