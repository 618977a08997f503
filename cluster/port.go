package cluster

import (
	"context"
	"crypto/sha256"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"sync"
	"syscall"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"tumbler/cluster/logproof"
	"tumbler/cluster/tap"
	"tumbler/overload"
)

// port is the listener of a node for other nodes. Both ends of a connection prove their number by
// certificate, and their log by a signature. The protocol in the TLS handshake (ALPN, RFC 7301)
// decides whether the connection is for Raft or for calls.
type port struct {
	listener     *overload.Listener
	conns        *overload.Connections // that the listener has accepted
	creds        credentials
	logger       hclog.Logger
	rejectionLog overload.LogLimiter

	isMember       func(raft.ServerID) bool                  // Cluster.isMember
	onWrongLog     func(by uint32, expected raft.ServerID)   // called if node "by" expects this node's number with another log
	onRaft         func(sender raft.ServerID, conn net.Conn) // called with each connection for Raft
	onFrames       func(sender raft.ServerID, conn net.Conn) // called with each connection of a member for frames
	memberConns    *chanListener                             // connections of members for calls
	nonMemberConns *chanListener                             // connections of other nodes for calls
	raftConns      connSet                                   // connections on which Raft receives

	wg sync.WaitGroup
}

const addressHint = "use a shorter host name in listen.advertise"

// openPort binds the port and starts to authenticate clients. serve accepts their connections.
func openPort(ctx context.Context, cfg Config, creds credentials, isMember func(raft.ServerID) bool, onWrongLog func(by uint32, expected raft.ServerID),
	logger hclog.Logger) (*port, error) {
	listener, err := cfg.network.Listen(ctx, cfg.Listen)
	if err != nil {
		return nil, listenError("listen", cfg.Listen, err)
	}
	address, err := advertisedAddress(cfg.Address, listener.Addr())
	if err == nil && checkAddress(address) != nil {
		err = &ConfigError{Key: "listen.advertise", Value: address, Err: ErrInvalidAddress, Hint: addressHint}
	}
	if err != nil {
		listener.Close()
		return nil, err
	}
	p := &port{creds: creds, logger: logger, isMember: isMember, onWrongLog: onWrongLog, conns: overload.NewConnections("cluster", connectionLimits)}
	p.listener = overload.NewListener(tap.Listener("cluster", listener), overload.ListenerConfig{
		Connections: p.conns, TLS: creds.ServerConfig(), IsRevoked: creds.isRevoked, Timeout: cfg.callTimeout,
		Authenticate: p.authenticate,
		OnError:      func(from net.Addr, err error) { p.logRejected(from, err) },
	})
	p.raftConns.conns = map[*trackedConn]struct{}{}
	p.memberConns, p.nonMemberConns = newChanListener(address), newChanListener(address)
	return p, nil
}

// authenticate returns the id of the node at the other end, and the owner under whose name the
// limits count its connections. For a member, the owner is its id. For any other node it is a hash
// of the certificate, because such a node can create any number of ids. The hash covers only the
// signed part of the certificate, because a certificate stays valid if bytes are appended.
func (p *port) authenticate(conn *tls.Conn) (identity, owner string, err error) {
	state := conn.ConnectionState()
	if state.NegotiatedProtocol == "" { // TLS also accepts a client that offers no protocol
		return "", "", errNoProtocol
	}
	sender, err := p.creds.exchangeProofs(conn, logproof.Server)
	if err != nil {
		return "", "", err
	}
	if expected, named := parseMemberHost(state.ServerName); named && expected != p.creds.signer.id {
		p.onWrongLog(sender.Number, expected)
		return "", "", fmt.Errorf("node %d expects member %s at this address, but this is member %s", sender.Number, expected, p.creds.signer.id)
	}
	if p.isMember(sender.ID) {
		return string(sender.ID), string(sender.ID), nil
	}
	return string(sender.ID), fmt.Sprintf("certificate %x", sha256.Sum256(state.PeerCertificates[0].RawTBSCertificate)), nil
}

