// Package admin serves the administration interface (/admin/v1) to the command line.
//
// To add an endpoint, add a line to [Server.endpoints], a method of [Server] that handles it, and
// the JSON types and the client's method to package api/client. To add an error, add a row to
// errorTable.
//
// Every client needs a certificate that names an operator or an auditor. A certificate alone cannot
// change master keys, crypto units or their administrators: such a change also needs an order or an
// approval that the administrators have signed. This package verifies the signatures before it
// proposes the change, and every crypto unit verifies them again. Each request has an entry in the
// audit log.
//
// Handlers read the replicated state through a [fsm.View], and change it by proposing commands of
// package fsm. [Backend] has everything else that they need from the node.
package admin

import (
	"cmp"
	"context"
	"crypto/x509"
	"fmt"
	"net/http"
	"net/url"
	"path"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/api/client"
	"tumbler/audit"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/internal/fair"
	"tumbler/overload"
)

// Server is the http.Handler of the administration interface. It is safe for concurrent use.
type Server struct {
	backend   Backend
	errorRows []errorRow // errorTable with a row for each error in Backend.Errors
	log       hclog.Logger
	now       func() time.Time
	mux       *http.ServeMux

	stopping context.Context // cancelled by EndWaits
	stop     context.CancelFunc

	history      historyCache
	age          ageCache
	stalls       stallWatch
	backupBudget *overload.Budget // allows one backup per client, and two in all, at the same time. Each backup keeps a snapshot on the disk

	revocationBudgets map[order.Authority]*overload.Budget // see proposeRevocation

	clientCertificate func(context.Context) (certificate *x509.Certificate, expired bool) // overload.ClientCertificate, except in tests
}

// New returns a Server. It panics if errorTable has no row for a code in b.Errors.
func New(b Backend) *Server {
	s := &Server{
		backend: b, errorRows: errorRows(b.Errors), log: b.Logger, now: b.Now, mux: http.NewServeMux(),
		backupBudget: overload.NewBudget(3), clientCertificate: overload.ClientCertificate,
		revocationBudgets: map[order.Authority]*overload.Budget{},
	}
	s.stopping, s.stop = context.WithCancel(context.Background())
	for by := order.ByOwner; by <= order.ByAdministrators; by++ {
		s.revocationBudgets[by] = overload.NewBudget(revocationBudget)
	}
	if s.log == nil {
		s.log = hclog.NewNullLogger()
	}
	if s.now == nil {
		s.now = time.Now
	}
	if s.backend.Requests == nil {
		s.backend.Requests = overload.NewRequestLimiter()
	}
	byPath := map[string][]endpoint{}
	for _, e := range s.endpoints() {
		byPath[e.Path] = append(byPath[e.Path], e)
	}
	for path, endpoints := range byPath {
		s.mux.Handle(client.AdminPrefix+path, s.selectMethod(endpoints))
	}
	s.mux.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		s.respond(w, r, nil, notFound("the administration interface has no path %s", r.URL.Path))
	})
	return s
}

// EndWaits makes waiting requests, such as long polls and profiles, return immediately. Later
// requests do not wait either. A node calls it when it stops, since a waiting request would delay
// the stop and could miss its audit entry.
func (s *Server) EndWaits() { s.stop() }

// Route is the method and the path of an endpoint, and the role that a client needs.
type Route struct {
	Method, Path string // the path follows client.AdminPrefix
	Role         Role
	Successor    string // today's path if Path is that of an earlier release; otherwise ""
}

type endpoint struct {
	Route
	handle http.HandlerFunc
	query  []string // names of the query parameters that the endpoint takes
}

