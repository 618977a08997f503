package cluster

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/raft"
)

// Members make a few small calls very often. An HTTP/2 request costs several times as much
// as such a call itself. So these calls have a shortcut: connections that stay open, with one call
// at a time, in one frame each way. Whenever no such connection is free, or the other member does
// not want to answer on it, the call is made with HTTP/2. So everything else, such as the limits
// for nodes that are not members, is decided only there.
//
// A frame has its kind (1 byte), the size of its body (4 bytes, big endian), and the body. The kind
// of a request is the index of its method in frameMethods.

// frameMethods are the methods that have the shortcut. They must be for members only, and a caller
// must be able to repeat them after a timeout.
var frameMethods = []string{methodRead, methodTerm, methodCommitted, methodPropose, methodPacket, "x-" + ReportMethod}

// firstNewKind is the first kind of request that releases up to 0.7.0 refuse.
const firstNewKind = 4

// ReportMethod is a method for Handle and Call that costs less than others. It is for a report that
// members ask each other for again and again. Its handler must change nothing.
const ReportMethod = "peer-report"

// Kinds of frames that the called member sends.
const (
	frameResult  byte = iota
	frameError        // see encodeError
	frameRefused      // nothing was done: use HTTP/2
	frameWelcome      // the first frame of a connection
)

const (
	frameHeaderSize = 5
	maxFrameRequest = 64 << 10               // bytes of the body of a request
	maxFrameConns   = 8                      // to one member
	frameIdleTime   = time.Minute            // after this time without a call, the caller closes a connection
	refusalPause    = time.Minute            // without new kinds after a refusal, which ends a connection
	frameDialPause  = 100 * time.Millisecond // between two attempts to connect to a member. After a failure it is ten times as long
)

type frame struct {
	kind byte
	body []byte
}

func (f frame) writeTo(w io.Writer) error {
	b := append(make([]byte, 0, frameHeaderSize+len(f.body)), f.kind)
	b = binary.BigEndian.AppendUint32(b, uint32(len(f.body)))
	_, err := w.Write(append(b, f.body...))
	return err
}

// readFrame reads a frame whose body has at most limit bytes.
func readFrame(r io.Reader, limit int64) (f frame, err error) {
	var header [frameHeaderSize]byte
	if _, err := io.ReadFull(r, header[:]); err != nil {
		return f, err
	}
	size := int64(binary.BigEndian.Uint32(header[1:]))
	if f.body, err = readBody(io.LimitReader(r, size), size, limit); err == nil && int64(len(f.body)) != size {
		err = io.ErrUnexpectedEOF
	}
	f.kind = header[0]
	return f, err
}

// serveFrames answers the calls on a connection, until the caller closes it or is no longer a
// member.
func (c *calls) serveFrames(caller raft.ServerID, conn net.Conn) {
	defer conn.Close()
	defer context.AfterFunc(c.ctx, func() { conn.Close() })()
	number, err := parseMemberID(caller)
	for answer := (frame{kind: frameWelcome}); err == nil; {
		if conn.SetDeadline(time.Now().Add(2*frameIdleTime)) != nil || answer.writeTo(conn) != nil || answer.kind == frameRefused {
			return
		}
		var request frame
		if request, err = readFrame(conn, maxFrameRequest); err == nil {
			answer = c.answerFrame(Peer{number, caller}, request)
		}
	}
}

func (c *calls) answerFrame(caller Peer, request frame) frame {
	if int(request.kind) >= len(frameMethods) || c.checkMember(caller.ID) != nil {
		return frame{kind: frameRefused}
	}
	h, err := c.endpoint(frameMethods[request.kind])
	if err != nil {
		return frame{kind: frameRefused}
	}
	ctx, cancel := context.WithTimeout(c.ctx, c.timeout) // nobody notices here if the caller gives up
	defer cancel()
	result, err := h.handler(ctx, caller, request.body)
	if err != nil {
		return frame{frameError, c.encodeError(err)}
	}
	return frame{frameResult, result}
}

// framePool has the connections of this node to one member.
type framePool struct {
	refusedNewKind atomicTime // when the member last refused a kind from firstNewKind on

	mu       sync.Mutex
	idle     []*frameConn // the last one was used last
	open     int          // number of connections, with one that is being made
	nextDial time.Time
}

type frameConn struct {
	net.Conn
	answers chan frame // closed when the connection has ended, and err says why
	err     error

	isRemoved bool // guarded by framePool.mu
}

// errNoShortcut means that nothing was done, and that the call needs HTTP/2.
var errNoShortcut = errors.New("the call cannot be made in a frame")

