package sealing

import (
	"bytes"
	"cmp"
	"crypto/cipher"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"time"

	"tumbler/internal/outbound"
	"tumbler/kms"
	"tumbler/label"
)

const (
	transitTimeout   = 5 * time.Second // for one server's answer
	maxTransitAnswer = 16 << 10        // bytes
)

// Transit is a key in a transit engine, which encrypts and decrypts sealing keys.
type Transit struct {
	Addresses []string // https://host:port of each server, in the order in which they are tried
	Key       string   // the name of the key
	Mount     string   // the path of the engine; "": transit
	// Credentials returns the token, and the CAs of the servers. A nil pool stands for the CAs of
	// the system.
	Credentials func() (token []byte, authorities *x509.CertPool, err error)
	// IsOwnInstance reports whether the headers of an answer show that it comes from the instance
	// of this node.
	IsOwnInstance func(http.Header) bool
	// Wait is called if no server can serve now. If it returns nil, they are asked again. Without
	// it, the call fails.
	Wait func(problem error) error
}

// newSealingKey returns a random sealing key, and its ciphertext. It checks that the token can also
// decrypt that, or the node could not start again.
func (t *Transit) newSealingKey() (key cipher.AEAD, ciphertext string, err error) {
	value := make([]byte, KeySize)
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
	key, err = newCipher(value)
	return key, ciphertext, err
}

// sealingKey returns the sealing key that newSealingKey has made.
func (t *Transit) sealingKey(ciphertext string) (key cipher.AEAD, err error) {
	err = t.call("decrypt", func(post transitPost) error {
		decrypted, err := post("decrypt", transitData{Ciphertext: ciphertext})
		defer clear(decrypted.Plaintext)
		switch {
		case err != nil:
			return err
		case len(decrypted.Plaintext) != KeySize:
			return errors.New("the answer has no sealing key")
		}
		key, err = newCipher(decrypted.Plaintext)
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

// transitRejection is the answer of a transit engine that will be the same next time. All other
// failures of a server may end by themselves.
type transitRejection struct{ error }

var (
	errOwnInstance = errors.New("this is a node of the same instance, which could not start again once all its nodes are down")
	// ErrTransitKeyExpired means that the transit key encrypts no new sealing key.
	ErrTransitKeyExpired = errors.New("the key has expired, and only decrypts")
)

// call runs attempt with one server after the other, until it succeeds. action names it in an
// error.
func (t *Transit) call(action string, attempt func(transitPost) error) error {
	for {
		isTemporary, err := t.askEach(action, attempt)
		if err == nil || !isTemporary || t.Wait == nil {
			return err
		}
		if err := t.Wait(err); err != nil {
			return err
		}
	}
}

// askEach asks each server once. It reads the token and the CA each time, since they may be
// renewed.
func (t *Transit) askEach(action string, attempt func(transitPost) error) (isTemporary bool, _ error) {
	token, authorities, err := t.Credentials()
	if err != nil {
		return false, temporaryError{err} // an agent may be replacing the file
	}
	client := newClient(authorities)
	var problems []string
	advice := ""
	for _, address := range t.Addresses {
		err := attempt(func(action string, in transitData) (transitData, error) {
			return t.post(client, address, action, strings.TrimSpace(string(token)), in)
		})
		switch {
		case err == nil:
			return false, nil
		case errors.Is(err, ErrTransitKeyExpired): // on all servers, so do not wait for one that is down
			return false, fmt.Errorf("sealing.transit: cannot %s with the key %q: %w: change to another key (docs/operate/sealing.md)", action, t.Key, err)
		case errors.Is(err, errOwnInstance):
		case errors.As(err, new(transitRejection)) && strings.Contains(err.Error(), "invalid token"):
			advice = ". The token has ended, or is wrong: put a new one into sealing.transit.token_file"
		case errors.As(err, new(transitRejection)) && !isAPIKey(token):
			advice = ". Check the token, which may have expired, its policy, and sealing.transit.key and mount"
		case errors.As(err, new(transitRejection)):
			advice = ". Check the token, which may have expired, and that the key is not disabled. sealing.transit.key must be the key's id or one of its aliases. " +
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

func newClient(authorities *x509.CertPool) *http.Client {
	return outbound.NewClient(outbound.Config{
		TLS: outbound.Trust(authorities), Proxy: outbound.ProxyFirst(transitTimeout / 2), AnyAddress: true, Timeout: transitTimeout, NoKeepAlive: true,
	})
}

func (t *Transit) post(client *http.Client, address, action, token string, in transitData) (none transitData, _ error) {
	body, _ := json.Marshal(in) // bytes and texts always encode
	defer clear(body)
	status, text, err := t.send(client, http.MethodPost, token, body, address, "v1", cmp.Or(t.Mount, "transit"), action, url.PathEscape(t.Key))
	defer clear(text)
	if err != nil {
		return none, err
	}
	return decodeTransitAnswer(status, text)
}

// send calls one server, and returns the status and the body of its answer.
func (t *Transit) send(client *http.Client, method, token string, body []byte, address string, path ...string) (status int, text []byte, _ error) {
	target, err := url.JoinPath(address, path...)
	if err != nil {
		return 0, nil, err
	}
	request, err := http.NewRequest(method, target, bytes.NewReader(body))
	if err != nil {
		return 0, nil, err
	}
	request.Header.Set("X-Vault-Token", token)
	response, err := client.Do(request)
	if err != nil {
		return 0, nil, errors.Unwrap(err) // without the URL
	}
	defer response.Body.Close()
	if t.IsOwnInstance(response.Header) {
		return 0, nil, errOwnInstance
	}
	text, err = io.ReadAll(io.LimitReader(response.Body, maxTransitAnswer))
	return response.StatusCode, text, err
}

// errorCount matches how Vault and OpenBao begin a list of errors in one text.
var errorCount = regexp.MustCompile(`\d+ errors? occurred:\n\t\* `)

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
	message := errorCount.ReplaceAllString(strings.Join(answer.Errors, "; "), "")
	message = strings.TrimSpace(strings.ReplaceAll(message, "\n\t* ", "; "))
	err := fmt.Errorf("%d %s: %.300s", status, http.StatusText(status), label.Escape(cmp.Or(message, "no answer of a transit engine")))
	switch {
	case message == "" || !slices.Contains([]int{http.StatusBadRequest, http.StatusForbidden, http.StatusNotFound, http.StatusMethodNotAllowed}, status):
		return none, err // perhaps from a proxy that restarts
	case strings.Contains(message, string(kms.ErrKeyState.Code)) && strings.Contains(message, kms.ExpiredKeyDetail):
		return none, ErrTransitKeyExpired
	}
	return none, transitRejection{err}
}
