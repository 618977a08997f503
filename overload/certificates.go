package overload

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"net"
	"slices"
	"time"

	"tumbler/certificate"
)

// ErrCostlyChain is certificate.ErrCostlyChain.
var ErrCostlyChain = certificate.ErrCostlyChain

// ParseAuthorities calls certificate.ParseAuthorities, which new code should use.
func ParseAuthorities(data []byte) (*x509.CertPool, error) {
	return certificate.ParseAuthorities(data)
}

// VerifyChain calls certificate.VerifyChain, which new code should use.
func VerifyChain(chain []*x509.Certificate, roots *x509.CertPool, usage x509.ExtKeyUsage, now time.Time) error {
	return certificate.VerifyChain(chain, roots, usage, now)
}

// ClientCertificate returns the verified certificate of the client that sent the request with this
// context, or nil if the client has sent no certificate. expired reports whether the certificate
// has expired since the handshake: a connection may stay open for long. The http.Server must use
// ConnContext.
func ClientCertificate(ctx context.Context) (verified *x509.Certificate, expired bool) {
	conn, ok := ctx.Value(connKey{}).(*Conn)
	if !ok || conn.certificate == nil {
		return nil, false
	}
	return conn.certificate, conn.now().After(conn.certificate.NotAfter)
}

// ClientChain returns the certificates that the client of the request with this context has sent,
// its own first, or nil. The client has proven that it has the key. The caller must verify the
// chain: it may be one of ListenerConfig.OtherClientCAs.
func ClientChain(ctx context.Context) []*x509.Certificate {
	if conn, ok := ctx.Value(connKey{}).(*Conn); ok {
		return conn.chain
	}
	return nil
}

// Identity returns the identity of the client that sent the request with this context.
// ListenerConfig.Authenticate has returned it. Without Authenticate the identity is "". The
// http.Server must use ConnContext.
func Identity(ctx context.Context) string {
	if conn, ok := ctx.Value(connKey{}).(*Conn); ok {
		return conn.identity
	}
	return ""
}

// IdentityOf returns the identity of the client of a connection that Listener.Accept returned. See
// Identity.
func IdentityOf(conn net.Conn) string {
	if own, ok := underTLS(conn).(*Conn); ok {
		return own.identity
	}
	return ""
}

// withClientVerification returns a copy of config that verifies client certificates with
// certificate.VerifyChain, also when a client resumes a session. The verification acquires a
// handshake slot again, since the connection usually released its first slot when the server
// answered.
func (l *Listener) withClientVerification(config *tls.Config, conn *Conn) *tls.Config {
	if config.ClientAuth < tls.VerifyClientCertIfGiven {
		return config
	}
	own := config.Clone()
	own.ClientAuth = tls.RequestClientCert
	if config.ClientAuth == tls.RequireAndVerifyClientCert {
		own.ClientAuth = tls.RequireAnyClientCert
	}
	now := config.Time
	if now == nil {
		now = time.Now
	}
	var others *otherCAs
	if l.config.OtherClientCAs != nil {
		if others = l.otherCAs.get(config.ClientCAs, l.config.OtherClientCAs()); others != nil {
			own.ClientCAs = others.names
		}
	}
	own.VerifyConnection = func(state tls.ConnectionState) error {
		if len(state.PeerCertificates) > 0 {
			// If the client resumes a TLS 1.2 session, the server has not answered yet, and the
			// connection still has the slot that it got for the client's first message.
			conn.releaseSlot()
			if !l.handshakeSlots.acquire() {
				return errTooManyHandshakes
			}
			err := certificate.VerifyChain(state.PeerCertificates, config.ClientCAs, x509.ExtKeyUsageClientAuth, now())
			isOther := err != nil && others != nil && others.verify(state.PeerCertificates, now())
			l.handshakeSlots.release()
			if conn.chain = state.PeerCertificates; isOther {
				return nil
			}
			if err != nil {
				return err
			}
			conn.certificate, conn.now = state.PeerCertificates[0], now
			accepted := certificate.NewAccepted(state.PeerCertificates, config.ClientCAs, x509.ExtKeyUsageClientAuth)
			conn.accepted.Store(accepted) // first, so that CloseRejected finds it after a revocation that comes now
			if err := accepted.CheckRevoked(l.config.IsRevoked); err != nil {
				return err
			}
		}
		if config.VerifyConnection != nil {
			return config.VerifyConnection(state)
		}
		return nil
	}
	return own
}

// CloseRejected closes each connection that has a client certificate for which check returns an
// error. It returns these errors.
func (c *Connections) CloseRejected(check func(*certificate.Accepted) error) (reasons []error) {
	c.mu.Lock()
	all := slices.Concat(c.byStage[:]...)
	c.mu.Unlock()
	for _, conn := range all {
		accepted, kept := conn.accepted.Load(), conn.keptUntil.Load()
		if accepted == nil || kept != nil && time.Now().Before(*kept) {
			continue
		}
		if err := check(accepted); err != nil {
			_ = conn.Close() // whoever uses the connection gets an error
			reasons = append(reasons, err)
		}
	}
	return reasons
}

// KeepOpen makes CloseRejected spare the connection of the request with this context, from now on
// for the given time. The http.Server must use ConnContext.
func KeepOpen(ctx context.Context, duration time.Duration) {
	if conn, ok := ctx.Value(connKey{}).(*Conn); ok {
		conn.keptUntil.Store(new(time.Now().Add(duration)))
	}
}
