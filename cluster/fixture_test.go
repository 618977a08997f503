package cluster

import (
	"bytes"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/cluster/storage"
	"tumbler/tests/fixtures/authority"
)

// issueCertificate returns the files of a new certificate with a URI, for instance
// tumbler://node/1.
func issueCertificate(ca *authority.CA, uri string, usage ...x509.ExtKeyUsage) TLSFiles {
	files := ca.Issue(uri, usage...)
	return TLSFiles{Certificate: files.Cert, Key: files.Key, CA: files.CA}
}

// testNetwork is the network of a test. It can disconnect any two nodes.
type testNetwork struct {
	mu        sync.Mutex
	hosts     map[string]uint32 // node by address
	separated map[[2]uint32]bool
	conns     map[*testConn]bool
	paused    map[uint32]chan struct{} // by the number of a paused node. The channel is closed when the node resumes

	onDial atomic.Pointer[func(address string)] // called before each connection
}

type testConn struct {
	net.Conn
	network *testNetwork
	ends    [2]uint32
	dialer  uint32
}

func newTestNetwork() *testNetwork {
	return &testNetwork{hosts: map[string]uint32{}, separated: map[[2]uint32]bool{}, conns: map[*testConn]bool{}, paused: map[uint32]chan struct{}{}}
}

// Pause makes a node look like a stopped process to the others. The answers to the node's earlier
// requests wait, and arrive when resume is called. Everything that the node sends is lost, and
// nobody can connect to it.
func (w *testNetwork) Pause(a uint32, others ...uint32) (resume func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	hold := make(chan struct{})
	w.paused[a] = hold
	for _, b := range others {
		w.separated[pair(a, b)] = true
	}
	for conn := range w.conns {
		if w.separated[conn.ends] && conn.dialer != a {
			conn.Conn.Close()
			delete(w.conns, conn)
		}
	}
	return sync.OnceFunc(func() { close(hold) })
}

func (w *testConn) pausedUntil() chan struct{} {
	w.network.mu.Lock()
	defer w.network.mu.Unlock()
	return w.network.paused[w.dialer]
}

func (w *testConn) Read(b []byte) (int, error) {
	n, err := w.Conn.Read(b)
	if hold := w.pausedUntil(); hold != nil {
		<-hold
	}
	return n, err
}

func (w *testConn) Write(b []byte) (int, error) {
	if w.pausedUntil() != nil {
		return len(b), nil
	}
	return w.Conn.Write(b)
}

func pair(a, b uint32) [2]uint32 { return [2]uint32{min(a, b), max(a, b)} }

// Cut disconnects a node from the others.
func (w *testNetwork) Cut(a uint32, others ...uint32) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, b := range others {
		w.separated[pair(a, b)] = true
	}
	for conn := range w.conns {
		if w.separated[conn.ends] {
			conn.Conn.Close()
			delete(w.conns, conn)
		}
	}
}

// Heal connects all nodes again.
func (w *testNetwork) Heal() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.separated = map[[2]uint32]bool{}
}

// nodeNetwork is the network as one node sees it.
type nodeNetwork struct {
	*testNetwork
	number uint32
}

func (f nodeNetwork) Listen(ctx context.Context, address string) (net.Listener, error) {
	l, err := tcp{}.Listen(ctx, address)
	if err == nil {
		f.mu.Lock()
		f.hosts[l.Addr().String()] = f.number
		f.mu.Unlock()
	}
	return l, err
}

func (f nodeNetwork) Dial(ctx context.Context, address string) (net.Conn, error) {
	if dialing := f.onDial.Load(); dialing != nil {
		(*dialing)(address)
	}
	f.mu.Lock()
	ends := pair(f.number, f.hosts[address])
	cut := f.separated[ends]
	f.mu.Unlock()
	if cut {
		return nil, errors.New("the test cut this connection")
	}
	conn, err := tcp{}.Dial(ctx, address)
	if err != nil {
		return nil, err
	}
	out := &testConn{conn, f.testNetwork, ends, f.number}
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.separated[ends] {
		return nil, errors.Join(errors.New("the test cut this connection meanwhile"), conn.Close())
	}
	f.conns[out] = true
	return out, nil
}

func (w *testConn) Close() error {
	w.network.mu.Lock()
	delete(w.network.conns, w)
	w.network.mu.Unlock()
	return w.Conn.Close()
}

