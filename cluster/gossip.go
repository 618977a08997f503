package cluster

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/go-msgpack/v2/codec"
	"github.com/hashicorp/memberlist"
	"github.com/hashicorp/raft"
)

// gossip runs memberlist between the members. It shows which of them seem to be alive, and at which
// address. It never decides who is a member.
type gossip struct {
	list      *memberlist.Memberlist
	transport *gossipTransport
	live      *liveNodes
}

// liveNodes are the addresses of the nodes that memberlist reports as alive. (Memberlist.Members
// returns nodes that memberlist changes later, so reading them is a data race.)
type liveNodes struct {
	mu        sync.Mutex
	addresses map[raft.ServerID]string
}

// Memberlist calls NotifyJoin, NotifyUpdate and NotifyLeave when a node comes alive, changes its
// address, or is gone.

func (l *liveNodes) NotifyJoin(n *memberlist.Node)   { l.set(n, true) }
func (l *liveNodes) NotifyUpdate(n *memberlist.Node) { l.set(n, true) }
func (l *liveNodes) NotifyLeave(n *memberlist.Node)  { l.set(n, false) }

func (l *liveNodes) set(n *memberlist.Node, alive bool) {
	id := raft.ServerID(n.Name)
	meta, err := decodeGossipMeta(n.Meta)
	l.mu.Lock()
	defer l.mu.Unlock()
	if alive && err == nil {
		l.addresses[id] = meta.Address
	} else {
		delete(l.addresses, id)
	}
}

// gossipMeta is what a node tells the others about itself. It is signed, so that no other member
// can change it. The JSON names are short because memberlist repeats them often.
type gossipMeta struct {
	Address   string `json:"a"`
	Key       []byte `json:"k"` // public key of the node's log
	Signature []byte `json:"s"`
}

func (m gossipMeta) signingInput(id raft.ServerID) []byte {
	return fmt.Appendf(nil, "tumbler gossip %s %q", id, m.Address)
}

var errGossipMeta = errors.New("invalid node data in gossip")

// decodeGossipMeta accepts only the one encoding that openGossip writes.
func decodeGossipMeta(b []byte) (m gossipMeta, err error) {
	if err := json.Unmarshal(b, &m); err != nil {
		return gossipMeta{}, fmt.Errorf("%w: %w", errGossipMeta, err)
	}
	again, err := json.Marshal(m)
	if err != nil || !bytes.Equal(again, b) || m.Address == "" || len(b) > memberlist.MetaMaxSize {
		return gossipMeta{}, errGossipMeta
	}
	return m, nil
}

// gossipVersion is the version of memberlist's protocol that all nodes use.
const gossipVersion = memberlist.ProtocolVersion2Compatible

// openGossip starts memberlist. address is where other nodes reach this one.
func openGossip(address string, calls *calls, logger hclog.Logger) (*gossip, error) {
	own := gossipMeta{Address: address}
	signed := calls.creds.signer.sign(own.signingInput(calls.id))
	own.Key, own.Signature = signed.Key, signed.Value
	meta, err := json.Marshal(own)
	if err != nil {
		return nil, err
	}
	if len(meta) > memberlist.MetaMaxSize { // memberlist would panic
		return nil, &ConfigError{Key: "listen.advertise", Value: address, Err: ErrInvalidAddress, Hint: addressHint}
	}
	live := &liveNodes{addresses: map[raft.ServerID]string{}}
	transport := newGossipTransport(calls)
	conf := memberlist.DefaultLANConfig()
	conf.Name = string(calls.id)
	conf.ProtocolVersion = gossipVersion
	conf.RequireNodeNames = true
	conf.Transport = transport
	conf.DisableTcpPings = true    // they would use the same connections as packets
	conf.EnableCompression = false // a small compressed message could expand to gigabytes
	conf.Logger = lineLogger(logger)
	conf.Delegate = metaDelegate(meta)
	conf.Alive = aliveDelegate{calls.isMember, calls.id}
	conf.Events = live
	// Gossip takes about five seconds to drop a member. Cluster.Members notices a silent one
	// sooner.
	conf.ProbeInterval, conf.ProbeTimeout, conf.SuspicionMult = time.Second, 300*time.Millisecond, 3
	conf.GossipInterval = 400 * time.Millisecond
	conf.PushPullInterval = 15 * time.Second
	list, err := memberlist.Create(conf)
	if err != nil {
		return nil, errors.Join(fmt.Errorf("starting gossip: %w", err), transport.Shutdown())
	}
	return &gossip{list, transport, live}, nil
}

