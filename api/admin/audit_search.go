package admin

import (
	"cmp"
	"context"
	"math"
	"time"

	"tumbler/api/client"
	"tumbler/audit"
)

// AuditLogs searches the audit logs of all members. It limits its own work, and returns a
// *client.Error for an invalid query.
type AuditLogs interface {
	Search(context.Context, client.AuditQuery) (client.AuditPage, error)
}

// auditEndpoints returns the endpoints of the audit log. A search has no limitConcurrency: it may
// wait for entries, and each node limits how many searches read its files at the same time.
func (s *Server) auditEndpoints() []endpoint {
	return []endpoint{{
		Route{Method: "GET", Path: "/audit", Role: Auditor}, handleNoBody(s, s.searchAudit),
		[]string{"key", "caller", "action", "outcome", "since", "until", "newest_first", "follow", "limit", "cursor"},
	}}
}

// SearchAudit returns a page of entries from the audit logs of all members. The caller must check
// who asks, and write the entry for that in the audit log.
func (s *Server) SearchAudit(ctx context.Context, q client.AuditQuery) (client.AuditPage, error) {
	if s.backend.AuditLogs == nil {
		return client.AuditPage{Entries: []client.AuditEntry{}}, nil
	}
	return s.backend.AuditLogs.Search(ctx, q)
}

func (s *Server) searchAudit(ctx context.Context, r request) (client.AuditPage, error) {
	query := r.URL.Query()
	q := client.AuditQuery{Key: query.Get("key"), Caller: query.Get("caller"), Action: query.Get("action"), Outcome: query.Get("outcome"), Cursor: query.Get("cursor")}
	limit, err := queryNumber(r, "limit", 0)
	q.Limit = int(min(limit, math.MaxInt32))
	for name, field := range map[string]*time.Time{"since": &q.Since, "until": &q.Until} {
		if query.Has(name) && field.UnmarshalText([]byte(query.Get(name))) != nil {
			err = cmp.Or(err, invalid("%s=%.40q is not a time such as 2026-12-17T21:00:00Z", name, query.Get(name)))
		}
	}
	for name, field := range map[string]*bool{"newest_first": &q.NewestFirst, "follow": &q.Follow} {
		if *field = query.Get(name) == "true"; query.Has(name) && !*field && query.Get(name) != "false" {
			err = cmp.Or(err, invalid("%s=%.40q is not true or false", name, query.Get(name)))
		}
	}
	if err != nil {
		return client.AuditPage{}, err
	}
	query.Del("cursor")
	audit.CallFromContext(ctx).Detail = query.Encode() // the log says what was searched for
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(s.stopping, cancel)()
	page, err := s.SearchAudit(ctx, q)
	if s.stopping.Err() != nil { // with this code the client tries another node
		return client.AuditPage{}, &client.Error{Code: client.CodeNotReady, Message: "this node is stopping", Hint: "use another node"}
	}
	return page, err
}
