package webhook

import (
	"bytes"
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"

	"tumbler/api/client"
	"tumbler/fsm"
	"tumbler/internal/outbound"
	"tumbler/internal/textfile"
	"tumbler/label"
)

// A notification is sent as a CloudEvent 1.0 in JSON, signed as Standard Webhooks 1.0 specifies.
// docs/operate/notifications.md has an example.

// Limits of one request to a receiver.
const (
	requestTimeout = 15 * time.Second // until the whole answer has arrived
	maxHeaders     = 16 << 10         // bytes of an answer
	maxReason      = 200              // bytes of an answer that become part of an error
)

// cloudEvent is a CloudEvent 1.0 (https://github.com/cloudevents/spec) in JSON.
type cloudEvent struct {
	SpecVersion     string              `json:"specversion"`
	ID              string              `json:"id"` // the same each time the event is sent; also the webhook-id
	Source          string              `json:"source"`
	Type            string              `json:"type"`
	Time            time.Time           `json:"time"`
	DataContentType string              `json:"datacontenttype"`
	Data            client.Notification `json:"data"`
}

func newCloudEvent(c fsm.Cluster, n client.Notification) cloudEvent {
	return cloudEvent{
		SpecVersion: "1.0", ID: fmt.Sprintf("%v-%d-%d", c.ID, c.Incarnation, n.Number), Source: "urn:uuid:" + c.ID.String(), Type: "tumbler." + n.Kind, Time: n.At,
		DataContentType: "application/json", Data: n,
	}
}

// rejection is an answer whose status is not 2xx.
type rejection struct {
	status     string        // such as "503 Service Unavailable"
	reason     string        // the beginning of the body
	retryAfter time.Duration // from the header Retry-After, or 0
}

func (e *rejection) Error() string {
	text := "the receiver answered " + e.status
	switch {
	case strings.HasPrefix(e.status, "3"):
		text += ": redirects are not followed, so configure the final URL"
	case strings.HasPrefix(e.status, "410"):
		text += ": if it needs no notifications any more, remove the webhook from the configuration of all nodes"
	}
	if e.reason != "" {
		text += fmt.Sprintf(" (%s)", e.reason)
	}
	return text
}

// post sends an event. It returns nil if the receiver accepts it. The files of the configuration
// are read each time, so that they can be replaced.
func (s *Sender) post(ctx context.Context, w *webhook, event cloudEvent) error {
	now := s.config.Now()
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	secrets, err := ReadSecrets(w.SecretFile)
	if err != nil {
		return fmt.Errorf("webhooks.secret_file: %w", err)
	}
	receiver, err := s.httpClient(w)
	if err != nil {
		return fmt.Errorf("webhooks.ca: %w", err)
	}
	body, err := json.Marshal(event)
	if err != nil {
		return err
	}
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, w.URL, bytes.NewReader(body))
	if err != nil {
		return err
	}
	timestamp := strconv.FormatInt(now.Unix(), 10)
	request.Header.Set("Content-Type", "application/cloudevents+json")
	request.Header.Set("User-Agent", s.config.UserAgent)
	request.Header.Set("Webhook-Id", event.ID)
	request.Header.Set("Webhook-Timestamp", timestamp)
	request.Header.Set("Webhook-Signature", sign(secrets, event.ID, timestamp, body))
	answer, err := receiver.Do(request)
	if err != nil {
		return explainError(err)
	}
	defer answer.Body.Close()
	if answer.StatusCode/100 == 2 {
		return nil
	}
	var reason []byte
	if request.URL.RawQuery == "" { // a query may have a secret, and the receiver may repeat it
		reason, _ = io.ReadAll(io.LimitReader(answer.Body, maxReason)) // without it the error still has the status
	}
	status := fmt.Sprint(answer.StatusCode, " ", http.StatusText(answer.StatusCode))
	return &rejection{status, label.Escape(strings.TrimSpace(string(reason))), parseRetryAfter(answer.Header.Get("Retry-After"), time.Now())}
}

// httpClient returns a client for one request.
func (s *Sender) httpClient(w *webhook) (*http.Client, error) {
	authorities, err := s.config.ReadCA(w.CA)
	if err != nil {
		return nil, err
	}
	return outbound.NewClient(outbound.Config{
		TLS: outbound.Trust(authorities), Proxy: outbound.ProxyOnly(), AnyAddress: true, HTTP2: true, NoKeepAlive: true, MaxHeaderBytes: maxHeaders,
	}), nil
}

// sign returns the header webhook-signature of Standard Webhooks 1.0, with a signature for each
// secret.
func sign(secrets [][]byte, id, timestamp string, body []byte) string {
	var signatures []string
	for _, secret := range secrets {
		mac := hmac.New(sha256.New, secret)
		fmt.Fprintf(mac, "%s.%s.%s", id, timestamp, body)
		signatures = append(signatures, "v1,"+base64.StdEncoding.EncodeToString(mac.Sum(nil)))
	}
	return strings.Join(signatures, " ")
}

// explainError removes the URL, which may have a secret, and adds what the operator can do.
func explainError(err error) error {
	var wrapped *url.Error
	if errors.As(err, &wrapped) {
		err = wrapped.Err
	}
	var unknown x509.UnknownAuthorityError
	switch {
	case errors.As(err, &unknown):
		return fmt.Errorf("%w: name the CA of the receiver in webhooks.ca", err)
	case errors.Is(err, context.DeadlineExceeded):
		return fmt.Errorf("the receiver did not answer within %v", requestTimeout)
	}
	return err
}

// parseRetryAfter returns how long a receiver asks to wait. The header has a number of seconds or a
// date. It returns 0 for anything else.
func parseRetryAfter(text string, now time.Time) time.Duration {
	if seconds, err := strconv.ParseUint(text, 10, 32); err == nil {
		return time.Duration(seconds) * time.Second
	}
	if at, err := http.ParseTime(text); err == nil {
		return max(0, at.Sub(now))
	}
	return 0
}

// secretPrefix begins each line of a file with webhook secrets.
const secretPrefix = "whsec_"

const maxSecrets = 4 // in a file

// SecretHint is the command that makes a file with a secret.
const SecretHint = "`(umask 077; echo whsec_$(openssl rand -base64 32) > FILE)`"

// ReadSecrets reads a file with the secrets of a webhook. Each line is whsec_ and the base64 of 24
// to 64 random bytes, as Standard Webhooks specifies. Empty lines and lines that begin with # are
// ignored.
func ReadSecrets(path string) ([][]byte, error) {
	data, err := textfile.Read(path)
	if err != nil {
		return nil, err
	}
	var secrets [][]byte
	for number, line := range strings.Split(string(data), "\n") {
		text := textfile.Trim(line)
		if text == "" || strings.HasPrefix(text, "#") {
			continue
		}
		encoded, ok := strings.CutPrefix(text, secretPrefix)
		secret, err := textfile.Base64([]byte(encoded))
		if !ok || err != nil || len(secret) < 24 || len(secret) > 64 {
			return nil, fmt.Errorf("%s: line %d is not %s and the base64 of 24 to 64 bytes: %s makes a secret",
				path, number+1, secretPrefix, SecretHint)
		}
		secrets = append(secrets, secret)
	}
	if len(secrets) == 0 || len(secrets) > maxSecrets {
		return nil, fmt.Errorf("%s has %d secrets, not 1 to %d", path, len(secrets), maxSecrets)
	}
	return secrets, nil
}
