package node

import (
	"bytes"
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/cluster"
)

// TestTheClusterTimeIsWhatMostClocksShow: all numbers in the table are differences to the right time, in seconds.
func TestTheClusterTimeIsWhatMostClocksShow(t *testing.T) {
	const hours, days, unknown = 3600, 86400, 1 << 40
	right := time.Date(2026, 11, 25, 12, 0, 0, 0, time.UTC)
	at := func(offset int) time.Time {
		if offset == unknown {
			return time.Time{}
		}
		return right.Add(time.Duration(offset) * time.Second)
	}
	for name, c := range map[string]struct {
		members int
		before  int   // the cluster's time, as this node knows it
		clocks  []int // clocks of this node, and then of the others that answer
		kept    []int // the cluster's time, as the others know it
		last    int   // the time that was saved last
		want    int
	}{
		"one node has only its own clock":      {members: 1, before: 0, clocks: []int{5 * hours}, want: 5 * hours},
		"one clock of three is ahead":          {members: 3, before: 0, clocks: []int{5 * hours, 0, 1}, kept: []int{0, 0}, want: 1},
		"one clock of three is behind":         {members: 3, before: 0, clocks: []int{0, -60 * days, 1}, kept: []int{0, 0}, want: 0},
		"most clocks move":                     {members: 3, before: 0, clocks: []int{60, 0, 61}, kept: []int{0, 0}, want: 60},
		"three of five jump, each to its own":  {members: 5, before: 0, clocks: []int{5 * hours, 7 * hours, 9 * days, 0, 0}, kept: []int{0, 0, 0, 0}, want: 0},
		"one of two jumps":                     {members: 2, before: 0, clocks: []int{0, -5 * hours}, kept: []int{0}, want: 0},
		"a wrong clock, and the third is down": {members: 3, before: 0, clocks: []int{5 * hours, 0}, kept: []int{0}, want: 0},
		"nobody answers":                       {members: 3, before: 0, clocks: []int{5 * hours}, want: 0},

		"a start, and most do not answer":             {members: 3, before: unknown, clocks: []int{0}, want: unknown},
		"a start beside a node that kept the time":    {members: 3, before: unknown, clocks: []int{5 * hours, 0}, kept: []int{0}, want: 0},
		"a start with a wrong clock":                  {members: 3, before: unknown, clocks: []int{5 * hours, 0, 0}, want: 0},
		"a start of two, one ahead":                   {members: 2, before: unknown, clocks: []int{5 * hours, 0}, last: -60, want: 0},
		"a start of two, one behind":                  {members: 2, before: unknown, clocks: []int{0, -60 * days}, last: -60, want: 0},
		"a start after all clocks were ahead":         {members: 3, before: unknown, clocks: []int{0, 30, 60}, last: 60 * days, want: 30},
		"a start of two, saved a moment ago":          {members: 2, before: unknown, clocks: []int{0, 5 * hours}, last: 1, want: 0},
		"a start where no two clocks are the same":    {members: 3, before: unknown, clocks: []int{60, 0, 30}, want: 30},
		"a start of four of five, two of them behind": {members: 5, before: unknown, clocks: []int{0, -2 * hours, 1, -3 * days}, last: -30, want: 0},
	} {
		t.Run(name, func(t *testing.T) {
			clock := newClusterClock(t.TempDir(), hclog.NewNullLogger())
			now := time.Now()
			if c.before != unknown {
				clock.reading.Store(&reading{at(c.before), now})
			}
			if c.last != 0 {
				clock.lastSaved = at(c.last)
			}
			reports := make([]peerReport, len(c.clocks))
			for i, offset := range c.clocks {
				reports[i] = peerReport{Clock: at(offset), sampledAt: now}
			}
			for i, offset := range c.kept {
				reports[i+1].Time = at(offset)
			}
			clock.adjust(reports, c.members)
			got := clock.Now()
			if c.want == unknown {
				if !got.IsZero() {
					t.Errorf("the time is %v, although it cannot be known", got)
				}
				return
			}
			if off := got.Sub(at(c.want)) - time.Since(now); off.Abs() > time.Second/2 {
				t.Errorf("the cluster's time is %v, not %v", got, at(c.want))
			}
		})
	}
}

