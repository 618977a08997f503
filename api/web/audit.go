package web

import (
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"tumbler/api/client"
	"tumbler/api/web/theme"
	"tumbler/audit"
	"tumbler/internal/operation/auditsearch"
	"tumbler/kms"
)

const (
	entriesPerPage = 50
	timeField      = "2006-01-02T15:04" // what browsers send for an input of the type datetime-local
)

// auditFilters are the names of the fields that select entries.
var auditFilters = []string{"key", "caller", "action", "outcome", "since", "until"}

// auditPage has entries of the audit logs of all nodes, the newest first.
type auditPage struct {
	*formPage
	Filter   url.Values // only the fields that are not empty
	Problem  string     // why the filter is not valid
	Entries  []auditsearch.Entry
	KeyNames map[string]string // by id
	Missing  []client.AuditNodeNote
	Notes    []client.AuditNodeNote
	Newest   string // URL of the first page; "": this is it
	Older    string // URL of the next page; "": this is the last one
	Outcomes []audit.Outcome
}

// Actions returns the suggestions for the field "action".
func (auditPage) Actions() []kms.Action {
	return slices.Sorted(slices.Values(append(kms.Actions(), kms.ActionIssueToken, kms.ActionRevokeOwnToken)))
}

// With returns the URL of this search with another value in one field.
func (p auditPage) With(field, value string) string {
	query := maps.Clone(p.Filter)
	query.Set(field, value)
	return auditPath + "?" + query.Encode()
}

func (s *Server) showAudit(w http.ResponseWriter, r *request) (err error) {
	if s.SearchAudit == nil {
		return errNoPage
	}
	// Authorize has asked only this node, which may be cut off from the end of the session.
	if _, err := s.Service.Identify(r.Context(), r.caller, kms.ActionReadAudit); err != nil {
		return err
	}
	p := auditPage{Filter: url.Values{}, Outcomes: []audit.Outcome{audit.Done, audit.Rejected, audit.Failed, audit.Started}}
	for _, name := range auditFilters {
		if value := strings.TrimSpace(r.URL.Query().Get(name)); value != "" {
			p.Filter.Set(name, value)
		}
	}
	if p.formPage, err = s.newFormPage(r, "audit", "Audit log"); err != nil {
		return err
	}
	p.Headline, p.Text = "The audit log", "These are the calls to all nodes, newest first. Times are in UTC."
	r.entry.Detail = fmt.Sprintf("%.512s", p.Filter.Encode())
	err = p.search(r.URL.Query().Get("cursor"))
	if errors.Is(err, kms.ErrBadQuery) { // the fields stay, so that people can correct them
		e := s.reject(w, r, err)
		p.Problem = sentence(e.Problem)
		s.write(w, e.Status, "audit", p)
		return nil
	}
	if err != nil {
		return err
	}
	return s.show(w, r, "audit", p)
}

// search fills in the entries after a cursor. It returns kms.ErrBadQuery for an invalid filter.
func (p *auditPage) search(cursor string) (err error) {
	f := p.Filter
	q := client.AuditQuery{Key: f.Get("key"), Caller: f.Get("caller"), Action: f.Get("action"), Outcome: f.Get("outcome"),
		NewestFirst: true, Limit: entriesPerPage, Cursor: cursor}
	for name, at := range map[string]*time.Time{"since": &q.Since, "until": &q.Until} {
		if !f.Has(name) {
			continue
		}
		if *at, err = time.Parse(timeField, f.Get(name)); err != nil {
			return kms.ErrBadQuery.WithDetail("%.40q is not a time such as 2026-12-17T21:00", f.Get(name))
		}
	}
	found, err := p.s.SearchAudit(p.r.Context(), q)
	if invalid, ok := errors.AsType[*client.Error](err); ok && invalid.Code == client.CodeInvalidRequest {
		return kms.ErrBadQuery.WithDetail("%s", invalid.Message)
	}
	if err != nil {
		return err
	}
	p.Missing, p.Notes = found.Missing, found.Notes
	if len(p.Missing) > 0 {
		var nodes []uint32
		for _, m := range p.Missing {
			nodes = append(nodes, m.Node)
		}
		p.Headline = "The audit log of " + nodeNames(nodes) + " is missing here"
		p.Text = "These are the calls to the other nodes, newest first. Times are in UTC."
	}
	p.Newest = when(cursor != "", strings.TrimSuffix(auditPath+"?"+f.Encode(), "?"))
	p.Older = when(found.More, p.With("cursor", found.Cursor))
	p.Entries, err = auditsearch.Decode(found.Entries)
	var ids []string
	for _, e := range p.Entries {
		if e.Call != nil {
			ids = append(ids, e.Call.Key)
		}
	}
	p.KeyNames = p.s.Service.KeyNames(p.r.Context(), p.r.caller, ids)
	return err
}

// Calls returns the number of calls in a summary as text.
func (auditPage) Calls(s *audit.Summary) string { return theme.Sentence(words(s.Calls, "call")) }
