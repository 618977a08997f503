package cluster

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/asn1"
	"encoding/pem"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"tumbler/tests/fixtures/authority"
)

// dialAndRead connects to a node, and reads from the connection. It returns an error if the node
// closes the connection.
func dialAndRead(ctx context.Context, address string, config *tls.Config) error {
	conn, err := (&tls.Dialer{Config: config}).DialContext(ctx, "tcp", address)
	if err != nil {
		return err
	}
	defer conn.Close()
	if err := conn.SetDeadline(time.Now().Add(5 * time.Second)); err != nil {
		return err
	}
	_, err = conn.Read(make([]byte, 1))
	return err
}

func testClientConfig(files TLSFiles, protocols ...string) *tls.Config {
	return &tls.Config{
		InsecureSkipVerify: true, NextProtos: protocols,
		Certificates: []tls.Certificate{must(tls.LoadX509KeyPair(files.Certificate, files.Key))},
	}
}

func TestPortAcceptsOnlyNodes(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	n := f.open(f.config(1))
	stranger := authority.New(t)
	good := issueCertificate(f.ca, "tumbler://node/2")
	for name, config := range map[string]*tls.Config{
		"no certificate":                 {InsecureSkipVerify: true, NextProtos: []string{raftProtocol}},
		"the certificate of a client":    testClientConfig(issueCertificate(f.ca, "tumbler://operator/alice"), callProtocol),
		"another CA":                     testClientConfig(issueCertificate(stranger, "tumbler://node/2"), raftProtocol),
		"an invalid node number":         testClientConfig(issueCertificate(f.ca, "tumbler://node/02"), raftProtocol),
		"a certificate for servers only": testClientConfig(issueCertificate(f.ca, "tumbler://node/2", x509.ExtKeyUsageServerAuth), raftProtocol),
		"another protocol":               testClientConfig(good, "http/1.1"),
		"no protocol":                    testClientConfig(good),
	} {
		for _, protocol := range []string{raftProtocol, callProtocol} {
			if len(config.NextProtos) > 0 && config.NextProtos[0] != "http/1.1" {
				config.NextProtos[0] = protocol
			}
			err := dialAndRead(f.ctx(), n.Address(), config)
			if err == nil || errors.Is(err, os.ErrDeadlineExceeded) {
				t.Errorf("%s with protocol %s was accepted: %v", name, protocol, err)
			}
		}
	}
	old := testClientConfig(good, callProtocol)
	old.MaxVersion = tls.VersionTLS12
	if err := dialAndRead(f.ctx(), n.Address(), old); err == nil {
		t.Error("TLS 1.2 was accepted")
	}
	two := f.open(f.config(2))
	if _, _, err := two.hello(f.ctx(), n.Address()); err != nil {
		t.Errorf("a valid node was rejected: %v", err)
	}
	plain, err := http.Get("http://" + n.Address() + "/rpc/hello")
	if err == nil {
		plain.Body.Close()
		if plain.StatusCode == http.StatusOK {
			t.Error("plain HTTP was accepted")
		}
	}
}

func TestDialVerifiesPeer(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	one, two := f.open(f.config(1)), f.open(f.config(2))
	creds := one.calls.creds
	for id, want := range map[raft.ServerID]bool{"": true, two.id: true, memberID(3, unknownLogName): false, one.id: false} {
		conn, err := dialTLS(f.ctx(), tcp{}, creds, two.Address(), callProtocol, id)
		if (err == nil) != want {
			t.Errorf("connecting to node 2, and expecting the id %q: %v", id, err)
		}
		if err == nil {
			conn.Close()
			continue
		}
		f.isError(err, ErrWrongPeer)
		f.isError(err, ErrUnreachable)
	}
	// A server with a certificate of another CA, and one with the certificate of a client.
	for _, files := range []TLSFiles{issueCertificate(authority.New(t), "tumbler://node/2"), issueCertificate(f.ca, "tumbler://operator/bob")} {
		l := must(tls.Listen("tcp", "127.0.0.1:0", &tls.Config{
			Certificates: []tls.Certificate{must(tls.LoadX509KeyPair(files.Certificate, files.Key))}, NextProtos: []string{callProtocol},
		}))
		go func() {
			if conn, err := l.Accept(); err == nil {
				_ = conn.(*tls.Conn).Handshake()
				conn.Close()
			}
		}()
		if _, err := dialTLS(f.ctx(), tcp{}, creds, l.Addr().String(), callProtocol, two.id); !errors.Is(err, ErrWrongPeer) {
			t.Errorf("a server with the certificate of another CA or of a client: got %v, want ErrWrongPeer", err)
		}
		l.Close()
	}
}

