package web_test

import (
	"context"
	"crypto/fips140"
	"crypto/rsa"
	"encoding/base64"
	"encoding/pem"
	"fmt"
	"html"
	"log/slog"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/zitadel/oidc/v3/example/server/exampleop"
	"github.com/zitadel/oidc/v3/example/server/storage"
	"github.com/zitadel/oidc/v3/pkg/oidc"

	"tumbler/api/web"
	"tumbler/audit/audittest"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/testcluster"
)

// provider is an OpenID provider: the library zitadel/oidc, with the login page and the storage of
// its example. Its users have groups.
type provider struct {
	*storage.Storage
	*httptest.Server
	clients map[string]*storage.Client
	groups  map[string][]string // by id of the user
	foreign atomic.Bool         // ID tokens come from another issuer
}

// users are the users of the provider, by id. The id is also the name with which they sign in, and
// the password.
type users map[string]*storage.User

func (u users) GetUserByID(id string) *storage.User         { return u[id] }
func (u users) GetUserByUsername(name string) *storage.User { return u[name] }
func (users) ExampleClientID() string                       { return "none" }

// SetUserinfoFromToken adds the groups to what the userinfo endpoint says about a user.
func (p *provider) SetUserinfoFromToken(ctx context.Context, info *oidc.UserInfo, token, user, origin string) error {
	info.AppendClaims("groups", p.groups[user])
	return p.Storage.SetUserinfoFromToken(ctx, info, token, user, origin)
}

func newProvider(t *testing.T, groups map[string][]string) *provider {
	t.Helper()
	p := &provider{clients: map[string]*storage.Client{}, groups: groups, Server: httptest.NewUnstartedServer(nil)}
	all := users{}
	for id := range maps.Keys(groups) {
		all[id] = &storage.User{ID: id, Username: id, Password: id, FirstName: strings.ToUpper(id[:1]) + id[1:], LastName: "Doe"}
	}
	p.Storage = storage.NewStorageWithClients(all, p.clients)
	log := slog.New(slog.DiscardHandler)
	own := exampleop.SetupServer("https://"+p.Listener.Addr().String(), p, log, false)
	other := exampleop.SetupServer("https://other.example.com", p, log, false) // with the same signature key
	p.Config.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if p.foreign.Load() && r.URL.Path == "/oauth/token" {
			other.ServeHTTP(w, r)
			return
		}
		if r.URL.Path == "/keys" { // many providers publish keys with certificates
			keys := httptest.NewRecorder()
			own.ServeHTTP(keys, r)
			more := fmt.Sprintf(`[{"kty":"RSA","kid":"other","e":"AQAB","n":%q,"x5c":[%q]},`,
				base64.RawURLEncoding.EncodeToString(p.Certificate().PublicKey.(*rsa.PublicKey).N.Bytes()), base64.StdEncoding.EncodeToString(p.Certificate().Raw))
			fmt.Fprint(w, strings.Replace(keys.Body.String(), "[", more, 1))
			return
		}
		own.ServeHTTP(w, r)
	})
	fips140.WithoutEnforcement(p.StartTLS) // only the node is in strict mode
	t.Cleanup(p.Close)
	return p
}

