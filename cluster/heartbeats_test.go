package cluster

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
)

func TestOnlyHeartbeatsOfARestingLogWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const timeout = 600 * time.Millisecond
		p, heartbeat := newHeartbeatPacer(timeout), &raft.AppendEntriesRequest{}
		for what, request := range map[string]*raft.AppendEntriesRequest{
			"a reminder of the commit index": {PrevLogEntry: 7, LeaderCommitIndex: 7},
			"the search for a common entry":  {PrevLogEntry: 7},
			"the first entry":                {Entries: []*raft.Log{{Index: 1}}},
		} {
			time.Sleep(restAfter)
			if delay := p.delay(request); delay != 0 {
				t.Errorf("%s waits for %v", what, delay)
			}
		}
		p.delay(&raft.AppendEntriesRequest{PrevLogEntry: 1, Entries: []*raft.Log{{Index: 2}}})
		if delay := p.delay(heartbeat); delay != 0 {
			t.Errorf("a heartbeat after an entry waits for %v", delay)
		}
		time.Sleep(restAfter)
		time.Sleep(p.delay(heartbeat))
		for _, pauseOfRaft := range []time.Duration{timeout / 10, timeout / 5} {
			last := time.Now()
			time.Sleep(pauseOfRaft)
			time.Sleep(p.delay(heartbeat))
			if gap := time.Since(last); gap != timeout/4 {
				t.Errorf("after a pause of %v, two heartbeats are %v apart", pauseOfRaft, gap)
			}
		}
	})
}

func TestAWaitingHeartbeatDoesNotDelayTheStop(t *testing.T) {
	f := newFixture(t)
	nodes := f.steadyCluster(2)
	leader := f.leader(nodes...)
	resting := &transport{
		NetworkTransport: leader.transport.NetworkTransport, cluster: leader.Cluster,
		heartbeats: newHeartbeatPacer(24 * time.Hour),
	}
	ended := make(chan error, 1)
	go func() {
		request, answer := &raft.AppendEntriesRequest{}, &raft.AppendEntriesResponse{}
		ended <- resting.AppendEntries(others(nodes, leader)[0].id, "", request, answer)
	}()
	f.stop(leader)
	select {
	case err := <-ended:
		f.isError(err, ErrShutdown)
	case <-f.ctx().Done():
		t.Error("the heartbeat still waits")
	}
}
