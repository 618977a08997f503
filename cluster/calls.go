package cluster

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"tumbler/internal/outbound"
	"tumbler/overload"
)

// calls makes and answers requests between nodes: POST /rpc/<method> over HTTP/2. Both ends of a
// connection have proven who they are, see port. Requests and answers are bytes of any kind, up to
// maxBody of them. frames.go has a shortcut for the most frequent calls.
type calls struct {
	id      raft.ServerID // id of this node
	network network
	creds   credentials
	logger  hclog.Logger

	// These functions are methods of Cluster.
	addresses        func(raft.ServerID) []string
	memberIDByNumber func(number uint32) (id raft.ServerID, ok bool)
	authorize        func(caller raft.ServerID) error
	checkMember      func(caller raft.ServerID) error
	isMember         func(raft.ServerID) bool
	leader           func() uint32

	timeout        time.Duration    // limits anyNode calls, requests that any node may send, answers to non-members, and waits for bodyBytes
	nonMemberCalls *overload.Budget // limits the number of running calls of nodes that are not members
	bodyBytes      *overload.Budget // limits the size of all running requests of members

	framePools sync.Map // a *framePool for the id of each member that this node has called
	silent     sync.Map // has the id of each member that has not answered the last call
	roundTrips roundTrips

	client  outbound.Transport
	servers [2]*http.Server // 0: for connections of members; 1: for all others, with less memory
	ctx     context.Context // ends running handlers
	cancel  context.CancelFunc
	served  sync.WaitGroup

	mu       sync.RWMutex
	handlers map[string]endpoint
}

// endpoint is the handler of a method, and who may call it.
type endpoint struct {
	callers callerKind
	handler Handler
}

// callerKind says who may call a method.
type callerKind int

const (
	// membersOnly is for nodes that Cluster.authorize accepts.
	membersOnly callerKind = iota
	// anyNode is for every node with a certificate of the cluster's CA, also one that wants to join
	// or was removed. The number, size and duration of these calls are limited.
	anyNode
	// joiningNode is like anyNode, but the handler may take any time. It must itself reject callers
	// without a valid token.
	joiningNode
)

// Peer is the node at the other end of a connection. The node has proven its number and its id.
type Peer struct {
	Number uint32
	ID     raft.ServerID // see memberID. A node that is not a member has an id too
}

// Handler answers a call of another node.
type Handler func(ctx context.Context, peer Peer, body []byte) ([]byte, error)

const (
	maxBody           = 20 << 20         // bytes of a request or an answer
	maxTotalBodies    = 64 << 20         // bytes of all running requests of members. One member can use half of this
	bodyTimeout       = 30 * time.Second // to receive the request of a member
	maxNonMemberBody  = 256 << 10        // bytes of a request that any node may make. It has room for maxMembershipBytes
	maxNonMemberCalls = 32               // running calls of nodes that are not members. One of these nodes can use half of this
	maxHeader         = 4 << 10          // bytes of the headers of a request
	maxConns          = 8                // connections to one node. Otherwise each call of a burst opens one, and the other node closes older ones that are in use
	pathPrefix        = "/rpc/"
	errorType         = "application/problem+json"
	resultType        = "application/octet-stream"
)

// callerOf returns the id of the node that makes a call.
func callerOf(r *http.Request) raft.ServerID { return raft.ServerID(overload.Identity(r.Context())) }

