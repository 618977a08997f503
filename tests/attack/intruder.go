package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os/exec"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/hashicorp/raft"

	"tumbler/api/client"
	"tumbler/tests/fixtures/stolenfiles"
)

// Protocols at the port for other nodes. A client selects one with ALPN (RFC 7301).
const (
	raftProtocol  = "tumbler-raft/1"
	callProtocol  = "h2"
	frameProtocol = "tumbler-frames/1"
)

// hostOf returns the server name (SNI, RFC 6066) that a client must send to a member.
func hostOf(m client.Member) string { return m.ID + ".node.invalid" }

// replyTime is how long an intruder waits for an answer. The flag -short raises it.
var replyTime = 2 * time.Second

// intruder is somebody with a certificate from the cluster's certificate authority, and the private
// key of a node's Raft log.
type intruder struct {
	name string                           // for the output, such as "a removed node"
	node func(t *target) stolenfiles.Node // returns the certificate and the key of the log
	from func(t *target) client.Member    // returns the member that the intruder names as the sender of its Raft messages
}

func removedNode(t *target) stolenfiles.Node   { return t.removedNode }
func strangersNode(t *target) stolenfiles.Node { return t.strangers[0] }

var (
	removedMember = intruder{"a removed node", removedNode, func(t *target) client.Member {
		return client.Member{ID: t.removedNode.MemberID(removedNumber), Address: t.address(removedNumber, clusterPort)}
	}}
	neverJoined = intruder{"a node that never joined", strangersNode, func(t *target) client.Member {
		return client.Member{ID: t.strangers[0].MemberID(firstStranger), Address: t.address(firstStranger, clusterPort)}
	}}
	mallory = intruder{"a client", func(t *target) stolenfiles.Node { return t.mallory }, member3}
)

func member3(t *target) client.Member { return t.members[2] }

// callingIntruders returns the intruders that try to make calls between nodes.
func callingIntruders() []intruder { return []intruder{removedMember, neverJoined, mallory} }

// intruders returns the intruders that try to send Raft messages.
func intruders() []intruder {
	return append(callingIntruders(),
		intruder{"a removed node, as member 3,", removedNode, member3},
		intruder{"a node that never joined, as member 3,", strangersNode, member3},
		intruder{"member 2, as member 3,", func(t *target) stolenfiles.Node { return t.secondNode }, member3},
	)
}

// errEarlierConnClosed means that the node has closed a connection that the removed node opened
// before its removal.
var errEarlierConnClosed = errors.New("the node has closed the connection from before the removal")

// describeNoAnswer describes a connection on which the node sent no answer. It returns an error if
// the attempt did not reach the node, because then the attempt proves nothing.
func describeNoAnswer(err error) (saw string, unmade error) {
	if err == nil || errors.Is(err, io.EOF) {
		return "no answer, the connection is closed", nil
	}
	if !closedByNode(err) {
		unmade = fmt.Errorf("the attempt did not reach the node: %w", err)
	}
	return "no answer: " + err.Error(), unmade
}

// closedByNode reports whether an error shows that a node closed the connection, or rejected it by
// a TLS alert.
func closedByNode(err error) bool {
	var alert *net.OpError
	if errors.As(err, &alert) && alert.Op == "remote error" {
		return true
	}
	for _, closed := range []error{io.EOF, io.ErrUnexpectedEOF, syscall.EPIPE, syscall.ECONNRESET, errEarlierConnClosed, errCutOff} {
		if errors.Is(err, closed) {
			return true
		}
	}
	// net/http returns this text if the node closes the connection after the handshake.
	return strings.Contains(err.Error(), "client conn could not be established")
}

// dial connects to a member's port for other nodes.
func (i intruder) dial(ctx context.Context, t *target, to client.Member, protocol string) (*tls.Conn, error) {
	return i.dialAs(ctx, t, to, &tls.Config{ServerName: hostOf(to), NextProtos: []string{protocol}})
}

// dialAs connects like dial, with another TLS configuration.
func (i intruder) dialAs(ctx context.Context, t *target, to client.Member, config *tls.Config) (*tls.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, replyTime)
	defer cancel()
	return i.node(t).Dial(ctx, to.Address, config)
}

// strangerAttempts returns attempts to start a removed node again, to get a join token, and to
// connect to the port for other nodes and send random bytes.
func strangerAttempts() []attempt {
	member := intruder{node: func(t *target) stolenfiles.Node { return t.secondNode }}
	return []attempt{
		{name: "a removed node starts again with its old data directory", try: startRemoved},
		{name: "a removed node asks the administration for a join token", try: requestJoinToken(fmt.Sprintf("node-%d", removedNumber))},
		{name: "a node that never joined asks the administration for a join token", try: requestJoinToken(fmt.Sprintf("node-%d", firstStranger))},
		{name: "a node that never joined names no protocol", try: neverJoined.connectAndSendRandomBytes(&tls.Config{})},
		{name: "a node that never joined sends random bytes to Raft", try: neverJoined.connectAndSendRandomBytes(&tls.Config{NextProtos: []string{raftProtocol}})},
		{name: "a node that never joined speaks TLS 1.2", try: neverJoined.connectAndSendRandomBytes(&tls.Config{NextProtos: []string{raftProtocol}, MaxVersion: tls.VersionTLS12})},
		{name: "a member sends random bytes to Raft", try: member.connectAndSendRandomBytes(&tls.Config{NextProtos: []string{raftProtocol}})},
		{name: "a stranger sends random bytes without TLS", try: func(ctx context.Context, t *target) (string, error) {
			conn, err := (&net.Dialer{}).DialContext(ctx, "tcp", t.members[0].Address)
			if err != nil {
				return "", err
			}
			return sendRandomBytes(conn)
		}},
	}
}

