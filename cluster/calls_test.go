package cluster

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"tumbler/overload"
)

func TestCalls(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(2)
	for _, n := range nodes {
		n.Handle("echo", func(_ context.Context, peer Peer, body []byte) ([]byte, error) {
			if len(body) == 0 {
				return nil, fmt.Errorf("empty call from node %d", peer.Number)
			}
			return fmt.Appendf(nil, "%d says %s", peer.Number, body), nil
		})
	}
	for _, to := range []uint32{1, 2} {
		if got, err := nodes[0].Call(f.ctx(), to, "echo", []byte("hello")); err != nil || string(got) != "1 says hello" {
			t.Errorf("a call to node %d: got %q, %v", to, got, err)
		}
		if _, err := nodes[0].Call(f.ctx(), to, "echo", nil); !errorContains(err, "empty call from node 1") {
			t.Errorf("an error of the handler on node %d: got %v, want its message", to, err)
		}
		_, err := nodes[0].Call(f.ctx(), to, "nothing", nil)
		f.isError(err, ErrUnknownMethod)
	}
	_, err := nodes[0].Call(f.ctx(), 3, "echo", nil)
	f.isError(err, ErrUnreachable)
	f.isError(err, ErrNotMember)
	_, err = nodes[0].Call(f.ctx(), 2, "echo", make([]byte, maxBody+1))
	f.isError(err, ErrTooLarge)
	big := bytes.Repeat([]byte("x"), 5<<20)
	if got, err := nodes[1].Call(f.ctx(), 1, "echo", big); err != nil || len(got) != len(big)+len("2 says ") {
		t.Errorf("a large call: got %d bytes, %v", len(got), err)
	}
	var remote *RemoteError
	_, err = nodes[1].Call(f.ctx(), 1, "echo", nil)
	if !errors.As(err, &remote) || remote.Node != 1 {
		t.Errorf("an error of a handler on another node: got %v, want a RemoteError of node 1", err)
	}
	f.kill(nodes[1])
	_, err = nodes[0].Call(f.ctx(), 2, "echo", nil)
	f.isError(err, ErrUnreachable)
}

// TestCallPermissions: a node that is not a member can call only the methods in open.
// docs/reference/formats.md lists all methods.
func TestCallPermissions(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	member := f.cluster(1)[0]
	member.Handle("a-call", func(context.Context, Peer, []byte) ([]byte, error) { return nil, nil })
	stranger := f.open(f.config(66))
	open := []string{methodHello, methodJoin, methodWelcome}
	for method := range member.calls.handlers {
		_, err := stranger.calls.callAddress(f.ctx(), member.Address(), method, []byte("{}"))
		if refused := errors.Is(err, ErrNotAuthorized) && errorContains(err, nodeName(stranger.id)); refused == slices.Contains(open, method) {
			t.Errorf("a node that is not a member called %s: got %v", method, err)
		}
	}
	inTime, cancel := context.WithTimeout(f.ctx(), 20*time.Second)
	defer cancel()
	body, _ := io.Pipe() // nothing is ever written to it
	response, err := stranger.calls.client.RoundTrip(must(http.NewRequestWithContext(inTime, http.MethodPost,
		"https://"+member.Address()+pathPrefix+methodPropose, body)))
	if err != nil {
		t.Fatalf("the node reads the body of a call that it must reject: %v", err)
	}
	response.Body.Close()
	f.waitFor("an answer on a new connection", func() bool {
		_, err = stranger.calls.callAddress(f.ctx(), member.Address(), methodJoin, make([]byte, maxNonMemberBody+1))
		return !errors.Is(err, ErrUnreachable)
	})
	f.isError(err, ErrTooLarge)
}

// TestRemovedNodeCannotFinishCall: the node is removed while it sends a command.
func TestRemovedNodeCannotFinishCall(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(3)
	leader := f.leader(nodes...)
	gone := others(nodes, leader)[0]
	body, rest := io.Pipe()
	request := must(http.NewRequestWithContext(f.ctx(), http.MethodPost, "https://"+memberHost(leader.id)+":1"+pathPrefix+methodPropose, body))
	answered := make(chan int, 1)
	go func() {
		response, err := gone.calls.client.RoundTrip(request)
		if err != nil {
			answered <- 0 // the leader has closed the connection
			return
		}
		response.Body.Close()
		answered <- response.StatusCode
	}()
	command := encodeProposal([]byte("forged"), nil)
	_ = must(rest.Write(command[:1]))
	f.remove(leader, gone.Number())
	f.waitFor("the leader to know that the node was removed", func() bool { return !leader.isMember(gone.id) })
	_, _ = rest.Write(command[1:]) // fails if the leader has already ended the call
	check(rest.Close())
	if status := <-answered; status == http.StatusOK || leader.fsm.Count("forged") != 0 {
		t.Errorf("the leader accepted the command of a removed node: HTTP status %d", status)
	}
}

