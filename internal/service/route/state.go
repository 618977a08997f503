package route

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"

	"github.com/hashicorp/go-hclog"

	"tumbler/audit"
	"tumbler/internal/service/call"
	"tumbler/kms"
	"tumbler/overload"
)

// UnknownAction is the action in the audit log for a request that was rejected before it reached an
// endpoint.
const UnknownAction = "unknown"

// A Gate has what all requests to one server share.
type Gate struct {
	service   *kms.Service
	protocols Protocols
	log       hclog.Logger

	authenticatedLogLimit overload.LogLimiter // for failed requests of authenticated callers
	anonymousLogLimit     overload.LogLimiter // for all other failed requests
}

// NewGate returns a Gate. service authorizes the callers, and log gets lines about failed requests.
func NewGate(service *kms.Service, protocols Protocols, log hclog.Logger) *Gate {
	return &Gate{
		service: service, protocols: protocols, log: log,
		authenticatedLogLimit: overload.LogLimiter{Burst: 100},
	}
}

// State is what a server adds to the context of every request, before it calls a handler.
type State struct {
	Gate     *Gate
	Protocol *Protocol
	Entry    *audit.Call    // entry of the request in the audit log
	Limits   *overload.Call // counts the request for the limits of its caller
	MaxBody  int64          // see Protocol.MaxBody
}

type stateKey struct{}

// WithState returns the context for a request with this state.
func WithState(ctx context.Context, s *State) context.Context {
	return context.WithValue(audit.WithCall(ctx, s.Entry), stateKey{}, s)
}

// StateOf returns the state of a request.
func StateOf(r *http.Request) *State {
	s, _ := r.Context().Value(stateKey{}).(*State)
	return s
}

// CorrelationID returns the id under which the logs have a request.
func CorrelationID(r *http.Request) string { return StateOf(r).Entry.CorrelationID }

// Caller returns what a request says about its caller.
func (s *State) Caller(r *http.Request) kms.Caller {
	c := kms.Caller{CorrelationID: s.Entry.CorrelationID, RemoteAddr: r.RemoteAddr}
	scheme, token, found := strings.Cut(r.Header.Get("Authorization"), " ")
	if found && strings.EqualFold(scheme, "Bearer") {
		c.Token = strings.TrimSpace(token)
	}
	return s.Protocol.Caller(r, c)
}

// CheckHeaders returns an error if a header that Caller reads is given twice, if the correlation id
// is not valid, or if a protocol refuses one of its own headers.
func (s *State) CheckHeaders(r *http.Request) error {
	if err := CheckOnce(r.Header, "Authorization", "Correlation-Id"); err != nil {
		return err
	}
	if ids := r.Header.Values("Correlation-Id"); len(ids) > 0 && ids[0] != s.Entry.CorrelationID {
		return kms.ErrBadHeader.WithDetail("the header correlation-id does not have 1 to 128 visible ASCII characters")
	}
	for _, p := range s.Gate.protocols {
		if p.CheckHeaders == nil {
			continue
		}
		if err := p.CheckHeaders(r.Header); err != nil {
			return err
		}
	}
	return nil
}

// CheckOnce returns an error if one of the named headers is given twice.
func CheckOnce(h http.Header, names ...string) error {
	for _, name := range names {
		if len(h.Values(name)) > 1 {
			return kms.ErrBadHeader.WithDetail("the header %s is given twice", strings.ToLower(name))
		}
	}
	return nil
}

// Reject records that a request was rejected or failed: in the audit log, and in this node's log if
// this node or the cluster caused the error. It sets the headers of the answer. The caller writes
// the status and the body.
func Reject(w http.ResponseWriter, r *http.Request, err error) call.Rejection {
	s := StateOf(r)
	e, cause := call.Explain(err)
	if e.Status >= http.StatusInternalServerError && !errors.Is(r.Context().Err(), context.Canceled) {
		s.Gate.logFailure(r, err, cause)
	}
	entry, target := s.Entry, cmp.Or(r.PathValue("key"), r.PathValue("id"))
	_, hasKeyID := kms.ParseID(entry.Key)
	caller := s.Caller(r)
	if caller.Token != "" && e.Code != kms.ErrUnauthorized.Code && // a token that was rejected need not be checked again
		(entry.Caller == "" || target != "" && !hasKeyID) {
		s.Gate.service.IdentifyForAudit(r.Context(), caller, kms.Action(entry.Action), target, e.Code == kms.ErrTooManyRequests.Code)
	}
	if entry.Action == UnknownAction {
		entry.Detail = r.Method + " " + r.URL.EscapedPath()
	}
	_ = entry.End(e.Outcome(), string(e.Code)) // the log counts entries that it could not write
	if e.Status == http.StatusTooManyRequests {
		w.Header().Set("Retry-After", call.RetryAfter(err))
	}
	overload.DrainBody(w, r)
	return e
}

// logFailure writes a line about a failed request to this node's log. It limits the number of lines
// per second, since callers could otherwise fill the disk. Callers that are not authenticated have
// a limit of their own, so that they cannot hide the errors of the others.
func (g *Gate) logFailure(r *http.Request, err, cause error) {
	limiter := &g.authenticatedLogLimit
	if StateOf(r).Entry.Caller == "" {
		limiter = &g.anonymousLogLimit
	}
	if skipped, allowed := limiter.Allow(); allowed {
		g.log.Error("a request to the key interface failed", "correlation", CorrelationID(r), "method", r.Method, "path", fmt.Sprintf("%.200s", r.URL.Path),
			"error", err, "cause", cause, "skipped_lines", skipped)
	}
}
