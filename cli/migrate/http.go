package migrate

import (
	"bytes"
	"cmp"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"tumbler/certificate"
	"tumbler/cli/command"
	"tumbler/internal/outbound"
	"tumbler/internal/retry"
	"tumbler/internal/textfile"
)

const (
	keysAtOnce = 4        // a node runs no more long calls of one caller
	maxFaults  = 3        // how often a call is repeated after a broken connection, or an internal error
	maxAnswer  = 64 << 20 // bytes
	// maxWaiting is how long one call waits for a rate limit, or for a server that is unavailable.
	maxWaiting = 5 * time.Minute
)

// passingStatuses are the answers after which a request is repeated. A standby node of Vault
// answers 412 while it is behind.
var passingStatuses = []int{
	http.StatusTooManyRequests, http.StatusPreconditionFailed, http.StatusBadGateway, http.StatusServiceUnavailable, http.StatusGatewayTimeout,
}

// patientClient calls the service that the keys come from. It waits while that limits the rate, or
// is unavailable. No request of this package is harmful if it is repeated.
type patientClient struct {
	http   *http.Client
	name   string // of the service, for messages
	onWait func(why string)
	// isKMS is set for a service with /api/v2, whose status 500 is retried. Vault uses 500 for
	// refusals too.
	isKMS bool
}

// readCA returns the PEM in a file, or "" for no path.
func readCA(path, name string) (string, error) {
	if path == "" {
		return "", nil
	}
	text, err := textfile.ReadPEM(path)
	if err == nil {
		_, err = certificate.ParseAuthorities(text)
	}
	if err != nil {
		return "", fmt.Errorf("the CA of %s: %w", name, err)
	}
	return string(text), nil
}

// newPatientClient returns a client that trusts the PEM in ca, or this machine's CAs for "".
func newPatientClient(name, ca string) *patientClient {
	config := outbound.Trust(nil)
	if ca != "" {
		config.RootCAs, _ = certificate.ParseAuthorities([]byte(ca))
	}
	return &patientClient{name: name, onWait: func(string) {}, http: outbound.NewClient(outbound.Config{
		TLS: config, Proxy: outbound.ProxyFirst(3 * time.Second), AnyAddress: true, Timeout: time.Minute, MaxIdlePerHost: keysAtOnce,
	})}
}

// announceWaiting makes the client tell the user when it first waits.
func (c *patientClient) announceWaiting(i *command.Invocation) *patientClient {
	var once sync.Once
	c.onWait = func(why string) { once.Do(func() { i.Infof("Waiting for %s, which says: %.200s", c.name, why) }) }
	return c
}

// Do returns the answer with its body in memory.
func (c *patientClient) Do(r *http.Request) (*http.Response, error) {
	began, faults := time.Now(), 0
	backoff := retry.Backoff{First: 250 * time.Millisecond, Longest: 10 * time.Second}
	for tries := 1; ; tries++ {
		answer, err := c.doOnce(r)
		wait := backoff.Pause(tries)
		switch _, isCertificate := errors.AsType[*tls.CertificateVerificationError](err); {
		case err != nil || c.isKMS && answer.StatusCode == http.StatusInternalServerError:
			if faults++; faults > maxFaults || isCertificate {
				return answer, err
			}
		case !slices.Contains(passingStatuses, answer.StatusCode):
			return answer, nil
		default:
			why := answer.Status
			if !c.isKMS {
				why = complaintIn(answer)
			}
			if wait = max(wait, retryAfter(answer.Header)); time.Since(began)+wait > maxWaiting {
				return nil, fmt.Errorf("%s would keep a call waiting for more than %v: %.200s", c.name, maxWaiting, why)
			}
			c.onWait(why)
		}
		if !retry.Sleep(r.Context(), wait) {
			return nil, r.Context().Err()
		}
	}
}

// complaintIn returns the errors in an answer of Vault, or else the status.
func complaintIn(answer *http.Response) string {
	var wire struct{ Errors []string }
	_ = json.NewDecoder(answer.Body).Decode(&wire)
	return cmp.Or(strings.Join(strings.Fields(strings.Join(wire.Errors, " ")), " "), answer.Status)
}

// retryAfter reads a number of seconds or a date (RFC 9110, section 10.2.3).
func retryAfter(h http.Header) time.Duration {
	if date, err := http.ParseTime(h.Get("Retry-After")); err == nil {
		return time.Until(date)
	}
	seconds, _ := strconv.ParseUint(h.Get("Retry-After"), 10, 16)
	return time.Duration(seconds) * time.Second
}

func (c *patientClient) doOnce(r *http.Request) (_ *http.Response, err error) {
	if r = r.Clone(r.Context()); r.GetBody != nil {
		if r.Body, err = r.GetBody(); err != nil {
			return nil, err
		}
	}
	answer, err := c.http.Do(r)
	if err != nil {
		return nil, fmt.Errorf("calling %s: %w. Check that address, and --from-ca", c.name, err)
	}
	stream := answer.Body
	defer func() { _ = stream.Close() }()
	body, err := io.ReadAll(io.LimitReader(stream, maxAnswer+1))
	if err == nil && len(body) > maxAnswer {
		err = fmt.Errorf("it has more than %d MiB", maxAnswer>>20)
	}
	if err != nil {
		return nil, fmt.Errorf("reading the answer of %s: %w", c.name, err)
	}
	answer.Body = erasingReader{bytes.NewBuffer(body)}
	return answer, nil
}

// erasingReader erases what it has given out, since an answer may have a key.
type erasingReader struct{ rest *bytes.Buffer }

func (r erasingReader) Read(p []byte) (int, error) {
	unread := r.rest.Bytes()
	n, err := r.rest.Read(p)
	clear(unread[:n])
	return n, err
}

func (erasingReader) Close() error { return nil }