// TestRequestBodiesAreBounded: a member announces many large requests, and sends only one byte of
// each. The other node rejects most of them, and does not allocate the announced size.
func TestRequestBodiesAreBounded(t *testing.T) {
	f := newFixture(t)
	nodes := f.cluster(2)
	var before runtime.MemStats
	runtime.ReadMemStats(&before)
	allocated := func() uint64 {
		var now runtime.MemStats
		runtime.ReadMemStats(&now)
		return (now.TotalAlloc - before.TotalAlloc) >> 20
	}
	const calls = 100
	var rejected atomic.Int64
	ctx, cancel := context.WithCancel(f.ctx())
	var all sync.WaitGroup
	for range calls {
		all.Go(func() {
			body, end := io.Pipe()
			context.AfterFunc(ctx, func() { end.Close() })
			go func() { _, _ = end.Write([]byte{0}) }()
			request := must(http.NewRequestWithContext(ctx, http.MethodPost, "https://"+memberHost(nodes[1].id)+":1"+pathPrefix+methodPropose, body))
			request.ContentLength = maxBody
			if response, err := nodes[0].calls.client.RoundTrip(request); err == nil {
				response.Body.Close()
				rejected.Add(1)
			}
		})
	}
	f.waitFor("most calls to be rejected", func() bool { return rejected.Load() >= calls-maxTotalBodies/maxBody || allocated() > 400 })
	f.propose(nodes[0], "meanwhile")
	cancel()
	all.Wait()
	if size := allocated(); size > 400 {
		t.Errorf("%d received bytes take %d MiB of memory", calls, size)
	}
}

// TestNonMembersCannotExhaustNode: a node that is not a member sends many requests that never end.
// It also sends an address to which the leader must not connect.
func TestNonMembersCannotExhaustNode(t *testing.T) {
	f := newFixture(t)
	config := f.config(1)
	config.callTimeout = time.Second
	member := f.open(config)
	f.noError(member.Bootstrap(f.ctx()))
	stranger := f.open(f.config(66))
	const many, wanted = 100, 100 - maxNonMemberCalls
	send := func(method string) ([]byte, error) {
		body, _ := io.Pipe() // nothing is ever written to it
		request := must(http.NewRequestWithContext(f.ctx(), http.MethodPost, "https://"+member.Address()+pathPrefix+method, body))
		request.ContentLength = maxNonMemberBody
		response, err := stranger.calls.client.RoundTrip(request)
		if err != nil {
			return nil, err
		}
		defer response.Body.Close()
		return io.ReadAll(response.Body)
	}
	flood := func(method string) (rejected, unanswered int64) {
		if method == methodPropose { // the comparison of memberships takes long
			member.compareMu.Lock()
		}
		var busy, lost atomic.Int64
		var all sync.WaitGroup
		for range many {
			all.Go(func() {
				if answer, err := send(method); err != nil {
					lost.Add(1)
				} else if errors.Is(decodeError(answer, 1, method), overload.ErrBusy) {
					busy.Add(1)
				}
			})
		}
		if method == methodPropose {
			unlock := sync.OnceFunc(member.compareMu.Unlock)
			defer unlock() // also if the test fails
			f.waitFor("most requests to be rejected", func() bool { return busy.Load()+lost.Load() >= wanted })
			unlock()
		}
		all.Wait()
		return busy.Load(), lost.Load()
	}
	for _, method := range []string{methodJoin, methodPropose} { // one for any node, and one for members only
		// On a busy machine the stranger can read so late that the node closes the connection.
		var rejected, unanswered int64
		f.waitFor("a flood whose answers arrive", func() bool {
			rejected, unanswered = flood(method)
			return rejected >= wanted || unanswered == 0
		})
		if rejected < wanted || rejected == many {
			t.Fatalf("%s: %d of %d requests were rejected with ErrBusy", method, rejected, many)
		}
	}

	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	connected := make(chan struct{})
	go func() {
		if conn, err := listener.Accept(); err == nil {
			conn.Close()
			close(connected)
		}
	}()
	request := joinRequest{ID: string(stranger.id), Address: listener.Addr().String(), Cluster: member.clusterID(), Token: "wrong"}
	var err error
	f.waitFor("an answer on another new connection", func() bool {
		_, err = stranger.calls.callAddress(f.ctx(), member.Address(), methodJoin, must(json.Marshal(request)))
		return !errors.Is(err, ErrUnreachable)
	})
	f.isError(err, ErrNotAdmitted)
	listener.Close()
	select {
	case <-connected:
		t.Error("the leader connected to an address from a node without a valid token")
	default:
	}
}

