package overload

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"os"
	"runtime"
	"syscall"
	"testing"
	"time"

	"tumbler/tests/fixtures/authority"
)

// testPort is a listener with TLS. It accepts all connections, and does not close them.
type testPort struct {
	*Listener
	t        *testing.T
	accepted chan net.Conn
	client   *tls.Config
}

func openTestPort(t *testing.T, limits Limits) *testPort {
	t.Helper()
	p := &testPort{Listener: newTestListener(t, limits), t: t, accepted: make(chan net.Conn, 1000), client: &tls.Config{InsecureSkipVerify: true}}
	go func() {
		for {
			conn, err := p.Accept()
			if err != nil {
				return
			}
			p.accepted <- conn
		}
	}()
	return p
}

// newTestListener returns a listener with TLS and HTTP/2 on 127.0.0.1.
func newTestListener(t *testing.T, limits Limits) *Listener {
	t.Helper()
	files := authority.New(t).Issue("tumbler://node/1")
	pair, err := tls.LoadX509KeyPair(files.Cert, files.Key)
	if err != nil {
		t.Fatal(err)
	}
	inner, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	l := NewListener(inner, ListenerConfig{
		Connections: NewConnections("test", func() Limits { return limits }), Timeout: time.Minute,
		TLS: &tls.Config{Certificates: []tls.Certificate{pair}, NextProtos: []string{"h2", "http/1.1"}},
	})
	t.Cleanup(func() { l.Close() })
	return l
}

func (p *testPort) dial() net.Conn {
	p.t.Helper()
	conn, err := net.Dial("tcp", p.Addr().String())
	if err != nil {
		p.t.Fatal(err)
	}
	p.t.Cleanup(func() { conn.Close() })
	return conn
}

// connect connects with TLS, and returns both ends of the connection.
func (p *testPort) connect() (client *tls.Conn, server *Conn) {
	p.t.Helper()
	client = tls.Client(p.dial(), p.client)
	if err := client.Handshake(); err != nil {
		p.t.Fatalf("connecting a client: %v", err)
	}
	return client, (<-p.accepted).(*tls.Conn).NetConn().(*Conn)
}

// waitFor waits until condition returns true. what names the condition for the error.
func waitFor(t *testing.T, what string, condition func() bool) {
	t.Helper()
	for end := time.Now().Add(20 * time.Second); !condition(); runtime.Gosched() {
		if time.Now().After(end) {
			t.Fatalf("timed out waiting for %s", what)
		}
	}
}

// waitUntilClosed waits until the other end has closed the connection.
func waitUntilClosed(t *testing.T, conn net.Conn) {
	t.Helper()
	if err := conn.SetReadDeadline(time.Now().Add(20 * time.Second)); err != nil {
		t.Fatal(err)
	}
	if _, err := io.Copy(io.Discard, conn); errors.Is(err, os.ErrDeadlineExceeded) {
		t.Fatal("the connection is still open")
	}
}

func TestFloodDoesNotLockOutCallers(t *testing.T) {
	p := openTestPort(t, Limits{Accepted: 4, Handshaking: 4, Anonymous: 4, Authenticated: 4, PerCaller: 2})
	alice, server := p.connect()
	server.SetCaller("alice")
	all := p.config.Connections
	arrived := func(total int) bool { return all.Count()+int(all.EvictedCount()) == total }
	for range 20 {
		if _, err := p.dial().Write([]byte{22}); err != nil {
			t.Fatal(err)
		}
	}
	waitFor(t, "handshakes to begin", func() bool {
		all.mu.Lock()
		waiting := len(all.byStage[stageAccepted])
		all.mu.Unlock()
		return arrived(1+20) && waiting == 0
	})
	for range 20 {
		p.dial() // and send nothing
	}
	waitFor(t, "connections without a handshake", func() bool { return arrived(1 + 40) })
	for range 10 { // a caller that connects again and again, and clients that do not authenticate
		_, conn := p.connect()
		conn.SetCaller("mallory")
		p.connect()
	}
	if open := all.Count(); open > 16 {
		t.Errorf("%d connections are open, want at most 16", open)
	}
	bob, server := p.connect()
	server.SetCaller("bob")
	for name, conn := range map[string]net.Conn{"alice": alice, "bob": bob} {
		if _, err := conn.Write([]byte("still here")); err != nil {
			t.Errorf("the connection of %s was closed: %v", name, err)
		}
	}
	if owners := all.perHolder[stageAuthenticated]; server.CurrentCaller() != "bob" || owners["alice"] != 1 || owners["mallory"] > 2 {
		t.Errorf("want 1 connection of alice, and at most 2 of mallory: %v", owners)
	}
}

// fakeConn is a connection from an IP address. It sends and receives nothing.
type fakeConn struct {
	net.Conn
	from   net.IP
	closed bool
}

func (v *fakeConn) RemoteAddr() net.Addr { return &net.TCPAddr{IP: v.from} }
func (v *fakeConn) Close() error         { v.closed = true; return nil }

