package cluster

import (
	"bytes"
	"testing"
	"time"
)

// TestCommitNoticesReachFollowersEarly: a follower learns what is committed long before Raft's next
// message, which comes after commitTimeout. That is true for commands that the follower has
// proposed, and for commands of other members.
func TestCommitNoticesReachFollowersEarly(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	slow := func(number uint32) *node {
		config := f.config(number)
		config.HeartbeatTimeout, config.ElectionTimeout, config.commitTimeout = 4*time.Second, 4*time.Second, 4*time.Second // longer than a round on a busy machine
		return f.open(config)
	}
	first, follower := slow(1), slow(2)
	f.noError(first.Bootstrap(f.ctx()))
	f.noError(follower.Join(f.ctx(), first.Address(), goodToken))
	const rounds = 10
	start := time.Now() // if only one of the two cases worked, half of the rounds would wait for Raft
	for i := range rounds {
		proposer := []*node{first, follower}[i%2]
		f.propose(proposer, "x")
		f.noError(follower.fsm.WaitApplied(f.ctx(), first.fsm.AppliedIndex()))
	}
	if took, limit := time.Since(start), rounds/2*follower.cfg.commitTimeout; took >= limit {
		t.Errorf("%d rounds took %v: the follower waited for Raft, %v each", rounds, took, follower.cfg.commitTimeout)
	}
}

// FuzzCommitNotice checks that cutCommitNotice is the inverse of appendTo.
func FuzzCommitNotice(f *testing.F) {
	f.Add(commitNotice{1, entryID{2, 3}}.appendTo([]byte("answer")))
	f.Add(make([]byte, commitNoticeSize-1))
	f.Fuzz(func(t *testing.T, b []byte) {
		answer, c, err := cutCommitNotice(b)
		if err == nil && !bytes.Equal(c.appendTo(answer), b) {
			t.Errorf("%x is split into %x and %+v", b, answer, c)
		}
	})
}