// fixture has the nodes of one test, and closes them at its end.
type fixture struct {
	t               testing.TB
	ca              *authority.CA
	network         *testNetwork
	nodes           map[uint32]*node
	clientLatencies [16]atomic.Int64 // Config.ClientLatency by node
}

type node struct {
	*Cluster
	fsm    *testFSM
	config Config
}

const goodToken = "let me in"

func newFixture(t testing.TB) *fixture {
	t.Helper()
	f := &fixture{t: t, ca: authority.New(t), network: newTestNetwork(), nodes: map[uint32]*node{}}
	t.Cleanup(func() {
		for _, n := range f.nodes {
			if err := n.Close(); err != nil {
				t.Errorf("closing node %d: %v", n.Number(), err)
			}
		}
	})
	return f
}

func (f *fixture) config(number uint32) Config {
	admit := func(_ context.Context, number uint32, token string) error {
		if token != goodToken {
			return fmt.Errorf("node %d has no good token", number)
		}
		return nil
	}
	return Config{
		Number: number, Dir: filepath.Join(f.t.TempDir(), "raft"), Address: "127.0.0.1:0",
		TLS:              issueCertificate(f.ca, fmt.Sprintf("tumbler://node/%d", number)),
		HeartbeatTimeout: 400 * time.Millisecond, ElectionTimeout: 400 * time.Millisecond,
		Admit:         admit,
		ClientLatency: func() time.Duration { return time.Duration(f.clientLatencies[number].Load()) },
		Logger:        testLogger(f.t, number),
		network:       nodeNetwork{f.network, number},
	}
}

func testLogger(t testing.TB, number uint32) hclog.Logger {
	level := hclog.LevelFromString(os.Getenv("CLUSTER_TEST_LOG"))
	if level == hclog.NoLevel {
		level = hclog.Off
	}
	return hclog.New(&hclog.LoggerOptions{Name: fmt.Sprintf("%s/%d", t.Name(), number), Level: level, Output: os.Stderr})
}

// open starts a node on its directory, with a new state machine.
func (f *fixture) open(config Config) *node {
	f.t.Helper()
	n, err := f.tryOpen(config)
	if err != nil {
		f.t.Fatalf("opening node %d: %v", config.Number, err)
	}
	return n
}

func (f *fixture) tryOpen(config Config) (*node, error) {
	fsm := newTestFSM(config.Dir)
	config.FSM, config.Recover = fsm, fsm.Recover
	c, err := Open(config)
	if err != nil {
		return nil, err
	}
	config.Address = c.Address() // the same port after a restart
	n := &node{c, fsm, config}
	f.nodes[config.Number] = n
	return n, nil
}

// cluster starts a cluster of the nodes 1 to n.
func (f *fixture) cluster(n uint32) []*node {
	f.t.Helper()
	first := f.open(f.config(1))
	f.noError(first.Bootstrap(f.ctx()))
	nodes := []*node{first}
	for number := uint32(2); number <= n; number++ {
		nodes = append(nodes, f.open(f.config(number)))
		f.noError(nodes[number-1].Join(f.ctx(), nodes[number-2].Address(), goodToken))
	}
	return nodes
}

// steadyCluster is like cluster, for tests in which the leader must stay. Its timeouts are so long
// that a busy machine causes no election. n is at least 2. The changes apply to every node.
func (f *fixture) steadyCluster(n uint32, changes ...func(*Config)) []*node {
	f.t.Helper()
	openSteady := func(config Config) *node {
		config.HeartbeatTimeout, config.ElectionTimeout, config.commitTimeout = 5*time.Second, 5*time.Second, 200*time.Millisecond
		for _, change := range changes {
			change(&config)
		}
		return f.open(config)
	}
	nodes := f.cluster(1) // with short timeouts at first, so that the first election comes soon
	for number := uint32(2); number <= n; number++ {
		nodes = append(nodes, openSteady(f.config(number)))
		f.noError(nodes[number-1].Join(f.ctx(), nodes[0].Address(), goodToken))
	}
	f.transfer(nodes[0], 2)
	nodes[0] = openSteady(f.kill(nodes[0]).config)
	f.noError(nodes[0].ReadIndex(f.ctx()))
	return nodes
}

// transfer asks a node to make the node with this number the leader. It tries again if that takes
// longer than an election timeout.
func (f *fixture) transfer(asked *node, number uint32) {
	f.t.Helper()
	var err error
	f.waitFor("the transfer of the leadership", func() bool {
		err = asked.TransferLeadership(f.ctx(), number)
		return !errors.Is(err, ErrUnreachable)
	})
	f.noError(err)
}

