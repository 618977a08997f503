package overload

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"tumbler/certificate"
	"tumbler/tests/fixtures/authority"
)

// listenWithClientCerts starts a listener that verifies client certificates at the time that now
// returns. The function dial connects with a certificate, and returns the listener's end of the
// connection.
func listenWithClientCerts(t *testing.T, ca *authority.CA, now func() time.Time) (dial func(tls.Certificate) (accepted *Conn, err error)) {
	t.Helper()
	node := ca.Issue("tumbler://node/1")
	pair, err := tls.LoadX509KeyPair(node.Cert, node.Key)
	if err != nil {
		t.Fatal(err)
	}
	inner, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	failed, accepted := make(chan error, 1), make(chan *Conn, 1)
	l := NewListener(inner, ListenerConfig{
		Connections: NewConnections("test", func() Limits { return Limits{9, 9, 9, 9, 9} }), Timeout: time.Minute,
		TLS:     &tls.Config{Certificates: []tls.Certificate{pair}, ClientCAs: ca.Pool(), ClientAuth: tls.VerifyClientCertIfGiven, Time: now},
		OnError: func(_ net.Addr, err error) { failed <- err },
	})
	t.Cleanup(func() { l.Close() })
	go func() {
		for {
			conn, err := l.Accept()
			if err != nil {
				return
			}
			accepted <- conn.(*tls.Conn).NetConn().(*Conn)
		}
	}()
	return func(certificate tls.Certificate) (*Conn, error) {
		conn, err := tls.Dial("tcp", inner.Addr().String(), &tls.Config{
			InsecureSkipVerify:   true,
			GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &certificate, nil },
		})
		if err == nil { // the server verifies the certificate later
			defer conn.Close()
		}
		select {
		case conn := <-accepted:
			return conn, nil
		case err := <-failed:
			return nil, err
		}
	}
}

func TestClientCertificatesAreVerified(t *testing.T) {
	ca := authority.New(t)
	connect := listenWithClientCerts(t, ca, nil)
	dial := func(certificate tls.Certificate) (*x509.Certificate, error) {
		conn, err := connect(certificate)
		if err != nil {
			return nil, err
		}
		return conn.certificate, nil
	}
	load := func(ca *authority.CA, usage ...x509.ExtKeyUsage) tls.Certificate {
		return operatorCertificate(t, ca, usage...)
	}
	if got, err := dial(load(ca)); err != nil || got == nil || got.URIs[0].String() != "tumbler://operator/alice" {
		t.Errorf("a valid certificate: the listener has %v (%v)", got, err)
	}
	if got, err := dial(tls.Certificate{}); err != nil || got != nil {
		t.Errorf("no certificate: the listener has %v (%v)", got, err)
	}
	if got, err := dial(load(authority.New(t))); !errors.As(err, new(x509.UnknownAuthorityError)) {
		t.Errorf("a certificate of another CA: the listener has %v, and returns error %v", got, err)
	}
	if got, err := dial(load(ca, x509.ExtKeyUsageServerAuth)); !errors.As(err, new(x509.CertificateInvalidError)) {
		t.Errorf("a certificate for servers: the listener has %v, and returns error %v", got, err)
	}
}

// operatorCertificate returns a certificate of the operator alice.
func operatorCertificate(t *testing.T, ca *authority.CA, usage ...x509.ExtKeyUsage) tls.Certificate {
	t.Helper()
	files := ca.Issue("tumbler://operator/alice", usage...)
	pair, err := tls.LoadX509KeyPair(files.Cert, files.Key)
	if err != nil {
		t.Fatal(err)
	}
	return pair
}

func TestClientCertificateExpiresOnOpenConnection(t *testing.T) {
	ca := authority.New(t)
	var passed atomic.Int64 // how far the listener's clock is ahead, in nanoseconds
	dial := listenWithClientCerts(t, ca, func() time.Time { return time.Now().Add(time.Duration(passed.Load())) })
	conn, err := dial(operatorCertificate(t, ca))
	if err != nil {
		t.Fatal(err)
	}
	request := ConnContext(t.Context(), conn)
	if certificate, expired := ClientCertificate(request); certificate == nil || expired {
		t.Errorf("after the handshake: certificate %v, expired: %t", certificate, expired)
	}
	passed.Store(int64(2 * time.Hour))
	if _, expired := ClientCertificate(request); !expired {
		t.Error("the certificate ended an hour ago, but is not reported as expired")
	}
}

func TestCostlyCertificatesAreNotVerified(t *testing.T) {
	dial := listenWithClientCerts(t, authority.New(t), nil)
	for name, c := range map[string]struct{ authorities, bits, exponent int }{
		"many certificates": {4, 2048, 65537},
		"a large key":       {1, 8192, 65537},
		"a large exponent":  {1, 2048, 1<<31 - 1},
	} {
		chain, err := authority.CostlyChain(c.authorities, c.bits, c.exponent)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := dial(chain); !errors.Is(err, ErrCostlyChain) {
			t.Errorf("%s: got error %v, want ErrCostlyChain", name, err)
		}
	}
}

func TestConnectionsOfARemovedCAAreClosed(t *testing.T) {
	ca, next := authority.New(t), authority.New(t)
	conn, err := listenWithClientCerts(t, ca, nil)(operatorCertificate(t, ca))
	if err != nil {
		t.Fatal(err)
	}
	closeUnder := func(roots *x509.CertPool) int {
		conn.all.CloseRejected(func(a *certificate.Accepted) error { return a.Recheck(roots, nil, time.Now()) })
		return conn.all.Count()
	}
	both := next.Pool()
	both.AddCert(ca.Certificate)
	if closeUnder(ca.Pool()) != 1 || closeUnder(both) != 1 {
		t.Error("the connection was closed while its CA is trusted")
	}
	request := ConnContext(t.Context(), conn)
	if KeepOpen(request, time.Hour); closeUnder(next.Pool()) != 1 {
		t.Error("KeepOpen has not spared the connection")
	}
	if KeepOpen(request, 0); closeUnder(next.Pool()) != 0 {
		t.Error("the connection outlasts its CA")
	}
}
