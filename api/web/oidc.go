package web

import (
	"cmp"
	"context"
	"crypto/fips140"
	"crypto/rand"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/coreos/go-oidc/v3/oidc"
	"golang.org/x/oauth2"

	"tumbler/api/web/theme"
	"tumbler/audit"
	"tumbler/certificate"
	"tumbler/internal/outbound"
	"tumbler/internal/service/workload"
	"tumbler/internal/textfile"
	"tumbler/kms"
	"tumbler/overload"
)

// OIDC configures signing in with an OpenID provider. All fields except CAFile and Scopes are
// required.
type OIDC struct {
	Name             string // name of the provider, for people
	Issuer           string // URL of the provider
	ClientID         string // the provider's name for this cluster
	ClientSecretFile string
	CAFile           string // PEM file with the CA of the provider's certificate; "": the CAs of the operating system
	Address          string // URL under which browsers reach the pages, without a path
	GroupsClaim      string // claim with the groups of a person, or the path to it, such as realm_access.roles
	Groups           []Group
	Scopes           []string // what to ask for besides openid; nil: profile, email, and groups if the provider lists it
}

// Group gives people who are in a group of the provider the roles of an API key. If a person is in
// several groups, the first one in OIDC.Groups counts.
type Group struct {
	Name     string
	APIKeyID string
}

const (
	providerPath = homePath + "oidc"          // sends people to the provider
	callbackPath = providerPath + "/callback" // the provider sends them back to this page

	providerTimeout  = 5 * time.Second // for one answer of the provider
	maxAnswer        = 1 << 20         // bytes of one answer
	discoveryMaxAge  = time.Hour       // how long a node uses the provider's addresses and keys before it asks again
	discoveryRetry   = 5 * time.Second // how long a node remembers that it could not get them
	maxProviderCalls = 16              // people who sign in at the same time
)

// attemptCookie has what the browser must bring back from the provider. The provider's page leads
// to ours, so the cookie cannot be SameSite=Strict.
const attemptCookie = "__Host-tumbler-oidc"

const attemptLifetime = 10 * time.Minute

// attempt is one person's attempt to sign in with the provider. Only the browser keeps it, so the
// provider can send the person back to another node.
type attempt struct {
	state    string // shows that this browser has started the attempt
	nonce    string // shows that the provider made the ID token for this attempt
	verifier string // shows the provider that the code was not stolen (RFC 7636)
	next     string // path of the page that the browser shows next
}

func (a attempt) encode() string {
	return url.Values{"state": {a.state}, "nonce": {a.nonce}, "verifier": {a.verifier}, "next": {a.next}}.Encode()
}

// readAttempt returns the attempt that the browser has started, or an empty one.
func readAttempt(r *request) attempt {
	cookie, err := r.Cookie(attemptCookie)
	if err != nil {
		return attempt{next: homePath}
	}
	values, _ := url.ParseQuery(cookie.Value) // what cannot be read is missing
	return attempt{values.Get("state"), values.Get("nonce"), values.Get("verifier"), localPage(values.Get("next"))}
}

// askProvider sends a person who wants to sign in to the OpenID provider.
func (s *Server) askProvider(w http.ResponseWriter, httpRequest *http.Request) {
	r := requestOf(httpRequest)
	a := attempt{rand.Text(), rand.Text(), oauth2.GenerateVerifier(), localPage(r.URL.Query().Get("next"))}
	if len(a.next) > 200 { // the provider's code can be long, and the headers of a request have little space
		a.next = homePath
	}
	address, err := s.provider.signInURL(r, a)
	if err != nil {
		s.rejectSignIn(w, r, a.next, err)
		return
	}
	_ = r.entry.End(audit.Done, "") // only counts the request, since nobody is signed in
	setCookie(w, attemptCookie, a.encode(), attemptLifetime, http.SameSiteLaxMode)
	http.Redirect(w, httpRequest, address, http.StatusSeeOther)
}

// signedInPage leads to the next page. A redirect would not do: the browser comes from the
// provider's page, and would not send the new session cookie.
type signedInPage struct {
	theme.Page
	Name, Next string
}

