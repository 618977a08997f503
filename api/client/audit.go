package client

import (
	"context"
	"encoding/json"
	"maps"
	"net/http"
	"net/url"
	"strconv"
	"time"
)

// AuditQuery selects entries of the audit logs of all members. An empty field selects all. Each
// text has at most 512 bytes.
type AuditQuery struct {
	Key     string // the id of a key, at least its first 8 digits, or an alias
	Caller  string // the name or id of an API key or operator, or the first 8 digits of an API key's id
	Action  string // such as keys.delete
	Outcome string // started | done | rejected | failed

	Since, Until time.Time // Until is the first time that is not selected
	NewestFirst  bool

	// Follow makes a request with a Cursor wait for entries, for up to 20 seconds. Without Since,
	// the search begins now. It leaves out the entries of searches that have succeeded.
	Follow bool

	Limit  int    // of the entries in a page, at most 1,000; 0 means that
	Cursor string // of the previous page of the same query
}

// AuditPage is a part of the result of a search. A request reads only a part of each log, so a page
// can be empty although there is More.
type AuditPage struct {
	Entries []AuditEntry    `json:"entries"` // by time
	Cursor  string          `json:"cursor"`  // any node continues the search with it
	More    bool            `json:"more"`
	Missing []AuditNodeNote `json:"missing,omitempty"` // the members whose logs were not searched, and why
	Notes   []AuditNodeNote `json:"notes,omitempty"`   // about parts of a log that could not be searched
}

// AuditEntry is an entry of a node's audit log.
type AuditEntry struct {
	Node  uint32          `json:"node"`
	Entry json.RawMessage `json:"entry"` // decodes to audit.Line
}

// AuditNodeNote says something about the audit log of a node.
type AuditNodeNote struct {
	Node uint32 `json:"node"`
	Text string `json:"text"` // for people
}

// SearchAudit returns a page of entries from the audit logs of all members.
func (c *Client) SearchAudit(ctx context.Context, q AuditQuery) (AuditPage, error) {
	query := url.Values{"key": {q.Key}, "caller": {q.Caller}, "action": {q.Action}, "outcome": {q.Outcome}, "cursor": {q.Cursor}}
	maps.DeleteFunc(query, func(_ string, values []string) bool { return values[0] == "" })
	for name, at := range map[string]time.Time{"since": q.Since, "until": q.Until} {
		if !at.IsZero() {
			query.Set(name, at.UTC().Format(time.RFC3339Nano))
		}
	}
	if q.Limit != 0 {
		query.Set("limit", strconv.Itoa(q.Limit))
	}
	if q.NewestFirst {
		query.Set("newest_first", "true")
	}
	r := request{method: http.MethodGet, path: "/audit", query: query}
	if q.Follow {
		query.Set("follow", "true")
		r.timeout = 30*time.Second + c.transport.timeout
	}
	return call[AuditPage](ctx, c, r, nil)
}
