package rest

import (
	"context"

	"tumbler/api/client"
	"tumbler/audit"
	"tumbler/ep11"
	"tumbler/internal/api/tokenview"
	"tumbler/internal/service/call"
	"tumbler/kms"
)

// This file offers parts of internal packages to other programs. Its types are not aliases,
// because the package that declares a type is part of the released interface.

// Auditor implements kms.Auditor. It copies each event to the entry in the audit log that a server
// has begun for the request.
type Auditor struct{}

// Record implements kms.Auditor. ctx must be the context of a request, which has the entry.
func (Auditor) Record(ctx context.Context, e kms.Event) error { return call.Auditor{}.Record(ctx, e) }

// EndEntry writes to the audit log that a call of a kms.Service succeeded. If EndEntry returns an
// error, the client must get this error, and not the result.
func EndEntry(entry *audit.Call) error { return call.EndEntry(entry) }

// Rejection is the part of an error that the client receives.
type Rejection struct {
	Code    kms.Code
	Status  int    // HTTP status
	Problem string // what is wrong; may be empty
	Advice  string // what the client can do; may be empty
}

// Outcome returns the result of the call for the audit log. A call that has failed may have made
// its change.
func (e Rejection) Outcome() audit.Outcome { return call.Rejection(e).Outcome() }

// Explain returns the part of an error that the client receives. cause is for this node's log, and
// may be nil.
func Explain(err error) (e Rejection, cause error) {
	explained, cause := call.Explain(err)
	return Rejection(explained), cause
}

// PKCS11Token returns a token as people see it.
func PKCS11Token(t ep11.Token) client.PKCS11Token { return tokenview.Token(t) }

// PKCS11Page returns a token and a page of its objects as people see them.
func PKCS11Page(t ep11.Token, p ep11.Page) client.PKCS11Page { return tokenview.Page(t, p) }
