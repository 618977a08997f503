package overload

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"sync/atomic"
	"time"

	"tumbler/internal/fair"
)

// ErrBusy means that a caller, or all callers together, sent too many requests at once. The request
// was not processed. The client may repeat it after RetryAfter seconds.
var ErrBusy = errors.New("too many requests at once")

// RetryAfter is the value of the Retry-After header, in seconds, in an answer to a request that was
// rejected with ErrBusy (RFC 9110, section 10.2.3).
const RetryAfter = "1"

const (
	maxRunning           = 512      // requests that run at once
	maxBodyBytes         = 32 << 20 // size of the bodies of all running requests, in bytes
	maxLargeBodyBytes    = 64 << 20 // the same for Cost.LargeBody
	maxAnonymousRequests = 8        // unauthenticated requests that run at once on one connection
	// After maxAnonymousFailures unauthenticated requests, the server closes an HTTP/1 connection
	// with its next answer. After four times as many, it closes any connection at once.
	maxAnonymousFailures = 16
	acquireTimeout       = 2 * time.Second // how long a request waits for its part of a limit
)

// RequestLimiter limits how many requests run at once, for each caller and in total.
type RequestLimiter struct {
	running, bodies, heavy *Budget      // number of requests, bytes of their bodies, and sum of Cost.Heavy
	largeBodies            *Budget      // sum of Cost.LargeBody
	scans                  *fair.Budget // turns of the requests with Cost.Scan
	rejected               atomic.Int64 // number of requests that were rejected with ErrBusy
}

// NewRequestLimiter returns a RequestLimiter with the limits of one node.
func NewRequestLimiter() *RequestLimiter {
	return &RequestLimiter{
		running: NewBudget(maxRunning), bodies: NewBudget(maxBodyBytes), largeBodies: NewBudget(maxLargeBodyBytes),
		heavy: NewBudget(max(8, int64(2*Processors()))), scans: fair.NewBudget(Processors()),
	}
}

// RejectedCount returns how many requests were rejected with ErrBusy.
func (r *RequestLimiter) RejectedCount() int64 { return r.rejected.Load() }

// ScanWaits returns how many requests with Cost.Scan wait for a turn now, and how long all of them
// have waited so far.
func (r *RequestLimiter) ScanWaits() (waiting int, total time.Duration) { return r.scans.Waits() }

// Cost says what a request uses beside its place among the running requests.
type Cost struct {
	Body  int64 // how many bytes of the body are read at most
	Heavy int64 // 0 for most requests, 1 if the request can take long, 2 if it creates many records. Only few heavy requests run at once
	// LargeBody is like Body, up to 32 MiB. It has a limit of its own, so that small requests do
	// not wait for large ones.
	LargeBody int64
	// Scan is for a request that reads many records and changes none. Such requests take turns on
	// a part of the processors, team by team. Their work must use Call.Context.
	Scan bool
}

// Call is one request, from its arrival to its end. It is not safe for concurrent use.
type Call struct {
	all  *RequestLimiter
	conn *Conn // nil if the server does not use a Listener

	anonymous bool   // the caller has not authenticated, and the request is counted in conn.anonymous
	public    bool   // see AllowAnonymous
	caller    string // caller for whom the request is counted in all.running, or ""
	body      int64  // bytes that the request has taken from all.bodies
	largeBody int64  // the same for all.largeBodies
	heavy     int64  // amount that the request has taken from all.heavy

	heavyOwner string // for whom heavy is counted
	scan       fair.Call
	hasScanned bool
}

// Context returns the context for the work of the request. Through it, the services tell the call
// its caller's team, and pass on its turn (see Cost.Scan).
func (c *Call) Context(parent context.Context) context.Context { return fair.WithCall(parent, &c.scan) }

type connKey struct{}

// ConnContext is the value for http.Server.ConnContext. With it, functions of this package can find
// the connection of a request.
func ConnContext(ctx context.Context, conn net.Conn) context.Context {
	return context.WithValue(ctx, connKey{}, underTLS(conn))
}

// Begin counts a request that has just arrived. If a caller has authenticated on the connection,
// the request counts for that caller. Otherwise it is one of the few unauthenticated requests that
// a connection may have. The only error is ErrBusy. After an error the call has ended.
func (r *RequestLimiter) Begin(w http.ResponseWriter, request *http.Request) (*Call, error) {
	conn, _ := request.Context().Value(connKey{}).(*Conn)
	if conn != nil && conn.failures.Load() >= maxAnonymousFailures && request.ProtoMajor == 1 {
		w.Header().Set("Connection", "close") // with HTTP/2 the server would still read further requests for a while
	}
	return r.begin(conn)
}

