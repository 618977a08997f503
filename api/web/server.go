// Package web serves the pages that people see in a browser, below /ui/. It is an adapter like
// api/rest: it asks package kms for keys, package orchestrator for vaults, package ep11 for PKCS
// #11 tokens, internal/service/kmip for KMIP adapters, and api/admin for the cluster, and makes
// HTML of the answers. Package theme has the look.
//
// It promises:
//   - Whoever signs in may do what the roles of the API key allow, and nothing more. Package kms
//     decides that for every request.
//   - A session is a bearer token in a cookie that scripts cannot read. It ends when its user signs
//     out, a Manager ends it, or the API key is deleted, and allows nothing once its roles have
//     expired. This is also true for people who sign in with an OpenID provider: each of their
//     groups has an API key.
//   - Another web site cannot make a browser change anything here.
//   - No page, address or log contains the secret of an API key, the material of a key, the value
//     of a KMIP object, or the credentials of a keystore. Only the answer to the form that creates
//     an API key has its secret.
//
// Before there is a master key nobody can sign in, since tokens are signed with a key under it.
// Until then everybody may see the overview, which says what to do.
package web

import (
	"cmp"
	"context"
	"embed"
	"errors"
	"fmt"
	"html/template"
	"net/http"
	"path"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/api/client"
	"tumbler/api/web/theme"
	"tumbler/audit"
	"tumbler/ep11"
	"tumbler/internal/fair"
	"tumbler/internal/service/call"
	"tumbler/kms"
	"tumbler/orchestrator"
	"tumbler/overload"
)

//go:embed templates/*.html
var templates embed.FS

// Cluster is what the pages show of the cluster. *admin.Server implements it.
type Cluster interface {
	// Overview returns what this node knows. It works without a leader.
	Overview(context.Context) (client.Overview, error)
	// Watch returns a number that grows with each change of the overview, except changes of nodes
	// and of the number of keys, and a channel that is closed at the next such change.
	Watch() (version uint64, changed <-chan struct{})
	// Rotations returns the newest rotations, newest first, and then the one of the order with this
	// digest if it is older. older is the number of all that are too old for the list.
	Rotations(ctx context.Context, digest string) (list client.Rotations, older int, err error)
	// Receipt returns the evidence of the order with this digest, in hex.
	Receipt(ctx context.Context, digest string) (client.Receipt, error)
	// DismissNotification marks a notification as read, for all people.
	DismissNotification(ctx context.Context, number uint64) error
}

// Config configures a Server. Service, Orchestrator, Cluster, Audit and Instance are required.
type Config struct {
	Service      *kms.Service // its Auditor must be rest.Auditor
	Orchestrator *orchestrator.Service
	EP11         *ep11.Service // has the PKCS #11 tokens; nil: a new one
	Cluster      Cluster
	Audit        *audit.Log
	Instance     string                   // id of the instance
	KMIPAddress  string                   // host:port at which this node serves KMIP; "": it does not
	OIDC         *OIDC                    // lets people sign in with an OpenID provider; nil: only with an API key
	Requests     *overload.RequestLimiter // limits requests that run at the same time; nil: a new limiter
	Now          func() time.Time         // returns the cluster's time; nil: time.Now
	Logger       hclog.Logger             // gets lines about requests that this node could not serve, at a limited rate; nil: none

	// RejectReason returns the error with which this node rejects every request now, or nil if it
	// serves requests. RejectReason may be nil.
	RejectReason func() *kms.Error

	// DismissThrough dismisses all notifications up to a number. If it is nil, the button "Dismiss
	// all" dismisses only those that the overview shows.
	DismissThrough func(ctx context.Context, number uint64) error

	// Each of the next functions returns what one page shows. If it is nil, there is no such page.
	Status       func(context.Context) (client.Status, error) // for the backups
	Certificates func(context.Context) (client.Certificates, error)
	SearchAudit  func(context.Context, client.AuditQuery) (client.AuditPage, error)
}

// Server is the http.Handler of the pages.
type Server struct {
	Config
	templates  *template.Template
	mux        *http.ServeMux
	formRoutes map[string]Route // by the name of the form
	sameSite   *http.CrossOriginProtection
	live       live
	provider   *openIDProvider // nil without Config.OIDC

	streams   *overload.Budget // limits how many pages get live updates
	closing   chan struct{}    // closed by Close
	closeOnce sync.Once
	logLimit  overload.LogLimiter
}

const (
	requestTimeout = 20 * time.Second
	maxForm        = 32 << 10 // bytes; there is room for the material of the largest key
	maxSignIn      = 4 << 10  // bytes; small, since anybody can send this form
	maxStreams     = 128      // a quarter of the requests that may run at the same time
)

