// Package endpoint makes the HTTP requests of keystores. Callers of the API choose their addresses,
// so neither an address nor an answer is trusted: a Client uses only TLS, follows no redirect, uses
// no proxy, does not call the metadata services of clouds, and limits the time and the size of an
// answer.
package endpoint

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"regexp"
	"syscall"
	"time"

	"tumbler/certificate"
	"tumbler/internal/outbound"
	"tumbler/keystore"
	"tumbler/label"
)

const (
	connectTimeout = 10 * time.Second
	requestTimeout = time.Minute // a service needs many seconds to create an import token
	maxAnswer      = 1 << 20     // bytes
	maxHeaders     = 64 << 10    // bytes
	maxURL         = 2048        // bytes
)

// whereCA tells users how they give a keystore its CA.
const whereCA = "in the field ca_certificate (--endpoint-ca on the command line)"

// Policy is what the node's configuration says about endpoints.
type Policy struct {
	Authorities         *x509.CertPool // verify the endpoints of a keystore that has no CA of its own; nil: those of the system
	PlainHTTPOnLoopback bool           // allows http:// for this machine
}

// Parse returns the URL of an endpoint, or an error with keystore.ErrConfiguration. what is the
// name of the endpoint, for the error.
func (p Policy) Parse(what, text string) (*url.URL, error) {
	u, err := url.Parse(text)
	if err != nil || u.Hostname() == "" || len(text) > maxURL || label.CheckText(text) != nil || u.User != nil || u.RawQuery != "" || u.ForceQuery || u.Fragment != "" {
		return nil, fmt.Errorf("%w: the %s is not a URL such as https://example.com:8443, without user, password, query and fragment", keystore.ErrConfiguration, what)
	}
	address, _ := netip.ParseAddr(u.Hostname())
	if IsForbidden(address) {
		return nil, fmt.Errorf("%w: the %s: %w", keystore.ErrConfiguration, what, errForbidden)
	}
	if u.Scheme != "https" && (u.Scheme != "http" || !p.PlainHTTPOnLoopback || !address.IsLoopback() && u.Hostname() != "localhost") {
		return nil, fmt.Errorf("%w: the %s must begin with https://. Only a loopback address can have http://, if the node has keystores.plain_http_on_loopback",
			keystore.ErrConfiguration, what)
	}
	return u, nil
}

const errForbidden = outbound.ForbiddenError("a keystore")

// IsForbidden reports whether a node must not connect to an address that a user has given.
func IsForbidden(a netip.Addr) bool { return outbound.IsForbidden(a) }

// Client sends requests to the endpoints of one keystore. It repeats no request that may have
// changed something.
type Client struct{ transport outbound.Transport }

// NewClient returns a client. ca has the PEM certificates that verify the endpoints; "": those of
// the policy.
func (p Policy) NewClient(ca string) (_ *Client, err error) {
	if ca != "" {
		if p.Authorities, err = certificate.ParseAuthorities([]byte(ca)); err != nil {
			return nil, fmt.Errorf("%w: the CA %s is not a list of certificates in PEM format", keystore.ErrConfiguration, whereCA)
		}
	}
	return &Client{outbound.NewTransport(outbound.Config{
		TLS: outbound.Trust(p.Authorities), Proxy: outbound.NoProxy(), Forbidden: errForbidden,
		DialTimeout: connectTimeout, HandshakeTimeout: connectTimeout, IdleTimeout: 15 * time.Second,
		NoCompression: true, MaxIdlePerHost: 64, MaxHeaderBytes: maxHeaders,
	})}, nil
}

// Close closes the idle connections.
func (c *Client) Close() { c.transport.CloseIdleConnections() }

// Do sends a request to a URL that Parse has accepted, and returns the answer with its whole body
// in memory. An error is an *Error.
func (c *Client) Do(r *http.Request) (*http.Response, error) {
	ctx, cancel := context.WithTimeout(r.Context(), requestTimeout)
	defer cancel()
	answer, err := c.transport.RoundTrip(r.WithContext(ctx))
	if err != nil {
		return nil, explain(ctx, r.URL.Host, err)
	}
	defer answer.Body.Close()
	if answer.StatusCode < 200 || answer.StatusCode/100 == 3 { // after 101, ctx would no longer limit the time
		return nil, &Error{keystore.ErrConfiguration, fmt.Sprintf("%s answers with status %d, and a node follows no redirect: correct the endpoint", r.URL.Host, answer.StatusCode)}
	}
	body, err := io.ReadAll(io.LimitReader(answer.Body, maxAnswer+1))
	if err != nil {
		return nil, explain(ctx, r.URL.Host, err)
	}
	if len(body) > maxAnswer {
		return nil, &Error{keystore.ErrUnreachable, r.URL.Host + " has sent an answer of more than 1 MiB"}
	}
	answer.Body = io.NopCloser(bytes.NewReader(body))
	return answer, nil
}

// Error says why a request has no answer. It has no text from the other side.
type Error struct {
	kind   error // keystore.ErrUnreachable or keystore.ErrConfiguration
	detail string
}

func (e *Error) Error() string { return e.kind.Error() + ": " + e.detail }
func (e *Error) Unwrap() error { return e.kind }

func explain(ctx context.Context, host string, err error) *Error {
	kind, detail := keystore.ErrUnreachable, "the connection has ended, or the answer is not HTTP"
	if errors.Is(err, errForbidden) {
		kind, detail = keystore.ErrConfiguration, errForbidden.Error()
	} else if _, is := errors.AsType[*tls.CertificateVerificationError](err); is {
		kind, detail = keystore.ErrConfiguration, "its certificate has expired, is for another name, or is from an unknown CA: check the endpoint, and give its CA "+whereCA
	} else if _, is := errors.AsType[tls.RecordHeaderError](err); is {
		kind, detail = keystore.ErrConfiguration, "it does not use TLS: check the endpoint"
	} else if _, is := errors.AsType[*net.DNSError](err); is {
		detail = "the name cannot be resolved"
	} else if number, is := errors.AsType[syscall.Errno](err); is {
		detail = number.Error()
	} else if timeout, is := errors.AsType[net.Error](err); ctx.Err() != nil || is && timeout.Timeout() {
		detail = "no answer in time"
	}
	return &Error{kind, host + ": " + detail}
}

var word = regexp.MustCompile(`^[A-Za-z0-9_-]{1,48}$`)

// IsWord reports whether a text from a keystore, such as an id or the code of an error, is short
// and harmless enough for a URL or a message.
func IsWord(text string) bool { return word.MatchString(text) }
