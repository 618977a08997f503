// Package rest serves the key interface over HTTP, under /api/v2 and at TokenPaths. Requests and answers have the format of IBM's key management service, so
// that programs can use IBM's clients. This package parses a request, calls package kms, which decides what is allowed, and writes the answer. Under /api/v4 it
// does the same for vaults and managed keys, with package orchestrator. Under /v1 it serves the keys of /api/v2 to the clients of Vault's transit engine.
//
// It promises:
//   - A request that is malformed, unknown or too large changes nothing, and gets an error in IBM's format.
//   - If an error is unexpected, the client gets only a correlation id, under which this node's log has the details.
package rest

import (
	"context"
	"errors"
	"maps"
	"net/http"
	"net/url"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/api/client"
	"tumbler/audit"
	"tumbler/ep11"
	"tumbler/kms"
	"tumbler/orchestrator"
	"tumbler/overload"
)

// Config configures a Server. Service and Audit are required.
type Config struct {
	Service  *kms.Service // its Auditor must be the type Auditor of this package
	Audit    *audit.Log
	Requests *overload.RequestLimiter // limits requests that run at the same time; nil: a new limiter
	MaxBody  int64                    // largest size of a request's body in bytes, for most endpoints (see bodyLimit); 0: 128 KiB
	Timeout  time.Duration            // time limit for a request; 0: 20 s, since IBM's client waits only 30 s for an answer
	Logger   hclog.Logger             // gets lines about requests that this node or the cluster could not serve, at a limited rate; nil: none

	EP11         *ep11.Service         // serves the PKCS #11 tokens; nil: a new one
	Orchestrator *orchestrator.Service // serves /api/v4; nil: there are no such paths
	Instance     string                // id of the instance, which requests to /api/v4 and /v1 do not name
	// Overview returns what this node knows about the cluster, for /api/v4/master_key_rotation and /api/v4/notifications; nil: there are no such paths.
	Overview func(context.Context) (client.Overview, error)

	// RejectReason returns the error with which this node rejects every request now, or nil if it serves requests. RejectReason may be nil.
	RejectReason func() *kms.Error
}

// Server is the http.Handler of the key interface.
type Server struct {
	kms           *kms.Service
	ep11          *ep11.Service
	orchestrator  *orchestrator.Service
	instance      string
	overview      func(context.Context) (client.Overview, error)
	audit         *audit.Log
	requests      *overload.RequestLimiter
	maxBody       int64
	timeout       time.Duration
	log           hclog.Logger
	rejectReason  func() *kms.Error
	mux           *http.ServeMux
	encodingSlots chan struct{} // has one value for each key list that is being encoded now; see writePage

	authenticatedLogLimit overload.LogLimiter // for lines about failed requests of authenticated callers
	anonymousLogLimit     overload.LogLimiter // for lines about all other failed requests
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
	s := &Server{
		kms: c.Service, audit: c.Audit, requests: c.Requests, maxBody: c.MaxBody, timeout: c.Timeout, log: c.Logger, rejectReason: c.RejectReason,
		ep11: c.EP11, orchestrator: c.Orchestrator, instance: c.Instance, overview: c.Overview,
		mux: http.NewServeMux(), encodingSlots: make(chan struct{}, overload.Processors()), authenticatedLogLimit: overload.LogLimiter{Burst: 100},
	}
	s.registerEndpoints()
	return s, nil
}

// ServeHTTP limits what runs at once, begins the entry in the audit log, and rejects the request if this node serves none now. The handler of the endpoint does
// the rest.
func (s *Server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	id := audit.CorrelationID(r.Header.Get("Correlation-Id"))
	w.Header().Set("Correlation-Id", id)
	w.Header().Set("Cache-Control", "no-store")
	call, err := s.requests.Begin(w, r)
	defer call.End()
	entry := s.audit.Begin(unknownAction, id, r.RemoteAddr)
	ctx := context.WithValue(audit.WithCall(r.Context(), entry), requestStateKey{}, requestState{entry, call, s.instance})
	ctx, cancel := overload.WithTimeout(ctx, s.timeout)
	defer cancel()
	if r = Canonical(r.WithContext(ctx)); isTransit(r) {
		w.Header().Set(HeaderInstance, s.instance)
	}
	if err != nil {
		s.writeError(w, r, err)
		return
	}
	if reason := s.rejectReason(); reason != nil {
		s.writeError(w, r, reason)
		return
	}
	if p := r.URL.EscapedPath(); path.Clean(p) != p || p[0] != '/' || isV4(r) && s.orchestrator == nil { // http.ServeMux would redirect keys//purge to the key "purge"
		s.writeError(w, r, noEndpoint(r))
		return
	}
	r.Body = http.MaxBytesReader(w, r.Body, s.bodyLimit(r))
	s.mux.ServeHTTP(w, r)
}