// TestFloodLeavesTimeForHandshakes starts 8,000 handshakes a second that are never completed.
// Meanwhile other clients need a round trip to complete their handshakes. Enough of them must keep
// their connections.
func TestFloodLeavesTimeForHandshakes(t *testing.T) {
	const atOnce, rounds, perMillisecond = 20, 10, 8
	one := func(int) net.IP { return net.IPv4(10, 0, 0, 1) }                     // the same address for all connections
	own := func(i int) net.IP { return net.IPv4(10, 0, 1, byte(i)) }             // an address for each client
	many := func(i int) net.IP { return net.IPv4(172, 16, byte(i>>8), byte(i)) } // an address for each connection of the flood
	for name, c := range map[string]struct {
		flood, clients func(i int) net.IP // addresses of the connections
		roundTrip      int                // round-trip time of the clients, in milliseconds
		least          int                // how many clients of a hundred must keep their connections
	}{
		"from one address":    {one, own, 200, 80},
		"from many addresses": {many, own, 50, 10},
		"from one machine with many IPv6 addresses": {func(i int) net.IP {
			return append(net.ParseIP("2001:db8::")[:12:12], many(i).To4()...)
		}, own, 200, 80},
		"from many addresses, half of it from the address that all clients have": {func(i int) net.IP {
			return []func(int) net.IP{one, many}[i%2](i)
		}, one, 10, 30},
	} {
		all := NewConnections("test", func() Limits { return Limits{Accepted: 4096, Handshaking: 256} })
		startHandshake := func(from net.IP) (*Conn, *fakeConn) {
			v := &fakeConn{from: from}
			conn := all.Add(v, true)
			conn.moveTo(stageHandshaking, "")
			return conn, v
		}
		in := 0
		for range rounds {
			begun := map[*Conn]*fakeConn{}
			for i := range atOnce {
				conn, v := startHandshake(c.clients(i))
				begun[conn] = v
			}
			for i := range c.roundTrip * perMillisecond {
				startHandshake(c.flood(i))
			}
			for conn, v := range begun {
				if !v.closed {
					in++
				}
				conn.Close()
			}
		}
		if share := 100 * in / (atOnce * rounds); share < c.least {
			t.Errorf("during a flood %s, %d clients of 100 keep their connections, want %d", name, share, c.least)
		}
	}
}

func TestHandshakeSizeIsLimited(t *testing.T) {
	p := openTestPort(t, Limits{Accepted: 4, Handshaking: 4, Anonymous: 4, Authenticated: 4, PerCaller: 2})
	conn := p.dial()
	record := append([]byte{22, 3, 1, 0x40, 0, 1, 0, 0xff, 0xff}, make([]byte, 0x4000-4)...) // the first record of a ClientHello of 64 KiB
	for range 3 {
		if _, err := conn.Write(record); err != nil {
			break
		}
		record = append([]byte{22, 3, 1, 0x40, 0}, make([]byte, 0x4000)...)
	}
	waitUntilClosed(t, conn)
}

func TestNewestWaiterGoesFirst(t *testing.T) {
	all := lifoSemaphore{maxWaiting: 2, free: 1}
	if !all.acquire() {
		t.Fatal("acquire returned no slot, although one was free")
	}
	order := make(chan int, 3)
	for i := range 3 {
		go func() {
			if all.acquire() {
				order <- i
			} else {
				order <- -1
			}
		}()
		for waiting := 0; waiting < min(i+1, 2); { // until the goroutine waits
			all.mu.Lock()
			waiting = len(all.waiting)
			all.mu.Unlock()
		}
		if i == 2 && <-order != -1 {
			t.Error("three goroutines wait, but the oldest one was not rejected")
		}
	}
	all.release()
	if last := <-order; last != 2 {
		t.Errorf("goroutine %d got the slot before the last one", last)
	}
	all.release()
	<-order
}

// TestOpenFileEvictsConnections lowers the limit of file descriptors of this process, uses up all
// descriptors, and opens one more file.
func TestOpenFileEvictsConnections(t *testing.T) {
	p := openTestPort(t, Limits{Accepted: 1000, Handshaking: 1, Anonymous: 1, Authenticated: 1, PerCaller: 1})
	var was syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &was); err != nil {
		t.Fatal(err)
	}
	low := syscall.Rlimit{Cur: 64, Max: was.Max}
	if err := syscall.Setrlimit(syscall.RLIMIT_NOFILE, &low); err != nil {
		t.Fatal(err)
	}
	defer func() {
		if err := syscall.Setrlimit(syscall.RLIMIT_NOFILE, &was); err != nil {
			t.Error(err)
		}
	}()
	for range 8 { // connections that OpenFile can close. Without them, the loop below could leave no descriptor for the listener
		p.dial()
	}
	waitFor(t, "8 connections", func() bool { return p.config.Connections.Count() == 8 })
	for {
		conn, err := (&net.Dialer{}).DialContext(context.Background(), "tcp", p.Addr().String())
		if err != nil {
			break
		}
		defer conn.Close()
	}
	file, err := OpenFile(func() (*os.File, error) { return os.Open(os.DevNull) })
	if err != nil {
		t.Fatalf("OpenFile closed no connection, or not enough of them: %v", err)
	}
	file.Close()
}