// endProviderSignIn starts a session for a person whom the provider has sent back.
func (s *Server) endProviderSignIn(w http.ResponseWriter, httpRequest *http.Request) {
	r := requestOf(httpRequest)
	r.entry.Action = string(kms.ActionIssueToken)
	a := readAttempt(r)
	setCookie(w, attemptCookie, "", 0, http.SameSiteLaxMode)
	person, groups, err := s.provider.identify(r, a)
	if err != nil {
		s.rejectSignIn(w, r, a.next, err)
		return
	}
	token, err := s.Service.IssuePersonSession(r.Context(), person, s.OIDC.apiKeyIDs(groups), r.caller)
	if errors.Is(err, kms.ErrAPIKeyNotFound) {
		problem := kms.ErrForbidden.WithDetail("%s, none of your groups at %s has access to this cluster: %.500s. Ask an operator to give one of them an API key in the "+
			"configuration of the nodes.", person.Name, s.OIDC.Name, strings.Join(groups, ", "))
		if len(groups) == 0 {
			problem = kms.ErrForbidden.WithDetail("%s, you have no access to this cluster, since %s names no groups for you. An operator can check its claim %q.",
				person.Name, s.OIDC.Name, s.OIDC.GroupsClaim)
		}
		s.rejectSignIn(w, r, a.next, problem)
		return
	}
	if err == nil {
		err = s.startSession(w, r, token)
	}
	if err != nil {
		s.fail(w, r, err)
		return
	}
	w.Header().Set("Refresh", "0; url="+a.next)
	s.write(w, http.StatusOK, "signedin", signedInPage{theme.Page{Plain: true, Title: "Signed in"}, person.Name, a.next})
}

// apiKeyIDs returns the ids of the API keys for these groups.
func (o *OIDC) apiKeyIDs(groups []string) (ids []string) {
	for _, g := range o.Groups {
		if slices.Contains(groups, g.Name) {
			ids = append(ids, g.APIKeyID)
		}
	}
	return ids
}

// openIDProvider asks the provider who somebody is, with the authorization code flow (OpenID
// Connect Core 1.0, section 3.1). Its errors are an *kms.Error whose detail says in whole sentences
// what the person can do.
type openIDProvider struct {
	*OIDC
	now   func() time.Time
	calls *overload.Budget

	mu        sync.Mutex // discover holds it while it waits for the provider
	known     discovery
	err       error     // why known is empty
	validTill time.Time // when discover asks the provider again
}

// discovery has what the provider says about itself.
type discovery struct {
	provider *oidc.Provider
	client   *http.Client
	oauth2.Config
}

// begin limits how many people sign in at the same time, and returns what is known about the
// provider. The caller must call end.
func (p *openIDProvider) begin(r *request) (d discovery, end func(), err error) {
	network := overload.NetworkOf(r.RemoteAddr)
	if !p.calls.TryAcquire(network, 1) {
		return d, func() {}, kms.ErrTooManyRequests.WithDetail("Too many people are signing in: a node takes %d at once, and half of that from one network. Try again in a moment.", maxProviderCalls)
	}
	end = func() { p.calls.Release(network, 1) }
	if d, err = p.discover(r.Context()); err != nil {
		err = p.explain(err)
	}
	return d, end, err
}

// discover returns what the provider says about itself. It asks the provider when somebody signs
// in, and not when the node starts.
func (p *openIDProvider) discover(ctx context.Context) (discovery, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if time.Now().Before(p.validTill) {
		return p.known, p.err
	}
	age := discoveryMaxAge
	if p.known, p.err = p.readDiscovery(context.WithoutCancel(ctx)); p.err != nil { // other people may wait for the answer, too
		age = discoveryRetry
	}
	p.validTill = time.Now().Add(age)
	return p.known, p.err
}

