package node

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/cluster"
	"tumbler/node/internal/clock"
)

// TestJoiningNodeDoesNotCountForTheMajority: it may have been killed before it got a vote, and may
// never answer again.
func TestJoiningNodeDoesNotCountForTheMajority(t *testing.T) {
	members, now := []cluster.Member{{Number: 1, Voter: true}, {Number: 2}}, time.Now()
	p := &peerMonitor{clock: clock.New(t.TempDir(), wallClock, hclog.NewNullLogger())}
	p.adjustClock(members, []peerReport{{Number: 2, Clock: now, sampledAt: now}})
	if got := p.clock.Now(); !got.IsZero() {
		t.Errorf("the time comes from a node without a vote: %v", got)
	}
	p.adjustClock(members, []peerReport{{Number: 1, Clock: now, sampledAt: now}})
	if p.clock.Now().IsZero() {
		t.Error("the time is unknown, although every member with a vote has answered")
	}
}

// TestAnUnreachableMemberIsDown: a member is down after missedUntilDown missed calls, and up again
// after one answer.
func TestAnUnreachableMemberIsDown(t *testing.T) {
	p := &peerMonitor{number: 1}
	check := func(when string, number uint32, before, want bool) {
		t.Helper()
		if p.isDown(number, before) != want {
			t.Errorf("%s: node %d is down: %t", when, number, !want)
		}
	}
	check("before the first call", 2, false, false)
	p.reports = []peerReport{{Number: 3}}
	for range missedUntilDown - 1 {
		p.countMissed([]uint32{1, 2, 3}, true)
	}
	check("after nine missed calls", 2, false, false)
	check("a new leader, after nine missed calls", 2, true, true)
	p.countMissed([]uint32{1, 2, 3}, true)
	check("after ten missed calls", 2, false, true)
	check("it answers", 3, true, false)
	check("the leader itself", 1, true, false)
	check("no member", 4, true, true)
	p.reports = []peerReport{{Number: 2}, {Number: 3}}
	p.countMissed([]uint32{1, 2, 3}, true)
	check("it answers again", 2, true, false)
	p.reports = nil
	for range 2 * missedUntilDown {
		p.countMissed([]uint32{1, 2, 3}, false)
	}
	check("this node has reached no majority", 2, false, false)
}

func TestOneLateAnswerDoesNotHideAFullDisk(t *testing.T) {
	late := fmt.Errorf("calling: %w", context.DeadlineExceeded)
	for _, c := range []struct {
		name string
		age  time.Duration
		err  error
		kept bool
	}{
		{"a slow node", time.Second, late, true},
		{"a node that is slow for a long time", oldReportLifetime, late, false},
		{"a node that has stopped", time.Second, cluster.ErrUnreachable, false},
	} {
		p := &peerMonitor{number: 1}
		p.storeReports([]answer{{node: 2, body: []byte(`{"number":2,"low":true}`), answeredAt: time.Now().Add(-c.age)}})
		p.storeReports([]answer{{node: 2, err: c.err}})
		if kept := len(p.reports) == 1 && p.reports[0].Low; kept != c.kept {
			t.Errorf("%s: the reports are %+v", c.name, p.reports)
		}
		p.countMissed([]uint32{1, 2}, true)
		if answers, _ := voterReports([]cluster.Member{{Number: 2, Voter: true}}, p.reports); len(answers) > 0 || p.missed[2] != 1 {
			t.Errorf("%s: an old report counts as an answer", c.name)
		}
	}
}

// TestAJumpOfTheClockIsSeen: Go compares two times by their monotonic clock readings, if they have
// them. A jump would not show.
func TestAJumpOfTheClockIsSeen(t *testing.T) {
	if now := wallClock(); now != now.Round(0) {
		t.Errorf("%v has a monotonic clock reading", now)
	}
}

func TestANodeKnowsTheTimeBeforeItDecides(t *testing.T) {
	n := newTestNode(t)
	n.peers.askAll(t.Context())
	if now := n.clock.Now(); !now.IsZero() {
		t.Errorf("a node without a cluster knows the cluster's time: %v", now)
	}
	if err := n.cluster.Bootstrap(t.Context()); err != nil {
		t.Fatal(err)
	}
	read := func() {
		t.Helper()
		view, err := n.replica.Read(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		view.Close()
	}
	if read(); n.clock.Now().IsZero() {
		t.Error("the node does not know the time after a read")
	}
	behind := time.Hour
	machine := func() time.Time { return wallClock().Add(-behind) }
	suspended := clock.New(t.TempDir(), machine, hclog.NewNullLogger())
	suspended.Adjust([]clock.Report{{Clock: machine(), SampledAt: time.Now()}}, 1)
	behind, n.peers.clock = 0, suspended // the machine was suspended for an hour
	if read(); time.Since(suspended.Now()).Abs() > clock.Tolerance {
		t.Errorf("after a suspension and a read the time is %v", suspended.Now())
	}
}
