package cluster

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"tumbler/internal/beat"
)

func TestOnlyHeartbeatsOfAnIdleLeaderWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const timeout = 600 * time.Millisecond
		p, heartbeat := newHeartbeatPacer(timeout), &raft.AppendEntriesRequest{}
		for what, request := range map[string]*raft.AppendEntriesRequest{
			"a reminder of the commit index": {PrevLogEntry: 7, LeaderCommitIndex: 7},
			"a commit index alone":           {LeaderCommitIndex: 7},
			"the search for a common entry":  {PrevLogEntry: 7},
			"the first entry":                {Entries: []*raft.Log{{Index: 1}}},
		} {
			time.Sleep(idleAfter)
			p.delay("a", heartbeat) // now another heartbeat would wait
			if delay := p.delay("a", request); delay != 0 {
				t.Errorf("%s waits for %v", what, delay)
			}
		}
		p.delay("a", &raft.AppendEntriesRequest{PrevLogEntry: 1, Entries: []*raft.Log{{Index: 2}}})
		if delay := p.delay("a", heartbeat); delay != 0 {
			t.Errorf("a heartbeat after an entry waits for %v", delay)
		}
		time.Sleep(idleAfter)
		for range 2 { // the second is on a beat
			time.Sleep(p.delay("a", heartbeat))
		}
		// A round trip and Raft's own pause pass between two calls.
		for _, pause := range []time.Duration{timeout / 10, timeout / 5, timeout / 2, timeout} {
			last := time.Now()
			time.Sleep(pause)
			time.Sleep(p.delay("a", heartbeat))
			if gap := time.Since(last); gap != max(pause, timeout*2/5) {
				t.Errorf("after a pause of %v, two heartbeats are %v apart", pause, gap)
			}
		}
		p.noteFailure("a")
		if delay := p.delay("a", heartbeat); delay != 0 {
			t.Errorf("the heartbeat after a failure waits for %v", delay)
		}
	})
}

func TestHeartbeatsMeetTheBeatWheneverTheyBegin(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const timeout = 500 * time.Millisecond
		for offset := time.Duration(0); offset < timeout; offset += 7 * time.Millisecond {
			p, heartbeat := newHeartbeatPacer(timeout), &raft.AppendEntriesRequest{}
			time.Sleep(beat.Until(time.Second) + offset)
			for range 4 {
				last := time.Now()
				time.Sleep(timeout / 7) // Raft's own pause
				if time.Sleep(p.delay("a", heartbeat)); time.Since(last) > p.interval {
					t.Errorf("two heartbeats are %v apart", time.Since(last))
				}
			}
			if beat.Until(p.interval) != p.interval {
				t.Errorf("heartbeats that begin %v after a beat never meet one", offset)
			}
		}
	})
}

func TestAWaitingHeartbeatDoesNotDelayTheStop(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.steadyCluster(2)
	leader := f.leader(nodes...)
	idle := &transport{
		NetworkTransport: leader.transport.NetworkTransport, cluster: leader.Cluster,
		heartbeats: newHeartbeatPacer(24 * time.Hour),
	}
	follower := others(nodes, leader)[0].id
	idle.heartbeats.delay(follower, &raft.AppendEntriesRequest{}) // the first one never waits
	ended := make(chan error, 1)
	go func() {
		request, answer := &raft.AppendEntriesRequest{}, &raft.AppendEntriesResponse{}
		ended <- idle.AppendEntries(follower, "", request, answer)
	}()
	f.stop(leader)
	select {
	case err := <-ended:
		f.isError(err, ErrShutdown)
	case <-f.ctx().Done():
		t.Error("the heartbeat still waits")
	}
}
