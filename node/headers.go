package node

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http"
	"strings"
	"sync/atomic"

	"tumbler/overload"
)

// A browser also sends the cookies of other applications in the same domain, so a server must read
// large headers. But anybody can send headers, and they take memory for as long as their request
// runs. Many short ones take twenty times their size. So the server counts them while it reads, and
// drops foreign cookies before it handles a request.
const (
	maxHeaderBytes = 28 << 10 // of what a server reads: 16 KiB of foreign cookies, maxKeptBytes, and what HTTP/2 adds to each header
	maxKeptBytes   = 8 << 10  // of the URL and all other headers. The code of an OpenID provider can have 4 KiB
	maxKeptByAPI   = 5 << 10  // the same for programs that use HTTP/2, which can hold many requests on one connection. The documents promise 3 KiB
	maxHeaders     = 200      // number of headers, without foreign cookies

	ownCookiePrefix = "__Host-tumbler" // of the cookies of api/web
)

// limitHeaders removes foreign cookies from each request, and rejects a request whose other headers
// are too many or too large.
func limitHeaders(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		dropForeignCookies(r.Header)
		size, count, limit := len(r.RequestURI)+len(r.Host), 0, maxKeptBytes
		for name, values := range r.Header {
			for _, value := range values {
				size, count = size+len(name)+len(value), count+1
			}
		}
		if r.ProtoMajor > 1 && !strings.HasPrefix(r.URL.Path, "/ui/") {
			limit = maxKeptByAPI
			// After a mere 431 the server would go on decoding the next requests of the connection.
			if conn, ok := r.Context().Value(connKey{}).(net.Conn); ok && size > 2*limit {
				_ = conn.Close()
			}
		}
		if size > limit || count > maxHeaders {
			clear(r.Header)
			overload.DrainBody(w, r)
			w.Header().Set("Connection", "close")
			if r.ProtoMajor > 1 { // no text: with HTTP/2, clients that do not read it could fill the memory
				w.WriteHeader(http.StatusRequestHeaderFieldsTooLarge)
				return
			}
			problem := fmt.Sprintf("the request has %d headers, which have %d bytes with its URL: the limits are %d and %d",
				count, size, maxHeaders, limit)
			http.Error(w, problem, http.StatusRequestHeaderFieldsTooLarge)
			return
		}
		next.ServeHTTP(w, r)
	})
}

func dropForeignCookies(h http.Header) {
	lines := h["Cookie"]
	if lines == nil {
		return
	}
	delete(h, "Cookie")
	for _, line := range lines {
		for cookie := range strings.SplitSeq(line, ";") {
			if cookie = strings.TrimSpace(cookie); strings.HasPrefix(cookie, ownCookiePrefix) {
				h.Add("Cookie", strings.Clone(cookie)) // without the copy, the whole line would stay in memory
			}
		}
	}
	clear(lines) // package http allocates the values of all headers together
}

// lineCountingListener returns a lineCountingConn for each connection with TLS and HTTP/1. HTTP/2
// needs none: it counts 32 bytes for each header.
type lineCountingListener struct{ net.Listener }

func (l lineCountingListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if secure, ok := conn.(*tls.Conn); ok && secure.ConnectionState().NegotiatedProtocol != "h2" {
		return &lineCountingConn{Conn: secure}, nil
	}
	return conn, err
}

// lineCountingConn stops reading the headers of a request when they have too many lines. Package
// http limits only their bytes.
type lineCountingConn struct {
	*tls.Conn
	lines        atomic.Int64 // since the last request has ended
	isPastHeader atomic.Bool
}

var errTooManyHeaders = errors.New("the request has too many headers")

func (c *lineCountingConn) Read(p []byte) (int, error) {
	if c.isPastHeader.Load() {
		return c.Conn.Read(p)
	}
	// The server reads again only if the headers have not ended, so no line of a body counts here.
	if c.lines.Load() > maxHeaders {
		return 0, errTooManyHeaders
	}
	n, err := c.Conn.Read(p[:min(len(p), 4<<10)])
	c.lines.Add(int64(bytes.Count(p[:n], []byte("\n"))))
	return n, err
}

// trackHeaders is the value for http.Server.ConnState. A connection is active from the end of the
// headers of a request to the end of its response.
func trackHeaders(conn net.Conn, state http.ConnState) {
	if c, ok := conn.(*lineCountingConn); ok {
		c.lines.Store(0)
		c.isPastHeader.Store(state == http.StateActive || state == http.StateHijacked)
	}
}

// connKey is the key under which the context of a request has its connection, below TLS.
type connKey struct{}

// connContext is overload.ConnContext for the connections of a lineCountingListener.
func connContext(ctx context.Context, conn net.Conn) context.Context {
	if c, ok := conn.(*lineCountingConn); ok {
		conn = c.Conn
	}
	if secure, ok := conn.(*tls.Conn); ok {
		ctx = context.WithValue(ctx, connKey{}, secure.NetConn())
	}
	return overload.ConnContext(ctx, conn)
}