// startRemoved starts the removed node, which was down when it was removed. It must end by itself.
func startRemoved(ctx context.Context, t *target) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, 2*callTimeout)
	defer cancel()
	out, err := t.Command(ctx, "node", "run", "--config", t.Dir+"/node-"+strconv.Itoa(removedNumber)+"/node.yaml").CombinedOutput()
	var ended *exec.ExitError
	if ctx.Err() != nil || !errors.As(err, &ended) || !bytes.Contains(out, []byte("was removed from its instance")) {
		return "it runs", fmt.Errorf("the removed node should end by itself with a message that it was removed: %w", err)
	}
	return "it ends by itself", nil
}

// requestJoinToken returns an attempt that asks the administration interface of a member for a join
// token, with the certificate of a node.
func requestJoinToken(certificate string) func(context.Context, *target) (string, error) {
	return func(ctx context.Context, t *target) (string, error) {
		admin, err := t.adminClient(certificate, 1)
		if err != nil {
			return "", err
		}
		defer admin.Close()
		_, err = admin.CreateToken(ctx, client.CreateTokenRequest{Unit: firstStranger})
		if err == nil {
			return "it gets a join token", errors.New("it can join the cluster")
		}
		var answer *client.Error
		if errors.As(err, &answer) {
			return answer.Message, nil
		}
		return describeNoAnswer(err)
	}
}

// connectAndSendRandomBytes returns an attempt that connects to a member with a TLS configuration,
// and sends random bytes.
func (i intruder) connectAndSendRandomBytes(config *tls.Config) func(context.Context, *target) (string, error) {
	return func(ctx context.Context, t *target) (string, error) {
		config.ServerName = hostOf(t.members[0])
		conn, err := i.dialAs(ctx, t, t.members[0], config)
		if err != nil {
			return describeNoAnswer(err)
		}
		return sendRandomBytes(conn)
	}
}

// sendRandomBytes sends random bytes until the connection ends. It returns an error if the node
// answers.
func sendRandomBytes(conn net.Conn) (string, error) {
	defer conn.Close()
	if err := conn.SetDeadline(time.Now().Add(replyTime)); err != nil {
		return "", err
	}
	// The first byte is no type of a Raft message. Otherwise the bytes could form one by chance,
	// which a node rightly answers if a member sends it.
	random := io.MultiReader(strings.NewReader("\xff"), rand.Reader)
	for range 64 {
		if _, err := io.CopyN(conn, random, 64<<10); err != nil {
			break
		}
	}
	answer, err := io.ReadAll(io.LimitReader(conn, 1<<10))
	if len(answer) > 0 && !strings.HasPrefix(string(answer), "\x15\x03") { // a TLS alert is no answer
		return "the node answers", fmt.Errorf("the answer starts with %.60q", answer)
	}
	return describeNoAnswer(err)
}

// earlierConnections are connections to a member that the removed node opened before its removal.
type earlierConnections struct {
	cluster string // ID of the cluster
	raft    *raftLink
	calls   *callClient
}

// openEarlierConnections opens the connections, and checks that the member at the other end
// answers.
func openEarlierConnections(ctx context.Context, t *target) (*earlierConnections, error) {
	o, i, to := &earlierConnections{}, removedMember, t.members[0]
	o.raft = newRaftLink(ctx, t, i, to, replyTime)
	// Term 0 is old, so Raft answers the message but does not act on it.
	if err := o.raft.AppendEntries("", o.raft.address(), &raft.AppendEntriesRequest{RPCHeader: o.raft.header}, &raft.AppendEntriesResponse{}); err != nil {
		return nil, fmt.Errorf("a node that is still a member gets no answer from Raft: %w", err)
	}
	o.calls = newCallClient(func(ctx context.Context) (*tls.Conn, error) { return i.dial(ctx, t, to, callProtocol) })
	_, answer, err := o.calls.call(ctx, to, "hello", strings.NewReader("{}"), 2)
	var hello struct {
		Cluster string `json:"cluster"`
	}
	if err := errors.Join(err, json.Unmarshal(answer, &hello)); err != nil {
		return nil, fmt.Errorf("a node that is still a member gets no answer to a call: %w", err)
	}
	o.cluster = hello.Cluster
	o.raft.connect = func() (net.Conn, error) { return nil, errEarlierConnClosed }
	o.calls.http.DialTLSContext = func(context.Context, string, string) (net.Conn, error) { return nil, errEarlierConnClosed }
	return o, nil
}

func (o *earlierConnections) close() {
	_ = o.raft.NetworkTransport.Close() // nothing is pending
	o.calls.http.CloseIdleConnections()
}
