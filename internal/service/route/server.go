package route

import (
	"cmp"
	"context"
	"maps"
	"net/http"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/audit"
	"tumbler/kms"
	"tumbler/overload"
)

// Config configures a Server. Protocols, KMS and Audit are required. rest.Config explains the other
// fields, with their defaults.
type Config struct {
	Protocols    Protocols
	KMS          *kms.Service // authorizes the callers
	Audit        *audit.Log
	Requests     *overload.RequestLimiter
	MaxBody      int64
	Timeout      time.Duration
	Logger       hclog.Logger
	RejectReason func() *kms.Error
}

// Server is the http.Handler of some protocols.
type Server struct {
	protocols    Protocols
	gate         *Gate
	mux          *http.ServeMux
	audit        *audit.Log
	requests     *overload.RequestLimiter
	maxBody      int64
	timeout      time.Duration
	rejectReason func() *kms.Error
}

// NewServer returns a Server.
func NewServer(c Config) *Server {
	if c.Requests == nil {
		c.Requests = overload.NewRequestLimiter()
	}
	if c.Logger == nil {
		c.Logger = hclog.NewNullLogger()
	}
	if c.RejectReason == nil {
		c.RejectReason = func() *kms.Error { return nil }
	}
	s := &Server{
		protocols: c.Protocols, gate: NewGate(c.KMS, c.Protocols, c.Logger), mux: http.NewServeMux(),
		audit: c.Audit, requests: c.Requests, rejectReason: c.RejectReason,
		maxBody: cmp.Or(c.MaxBody, 128<<10), timeout: cmp.Or(c.Timeout, 20*time.Second),
	}
	s.registerEndpoints()
	return s
}

// ServeHTTP limits what runs at once, begins the entry in the audit log, and rejects the request if
// this node serves none now. The handler of the endpoint does the rest.
func (s *Server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	id := audit.CorrelationID(r.Header.Get("Correlation-Id"))
	w.Header().Set("Correlation-Id", id)
	w.Header().Set("Cache-Control", "no-store")
	limits, err := s.requests.Begin(w, r)
	defer limits.End()
	r = s.protocols.Canonical(withoutDoubleSlash(r))
	p := s.protocols.Of(r)
	state := &State{
		Gate: s.gate, Protocol: p, Limits: limits, MaxBody: p.MaxBody(r, s.maxBody),
		Entry: s.audit.Begin(UnknownAction, id, r.RemoteAddr),
	}
	ctx, cancel := context.WithTimeout(limits.Context(r.Context()), s.timeout)
	defer cancel()
	r = r.WithContext(WithState(ctx, state))
	if p.SetHeaders != nil {
		p.SetHeaders(w.Header())
	}
	if err != nil {
		p.Fail(w, r, err)
		return
	}
	if reason := s.rejectReason(); reason != nil {
		p.Fail(w, r, reason)
		return
	}
	// http.ServeMux would redirect keys//purge to the key "purge".
	if given := r.URL.EscapedPath(); path.Clean(given) != given || given[0] != '/' || p.IsOff {
		p.Fail(w, r, p.NoEndpoint(r))
		return
	}
	r.Body = http.MaxBytesReader(w, r.Body, state.MaxBody)
	s.mux.ServeHTTP(w, r)
}

// withoutDoubleSlash returns a request for //v1/keys as one for /v1/keys. Clients send such paths
// if their address of the server ends in a slash.
func withoutDoubleSlash(r *http.Request) *http.Request {
	if !strings.HasPrefix(r.URL.EscapedPath(), "//") {
		return r
	}
	r = r.Clone(r.Context())
	r.URL.Path, r.URL.RawPath = r.URL.Path[1:], strings.TrimPrefix(r.URL.RawPath, "/")
	return r
}

// registerEndpoints registers a handler for each endpoint, and handlers that answer to all other
// methods and paths with an error.
func (s *Server) registerEndpoints() {
	handlers := map[string]map[string]http.HandlerFunc{} // by path and method
	for _, p := range s.protocols {
		for _, e := range p.Endpoints {
			if handlers[e.Path] == nil {
				handlers[e.Path] = map[string]http.HandlerFunc{}
			}
			handlers[e.Path][e.Method] = e.Handler
		}
	}
	for path, byMethod := range handlers {
		allow := strings.Join(slices.Sorted(maps.Keys(byMethod)), ", ")
		s.mux.HandleFunc(path, func(w http.ResponseWriter, r *http.Request) { // http.ServeMux would take HEAD for GET, which can count as a retrieval
			if handler := byMethod[r.Method]; handler != nil {
				handler(w, r)
				return
			}
			w.Header().Set("Allow", allow)
			s.protocols.Of(r).Fail(w, r, kms.ErrMethodNotAllowed.WithDetail("%s is not allowed here; allowed: %s", r.Method, allow))
		})
	}
	s.mux.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		p := s.protocols.Of(r)
		p.Fail(w, r, p.NoEndpoint(r))
	})
}
