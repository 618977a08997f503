// Package kmip serves KMIP 1.0 to 1.4: TTLV over TLS. It reads messages, has internal/service/kmip
// do their operations, and writes the responses.
//
// It promises:
//   - It answers each request in the version of that request.
//   - Every operation is in the audit log before it is done for a client, and before it is
//     answered. Those that are rejected before the client is known are only counted.
//   - From a client that is not registered it reads one small message, says why it is rejected, and
//     closes the connection.
package kmip

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/audit"
	"tumbler/internal/format/ttlv"
	kmipstore "tumbler/internal/service/kmip"
	"tumbler/kms"
	"tumbler/overload"
)

// Config configures a Server. All fields are required.
type Config struct {
	KMS      *kms.Service // its Auditor must be a rest.Auditor
	Audit    *audit.Log
	Requests *overload.RequestLimiter
	Logger   hclog.Logger // gets lines about rejected clients, and about calls that failed here, at a limited rate

	// RejectReason returns the error with which this node rejects every operation now, or nil.
	RejectReason func() *kms.Error
	// OnCall is called after each operation, with the HTTP status that stands for its result.
	OnCall func(action kms.Action, status int, took time.Duration)
}

// Limits of a connection.
const (
	maxMessageSize  = 1 << 20  // of a request
	maxStrangerSize = 16 << 10 // of a request from a client that this node does not know
	smallMessage    = 16 << 10 // a larger request counts for the limit on all bodies

	// decodedFieldSize is the memory that a field may take until the next garbage collection.
	decodedFieldSize = 128

	callTimeout     = 20 * time.Second // for a request to arrive, for its operations, and for the response to leave
	strangerTimeout = 10 * time.Second // until the first request of a client that this node does not know
)

// Server serves the connections of one port.
type Server struct {
	config   Config
	store    kmipstore.Service
	logLimit overload.LogLimiter
	timeout  time.Duration

	closing context.Context // ends with Close
	close   context.CancelFunc
	stopped context.Context // ends when Close has waited long enough
	stop    context.CancelFunc
	mu      sync.Mutex // orders Close and the start of a goroutine
	running sync.WaitGroup
}

// New returns a Server.
func New(c Config) *Server {
	s := &Server{config: c, store: kmipstore.New(c.KMS), logLimit: overload.LogLimiter{Burst: 100}, timeout: callTimeout}
	s.closing, s.close = context.WithCancel(context.Background())
	s.stopped, s.stop = context.WithCancel(context.Background())
	return s
}

// TLSConfig returns the TLS settings of the port. certificates returns those of the server.
//
// Every client must have a certificate, from any issuer and for any use: what counts is that it is
// registered. Many clients have no TLS 1.3. Sessions are not resumed, so each connection proves its
// key.
func TLSConfig(certificates func() []tls.Certificate) *tls.Config {
	return &tls.Config{
		MinVersion: tls.VersionTLS12, ClientAuth: tls.RequireAnyClientCert, SessionTicketsDisabled: true,
		GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return &certificates()[0], nil },
	}
}

// Serve serves the connections of a listener with TLSConfig. After Close it closes the listener,
// and returns.
func (s *Server) Serve(l *overload.Listener) {
	closeListener := func() {
		<-s.closing.Done()
		_ = l.Close()
	}
	if !s.start(closeListener) {
		closeListener()
	}
	for {
		conn, err := l.Accept()
		if err != nil {
			return // the listener fails only when it is closed
		}
		secure, ok := conn.(*tls.Conn)
		if !ok || len(secure.ConnectionState().PeerCertificates) == 0 || !s.start(func() { s.serve(secure) }) {
			_ = conn.Close()
		}
	}
}

// start runs f in a goroutine for which Close waits. After Close it only returns false.
func (s *Server) start(f func()) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closing.Err() != nil {
		return false
	}
	s.running.Go(f)
	return true
}

// Close stops the server. It waits until the running requests are answered. After timeout it
// cancels them, and closes their connections.
func (s *Server) Close(timeout time.Duration) {
	s.mu.Lock()
	s.close()
	s.mu.Unlock()
	go func() {
		s.running.Wait()
		s.stop()
	}()
	defer time.AfterFunc(timeout, s.stop).Stop()
	<-s.stopped.Done()
}

// connection is the connection of one client.
type connection struct {
	*Server
	conn    *tls.Conn
	client  kmipstore.Client
	adapter string // for whose limits the client counts; "" while this node does not know the client
}

