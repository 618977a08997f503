// Package outbound builds every HTTP client of Tumbler. A Config says which servers a client trusts
// and how it reaches them.
//
// The zero Config is the strictest: it uses no proxy, follows no redirect, and does not connect to
// the metadata service of a cloud. A caller names each exception that it needs.
package outbound

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"net"
	"net/http"
	"time"
)

// Config describes a client. A duration of 0 means no limit, and a count of 0 the default of
// net/http.
type Config struct {
	TLS             *tls.Config // the CAs and the client certificate; nil: Trust(nil)
	Proxy           ProxyRule
	FollowRedirects bool // the request and its secrets may then go to another server

	// AnyAddress allows the addresses that IsForbidden lists. Never set it if callers of the API
	// choose the address. Without it, a connection to such an address fails with Forbidden. With a
	// proxy the check applies to the proxy, which resolves the server's name itself.
	AnyAddress bool
	Forbidden  ForbiddenError

	Timeout          time.Duration // for a request with its whole answer
	DialTimeout      time.Duration
	HandshakeTimeout time.Duration
	IdleTimeout      time.Duration // until an unused connection is closed
	ContinueTimeout  time.Duration // for the answer to "Expect: 100-continue"; 0: do not wait

	HTTP2          bool // offer HTTP/2 beside HTTP/1.1
	NoKeepAlive    bool // use each connection for one request
	NoCompression  bool
	MaxIdlePerHost int
	MaxHeaderBytes int64 // of an answer

	// WrapDial can change the address before it is checked, and wrap the connection. It may be nil.
	WrapDial func(Dial) Dial
}

// Dial opens a connection, as net.Dialer.DialContext does.
type Dial func(ctx context.Context, network, address string) (net.Conn, error)

// Transport sends single requests. It is safe for concurrent use.
type Transport interface {
	http.RoundTripper
	CloseIdleConnections()
}

// Trust returns the settings for TLS 1.2 or later with the given CAs, or with those of the system
// for nil.
func Trust(authorities *x509.CertPool) *tls.Config {
	return &tls.Config{MinVersion: tls.VersionTLS12, RootCAs: authorities}
}

// Lenient returns the rules of Go's default client: it uses the proxy, follows redirects, and calls
// any address. timeout is for a request with its whole answer.
func Lenient(timeout time.Duration) Config {
	return Config{
		Proxy: ProxyOnly(), FollowRedirects: true, AnyAddress: true, HTTP2: true,
		Timeout: timeout, DialTimeout: 30 * time.Second, HandshakeTimeout: 10 * time.Second, IdleTimeout: 90 * time.Second,
	}
}

// NewClient returns a client with its own connections. A redirect that it does not follow is the
// answer to the request.
func NewClient(c Config) *http.Client {
	client := &http.Client{Transport: NewTransport(c), Timeout: c.Timeout}
	if !c.FollowRedirects {
		client.CheckRedirect = func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	}
	return client
}

// NewTransport is like NewClient, but its errors do not quote the URL. It ignores c.Timeout and
// c.FollowRedirects.
func NewTransport(c Config) Transport {
	dial := c.dialer().DialContext
	if c.WrapDial != nil {
		dial = c.WrapDial(dial)
	}
	return c.Proxy.apply(&http.Transport{
		DialContext:            dial,
		TLSClientConfig:        cmp.Or(c.TLS.Clone(), Trust(nil)), // net/http adds HTTP/2 to it
		TLSHandshakeTimeout:    c.HandshakeTimeout,
		IdleConnTimeout:        c.IdleTimeout,
		ExpectContinueTimeout:  c.ContinueTimeout,
		ForceAttemptHTTP2:      c.HTTP2,
		DisableKeepAlives:      c.NoKeepAlive,
		DisableCompression:     c.NoCompression,
		MaxIdleConnsPerHost:    c.MaxIdlePerHost,
		MaxResponseHeaderBytes: c.MaxHeaderBytes,
	})
}

func (c Config) dialer() *net.Dialer {
	dialer := &net.Dialer{Timeout: c.DialTimeout}
	if !c.AnyAddress {
		dialer.Control = c.checkAddress
	}
	return dialer
}

// NewPeerTransport returns the transport for calls between nodes. It speaks only HTTP/2, and uses
// no proxy. dialTLS must return a TLS connection to a peer that it has verified.
func NewPeerTransport(dialTLS Dial, tuning *http.HTTP2Config, maxConnsPerHost int) Transport {
	var http2 http.Protocols
	http2.SetHTTP2(true)
	return &http.Transport{
		DialTLSContext: dialTLS, ForceAttemptHTTP2: true, Protocols: &http2, HTTP2: tuning,
		MaxConnsPerHost: maxConnsPerHost, IdleConnTimeout: time.Minute,
	}
}
