package clock

import (
	"bytes"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
)

func wallClock() time.Time { return time.Now().Round(0) }

// TestTheClusterTimeIsWhatMostClocksShow: all numbers in the table are differences to the right
// time, in seconds.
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
			clock := New(t.TempDir(), wallClock, hclog.NewNullLogger())
			now := time.Now()
			if c.before != unknown {
				clock.reading.Store(&reading{at(c.before), now})
			}
			if c.last != 0 {
				clock.lastSaved = at(c.last)
			}
			reports := make([]Report, len(c.clocks))
			for i, offset := range c.clocks {
				reports[i] = Report{Clock: at(offset), SampledAt: now}
			}
			for i, offset := range c.kept {
				reports[i+1].Time = at(offset)
			}
			clock.Adjust(reports, c.members)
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

func TestAWrongClockIsReported(t *testing.T) {
	var log bytes.Buffer
	clock := New(t.TempDir(), wallClock, hclog.New(&hclog.LoggerOptions{Output: &log}))
	for _, others := range []time.Duration{time.Second, 5 * time.Hour, 5 * time.Hour, -4 * time.Second, 0, time.Second} {
		now := time.Now()
		clock.Adjust([]Report{{Clock: now, SampledAt: now}, {Clock: now.Add(others), SampledAt: now}, {Clock: now.Add(others), SampledAt: now}}, 3)
	}
	wrong, right := strings.Count(log.String(), "the clock of this machine is wrong"), strings.Count(log.String(), "is right again")
	if wrong != 1 || right != 1 || !strings.Contains(log.String(), "ahead_of_cluster=-5h0m0s") {
		t.Errorf("the log does not say once that the clock is wrong, and once that it is right again:\n%s", log.String())
	}
}

func TestSuspendedMachineAsksForTheTimeAgain(t *testing.T) {
	clock, now := New(t.TempDir(), wallClock, hclog.NewNullLogger()), time.Now()
	own := Report{Clock: now, SampledAt: now}
	clock.reading.Store(&reading{now.Add(-time.Hour), now})
	clock.machineTime.Store(now.Add(-time.Hour).UnixNano())
	clock.Adjust([]Report{own}, 3)
	if got := clock.ReliableNow(); !got.IsZero() {
		t.Errorf("after a round without answers the time is %v", got)
	}
	clock.Adjust([]Report{own, {Clock: now.Add(time.Minute), Time: now, SampledAt: now}}, 3)
	if got := clock.ReliableNow(); got.Sub(now).Abs() > Tolerance {
		t.Errorf("the time is %v, and another node knows %v", got, now)
	}
}

func TestTheClusterTimeIsSaved(t *testing.T) {
	dir := t.TempDir()
	if c := New(dir, wallClock, hclog.NewNullLogger()); !c.lastSaved.IsZero() {
		t.Fatalf("a new node has a saved time: %v", c.lastSaved)
	}
	then := time.Date(2026, 11, 25, 12, 0, 0, 0, time.UTC)
	for _, passed := range []time.Duration{0, time.Second, 2 * saveInterval} {
		New(dir, wallClock, hclog.NewNullLogger()).Adjust([]Report{{Clock: then.Add(passed), SampledAt: time.Now()}}, 1)
	}
	if c := New(dir, wallClock, hclog.NewNullLogger()); c.lastSaved.Sub(then.Add(2*saveInterval)).Abs() > time.Second {
		t.Errorf("the saved time is %v, want two minutes after %v", c.lastSaved, then)
	}
}
