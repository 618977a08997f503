package pki

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

func TestANodeAndAClientShakeHandsOverTLS13(t *testing.T) {
	dir := t.TempDir()
	if _, err := Create(dir); err != nil {
		t.Fatal(err)
	}
	ca, err := Open(dir)
	if err != nil {
		t.Fatal(err)
	}
	node, err := ca.IssueNode(dir, 3, "node-3.example.com", "192.0.2.3")
	if err != nil {
		t.Fatal(err)
	}
	client, err := ca.IssueClient(dir, "operator", "alice", time.Hour)
	if err != nil {
		t.Fatal(err)
	}
	if pair, err := tls.LoadX509KeyPair(client.Cert, client.Key); err != nil || time.Until(pair.Leaf.NotAfter) > time.Hour {
		t.Errorf("the client's certificate ends at %v, and not in an hour: %v", pair.Leaf.NotAfter, err)
	}
	for _, name := range []string{"localhost", "127.0.0.1", "::1", "node-3.example.com", "192.0.2.3"} {
		server, peer, err := handshake(t, node, client, name)
		if err != nil {
			t.Errorf("handshake with %s: %v", name, err)
			continue
		}
		if server != "tumbler://node/3" || peer != "tumbler://operator/alice" {
			t.Errorf("handshake with %s: the certificates are for %s and %s", name, server, peer)
		}
	}
	if _, _, err := handshake(t, node, client, "other.example.com"); err == nil {
		t.Error("a name that the certificate does not have was accepted")
	}
	if _, _, err := handshake(t, client, node, "localhost"); err == nil {
		t.Error("a client's certificate was accepted for a server")
	}
	stranger := t.TempDir()
	other, err := Create(stranger)
	if err != nil {
		t.Fatal(err)
	}
	mallory, err := other.IssueClient(stranger, "operator", "alice", time.Hour)
	if err != nil {
		t.Fatal(err)
	}
	mallory.CA = client.CA
	if _, _, err := handshake(t, node, mallory, "localhost"); err == nil {
		t.Error("a certificate of another CA was accepted")
	}
}

func TestPrivateKeysAreTheOwnersAlone(t *testing.T) {
	dir := t.TempDir()
	ca, err := Create(dir)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := ca.IssueNode(dir, 1); err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{CAKeyFile, "node-1.key"} {
		info, err := os.Stat(filepath.Join(dir, name))
		if err != nil || info.Mode().Perm() != 0o600 {
			t.Errorf("%s has mode %v: %v", name, info.Mode(), err)
		}
	}
}

func TestNothingIsOverwritten(t *testing.T) {
	dir := t.TempDir()
	ca, err := Create(dir)
	if err != nil {
		t.Fatal(err)
	}
	before, err := os.ReadFile(filepath.Join(dir, CAKeyFile))
	if err != nil {
		t.Fatal(err)
	}
	if _, err := Create(dir); err == nil || !strings.Contains(err.Error(), "exists already") {
		t.Errorf("second CA: %v", err)
	}
	if _, err := ca.IssueNode(dir, 1, "node-1.example.com"); err != nil {
		t.Fatal(err)
	}
	if again, err := ca.IssueNode(dir, 1, "node-1.example.com"); err != nil || !again.Unchanged {
		t.Errorf("the same certificate again: %+v, %v", again, err)
	}
	if _, err := ca.IssueNode(dir, 1, "node-2.example.com"); err == nil || !strings.Contains(err.Error(), "exists already") {
		t.Errorf("another certificate in its place: %v", err)
	}
	noon := time.Now().UTC().Truncate(24 * time.Hour).Add(12 * time.Hour)
	ca.now = func() time.Time { return noon }
	if _, err := ca.IssueClient(dir, "operator", "alice", 30*24*time.Hour); err != nil {
		t.Fatal(err)
	}
	if again, err := ca.IssueClient(dir, "operator", "alice", 30*24*time.Hour); err != nil || !again.Unchanged {
		t.Errorf("the same client's certificate again: %+v, %v", again, err)
	}
	if _, err := ca.IssueClient(dir, "operator", "alice", 7*24*time.Hour); err == nil || !strings.Contains(err.Error(), "client-alice.pem") ||
		!strings.Contains(err.Error(), noon.AddDate(0, 0, 30).Format(time.DateOnly)) || !strings.Contains(err.Error(), noon.AddDate(0, 0, 7).Format(time.DateOnly)) {
		t.Errorf("a certificate that ends later than asked: %v", err)
	}
	after, err := os.ReadFile(filepath.Join(dir, CAKeyFile))
	if err != nil || string(after) != string(before) {
		t.Errorf("the CA's key changed: %v", err)
	}
}

func TestMistakesSayWhatToDo(t *testing.T) {
	dir := t.TempDir()
	ca, err := Create(dir)
	if err != nil {
		t.Fatal(err)
	}
	swapped := t.TempDir()
	if _, err := Create(swapped); err != nil {
		t.Fatal(err)
	}
	data, err := os.ReadFile(filepath.Join(dir, CAKeyFile))
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(filepath.Join(swapped, CAKeyFile), data, 0o600); err != nil {
		t.Fatal(err)
	}
	ended := *ca
	ended.now = func() time.Time { return time.Now().Add(CAValidity) }
	for wantText, call := range map[string]func() error{
		"tumbler pki init":                 func() error { _, err := Open(t.TempDir()); return err },
		"is not the private key of ca.pem": func() error { _, err := Open(swapped); return err },
		"is not a valid name":              func() error { _, err := ca.IssueClient(dir, "operator", "../alice", time.Hour); return err },
		"at least 1":                       func() error { _, err := ca.IssueNode(dir, 0); return err },
		"do not give a port":               func() error { _, err := ca.IssueNode(dir, 1, "localhost:80"); return err },
		"`tumbler pki renew ca`":           func() error { _, err := ended.IssueNode(dir, 1); return err },
	} {
		if err := call(); err == nil || !strings.Contains(err.Error(), wantText) {
			t.Errorf("%v does not say %q", err, wantText)
		}
	}
}

// handshake returns the SAN URIs of the certificate that each side got.
func handshake(t *testing.T, node, client Issued, name string) (server, peer string, err error) {
	t.Helper()
	roots := x509.NewCertPool()
	caPEM, err := os.ReadFile(client.CA)
	if err != nil || !roots.AppendCertsFromPEM(caPEM) {
		t.Fatal(err)
	}
	pair := func(i Issued) []tls.Certificate {
		p, err := tls.LoadX509KeyPair(i.Cert, i.Key)
		if err != nil {
			t.Fatal(err)
		}
		return []tls.Certificate{p}
	}
	a, b := net.Pipe()
	s := tls.Server(a, &tls.Config{MinVersion: tls.VersionTLS13, Certificates: pair(node), ClientCAs: roots, ClientAuth: tls.RequireAndVerifyClientCert})
	c := tls.Client(b, &tls.Config{MinVersion: tls.VersionTLS13, Certificates: pair(client), RootCAs: roots, ServerName: name})
	done := make(chan error, 1)
	go func() {
		err := s.Handshake()
		_, write := s.Write([]byte("x"))
		done <- errors.Join(err, write, a.Close())
	}()
	_, read := io.ReadFull(c, make([]byte, 1)) // in TLS 1.3 the client sees at the first read that the server rejected it
	_ = b.Close()
	if err := errors.Join(<-done, read); err != nil {
		return "", "", err
	}
	return c.ConnectionState().PeerCertificates[0].URIs[0].String(), s.ConnectionState().PeerCertificates[0].URIs[0].String(), nil
}