// serve answers one request after the other. A known client may be idle for any time, since many
// never connect again. Package overload closes idle connections if there are too many.
func (s *Server) serve(conn *tls.Conn) {
	defer conn.Close()
	defer context.AfterFunc(s.stopped, func() { _ = conn.NetConn().Close() })()
	c := &connection{Server: s, conn: conn, client: kmipstore.NewClient(conn.ConnectionState().PeerCertificates[0])}
	if c.adapter = s.store.AdapterOf(s.closing, c.client); c.adapter == "" {
		_ = conn.SetReadDeadline(time.Now().Add(strangerTimeout))
	} else if limits, err := s.config.Requests.BeginOn(conn); err == nil {
		_ = limits.Admit(s.closing, c.adapter, overload.Cost{}) // if the adapter is busy, the first request marks the connection
		limits.End()
	}
	for {
		header := make([]byte, ttlv.HeaderSize)
		stop := context.AfterFunc(s.closing, func() { _ = conn.SetReadDeadline(time.Now()) })
		_, err := io.ReadFull(conn, header)
		if !stop() || err != nil || !c.serveRequest(header) || conn.SetDeadline(time.Time{}) != nil {
			return
		}
	}
}

// serveRequest reads the rest of a request and answers it. It reports whether the connection can
// have another one.
func (c *connection) serveRequest(header []byte) bool {
	ctx, cancel := context.WithTimeout(c.stopped, c.timeout)
	defer cancel()
	if c.adapter == "" {
		c.adapter = c.store.AdapterOf(ctx, c.client)
	}
	limits, busy := c.config.Requests.BeginOn(c.conn)
	defer limits.End()
	b := &batch{connection: c, ctx: limits.Context(ctx), limits: limits, minor: kmipstore.LatestMinor}
	data, err := c.read(b, header, busy)
	defer clear(data)
	if _, isRefusal := errors.AsType[*kms.Error](err); err != nil && !isRefusal {
		return false
	}
	response := b.answer(data, err)
	encoded := response.Encode()
	defer clear(encoded)
	response.Erase()
	limits.EndHeavy()
	_ = c.conn.SetWriteDeadline(time.Now().Add(c.timeout)) // if this fails, Write fails too
	if _, failed := c.conn.Write(encoded); failed != nil {
		return false
	}
	if err != nil {
		c.drain()
	}
	return err == nil && !b.isRejected
}

// read returns a whole request. If the error is a *kms.Error, the client gets it, and the rest of
// the request was not read. busy is the error of the limits so far.
func (c *connection) read(b *batch, header []byte, busy error) ([]byte, error) {
	tag, t, size := ttlv.ParseHeader(header)
	limit := int64(maxMessageSize)
	if c.adapter == "" {
		limit = maxStrangerSize
	}
	switch size += ttlv.HeaderSize; {
	case tag != ttlv.RequestMessage || t != ttlv.TypeStructure:
		return nil, kms.ErrBadBody.WithDetail("the data is no Request Message in TTLV. This port serves neither HTTP, nor JSON, nor XML")
	case size > limit:
		return nil, kms.ErrBodyTooLarge.WithDetail("the request has %d bytes, and at most %d are allowed", size, limit)
	}
	if b.busy = busy; busy == nil && c.adapter != "" {
		cost := overload.Cost{}
		if size > smallMessage {
			cost.Body = size + decodedFieldSize*min(size/ttlv.HeaderSize, ttlv.MaxItems)
		}
		b.busy = b.limits.Admit(b.ctx, c.adapter, cost)
	}
	if b.busy != nil && size > smallMessage {
		return nil, errBusy
	}
	_ = c.conn.SetReadDeadline(time.Now().Add(c.timeout)) // if this fails, ReadFull fails too
	data := append(make([]byte, 0, size), header...)[:size]
	_, err := io.ReadFull(c.conn, data[ttlv.HeaderSize:])
	return data, err
}

var errBusy = kms.ErrTooManyRequests.WithDetail("too many requests at the same time, from this adapter or in total")

// drain reads what a client still sends, for a moment. A connection that is closed with unread data
// is reset, and the client could miss the response.
func (c *connection) drain() {
	if c.conn.CloseWrite() == nil && c.conn.SetReadDeadline(time.Now().Add(time.Second)) == nil {
		_, _ = io.CopyN(io.Discard, c.conn, 4*maxMessageSize)
	}
}
