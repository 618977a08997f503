package grep11

import (
	"net"
	"sync"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	"tumbler/overload"
)

// maxUnreadBytes is how many bytes of answers may wait for clients to read them. One caller gets at
// most half.
const maxUnreadBytes = 64 << 20

// established passes connections to gRPC whose TLS handshake is complete, and lets the handlers
// find them.
type established struct {
	credentials.TransportCredentials
	unread *overload.Budget
}

func (e established) ServerHandshake(conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	c := &connection{Conn: conn, address: conn.RemoteAddr().String(), budget: e.unread, unread: map[*unreadAnswer]struct{}{}}
	return c, c, nil
}

// connection is a client's connection.
type connection struct {
	net.Conn
	address string
	budget  *overload.Budget

	mu     sync.Mutex
	unread map[*unreadAnswer]struct{} // nil after Close
}

// AuthType implements credentials.AuthInfo.
func (*connection) AuthType() string { return "tls" }

// Close closes the connection, and with it go the answers that it has not sent.
func (c *connection) Close() error {
	c.mu.Lock()
	for a := range c.unread {
		c.budget.Release(a.caller, a.size)
	}
	c.unread = nil
	c.mu.Unlock()
	return c.Conn.Close()
}

// counted returns what a handler must send for an answer, or overload.ErrBusy. gRPC takes an answer
// at once, and keeps it until the client reads it. So a client that reads nothing could fill the
// node's memory, if large answers did not count until then.
func (c *connection) counted(caller string, answer proto.Message) (any, error) {
	size := proto.Size(answer)
	if mem.IsBelowBufferPoolingThreshold(size) { // gRPC would not say when it is done with it
		return answer, nil
	}
	a := &unreadAnswer{answer, c, caller, int64(size)}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.unread == nil || !c.budget.TryAcquire(caller, a.size) {
		return nil, overload.ErrBusy
	}
	c.unread[a] = struct{}{}
	return a, nil
}

// unreadAnswer is an answer that counts for its caller. It is the mem.BufferPool of its own bytes,
// since gRPC returns them to their pool when it has sent them.
type unreadAnswer struct {
	message proto.Message
	conn    *connection
	caller  string
	size    int64
}

func (*unreadAnswer) Get(size int) *[]byte { return new(make([]byte, size)) }

func (a *unreadAnswer) Put(*[]byte) {
	a.conn.mu.Lock()
	defer a.conn.mu.Unlock()
	if _, counts := a.conn.unread[a]; counts {
		delete(a.conn.unread, a)
		a.conn.budget.Release(a.caller, a.size)
	}
}

// codec is the usual one of gRPC, and also encodes an *unreadAnswer.
type codec struct{ encoding.CodecV2 }

func (c codec) Marshal(v any) (mem.BufferSlice, error) {
	a, ok := v.(*unreadAnswer)
	if !ok {
		return c.CodecV2.Marshal(v)
	}
	encoded, err := proto.Marshal(a.message)
	if err != nil {
		a.Put(nil)
		return nil, err
	}
	return mem.BufferSlice{mem.NewBuffer(&encoded, a)}, nil
}