// remove asks a node to remove the member with this number. It tries again if the voters take
// longer than removalTimeout to agree.
func (f *fixture) remove(asked *node, number uint32) {
	f.t.Helper()
	var err error
	f.waitFor("the voters to agree to the removal", func() bool {
		err = asked.Remove(f.ctx(), number)
		return !errors.Is(err, ErrNoMajority)
	})
	f.noError(err)
}

// stop closes a node.
func (f *fixture) stop(n *node) {
	f.t.Helper()
	f.noError(n.Close())
	delete(f.nodes, n.Number())
}

// kill closes a node without a transfer of its leadership.
func (f *fixture) kill(n *node) *node {
	f.t.Helper()
	n.closeOnce.Do(func() {})
	f.noError(n.closeAll())
	delete(f.nodes, n.Number())
	return n
}

func (f *fixture) restart(n *node) *node {
	f.t.Helper()
	return f.open(n.config)
}

func (f *fixture) ctx() context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	f.t.Cleanup(cancel)
	return ctx
}

func (f *fixture) noError(err error) {
	f.t.Helper()
	if err != nil {
		f.t.Fatal(err)
	}
}

func (f *fixture) isError(err, want error) {
	f.t.Helper()
	if !errors.Is(err, want) {
		f.t.Fatalf("got %v, want %v", err, want)
	}
}

// waitFor polls until a condition is true.
func (f *fixture) waitFor(what string, condition func() bool) {
	f.t.Helper()
	deadline := time.NewTimer(time.Minute)
	defer deadline.Stop()
	ticker := time.NewTicker(5 * time.Millisecond)
	defer ticker.Stop()
	for !condition() {
		select {
		case <-ticker.C:
		case <-deadline.C:
			for number, n := range f.nodes {
				f.t.Logf("node %d: %v in term %d, with %d entries. Its error: %v", number, n.raft.State(), n.raft.CurrentTerm(), n.raft.LastIndex(), n.Err())
			}
			f.t.Fatalf("waited a minute for %s", what)
		}
	}
}

// leader waits until all nodes know the same leader, and returns it.
func (f *fixture) leader(nodes ...*node) *node {
	f.t.Helper()
	var leader *node
	f.waitFor("all nodes to know the same leader", func() bool {
		leader = nil
		number, ok := nodes[0].Leader()
		for _, n := range nodes {
			if got, _ := n.Leader(); !ok || got != number {
				return false
			}
			if n.Number() == number {
				leader = n
			}
		}
		return leader != nil
	})
	return leader
}

func (f *fixture) propose(n *node, word string) string {
	f.t.Helper()
	answer, err := n.Propose(f.ctx(), []byte(word), nil)
	f.noError(err)
	return string(answer)
}

func bigTable() []byte { return bytes.Repeat([]byte("0123456789abcdef"), 32<<10) }

func tableFiles(dir string) []string { return must(filepath.Glob(filepath.Join(dir, "tables", "*"))) }

func openTestLog(t testing.TB, dir string) *storage.Log {
	t.Helper()
	log := must(storage.OpenLog(dir, hclog.NewNullLogger()))
	t.Cleanup(func() { log.Close() })
	return log
}

// replaceHandler replaces the handler of a method.
func replaceHandler(n *node, method string, handler Handler) {
	n.calls.mu.Lock()
	defer n.calls.mu.Unlock()
	n.calls.handlers[method] = endpoint{n.calls.handlers[method].callers, handler}
}

func others(nodes []*node, n *node) []*node {
	return slices.DeleteFunc(slices.Clone(nodes), func(m *node) bool { return m == n })
}

func must[T any](v T, err error) T {
	check(err)
	return v
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func errorContains(err error, text string) bool {
	return err != nil && strings.Contains(err.Error(), text)
}

// blockCalls makes calls of a method wait until release is called.
func blockCalls(n *node, method string) (release func()) {
	held := make(chan struct{})
	was := n.calls.handlers[method].handler
	replaceHandler(n, method, func(ctx context.Context, peer Peer, body []byte) ([]byte, error) {
		select {
		case <-held:
		case <-ctx.Done():
		}
		return was(ctx, peer, body)
	})
	return func() { close(held) }
}
