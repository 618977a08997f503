package retry

import (
	"context"
	"math"
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

func TestPausesGrowUpToTheLongest(t *testing.T) {
	for b, want := range map[Backoff][]time.Duration{
		{First: 2, Longest: 15}:            {0, 2, 4, 8, 15, 15},
		{First: 10, Longest: 22, Step: 5}:  {0, 10, 15, 20, 22, 22},
		{First: 9, Longest: 3}:             {0, 3, 3, 3, 3, 3},
		{First: 1, Longest: math.MaxInt64}: {0, 1, 2, 4, 8, math.MaxInt64},
	} {
		for i, failures := range []int{0, 1, 2, 3, 4, math.MaxInt} {
			if got := b.Pause(failures); got != want[i] {
				t.Errorf("%+v after %d failures: %v, not %v", b, failures, got, want[i])
			}
		}
	}
}

func TestJitterSpreadsEvenTheLongestPause(t *testing.T) {
	var pauses []float64
	for range 1000 {
		pauses = append(pauses, Backoff{First: time.Second, Longest: time.Minute, Jitter: 0.25}.Pause(20).Seconds())
	}
	if least, most := slices.Min(pauses), slices.Max(pauses); least < 60 || most > 75 || most-least < 10 {
		t.Errorf("the pauses last from %v to %v seconds", least, most)
	}
}

func TestSleepEndsWithItsContext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		start := time.Now()
		if !Sleep(ctx, time.Second) || time.Since(start) != time.Second {
			t.Error("Sleep did not wait for its time")
		}
		if Sleep(ctx, time.Hour) || time.Since(start) != time.Minute {
			t.Error("Sleep did not end with its context")
		}
	})
}
