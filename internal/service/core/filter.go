package core

import (
	"slices"
	"strings"
	"time"

	"tumbler/fsm"
	"tumbler/internal/spelling"
)

// maxFilterSize is the largest size of a filter, in bytes.
const maxFilterSize = 1024

// keyDates returns the dates of a key, by their names in the interface. 0 means that the key has no
// such date.
var keyDates = map[string]func(fsm.Key) fsm.Time{
	"creationDate":   func(k fsm.Key) fsm.Time { return k.Created.At },
	"lastUpdateDate": func(k fsm.Key) fsm.Time { return k.Updated.At },
	"deletionDate":   func(k fsm.Key) fsm.Time { return k.Deleted.At },
	"expirationDate": func(k fsm.Key) fsm.Time { return k.Metadata.Expires },
	"lastRotateDate": func(k fsm.Key) fsm.Time {
		if k.CurrentVersion().Number < 2 {
			return 0
		}
		return k.CurrentVersion().Created.At
	},
}

// filter selects the keys that meet all its conditions.
type filter struct {
	conditions   []matcher
	findsDeleted bool // a condition is about the state or the deletion, so the list must not leave out deleted keys by itself
}

func (f filter) matches(k fsm.Key) bool {
	return !slices.ContainsFunc(f.conditions, func(meets matcher) bool { return !meets(k) })
}

// parseFilter parses conditions that are separated by spaces, such as
//
//	state=1,2 extractable=false creationDate=gte:"2026-01-01T00:00:00Z" lastRotateDate=none
//
// The operators for dates are gt, gte, lt and lte. Without one the dates must be equal. now decides
// which keys have expired.
func parseFilter(text string, now fsm.Time) (f filter, err error) {
	if len(text) > maxFilterSize {
		return f, ErrBadQuery.WithDetail("filter: %d bytes; want at most %d", len(text), maxFilterSize)
	}
	for _, term := range strings.Fields(text) {
		property, value, _ := strings.Cut(term, "=")
		var condition matcher
		want := "state, extractable, creationDate, lastUpdateDate, lastRotateDate, expirationDate or deletionDate, then = and a value"
		switch {
		case property == "state":
			if states, ok := ParseStates(value); ok {
				condition = func(k fsm.Key) bool { return slices.Contains(states, k.StateAt(now)) }
			}
			want = "states from 0 (pre-active), 1 (active), 2 (suspended), 3 (deactivated) and 5 (destroyed), separated by commas"
		case property == "extractable":
			if value == "true" || value == "false" {
				condition = func(k fsm.Key) bool { return k.Metadata.Extractable == (value == "true") }
			}
			want = "true or false"
		case keyDates[property] != nil:
			condition, want = parseDateCondition(property, value), `none, or a date such as "2026-01-31T12:00:00Z" or "2026-01-31" after gt:, gte:, lt:, lte: or nothing`
		}
		if condition == nil {
			return f, ErrBadQuery.WithDetail("filter: cannot read %q; want %s", Printable(term), want)
		}
		f.conditions = append(f.conditions, condition)
		f.findsDeleted = f.findsDeleted || property == "state" || property == "deletionDate"
	}
	return f, nil
}

// dateOperators has the results of time.Time.Compare that each operator accepts.
var dateOperators = map[string][]int{"gt": {1}, "gte": {0, 1}, "lt": {-1}, "lte": {-1, 0}}

// parseDateCondition returns nil if value is not a condition for a date. A day without a time
// stands for that whole day in UTC.
func parseDateCondition(property, value string) matcher {
	dateOf := keyDates[property]
	if value == "none" {
		return func(k fsm.Key) bool { return dateOf(k) == 0 }
	}
	accepted := []int{0}
	if operator, rest, _ := strings.Cut(value, ":"); dateOperators[operator] != nil {
		accepted, value = dateOperators[operator], rest
	}
	if len(value) > 2 && value[0] == '"' && value[len(value)-1] == '"' {
		value = value[1 : len(value)-1]
	}
	precision := DatePrecision // compare with the date that callers see
	if property == "expirationDate" {
		precision = time.Nanosecond
	}
	given, end, ok := spelling.Time(value)
	if !ok {
		return nil
	}
	if end.After(given) {
		precision = 24 * time.Hour
	}
	return func(k fsm.Key) bool {
		return dateOf(k) != 0 && slices.Contains(accepted, dateOf(k).Time().Truncate(precision).Compare(given))
	}
}

// DatePrecision is the precision with which callers see the dates that the cluster has chosen.
const DatePrecision = time.Millisecond

// ParseStates parses the numbers of states, separated by commas.
func ParseStates(text string) (states []State, ok bool) {
	for number := range strings.SplitSeq(text, ",") {
		if len(number) != 1 || !strings.Contains("01235", number) {
			return nil, false
		}
		states = append(states, State(number[0]-'0'))
	}
	return states, true
}