func TestRenewedCertificatesNeedNoRestart(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(2)
	before := nodes[0].calls.creds.Config().Certificates[0].Leaf.SerialNumber
	files := nodes[0].config.TLS

	// As long as only one of the two files is replaced, the node uses the previous pair.
	other := issueCertificate(f.ca, "tumbler://node/1")
	replaceFile(t, files.Certificate, other.Certificate)
	if got := nodes[0].calls.creds.Config().Certificates[0].Leaf.SerialNumber; got.Cmp(before) != 0 {
		t.Error("the node uses a certificate without its key")
	}
	f.noError(nodes[1].ReadIndex(f.ctx()))
	replaceFile(t, files.Key, other.Key)
	seen := serverCertificateSerial(t, nodes[0].Address(), issueCertificate(f.ca, "tumbler://node/2"))
	if want := must(tls.LoadX509KeyPair(other.Certificate, other.Key)).Leaf.SerialNumber; seen.String() != want.String() {
		t.Errorf("the listener uses certificate %v instead of %v", seen, want)
	}
	// The certificate of another node is rejected.
	wrong := issueCertificate(f.ca, "tumbler://node/7")
	replaceFile(t, files.Certificate, wrong.Certificate)
	replaceFile(t, files.Key, wrong.Key)
	if again := serverCertificateSerial(t, nodes[0].Address(), issueCertificate(f.ca, "tumbler://node/2")); again.String() != seen.String() {
		t.Error("the node uses the certificate of another node")
	}
}

func replaceFile(t *testing.T, path, by string) {
	t.Helper()
	temporary := path + ".new"
	check(os.WriteFile(temporary, must(os.ReadFile(by)), 0o600))
	later := time.Now().Add(time.Minute) // because the size and the time of the old file may be the same
	check(os.Chtimes(temporary, later, later))
	check(os.Rename(temporary, path))
}

func serverCertificateSerial(t *testing.T, address string, files TLSFiles) interface{ String() string } {
	t.Helper()
	conn := must(tls.Dial("tcp", address, testClientConfig(files, callProtocol)))
	defer conn.Close()
	return conn.ConnectionState().PeerCertificates[0].SerialNumber
}

// TestNonMembersAreCountedByCertificate: a replaced machine has the same number as the new one, and
// must not use up its limits. A certificate stays valid if bytes are appended, so it must not be
// identified by the hash of all its bytes.
func TestNonMembersAreCountedByCertificate(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	signers := testSigners(1, 66)
	credentialsOf := func(number uint32, files TLSFiles) credentials {
		return must(newCredentials(files, number, signers[number], hclog.NewNullLogger()))
	}
	p := &port{creds: credentialsOf(1, issueCertificate(f.ca, "tumbler://node/1")), isMember: func(raft.ServerID) bool { return false }}
	listener := must(tls.Listen("tcp", "127.0.0.1:0", p.creds.ServerConfig()))
	defer listener.Close()
	owner := func(files TLSFiles) string {
		stranger := credentialsOf(66, files)
		go func() {
			if conn, err := dialTLS(f.ctx(), tcp{}, stranger, listener.Addr().String(), callProtocol, ""); err == nil {
				conn.Close()
			}
		}()
		conn := must(listener.Accept()).(*tls.Conn)
		defer conn.Close()
		check(conn.HandshakeContext(f.ctx()))
		_, owner, err := p.authenticate(conn)
		f.noError(err)
		return owner
	}
	former := issueCertificate(f.ca, "tumbler://node/66")
	longer := former
	longer.Certificate = filepath.Join(t.TempDir(), "longer.pem")
	block, _ := pem.Decode(must(os.ReadFile(former.Certificate)))
	var certificate asn1.RawValue
	_ = must(asn1.Unmarshal(block.Bytes, &certificate))
	block.Bytes = must(asn1.Marshal(asn1.RawValue{Tag: certificate.Tag, IsCompound: true, Bytes: append(certificate.Bytes, asn1.NullBytes...)}))
	check(os.WriteFile(longer.Certificate, pem.EncodeToMemory(block), 0o600))
	if one, other := owner(former), owner(longer); one != other {
		t.Errorf("one certificate has the owners %s and %s", one, other)
	}
	if owner(former) == owner(issueCertificate(f.ca, "tumbler://node/66")) {
		t.Error("the replaced machine and the new one have the same owner")
	}
}

func FuzzNodeURI(f *testing.F) {
	f.Add("tumbler://node/7")
	f.Add("tumbler://node/007")
	f.Fuzz(func(t *testing.T, text string) {
		n, err := parseNodeURI(text)
		if err == nil && fmt.Sprint(nodeURI, n) != text {
			t.Errorf("%q is decoded as node %d", text, n)
		}
	})
}
