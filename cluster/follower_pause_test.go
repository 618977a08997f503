package cluster

import (
	"slices"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"tumbler/tests/fixtures/level"
)

func TestFollowersPauseOnlyIfNoChangeNeedsThem(t *testing.T) {
	var servers []server
	for _, id := range []raft.ServerID{"a", "b", "c", "d", "e"} {
		servers = append(servers, server{Server: raft.Server{ID: id, Suffrage: raft.Voter}})
	}
	servers = append(servers, server{Server: raft.Server{ID: "joins", Suffrage: raft.Nonvoter}})
	one := []*raft.Log{{}}
	for name, c := range map[string]struct {
		entries []*raft.Log
		awaited []string
		want    bool
	}{
		"a majority is awaited":      {one, []string{"a", "b", "c"}, true},
		"a minority is awaited":      {one, []string{"a", "b"}, false},
		"a node has two processes":   {one, []string{"a", "b", "b"}, false},
		"a holder has no vote":       {one, []string{"a", "b", "joins"}, false},
		"a holder was removed":       {one, []string{"a", "b", "gone"}, false},
		"an entry has a table":       {[]*raft.Log{{}, {Extensions: []byte{1}}}, []string{"a", "b", "c"}, false},
		"the follower is far behind": {slices.Repeat(one, maxAppendEntries), []string{"a", "b", "c"}, false},
	} {
		if got := mayPause(c.entries, c.awaited, servers); got != c.want {
			t.Errorf("%s: %t", name, got)
		}
	}
}

// clusterWithIdleFollower returns a leader, a follower with a read lease, and one that does not
// read.
func (f *fixture) clusterWithIdleFollower() (leader, holder, idle *node) {
	leader, followers, _ := f.clusterWithLeases()
	holder, idle = followers[0], followers[1]
	f.waitFor("a lease", func() bool {
		_, err := holder.read(f.ctx())
		return err == nil && len(leader.reads.Holders()) == 1 && !leader.active.has(idle.id)
	})
	return leader, holder, idle
}

func TestFollowerThatNobodyWaitsForSyncsLessOften(t *testing.T) {
	level.CI(t)
	t.Parallel()
	f := newFixture(t)
	leader, holder, idle := f.clusterWithIdleFollower()
	before, began := idle.log.ChangeCount(), time.Now()
	for range 100 {
		f.propose(holder, "x")
	}
	f.noError(idle.fsm.WaitApplied(f.ctx(), leader.fsm.AppliedIndex()))
	syncs, took := idle.log.ChangeCount()-before, time.Since(began)
	if most := uint64(took/followerPause) + 5; syncs > most {
		t.Errorf("the follower has synced %d times in %v: want at most %d", syncs, took, most)
	}
	if _, err := idle.read(f.ctx()); err != nil || !leader.active.has(idle.id) {
		t.Errorf("a follower that reads still pauses (error: %v)", err)
	}
}

func TestAPauseEndsWhenTheFollowerIsNeeded(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	leader, _, idle := f.clusterWithIdleFollower()
	select {
	case <-leader.active.of(idle.id).wake: // from the start of the cluster
	default:
	}
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		request := &raft.AppendEntriesRequest{Entries: []*raft.Log{{}}}
		leader.transport.pauseFollower(idle.id, request, time.Now().Add(time.Hour))
	}()
	select {
	case <-ended:
		t.Fatal("the follower does not pause")
	case <-time.After(4 * followerPause):
	}
	leader.active.add(idle.id)
	select {
	case <-ended:
	case <-f.ctx().Done():
		t.Error("the follower still pauses")
	}
}