// TestBurstOfCallsUsesFewConnections: without a limit, each concurrent call opens a connection if
// there is none, and the other node closes connections that are in use. Here the nodes may open
// only a few files.
func TestBurstOfCallsUsesFewConnections(t *testing.T) {
	var limit syscall.Rlimit
	check(syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit))
	check(syscall.Setrlimit(syscall.RLIMIT_NOFILE, &syscall.Rlimit{Cur: min(1024, limit.Cur), Max: limit.Max}))
	defer func() { check(syscall.Setrlimit(syscall.RLIMIT_NOFILE, &limit)) }()
	f := newFixture(t)
	nodes := f.steadyCluster(2)
	leader := f.leader(nodes...)
	other := others(nodes, leader)[0]
	leader.Handle("burst", func(context.Context, Peer, []byte) ([]byte, error) { return nil, nil })
	var dialed atomic.Int64
	count := func(string) { dialed.Add(1) }
	f.network.onDial.Store(&count)
	for range 5 {
		other.calls.client.CloseIdleConnections()
		term := leader.raft.CurrentTerm()
		var all sync.WaitGroup
		for range 300 {
			all.Go(func() {
				if _, err := other.Call(f.ctx(), leader.Number(), "burst", nil); err != nil {
					t.Error(err)
				}
			})
		}
		all.Wait()
		if now := leader.raft.CurrentTerm(); now != term {
			t.Errorf("the cluster lost its leader: term %d became %d", term, now)
		}
	}
	if n := dialed.Load(); n > 5*maxConns*2 {
		t.Errorf("%d connections were made for 5 bursts", n)
	}
}

// TestErrorMessagesAreTruncated: otherwise a node that is not a member could make this one keep
// many long answers in memory.
func TestErrorMessagesAreTruncated(t *testing.T) {
	_, err := parseMemberID(raft.ServerID(strings.Repeat("<", maxNonMemberBody)))
	if n := len(encodeError(err, 0)); n > 8*maxMessage {
		t.Errorf("the encoded error has %d bytes", n)
	}
}

func FuzzWireError(f *testing.F) {
	f.Add(encodeError(errNotLeader, 3))
	f.Add([]byte("plain text"))
	f.Fuzz(func(t *testing.T, b []byte) {
		if err := decodeError(b, 1, "x"); err.Message == "" {
			t.Error("an error without a message")
		}
	})
}

// FuzzCalls decodes the JSON in calls between nodes, and checks that encoding it again does not
// change its meaning. Unknown fields are allowed.
func FuzzCalls(f *testing.F) {
	f.Add([]byte(`{"id":"2-0123456789abcdef0123456789abcdef","cluster":"00","address":"127.0.0.1:8444","token":"x"}`))
	f.Add([]byte(`{"last":9,"applied":8,"latency":7,"lag":6}`))
	f.Add([]byte(`{"message":"gone","code":"not-member","leader":3}`))
	f.Fuzz(func(t *testing.T, b []byte) {
		checkJSONRoundTrip[helloRequest](t, b)
		checkJSONRoundTrip[helloAnswer](t, b)
		checkJSONRoundTrip[joinRequest](t, b)
		checkJSONRoundTrip[welcomeRequest](t, b)
		checkJSONRoundTrip[membershipRequest](t, b)
		checkJSONRoundTrip[membershipAnswer](t, b)
		checkJSONRoundTrip[signedAnswer](t, b)
		checkJSONRoundTrip[relayRequest](t, b)
		checkJSONRoundTrip[logMarkRecord](t, b)
		checkJSONRoundTrip[memberProgress](t, b)
		checkJSONRoundTrip[Backpressure](t, b)
		checkJSONRoundTrip[wireError](t, b)
	})
}

func checkJSONRoundTrip[T any](t *testing.T, b []byte) {
	t.Helper()
	var first, second T
	if json.Unmarshal(b, &first) != nil {
		return
	}
	written := must(json.Marshal(first))
	if err := json.Unmarshal(written, &second); err != nil || !bytes.Equal(must(json.Marshal(second)), written) {
		t.Errorf("%q is encoded as %s, which is decoded as %+v, %v", b, written, second, err)
	}
}

// TestGoldenFormats: nodes of other releases must be able to read these formats.
func TestGoldenFormats(t *testing.T) {
	for name, got := range map[string][]byte{
		"proposal":    encodeProposal([]byte("data"), []byte("table")),
		"error.json":  encodeError(&RemoteError{Node: 2, Method: "x", Message: "gone", kind: ErrNotMember}, 3),
		"gossip.json": must(json.Marshal(gossipMeta{Address: "127.0.0.1:8444", Key: []byte{1}, Signature: []byte{2}})),
	} {
		if want := must(os.ReadFile(filepath.Join("testdata", name))); !bytes.Equal(got, want) {
			t.Errorf("%s: got\n%q, want\n%q", name, got, want)
		}
	}
}
