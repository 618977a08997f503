package cluster

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"log"
	"testing"
	"time"

	"github.com/hashicorp/go-msgpack/v2/codec"
	"github.com/hashicorp/memberlist"
	"github.com/hashicorp/raft"
)

// pushPullMessage encodes a message of memberlist. The header need not match the nodes.
func pushPullMessage(header pushPullHeader, nodes ...pushNodeState) []byte {
	message := bytes.NewBuffer([]byte{pushPullMsg})
	encoder := codec.NewEncoder(message, &codec.MsgpackHandle{})
	check(encoder.Encode(&header))
	for _, node := range nodes {
		check(encoder.Encode(&node))
	}
	return message.Bytes()
}

var protocolVersions = []byte{1, 5, 2, 0, 0, 0}

// TestInvalidGossipIsRejected: memberlist would panic, or allocate gigabytes.
func TestInvalidGossipIsRejected(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(2)
	const compressed, user = 9, 8
	for name, message := range map[string][]byte{
		"a version that is too short":   pushPullMessage(pushPullHeader{Nodes: 1}, pushNodeState{Name: "7", Vsn: []byte{1, 2}}),
		"a negative number of nodes":    pushPullMessage(pushPullHeader{Nodes: -1}),
		"too many nodes":                pushPullMessage(pushPullHeader{Nodes: 1 << 60}),
		"a large user state":            pushPullMessage(pushPullHeader{UserStateLen: 1 << 60}),
		"a node that is an array":       append(pushPullMessage(pushPullHeader{Nodes: 1}), 0x97, 0xa1, '1', 0, 0, 0, 0, 0, 0xa1, 1),
		"a compressed message":          {compressed, 0x82},
		"a compressed part":             {compoundMsg, 1, 0, 2, compressed, 0x82},
		"a compound message in another": {compoundMsg, 1, 0, 2, compoundMsg, 0},
		"a user message":                {user, 0x81},
		"an empty message":              {},
	} {
		for _, method := range []string{methodPacket, methodExchange} {
			if _, err := nodes[0].calls.callMember(f.ctx(), nodes[1].id, method, message); !errorContains(err, errInvalidGossip.Error()) {
				t.Errorf("%s in %s: got %v, want errInvalidGossip", name, method, err)
			}
		}
	}
	forged := gossipMeta{Address: "192.0.2.1:1", Key: nodes[1].memberships.signer.sign(nil).Key, Signature: make([]byte, 64)}
	alive := aliveDelegate{nodes[0].isMember, nodes[0].id}
	if err := alive.NotifyAlive(&memberlist.Node{Name: string(nodes[1].id), Addr: placeholderAddr.IP, Port: 1, PMin: 1, PMax: 5, PCur: 2,
		Meta: must(json.Marshal(forged))}); !errors.Is(err, errGossipMeta) {
		t.Errorf("a member changes the address of another one: got %v, want errGossipMeta", err)
	}
	if err := alive.NotifyAlive(&memberlist.Node{Name: string(nodes[1].id), Addr: placeholderAddr.IP, Port: 1,
		PMin: 200, PMax: 255}); !errors.Is(err, errInvalidGossip) {
		t.Errorf("a member changes the protocol version of another one: got %v, want errInvalidGossip", err)
	}
	f.waitFor("both nodes to be alive in gossip", func() bool { return len(nodes[0].gossip.alive()) == 2 && len(nodes[1].gossip.alive()) == 2 })
}

// FuzzGossipMessage passes accepted messages to memberlist, which must not panic or block. Messages
// of memberlist itself must be accepted.
func FuzzGossipMessage(f *testing.F) {
	whole := pushPullMessage(pushPullHeader{Nodes: 1, Join: true}, pushNodeState{Name: "2", Addr: []byte{127, 0, 0, 1}, Port: 1, Vsn: protocolVersions})
	if again, err := sanitizeExchange(whole); err != nil || !bytes.Equal(again, whole) {
		f.Fatalf("a valid message is changed or rejected: %q, %v", again, err)
	}
	f.Add(whole)
	f.Add(pushPullMessage(pushPullHeader{Nodes: 1}, pushNodeState{Name: "7", Vsn: []byte{1, 2}}))
	f.Add([]byte{compoundMsg, 1, 0, 2, 0, 0x80})
	for kind := range byte(16) {
		f.Add([]byte{kind, 0x80})
	}
	transport := newGossipTransport(&calls{isMember: func(raft.ServerID) bool { return false }})
	config := memberlist.DefaultLocalConfig()
	config.Name, config.Transport, config.Logger = "1", transport, log.New(io.Discard, "", 0)
	config.Alive = aliveDelegate{transport.calls.isMember, ""}
	list, err := memberlist.Create(config)
	if err != nil {
		f.Fatal(err)
	}
	f.Cleanup(func() { _ = list.Shutdown() })
	f.Fuzz(func(t *testing.T, message []byte) {
		_, _ = transport.handlePacket(t.Context(), Peer{}, message) // memberlist only logs what it rejects
		if _, err := transport.handleExchange(t.Context(), Peer{}, message); errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("memberlist neither answers an exchange nor closes it: %q", message)
		}
	})
}

func TestGossipRejectsNonMembers(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	member, stranger := f.cluster(1)[0], f.open(f.config(66))
	if _, err := member.gossip.transport.DialAddressTimeout(memberlist.Address{Name: string(stranger.id)}, time.Second); !errors.Is(err, ErrNotAuthorized) {
		t.Errorf("a member exchanges gossip with a node that is not a member: got %v, want ErrNotAuthorized", err)
	}
	if alive := member.gossip.alive(); len(alive) != 1 {
		t.Errorf("the live nodes are %v, want only the member", alive)
	}
}

func FuzzGossipMeta(f *testing.F) {
	f.Add([]byte(`{"a":"127.0.0.1:8444","k":"AQ==","s":"Ag=="}`))
	f.Add([]byte(`{"a":"127.0.0.1:8444"}}`))
	f.Add([]byte(`{"a":"127.0.0.1:8444"}]`))
	f.Fuzz(func(t *testing.T, b []byte) {
		m, err := decodeGossipMeta(b)
		if err != nil {
			return
		}
		if m.Address == "" || !bytes.Equal(must(json.Marshal(m)), b) {
			t.Errorf("%q is decoded as %+v, which has another encoding", b, m)
		}
	})
}
