package rest

import (
	"context"
	"errors"
	"net/http"

	"tumbler/audit"
	"tumbler/kms"
)

// unknownAction is the action in the audit log for a request that was rejected before it reached an endpoint.
const unknownAction = "unknown"

// Auditor implements kms.Auditor. It copies each event to the entry in the audit log that Server has begun for the request.
type Auditor struct{}

// Record implements kms.Auditor. ctx must be the context of a request to a Server, which has the entry.
func (Auditor) Record(ctx context.Context, e kms.Event) error {
	entry := audit.CallFromContext(ctx)
	if entry == nil {
		return errors.New("the context of the call has no entry of the audit log")
	}
	entry.Action, entry.Key, entry.Alias = string(e.Action), e.Target, e.Alias
	if e.Principal != "" || entry.Caller == "" { // an event without a caller must not remove the caller of an earlier event
		entry.Caller, entry.Name, entry.Role, entry.Person = e.Principal, e.Name, e.Role, e.PersonID
	}
	entry.Detail, entry.Grants = e.Detail, e.Grants
	entry.Networks = e.Networks
	return entry.Ready()
}

func endEntry(r *http.Request) error { return EndEntry(requestStateOf(r).entry) }

// EndEntry writes to the audit log that a call of a kms.Service succeeded. If EndEntry returns an error, the client must get this error, and not the result.
func EndEntry(entry *audit.Call) error {
	err := entry.End(audit.Done, "")
	switch {
	case err == nil:
		return nil
	case entry.IsChange():
		return kms.ErrOutcomeUnknown.WithDetail("this node could not write the result to its audit log").WithCause(err)
	}
	return kms.ErrUnavailable.WithDetail("this node cannot write its audit log").WithCause(err)
}