var errNoEndpoint = kms.ErrEndpointNotFound.WithDetail("the key interface has no such path")

func noEndpoint(r *http.Request) error {
	if isTransit(r) {
		return noTransitEndpoint(r.URL.Path)
	}
	return errNoEndpoint
}

// bodyLimit returns the largest size in bytes that the body of a request can have.
func (s *Server) bodyLimit(r *http.Request) int64 {
	switch {
	case r.URL.Path == bulkPath:
		return max(s.maxBody, maxBulkBody)
	case slices.Contains(TokenPaths(), r.URL.Path), r.URL.Path == AppRolePath:
		return min(s.maxBody, maxTokenBody)
	}
	return s.maxBody
}

// TokenPaths returns the endpoints at which a program gets a token for its API key. They do the same: older programs use the second.
func TokenPaths() []string { return []string{"/identity/token", "/oidc/token"} }

// Canonical returns a request in the form that its endpoint has. That is POST keys/{key}/actions/NAME for POST keys/{key}?action=NAME, which older programs
// send. The clients of Vault have other forms too.
func Canonical(r *http.Request) *http.Request {
	if isTransit(r) {
		return withVaultMethod(r)
	}
	if r.Method != http.MethodPost || r.URL.RawQuery == "" {
		return r
	}
	key, isKey := strings.CutPrefix(r.URL.EscapedPath(), apiPrefix+"keys/")
	query, err := url.ParseQuery(r.URL.RawQuery)
	if !isKey || strings.Contains(key, "/") || err != nil || len(query["action"]) != 1 {
		return r
	}
	suffix := "/actions/" + url.PathEscape(query.Get("action"))
	if query.Get("action") == "restore" {
		suffix = "/restore"
	}
	query.Del("action")
	changed, err := url.ParseRequestURI(apiPrefix + "keys/" + key + suffix + "?" + query.Encode())
	if err != nil {
		return r
	}
	r = r.WithContext(r.Context()) // a copy
	r.URL = changed
	return r
}

const (
	apiPrefix = "/api/v2/"

	// bulkPath is not part of IBM's interface. It is not below keys/, where it would be taken for a key with the alias "bulk".
	bulkPath = apiPrefix + "bulk/keys"

	registrationPath = "keys/{key}/registrations/{crn}"
)

// Route is an endpoint that needs a role.
type Route struct {
	Method        string
	Path          string // contains {key} in place of the id or an alias of a key
	Action        kms.Action
	ActionsByBody []kms.Action // other actions that the endpoint may do instead, depending on the body
}

// bodyActions has Route.ActionsByBody for each value of Route.Action.
var bodyActions = map[kms.Action][]kms.Action{
	kms.ActionCreate:  {kms.ActionImport},
	kms.ActionRestore: {kms.ActionRestoreMaterial, kms.ActionRestoreUnprovenMaterial},
}

type endpoint struct {
	Route
	handler   http.HandlerFunc
	operation operation // only below v4Prefix
}

// newEndpoint returns an endpoint. A path without a slash at its beginning is below apiPrefix. parameters are the names that its query may have.
func newEndpoint[In any](
	s *Server, method, path string, action kms.Action, rule bodyRule, do func(context.Context, request, In) (response, error), parameters ...string,
) endpoint {
	if path[0] != '/' {
		path = apiPrefix + path
	}
	return endpoint{Route: Route{method, path, action, bodyActions[action]}, handler: handle(s, action, rule, do, parameters)}
}

