package outbound

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptrace"
	"sync"
	"sync/atomic"
	"time"
)

// ProxyRule says how a client uses the proxy that HTTPS_PROXY and NO_PROXY name. The zero value is
// NoProxy. TLS runs from end to end, so a proxy sees no content.
type ProxyRule struct {
	usesProxy, fallsBack bool
	patience             time.Duration
}

// NoProxy connects directly, whatever the environment says.
func NoProxy() ProxyRule { return ProxyRule{} }

// ProxyOnly uses the proxy if the environment names one for the server, and fails if the proxy
// fails.
func ProxyOnly() ProxyRule { return ProxyRule{usesProxy: true} }

// ProxyFirst connects directly if the proxy gives no connection. Many machines have a proxy for the
// internet, which cannot reach the servers of their own network.
//
// The client waits for a connection through the proxy, with its TLS handshake, for as long as
// patience, but at most for half of the time that a request has left. A request with a body must
// have GetBody.
func ProxyFirst(patience time.Duration) ProxyRule {
	return ProxyRule{usesProxy: true, fallsBack: true, patience: patience}
}

func (r ProxyRule) apply(t *http.Transport) Transport {
	if r.fallsBack {
		return newProxyFirst(t, r.patience)
	}
	if r.usesProxy {
		t.Proxy = http.ProxyFromEnvironment
	}
	return t
}

// proxyFirst is the Transport for the rule ProxyFirst. It never sends a request twice.
type proxyFirst struct {
	direct, viaProxy *http.Transport
	patience         time.Duration
	isDirect         sync.Map // has the host:port of each server that only a direct connection reaches
}

func newProxyFirst(direct *http.Transport, patience time.Duration) *proxyFirst {
	viaProxy := direct.Clone()
	viaProxy.Proxy = http.ProxyFromEnvironment
	return &proxyFirst{direct: direct, viaProxy: viaProxy, patience: patience}
}

// RoundTrip sends a request. A request with a body must have GetBody.
func (t *proxyFirst) RoundTrip(r *http.Request) (*http.Response, error) {
	proxy, _ := t.viaProxy.Proxy(r) // an invalid setting names no proxy
	if _, isDirect := t.isDirect.Load(r.URL.Host); proxy == nil || isDirect {
		answer, err := t.direct.RoundTrip(r)
		if err != nil && r.Context().Err() == nil {
			t.isDirect.Delete(r.URL.Host) // the machine may be in another network now
		}
		return answer, err
	}
	answer, connected, proxyErr := t.tryProxy(r)
	if connected || r.Context().Err() != nil {
		return answer, proxyErr
	}
	again := r.Clone(r.Context())
	var err error
	if r.GetBody != nil {
		if again.Body, err = r.GetBody(); err != nil {
			return nil, err
		}
	}
	if answer, err = t.direct.RoundTrip(again); err != nil {
		return nil, fmt.Errorf("through the proxy %s (HTTPS_PROXY): %w; without it: %w", proxy.Host, proxyErr, err)
	}
	t.isDirect.Store(r.URL.Host, true)
	return answer, nil
}

var errSlow = errors.New("no connection in time")

// tryProxy sends a request through the proxy. If connected is false, nothing was sent.
func (t *proxyFirst) tryProxy(r *http.Request) (_ *http.Response, connected bool, _ error) {
	const dialing, hasConnection, late = 0, 1, 2
	var state atomic.Int32
	ctx, cancel := context.WithCancelCause(r.Context())
	patience := t.patience
	if deadline, ok := ctx.Deadline(); ok { // leave time for the direct connection
		patience = min(patience, time.Until(deadline)/2)
	}
	timer := time.AfterFunc(patience, func() {
		if state.CompareAndSwap(dialing, late) {
			cancel(errSlow)
		}
	})
	defer timer.Stop()
	ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{GotConn: func(info httptrace.GotConnInfo) {
		if state.CompareAndSwap(dialing, hasConnection); state.Load() == late {
			_ = info.Conn.Close() // the timer came first, so the request must not be written
		}
	}})
	answer, err := t.viaProxy.RoundTrip(r.WithContext(ctx))
	if err != nil {
		cancel(err)
		return nil, state.Load() == hasConnection, err
	}
	answer.Body = body{answer.Body, cancel}
	return answer, true, nil
}

// body releases the context of its request when it is closed.
type body struct {
	io.ReadCloser
	cancel context.CancelCauseFunc
}

func (b body) Close() error {
	defer b.cancel(nil)
	return b.ReadCloser.Close()
}

// CloseIdleConnections closes the connections that no request uses.
func (t *proxyFirst) CloseIdleConnections() {
	t.direct.CloseIdleConnections()
	t.viaProxy.CloseIdleConnections()
}