// New returns a Server.
func New(c Config) (*Server, error) {
	if c.Service == nil || c.Orchestrator == nil || c.Cluster == nil || c.Audit == nil || c.Instance == "" {
		return nil, errors.New("web: Service, Orchestrator, Cluster, Audit and Instance are required")
	}
	if c.Requests == nil {
		c.Requests = overload.NewRequestLimiter()
	}
	if c.EP11 == nil {
		c.EP11 = ep11.New(c.Service)
	}
	if c.Now == nil {
		c.Now = time.Now
	}
	if c.Logger == nil {
		c.Logger = hclog.NewNullLogger()
	}
	if c.RejectReason == nil {
		c.RejectReason = func() *kms.Error { return nil }
	}
	parsed, err := theme.Parse(templates, "templates/*.html")
	if err != nil {
		return nil, err
	}
	s := &Server{Config: c, templates: parsed, mux: http.NewServeMux(), formRoutes: map[string]Route{}, sameSite: http.NewCrossOriginProtection(),
		streams: overload.NewBudget(maxStreams), closing: make(chan struct{})}
	if s.DismissThrough == nil {
		s.DismissThrough = s.dismissShown
	}
	s.live = live{read: s.renderOverview, watch: c.Cluster.Watch, published: make(chan struct{})}
	for _, p := range s.pages() {
		s.mux.HandleFunc(p.Method+" "+p.Path, s.handler(p))
		if p.form != "" {
			s.formRoutes[p.form] = p.Route
		}
	}
	for _, short := range []string{"/{$}", "/ui"} {
		s.mux.HandleFunc("GET "+short, func(w http.ResponseWriter, r *http.Request) {
			_ = requestOf(r).entry.End(audit.Done, "") // only counts the request
			http.Redirect(w, r, homePath, http.StatusFound)
		})
	}
	s.mux.HandleFunc("GET "+signInPath, s.showSignIn)
	s.mux.HandleFunc("POST "+signInPath, s.signIn)
	s.mux.HandleFunc("POST "+signOutPath, s.signOut)
	if c.OIDC != nil {
		s.provider = &openIDProvider{OIDC: c.OIDC, now: s.now, calls: overload.NewBudget(maxProviderCalls)}
		s.mux.HandleFunc("GET "+providerPath, s.askProvider)
		s.mux.HandleFunc("GET "+callbackPath, s.endProviderSignIn)
	}
	s.mux.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) { s.fail(w, requestOf(r), errNoPage) })
	return s, nil
}

// Close ends the live updates of all pages, so that the HTTP server can shut down.
func (s *Server) Close() { s.closeOnce.Do(func() { close(s.closing) }) }

var errNoPage = kms.ErrEndpointNotFound.WithDetail("there is no such page")

// request is a request for a page, with its caller.
type request struct {
	*http.Request
	caller   kms.Caller
	entry    *audit.Call    // entry in the audit log
	overload *overload.Call // counts the request for the limits of its caller
	apiKeyID string         // id of the caller's API key; "" until the request is authorized
	isScan   bool           // see overload.Cost
}

// target returns the id or alias of what the request is for, or "".
func (r *request) target() string { return cmp.Or(r.PathValue("key"), r.PathValue("id")) }

type requestKey struct{}

func requestOf(r *http.Request) *request {
	out, _ := r.Context().Value(requestKey{}).(*request)
	out.Request = r // the mux has added the values of the path
	return out
}

// ServeHTTP limits what runs at once, and begins the entry in the audit log. Then it rejects forms
// that other web sites have sent, and all requests if this node serves none now. handler does the
// rest.
func (s *Server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	theme.SetHeaders(w.Header())
	call, err := s.Requests.Begin(w, r)
	defer call.End()
	if strings.HasPrefix(r.URL.Path, theme.StaticPath) && err == nil {
		call.AllowAnonymous()
		theme.ServeStatic(w, r)
		return
	}
	w.Header().Set("Cache-Control", "no-store")
	id := audit.CorrelationID("")
	out := &request{entry: s.Audit.Begin("unknown", id, r.RemoteAddr), overload: call,
		caller: kms.Caller{Instance: s.Instance, CorrelationID: id, RemoteAddr: r.RemoteAddr}}
	if cookie, err := r.Cookie(sessionCookie); err == nil {
		out.caller.Token = cookie.Value
	}
	ctx := context.WithValue(audit.WithCall(call.Context(r.Context()), out.entry), requestKey{}, out)
	if r.URL.Path != eventsPath {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, requestTimeout)
		defer cancel()
	}
	r = r.WithContext(ctx)
	out.Request = r
	if err == nil {
		err = s.check(r)
	}
	if err != nil {
		if r.Method == http.MethodPost && r.URL.Path == signOutPath && s.sameSite.Check(r) == nil { // see signOut
			setSession(w, "", 0)
		}
		s.fail(w, out, err)
		return
	}
	r.Body = http.MaxBytesReader(w, r.Body, bodyLimit(r))
	s.mux.ServeHTTP(w, r)
}