// endpoints returns all endpoints. limitConcurrency wraps the handlers that read many records or
// much of the log.
func (s *Server) endpoints() []endpoint {
	route := func(method, path string, role Role, handle http.HandlerFunc, query ...string) endpoint {
		return endpoint{Route{Method: method, Path: path, Role: role}, handle, query}
	}
	return append([]endpoint{
		route("GET", "/status", Auditor, handleNoBody(s, s.status)),
		route("GET", "/overview", Auditor, handleNoBody(s, s.overview), "version", "wait"),
		route("GET", "/members", Auditor, handleNoBody(s, s.members)),

		route("POST", "/cluster/bootstrap", Operator, handleJSON(s, s.bootstrap)),
		route("POST", "/cluster/join", Operator, handleJSON(s, s.join)),
		route("POST", "/cluster/join-plan", Operator, handleJSON(s, s.planJoin)),
		route("POST", "/cluster/leave", Operator, handleJSON(s, s.leave)),
		route("POST", "/cluster/remove", Operator, handleJSON(s, s.remove)),
		route("POST", "/cluster/transfer-leader", Operator, handleJSON(s, s.transferLeader)),
		route("POST", "/cluster/upgrade/finalize", Operator, handleJSON(s, s.finalizeUpgrade)),
		route("POST", "/cluster/accept", Operator, handleJSON(s, s.acceptGaps)),
		route("POST", "/cluster/sites", Operator, handleJSON(s, s.setSitePolicy)),
		route("POST", "/cluster/digest", Auditor, s.limitConcurrency(handleJSON(s, s.digest))),
		// Not for auditors: the log has encrypted keys.
		route("GET", "/cluster/log", Operator, s.limitConcurrency(handleNoBody(s, s.logEntries)), "from", "limit"),
		route("GET", "/cluster/backup", Operator, s.limitConcurrency(s.backup), "unit"),
		route("GET", "/cluster/rescue", Operator, s.limitConcurrency(s.rescue), "unit"),
		route("POST", "/cluster/take-keys", Operator, s.limitConcurrency(handleJSON(s, s.takeKeys))),
		route("GET", "/cluster/takeover", Operator, s.limitConcurrency(handleNoBody(s, s.takeoverStatus))),
		route("POST", "/cluster/takeover", Operator, s.limitConcurrency(handleJSON(s, s.takeOver))),
		route("GET", "/cluster/profile", Operator, handleNoBody(s, s.profile), "seconds"),
		route("GET", "/cluster/backups", Auditor, s.limitConcurrency(handleNoBody(s, s.keptBackups))),
		route("GET", "/cluster/exposed", Operator, s.takeTurns(handleNoBody(s, s.exposed)), "kind", "after", "cursor"),
		route("GET", "/cluster/tokens", Auditor, s.limitConcurrency(handleNoBody(s, s.tokens))),
		route("POST", "/cluster/tokens", Operator, s.limitConcurrency(handleJSON(s, s.createToken))),
		route("DELETE", "/cluster/tokens/{id}", Operator, handleNoBody(s, s.revokeToken)),

		route("GET", "/certificates", Auditor, s.limitConcurrency(handleNoBody(s, s.certificates))),
		// An auditor may submit only the revocation of the own certificate.
		route("POST", "/certificates/revocations", Auditor, handleJSON(s, s.revoke)),

		route("GET", "/units", Auditor, handleNoBody(s, s.units)),
		route("POST", "/units/{number}/administrators", Operator, handleJSON(s, s.setAdministrators)),
		route("POST", "/units/{number}/zeroize", Operator, handleJSON(s, s.zeroize)),
		route("POST", "/units/{number}/parts", Operator, handleJSON(s, s.loadPart)),
		route("POST", "/units/{number}/clear-current", Operator, handleJSON(s, s.clearCurrent)),

		route("GET", "/retired-keys/movable", Auditor, s.limitConcurrency(handleNoBody(s, s.movableRetiredKeys))),

		route("GET", "/apikeys", Auditor, s.limitConcurrency(handleNoBody(s, s.apiKeys)), "cursor", "limit", "find", "managers"),

		route("GET", "/orders/context", Auditor, handleNoBody(s, s.orderContext)),
		route("POST", "/orders", Operator, handleJSON(s, s.submitOrder)),
		route("POST", "/orders/{digest}/approvals", Operator, handleJSON(s, s.approve)),
		route("GET", "/orders/changes", Auditor, s.limitConcurrency(handleNoBody(s, s.signedChanges))),
		route("GET", "/proposals", Auditor, handleNoBody(s, s.proposals)),
		route("GET", "/proposals/{id}", Auditor, handleNoBody(s, s.proposal)),
		route("POST", "/proposals", Operator, s.limitConcurrency(handleJSON(s, s.propose))),
		route("POST", "/proposals/{id}/end", Operator, handleJSON(s, s.endProposal)),
		route("POST", "/dry-run", Operator, s.limitConcurrency(handleJSON(s, s.dryRun))),

		route("GET", "/rotation", Auditor, handleNoBody(s, s.rotation), "version", "wait"),
		route("POST", "/rotation/throttle", Operator, handleJSON(s, s.setThrottle)),
		route("GET", "/rotations", Auditor, s.limitConcurrency(handleNoBody(s, s.rotations)), "before", "find"),
		route("GET", "/rotations/{digest}/receipt", Auditor, handleNoBody(s, s.receipt)),

		route("GET", "/notifications", Auditor, handleNoBody(s, s.notifications), "after", "all", "wait"),
		route("GET", "/notifications/webhooks", Auditor, handleNoBody(s, s.webhooks)),
		route("POST", "/notifications/dismiss", Operator, handleJSON(s, s.dismissNotifications)),
	}, s.auditEndpoints()...)
}

