package testcluster

import (
	"crypto/tls"
	"crypto/x509"
	"net"
	"net/http"
	"testing"
	"time"

	"tumbler/overload"
	"tumbler/tests/fixtures/authority"
)

// NodeTLS returns the TLS settings of a server with a new certificate for node 1. For gRPC, give
// the protocol "h2".
func NodeTLS(t testing.TB, ca *authority.CA, protocols ...string) *tls.Config {
	t.Helper()
	files := ca.Issue("tumbler://node/1", x509.ExtKeyUsageServerAuth)
	pair, err := tls.LoadX509KeyPair(files.Cert, files.Key)
	if err != nil {
		t.Fatal(err)
	}
	return &tls.Config{MinVersion: tls.VersionTLS13, Certificates: []tls.Certificate{pair}, NextProtos: protocols}
}

// Listen opens a loopback port as a node opens its ports. The server that gets it must close it.
func Listen(t testing.TB, config *tls.Config) *overload.Listener {
	t.Helper()
	port, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	connections := overload.NewConnections("test", func() overload.Limits {
		return overload.Limits{Accepted: 99, Handshaking: 99, Anonymous: 99, Authenticated: 99, PerCaller: 99}
	})
	return overload.NewListener(port, overload.ListenerConfig{Connections: connections, TLS: config, Timeout: time.Minute})
}

// Serve serves a handler as a node serves its API, until stop is called or the test ends.
func Serve(t testing.TB, ca *authority.CA, handler http.Handler) (address string, stop func()) {
	t.Helper()
	config := NodeTLS(t, ca)
	config.ClientCAs, config.ClientAuth = ca.Pool(), tls.VerifyClientCertIfGiven
	port, server := Listen(t, config), &http.Server{Handler: handler, ConnContext: overload.ConnContext}
	go func() { _ = server.Serve(port) }() // it ends when the server is closed
	stop = func() { _ = server.Close() }
	t.Cleanup(stop)
	return port.Addr().String(), stop
}