func newCalls(cfg Config, creds credentials, logger hclog.Logger) *calls {
	c := &calls{
		id: creds.signer.id, network: cfg.network, creds: creds, logger: logger,
		handlers: map[string]endpoint{},
		timeout:  cfg.callTimeout, nonMemberCalls: overload.NewBudget(maxNonMemberCalls), bodyBytes: overload.NewBudget(maxTotalBodies),
	}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	var http2 http.Protocols
	http2.SetHTTP2(true)
	tuning := http.HTTP2Config{
		MaxConcurrentStreams: 1000,
		MaxReadFrameSize:     1 << 20,                                    // so that a table fits into one frame
		SendPingTimeout:      2 * time.Second,                            // to find connections whose other end has disappeared
		PingTimeout:          max(5*time.Second, 5*cfg.HeartbeatTimeout), // a slow node must not lose its connections
	}
	c.client = outbound.NewPeerTransport(func(ctx context.Context, _, address string) (net.Conn, error) {
		ctx, cancel := context.WithTimeout(ctx, cfg.callTimeout)
		defer cancel()
		return c.dial(ctx, address)
	}, &tuning, maxConns)
	small := tuning
	small.MaxConcurrentStreams, small.MaxReadFrameSize, small.MaxReceiveBufferPerConnection = 4*maxNonMemberCalls, 16<<10, maxNonMemberBody
	handler := c.limitNonMembers()
	for i, tuning := range []*http.HTTP2Config{&tuning, &small} {
		c.servers[i] = &http.Server{
			Handler:           handler,
			ConnContext:       overload.ConnContext,
			MaxHeaderBytes:    maxHeader,
			Protocols:         &http2,
			HTTP2:             tuning,
			ReadHeaderTimeout: cfg.callTimeout,
			IdleTimeout:       2 * time.Minute,
			ErrorLog:          logger.StandardLogger(&hclog.StandardLoggerOptions{ForceLevel: hclog.Debug}),
		}
	}
	return c
}

// limitNonMembers returns the handler of all calls. For nodes that are not members, it limits how
// many answers may wait until they are read.
func (c *calls) limitNonMembers() http.Handler {
	limited := overload.LimitResponses(http.HandlerFunc(c.serveNonMember), func(r *http.Request) string { // the caller can become a member during the call
		if caller := callerOf(r); c.isMember(caller) {
			return string(caller)
		}
		return ""
	})
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if c.isMember(callerOf(r)) {
			answer, err := c.serveRequest(w, r)
			c.writeResponse(w, answer, err)
			return
		}
		limited.ServeHTTP(w, r)
	})
}

// serve answers calls in the background.
func (c *calls) serve(members, nonMembers net.Listener) {
	for i, listener := range []net.Listener{members, nonMembers} {
		c.served.Go(func() {
			if err := c.servers[i].Serve(listener); !errors.Is(err, http.ErrServerClosed) && !errors.Is(err, net.ErrClosed) {
				c.logger.Error("this node no longer answers calls of other nodes: restart it", "error", err)
			}
		})
	}
}

// Close ends running handlers and connections.
func (c *calls) Close() error {
	c.cancel()
	err := errors.Join(c.servers[0].Close(), c.servers[1].Close())
	c.client.CloseIdleConnections()
	c.served.Wait()
	return err
}

// dial connects to a member if the host name of the target stands for one (see memberHost), and
// otherwise to any node at that address.
func (c *calls) dial(ctx context.Context, target string) (net.Conn, error) {
	host, _, err := net.SplitHostPort(target)
	if err != nil {
		return nil, &dialError{target, err}
	}
	if id, ok := parseMemberHost(host); ok {
		return c.dialMember(ctx, id, callProtocol)
	}
	return dialTLS(ctx, c.network, c.creds, target, callProtocol, "")
}

// dialMember connects to a member at the first of its addresses at which it answers.
func (c *calls) dialMember(ctx context.Context, id raft.ServerID, protocol string) (conn net.Conn, err error) {
	addresses := c.addresses(id)
	if len(addresses) == 0 {
		return nil, &dialError{string(id), ErrNotMember}
	}
	for i, address := range addresses {
		attempt, cancel := ctx, context.CancelFunc(func() {})
		if until, limited := ctx.Deadline(); limited {
			attempt, cancel = context.WithTimeout(ctx, time.Until(until)/time.Duration(len(addresses)-i))
		}
		var failure error
		conn, failure = dialTLS(attempt, c.network, c.creds, address, protocol, id)
		cancel()
		if failure == nil {
			return conn, nil
		}
		err = errors.Join(err, failure)
	}
	return nil, err
}

// encodeNumber encodes the number of a node, a term, or the index of an entry: 8 bytes, big endian.
func encodeNumber[N uint32 | uint64](n N) []byte {
	return binary.BigEndian.AppendUint64(nil, uint64(n))
}

func decodeNumber[N uint32 | uint64](b []byte) (N, error) {
	if len(b) != 8 {
		return 0, fmt.Errorf("invalid number: %d bytes instead of 8", len(b))
	}
	n := binary.BigEndian.Uint64(b)
	if uint64(N(n)) != n {
		return 0, fmt.Errorf("invalid number: %d is too large", n)
	}
	return N(n), nil
}