// exchangeWith exchanges the lists of known nodes with a member.
func (g *gossip) exchangeWith(id raft.ServerID) error {
	_, err := g.list.Join([]string{string(id) + "/" + placeholderAddr.String()})
	return err
}

// alive returns the addresses of the live nodes by id. This node is one of them.
func (g *gossip) alive() map[raft.ServerID]string {
	g.live.mu.Lock()
	defer g.live.mu.Unlock()
	return maps.Clone(g.live.addresses)
}

// Close tells the other members that this node leaves, and stops memberlist.
func (g *gossip) Close() error {
	_ = g.list.Leave(500 * time.Millisecond) // there may be no other live node
	return g.list.Shutdown()
}

// metaDelegate gives memberlist the gossipMeta of this node. It sends no other data.
type metaDelegate []byte

func (d metaDelegate) NodeMeta(int) []byte           { return d }
func (metaDelegate) NotifyMsg([]byte)                {}
func (metaDelegate) GetBroadcasts(int, int) [][]byte { return nil }
func (metaDelegate) LocalState(bool) []byte          { return nil }
func (metaDelegate) MergeRemoteState([]byte, bool)   {}

// aliveDelegate decides which nodes memberlist may list as alive: members, and this node itself,
// which may not be a member yet.
type aliveDelegate struct {
	isMember func(raft.ServerID) bool
	self     raft.ServerID
}

// NotifyAlive returns an error for a node that memberlist must not list: no member, another version
// of memberlist's protocol, or data that the node has not signed.
func (d aliveDelegate) NotifyAlive(n *memberlist.Node) error {
	if id := raft.ServerID(n.Name); id != d.self && !d.isMember(id) {
		return notMemberError(id)
	}
	if !n.Addr.Equal(placeholderAddr.IP) || int(n.Port) != placeholderAddr.Port || n.PMin > gossipVersion || n.PMax < gossipVersion || n.PCur != gossipVersion ||
		n.DMin != 0 || n.DCur != 0 {
		return errInvalidGossip // with one node of another version, memberlist would reject all others
	}
	meta, err := decodeGossipMeta(n.Meta)
	if err == nil && !(signature{meta.Key, meta.Signature}).verify(raft.ServerID(n.Name), meta.signingInput(raft.ServerID(n.Name))) {
		err = fmt.Errorf("%w: not signed by %s", errGossipMeta, n.Name)
	}
	return err
}

const (
	methodPacket   = "gossip-packet"
	methodExchange = "gossip-exchange"

	maxPacket       = 4 << 10         // bytes. Memberlist sends up to 1,400
	maxPackets      = 64              // packets that this node sends at the same time. Further ones are dropped
	packetTimeout   = time.Second     // after that a packet is lost
	exchangeTimeout = 2 * time.Second // for both messages of an exchange. It is short because memberlist makes one exchange after the other
)

// placeholderAddr is the address of every node in memberlist. The transport finds nodes by id
// instead.
var placeholderAddr = &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 1}

// gossipTransport sends memberlist's messages as calls between members, so that no other node can
// take part. Memberlist sends packets, which get no answer, and makes exchanges, with one message
// in each direction.
type gossipTransport struct {
	calls     *calls
	packets   chan *memberlist.Packet
	exchanges chan net.Conn
	sendSlots chan struct{} // has one element for each packet that is being sent
	ctx       context.Context
	stop      context.CancelFunc
}

func newGossipTransport(calls *calls) *gossipTransport {
	t := &gossipTransport{calls: calls, packets: make(chan *memberlist.Packet), exchanges: make(chan net.Conn), sendSlots: make(chan struct{}, maxPackets)}
	t.ctx, t.stop = context.WithCancel(context.Background())
	return t
}

// handlePacket passes a packet of another member to memberlist.
func (t *gossipTransport) handlePacket(ctx context.Context, _ Peer, body []byte) ([]byte, error) {
	if len(body) > maxPacket || !isValidPacket(body) {
		return nil, errInvalidGossip
	}
	select {
	case t.packets <- &memberlist.Packet{Buf: body, From: placeholderAddr, Timestamp: time.Now()}:
	case <-ctx.Done():
	case <-t.ctx.Done():
	}
	return nil, nil
}

