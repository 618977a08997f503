package rest

import (
	"net/http"
	"sync"

	"tumbler/api/client"
	"tumbler/internal/api/keys"
	"tumbler/internal/api/managedkeys"
	"tumbler/internal/api/transit"
	"tumbler/internal/service/route"
	"tumbler/kms"
)

const (
	// AppRolePath is where a client of Vault gets a token for an API key.
	AppRolePath = transit.AppRolePath

	// OpenAPIPath is where everybody can read the OpenAPI document of /api/v4.
	OpenAPIPath = managedkeys.OpenAPIPath

	// HeaderInstance is the same as client.HeaderInstance.
	HeaderInstance = client.HeaderInstance
)

// TokenPaths returns the endpoints at which a program gets a token for its API key. They do the
// same: older programs use the second.
func TokenPaths() []string { return keys.TokenPaths() }

// SignInPaths returns all endpoints that issue a token: TokenPaths, and the logins for the clients
// of Vault.
func SignInPaths() []string { return append(TokenPaths(), transit.LoginPaths()...) }

// described returns the protocols without their services. Use them only to list endpoints and to
// rewrite requests: their handlers cannot run.
var described = sync.OnceValue(func() route.Protocols { return mount(Config{Service: new(kms.Service)}) })

// Route is an endpoint that needs a role.
type Route struct {
	Method        string
	Path          string // contains {key} in place of the id or an alias of a key
	Action        kms.Action
	ActionsByBody []kms.Action // other actions that the endpoint may do instead, depending on the body
}

// Routes returns the endpoints that need a role.
func Routes() []Route {
	var routes []Route
	for _, p := range described() {
		for _, e := range p.Endpoints {
			if e.Action != "" {
				routes = append(routes, Route{e.Method, e.Path, e.Action, e.ActionsByBody})
			}
		}
	}
	return routes
}

// Canonical returns a request in the form that its endpoint has. That is
// POST keys/{key}/actions/NAME for POST keys/{key}?action=NAME, which older programs send. The
// clients of Vault have other forms too.
func Canonical(r *http.Request) *http.Request { return described().Canonical(r) }

// ActionNoter is an http.ResponseWriter that wants the Route.Action of the endpoint: the handler
// passes it to NoteAction. So metrics need not route the request a second time.
type ActionNoter interface{ NoteAction(kms.Action) }

var _ route.ActionNoter = ActionNoter(nil)