// BeginOn is like Begin, for a server that does not use package http. Listener.Accept has returned
// conn.
func (r *RequestLimiter) BeginOn(conn net.Conn) (*Call, error) {
	limited, _ := underTLS(conn).(*Conn)
	return r.begin(limited)
}

func (r *RequestLimiter) begin(conn *Conn) (*Call, error) {
	c := &Call{all: r, conn: conn}
	if conn == nil {
		return c, nil
	}
	c.conn.begin()
	if owner := c.conn.CurrentCaller(); owner != "" {
		return c, c.count(owner)
	}
	c.anonymous = true
	if c.conn.anonymous.Add(1) > maxAnonymousRequests {
		return c, c.reject("a connection can have %d requests before its caller is known", maxAnonymousRequests)
	}
	return c, nil
}

// Admit counts a request for the caller that has authenticated. Call it before the body is read,
// and again for further costs. If other requests use what this request needs, Admit waits for up to
// 2 seconds for each part of cost, and 15 seconds for Cost.Scan. The only error is ErrBusy. After
// an error the call has ended.
func (c *Call) Admit(ctx context.Context, caller string, cost Cost) error {
	if c.caller != caller {
		c.uncount()
		if err := c.count(caller); err != nil {
			return err
		}
	}
	if c.conn != nil {
		c.conn.SetCaller(caller)
	}
	if !c.all.bodies.Acquire(ctx, acquireTimeout, caller, cost.Body) {
		return c.reject("a node takes %d MiB of bodies"+shared, maxBodyBytes>>20)
	}
	c.body += cost.Body
	if cost.LargeBody != 0 && !c.all.largeBodies.Acquire(ctx, acquireTimeout, caller, cost.LargeBody) {
		return c.reject("a node takes %d MiB of large bodies"+shared, maxLargeBodyBytes>>20)
	}
	c.largeBody += cost.LargeBody
	return c.admitWork(ctx, cost)
}

// admitWork is the part of Admit that is about processors.
func (c *Call) admitWork(ctx context.Context, cost Cost) error {
	if cost.Heavy != 0 && c.heavy == 0 {
		c.heavyOwner = c.caller
		if team := c.scan.Team(); team != (fair.Team{}) { // a team can make API keys
			c.heavyOwner = team.KeyRing + "/" + team.Other
		}
	}
	if !c.all.heavy.Acquire(ctx, acquireTimeout, c.heavyOwner, cost.Heavy) {
		return c.reject("this node runs %d requests that take long or create many records"+shared, c.all.heavy.size)
	}
	c.heavy += cost.Heavy
	if cost.Scan {
		c.hasScanned = true
		if err := c.scan.Start(ctx, c.all.scans, c.caller); err != nil {
			return c.reject("%v", err)
		}
	}
	return nil
}

// Caller returns the caller for whom the request is counted, or "" if nobody has authenticated on
// its connection.
func (c *Call) Caller() string { return c.caller }

// AllowAnonymous says that this request needs no authentication, so that the connection is not
// closed after many of them. Call it only if the answer is cheap.
func (c *Call) AllowAnonymous() { c.public = true }

// count counts the request as a running request of the caller.
func (c *Call) count(caller string) error {
	if !c.all.running.TryAcquire(caller, 1) {
		return c.reject("a node runs %d requests"+shared, maxRunning)
	}
	c.caller = caller
	return nil
}

// uncount ends what count or Begin has counted.
func (c *Call) uncount() {
	if c.anonymous {
		c.conn.anonymous.Add(-1)
		c.anonymous = false
	}
	if c.caller != "" {
		c.all.running.Release(c.caller, 1)
		c.caller = ""
	}
}

// shared ends the text about a limit that is a Budget.
const shared = ", and one caller gets at most half"

// reject ends the call, and returns ErrBusy with a text about the limit that was reached.
func (c *Call) reject(format string, limit any) error {
	c.End()
	c.all.rejected.Add(1)
	return fmt.Errorf("%w: "+format, ErrBusy, limit)
}

// End releases everything that the call uses. It may be called more than once.
func (c *Call) End() {
	c.EndBody()
	c.EndHeavy()
	if c.caller != "" && !c.hasScanned {
		c.all.scans.NoteShortCall(c.scan.Team(), c.caller)
	}
	if c.anonymous && !c.public && c.conn.failures.Add(1) > 4*maxAnonymousFailures {
		c.conn.evict()
	}
	c.uncount()
	if c.conn != nil {
		c.conn.end()
		c.conn = nil
	}
}

