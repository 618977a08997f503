package logproof

import (
	"crypto/ed25519"
	"crypto/tls"
	"errors"
	"net"
	"testing"
	"time"

	"tumbler/tests/fixtures/authority"
)

// connect returns both ends of a TLS connection.
func connect(t *testing.T, config *tls.Config) (client, server *tls.Conn) {
	t.Helper()
	listener, err := tls.Listen("tcp", "127.0.0.1:0", config)
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	accepted := make(chan net.Conn, 1)
	go func() {
		conn, err := listener.Accept()
		if err == nil {
			err = conn.(*tls.Conn).Handshake()
		}
		if err != nil {
			t.Error(err)
		}
		accepted <- conn
	}()
	client, err = tls.Dial("tcp", listener.Addr().String(), &tls.Config{InsecureSkipVerify: true})
	if err != nil {
		t.Fatal(err)
	}
	server = (<-accepted).(*tls.Conn)
	for _, conn := range []*tls.Conn{client, server} {
		t.Cleanup(func() { conn.Close() })
		if err := conn.SetDeadline(time.Now().Add(20 * time.Second)); err != nil {
			t.Fatal(err)
		}
	}
	return client, server
}

// TestExchangeRejectsReplayedProofs: a proof is not valid on another connection, and not at the
// other end of the same one.
func TestExchangeRejectsReplayedProofs(t *testing.T) {
	files := authority.New(t).Issue("tumbler://node/1")
	pair, err := tls.LoadX509KeyPair(files.Cert, files.Key)
	if err != nil {
		t.Fatal(err)
	}
	config := &tls.Config{Certificates: []tls.Certificate{pair}}
	_, mine, _ := ed25519.GenerateKey(nil) // never fails
	_, yours, _ := ed25519.GenerateKey(nil)

	client, server := connect(t, config)
	proven := make(chan ed25519.PublicKey, 1)
	go func() {
		key, err := Exchange(server, Server, yours)
		if err != nil {
			t.Error(err)
		}
		proven <- key
	}()
	if key, err := Exchange(client, Client, mine); err != nil || !key.Equal(yours.Public()) {
		t.Errorf("the client got the key %x, want that of the server: %v", key, err)
	}
	if key := <-proven; !key.Equal(mine.Public()) {
		t.Errorf("the server got the key %x, want that of the client", key)
	}

	proof := func(conn *tls.Conn, end End) []byte {
		text, err := signingInput(conn, end)
		if err != nil {
			t.Fatal(err)
		}
		return append(mine.Public().(ed25519.PublicKey), ed25519.Sign(mine, text)...)
	}
	for name, forge := range map[string]func(client *tls.Conn) []byte{
		"the proof of another connection": func(*tls.Conn) []byte { return proof(client, Client) },
		"the proof of the other end":      func(client *tls.Conn) []byte { return proof(client, Server) },
		"a public key alone":              func(*tls.Conn) []byte { return append(mine.Public().(ed25519.PublicKey), make([]byte, 64)...) },
	} {
		client, server := connect(t, config)
		if _, err := client.Write(forge(client)); err != nil {
			t.Fatal(err)
		}
		if key, err := Exchange(server, Server, yours); !errors.Is(err, ErrProof) || key != nil {
			t.Errorf("%s: got the key %x and the error %v, want ErrProof", name, key, err)
		}
	}
}
