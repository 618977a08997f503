// Package overload limits what callers can make a node hold: open connections, running requests,
// and memory for the bodies of requests.
//
// No caller can use up a limit alone: each caller gets at most as much as it leaves free for
// others. When too many connections are open, a new connection replaces the least useful one. So a
// client can also connect during a flood. A caller is identified by its API key or certificate.
// Until it has authenticated, it is identified by its network address.
//
// If the process has no file descriptor left for a file that it needs, OpenFile closes connections.
package overload

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"tumbler/certificate"
)

// Limits says how many connections may be open in each stage of a connection, from accepted to
// authenticated. A new connection replaces only connections of the same stage. If a limit is 0,
// connections that reach that stage are closed.
type Limits struct {
	Accepted      int // the client has sent nothing yet
	Handshaking   int // the TLS handshake is running
	Anonymous     int // the client may send requests, and has not authenticated yet
	Authenticated int // the client has authenticated
	PerCaller     int // how many of the authenticated connections may belong to one caller
}

// stage is the stage of a connection. It selects a limit of Limits.
type stage int

const (
	stageAccepted stage = iota
	stageHandshaking
	stageAnonymous
	stageAuthenticated
	stageCount
)

func (l Limits) forStage(s stage) int {
	return [stageCount]int{l.Accepted, l.Handshaking, l.Anonymous, l.Authenticated}[s]
}

// maxHandshake is how many bytes a client may send in a TLS handshake. Most of them are the
// client's certificate chain.
const maxHandshake = 32 << 10

var errHandshakeTooLong = fmt.Errorf("the TLS handshake is longer than %d bytes", maxHandshake)

// Connections is the set of open connections of one port. When a stage has too many connections, it
// closes the least useful one: a connection of the caller with the most connections, and an idle
// one if there is any. If the clients have not authenticated, it is a connection of a network with
// many connections. The methods of Connections are safe for concurrent use.
type Connections struct {
	Port    string // name of the port, for logs and metrics
	limits  func() Limits
	evicted atomic.Int64 // number of connections that were closed because of a limit

	mu        sync.Mutex
	byStage   [stageCount][]*Conn        // connections of each stage, in no order
	perHolder [stageCount]map[string]int // for each stage, the number of connections of each holder (see Conn.holder)
}

// NewConnections returns an empty set for a port. limits is called each time a connection changes
// its stage.
func NewConnections(port string, limits func() Limits) *Connections {
	c := &Connections{Port: port, limits: limits}
	for i := range c.perHolder {
		c.perHolder[i] = map[string]int{}
	}
	return c
}

// Conn is a connection that may be closed to make room for others.
type Conn struct {
	net.Conn
	all     *Connections
	network string // see NetworkOf

	first         [1]byte        // the first byte that the client sent. It is read before the handshake takes memory
	peeked        bool           // first was read from the client, and Read has not returned it yet
	received      int            // number of bytes that the client has sent in the handshake
	slot          *lifoSemaphore // the semaphore of which this connection has a slot, or nil
	handshakeDone bool

	certificate *x509.Certificate // verified certificate of the client, or nil if the client has sent none
	now         func() time.Time  // the clock that verified the certificate
	identity    string            // identity of the client, from ListenerConfig.Authenticate

	chain     []*x509.Certificate                  // see ClientChain
	accepted  atomic.Pointer[certificate.Accepted] // the verified chain of certificate, or nil
	keptUntil atomic.Pointer[time.Time]            // see KeepOpen

	running   atomic.Int32 // number of running requests
	anonymous atomic.Int32 // number of running requests whose caller has not authenticated yet
	failures  atomic.Int32 // number of requests that ended before their caller had authenticated
	lastUsed  atomic.Int64 // time when the last request began or ended, in nanoseconds since 1970

	// all.mu guards the fields below.
	stage  stage
	index  int    // index in all.byStage[stage], or -1 if the connection is not in it
	caller string // caller that has authenticated, or ""
	closed bool
}

// Add adds a connection to the set. handshake says that the connection needs a TLS handshake before
// its client may send requests.
func (c *Connections) Add(raw net.Conn, handshake bool) *Conn {
	conn := &Conn{Conn: raw, all: c, network: NetworkOf(raw.RemoteAddr().String()), index: -1}
	if handshake {
		conn.moveTo(stageAccepted, "")
	} else {
		conn.CompleteHandshake("")
	}
	return conn
}

