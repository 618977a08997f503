package nearest

import (
	"net"
	"net/http"
	"net/url"
	"sync/atomic"
	"syscall"
	"time"
)

const measureTimeout = 500 * time.Millisecond

// Measure returns the round trip to host:port, or an error if that is unreachable.
type Measure func(address string) (time.Duration, error)

// Connect is a Measure that opens a TCP connection, and closes it before it has sent anything. A
// node neither logs that nor does any cryptography for it.
func Connect(address string) (time.Duration, error) {
	var resolved atomic.Int64 // how long it took to look up the name
	start := time.Now()
	dialer := net.Dialer{Timeout: measureTimeout, Control: func(string, string, syscall.RawConn) error {
		resolved.Store(int64(time.Since(start)))
		return nil
	}}
	conn, err := dialer.Dial("tcp", address)
	if err != nil {
		return 0, err
	}
	defer func() { _ = conn.Close() }()
	if roundTrip, ok := kernelRoundTrip(conn.(*net.TCPConn)); ok {
		return roundTrip, nil
	}
	return time.Since(start) - time.Duration(resolved.Load()), nil
}

// ConnectUnlessProxied is Connect for a client that obeys HTTPS_PROXY. It does not go around the
// proxy: all nodes behind that count as reachable, and as equally near.
func ConnectUnlessProxied(address string) (time.Duration, error) {
	if proxy, _ := http.ProxyFromEnvironment(&http.Request{URL: &url.URL{Scheme: "https", Host: address}}); proxy != nil {
		return 0, nil
	}
	return Connect(address)
}
