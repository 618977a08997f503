// Package call decides how a call of a program ends, whatever its protocol: what the audit log
// records, and what the client learns about an error.
//
// A server begins an entry of the audit log for each call, and Auditor fills it in. After a success
// the server calls EndEntry before it answers. After an error it answers with what Explain returns.
package call

import (
	"context"
	"errors"

	"tumbler/audit"
	"tumbler/kms"
)

// Auditor implements kms.Auditor. It copies each event to the entry in the audit log that a server
// has begun for the request.
type Auditor struct{}

// Record implements kms.Auditor. ctx must be the context of a request, with its entry
// (audit.WithCall).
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

// EndEntry writes to the audit log that a call of a kms.Service succeeded. If EndEntry returns an
// error, the client must get this error, and not the result.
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
