package latency

import (
	"testing"
	"time"
)

func TestClientLatency(t *testing.T) {
	now := time.Unix(1_800_000_000, 0)
	advance := func(d time.Duration) { now = now.Add(d) }
	w := NewMeter(func() time.Time { return now })
	if got := w.Longest(); got != 0 {
		t.Errorf("no client called, and the latency is %v", got)
	}
	endSlow, endFast := w.Measure(), w.Measure()
	advance(time.Millisecond)
	endFast()
	advance(30 * time.Millisecond)
	endSlow()
	if got := w.Longest(); got != 31*time.Millisecond {
		t.Errorf("the highest latency is %v", got)
	}
	advance(window)
	w.Measure()()
	if got := w.Longest(); got != 31*time.Millisecond {
		t.Errorf("after one window the latency is %v", got)
	}
	advance(window)
	if got := w.Longest(); got != 0 {
		t.Errorf("after two windows the latency is %v", got)
	}
	end := w.Measure()
	advance(10 * window)
	end()
	if got := w.Longest(); got != 10*window {
		t.Errorf("the latency of a long call is %v", got)
	}
}

func TestAWaitForAProcessorCountsMoreAmongManyCalls(t *testing.T) {
	now := time.Unix(1_800_000_000, 0)
	w := NewMeter(func() time.Time { return now })
	const waited = 2 * time.Millisecond
	for i, step := range []struct {
		pause time.Duration
		calls int
		want  time.Duration
	}{
		{0, manyCalls - 1, 3500 * time.Microsecond},
		{0, 1, 6 * time.Millisecond},
		{2 * window, 1, 3500 * time.Microsecond},
	} {
		now = now.Add(step.pause)
		for range step.calls {
			w.Measure()()
		}
		if w.noteProbe(waited); w.Longest() != step.want {
			t.Errorf("step %d: a wait of %v counts as %v, not as %v", i+1, waited, w.Longest(), step.want)
		}
	}
}

func TestRoundTripsBetweenSitesDoNotCount(t *testing.T) {
	now := time.Now()
	w := NewMeter(func() time.Time { return now })
	w.RoundTrip = func() time.Duration { return 80 * time.Millisecond }
	end := w.Measure()
	now = now.Add(240 * time.Millisecond)
	if end(); w.Longest() != time.Microsecond { // 0 would mean that no client calls
		t.Errorf("the latency is %v", w.Longest())
	}
}