// callInFrame makes a call on a free connection. If there is none, it returns errNoShortcut, and
// makes one for later calls.
func (c *calls) callInFrame(ctx context.Context, member Peer, method string, body []byte) ([]byte, error) {
	kind := slices.Index(frameMethods, method)
	if kind < 0 || len(body) > maxFrameRequest || ctx.Err() != nil {
		return nil, errNoShortcut
	}
	pool := c.poolOf(member.ID)
	if kind >= firstNewKind && pool.refusedNewKind.within(refusalPause) {
		return nil, errNoShortcut
	}
	conn, mustDial := pool.take()
	if mustDial {
		go c.runFrameConn(member.ID, pool)
	}
	if conn == nil {
		return nil, errNoShortcut
	}
	answer, err := conn.exchange(ctx, 2*c.timeout, frame{byte(kind), body})
	if err != nil {
		if !errors.Is(ctx.Err(), context.Canceled) { // the other connections have probably lost their other end too
			pool.closeIdle()
		}
		return nil, callError(ctx, fmt.Sprintf("node %d", member.Number), method, err)
	}
	switch answer.kind {
	case frameResult:
		pool.put(conn)
		return answer.body, nil
	case frameError:
		pool.put(conn)
		return nil, decodeError(answer.body, member.Number, method)
	}
	if kind >= firstNewKind {
		pool.refusedNewKind.set(time.Now())
	}
	conn.abort()
	return nil, errNoShortcut
}

func (c *calls) poolOf(id raft.ServerID) *framePool {
	pool, ok := c.framePools.Load(id)
	if !ok {
		pool, _ = c.framePools.LoadOrStore(id, new(framePool))
	}
	return pool.(*framePool)
}

// exchange sends a request, and returns the answer. After an error the connection is closed.
func (conn *frameConn) exchange(ctx context.Context, timeout time.Duration, request frame) (answer frame, err error) {
	stop := context.AfterFunc(ctx, conn.abort)
	if err = conn.SetDeadline(time.Now().Add(timeout)); err == nil {
		err = request.writeTo(conn)
	}
	if err == nil {
		var ok bool
		if answer, ok = <-conn.answers; !ok {
			err = conn.err
		}
	}
	if !stop() && err == nil {
		err = ctx.Err()
	}
	if err == nil {
		_ = conn.SetDeadline(time.Now().Add(frameIdleTime)) // if the connection has just ended, the answer still counts
	} else {
		conn.abort()
	}
	return answer, err
}

// abort ends the connection at once. Close would first try to tell the other end, which may hang.
func (conn *frameConn) abort() {
	if secure, ok := conn.Conn.(interface{ NetConn() net.Conn }); ok {
		secure.NetConn().Close()
	}
}

// runFrameConn connects to a member, and reads the answers until the connection ends. So a
// connection that the member has closed leaves the pool at once.
func (c *calls) runFrameConn(id raft.ServerID, pool *framePool) {
	conn := &frameConn{answers: make(chan frame, 1)}
	defer pool.remove(conn)
	ctx, cancel := context.WithTimeout(c.ctx, c.timeout)
	defer cancel()
	if conn.Conn, conn.err = c.dialMember(ctx, id, frameProtocol); conn.err != nil {
		return
	}
	defer conn.abort()
	defer context.AfterFunc(c.ctx, conn.abort)()
	defer close(conn.answers)
	for conn.err = conn.SetDeadline(time.Now().Add(frameIdleTime)); conn.err == nil; {
		var answer frame
		switch answer, conn.err = readFrame(conn, maxBody); {
		case conn.err != nil:
		case answer.kind == frameWelcome && ctx.Err() == nil:
			cancel() // so that a second one counts as an answer
			pool.welcome(conn)
		case len(conn.answers) > 0:
			conn.err = errors.New("the member sends answers without calls")
		default:
			conn.answers <- answer
		}
	}
}

// take returns a free connection. If there is none, it reports whether the caller must make one.
func (p *framePool) take() (conn *frameConn, mustDial bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if last := len(p.idle) - 1; last >= 0 {
		conn, p.idle = p.idle[last], p.idle[:last]
		return conn, false
	}
	if p.open >= maxFrameConns || time.Now().Before(p.nextDial) {
		return nil, false
	}
	p.open, p.nextDial = p.open+1, time.Now().Add(10*frameDialPause)
	return nil, true
}

// welcome adds a new connection.
func (p *framePool) welcome(conn *frameConn) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.idle, p.nextDial = append(p.idle, conn), time.Now().Add(frameDialPause)
}

// put makes a connection free again, unless it has ended.
func (p *framePool) put(conn *frameConn) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if !conn.isRemoved {
		p.idle = append(p.idle, conn)
	}
}

func (p *framePool) remove(conn *frameConn) {
	p.mu.Lock()
	defer p.mu.Unlock()
	conn.isRemoved = true
	p.open, p.idle = p.open-1, slices.DeleteFunc(p.idle, func(other *frameConn) bool { return other == conn })
}

func (p *framePool) closeIdle() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, conn := range p.idle {
		conn.abort()
	}
	p.idle = nil
}
