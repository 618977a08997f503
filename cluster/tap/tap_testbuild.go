//go:build plantedkeys

package tap

import (
	"crypto/tls"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
)

// The files are in the directory $TUMBLER_TAPS. PID-keys has the TLS keys of all connections, in
// the format of NSS key logs. PID-NAME-N.in and PID-NAME-N.out have the encrypted bytes that
// connection N received and sent.

// conns counts the connections of this process.
var conns atomic.Uint64

func create(name string) *os.File {
	dir := os.Getenv("TUMBLER_TAPS")
	if dir == "" {
		panic("this build is only for the leak test: set TUMBLER_TAPS to the directory for copies of the connections")
	}
	path := filepath.Join(dir, fmt.Sprintf("%d-%s", os.Getpid(), name))
	file, err := os.OpenFile(path, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		panic(err) // the leak test needs complete copies
	}
	return file
}

func write(file *os.File, b []byte) {
	if _, err := file.Write(b); err != nil {
		panic(err)
	}
}

// keyLog returns the file for the keys of all connections.
var keyLog = sync.OnceValue(func() *os.File { return create("keys") })

// Keys makes connections with this configuration write their keys to a file.
func Keys(c *tls.Config) *tls.Config {
	c.KeyLogWriter = keyLog()
	return c
}

// Listener returns a listener that copies every connection to files whose names contain the given
// name.
func Listener(name string, l net.Listener) net.Listener { return &listener{l, name} }

type listener struct {
	net.Listener
	name string
}

func (l *listener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return Conn(l.name, c), nil
}

// Conn returns a connection that copies everything that it sends and receives to two files.
func Conn(name string, c net.Conn) net.Conn {
	name = fmt.Sprintf("%s-%d", name, conns.Add(1))
	return &conn{Conn: c, in: create(name + ".in"), out: create(name + ".out")}
}

type conn struct {
	net.Conn
	in, out *os.File // never closed, because a read can still be running when the connection is closed
}

func (c *conn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if n > 0 {
		write(c.in, b[:n])
	}
	return n, err
}

func (c *conn) Write(b []byte) (int, error) {
	write(c.out, b)
	return c.Conn.Write(b)
}
