// Package auditsearch finds entries in the audit logs of the members of a cluster, and merges them
// by time. Each request does a limited amount of work on each node, and returns a cursor with which
// the next one continues, at any node. A search verifies nothing.
package auditsearch

import (
	"bytes"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"time"

	"tumbler/api/client"
	"tumbler/audit"
	"tumbler/cryptounit/order"
)

// Entry is a line of a node's log.
type Entry struct {
	Node uint32 `json:"node"`
	*audit.Line
}

// Decode decodes the entries of a page. Each has a Call, or else Unauthenticated.
func Decode(found []client.AuditEntry) ([]Entry, error) {
	entries := make([]Entry, len(found))
	for i, e := range found {
		line := DecodeLine(e.Entry)
		if line == nil || !(Filter{}).Matches(line) {
			return nil, fmt.Errorf("node %d has sent something that is no entry of an audit log", e.Node)
		}
		entries[i] = Entry{e.Node, line}
	}
	return entries, nil
}

// DecodeLine returns nil if the text is no line. It ignores the fields of later releases.
func DecodeLine(text []byte) *audit.Line {
	line := new(audit.Line)
	if json.Unmarshal(text, line) != nil {
		return nil
	}
	return line
}

// Filter selects entries. An empty field selects all.
type Filter struct {
	Keys    []string  `json:"keys,omitempty"`   // any of them: an id, at least its first 8 digits, or an alias
	Caller  string    `json:"caller,omitempty"` // name or id of an API key or operator, or the first 8 digits of an API key's id
	Action  string    `json:"action,omitempty"`
	Outcome string    `json:"outcome,omitempty"`
	Since   time.Time `json:"since,omitzero"`
	Until   time.Time `json:"until,omitzero"`
	// WithoutSearches leaves out the searches that have succeeded. Otherwise each answer to someone
	// who follows the log would cause the next one.
	WithoutSearches bool `json:"without_searches,omitempty"`
}

// searchAction is the action in the entry of a search.
const searchAction = "GET " + client.AdminPrefix + "/audit"

func (f Filter) hasTime(at time.Time) bool {
	return (f.Since.IsZero() || !at.Before(f.Since)) && (f.Until.IsZero() || at.Before(f.Until))
}

// Matches reports whether f selects a line. It selects only calls, and summaries of calls.
func (f Filter) Matches(line *audit.Line) bool {
	c, summary := line.Call, line.Unauthenticated
	switch {
	case !f.hasTime(line.Time):
		return false
	case c == nil:
		return summary != nil && len(f.Keys) == 0 && f.Caller == "" && (f.Action == "" || summary.Actions[f.Action] > 0) &&
			(f.Outcome == "" || f.Outcome == string(audit.Rejected))
	case f.Action != "" && f.Action != c.Action, f.Outcome != "" && f.Outcome != string(c.Outcome):
		return false
	case f.WithoutSearches && c.Action == searchAction && c.Outcome == audit.Done:
		return false
	}
	return (len(f.Keys) == 0 || slices.ContainsFunc(f.Keys, func(key string) bool { return concernsKey(c, key) })) &&
		(f.Caller == "" || slices.Contains([]string{c.Name, c.Caller, ShortID(c.Caller)}, f.Caller) || NormalizeID(f.Caller) == c.Caller)
}

// NormalizeID returns a UUID in lower case, as log entries have it, and any other text unchanged.
func NormalizeID(text string) string {
	if id, err := order.ParseID(text); err == nil {
		return id.String()
	}
	return text
}

// ShortID returns the first 8 digits of an ID, such as that of an API key: several can have the
// same name. It returns "" for any other text.
func ShortID(text string) string {
	if _, err := order.ParseID(text); err != nil {
		return ""
	}
	return text[:8]
}

func concernsKey(c *audit.Event, key string) bool {
	isNamed := func(id string) bool {
		return key == id || len(key) >= 8 && len(id) >= len(key) && strings.EqualFold(id[:len(key)], key) && ShortID(id) != ""
	}
	return isNamed(c.Key) || slices.ContainsFunc(c.Keys, isNamed) || slices.Contains(strings.Split(c.Alias, ","), key) ||
		strings.Contains(c.Detail, "API key "+key)
}

// sieve rejects most lines that a Filter does not select, without decoding them.
type sieve struct {
	groups  [][][]byte // a line needs one word of each group, in lower case
	scratch []byte
}

func newSieve(f Filter) *sieve {
	s := &sieve{}
	mayBeEscaped := func(word string) bool {
		return word == "" || strings.ContainsFunc(word, func(c rune) bool { return c < ' ' || c > '~' || c == '"' || c == '\\' })
	}
	groups := [][]string{f.Keys, {f.Caller}, {f.Action}}
	if f.Outcome != "" {
		groups = append(groups, []string{f.Outcome, "unauthenticated"})
	}
	for _, words := range groups {
		if len(words) > 0 && !slices.ContainsFunc(words, mayBeEscaped) {
			var group [][]byte
			for _, word := range words {
				group = append(group, []byte(strings.ToLower(word)))
			}
			s.groups = append(s.groups, group)
		}
	}
	return s
}

// passes returns true for each line that the Filter selects, and for some others.
func (s *sieve) passes(line []byte) bool {
	if len(s.groups) == 0 {
		return true
	}
	s.scratch = append(s.scratch[:0], line...)
	for i, c := range s.scratch {
		if 'A' <= c && c <= 'Z' {
			s.scratch[i] = c + 'a' - 'A'
		}
	}
	for _, group := range s.groups {
		if !slices.ContainsFunc(group, func(word []byte) bool { return bytes.Contains(s.scratch, word) }) {
			return false
		}
	}
	return true
}
