package overload

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net"
	"sync"
	"time"
)

// Listener accepts connections within the limits of Connections, and does their TLS handshakes.
// Accept returns a connection when its handshake is complete: a *tls.Conn on top of a *Conn or,
// without TLS, a *Conn.
type Listener struct {
	net.Listener
	config         ListenerConfig
	handshakeSlots lifoSemaphore // limits how many handshakes do cryptography at once
	otherCAs       otherCACache

	established chan net.Conn // connections for Accept
	ctx         context.Context
	stop        context.CancelFunc

	accepting, handshakes sync.WaitGroup // the goroutine of acceptLoop, and those of serveHandshake
}

// ListenerConfig configures a Listener. Connections and Timeout are required.
type ListenerConfig struct {
	Connections *Connections
	// TLS is the TLS configuration of the server, or nil for connections without TLS. If it asks
	// for client certificates, the function ClientCertificate returns them.
	TLS *tls.Config
	// OtherClientCAs, if set, returns further certificates that verify clients. Only ClientChain
	// returns the certificate of such a client, and TLS.VerifyConnection is not called for it.
	OtherClientCAs func() []*x509.Certificate
	// PlainOnLoopback lets a client do without TLS if both ends of its connection have a loopback
	// address. Do not use it with Authenticate.
	PlainOnLoopback bool
	// Timeout limits the time of each of three steps: until the client's first byte, the TLS
	// handshake, and Authenticate.
	Timeout time.Duration
	// Authenticate, if set, is called after the TLS handshake, and may exchange messages with the
	// client. It returns the identity of the client (see the function Identity), and the caller for
	// whom the connection is counted.
	Authenticate func(*tls.Conn) (identity, owner string, err error)
	// IsRevoked, if set, reports whether the key of a client's certificate is revoked (see
	// certificate.Fingerprint). Then the handshake fails.
	IsRevoked func(key [32]byte) bool
	// OnError, if set, is called with the client's address when a handshake failed, and with the
	// address of the port when it could not accept a connection.
	OnError func(from net.Addr, err error)
}

// NewListener returns a Listener for the connections that inner accepts. Close also closes inner.
func NewListener(inner net.Listener, config ListenerConfig) *Listener {
	l := &Listener{Listener: inner, config: config, established: make(chan net.Conn)}
	if config.TLS != nil {
		l.handshakeSlots = lifoSemaphore{maxWaiting: maxWaitingHandshakes, free: max(1, Processors()/2)}
		l.config.TLS = l.withHandshakeSlots(config.TLS)
	}
	l.ctx, l.stop = context.WithCancel(context.Background())
	config.Connections.Register()
	l.accepting.Go(l.acceptLoop)
	return l
}

// Accept returns the next connection whose handshake is complete.
func (l *Listener) Accept() (net.Conn, error) {
	select {
	case conn := <-l.established:
		return conn, nil
	case <-l.ctx.Done():
		return nil, net.ErrClosed
	}
}

// Close stops listening, and ends the handshakes that are running. Connections that Accept has
// returned stay open.
func (l *Listener) Close() error {
	l.stop()
	l.config.Connections.Unregister()
	err := l.Listener.Close()
	l.accepting.Wait()
	l.config.Connections.closeHandshaking()
	l.handshakes.Wait()
	return err
}

// acceptLoop accepts connections until Close, and starts their handshakes.
func (l *Listener) acceptLoop() {
	for {
		raw, err := l.Listener.Accept()
		switch {
		case l.ctx.Err() != nil:
			if err == nil {
				_ = raw.Close()
			}
			return
		case err == nil:
			conn := l.config.Connections.Add(raw, l.config.TLS != nil)
			l.handshakes.Go(func() { l.serveHandshake(conn) })
		default:
			l.reportError(l.Addr(), err)
			if OutOfDescriptors(err) {
				evictConnection()
			}
			select { // do not use up the processor if the error lasts
			case <-time.After(10 * time.Millisecond):
			case <-l.ctx.Done():
			}
		}
	}
}

// maxWaitingHandshakes is how many connections may wait for a handshake slot.
const maxWaitingHandshakes = 2048

var errTooManyHandshakes = errors.New("too many TLS handshakes at once")

// withHandshakeSlots returns a copy of config with which a handshake waits for a slot after the
// first message of the client. Conn.Write releases the slot when the server answers.
func (l *Listener) withHandshakeSlots(config *tls.Config) *tls.Config {
	choose := config.GetConfigForClient
	config = config.Clone()
	config.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		if !l.handshakeSlots.acquire() {
			return nil, errTooManyHandshakes
		}
		conn := hello.Conn.(*Conn)
		conn.slot = &l.handshakeSlots
		if choose == nil {
			return l.withClientVerification(config, conn), nil
		}
		chosen, err := choose(hello)
		if err != nil {
			return nil, err
		}
		return l.withClientVerification(cmp.Or(chosen, config), conn), nil
	}
	return config
}

// serveHandshake does the handshake of a connection, and then passes the connection to Accept.
func (l *Listener) serveHandshake(conn *Conn) {
	var out net.Conn = conn
	if l.config.TLS != nil {
		if err := conn.awaitFirstByte(time.Now().Add(l.config.Timeout)); err != nil {
			_ = conn.Close()
			return
		}
	}
	switch {
	case l.config.TLS == nil:
	case l.config.PlainOnLoopback && conn.first[0] != tlsHandshakeRecord && isLoopback(conn.LocalAddr()) && isLoopback(conn.RemoteAddr()):
		conn.CompleteHandshake("")
	default:
		secure := tls.Server(conn, l.config.TLS)
		owner, err := l.handshake(secure, conn)
		if err != nil {
			l.reportError(conn.RemoteAddr(), err)
			_ = conn.Close()
			return
		}
		conn.CompleteHandshake(owner)
		out = secure
	}
	select {
	case l.established <- out:
	case <-l.ctx.Done():
		_ = conn.Close()
	}
}

// tlsHandshakeRecord is the first byte that a TLS client sends (RFC 8446, section 5.1).
const tlsHandshakeRecord = 22

func isLoopback(address net.Addr) bool {
	tcp, ok := address.(*net.TCPAddr)
	return ok && tcp.IP.IsLoopback()
}

// handshake does the TLS handshake of a connection, and calls Authenticate. It returns the caller
// that has authenticated, or "".
func (l *Listener) handshake(secure *tls.Conn, conn *Conn) (owner string, err error) {
	ctx, cancel := context.WithTimeout(l.ctx, l.config.Timeout)
	defer cancel()
	err = secure.HandshakeContext(ctx)
	conn.releaseSlot()
	if err != nil || l.config.Authenticate == nil {
		return "", err
	}
	if err := conn.SetDeadline(time.Now().Add(l.config.Timeout)); err != nil {
		return "", err
	}
	if conn.identity, owner, err = l.config.Authenticate(secure); err != nil {
		return "", err
	}
	return owner, conn.SetDeadline(time.Time{})
}

func (l *Listener) reportError(from net.Addr, err error) {
	if l.config.OnError != nil && l.ctx.Err() == nil {
		l.config.OnError(from, err)
	}
}