// NetworkOf returns the IPv4 address of a client, or the first 64 bits of its IPv6 address, since
// one machine can use all addresses with the same first 64 bits. address also has the port.
func NetworkOf(address string) string {
	from, _ := netip.ParseAddrPort(address) // clients without an IP address count as one network
	ip := from.Addr().Unmap()
	if ip.Is6() {
		return netip.PrefixFrom(ip, 64).Masked().String()
	}
	return ip.String()
}

// CompleteHandshake records that the handshake of the connection is complete. owner is the caller
// that has authenticated, or "".
func (c *Conn) CompleteHandshake(owner string) {
	c.handshakeDone = true
	c.lastUsed.Store(time.Now().UnixNano())
	c.SetCaller(owner)
}

// SetCaller records which caller has authenticated on this connection.
func (c *Conn) SetCaller(owner string) {
	to := stageAuthenticated
	if owner == "" {
		to = stageAnonymous
	}
	c.moveTo(to, owner)
}

// CurrentCaller returns the caller that has authenticated on this connection, or "".
func (c *Conn) CurrentCaller() string {
	c.all.mu.Lock()
	defer c.all.mu.Unlock()
	return c.caller
}

// MarkInUse counts a connection as busy until it is closed, as if a request were running. It is for
// protocols other than HTTP. Listener.Accept must have returned conn.
func MarkInUse(conn net.Conn) {
	if own, ok := underTLS(conn).(*Conn); ok {
		own.begin()
	}
}

// underTLS returns the connection below a TLS connection. It returns any other connection
// unchanged.
func underTLS(conn net.Conn) net.Conn {
	if secure, ok := conn.(*tls.Conn); ok {
		return secure.NetConn()
	}
	return conn
}

func (c *Conn) begin() {
	c.running.Add(1)
	c.lastUsed.Store(time.Now().UnixNano())
}

func (c *Conn) end() {
	c.running.Add(-1)
	c.lastUsed.Store(time.Now().UnixNano())
}

// Count returns how many connections are open.
func (c *Connections) Count() (sum int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, open := range c.byStage {
		sum += len(open)
	}
	return sum
}

// EvictedCount returns how many connections were closed because of a limit: to make room for
// others, or because the client did not read answers or failed to authenticate too often.
func (c *Connections) EvictedCount() int64 { return c.evicted.Load() }

// evictOne closes the least useful connection of the earliest stage that has any.
func (c *Connections) evictOne() {
	c.mu.Lock()
	for s, open := range c.byStage {
		if len(open) > 0 {
			least := c.leastUseful(stage(s), "")
			least.removeFromStage()
			defer least.evict()
			break
		}
	}
	c.mu.Unlock()
}

// closeHandshaking closes the connections whose handshake is not complete.
func (c *Connections) closeHandshaking() {
	c.mu.Lock()
	all := slices.Concat(c.byStage[stageAccepted], c.byStage[stageHandshaking])
	c.mu.Unlock()
	for _, conn := range all {
		_ = conn.Close() // whoever uses the connection gets an error
	}
}

// moveTo moves the connection to a stage, and assigns it to the caller owner, or to nobody if owner
// is "". Before that, it closes other connections if the stage or the caller would have too many.
func (c *Conn) moveTo(to stage, owner string) {
	all := c.all
	all.mu.Lock()
	if c.closed || c.index >= 0 && c.stage == to && c.caller == owner {
		all.mu.Unlock()
		return
	}
	c.removeFromStage()
	limits := all.limits()
	if limits.forStage(to) == 0 || owner != "" && limits.PerCaller == 0 {
		all.mu.Unlock()
		c.evict()
		return
	}
	var surplus []*Conn
	push := func(owner string) {
		least := all.leastUseful(to, owner)
		least.removeFromStage()
		surplus = append(surplus, least)
	}
	for owner != "" && all.perHolder[to][owner] >= limits.PerCaller {
		push(owner)
	}
	for len(all.byStage[to]) >= limits.forStage(to) {
		push("")
	}
	c.stage, c.caller, c.index = to, owner, len(all.byStage[to])
	all.byStage[to] = append(all.byStage[to], c)
	all.perHolder[to][c.holder()]++
	all.mu.Unlock()
	for _, conn := range surplus {
		conn.evict()
	}
}