// serve starts to accept connections. It calls onRaft with each connection for Raft, and onFrames
// with each one for frames.
func (p *port) serve(onRaft, onFrames func(sender raft.ServerID, conn net.Conn)) {
	p.onRaft, p.onFrames = onRaft, onFrames
	p.wg.Go(p.accept)
}

// address returns the address at which other nodes reach this port.
func (p *port) address() string { return p.memberConns.address.String() }

// closeRaftConns closes the connections on which Raft receives from certain nodes.
func (p *port) closeRaftConns(from func(sender raft.ServerID) bool) {
	p.raftConns.closeIf(from)
}

// connectionLimits returns the limits of the port. A member has about five connections to each
// other member, and up to maxConns and maxFrameConns more when it makes many calls. PerCaller is
// set after WithinDescriptors, so that members keep their connections even if this process may open
// only a few files.
func connectionLimits() overload.Limits {
	limits := overload.Limits{Accepted: 512, Handshaking: 256, Authenticated: 1024}.WithinDescriptors(20)
	limits.PerCaller = 32
	return limits
}

// logRejected logs a rejected connection. If there are many, it logs only some of them.
func (p *port) logRejected(from net.Addr, err error) {
	if skipped, allowed := p.rejectionLog.Allow(); allowed {
		host, _, _ := net.SplitHostPort(from.String()) // without the port, which is new for each connection
		p.logger.Warn(rejectedConnection, "from", host, "error", err, "not_logged", skipped)
	}
}

const rejectedConnection = "rejected a connection"

func listenError(key, address string, err error) error {
	hint := "use an address of this machine"
	if errors.Is(err, syscall.EADDRINUSE) {
		hint = "another process uses this port: stop it, or choose another port"
	}
	return &ConfigError{Key: key, Value: address, Err: err, Hint: hint}
}

// advertisedAddress returns the configured address, with the bound port in the place of port 0.
func advertisedAddress(configured string, bound net.Addr) (string, error) {
	host, port, err := net.SplitHostPort(configured)
	if err != nil || port != "0" {
		return configured, err
	}
	_, port, err = net.SplitHostPort(bound.String())
	return net.JoinHostPort(host, port), err
}

var errNoProtocol = errors.New("the client offers no protocol")

func (p *port) accept() {
	for {
		conn, err := p.listener.Accept()
		if err != nil { // it is closed
			return
		}
		p.wg.Go(func() { p.dispatch(conn.(*tls.Conn)) })
	}
}

// dispatch passes a connection to Raft or to calls.
func (p *port) dispatch(conn *tls.Conn) {
	sender := raft.ServerID(overload.IdentityOf(conn))
	switch protocol := conn.ConnectionState().NegotiatedProtocol; {
	case protocol == raftProtocol:
		overload.MarkInUse(conn)
		p.onRaft(sender, p.raftConns.add(conn, sender))
	case protocol == callProtocol && p.isMember(sender): // each call is checked again
		p.memberConns.deliver(conn)
	case protocol == callProtocol:
		p.nonMemberConns.deliver(conn)
	case p.isMember(sender):
		overload.MarkInUse(conn)
		p.onFrames(sender, conn)
	default:
		conn.Close()
	}
}

// Close stops listening, and closes the connections for Raft. calls.Close closes the others, and
// must come first.
func (p *port) Close() error {
	err := p.listener.Close()
	_, _ = p.memberConns.Close(), p.nonMemberConns.Close() // never an error
	p.wg.Wait()
	p.raftConns.Close()
	return err
}

// chanListener is a net.Listener whose Accept returns the connections that were passed to deliver.
type chanListener struct {
	address advertisedAddr
	conns   chan net.Conn
	done    chan struct{}
	once    sync.Once
}

// connSet are the open connections for Raft, in one direction. Raft's transport does not close them
// at a shutdown, but waits for the other end.
type connSet struct {
	mu    sync.Mutex
	conns map[*trackedConn]struct{} // nil after Close
}

