package cluster

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"
)

// TestLeaderVerifiesProposals: the leader calls VerifyProposal for every command, with the number
// of the node that proposed it. A command that VerifyProposal answers is not in the log. After an
// error the command is tried again.
func TestLeaderVerifiesProposals(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	var failures atomic.Int32
	failures.Store(2)
	verify := func(_ context.Context, from uint32, data []byte) ([]byte, error) {
		switch {
		case string(data) == "bad":
			return fmt.Appendf(nil, "node %d: no", from), nil
		case string(data) == "later" && failures.Add(-1) >= 0:
			return nil, errors.New("not now")
		}
		return nil, nil
	}
	nodes := f.steadyCluster(3, func(c *Config) { c.VerifyProposal = verify })
	leader := f.leader(nodes...)
	f.propose(leader, "good")
	for _, n := range nodes {
		before := must(leader.log.LastIndex())
		if got, want := f.propose(n, "bad"), fmt.Sprintf("node %d: no", n.Number()); got != want {
			t.Errorf("node %d got the answer %q, want %q", n.Number(), got, want)
		}
		if after := must(leader.log.LastIndex()); after != before {
			t.Errorf("a rejected command of node %d is in the log", n.Number())
		}
	}
	_, err := others(nodes, leader)[0].calls.callMember(f.ctx(), leader.id, methodPropose, encodeProposal([]byte("large"), make([]byte, maxProposal)))
	f.isError(err, ErrTooLarge)
	if got := f.propose(others(nodes, leader)[0], "later"); got != "later 1" {
		t.Errorf("a command that VerifyProposal could not check at first: got the answer %q, want \"later 1\"", got)
	}
}

func FuzzProposal(f *testing.F) {
	f.Add(encodeProposal([]byte("data"), []byte("table")))
	f.Add([]byte{0, 0, 0, 0, 0, 0, 0, 1, 1})
	f.Fuzz(func(t *testing.T, b []byte) {
		data, table, err := decodeProposal(b)
		if err != nil {
			return
		}
		if !bytes.Equal(encodeProposal(data, table), b) {
			t.Errorf("%x is decoded, but has another encoding", b)
		}
	})
}

func TestBackpressure(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.steadyCluster(3)
	leader := f.leader(nodes...)
	slow := others(nodes, leader)[0]
	release := slow.fsm.Block()
	defer release()
	for i := range 10 {
		f.propose(leader, fmt.Sprintf("w%d", i))
	}
	f.waitFor("the leader to report the lag", func() bool {
		load, err := slow.Backpressure(f.ctx())
		f.noError(err)
		return load.ReplicationLag >= 9
	})
	release()
	f.waitFor("the lag to end", func() bool {
		load, err := leader.Backpressure(f.ctx())
		f.noError(err)
		return load.ReplicationLag == 0
	})
	f.clientLatencies[slow.cfg.Number].Store(int64(30 * time.Millisecond))
	f.waitFor("the leader to report the latency of another node", func() bool {
		load, err := leader.Backpressure(f.ctx())
		f.noError(err)
		return load.ClientLatency == 30*time.Millisecond
	})
}

func TestForwardedProposalIsRetriedWhenLeaderHangs(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.steadyCluster(3)
	leader := f.leader(nodes...)
	rest := others(nodes, leader)
	// The leader accepts the call and never answers it, like a stopped process.
	taken := make(chan struct{}, 10)
	replaceHandler(leader, methodPropose, func(ctx context.Context, _ Peer, _ []byte) ([]byte, error) {
		taken <- struct{}{}
		<-ctx.Done()
		return nil, ctx.Err()
	})
	answer := make(chan error, 1)
	go func() {
		_, err := rest[0].Propose(f.ctx(), []byte("x"), nil)
		answer <- err
	}()
	<-taken
	f.transfer(rest[1], rest[1].Number())
	f.noError(<-answer)
}