// readDiscovery reads the provider's discovery document (OpenID Connect Discovery 1.0, section 4).
func (o *OIDC) readDiscovery(ctx context.Context) (d discovery, err error) {
	config := outbound.Lenient(providerTimeout)
	config.TLS = outbound.Trust(nil)
	if o.CAFile != "" {
		pem, err := textfile.ReadPEM(o.CAFile)
		if err != nil {
			return d, err
		}
		if config.TLS.RootCAs, err = certificate.ParseAuthorities(pem); err != nil {
			return d, fmt.Errorf("%s: %w", o.CAFile, err)
		}
	}
	client := outbound.NewClient(config)
	client.Transport = shortAnswers{client.Transport}
	ctx = oidc.ClientContext(ctx, client)
	provider, err := oidc.NewProvider(ctx, o.Issuer)
	// The document has the same URL with and without a slash at the end of the issuer.
	if other, ok := errors.AsType[*oidc.IssuerMismatchError](err); ok && strings.TrimSuffix(other.Discovered, "/") == strings.TrimSuffix(o.Issuer, "/") {
		provider, err = oidc.NewProvider(ctx, other.Discovered)
	}
	if err != nil {
		return d, err
	}
	var supported struct {
		Scopes      []string `json:"scopes_supported"`
		AuthMethods []string `json:"token_endpoint_auth_methods_supported"`
	}
	if err := provider.Claims(&supported); err != nil {
		return d, err
	}
	d = discovery{provider, client, oauth2.Config{ClientID: o.ClientID, Endpoint: provider.Endpoint(), RedirectURL: o.Address + callbackPath,
		Scopes: o.scopes(supported.Scopes)}}
	// Without an AuthStyle, oauth2 would send a code again if the provider rejects it.
	d.Endpoint.AuthStyle = oauth2.AuthStyleInHeader
	if slices.Contains(supported.AuthMethods, "client_secret_post") && !slices.Contains(supported.AuthMethods, "client_secret_basic") {
		d.Endpoint.AuthStyle = oauth2.AuthStyleInParams
	}
	return d, nil
}

// scopes returns the scopes to ask for. supported has those that the provider lists.
func (o *OIDC) scopes(supported []string) []string {
	scopes := o.Scopes
	if scopes == nil {
		scopes = []string{oidc.ScopeProfile, oidc.ScopeEmail}
		if slices.Contains(supported, "groups") { // Dex names the groups only then, and other providers reject scopes that they do not know
			scopes = append(scopes, "groups")
		}
	}
	if slices.Contains(scopes, oidc.ScopeOpenID) {
		return scopes
	}
	return append([]string{oidc.ScopeOpenID}, scopes...)
}

// groupsIn returns the groups that the claims name. If a person has too many groups, Entra only
// says where they can be read (OpenID Connect Core 1.0, section 5.6.2). That is an error.
func (o *OIDC) groupsIn(claims map[string]any) (groups []string, _ error) {
	switch list := workload.FindClaim(claims, o.GroupsClaim).(type) {
	case string:
		groups = []string{list}
	case []any:
		for _, group := range list {
			groups = append(groups, fmt.Sprint(group))
		}
	case nil:
		if elsewhere, _ := claims["_claim_names"].(map[string]any); elsewhere[o.GroupsClaim] != nil {
			return nil, kms.ErrForbidden.WithDetail("%s has left out your groups, probably because you have too many. "+
				"An operator can make it send only the groups that are assigned to this application.", o.Name)
		}
	}
	return groups, nil
}

// shortAnswers limits the size of answers, since packages oidc and oauth2 read them into memory.
type shortAnswers struct{ http.RoundTripper }

func (s shortAnswers) RoundTrip(r *http.Request) (*http.Response, error) {
	answer, err := s.RoundTripper.RoundTrip(r)
	if err == nil {
		answer.Body = http.MaxBytesReader(nil, answer.Body, maxAnswer)
	}
	return answer, err
}

// signInURL returns the URL of the provider's page where a person signs in.
func (p *openIDProvider) signInURL(r *request, a attempt) (string, error) {
	d, end, err := p.begin(r)
	defer end()
	if err != nil {
		return "", err
	}
	return d.AuthCodeURL(a.state, oidc.Nonce(a.nonce), oauth2.S256ChallengeOption(a.verifier)), nil
}

