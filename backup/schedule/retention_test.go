package schedule

import (
	"slices"
	"testing"
	"time"
)

func TestExtraBackupsThinOutAndLeaveTheRegularOnes(t *testing.T) {
	const day, keep = 24 * time.Hour, 7
	var all []entry
	hadOldExtra := false
	for minute := range 10 * 24 * 60 {
		newest := entry{made: time.Unix(int64(minute)*60, 0), kind: extra}
		if minute%(24*60) == 0 {
			newest.kind = regular
		}
		all = append(all, newest)
		gone := surplus(all, keep, day)
		all = slices.DeleteFunc(all, func(e entry) bool { return slices.Contains(gone, e) })
		extras := slices.DeleteFunc(slices.Clone(all), func(e entry) bool { return e.kind == regular })
		if len(all)-len(extras) != min(keep, minute/(24*60)+1) || len(extras) > 6 || all[len(all)-1] != newest {
			t.Fatalf("after %d minutes these stay: %v", minute, all)
		}
		if len(extras) > 0 {
			age := newest.made.Sub(extras[0].made)
			if hadOldExtra = hadOldExtra || age > day/2; age > day {
				t.Fatalf("after %d minutes an extra backup is %v old", minute, age)
			}
		}
	}
	if !hadOldExtra {
		t.Error("no extra backup has stayed for hours")
	}
}

func TestOnlyALargeStoreWaitsForItsShareOfAProcessor(t *testing.T) {
	for _, c := range []struct {
		cost, want time.Duration
		keys       uint64
	}{
		{4 * time.Second, 30 * time.Second, 150_000},
		{time.Second, 30 * time.Second, 150_001},
		{10 * time.Second, 200 * time.Second, 1_000_000},
	} {
		if got := extraInterval(time.Minute, c.cost, c.keys); got != c.want {
			t.Errorf("%+v: the interval is %v", c, got)
		}
	}
}
