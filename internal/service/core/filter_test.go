package core

import (
	"math"
	"slices"
	"testing"
	"time"

	"tumbler/internal/format/keylist"
	"tumbler/internal/spelling"
)

func TestADateConditionComparesWhatCallersSee(t *testing.T) {
	dates := []int64{0, 1, -1, math.MinInt64, math.MaxInt64}
	for _, d := range []time.Duration{0, 500 * time.Microsecond, time.Millisecond, 24 * time.Hour} {
		at := time.Date(2026, 5, 4, 0, 0, 0, 0, time.UTC).Add(d).UnixNano()
		dates = append(dates, at-1, at, at+1)
	}
	for _, text := range []string{"2026-05-04", "2026-05-04T02:00:00+02:00", "2026-05-04T00:00:00.0005Z", "1970-01-01T00:00:00Z", "1000-01-01", "9999-12-31"} {
		for operator, accepted := range map[string][]int{"": {0}, "gt:": {1}, "gte:": {0, 1}, "lt:": {-1}, "lte:": {-1, 0}} {
			for p, precision := range map[keylist.Property]time.Duration{keylist.Created: time.Millisecond, keylist.Expires: 1} {
				given, end, _ := spelling.Time(text)
				if end.After(given) {
					precision = 24 * time.Hour
				}
				r, ok := parseDateCondition(p, operator+text)
				for _, date := range dates {
					if want := date != 0 && slices.Contains(accepted, time.Unix(0, date).Truncate(precision).Compare(given)); !ok || r.Has(date) != want {
						t.Errorf("%s%s gives %+v, which is wrong for %d", operator, text, r, date)
					}
				}
			}
		}
	}
}