// endpoints returns all endpoints except those for bearer tokens.
func (s *Server) endpoints() []endpoint {
	return append([]endpoint{
		newEndpoint(s, "GET", "keys", kms.ActionList, noBody, s.listKeys, listParameters...),
		newEndpoint(s, "HEAD", "keys", kms.ActionList, noBody, s.countKeys, listParameters...),
		newEndpoint(s, "POST", "keys", kms.ActionCreate, requiredBody, s.createKey),
		newEndpoint(s, "POST", "keys_with_policy_overrides", kms.ActionCreateWithPolicies, requiredBody, s.createKeyWithPolicies),
		newEndpoint(s, "POST", "bulk/keys", kms.ActionBulkCreate, requiredBody, s.bulkCreateKeys),
		newEndpoint(s, "GET", "keys/{key}", kms.ActionGet, noBody, s.getKey),
		newEndpoint(s, "PATCH", "keys/{key}", kms.ActionSetKeyRing, requiredBody, s.setKeyRing),
		newEndpoint(s, "DELETE", "keys/{key}", kms.ActionDelete, noBody, s.deleteKey, "force"),
		newEndpoint(s, "GET", "keys/{key}/metadata", kms.ActionMetadata, noBody, s.getMetadata),
		newEndpoint(s, "GET", "keys/{key}/versions", kms.ActionVersions, noBody, s.listVersions, "limit", "offset", "totalCount", "allKeyStates"),
		newEndpoint(s, "DELETE", "keys/{key}/purge", kms.ActionPurge, noBody, s.purgeKey),
		newEndpoint(s, "POST", "keys/{key}/restore", kms.ActionRestore, optionalOrNullBody, s.restoreKey),
		newEndpoint(s, "POST", "keys/{key}/actions/wrap", kms.ActionWrap, optionalBody, s.wrap),
		newEndpoint(s, "POST", "keys/{key}/actions/unwrap", kms.ActionUnwrap, requiredBody, s.unwrap),
		newEndpoint(s, "POST", "keys/{key}/actions/rewrap", kms.ActionRewrap, requiredBody, s.rewrap),
		newEndpoint(s, "POST", "keys/{key}/actions/rotate", kms.ActionRotate, optionalOrNullBody, s.rotate),
		newEndpoint(s, "POST", "keys/{key}/actions/disable", kms.ActionDisable, optionalOrNullBody, keyAction(s.kms.Disable)),
		newEndpoint(s, "POST", "keys/{key}/actions/enable", kms.ActionEnable, optionalOrNullBody, keyAction(s.kms.Enable)),
		newEndpoint(s, "POST", "keys/{key}/actions/setMinVersion", kms.ActionSetMinVersion, requiredBody, s.setMinVersion),
		newEndpoint(s, "POST", "keys/{key}/actions/setKeyForDeletion", kms.ActionSetForDeletion, optionalOrNullBody, keyAction(s.kms.SetKeyForDeletion)),
		newEndpoint(s, "POST", "keys/{key}/actions/unsetKeyForDeletion", kms.ActionUnsetForDeletion, optionalOrNullBody, keyAction(s.kms.UnsetKeyForDeletion)),
		newEndpoint(s, "POST", "keys/{key}/actions/sync", kms.ActionSync, optionalOrNullBody, keyAction(s.kms.Sync)),
		newEndpoint(s, "POST", "keys/{key}/aliases/{alias}", kms.ActionCreateAlias, optionalOrNullBody, s.createAlias),
		newEndpoint(s, "DELETE", "keys/{key}/aliases/{alias}", kms.ActionDeleteAlias, noBody, s.deleteAlias),
		newEndpoint(s, "GET", "keys/{key}/policies", kms.ActionGetKeyPolicies, noBody, s.getKeyPolicies, "policy"),
		newEndpoint(s, "PUT", "keys/{key}/policies", kms.ActionSetKeyPolicies, requiredBody, s.setKeyPolicies, "policy"),

		newEndpoint(s, "GET", "keys/registrations", kms.ActionListAllRegistrations, noBody, s.listRegistrations, registrationParameters...),
		newEndpoint(s, "GET", "keys/{key}/registrations", kms.ActionListRegistrations, noBody, s.listRegistrations, registrationParameters...),
		newEndpoint(s, "POST", registrationPath, kms.ActionCreateRegistration, optionalBody, putRegistration(http.StatusCreated, s.kms.CreateRegistration)),
		newEndpoint(s, "PUT", registrationPath, kms.ActionReplaceRegistration, requiredBody, putRegistration(http.StatusOK, s.kms.ReplaceRegistration)),
		newEndpoint(s, "DELETE", registrationPath, kms.ActionDeleteRegistration, noBody, s.deleteRegistration),

		newEndpoint(s, "GET", "key_rings", kms.ActionListKeyRings, noBody, s.listKeyRings, "limit", "offset", "totalCount"),
		newEndpoint(s, "POST", "key_rings/{ring}", kms.ActionCreateKeyRing, optionalOrNullBody, s.createKeyRing),
		newEndpoint(s, "DELETE", "key_rings/{ring}", kms.ActionDeleteKeyRing, noBody, s.deleteKeyRing, "force"),
		newEndpoint(s, "POST", "import_token", kms.ActionCreateImportToken, optionalBody, s.createImportToken),
		newEndpoint(s, "GET", "import_token", kms.ActionGetImportToken, noBody, s.getImportToken),
		newEndpoint(s, "GET", "instance/policies", kms.ActionGetInstancePolicies, noBody, s.getInstancePolicies, "policy"),
		newEndpoint(s, "PUT", "instance/policies", kms.ActionSetInstancePolicies, requiredBody, s.setInstancePolicies, "policy"),
		newEndpoint(s, "GET", "instance/allowed_ip_port", kms.ActionGetInstancePolicies, noBody, s.getAllowedIPPort),
		newEndpoint(s, "GET", "/v2/resource_instances/{instance}", kms.ActionGetInstance, noBody, s.getInstance),

		newEndpoint(s, "GET", "pkcs11/tokens", kms.ActionListTokens, noBody, s.listTokens),
		newEndpoint(s, "POST", "pkcs11/tokens", kms.ActionCreateToken, requiredBody, s.createToken),
		newEndpoint(s, "GET", "pkcs11/tokens/{token}", kms.ActionListObjects, noBody, s.showToken, "limit", "after"),
		newEndpoint(s, "POST", "pkcs11/tokens/{token}/unlock", kms.ActionUnlockToken, optionalOrNullBody, s.unlockToken),
		newEndpoint(s, "DELETE", "pkcs11/tokens/{token}", kms.ActionDeleteToken, noBody, s.deleteToken, "force"),

		newEndpoint(s, "POST", "apikeys", kms.ActionCreateAPIKey, requiredBody, s.createAPIKey),
		newEndpoint(s, "DELETE", "apikeys/{id}", kms.ActionDeleteAPIKey, noBody, s.deleteAPIKey),
	}, slices.Concat(s.transitEndpoints(), s.v4Endpoints())...)
}

