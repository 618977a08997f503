package web

import (
	"errors"
	"net/http"
	"net/url"
	"path"
	"slices"
	"strings"
	"time"

	"tumbler/api/web/theme"
	"tumbler/audit"
	"tumbler/internal/service/call"
	"tumbler/kms"
	"tumbler/overload"
)

// sessionCookie has a bearer token. Because of the prefix, browsers accept it only from this host
// over HTTPS.
const sessionCookie = "__Host-tumbler"

func setSession(w http.ResponseWriter, token string, lifetime time.Duration) {
	setCookie(w, sessionCookie, token, lifetime, http.SameSiteStrictMode)
}

// setCookie sets a cookie that scripts cannot read, or deletes it if lifetime is 0.
func setCookie(w http.ResponseWriter, name, value string, lifetime time.Duration, sameSite http.SameSite) {
	seconds := int(lifetime.Seconds())
	if seconds == 0 {
		seconds = -1
	}
	http.SetCookie(w, &http.Cookie{Name: name, Value: value, Path: "/", MaxAge: seconds, Secure: true, HttpOnly: true, SameSite: sameSite})
}

// signInPage is the page where people sign in.
type signInPage struct {
	theme.Page
	Next    string // path of the page that the browser shows next
	Problem string

	Provider    string // name of the OpenID provider; "": there is none
	ProviderURL string
}

func (s *Server) newSignInPage(next, problem string) signInPage {
	p := signInPage{Page: theme.Page{Plain: true, Title: "Sign in"}, Next: next, Problem: problem}
	if s.OIDC != nil {
		p.Provider, p.ProviderURL = s.OIDC.Name, s.OIDC.Address+providerPath+"?"+url.Values{"next": {next}}.Encode()
	}
	return p
}

// localPage returns next if it is the path of a page, and otherwise that of the overview. So a link
// cannot send people to another web site after they have signed in.
func localPage(next string) string {
	parsed, err := url.Parse(next)
	if err != nil || parsed.Host != "" || parsed.Scheme != "" || !strings.HasPrefix(parsed.Path, homePath) || path.Clean(parsed.Path) != strings.TrimSuffix(parsed.Path, "/") {
		return homePath
	}
	return parsed.RequestURI()
}

func (s *Server) showSignIn(w http.ResponseWriter, r *http.Request) {
	problem := ""
	if r.URL.Query().Has("ended") {
		problem = "Your session has ended. Sign in again."
	}
	_ = requestOf(r).entry.End(audit.Done, "") // only counts the request, since nobody is signed in
	s.write(w, http.StatusOK, "signin", s.newSignInPage(localPage(r.URL.Query().Get("next")), problem))
}

// signIn exchanges the secret of an API key for a session.
func (s *Server) signIn(w http.ResponseWriter, httpRequest *http.Request) {
	r := requestOf(httpRequest)
	r.entry.Action = string(kms.ActionIssueToken)
	err := r.readForm()
	var token kms.Token
	if err == nil {
		token, err = s.Service.IssueSession(r.Context(), strings.TrimSpace(r.PostForm.Get("key")), r.caller)
	}
	next := localPage(r.PostForm.Get("next"))
	if errors.Is(err, kms.ErrAPIKeyNotFound) {
		s.rejectSignIn(w, r, next, kms.ErrAPIKeyNotFound.WithDetail("This is not the secret of an API key of this cluster."))
		return
	}
	if err == nil {
		err = s.startSession(w, r, token)
	}
	if err != nil {
		s.fail(w, r, err)
		return
	}
	http.Redirect(w, httpRequest, next, http.StatusSeeOther)
}

// startSession ends the entry in the audit log, and gives the browser the token.
func (s *Server) startSession(w http.ResponseWriter, r *request, token kms.Token) error {
	if err := r.overload.Admit(r.Context(), token.APIKeyID, overload.Cost{}); err != nil {
		return err
	}
	if err := call.EndEntry(r.entry); err != nil {
		return err
	}
	setSession(w, token.AccessToken, token.ValidFor)
	return nil
}

// rejectSignIn shows the page where people sign in, with the detail of an error.
func (s *Server) rejectSignIn(w http.ResponseWriter, r *request, next string, err error) {
	e := s.reject(w, r, err)
	s.write(w, e.Status, "signin", s.newSignInPage(next, e.Problem))
}

// signOut ends the session on all nodes. The browser loses its cookie even if that fails, since
// somebody else may use it next.
func (s *Server) signOut(w http.ResponseWriter, httpRequest *http.Request) {
	r := requestOf(httpRequest)
	r.entry.Action = string(kms.ActionRevokeOwnToken)
	setSession(w, "", 0)
	err := s.Service.RevokeOwnToken(r.Context(), r.caller)
	if err == nil {
		err = call.EndEntry(r.entry)
	}
	if err != nil {
		// After these errors there is no session, or the cluster cannot end any until its upgrade
		// is final.
		harmless := []kms.Code{kms.ErrUnauthorized.Code, kms.ErrTokenExpired.Code, kms.ErrNotInitialized.Code, kms.ErrTooEarly.Code}
		if e := s.reject(w, r, err); !slices.Contains(harmless, e.Code) {
			s.write(w, e.Status, "signin", s.newSignInPage(homePath, "This browser is signed out, but the cluster has not confirmed the end "+
				"of the session. A copy of its cookie may still work. A Manager can end the session under Access."))
			return
		}
	}
	http.Redirect(w, httpRequest, signInPath, http.StatusSeeOther)
}

// askToSignIn answers a request without a valid session. Before there is a master key nobody can
// sign in, and everybody gets the overview. A flood of requests makes only two renderings a second.
func (s *Server) askToSignIn(w http.ResponseWriter, r *request) {
	if p, err := s.live.rendering(minInterval); err == nil && !p.overview.Cluster.Initialized && r.URL.Path != eventsPath {
		if r.Method != http.MethodGet {
			http.Redirect(w, r.Request, homePath, http.StatusSeeOther)
			return
		}
		r.overload.AllowAnonymous() // the page loads itself again for as long as somebody looks at it
		s.write(w, http.StatusOK, "home", homePage{Page: theme.Page{Title: p.title, Scripts: true}, Body: p.body})
		return
	}
	query := url.Values{}
	if next := localPage(r.URL.RequestURI()); r.Method == http.MethodGet && next != homePath && r.URL.Path != eventsPath {
		query.Set("next", next)
	}
	if r.caller.Token != "" {
		query.Set("ended", "1")
		setSession(w, "", 0)
	}
	to := signInPath
	if len(query) > 0 {
		to += "?" + query.Encode()
	}
	switch {
	case r.URL.Path == eventsPath || r.Header.Get("HX-Request") != "": // the browser does not show the answer
		w.Header().Set("HX-Redirect", to)
		w.WriteHeader(http.StatusUnauthorized)
	case r.caller.Token == "" && r.Method == http.MethodGet && r.Header.Get("Sec-Fetch-Site") == "cross-site":
		// A link on another web site has led here, so the browser did not send the cookie. It does
		// if this page loads itself again.
		w.Header().Set("Refresh", "0")
		s.write(w, http.StatusOK, "signin", s.newSignInPage(localPage(r.URL.RequestURI()), ""))
	default:
		http.Redirect(w, r.Request, to, http.StatusSeeOther)
	}
}