// identify returns the person whom the provider has sent back with a code, and the person's groups.
func (p *openIDProvider) identify(r *request, a attempt) (person kms.Person, groups []string, err error) {
	query := r.URL.Query()
	if a.state == "" || query.Get("state") != a.state {
		return person, nil, kms.ErrForbidden.WithDetail("This browser has not started to sign in, or it took longer than ten minutes. Sign in again.")
	}
	if code := query.Get("error"); code != "" {
		reason, advice := strings.TrimSuffix(cmp.Or(query.Get("error_description"), code), "."), ""
		if code == "invalid_scope" {
			advice = " An operator can set oidc.scopes in the configuration of the nodes."
		}
		return person, nil, kms.ErrForbidden.WithDetail("%s did not let you in: %.300s.%s", p.Name, reason, advice)
	}
	d, end, err := p.begin(r)
	defer end()
	if err != nil {
		return person, nil, err
	}
	ctx := oidc.ClientContext(r.Context(), d.client)
	// Package jose computes the SHA-1 of each certificate among the provider's keys. In strict FIPS
	// mode that would panic, in a goroutine of package oidc.
	var claims map[string]any
	fips140.WithoutEnforcement(func() { claims, err = p.exchange(ctx, d, query.Get("code"), a) })
	if err != nil {
		return person, nil, p.explain(err)
	}
	person.ID, _ = claims["sub"].(string)
	for _, name := range []string{"sub", "email", "preferred_username", "name"} {
		if text, _ := claims[name].(string); text != "" {
			person.Name = text
		}
	}
	groups, err = p.groupsIn(claims)
	return person, groups, err
}

// exchange gives the provider the code, and returns what the provider says about the person.
func (p *openIDProvider) exchange(ctx context.Context, d discovery, code string, a attempt) (claims map[string]any, err error) {
	secret, err := textfile.ReadSecret(p.ClientSecretFile)
	if err != nil {
		return nil, err
	}
	d.ClientSecret = secret
	token, err := d.Exchange(ctx, code, oauth2.VerifierOption(a.verifier))
	if err != nil {
		return nil, err
	}
	text, _ := token.Extra("id_token").(string)
	id, err := d.provider.Verifier(&oidc.Config{ClientID: p.ClientID, Now: p.now}).Verify(ctx, text)
	if err != nil {
		return nil, err
	}
	if id.Nonce != a.nonce {
		return nil, errors.New("the ID token is for another sign-in attempt")
	}
	if err := id.Claims(&claims); err != nil {
		return nil, err
	}
	hasGroups := workload.FindClaim(claims, p.GroupsClaim) != nil
	if claims["name"] != nil && hasGroups || d.provider.UserInfoEndpoint() == "" {
		return claims, nil
	}
	info, err := d.provider.UserInfo(ctx, oauth2.StaticTokenSource(token)) // some providers put only the id into the token
	if err != nil && hasGroups {
		return claims, nil // only the name is missing
	}
	if err != nil {
		return nil, err
	}
	if info.Subject != id.Subject {
		return nil, errors.New("the provider's information is about a different person than the ID token")
	}
	return claims, info.Claims(&claims)
}

// explain returns an error that says what the person can do about err.
func (p *openIDProvider) explain(err error) error {
	var rejected *oauth2.RetrieveError
	if errors.As(err, &rejected) && rejected.ErrorCode == "invalid_grant" {
		return kms.ErrForbidden.WithDetail("%s does not accept this sign-in, since it was used before or took too long. Sign in again.", p.Name)
	}
	problem := "Signing in with " + p.Name + " does not work."
	if unreachable := (*url.Error)(nil); errors.As(err, &unreachable) {
		problem = "This node cannot reach " + p.Name + "."
	}
	// The error is shortened, since it may contain the provider's whole response.
	return kms.ErrUnavailable.WithDetail("%s Sign in with an API key, or try again later. See the node log for the reason.", problem).WithCause(fmt.Errorf("%.500s", err.Error()))
}