// Routes returns the method, the path and the role of every endpoint, for tests and for
// docs/reference/access.md. The paths of earlier releases follow their successors.
func Routes() []Route {
	var routes []Route
	for _, e := range (&Server{}).endpoints() {
		routes = append(routes, e.Route)
		for _, a := range pathAliases {
			if a.successor == e.Path {
				routes = append(routes, Route{Method: e.Method, Path: a.old, Role: e.Role, Successor: e.Path})
			}
		}
	}
	return routes
}

// ServeHTTP identifies the client, applies its limits, and begins the entry in the audit log.
// selectMethod then checks the client's role.
func (s *Server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	r = resolveAlias(w, r)
	call, err := s.backend.Requests.Begin(w, r)
	defer call.End()
	leaf, expired := s.clientCertificate(r.Context())
	who, identifyErr := identify(leaf, expired)
	caller := callerContext{identity: who, call: call, started: time.Now()}
	if identifyErr == nil {
		identifyErr = s.checkRevoked(&caller, leaf)
	}
	err = cmp.Or(err, identifyErr)
	if err == nil {
		err = call.Admit(r.Context(), who.String(), bodyCost(r))
	}
	if p := r.URL.EscapedPath(); err == nil && path.Clean(p) != p { // http.ServeMux would answer with a redirect, without an entry in the audit log
		err = notFound("the administration interface has no path %s", r.URL.Path)
	}
	r = s.beginEntry(w, r.WithContext(context.WithValue(r.Context(), callerKey{}, caller)))
	if ids := r.Header.Values("Correlation-Id"); err == nil && (len(ids) > 1 || len(ids) == 1 && ids[0] != audit.CallFromContext(r.Context()).CorrelationID) {
		err = invalid("the header correlation-id is given twice, or is not 1 to 128 visible ASCII characters")
	}
	if err == nil {
		err = checkRemoved(w, r)
	}
	if err != nil {
		s.respond(w, r, nil, err)
		return
	}
	s.mux.ServeHTTP(w, r)
}

// bodyCost returns the cost of reading a request's body: its size, or MaxBody if the size is
// unknown.
func bodyCost(r *http.Request) overload.Cost {
	if r.ContentLength < 0 {
		return overload.Cost{Body: MaxBody}
	}
	return overload.Cost{Body: min(r.ContentLength, MaxBody)}
}

// limitConcurrency returns a handler that calls handle only if few such handlers run at the same
// time, and otherwise answers that the node is busy.
func (s *Server) limitConcurrency(handle http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		a := callerOf(r)
		if err := a.call.Admit(r.Context(), a.identity.String(), overload.Cost{Heavy: 1}); err != nil {
			s.respond(w, r, nil, err)
			return
		}
		handle(w, r)
	}
}

// takeTurns returns a handler for a request that reads many records: see overload.Cost.Scan.
func (s *Server) takeTurns(handle http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		a := callerOf(r)
		ctx := a.call.Context(r.Context())
		fair.SetTeam(ctx, fair.Team{Other: "operators"})
		if err := a.call.Admit(ctx, a.identity.String(), overload.Cost{Scan: true}); err != nil {
			s.respond(w, r, nil, err)
			return
		}
		handle(fair.Writer(ctx, w), r.WithContext(ctx))
	}
}

