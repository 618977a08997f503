// Package rest mounts the HTTP protocols for programs on one handler: /api/v2 for keys, /api/v4 for
// vaults and managed keys, and /v1 for the clients of Vault's transit engine. It limits each
// request, begins its entry in the audit log, and passes it to its protocol, which has a package
// below internal/. A request that is malformed, unknown or too large changes nothing, and after an
// unexpected error the client gets only a correlation id, which finds the details in the node's
// log.
package rest

import (
	"context"
	"errors"
	"maps"
	"net/http"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/api/client"
	"tumbler/audit"
	"tumbler/ep11"
	"tumbler/internal/api/keys"
	"tumbler/internal/api/managedkeys"
	"tumbler/internal/api/transit"
	"tumbler/internal/service/route"
	"tumbler/kms"
	"tumbler/orchestrator"
	"tumbler/overload"
)

// Config configures a Server. Service and Audit are required.
type Config struct {
	Service  *kms.Service // its Auditor must be the type Auditor of this package
	Audit    *audit.Log
	Requests *overload.RequestLimiter // limits requests that run at the same time; nil: a new limiter
	MaxBody  int64                    // largest size of a request's body in bytes, for most endpoints; 0: 128 KiB
	Timeout  time.Duration            // time limit for a request; 0: 20 s, since IBM's client waits only 30 s for an answer
	Logger   hclog.Logger             // gets lines about requests that this node or the cluster could not serve, at a limited rate; nil: none

	EP11         *ep11.Service         // serves the PKCS #11 tokens; nil: a new one
	Orchestrator *orchestrator.Service // serves /api/v4; nil: there are no such paths
	Instance     string                // id of the instance, which requests to /api/v4 and /v1 do not name
	KMIPAddress  string                // host:port at which this node serves KMIP; "": it does not
	// Overview returns what this node knows about the cluster, for /api/v4/master_key_rotation and
	// /api/v4/notifications; nil: there are no such paths.
	Overview func(context.Context) (client.Overview, error)

	// RejectReason returns the error with which this node rejects every request now, or nil if it
	// serves requests. RejectReason may be nil.
	RejectReason func() *kms.Error
	// ServesKeys reports whether this node should get requests for keys, for /v1/sys/health; nil:
	// always. Everybody can make the node call it.
	ServesKeys func(*http.Request) bool
}

// Server is the http.Handler of the key interface.
type Server struct {
	protocols    route.Protocols
	gate         *route.Gate
	mux          *http.ServeMux
	audit        *audit.Log
	requests     *overload.RequestLimiter
	maxBody      int64
	timeout      time.Duration
	rejectReason func() *kms.Error
}

// mount returns the protocols that a server speaks. A new protocol needs a package below internal/,
// and a line here. mount calls none of the services in c, so they may be nil.
func mount(c Config) route.Protocols {
	return route.Protocols{
		keys.Protocol(c.Service, c.EP11, c.KMIPAddress),              // /api/v2, and all paths that no other protocol has
		transit.Protocol(c.Service, c.Instance, c.ServesKeys),        // /v1
		managedkeys.Protocol(c.Orchestrator, c.Instance, c.Overview), // /api/v4
	}
}

// New returns a Server, or an error if Service or Audit is missing.
func New(c Config) (*Server, error) {
	if c.Service == nil || c.Audit == nil {
		return nil, errors.New("rest: Service and Audit are required")
	}
	if c.MaxBody == 0 {
		c.MaxBody = 128 << 10
	}
	if c.Timeout == 0 {
		c.Timeout = 20 * time.Second
	}
	if c.Requests == nil {
		c.Requests = overload.NewRequestLimiter()
	}
	if c.EP11 == nil {
		c.EP11 = ep11.New(c.Service)
	}
	if c.Logger == nil {
		c.Logger = hclog.NewNullLogger()
	}
	if c.RejectReason == nil {
		c.RejectReason = func() *kms.Error { return nil }
	}
	if c.ServesKeys == nil {
		c.ServesKeys = func(*http.Request) bool { return true }
	}
	protocols := mount(c)
	s := &Server{
		protocols: protocols, gate: route.NewGate(c.Service, protocols, c.Logger), mux: http.NewServeMux(),
		audit: c.Audit, requests: c.Requests, maxBody: c.MaxBody, timeout: c.Timeout, rejectReason: c.RejectReason,
	}
	s.registerEndpoints()
	return s, nil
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
	state := &route.State{
		Gate: s.gate, Protocol: p, Limits: limits, MaxBody: p.MaxBody(r, s.maxBody),
		Entry: s.audit.Begin(route.UnknownAction, id, r.RemoteAddr),
	}
	ctx, cancel := overload.WithTimeout(r.Context(), s.timeout)
	defer cancel()
	r = r.WithContext(route.WithState(ctx, state))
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
