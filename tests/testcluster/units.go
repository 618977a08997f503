package testcluster

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"net"
	"net/http"
	"testing"
	"time"

	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/order"
	"tumbler/overload"
	"tumbler/tests/fixtures/authority"
)

// Units calls the crypto units of a cluster. It implements admin.Units.
type Units struct{ *Cluster }

func (u Units) node(number uint32) (*Node, error) {
	n := u.Nodes[number-1]
	return n, n.Unreachable.Get()
}

// Report returns a new report of a unit.
func (u Units) Report(_ context.Context, number uint32) ([]byte, error) {
	n, err := u.node(number)
	if err != nil {
		return nil, err
	}
	report, err := n.Unit.Report()
	return cryptounittest.Encode(&report), err
}

// SetAdministrators gives a unit in imprint mode its administrators.
func (u Units) SetAdministrators(_ context.Context, number uint32, list []byte, signatures [][]byte) error {
	n, err := u.node(number)
	if err != nil {
		return err
	}
	administrators, err := order.DecodeAdministrators(list)
	if err != nil {
		return err
	}
	var signed []order.Signature
	for _, der := range signatures {
		signature, err := order.DecodeSignature(der)
		if err != nil {
			return err
		}
		signed = append(signed, *signature)
	}
	return n.Unit.SetAdministrators(*administrators, signed)
}

// Zeroize erases a unit, and returns its first report with the new identity.
func (u Units) Zeroize(ctx context.Context, number uint32, der []byte, _ string) ([]byte, error) {
	n, err := u.node(number)
	if err != nil {
		return nil, err
	}
	var approval *order.SignedApproval
	if len(der) > 0 {
		if approval, err = order.DecodeSignedApproval(der); err != nil {
			return nil, err
		}
	}
	if err := n.Unit.Zeroize(approval); err != nil {
		return nil, err
	}
	return u.Report(ctx, number)
}

// LoadPart gives a unit a key part.
func (u Units) LoadPart(ctx context.Context, number uint32, der []byte) (reply []byte, loaded bool, err error) {
	n, err := u.node(number)
	if err != nil {
		return nil, false, err
	}
	envelope, err := order.DecodeEnvelope(der)
	if err != nil {
		return nil, false, err
	}
	signed, loaded, err := n.Submitter.LoadPart(ctx, *envelope)
	if err != nil || signed == nil {
		return nil, loaded, err
	}
	return cryptounittest.Encode(signed), loaded, nil
}

// Refresh lets units submit new reports.
func (u Units) Refresh(ctx context.Context, units []uint32) (lowDisk []uint32, err error) {
	for _, number := range units {
		n, failed := u.node(number)
		if failed == nil {
			failed = n.Submitter.Register(ctx)
		}
		if failed != nil {
			err = failed
		}
	}
	return nil, err
}

// Serve serves a handler as a node serves its API, until stop is called or the test ends.
func Serve(t testing.TB, ca *authority.CA, handler http.Handler) (address string, stop func()) {
	t.Helper()
	files := ca.Issue("tumbler://node/1", x509.ExtKeyUsageServerAuth)
	pair, err := tls.LoadX509KeyPair(files.Cert, files.Key)
	if err != nil {
		t.Fatal(err)
	}
	inner, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server := &http.Server{Handler: handler, ConnContext: overload.ConnContext}
	go func() {
		_ = server.Serve(overload.NewListener(inner, overload.ListenerConfig{ // it ends when the server is closed
			Connections: overload.NewConnections("test", func() overload.Limits {
				return overload.Limits{Accepted: 99, Handshaking: 99, Anonymous: 99, Authenticated: 99, PerCaller: 99}
			}),
			TLS:     &tls.Config{MinVersion: tls.VersionTLS13, Certificates: []tls.Certificate{pair}, ClientCAs: ca.Pool(), ClientAuth: tls.VerifyClientCertIfGiven},
			Timeout: time.Minute,
		}))
	}()
	stop = func() { _ = server.Close() }
	t.Cleanup(stop)
	return inner.Addr().String(), stop
}
