package core

import (
	"math"
	"slices"
	"strings"
	"time"

	"tumbler/fsm"
	"tumbler/internal/format/keylist"
	"tumbler/internal/spelling"
)

// maxFilterSize is the largest size of a filter, in bytes.
const maxFilterSize = 1024

// keyProperties has the properties of a key by their names in the interface.
var keyProperties = map[string]keylist.Property{
	"creationDate": keylist.Created, "lastUpdateDate": keylist.Updated, "deletionDate": keylist.Deleted,
	"expirationDate": keylist.Expires, "lastRotateDate": keylist.Rotated,
	"id": keylist.ID, "name": keylist.Name, "state": keylist.State, "extractable": keylist.Extractable, "imported": keylist.Imported,
}

// filter selects the keys that have one of its states, and meet all its ranges.
type filter struct {
	states       []State
	ranges       []keylist.Range
	findsDeleted bool // a condition is about the state or the deletion, so the list must not leave out deleted keys by itself
}

func kindRange(isExtractable bool) keylist.Range {
	if isExtractable {
		return keylist.Range{Of: keylist.Extractable, Min: 1, Max: 1}
	}
	return keylist.Range{Of: keylist.Extractable}
}

// parseFilter parses conditions that are separated by spaces, such as
//
//	state=1,2 extractable=false creationDate=gte:"2026-01-01T00:00:00Z" lastRotateDate=none
//
// The operators for dates are gt, gte, lt and lte. Without one the dates must be equal.
func parseFilter(text string) (f filter, err error) {
	if len(text) > maxFilterSize {
		return f, ErrBadQuery.WithDetail("filter: %d bytes; want at most %d", len(text), maxFilterSize)
	}
	f.states = []State{fsm.KeyPreActive, Active, Suspended, Deactivated, Destroyed}
	for _, term := range strings.Fields(text) {
		property, value, _ := strings.Cut(term, "=")
		isValid := false
		want := "state, extractable, creationDate, lastUpdateDate, lastRotateDate, expirationDate or deletionDate, then = and a value"
		switch p, isKnown := keyProperties[property]; {
		case property == "state":
			states, ok := ParseStates(value)
			f.states, isValid = slices.DeleteFunc(f.states, func(s State) bool { return !slices.Contains(states, s) }), ok
			want = "states from 0 (pre-active), 1 (active), 2 (suspended), 3 (deactivated) and 5 (destroyed), separated by commas"
		case property == "extractable":
			f.ranges, isValid = append(f.ranges, kindRange(value == "true")), value == "true" || value == "false"
			want = "true or false"
		case isKnown && p < keylist.Dates:
			r, ok := parseDateCondition(p, value)
			f.ranges, isValid = append(f.ranges, r), ok
			want = `none, or a date such as "2026-01-31T12:00:00Z" or "2026-01-31" after gt:, gte:, lt:, lte: or nothing`
		}
		if !isValid {
			return f, ErrBadQuery.WithDetail("filter: cannot read %q; want %s", Printable(term), want)
		}
		f.findsDeleted = f.findsDeleted || property == "state" || property == "deletionDate"
	}
	return f, nil
}

// parseDateCondition returns false if value is not a condition for a date. A day without a time
// stands for that whole day in UTC.
func parseDateCondition(p keylist.Property, value string) (keylist.Range, bool) {
	if value == "none" {
		return keylist.Range{Of: p}, true
	}
	operator, rest, _ := strings.Cut(value, ":")
	if slices.Contains([]string{"gt", "gte", "lt", "lte"}, operator) {
		value = rest
	}
	if len(value) > 2 && value[0] == '"' && value[len(value)-1] == '"' {
		value = value[1 : len(value)-1]
	}
	precision := DatePrecision // compare with the date that callers see
	if p == keylist.Expires {
		precision = time.Nanosecond
	}
	given, end, ok := spelling.Time(value)
	if end.After(given) {
		precision = 24 * time.Hour
	}
	// The first dates that callers see as not before the given one, and as after it.
	reached, passed := given.Add(precision-1).Truncate(precision), given.Truncate(precision).Add(precision)
	first, last := time.Unix(0, math.MinInt64), time.Unix(0, math.MaxInt64)
	from, to := reached, passed.Add(-1)
	switch operator {
	case "gt":
		from, to = passed, last
	case "gte":
		to = last
	case "lt":
		from, to = first, reached.Add(-1)
	case "lte":
		from = first
	}
	if from.After(last) || to.Before(first) {
		return keylist.Range{Of: p, NotZero: true}, ok // no key has such a date
	}
	epoch := time.Unix(0, 0) // unlike UnixNano, Sub stops at the limits of its type
	return keylist.Range{Of: p, Min: int64(from.Sub(epoch)), Max: int64(to.Sub(epoch)), NotZero: true}, ok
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