// check returns an error for a request that no page may answer.
func (s *Server) check(r *http.Request) error {
	if reason := s.RejectReason(); reason != nil {
		return reason
	}
	if s.sameSite.Check(r) != nil {
		return kms.ErrForbidden.WithDetail("another web site has sent this form")
	}
	if p := r.URL.EscapedPath(); path.Clean(p) != strings.TrimSuffix(p, "/") && p != "/" { // http.ServeMux would answer with a redirect
		return errNoPage
	}
	return nil
}

func bodyLimit(r *http.Request) int64 {
	if r.URL.Path == signInPath {
		return maxSignIn
	}
	return maxForm
}

// handler returns the handler of a page. It authorizes the caller, and counts the request for the
// caller's limits, before it reads the form.
func (s *Server) handler(p page) http.HandlerFunc {
	return func(w http.ResponseWriter, httpRequest *http.Request) {
		r := requestOf(httpRequest)
		cost := p.cost()
		r.entry.Action, r.isScan = string(p.Action), cost.Scan
		var err error
		if r.apiKeyID, err = s.Service.Authorize(r.Context(), r.caller, p.Action, r.target()); err == nil {
			err = r.overload.Admit(r.Context(), r.apiKeyID, cost)
		}
		w = fair.Writer(r.Context(), w)
		if err == nil && r.Method == http.MethodPost {
			err = r.readForm()
		}
		if err != nil {
			s.fail(w, r, err)
		} else if err = p.handle(w, r); err != nil && p.form != "" {
			s.failForm(w, r, p.form, err)
		} else if err != nil {
			s.fail(w, r, err)
		}
	}
}

// cost returns what a request for the page uses.
func (p page) cost() overload.Cost {
	switch {
	case p.Method == http.MethodPost:
		return overload.Cost{Heavy: p.heavy, Body: maxForm}
	case p.Action == kms.ActionReadAudit, p.Action == kms.ActionClusterRead: // these wait for other nodes
		return overload.Cost{Heavy: p.heavy}
	}
	return overload.Cost{Scan: p.heavy != 0 || call.IsScan(p.Action)}
}

// readForm parses the form in the body of a request. Each form has a random id. So a form that is
// sent again within five minutes changes nothing twice.
func (r *request) readForm() error {
	if err := r.ParseForm(); err != nil {
		var large *http.MaxBytesError
		if errors.As(err, &large) {
			return kms.ErrBodyTooLarge.WithDetail("the form is too large: the limit is %d bytes", large.Limit)
		}
		return kms.ErrBadBody.WithDetail("the form did not arrive completely").WithCause(err)
	}
	if id := r.PostForm.Get("form"); id != "" && audit.CorrelationID(id) == id {
		r.caller.CorrelationID, r.entry.CorrelationID = id, id
	}
	return nil
}

// show ends the entry in the audit log, and answers with a page.
func (s *Server) show(w http.ResponseWriter, r *request, name string, data any) error {
	if err := call.EndEntry(r.entry); err != nil {
		return err
	}
	if !r.isScan { // a scan keeps its turn until it writes
		r.overload.EndHeavy()
	}
	s.write(w, http.StatusOK, name, data)
	return nil
}

// write answers with a page.
func (s *Server) write(w http.ResponseWriter, status int, name string, data any) {
	text, err := s.render(name, data)
	if err != nil { // the templates do not fit the data
		s.Logger.Error("cannot make a page", "page", name, "error", err)
		http.Error(w, "This page cannot be shown. See the node log for the reason.", http.StatusInternalServerError)
		return
	}
	w.Header().Set("Content-Type", "text/html; charset=utf-8")
	w.WriteHeader(status)
	_, _ = w.Write(text) // an error means that the client has disconnected
}

func (s *Server) render(name string, data any) ([]byte, error) {
	return theme.Execute(s.templates, name, data)
}

// redirect ends the entry in the audit log, and sends the browser to another page after a form was
// processed.
func (s *Server) redirect(w http.ResponseWriter, r *request, to string) error {
	if err := call.EndEntry(r.entry); err != nil {
		return err
	}
	http.Redirect(w, r.Request, to, http.StatusSeeOther)
	return nil
}