// TestJoiningNodeDoesNotCountForTheMajority: it may have been killed before it got a vote, and may never answer again.
func TestJoiningNodeDoesNotCountForTheMajority(t *testing.T) {
	members, now := []cluster.Member{{Number: 1, Voter: true}, {Number: 2}}, time.Now()
	clock := newClusterClock(t.TempDir(), hclog.NewNullLogger())
	clock.adjust(voterReports(members, []peerReport{{Number: 2, Clock: now, sampledAt: now}}))
	if got := clock.Now(); !got.IsZero() {
		t.Errorf("the time comes from a node without a vote: %v", got)
	}
	clock.adjust(voterReports(members, []peerReport{{Number: 1, Clock: now, sampledAt: now}}))
	if clock.Now().IsZero() {
		t.Error("the time is unknown, although every member with a vote has answered")
	}
}

// TestAnUnreachableMemberIsDown: a member is down after missedUntilDown missed calls, and up again after one answer.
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

func TestAWrongClockIsReported(t *testing.T) {
	var log bytes.Buffer
	clock := newClusterClock(t.TempDir(), hclog.New(&hclog.LoggerOptions{Output: &log}))
	for _, others := range []time.Duration{time.Second, 5 * time.Hour, 5 * time.Hour, -4 * time.Second, 0, time.Second} {
		now := time.Now()
		clock.adjust([]peerReport{{Clock: now, sampledAt: now}, {Clock: now.Add(others), sampledAt: now}, {Clock: now.Add(others), sampledAt: now}}, 3)
	}
	wrong, right := strings.Count(log.String(), "the clock of this machine is wrong"), strings.Count(log.String(), "is right again")
	if wrong != 1 || right != 1 || !strings.Contains(log.String(), "ahead_of_cluster=-5h0m0s") {
		t.Errorf("the log does not say once that the clock is wrong, and once that it is right again:\n%s", log.String())
	}
}

// TestAJumpOfTheClockIsSeen: Go compares two times by their monotonic clock readings, if they have them. A jump would not show.
func TestAJumpOfTheClockIsSeen(t *testing.T) {
	if now := wallClock(); now != now.Round(0) {
		t.Errorf("%v has a monotonic clock reading", now)
	}
}

func TestSuspendedMachineAsksForTheTimeAgain(t *testing.T) {
	clock, now := newClusterClock(t.TempDir(), hclog.NewNullLogger()), time.Now()
	own := peerReport{Clock: now, sampledAt: now}
	clock.reading.Store(&reading{now.Add(-time.Hour), now})
	clock.machineTime.Store(now.Add(-time.Hour).UnixNano())
	clock.adjust([]peerReport{own}, 3)
	if got := clock.reliableNow(); !got.IsZero() {
		t.Errorf("after a round without answers the time is %v", got)
	}
	clock.adjust([]peerReport{own, {Clock: now.Add(time.Minute), Time: now, sampledAt: now}}, 3)
	if got := clock.reliableNow(); got.Sub(now).Abs() > clockTolerance {
		t.Errorf("the time is %v, and another node knows %v", got, now)
	}
}

func TestTheClusterTimeIsSaved(t *testing.T) {
	dir := t.TempDir()
	if c := newClusterClock(dir, hclog.NewNullLogger()); !c.lastSaved.IsZero() {
		t.Fatalf("a new node has a saved time: %v", c.lastSaved)
	}
	then := time.Date(2026, 11, 25, 12, 0, 0, 0, time.UTC)
	for _, passed := range []time.Duration{0, time.Second, 2 * clockSaveInterval} {
		newClusterClock(dir, hclog.NewNullLogger()).adjust([]peerReport{{Clock: then.Add(passed), sampledAt: time.Now()}}, 1)
	}
	if c := newClusterClock(dir, hclog.NewNullLogger()); c.lastSaved.Sub(then.Add(2*clockSaveInterval)).Abs() > time.Second {
		t.Errorf("the saved time is %v, want two minutes after %v", c.lastSaved, then)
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
	hourAgo := time.Now().Add(-time.Hour)
	n.clock.reading.Store(&reading{hourAgo, time.Now()}) // the machine was suspended for an hour
	n.clock.machineTime.Store(hourAgo.UnixNano())
	if read(); time.Since(n.clock.Now()).Abs() > clockTolerance {
		t.Errorf("after a suspension and a read the time is %v", n.clock.Now())
	}
}
