package orchestrator

import (
	"testing"
	"time"

	"tumbler/fsm"
)

func TestPeriodsAndNames(t *testing.T) {
	start := fsm.TimeOf(time.Date(2026, 1, 2, 0, 0, 0, 0, time.UTC))
	for period, want := range map[Period]string{"P0D": "2026-01-02 00:00:00", "P5Y1M1W2D": "2031-02-11 00:00:00", "PT1H2M3S": "2026-01-02 01:02:03"} {
		if got := period.after(start).Time().Format(time.DateTime); got != want || period.check("") != nil {
			t.Errorf("%s ends at %s, want %s", period, got, want)
		}
	}
	key := &Key{Entry: Entry{Name: "orders eu"}, Tags: []Tag{{"env", "prod"}}}
	if name, err := key.nameIn(&Target{NamingScheme: "<env>.<label>-<yy>"}, start); name != "prod-orders-eu-26" || err != nil {
		t.Errorf("the name is %q, error %v", name, err)
	}
	if _, err := key.nameIn(&Target{NamingScheme: "a-<team>"}, start); err == nil {
		t.Error("a tag without a value was accepted")
	}
	if name, err := (&Key{Entry: Entry{Name: "ключ"}}).nameIn(&Target{}, start); err == nil {
		t.Errorf("a key has got the name %q", name)
	}
}

// FuzzPeriod checks that no accepted period ends before its start, even if it is added twice.
func FuzzPeriod(f *testing.F) {
	for _, text := range []string{"P", "PT", "P1YT", "P99Y999M999W9999DT9999H9999M9999S", "P-1D"} {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		start := fsm.TimeOf(time.Date(2100, 1, 1, 0, 0, 0, 0, time.UTC))
		if p := Period(text); p.check("") == nil && (p.after(start) < start || p.after(p.after(start)) < p.after(start)) {
			t.Errorf("%s ends before its start", p)
		}
	})
}
