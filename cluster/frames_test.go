package cluster

import (
	"bytes"
	"context"
	"errors"
	"net/http"
	"slices"
	"testing"
	"time"
)

// waitForFrames makes calls until one node has a free connection for frames to another one.
func (f *fixture) waitForFrames(from, to *node) {
	f.t.Helper()
	pool := from.calls.poolOf(to.id)
	f.waitFor("a connection for frames", func() bool {
		_, _ = from.calls.callMember(f.ctx(), to.id, methodTerm, nil)
		return pool.idleCount() > 0
	})
}

func (p *framePool) idleCount() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(p.idle)
}

// TestFramesCarryWhatHTTPCarries makes the same calls in both ways. A call that hangs or is
// abandoned does not disturb the next one.
func TestFramesCarryWhatHTTPCarries(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.steadyCluster(2)
	leader := f.leader(nodes...)
	follower := others(nodes, leader)[0]
	replaceHandler(follower, methodPropose, func(ctx context.Context, peer Peer, body []byte) ([]byte, error) {
		switch way := map[bool]string{true: "frame", false: "http"}[ctx.Value(http.ServerContextKey) == nil]; {
		case peer.ID != leader.id, string(body) == "fail":
			return nil, ErrNotVoter
		case string(body) == "hang":
			<-ctx.Done()
			return []byte("late"), nil
		default:
			return []byte(way), nil
		}
	})
	call := func(ctx context.Context, body []byte) (string, error) {
		leader.calls.poolOf(follower.id).refusedNewKind.set(time.Now()) // or gossip could take the idle connection
		f.waitForFrames(leader, follower)
		answer, err := leader.calls.callMember(ctx, follower.id, methodPropose, body)
		return string(answer), err
	}
	short, cancel := context.WithTimeout(f.ctx(), 500*time.Millisecond)
	defer cancel()
	_, err := call(short, []byte("hang"))
	f.isError(err, context.DeadlineExceeded)
	for size, want := range map[int]string{0: "frame", maxFrameRequest: "frame", maxFrameRequest + 1: "http"} {
		if way, err := call(f.ctx(), make([]byte, size)); way != want || err != nil {
			t.Errorf("a request of %d bytes is answered with %q, want %q (%v)", size, way, want, err)
		}
	}
	_, err = call(f.ctx(), []byte("fail"))
	if remote := (*RemoteError)(nil); !errors.As(err, &remote) || !errors.Is(err, ErrNotVoter) || remote.leader != leader.Number() {
		t.Errorf("the error is %#v", err)
	}
	f.kill(follower)
	f.waitFor("the connections to a stopped node to leave the pool", func() bool { return leader.calls.poolOf(follower.id).idleCount() == 0 })
}

// A member without a handler refuses a frame in the same way as a release without its kind.
func TestARefusedNewKindOfFrameIsNotSentAgain(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.steadyCluster(2)
	from, to := nodes[0], nodes[1]
	pool := from.calls.poolOf(to.id)
	report := func() string {
		f.waitForFrames(from, to)
		way, _ := from.Call(f.ctx(), to.Number(), ReportMethod, nil)
		return string(way)
	}
	f.waitFor("a refusal", func() bool { return report() == "" && pool.refusedNewKind.within(refusalPause) })
	to.Handle(ReportMethod, func(ctx context.Context, _ Peer, _ []byte) ([]byte, error) {
		if ctx.Value(http.ServerContextKey) == nil {
			return []byte("frame"), nil
		}
		return []byte("http"), nil
	})
	if way := report(); way != "http" {
		t.Errorf("after a refusal, the way of a report is %q", way)
	}
	pool.refusedNewKind.set(time.Now().Add(-refusalPause))
	f.waitFor("a report in a frame", func() bool { return report() == "frame" })
}

func TestFramesAreForMembers(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.cluster(3)
	leader := f.leader(nodes...)
	gone := others(nodes, leader)[0]
	connect := func() (*frameConn, error) {
		conn, err := dialTLS(f.ctx(), tcp{}, gone.calls.creds, leader.Address(), frameProtocol, leader.id)
		f.noError(err)
		t.Cleanup(func() { conn.Close() })
		_, err = readFrame(conn, 0)
		return &frameConn{Conn: conn}, err
	}
	earlier, err := connect()
	f.noError(err)
	f.remove(leader, gone.Number())
	f.waitFor("the leader to know that the node was removed", func() bool { return !leader.isMember(gone.id) })
	f.noError(frame{byte(slices.Index(frameMethods, methodPropose)), encodeProposal([]byte("forged"), nil)}.writeTo(earlier))
	if answer, err := readFrame(earlier, maxBody); err == nil && answer.kind != frameRefused || leader.fsm.Count("forged") != 0 {
		t.Errorf("the leader answers the command of a removed node with %v", answer)
	}
	if _, err := connect(); err == nil {
		t.Error("the leader welcomes a removed node")
	}
}

func FuzzFrame(f *testing.F) {
	f.Add([]byte("\x01\x00\x00\x00\x02ab"))
	f.Add([]byte("\x01\xff\xff\xff\xff"))
	f.Fuzz(func(t *testing.T, b []byte) {
		var again bytes.Buffer
		if read, err := readFrame(bytes.NewReader(b), 100); err == nil && (read.writeTo(&again) != nil || !bytes.HasPrefix(b, again.Bytes())) {
			t.Errorf("%x is read, and then written as %x", b, again.Bytes())
		}
	})
}