// EndBody releases Cost.Body and Cost.LargeBody before the end of the call. It is for a server that
// learns the size of a body only by reading it.
func (c *Call) EndBody() {
	if c.body != 0 {
		c.all.bodies.Release(c.caller, c.body)
		c.body = 0
	}
	if c.largeBody != 0 {
		c.all.largeBodies.Release(c.caller, c.largeBody)
		c.largeBody = 0
	}
}

// EndHeavy releases Cost.Heavy and Cost.Scan before the end of the call. Call it when the expensive
// work is done, since the rest may have to wait for the client.
func (c *Call) EndHeavy() {
	c.scan.End()
	if c.heavy != 0 {
		c.all.heavy.Release(c.heavyOwner, c.heavy)
		c.heavy = 0
	}
}

const (
	drainTimeout  = 50 * time.Millisecond // how long an answer waits for the rest of the request's body
	maxDrainBytes = 16 << 10              // how many bytes of the rest are read before the answer
	// lingerTime is how long the server reads the rest of the body after the answer. If it closed
	// the connection earlier, the client could miss the answer.
	lingerTime = 500 * time.Millisecond
)

// DrainBody prepares an answer that is sent before the request's body was read completely. If the
// rest of the body is small and has already arrived, the connection stays open. Otherwise, the
// server closes it after the answer. Call DrainBody before you write the answer.
func DrainBody(w http.ResponseWriter, r *http.Request) {
	if r.ProtoMajor != 1 || r.ContentLength == 0 {
		return // HTTP/2 closes only the stream of the request, and keeps the connection
	}
	fair.Pause(r.Context())
	control, deadline := http.NewResponseController(w), time.Now().Add(drainTimeout)
	if r.Header.Get("Expect") == "" && control.SetReadDeadline(deadline) == nil {
		_, err := io.CopyN(io.Discard, r.Body, maxDrainBytes)
		// After the body, net/http reads on to notice a closed connection. If that read has reached
		// the deadline on a busy machine, it has cancelled all later requests of the connection.
		if errors.Is(err, io.EOF) && control.SetReadDeadline(time.Time{}) == nil && time.Now().Before(deadline) {
			return
		}
	}
	_ = control.SetReadDeadline(time.Now().Add(lingerTime)) // if this fails, the server's own timeouts apply
	w.Header().Set("Connection", "close")
}

const (
	// How many HTTP/2 requests of a port may run, or wait until their answer is sent: of
	// authenticated and of unauthenticated clients. Each request takes about 30 KiB.
	maxPendingResponses   = 2048
	maxAnonymousResponses = 1024

	anonymousReadTimeout = 500 * time.Millisecond // time that an unauthenticated client has to read its answer
)

// LimitResponses limits how many answers wait for clients to read them. With HTTP/2, a client can
// send many requests on one connection and read no answer. A request counts until its answer was
// sent, and requests above the limit get no answer. An unauthenticated client that does not read an
// answer loses its connection.
//
// sender returns who has sent a request, or "" if that is not known. The http.Server must use
// ConnContext.
func LimitResponses(handler http.Handler, sender func(*http.Request) string) http.Handler {
	callers, strangers := NewBudget(maxPendingResponses), NewBudget(maxAnonymousResponses)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		conn, limited := r.Context().Value(connKey{}).(*Conn)
		if r.ProtoMajor < 2 || !limited {
			handler.ServeHTTP(w, r)
			return
		}
		conn.begin()
		defer conn.end()
		name, waiting := sender(r), callers
		if name == "" {
			name, waiting = r.RemoteAddr, strangers
		}
		if !waiting.TryAcquire(name, 1) {
			panic(http.ErrAbortHandler) // ends this request, but not the connection
		}
		defer waiting.Release(name, 1)
		handler.ServeHTTP(w, r)
		control, known := http.NewResponseController(w), waiting == callers || sender(r) != ""
		deadline := time.Now().Add(anonymousReadTimeout)
		if !known {
			_ = control.SetWriteDeadline(deadline) // if this fails, Flush fails too
		}
		// Flush waits while the client does not read. For HEAD it also fails at once, because the
		// body that the handler has written is not sent.
		if control.Flush() != nil && !known && (r.Method != http.MethodHead || time.Now().After(deadline)) {
			conn.evict()
		}
	})
}

// Caller returns the caller that has authenticated on the connection of a request, or "".
func Caller(r *http.Request) string {
	if conn, ok := r.Context().Value(connKey{}).(*Conn); ok {
		return conn.CurrentCaller()
	}
	return ""
}