// handleExchange passes the message of another member to memberlist, and returns the answer.
func (t *gossipTransport) handleExchange(ctx context.Context, _ Peer, body []byte) ([]byte, error) {
	message, err := sanitizeExchange(body)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, exchangeTimeout)
	defer cancel()
	conn := &exchangeConn{in: bytes.NewReader(message), answer: make(chan []byte, 1), closed: make(chan struct{})}
	select {
	case t.exchanges <- conn:
	case <-ctx.Done():
		return nil, ctx.Err()
	case <-t.ctx.Done():
		return nil, ErrShutdown
	}
	select {
	case answer := <-conn.answer:
		return answer, nil
	case <-conn.closed:
		return nil, errInvalidGossip
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// WriteToAddress sends a packet in the background. The packet can get lost.
func (t *gossipTransport) WriteToAddress(b []byte, to memberlist.Address) (time.Time, error) {
	id := raft.ServerID(to.Name)
	if !t.calls.isMember(id) { // no error, so that memberlist finds that the node does not answer, and removes it
		return time.Now(), nil
	}
	select {
	case t.sendSlots <- struct{}{}:
	default:
		return time.Now(), nil
	}
	packet := bytes.Clone(b)
	go func() {
		defer func() { <-t.sendSlots }()
		ctx, cancel := context.WithTimeout(t.ctx, packetTimeout)
		defer cancel()
		_, _ = t.calls.callMember(ctx, id, methodPacket, packet) // memberlist expects that packets get lost
	}()
	return time.Now(), nil
}

// DialAddressTimeout returns a connection for one exchange. It connects only when memberlist sends
// the message.
func (t *gossipTransport) DialAddressTimeout(to memberlist.Address, _ time.Duration) (net.Conn, error) {
	id := raft.ServerID(to.Name)
	if !t.calls.isMember(id) {
		return nil, notMemberError(id)
	}
	return &exchangeConn{closed: make(chan struct{}), call: func(message []byte) ([]byte, error) {
		ctx, cancel := context.WithTimeout(t.ctx, exchangeTimeout)
		defer cancel()
		answer, err := t.calls.callMember(ctx, id, methodExchange, message)
		if err != nil {
			return nil, err
		}
		return sanitizeExchange(answer)
	}}, nil
}

// exchangeConn is the connection that memberlist uses for an exchange, on either side. Memberlist
// writes each message with one call of Write.
type exchangeConn struct {
	in     *bytes.Reader                        // the message of the other side; nil before it has arrived
	call   func(message []byte) ([]byte, error) // only on the side that starts the exchange: sends the message and returns the answer
	answer chan []byte                          // only on the other side
	once   sync.Once
	closed chan struct{}
}

func (c *exchangeConn) Write(message []byte) (int, error) {
	if c.call == nil {
		select {
		case c.answer <- bytes.Clone(message):
			return len(message), nil
		default:
			return 0, errors.New("cluster: an exchange has only one answer")
		}
	}
	answer, err := c.call(message)
	if err != nil {
		return 0, err
	}
	c.in = bytes.NewReader(answer)
	return len(message), nil
}

func (c *exchangeConn) Read(b []byte) (int, error) {
	if c.in == nil {
		return 0, io.EOF
	}
	return c.in.Read(b)
}

func (c *exchangeConn) Close() error {
	c.once.Do(func() { close(c.closed) })
	return nil
}

// The deadlines are ignored, because the calls have their own.

func (*exchangeConn) LocalAddr() net.Addr              { return placeholderAddr }
func (*exchangeConn) RemoteAddr() net.Addr             { return placeholderAddr }
func (*exchangeConn) SetDeadline(time.Time) error      { return nil }
func (*exchangeConn) SetReadDeadline(time.Time) error  { return nil }
func (*exchangeConn) SetWriteDeadline(time.Time) error { return nil }

// The other methods of memberlist.Transport.

func (*gossipTransport) FinalAdvertiseAddr(string, int) (net.IP, int, error) {
	return placeholderAddr.IP, placeholderAddr.Port, nil
}

func (t *gossipTransport) WriteTo(b []byte, address string) (time.Time, error) {
	return t.WriteToAddress(b, memberlist.Address{Addr: address})
}

func (t *gossipTransport) DialTimeout(address string, timeout time.Duration) (net.Conn, error) {
	return t.DialAddressTimeout(memberlist.Address{Addr: address}, timeout)
}

func (t *gossipTransport) PacketCh() <-chan *memberlist.Packet { return t.packets }
func (t *gossipTransport) StreamCh() <-chan net.Conn           { return t.exchanges }

func (t *gossipTransport) Shutdown() error {
	t.stop()
	return nil
}

// Types of memberlist's messages, from its net.go. Types below deadMsg are questions, answers and
// the states of single nodes.
const (
	deadMsg     = 5
	pushPullMsg = 6  // all nodes that the sender knows; only in an exchange
	compoundMsg = 7  // several messages in one packet
	nackRespMsg = 11 // another member did not get an answer either
	hasCrcMsg   = 12 // 4 bytes of checksum and a message
	errMsg      = 13 // only in an exchange
)

// maxGossipNodes is the largest number of nodes in a pushPullMsg.
const maxGossipNodes = 1024

// errInvalidGossip rejects a message before it reaches memberlist, which does not check its input:
// wrong lengths make it panic, and a few compressed bytes expand to gigabytes. The host of a member
// can be compromised, so only the messages that nodes of a cluster send are accepted.
var errInvalidGossip = errors.New("invalid gossip message")

// isValidPacket reports whether a node of a cluster can have sent the packet.
func isValidPacket(message []byte) bool {
	if len(message) > 5 && message[0] == hasCrcMsg {
		message = message[5:]
	}
	if len(message) > 0 && message[0] == compoundMsg {
		return isValidCompound(message[1:])
	}
	return isValidMessage(message)
}

func isValidMessage(message []byte) bool {
	return len(message) > 0 && (message[0] <= deadMsg || message[0] == nackRespMsg)
}

// isValidCompound checks a compound message without its type. It consists of the number of messages
// (1 byte), their lengths (2 bytes each), and the messages.
func isValidCompound(parts []byte) bool {
	if len(parts) == 0 || len(parts) <= 2*int(parts[0]) {
		return false
	}
	lengths, rest := parts[1:1+2*int(parts[0])], parts[1+2*int(parts[0]):]
	for ; len(lengths) > 0; lengths = lengths[2:] {
		size := int(lengths[0])<<8 | int(lengths[1])
		if size > len(rest) || !isValidMessage(rest[:size]) {
			return false
		}
		rest = rest[size:]
	}
	return true
}

// These types have the fields of memberlist's types with the same names.
type (
	pushPullHeader struct {
		Nodes        int
		UserStateLen int
		Join         bool
	}
	pushNodeState struct {
		Name        string
		Addr        []byte
		Port        uint16
		Meta        []byte
		Incarnation uint32
		State       int
		Vsn         []byte // six versions
	}
)

// sanitizeExchange decodes and encodes a pushPullMsg, so that memberlist gets only valid fields. It
// returns an errMsg unchanged.
func sanitizeExchange(message []byte) ([]byte, error) {
	if len(message) == 0 || message[0] != pushPullMsg {
		if len(message) > 0 && message[0] == errMsg {
			return message, nil
		}
		return nil, errInvalidGossip
	}
	in := codec.NewDecoder(bytes.NewReader(message[1:]), &codec.MsgpackHandle{})
	var header pushPullHeader
	if err := in.Decode(&header); err != nil || header.Nodes < 0 || header.Nodes > maxGossipNodes || header.UserStateLen != 0 {
		return nil, errInvalidGossip
	}
	clean := bytes.NewBuffer([]byte{pushPullMsg})
	out := codec.NewEncoder(clean, &codec.MsgpackHandle{})
	if err := out.Encode(&header); err != nil {
		return nil, err
	}
	for range header.Nodes {
		var node pushNodeState
		if err := in.Decode(&node); err != nil || len(node.Vsn) != 6 {
			return nil, errInvalidGossip
		}
		if err := out.Encode(&node); err != nil {
			return nil, err
		}
	}
	return clean.Bytes(), nil
}
