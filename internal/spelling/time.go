// Package spelling reads durations, times and paths as people write them. Flags, configuration keys
// and filters use it, so that a spelling which works in one place works in all.
package spelling

import (
	"math"
	"regexp"
	"strconv"
	"strings"
	"time"
)

const day = 24 * time.Hour

var longUnits = regexp.MustCompile(`^(?:(\d{1,3})y)?(?:(\d{1,5})w)?(?:(\d{1,6})d)?(\d.*)?$`)

// Duration reads a duration such as 500ms, 1h30m, 30d, 2w1d12h or 1y. A day has 24 hours, and a
// year 365 days. There is no unit for months. The longest duration is 292 years.
func Duration(text string) (_ time.Duration, ok bool) {
	if d, err := time.ParseDuration(text); err == nil {
		return d, true
	}
	parts := longUnits.FindStringSubmatch(text)
	if parts == nil || parts[1]+parts[2]+parts[3] == "" {
		return 0, false
	}
	years, _ := strconv.ParseInt(parts[1], 10, 64) // a missing part is 0
	weeks, _ := strconv.ParseInt(parts[2], 10, 64)
	days, _ := strconv.ParseInt(parts[3], 10, 64)
	days += 365*years + 7*weeks
	rest, err := time.ParseDuration("0s" + parts[4])
	if err != nil || days > int64((math.MaxInt64-rest)/day) {
		return 0, false
	}
	return time.Duration(days)*day + rest, true
}

var shortPeriod = regexp.MustCompile(`^\d+[DWYH]$`)

// Period returns 90d, 2w, 1y or 12h in the form of ISO 8601, such as P90D. It returns any other
// text unchanged. That includes 6m, which could mean months or minutes.
func Period(text string) string {
	switch upper := strings.ToUpper(text); {
	case !shortPeriod.MatchString(upper):
		return text
	case strings.HasSuffix(upper, "H"):
		return "PT" + upper
	default:
		return "P" + upper
	}
}

// timePattern has four parts: the day, hour and minute, the seconds, and the offset from UTC.
var timePattern = regexp.MustCompile(
	`^(\d{4}-\d\d-\d\d)[Tt ](\d\d?:\d\d)(:\d\d(?:[.,]\d+)?)?(?: ?(?:[Zz]|UTC|([+-]\d\d(?::?\d\d)?)))?$`)

// Time reads a day such as 2026-12-17, or a time of RFC 3339. A time may have a space for the T, no
// seconds, and an offset such as +0200 or +02. A day, and a time without an offset, are in UTC.
//
// It returns the span that the text names: for a day, end is the beginning of the next day. For a
// time, end is equal to start.
func Time(text string) (start, end time.Time, ok bool) {
	if start, err := time.Parse(time.DateOnly, text); err == nil {
		return start, start.Add(day), true
	}
	parts := timePattern.FindStringSubmatch(text)
	if parts == nil {
		return start, end, false
	}
	seconds, offset := parts[3], "Z"
	if seconds == "" {
		seconds = ":00"
	}
	if digits := strings.Replace(parts[4], ":", "", 1); digits != "" {
		offset = digits[:3] + ":" + (digits[3:] + "00")[:2]
	}
	start, err := time.Parse(time.RFC3339, parts[1]+"T"+parts[2]+seconds+offset)
	return start, start, err == nil
}