// serve returns a server whose pages let people sign in with the provider. Their groups have no API
// keys yet.
func (p *provider) serve(t *testing.T) (*testServer, *web.OIDC) {
	t.Helper()
	dir := t.TempDir()
	config := &web.OIDC{Name: "Example", Issuer: p.URL, ClientID: "tumbler", GroupsClaim: "groups",
		ClientSecretFile: filepath.Join(dir, "secret"), CAFile: filepath.Join(dir, "ca.pem")}
	for path, content := range map[string][]byte{
		config.ClientSecretFile: []byte("secret of tumbler\n"),
		config.CAFile:           pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: p.Certificate().Raw}),
	} {
		if err := os.WriteFile(path, content, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	s := newTestServer(t, testcluster.Options{}, func(c *web.Config) { c.OIDC = config })
	config.Address = s.url
	p.clients["tumbler"] = storage.WebClient("tumbler", "secret of tumbler", s.url+"/ui/oidc/callback")
	return s, config
}

const cannotReach = "This node cannot reach Example. Sign in with an API key"

var (
	providerLink = regexp.MustCompile(`<a class="button" href="([^"]+)">Sign in with Example</a>`)
	loginID      = regexp.MustCompile(`name="id" value="([^"]+)"`)
)

// signIn follows the button on the sign-in page, and signs in at the provider. It returns the
// address to which the provider then sends the browser.
func (p *provider) signIn(b *browser, user string) (callback string) {
	b.t.Helper()
	b.http.CheckRedirect = func(r *http.Request, _ []*http.Request) error {
		if !strings.HasPrefix(r.URL.String(), b.url+"/ui/oidc/callback?") {
			return nil
		}
		callback = r.URL.RequestURI()
		return http.ErrUseLastResponse
	}
	defer func() { b.http.CheckRedirect = nil }()
	start := b.get("/ui/signin?next=/ui/keys?q=a")
	link := providerLink.FindStringSubmatch(start.text)
	if link == nil {
		b.t.Fatalf("there is no button for the provider on %s", start)
	}
	login := b.get(strings.TrimPrefix(html.UnescapeString(link[1]), b.url))
	id := loginID.FindStringSubmatch(login.text)
	if id == nil {
		b.t.Fatalf("the button leads to %s", login)
	}
	last := (&browser{b.t, p.URL, b.http}).post("/login/username", "id", id[1], "username", user, "password", user)
	if callback == "" {
		b.t.Fatalf("signing in at the provider leads to %s", last)
	}
	return callback
}

// TestSignInWithProvider signs in somebody with two groups, and deletes their API keys one by one.
func TestSignInWithProvider(t *testing.T) {
	p := newProvider(t, map[string][]string{"jane": {"staff", "managers"}})
	s, config := p.serve(t)
	managers, _ := s.NewAPIKey(fsm.Grant{Role: "Manager"})
	staff, _ := s.NewAPIKey(fsm.Grant{Role: "Reader"})
	expired, _ := s.NewAPIKey(fsm.Grant{Role: "Writer", Expires: fsm.TimeOf(time.Now().Add(10 * time.Minute))})
	s.clock.Store(int64(20 * time.Minute))
	config.Groups = []web.Group{{Name: "others", APIKeyID: managers.ID.String()}, {Name: "staff", APIKeyID: expired.ID.String()},
		{Name: "managers", APIKeyID: managers.ID.String()}, {Name: "staff", APIKeyID: staff.ID.String()}}

	for _, key := range []fsm.APIKeyRecord{managers, staff} {
		b := s.browser()
		p := b.get(p.signIn(b, "jane"))
		if p.want(t, "You are signed in as Jane Doe", `<a href="/ui/keys?q=a">`); p.header.Get("Refresh") != "0; url=/ui/keys?q=a" {
			t.Errorf("after signing in, the browser gets %v", p.header)
		}
		b.get("/ui/").want(t, "All three crypto units hold the same master key")
		for _, call := range audittest.Calls(t, s.auditDir)[len(audittest.Calls(t, s.auditDir))-2:] {
			if call.Caller != key.ID.String() || call.Role != key.Grants[0].Role || call.Name != "Jane Doe" || call.Person != "jane" {
				t.Errorf("the audit log has the call %+v", call)
			}
		}
		s.MustPropose(&fsm.DeleteAPIKey{ID: key.ID, By: "test"})
		if p := b.get("/ui/keys"); !strings.HasPrefix(p.path, "/ui/signin?ended=1") {
			t.Errorf("after the API key was deleted, the session still leads to %s", p.path)
		}
	}
	b := s.browser()
	if p := b.get(p.signIn(b, "jane")); p.status != http.StatusForbidden ||
		!strings.Contains(p.text, "Jane Doe, none of your groups at Example has access to this cluster: staff, managers.") {
		t.Errorf("without an API key for the groups, signing in leads to %s", p)
	}
}

// TestProviderCannotBeMisled signs in with what an attacker could change, and with a provider that
// does not work.
func TestProviderCannotBeMisled(t *testing.T) {
	p := newProvider(t, map[string][]string{"jane": {"staff"}, "mallory": nil})
	s, config := p.serve(t)
	key, _ := s.NewAPIKey(fsm.Grant{Role: "Reader"})
	config.Groups = []web.Group{{Name: "staff", APIKeyID: key.ID.String()}}
	state := regexp.MustCompile(`state=[^&]+`)
	const notStarted, doesNotWork = "This browser has not started to sign in", "Signing in with Example does not work."

	for _, test := range []struct {
		name   string
		status int
		says   string
		open   func(b *browser) page
	}{
		{"wrong state", 403, notStarted, func(b *browser) page { return b.get(state.ReplaceAllString(p.signIn(b, "jane"), "state=x")) }},
		{"no state", 403, notStarted, func(b *browser) page { return b.get(state.ReplaceAllString(p.signIn(s.browser(), "jane"), "")) }},
		{"address of another browser", 403, notStarted, func(b *browser) page { return b.get(p.signIn(s.browser(), "jane")) }},
		{"code of another browser", 403, "Example does not accept this sign-in", func(b *browser) page {
			stolen := p.signIn(s.browser(), "jane")
			return b.get(state.ReplaceAllString(stolen, state.FindString(p.signIn(b, "mallory"))))
		}},
		{"address used twice", 403, notStarted, func(b *browser) page {
			callback := p.signIn(b, "jane")
			b.get(callback).want(t, "You are signed in as Jane Doe")
			return b.get(callback)
		}},
		{"code used twice", 403, "Example does not accept this sign-in", func(b *browser) page {
			callback := p.signIn(b, "jane")
			request := b.request("GET", callback, nil)
			cookies := b.http.Jar.Cookies(request.URL)
			b.get(callback).want(t, "You are signed in as Jane Doe")
			b.http.Jar.SetCookies(request.URL, cookies)
			return b.get(callback)
		}},
		{"token for another attempt", 503, doesNotWork, func(b *browser) page {
			callback := p.signIn(b, "jane")
			request := b.request("GET", callback, nil)
			for _, cookie := range b.http.Jar.Cookies(request.URL) {
				if cookie.Name == "__Host-tumbler-oidc" {
					cookie.Value, cookie.Path, cookie.Secure = strings.Replace(cookie.Value, "nonce=", "nonce=x", 1), "/", true
					b.http.Jar.SetCookies(request.URL, []*http.Cookie{cookie})
				}
			}
			return b.get(callback)
		}},
		{"token of another issuer", 503, doesNotWork, func(b *browser) page {
			p.foreign.Store(true)
			defer p.foreign.Store(false)
			return b.get(p.signIn(b, "jane"))
		}},
		{"expired token", 503, doesNotWork, func(b *browser) page {
			s.clock.Store(int64(2 * time.Hour))
			defer s.clock.Store(0)
			return b.get(p.signIn(b, "jane"))
		}},
		{"no group", 403, "since Example names no groups for you", func(b *browser) page { return b.get(p.signIn(b, "mallory")) }},
		{"the provider refuses", 403, "Example did not let you in: You may not.", func(b *browser) page {
			return b.get("/ui/oidc/callback?" + state.FindString(p.signIn(b, "jane")) + "&error=access_denied&error_description=You+may+not.")
		}},
	} {
		b := s.browser()
		if p := test.open(b); p.status != test.status || !strings.Contains(p.text, test.says) || !providerLink.MatchString(p.text) {
			t.Errorf("%s leads to %s", test.name, p)
		}
	}

	b := s.browser()
	callback := p.signIn(b, "jane")
	p.Close()
	if p := b.get(callback); p.status != http.StatusServiceUnavailable || !strings.Contains(p.text, cannotReach) {
		t.Errorf("if the provider is down, its answer leads to %s", p)
	}
}

// TestProviderIsDown starts a server whose provider does not answer.
func TestProviderIsDown(t *testing.T) {
	p := newProvider(t, nil)
	p.Close()
	s, _ := p.serve(t)
	b := s.browser()
	if p := b.get("/ui/oidc"); p.status != http.StatusServiceUnavailable || !strings.Contains(p.text, cannotReach) {
		t.Errorf("the button of the provider leads to %s", p)
	}
	s.signInAs(kms.RoleReader).get("/ui/").want(t, "All three crypto units hold the same master key")
}

func TestStrictModeSignsInWithProvider(t *testing.T) {
	level.FIPS(t)
	t.Run("SignInWithProvider", TestSignInWithProvider)
}
