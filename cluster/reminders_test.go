package cluster

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
)

func TestOnlyARepeatedReminderWaits(t *testing.T) {
	type request = raft.AppendEntriesRequest
	const soon = 10 * time.Millisecond
	same, heartbeat := request{Term: 2, PrevLogEntry: 7, LeaderCommitIndex: 7}, request{Term: 2}
	type event func(*reminderPacer)
	newEntry := func(p *reminderPacer) { p.noteEntry(8) }
	failure := func(p *reminderPacer) { p.noteAnswer("a", &heartbeat, false) }
	success := func(p *reminderPacer) { p.noteAnswer("a", &heartbeat, true) }
	for name, c := range map[string]struct {
		to                raft.ServerID
		message           request
		before, meanwhile event
		want              time.Duration
	}{
		"the same reminder":        {"a", same, success, success, reminderInterval},
		"until a new entry":        {"a", same, success, newEntry, soon},
		"until a heartbeat fails":  {"a", same, success, failure, soon},
		"after a new entry":        {"a", same, newEntry, success, 0},
		"after a failed heartbeat": {"a", same, failure, success, 0},
		"to another follower":      {"b", same, success, success, 0},
		"in another term":          {"a", request{Term: 3, PrevLogEntry: 7, LeaderCommitIndex: 7}, success, success, 0},
		"before the commit":        {"a", request{Term: 2, PrevLogEntry: 7, LeaderCommitIndex: 6}, success, success, 0},
		"a search in the log":      {"a", request{Term: 2, PrevLogEntry: 6, LeaderCommitIndex: 7}, success, success, 0},
		"a heartbeat":              {"a", heartbeat, success, success, 0},
		"an entry": {
			"a", request{Term: 2, PrevLogEntry: 7, LeaderCommitIndex: 7, Entries: []*raft.Log{{Index: 8}}}, success, success, 0,
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			p, began := new(reminderPacer), time.Now()
			p.noteEntry(7)
			p.noteAnswer("a", &same, true)
			p.noteAnswer("b", &same, false)
			c.before(p)
			defer time.AfterFunc(soon, func() { c.meanwhile(p) }).Stop()
			if hasWaited := p.wait(c.to, &c.message, nil); time.Since(began) != c.want || hasWaited != (c.want > 0) {
				t.Errorf("%s: the message waits for %v, not %v", name, time.Since(began), c.want)
			}
		})
	}
}

// waitForHeldReminder returns a channel that is closed when a leader releases its reminders.
func (f *fixture) waitForHeldReminder(leader *node) (released <-chan struct{}) {
	p := &leader.transport.reminders
	f.waitFor("a reminder to wait", func() bool {
		p.mu.Lock()
		defer p.mu.Unlock()
		released = p.released
		return released != nil
	})
	return released
}

func TestAnEntryOrAFailureReleasesTheRemindersOfAnIdleLeader(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	nodes := f.steadyCluster(3)
	leader := f.leader(nodes...)
	released := f.waitForHeldReminder(leader)
	f.propose(leader, "news")
	select {
	case <-released:
	default:
		t.Error("the entry had to wait behind a reminder")
	}

	follower, p := others(nodes, leader)[0], &leader.transport.reminders
	mayWait := func() bool {
		p.mu.Lock()
		defer p.mu.Unlock()
		_, known := p.accepted[follower.id]
		return known
	}
	f.waitFor("the follower to accept a reminder", mayWait)
	f.kill(follower)
	f.waitFor("the leader to forget what the follower has accepted", func() bool { return !mayWait() })
}