// holder returns who the connection is counted for: the caller that has authenticated or, if there
// is none, the network of the client.
func (c *Conn) holder() string { return cmp.Or(c.caller, c.network) }

// removeFromStage removes the connection from its stage. The caller holds all.mu.
func (c *Conn) removeFromStage() {
	if c.index < 0 {
		return
	}
	open, shares := c.all.byStage[c.stage], c.all.perHolder[c.stage]
	last := len(open) - 1
	open[c.index], open[last].index = open[last], c.index
	open[last] = nil
	c.all.byStage[c.stage] = open[:last]
	if shares[c.holder()]--; shares[c.holder()] == 0 {
		delete(shares, c.holder())
	}
	c.index, c.caller = -1, ""
}

// evictionCandidates is how many random connections leastUseful compares in stages without
// authenticated callers.
const evictionCandidates = 3

// leastUseful returns the connection of a stage that should be closed first. If owner is not "", it
// considers only connections of that caller. The stage must have at least one connection, and the
// caller of leastUseful holds c.mu.
//
// In stages without authenticated callers, leastUseful compares a few random connections. So a
// flood from one network mostly closes its own connections, and during a flood from many networks
// each client has a chance. If it compared all connections, a client in a network from which a part
// of the flood comes would hardly ever keep its connection.
func (c *Connections) leastUseful(s stage, owner string) (least *Conn) {
	among := c.byStage[s]
	if s < stageAuthenticated {
		among = make([]*Conn, evictionCandidates)
		for i := range among {
			among[i] = c.byStage[s][rand.IntN(len(c.byStage[s]))]
		}
	}
	for _, conn := range among {
		if (owner == "" || conn.caller == owner) && (least == nil || c.lessUseful(conn, least)) {
			least = conn
		}
	}
	return least
}

// lessUseful reports whether connection a should be closed before connection b. Both must be in the
// same stage.
func (c *Connections) lessUseful(a, b *Conn) bool {
	shares := c.perHolder[a.stage]
	if ofA, ofB := shares[a.holder()], shares[b.holder()]; ofA != ofB {
		return ofA > ofB
	}
	if idleA, idleB := a.running.Load() == 0, b.running.Load() == 0; idleA != idleB {
		return idleA
	}
	return a.lastUsed.Load() < b.lastUsed.Load()
}

// evict closes a connection because of a limit.
func (c *Conn) evict() {
	c.all.evicted.Add(1)
	_ = c.Close() // whoever uses the connection gets an error
}

// Close closes the connection and removes it from its set.
func (c *Conn) Close() error {
	c.all.mu.Lock()
	c.removeFromStage()
	c.closed = true
	c.all.mu.Unlock()
	return c.Conn.Close()
}

// awaitFirstByte waits until the client sends its first byte. The time until is the deadline.
func (c *Conn) awaitFirstByte(until time.Time) error {
	if err := c.SetReadDeadline(until); err != nil {
		return err
	}
	if _, err := c.Conn.Read(c.first[:]); err != nil {
		return err
	}
	c.peeked = true
	c.moveTo(stageHandshaking, "")
	return c.SetReadDeadline(time.Time{})
}

// releaseSlot releases the handshake slot of the connection, if it has one.
func (c *Conn) releaseSlot() {
	if c.slot != nil {
		c.slot.release()
		c.slot = nil
	}
}

// Write sends b to the client. During the handshake it first releases the handshake slot: when the
// server sends something, it has done the expensive part.
func (c *Conn) Write(b []byte) (int, error) {
	if !c.handshakeDone {
		c.releaseSlot()
	}
	return c.Conn.Write(b)
}

// Read receives bytes from the client. It returns an error if the client sends more than
// maxHandshake bytes in the handshake.
func (c *Conn) Read(b []byte) (int, error) {
	if c.peeked && len(b) > 0 {
		c.peeked = false
		return copy(b, c.first[:]), nil
	}
	if c.handshakeDone {
		return c.Conn.Read(b)
	}
	n, err := c.Conn.Read(b)
	if c.received += n; c.received > maxHandshake {
		return 0, errHandshakeTooLong
	}
	return n, err
}
