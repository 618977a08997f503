package client

import (
	"errors"
	"fmt"
	"strings"
)

// A Code names a kind of error, for programs. Codes do not change between releases.
type Code string

// Codes that several packages use. api/admin/errors.go has all of them, with their HTTP statuses.
const (
	CodeInvalidRequest     Code = "invalid_request"
	CodeUnauthenticated    Code = "unauthenticated" // the request has no valid client certificate
	CodeForbidden          Code = "forbidden"       // the client's certificate does not allow the request
	CodeNotFound           Code = "not_found"
	CodeMethodNotAllowed   Code = "method_not_allowed"
	CodeConflict           Code = "conflict" // the current state does not allow the request
	CodeTooLarge           Code = "too_large"
	CodeUnsupportedType    Code = "unsupported_type"  // the body is not JSON
	CodeBusy               Code = "too_many_requests" // too many requests at the same time, from the caller or in total; nothing was done
	CodeInternal           Code = "internal"
	CodeNotReady           Code = "not_ready"       // the node cannot do this now, for instance because it belongs to no cluster yet; nothing was done
	CodeNoLeader           Code = "no_leader"       // nothing was done
	CodeOutcomeUnknown     Code = "outcome_unknown" // the change may have been made
	CodeTimeout            Code = "timeout"
	CodeUnitUnreachable    Code = "unit_unreachable" // the crypto unit's node does not answer
	CodeInvalidOrder       Code = "invalid_order"    // not a well-formed order, statement or approval
	CodeInvalidSignature   Code = "invalid_signature"
	CodeTooFewSignatures   Code = "too_few_signatures"
	CodeUnauthorizedSigner Code = "unauthorized_signer" // the signer is not an administrator
	CodeImprintMode        Code = "imprint_mode"
	CodePatternMismatch    Code = "pattern_mismatch"     // the order or approval names another master key
	CodeRotationOpen       Code = "rotation_in_progress" // another order is open
)

// Error is the answer of a node that rejects a request.
type Error struct {
	Code    Code   `json:"code"`
	Message string `json:"message"`
	Hint    string `json:"hint,omitempty"` // what the user can do next

	// ReturnCode and ReasonCode are the codes that IBM's crypto module (EP11) returns for the same
	// error, or 0 if it has none.
	ReturnCode int `json:"return_code,omitempty"`
	ReasonCode int `json:"reason_code,omitempty"`

	Status  int    `json:"-"` // HTTP status
	Address string `json:"-"` // API address of the node that answered
}

// ErrorBody is the JSON of an Error.
type ErrorBody struct {
	Error Error `json:"error"`
}

// Error returns the message and the hint.
func (e *Error) Error() string {
	if e.Hint == "" {
		return e.Message
	}
	return e.Message + ": " + e.Hint
}

// Is lets errors.Is(err, &Error{Code: c}) find every error with code c.
func (e *Error) Is(target error) bool {
	t, ok := target.(*Error)
	return ok && t.Code == e.Code
}

// HasCode reports whether err is an Error with this code.
func HasCode(err error, code Code) bool {
	var e *Error
	return errors.As(err, &e) && e.Code == code
}

// ErrOutcomeUnknown means that the change may have been made: the answer of a node was lost, or the
// node does not know the outcome itself.
var ErrOutcomeUnknown = errors.New("the outcome of the request is unknown: check whether it was done before you run the command again")

// ErrCertificateRejected means that this client does not accept the node's certificate, or that the
// node does not accept this client's.
var ErrCertificateRejected = errors.New("certificate rejected")

// UnreachableError means that no node answered. For the key interface, answers of recovery nodes do
// not count, since these nodes do not serve it.
type UnreachableError struct {
	Attempts []Attempt

	recoveryAnswered bool
}

// Attempt is an address, and the reason why no node answered there.
type Attempt struct {
	Address string
	Err     error
}

// Error returns text that lists every attempt, and says what to do next.
func (e *UnreachableError) Error() string {
	var b strings.Builder
	if len(e.Attempts) == 1 {
		fmt.Fprintf(&b, "the node at %s does not answer: %v", e.Attempts[0].Address, e.Attempts[0].Err)
	} else {
		fmt.Fprintf(&b, "none of %d nodes answers", len(e.Attempts))
		for _, a := range e.Attempts {
			fmt.Fprintf(&b, "; %s: %v", a.Address, a.Err)
		}
	}
	if e.recoveryAnswered {
		b.WriteString(". A recovery node answers, but serves no keys: start an operational node, or add one")
	} else if !errors.Is(e, ErrCertificateRejected) {
		b.WriteString(": check that the node runs and that the address is its API address (`listen.api` in its configuration)")
	}
	return b.String()
}

// Unwrap returns the errors of all attempts.
func (e *UnreachableError) Unwrap() []error {
	causes := make([]error, len(e.Attempts))
	for i, a := range e.Attempts {
		causes[i] = a.Err
	}
	return causes
}