func (c *calls) handle(method string, from callerKind, handler Handler) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if _, ok := c.handlers[method]; ok || method == "" || strings.Trim(method, "abcdefghijklmnopqrstuvwxyz0123456789-") != "" {
		panic(fmt.Sprintf("cluster: the method name %q is taken or invalid", method))
	}
	c.handlers[method] = endpoint{from, handler}
}

func (c *calls) endpoint(method string) (endpoint, error) {
	c.mu.RLock()
	defer c.mu.RUnlock()
	h, ok := c.handlers[method]
	if !ok {
		return h, fmt.Errorf("%w: %s", ErrUnknownMethod, method)
	}
	return h, nil
}

// call calls a method of the member with that number.
func (c *calls) call(ctx context.Context, number uint32, method string, body []byte) ([]byte, error) {
	if self, _ := parseMemberID(c.id); number == self {
		h, err := c.endpoint(method)
		if err != nil {
			return nil, err
		}
		return h.handler(ctx, Peer{self, c.id}, body)
	}
	id, ok := c.memberIDByNumber(number)
	if !ok {
		return nil, callError(ctx, fmt.Sprintf("node %d", number), method, &dialError{fmt.Sprintf("node %d", number), ErrNotMember})
	}
	return c.callMember(ctx, id, method, body)
}

// callMember calls a method of another member.
func (c *calls) callMember(ctx context.Context, id raft.ServerID, method string, body []byte) ([]byte, error) {
	number, err := parseMemberID(id)
	if err != nil {
		return nil, err
	}
	began := time.Now()
	answer, err := c.callInFrame(ctx, Peer{number, id}, method, body)
	if errors.Is(err, errNoShortcut) {
		answer, _, err = c.post(ctx, net.JoinHostPort(memberHost(id), "1"), number, method, body)
	}
	if err == nil && method == "x-"+ReportMethod {
		c.roundTrips.add(number, time.Since(began))
	}
	if errors.Is(err, ErrUnreachable) || errors.Is(err, context.DeadlineExceeded) {
		c.silent.Store(id, true)
	} else if err == nil && c.isSilent(id) {
		c.silent.Delete(id)
	}
	return answer, err
}

// isSilent reports whether a member has not answered the last call of this node.
func (c *calls) isSilent(id raft.ServerID) bool {
	_, silent := c.silent.Load(id)
	return silent
}

// callAddress calls a method of the node at an address, whichever node that is.
func (c *calls) callAddress(ctx context.Context, address, method string, body []byte) ([]byte, error) {
	answer, _, err := c.post(ctx, address, 0, method, body)
	return answer, err
}

// post calls a method of the node at target: the address of a node, or the host name of a member
// (see dial). number is 0 if the caller does not know which node that is. post returns the answer
// and the number of the node that answered.
func (c *calls) post(ctx context.Context, target string, number uint32, method string, body []byte) (answer []byte, peer uint32, err error) {
	if len(body) > maxBody {
		return nil, 0, fmt.Errorf("%w: %d bytes, the limit is %d", ErrTooLarge, len(body), maxBody)
	}
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, "https://"+target+pathPrefix+method, bytes.NewReader(body))
	if err != nil {
		return nil, 0, &dialError{target, err}
	}
	callee := "the node at " + target
	if number != 0 {
		callee = fmt.Sprintf("node %d", number)
	}
	response, err := c.client.RoundTrip(request)
	if err != nil {
		return nil, 0, callError(ctx, callee, method, err)
	}
	defer response.Body.Close()
	if peer, err = peerNumber(response.TLS); err != nil {
		return nil, 0, callError(ctx, callee, method, err)
	}
	answer, err = readBody(response.Body, response.ContentLength, maxBody)
	if err != nil {
		return nil, 0, callError(ctx, callee, method, err)
	}
	if response.StatusCode != http.StatusOK {
		return nil, 0, decodeError(answer, number, method)
	}
	return answer, peer, nil
}

func callError(ctx context.Context, callee, method string, err error) error {
	if ctx.Err() != nil {
		return fmt.Errorf("calling %s on %s: %w", method, callee, context.Cause(ctx))
	}
	if errors.Is(err, ErrUnreachable) {
		return fmt.Errorf("calling %s on %s: %w", method, callee, err)
	}
	return fmt.Errorf("calling %s on %s: %w: %w", method, callee, ErrUnreachable, err)
}