type trackedConn struct {
	net.Conn
	set    *connSet
	member raft.ServerID // at the other end
}

func (o *connSet) add(conn net.Conn, member raft.ServerID) net.Conn {
	tracked := &trackedConn{conn, o, member}
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.conns == nil {
		conn.Close()
	} else {
		o.conns[tracked] = struct{}{}
	}
	return tracked
}

func (o *connSet) Close() {
	o.mu.Lock()
	conns := o.conns
	o.conns = nil
	o.mu.Unlock()
	for conn := range conns {
		conn.Conn.Close()
	}
}

// closeIf closes the connections with certain members.
func (o *connSet) closeIf(with func(member raft.ServerID) bool) {
	o.mu.Lock()
	var gone []*trackedConn
	for conn := range o.conns {
		if with(conn.member) {
			gone = append(gone, conn)
		}
	}
	o.mu.Unlock()
	for _, conn := range gone {
		_ = conn.Close() // nothing more is sent on it
	}
}

func (c *trackedConn) Close() error {
	c.set.mu.Lock()
	delete(c.set.conns, c)
	c.set.mu.Unlock()
	return c.Conn.Close()
}

// advertisedAddr is the net.Addr at which other nodes reach this one.
type advertisedAddr string

func (advertisedAddr) Network() string  { return "tcp" }
func (a advertisedAddr) String() string { return string(a) }

func newChanListener(address string) *chanListener {
	return &chanListener{address: advertisedAddr(address), conns: make(chan net.Conn), done: make(chan struct{})}
}

func (a *chanListener) deliver(conn net.Conn) {
	select {
	case a.conns <- conn:
	case <-a.done:
		conn.Close()
	}
}

func (a *chanListener) Accept() (net.Conn, error) {
	select {
	case conn := <-a.conns:
		return conn, nil
	case <-a.done:
		return nil, net.ErrClosed
	}
}

func (a *chanListener) Close() error {
	a.once.Do(func() { close(a.done) })
	return nil
}

func (a *chanListener) Addr() net.Addr { return a.address }

// dialError says that no connection was made, so nothing was sent.
type dialError struct {
	address string
	err     error
}

func (e *dialError) Error() string {
	return fmt.Sprintf("%v: %s: %v", ErrUnreachable, e.address, e.err)
}

func (e *dialError) Unwrap() []error { return []error{ErrUnreachable, e.err} }

// dialTLS connects to a member at an address, or to any node there if id is "".
func dialTLS(ctx context.Context, dialer network, creds credentials, address, protocol string, id raft.ServerID) (net.Conn, error) {
	raw, err := dialer.Dial(ctx, address)
	if err != nil {
		return nil, &dialError{address, err}
	}
	dialed := &dialedConn{raw, creds.dialed}
	conn := tls.Client(dialed, creds.clientConfig(dialed, protocol, id))
	if err := conn.HandshakeContext(ctx); err != nil {
		_ = dialed.Close()
		return nil, &dialError{address, err}
	}
	if err := creds.checkServer(ctx, conn, protocol, id); err != nil {
		conn.Close()
		return nil, &dialError{address, err}
	}
	return conn, nil
}

// checkServer returns an error if the node at the other end of a new connection is not the expected
// member. If id is "", any node will do.
func (c credentials) checkServer(ctx context.Context, conn *tls.Conn, protocol string, id raft.ServerID) error {
	if conn.ConnectionState().NegotiatedProtocol != protocol {
		return fmt.Errorf("%w: the node does not support the protocol %s", ErrWrongPeer, protocol)
	}
	stop := context.AfterFunc(ctx, func() { conn.Close() })
	server, err := c.exchangeProofs(conn, logproof.Client)
	if !stop() { // the context ended, and closed the connection
		return context.Cause(ctx)
	}
	if err == nil && id != "" && server.ID != id {
		err = fmt.Errorf("%s answers instead of %s: %w", nodeName(server.ID), nodeName(id), ErrLostLog)
	}
	return err
}
