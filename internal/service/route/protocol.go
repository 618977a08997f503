// Package route takes an HTTP request to its endpoint's function, in the same steps for every
// protocol: authorize the caller, decode the body and the query, call the function, write the audit
// log, answer. A Protocol has the endpoints of one protocol, and all that is special about it.
package route

import (
	"context"
	"net/http"
	"strings"

	"tumbler/internal/service/call"
	"tumbler/kms"
)

// A Protocol is one HTTP interface for programs. Prefix, Endpoints, Caller and WriteError are
// required. The other functions are for what is special about the protocol, and may be nil.
type Protocol struct {
	Prefix    string // beginning of its paths
	Endpoints []Endpoint
	IsOff     bool // this server has none of the endpoints, and says so in the protocol's format

	// Caller completes c, which has the request's bearer token, correlation id and address. It must
	// set Instance.
	Caller func(r *http.Request, c kms.Caller) kms.Caller
	// WriteError writes the status and the body of the answer to a request that failed with err.
	// The client may learn only what e says.
	WriteError func(w http.ResponseWriter, r *http.Request, e call.Rejection, err error)

	// Canonical returns a request in the form that its endpoint has. It must not change r.
	Canonical func(r *http.Request) *http.Request
	// SetHeaders adds the headers that every answer has.
	SetHeaders func(http.Header)
	// CheckHeaders returns an error if one of the protocol's own headers is wrong, or asks for
	// something that Tumbler does not do. It sees the requests of all protocols, so that no caller
	// believes that such a header was obeyed.
	CheckHeaders func(http.Header) error
	// NotFound returns the error for a path without an endpoint, in place of ErrNoEndpoint.
	NotFound func(path string) error

	// BodyLimit returns the largest size of a body at a path, in bytes. usual is the server's
	// limit.
	BodyLimit func(path string, usual int64) int64
	// OpenBody may replace the body of an authorized request, with one of at most limit bytes.
	OpenBody func(r *http.Request, limit int64)
	// ReadInput decodes the body and the query into the value that into points to, in place of
	// DecodeBody and ParseQuery. It also counts the body for the limits of its caller.
	ReadInput func(r *http.Request, into any) error
	// ExplainBody returns the error for a body that strictjson could not decode into the value that
	// into points to. If it returns nil, ExplainJSON does that.
	ExplainBody func(err error, into any) error
	// Cost returns overload.Cost.Heavy of a request. in points to the decoded body. Only a request
	// for which it returns 0 can be a scan (see call.IsScan).
	Cost func(r *http.Request, action kms.Action, in any) int64
}

// ErrNoEndpoint is the error for a path without an endpoint.
var ErrNoEndpoint = kms.ErrEndpointNotFound.WithDetail("the key interface has no such path")

// NoEndpoint returns the error for a request whose path has no endpoint.
func (p *Protocol) NoEndpoint(r *http.Request) error {
	if p.NotFound == nil {
		return ErrNoEndpoint
	}
	return p.NotFound(r.URL.Path)
}

// MaxBody returns the largest size in bytes that the body of a request can have.
func (p *Protocol) MaxBody(r *http.Request, usual int64) int64 {
	if p.BodyLimit == nil {
		return usual
	}
	return p.BodyLimit(r.URL.Path, usual)
}

// Fail records that a request has failed, like Reject, and answers in the format of the protocol.
func (p *Protocol) Fail(w http.ResponseWriter, r *http.Request, err error) {
	p.WriteError(w, r, Reject(w, r, err), err)
}

// Protocols are those of one server. The first also gets the paths that have no protocol's prefix.
type Protocols []*Protocol

// Of returns the protocol of a request.
func (all Protocols) Of(r *http.Request) *Protocol {
	for _, p := range all[1:] {
		if strings.HasPrefix(r.URL.Path, p.Prefix) {
			return p
		}
	}
	return all[0]
}

// Canonical returns a request in the form that its endpoint has.
func (all Protocols) Canonical(r *http.Request) *http.Request {
	if p := all.Of(r); p.Canonical != nil {
		return p.Canonical(r)
	}
	return r
}

// An Endpoint is a method and a path, with their handler. One that needs a role comes from
// NewEndpoint. One that everybody may call has no Action, and its handler does all the work.
type Endpoint struct {
	Method        string
	Path          string // a pattern of http.ServeMux, with {key} for the id or an alias of a key
	Action        kms.Action
	ActionsByBody []kms.Action // other actions that the endpoint may do instead, depending on the body
	Handler       http.HandlerFunc
}

// bodyActions has Endpoint.ActionsByBody for each value of Endpoint.Action.
var bodyActions = map[kms.Action][]kms.Action{
	kms.ActionCreate:  {kms.ActionImport},
	kms.ActionRestore: {kms.ActionRestoreMaterial, kms.ActionRestoreUnprovenMaterial},
}

// A Function does the work of an endpoint whose body is an In.
type Function[In any] = func(context.Context, Request, In) (Response, error)

// NewEndpoint returns an endpoint that calls run for callers whose role allows action. parameters
// are the names that its query may have.
func NewEndpoint[In any](method, path string, action kms.Action, rule BodyRule, run Function[In], parameters ...string) Endpoint {
	return Endpoint{method, path, action, bodyActions[action], handle(action, rule, run, parameters)}
}