// Routes returns the endpoints that need a role.
func Routes() []Route {
	var routes []Route
	for _, e := range (&Server{}).endpoints() {
		routes = append(routes, e.Route)
	}
	return routes
}

// registerEndpoints registers a handler for each endpoint, and handlers that answer to all other methods and paths with an error.
func (s *Server) registerEndpoints() {
	handlers := map[string]map[string]http.HandlerFunc{ // by path and method
		OpenAPIPath: {http.MethodGet: s.serveOpenAPI}, AppRolePath: {http.MethodPost: s.loginWithAppRole},
	}
	for _, path := range TokenPaths() {
		handlers[path] = map[string]http.HandlerFunc{http.MethodPost: s.issueToken}
	}
	for _, e := range s.endpoints() {
		if handlers[e.Path] == nil {
			handlers[e.Path] = map[string]http.HandlerFunc{}
		}
		handlers[e.Path][e.Method] = e.handler
	}
	for path, byMethod := range handlers {
		allow := strings.Join(slices.Sorted(maps.Keys(byMethod)), ", ")
		s.mux.HandleFunc(path, func(w http.ResponseWriter, r *http.Request) { // http.ServeMux would take HEAD for GET, which can count as a retrieval
			if handler := byMethod[r.Method]; handler != nil {
				handler(w, r)
				return
			}
			w.Header().Set("Allow", allow)
			s.writeError(w, r, kms.ErrMethodNotAllowed.WithDetail("%s is not allowed here; allowed: %s", r.Method, allow))
		})
	}
	s.mux.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		s.writeError(w, r, noEndpoint(r))
	})
}