// selectMethod returns the handler of one path. endpoints has the endpoints of this path, one for
// each method. The handler checks the client's role and the query, and calls the endpoint with the
// request's method.
func (s *Server) selectMethod(endpoints []endpoint) http.Handler {
	var allowed []string
	for _, e := range endpoints {
		allowed = append(allowed, e.Method)
	}
	slices.Sort(allowed)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		for _, e := range endpoints {
			if e.Method != r.Method {
				continue
			}
			if err := cmp.Or(callerOf(r).identity.requireRole(e.Role), e.checkQuery(r.URL.RawQuery)); err != nil {
				s.respond(w, r, nil, err)
				return
			}
			e.handle(w, r)
			return
		}
		w.Header().Set("Allow", strings.Join(allowed, ", "))
		s.respond(w, r, nil, &client.Error{Code: client.CodeMethodNotAllowed,
			Message: r.URL.Path + " does not take the method " + r.Method, Hint: "use " + strings.Join(allowed, " or ")})
	})
}

// checkQuery rejects query parameters that the endpoint would ignore.
func (e endpoint) checkQuery(query string) error {
	parameters, err := url.ParseQuery(query)
	if err != nil {
		return invalid("the query of the URL is malformed: %v", err)
	}
	for name, values := range parameters {
		if !slices.Contains(e.query, name) || len(values) > 1 || values[0] == "" {
			return invalid("the query parameter %.40q is unknown, empty or given twice", name)
		}
	}
	return nil
}

// Role says what a client may do. The client's certificate has it. It does not allow the client to
// use keys (for that see kms.Role), or to change master keys.
type Role string

// The roles of clients. An operator may also do everything that an auditor may do.
const (
	Operator Role = "operator" // runs the nodes, and submits what administrators have signed
	Auditor  Role = "auditor"  // reads the state of nodes, crypto units, orders and API keys
)

// identity is the role and the name in a client's certificate. The certificate has them as SAN URI
// tumbler://<role>/<name>.
type identity struct {
	role Role
	name string
}

func (i identity) String() string { return "tumbler://" + string(i.role) + "/" + i.name }

func (i identity) requireRole(need Role) error {
	if i.role == Operator || i.role == need {
		return nil
	}
	return &client.Error{Code: client.CodeForbidden, Message: fmt.Sprintf("the certificate of %s %s is read-only", i.role, i.name),
		Hint: "ask an operator, or use an operator's certificate"}
}

var validClientName = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._@-]{0,63}$`)

type callerKey struct{}

// callerContext is what ServeHTTP knows about a request.
type callerContext struct {
	identity identity       // zero if identify returned an error
	call     *overload.Call // counts the request for the limits of its client
	started  time.Time
	key      fsm.Digest // fingerprint of the certificate; zero below fsm.AccessLevel
}

func callerOf(r *http.Request) callerContext {
	a, _ := r.Context().Value(callerKey{}).(callerContext)
	return a
}

// identify returns the identity in a client's certificate, which must have been verified.
// certificate is nil if the client has none.
func identify(certificate *x509.Certificate, expired bool) (identity, error) {
	if expired {
		return identity{}, &client.Error{Code: client.CodeUnauthenticated,
			Message: "the client certificate expired at " + certificate.NotAfter.UTC().Format(time.DateTime),
			Hint:    "make a new one with `tumbler pki client`, and connect again"}
	}
	if certificate == nil {
		return identity{}, &client.Error{Code: client.CodeUnauthenticated,
			Message: "the administration interface needs a client certificate",
			Hint: "give one that this cluster's CA signed, with SAN URI tumbler://operator/<name> or tumbler://auditor/<name>: " +
				"make it with `tumbler pki client`, or let your own CA keep that URI"}
	}
	var found []identity
	for _, uri := range certificate.URIs {
		for _, role := range []Role{Operator, Auditor} {
			if name, ok := strings.CutPrefix(uri.String(), identity{role: role}.String()); ok && validClientName.MatchString(name) {
				found = append(found, identity{role, name})
			}
		}
	}
	if err := checkFormat0Certificate(certificate.URIs); err != nil && len(found) == 0 {
		return identity{}, err
	}
	if len(found) != 1 {
		return identity{}, &client.Error{Code: client.CodeForbidden,
			Message: "the client certificate names no operator and no auditor, or more than one",
			Hint: "use a certificate with exactly one SAN URI tumbler://operator/<name> or tumbler://auditor/<name>, not the certificate of a node: " +
				"make it with `tumbler pki client`, or let your own CA keep that URI"}
	}
	return found[0], nil
}
