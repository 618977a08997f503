package leak

import (
	"bytes"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"net/http/httptest"
	"slices"
	"testing"
)

// recordedConn is a connection that records what it receives and sends.
type recordedConn struct {
	net.Conn
	received, sent bytes.Buffer
}

func (c *recordedConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	c.received.Write(b[:n])
	return n, err
}

func (c *recordedConn) Write(b []byte) (int, error) {
	c.sent.Write(b)
	return c.Conn.Write(b)
}

// recordConversation sends a request and an answer through a TLS connection. It returns the
// recording of the server's end, and the key log.
func recordConversation(t *testing.T, request, answered []byte) (*recordedConn, keyLog) {
	t.Helper()
	certified := httptest.NewTLSServer(nil) // the test needs only the certificate of this server
	defer certified.Close()
	near, far := net.Pipe()
	server := &recordedConn{Conn: far}
	var log bytes.Buffer
	ended := make(chan error, 1)
	go func() {
		c := tls.Server(server, &tls.Config{Certificates: certified.TLS.Certificates, MinVersion: tls.VersionTLS13, KeyLogWriter: &log})
		got := make([]byte, len(request))
		_, err := io.ReadFull(c, got)
		if err == nil {
			_, err = c.Write(answered)
		}
		ended <- errors.Join(err, c.Close())
	}()
	c := tls.Client(near, &tls.Config{InsecureSkipVerify: true, MinVersion: tls.VersionTLS13})
	if _, err := c.Write(request); err != nil {
		t.Fatal(err)
	}
	if _, err := io.ReadAll(c); err != nil {
		t.Fatal(err)
	}
	if err := <-ended; err != nil {
		t.Fatal(err)
	}
	keys := keyLog{}
	if err := keys.parse(&log); err != nil {
		t.Fatal(err)
	}
	return server, keys
}

// TestARecordedConnectionIsDecryptedCompletely checks that decrypt returns all data of a connection
// with many records. If the recording ends inside a record, only that record may be missing.
func TestARecordedConnectionIsDecryptedCompletely(t *testing.T) {
	request, answered := bytes.Repeat([]byte("a question. "), 9000), bytes.Repeat([]byte("an answer. "), 9000)
	c, keys := recordConversation(t, request, answered)
	o, err := keys.decrypt(c.received.Bytes(), c.sent.Bytes())
	if err != nil {
		t.Fatal(err)
	}
	if !bytes.Equal(o.fromClient, request) || !bytes.Equal(o.fromServer, answered) || len(o.handshake) == 0 {
		t.Errorf("sent %d and %d bytes, but decrypted %d and %d, and %d of the handshake", len(request), len(answered), len(o.fromClient), len(o.fromServer), len(o.handshake))
	}
	if o, err = keys.decrypt(c.received.Bytes()[:c.received.Len()-40], c.sent.Bytes()); err != nil || !bytes.HasPrefix(request, o.fromClient) {
		t.Errorf("decrypting a recording that ends inside a record: %v", err)
	}
}

// TestAConnectionThatCannotBeDecryptedIsAnError checks that decrypt returns an error if it cannot
// decrypt a record. Otherwise the search could miss secrets.
func TestAConnectionThatCannotBeDecryptedIsAnError(t *testing.T) {
	c, keys := recordConversation(t, []byte("a question"), []byte("an answer"))
	changed := bytes.Clone(c.received.Bytes())
	changed[len(changed)-30] ^= 1
	for name, test := range map[string]struct {
		keys     keyLog
		in, sent []byte
	}{
		"a changed byte":   {keys, changed, c.sent.Bytes()},
		"no keys":          {keyLog{}, c.received.Bytes(), c.sent.Bytes()},
		"a missing record": {keys, c.received.Bytes(), bytes.Join(slices.Delete(records(c.sent.Bytes()), 3, 4), nil)},
	} {
		if _, err := test.keys.decrypt(test.in, test.sent); err == nil || errors.Is(err, errNoTLS) {
			t.Errorf("%s: decrypt returns %v", name, err)
		}
	}
	if _, err := keys.decrypt([]byte("GET / HTTP/1.1\r\n\r\n"), nil); !errors.Is(err, errNoTLS) {
		t.Errorf("plain HTTP: decrypt returns %v, not errNoTLS", err)
	}
}