// readBody reads a body of up to limit bytes. size is the announced length, or negative. Memory is
// allocated only as bytes arrive, since the announcement can be false.
func readBody(r io.Reader, size, limit int64) ([]byte, error) {
	if size > limit {
		return nil, fmt.Errorf("%w: %d bytes, the limit is %d", ErrTooLarge, size, limit)
	}
	var buffer bytes.Buffer
	buffer.Grow(int(min(max(size, 0), 64<<10)) + bytes.MinRead)
	n, err := buffer.ReadFrom(io.LimitReader(r, limit+1))
	if err == nil && n > limit {
		err = fmt.Errorf("%w: more than the limit of %d bytes", ErrTooLarge, limit)
	}
	return buffer.Bytes(), err
}

// serveNonMember answers a call of a node that is not a member. It limits how many run at the same
// time, because authorize may have to ask the other members, and the caller may read the answer
// slowly.
func (c *calls) serveNonMember(w http.ResponseWriter, r *http.Request) {
	owner := overload.Caller(r)
	if !c.nonMemberCalls.TryAcquire(owner, 1) {
		c.writeResponse(w, nil, overload.ErrBusy)
		return
	}
	defer c.nonMemberCalls.Release(owner, 1)
	answer, err := c.serveRequest(w, r)
	if late := http.NewResponseController(w).SetWriteDeadline(time.Now().Add(c.timeout)); late != nil {
		return // the connection is closed
	}
	c.writeResponse(w, answer, err)
}

func (c *calls) writeResponse(w http.ResponseWriter, answer []byte, err error) {
	if err != nil {
		w.Header().Set("Content-Type", errorType)
		w.WriteHeader(http.StatusConflict)
		_, _ = w.Write(c.encodeError(err)) // if Write fails, the caller is gone
		return
	}
	w.Header().Set("Content-Type", resultType)
	w.Header().Set("Content-Length", strconv.Itoa(len(answer)))
	_, _ = w.Write(answer)
}

func (c *calls) encodeError(err error) []byte {
	if c.ctx.Err() != nil { // so that the caller tries another node
		err = fmt.Errorf("%w: %w", ErrShutdown, err)
	}
	return encodeError(err, c.leader())
}

func (c *calls) serveRequest(w http.ResponseWriter, r *http.Request) ([]byte, error) {
	caller := callerOf(r)
	number, err := parseMemberID(caller)
	if err != nil { // cannot happen: the port has checked the id
		return nil, err
	}
	method, ok := strings.CutPrefix(r.URL.Path, pathPrefix)
	if !ok || r.Method != http.MethodPost {
		return nil, fmt.Errorf("%w: %s %s", ErrUnknownMethod, r.Method, r.URL.Path)
	}
	h, err := c.endpoint(method)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(r.Context())
	defer cancel()
	defer context.AfterFunc(c.ctx, cancel)()
	limit := int64(maxBody)
	if h.callers == membersOnly {
		if err := c.authorize(caller); err != nil {
			return nil, err
		}
		size := r.ContentLength
		if size < 0 || size > maxBody {
			size = maxBody
		}
		if !c.bodyBytes.Acquire(ctx, c.timeout, string(caller), size) {
			return nil, overload.ErrBusy
		}
		defer c.bodyBytes.Release(string(caller), size)
		if err := http.NewResponseController(w).SetReadDeadline(time.Now().Add(bodyTimeout)); err != nil {
			return nil, err
		}
	} else {
		limit = maxNonMemberBody
		if err := http.NewResponseController(w).SetReadDeadline(time.Now().Add(c.timeout)); err != nil {
			return nil, err
		}
	}
	var body []byte
	if h.callers == membersOnly && r.ContentLength >= 0 && r.ContentLength <= limit {
		body = make([]byte, r.ContentLength) // bodyBytes has granted that much
		_, err = io.ReadFull(r.Body, body)
	} else {
		body, err = readBody(r.Body, r.ContentLength, limit)
	}
	if err != nil {
		return nil, err
	}
	if h.callers == membersOnly && !c.isMember(caller) { // it was removed while it sent the body
		return nil, notMemberError(caller)
	}
	if h.callers == anyNode {
		var end context.CancelFunc
		ctx, end = context.WithTimeout(ctx, c.timeout)
		defer end()
	}
	return h.handler(ctx, Peer{number, caller}, body)
}
