package theme

import (
	"fmt"
	"regexp"
	"strings"
	"time"
	"unicode/utf8"

	"tumbler/api/client"
)

// Count returns a number with commas, such as "1,204,311".
func Count(n uint64) string { return client.FormatCount(n) }

var numberWords = [...]string{"no", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine", "ten", "eleven", "twelve"}

// Words returns a number of things as text, such as "one key", "five keys" or "1,204 keys". things
// is the plural if it differs from thing with an s.
func Words(n uint64, thing string, things ...string) string {
	text := Count(n)
	if n < uint64(len(numberWords)) {
		text = numberWords[n]
	}
	switch {
	case n == 1:
		return text + " " + thing
	case len(things) > 0:
		return text + " " + things[0]
	}
	return text + " " + thing + "s"
}

// All returns text such as "all five crypto units", "both crypto units" or "the crypto unit".
func All(n uint64, thing string) string {
	switch n {
	case 1:
		return "the " + thing
	case 2:
		return "both " + thing + "s"
	}
	return "all " + Words(n, thing)
}

// Sentence returns text with a capital letter at its beginning.
func Sentence(text string) string {
	_, size := utf8.DecodeRuneInString(text) // a name can begin with a letter of several bytes
	return strings.ToUpper(text[:size]) + text[size:]
}

// List joins words as in a sentence: "Alice, Bob and Carol".
func List[T any](items []T) string {
	var b strings.Builder
	for i, item := range items {
		switch {
		case i == 0:
		case i == len(items)-1:
			b.WriteString(" and ")
		default:
			b.WriteString(", ")
		}
		fmt.Fprint(&b, item)
	}
	return b.String()
}

// UnitNames returns "unit 3" or "units 1, 2 and 3".
func UnitNames(numbers []uint32) string {
	if len(numbers) == 1 {
		return "unit " + List(numbers)
	}
	return "units " + List(numbers)
}

// Date returns a day in UTC, such as "12 Dec 2026", or "" for the zero time.
func Date(t time.Time) string { return format(t, "2 Jan 2006") }

// Moment returns a time in UTC, such as "12 December 2026, 14:02 UTC", or "" for the zero time.
func Moment(t time.Time) string { return format(t, "2 January 2006, 15:04 UTC") }

// isoTime matches a word that begins with a day as in RFC 3339, after a preposition. Without one it
// may be the name of something.
var isoTime = regexp.MustCompile(`\b(at|on|since|from|until|of|before|after|by) (\d{4}-\d\d-\d\d(?:\S*\w)?)`)

// forPeople rewrites the times in a text that was made for the command line too.
func forPeople(text string) string {
	return isoTime.ReplaceAllStringFunc(text, func(match string) string {
		before, word, _ := strings.Cut(match, " ")
		if t, err := time.Parse(time.RFC3339, word); err == nil {
			return strings.Replace(before, "at", "on", 1) + " " + Moment(t)
		}
		if t, err := time.Parse(time.DateOnly, word); err == nil {
			return before + " " + Date(t)
		}
		return match
	})
}

func format(t time.Time, layout string) string {
	if t.IsZero() {
		return ""
	}
	return t.UTC().Format(layout)
}

// Ago says how long ago a time was, such as "5 s ago", "4 min ago" or "5 days ago". After a month
// it returns the day.
func Ago(t, now time.Time) string {
	switch d := now.Sub(t); {
	case t.IsZero():
		return ""
	case d < time.Minute:
		return fmt.Sprintf("%d s ago", max(0, int(d.Seconds())))
	case d < time.Hour:
		return fmt.Sprintf("%d min ago", int(d.Minutes()))
	case d < 24*time.Hour:
		return fmt.Sprintf("%d h ago", int(d.Hours()))
	case d < 48*time.Hour:
		return "yesterday"
	case d < 30*24*time.Hour:
		return fmt.Sprintf("%d days ago", int(d.Hours()/24))
	}
	return Date(t)
}

// Duration returns a duration for people, such as "0.1 s", "42 s" or "3 min 20 s".
func Duration(d time.Duration) string {
	switch d = max(0, d); {
	case d < 9950*time.Millisecond:
		return fmt.Sprintf("%.1f s", d.Seconds())
	case d < time.Minute:
		return fmt.Sprintf("%.0f s", d.Seconds())
	case d < time.Hour:
		return fmt.Sprintf("%d min %d s", int(d.Minutes()), int(d.Seconds())%60)
	}
	return fmt.Sprintf("%d h %d min", int(d.Hours()), int(d.Minutes())%60)
}

// Estimate returns a duration that is not known exactly, such as "4 seconds" or "3 minutes".
func Estimate(d time.Duration) string {
	n, unit := max(1, int(d.Seconds()+.5)), "second"
	if n >= 90 {
		n, unit = int(d.Minutes()+.5), "minute"
	}
	if n > 1 {
		unit += "s"
	}
	return fmt.Sprintf("%d %s", n, unit)
}