// errorPage says what went wrong, and what to do.
type errorPage struct {
	theme.Page
	Problem, Advice string
	Forbidden       bool   // another API key may have the role
	Correlation     string // id under which the node's log and the audit log have the request; "": the reader does not need it
}

// fail answers a request that failed. Callers who are not signed in get to the page where they can
// do that.
func (s *Server) fail(w http.ResponseWriter, r *request, err error) {
	e := s.reject(w, r, err)
	if slices.Contains([]kms.Code{kms.ErrUnauthorized.Code, kms.ErrTokenExpired.Code, kms.ErrNotInitialized.Code}, e.Code) {
		s.askToSignIn(w, r)
		return
	}
	if e.Code == kms.ErrForbidden.Code && r.URL.Path == homePath { // the roles may be only for some keys, for vaults, for tokens, or for KMIP
		for _, other := range []Route{{Path: keysPath, Action: kms.ActionList}, {Path: vaultsPath, Action: kms.ActionListVaults}, {Path: tokensPath, Action: kms.ActionListTokens},
			{Path: kmipPath, Action: kms.ActionReadKMIP}} {
			if s.Service.MayDo(r.Context(), r.caller, other.Action, "") {
				http.Redirect(w, r.Request, other.Path, http.StatusSeeOther)
				return
			}
		}
	}
	if r.URL.Path == keysPath && r.Header.Get("HX-Request") != "" { // otherwise the results of an earlier search would stay on the page
		w.Header().Set("HX-Redirect", r.URL.RequestURI())
	}
	p := errorPage{Page: theme.Page{Plain: true, Title: "Error"}, Problem: theme.Sentence(e.Problem), Advice: theme.Sentence(e.Advice), Forbidden: e.Status == http.StatusForbidden}
	if e.Status >= http.StatusInternalServerError {
		p.Correlation = r.entry.CorrelationID
	}
	name := "error"
	if e.Code == kms.ErrNetworkNotAllowed.Code { // no other page and no other API key would help
		name = "network-error"
	}
	s.write(w, e.Status, name, p)
}

// reject records that a request was rejected or failed: in the audit log, and in this node's log if
// this node or the cluster caused the error. The result has a problem for people to read.
func (s *Server) reject(w http.ResponseWriter, r *request, err error) call.Rejection {
	var rejected *client.Error // from package admin
	if errors.As(err, &rejected) {
		err = adminError(rejected, err)
	}
	e, cause := call.Explain(err)
	if e.Status >= http.StatusInternalServerError && !errors.Is(r.Context().Err(), context.Canceled) {
		if skipped, allowed := s.logLimit.Allow(); allowed {
			s.Logger.Error("a page could not be shown", "correlation", r.entry.CorrelationID, "method", r.Method, "path", fmt.Sprintf("%.200s", r.URL.Path),
				"error", err, "cause", cause, "skipped_lines", skipped)
		}
	}
	if r.entry.Caller == "" && r.caller.Token != "" && e.Code != kms.ErrUnauthorized.Code {
		s.Service.IdentifyForAudit(r.Context(), r.caller, kms.Action(r.entry.Action), r.target(), e.Code == kms.ErrTooManyRequests.Code)
	}
	outcome := audit.Rejected
	if e.Code == kms.ErrOutcomeUnknown.Code || e.Code == kms.ErrInternal.Code {
		outcome = audit.Failed
	}
	_ = r.entry.End(outcome, string(e.Code)) // the log counts entries that it could not write
	if e.Status == http.StatusTooManyRequests {
		w.Header().Set("Retry-After", call.RetryAfter(err))
	}
	overload.DrainBody(w, r.Request)
	switch {
	case e.Code == kms.ErrOutcomeUnknown.Code: // the usual advice is for programs
		e.Problem, e.Advice = cmp.Or(e.Problem, "this may have been done"), "check whether it was done before you repeat it"
	case e.Problem == "":
		e.Problem = "this did not work"
	}
	return e
}

// adminError translates an error of package admin. cause has more about it.
func adminError(err *client.Error, cause error) *kms.Error {
	if err.Code == client.CodeOutcomeUnknown {
		return kms.ErrOutcomeUnknown.WithCause(cause)
	}
	switch err.Status {
	case http.StatusNotFound, http.StatusBadRequest:
		return kms.ErrEndpointNotFound.WithDetail("%s", err.Message)
	case http.StatusInternalServerError:
		return kms.ErrInternal.WithCause(cause)
	}
	return kms.ErrUnavailable.WithDetail("%s", err.Message).WithCause(cause)
}
