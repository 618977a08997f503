package web_test

import (
	"crypto/ed25519"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"net/http"
	"net/url"
	"regexp"
	"strings"
	"testing"
	"time"

	"tumbler/audit"
	"tumbler/audit/audittest"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/tests/testcluster"
)

var secretPattern = regexp.MustCompile(`(?s)<code id="secret">(.+?)</code>.*?<code>(.+?)</code>`)

// createAPIKey fills in the form for a new API key, and returns the secret and the id on the next
// page.
func (b *browser) createAPIKey(fields ...string) (secret, id string) {
	b.t.Helper()
	p := b.send(b.get("/ui/api-keys"), "/api-keys", fields...)
	found := secretPattern.FindStringSubmatch(p.text)
	if found == nil || p.header.Get("Cache-Control") != "no-store" {
		b.t.Fatalf("there is no secret, or browsers may store it: %s", p)
	}
	return found[1], found[2]
}

func (s *testServer) signInWith(secret string) *browser {
	s.t.Helper()
	b := s.browser()
	b.post("/ui/signin", "key", secret)
	b.wantSession(true)
	return b
}

// wantSession reports an error unless the session of the browser is open, or has ended.
func (b *browser) wantSession(isOpen bool) {
	b.t.Helper()
	if p := b.get("/ui/keys"); (p.path == "/ui/keys") != isOpen {
		b.t.Errorf("the session should be open: %t. The browser shows %s", isOpen, p)
	}
}

func TestLifeOfAnAPIKey(t *testing.T) {
	s := newTestServer(t, testcluster.Options{})
	b := s.signInAs(kms.RoleManager)
	end := s.Now().AddDate(0, 0, 2).UTC()
	secret, id := b.createAPIKey("name", "<orders>", "role", "Writer", "until", end.Format(time.DateOnly))
	list := func() page { return b.get("/ui/api-keys?q=ORDERS") }
	list().want(t, "Three API keys", "&lt;orders&gt;", id, "Writer of key ring default, until "+end.Format("2 January 2006"), "Not seen", "1 on this page")
	user := s.signInWith(secret)
	list().wantNot(t, secret, "Not seen", "Expired")
	user.get("/ui/keys").wantNot(t, ">Access<")
	if strings.Contains(fmt.Sprint(audittest.Calls(t, s.auditDir)), secret) {
		t.Error("the audit log has the secret")
	}

	b.send(list(), "/revoke-tokens")
	user.wantSession(false)
	user = s.signInWith(secret)
	b.send(list(), "/delete", "confirm", "orders").wantRejected(t, http.StatusBadRequest, "not the name of the API key")
	user.wantSession(true)
	b.send(list(), "/delete", "confirm", "<orders>").want(t, "Two API keys")
	user.wantSession(false)

	b.post("/ui/api-keys", "name", "all", "role", "Manager").wantRejected(t, http.StatusBadRequest, "Choose what the role is for")
	b.send(list(), "/api-keys", "name", "old", "until", "2001-01-01").wantRejected(t, http.StatusBadRequest, `value="2001-01-01"`)
	b.createAPIKey("name", "short", "ring", "*", "until", end.Format(time.DateOnly))
	s.clock.Add(int64(72 * time.Hour))
	s.signInAs(kms.RoleManager).get("/ui/api-keys?q=short").want(t, "Four API keys", "Reader of the instance, until", ">Expired<")
}

func TestListOfAPIKeysHasPages(t *testing.T) {
	s := newTestServer(t, testcluster.Options{})
	b := s.signInAs(kms.RoleManager)
	for i := range 26 {
		b.post("/ui/api-keys", "name", fmt.Sprintf("job-%02d", i), "role", "Reader", "ring", "*")
	}
	p := b.get("/ui/api-keys?q=job-")
	p.want(t, "28 API keys", "job-24", "25 on this page")
	p.wantNot(t, "job-25")
	b.follow(p, "Next").want(t, "28 API keys", "job-25", "1 on this page")
	b.get("/ui/api-keys?q=job-&offset=25").want(t, "28 API keys", "job-25", "1 on this page")
	b.get("/ui/api-keys?offset=-1").want(t, "28 API keys", "25 on this page")
	b.get("/ui/api-keys?offset=99").wantNot(t, "job-")
	b.get("/ui/api-keys?cursor=wrong").wantRejected(t, http.StatusBadRequest)
}

func TestARuleNamesOneOfManyAPIKeys(t *testing.T) {
	s := newTestServer(t, testcluster.Options{})
	b := s.signInAs(kms.RoleManager)
	s.addIssuer("cluster")
	for i := range 100 {
		b.post("/ui/api-keys", "name", fmt.Sprint("job-", i%99), "role", "Reader", "ring", "*")
	}
	p := b.get("/ui/sign-in-rules")
	p.wantNot(t, "<option>job-")
	p = b.send(p, "/sign-in-rules", "name", "orders", "subject", "shop", "audience", "tumbler", "api-key-name", "job-0")
	p.wantRejected(t, http.StatusBadRequest, "More than one API key", `value="job-0"`)
	b.send(p, "/sign-in-rules", "api-key-name", "job").wantRejected(t, http.StatusBadRequest, "No API key")
	b.send(p, "/sign-in-rules", "api-key-name", "job-7").want(t, "One sign-in rule", "job-7")
}

// addIssuer adds an issuer of JWTs whose key nobody has.
func (s *testServer) addIssuer(name string) {
	s.t.Helper()
	public, _, err := ed25519.GenerateKey(nil)
	if err == nil {
		keys := pem.EncodeToMemory(&pem.Block{Type: "PUBLIC KEY", Bytes: must(x509.MarshalPKIXPublicKey(public))})
		caller := kms.Caller{Token: s.APIKey, TakesAPIKey: true, Instance: testcluster.InstanceID.String()}
		ctx := audit.WithCall(s.t.Context(), s.audit.Begin("test", "", ""))
		err = s.service.PutIssuer(ctx, caller, name, fsm.Issuer{URL: "https://issuer.invalid", Keys: string(keys)}, false)
	}
	if err != nil {
		s.t.Fatal(err)
	}
}

// TestATeamServesItself lets the Manager of a key ring make an API key and a sign-in rule.
func TestATeamServesItself(t *testing.T) {
	s := newTestServer(t, testcluster.Options{})
	all := s.signInAs(kms.RoleManager)
	all.post("/ui/key-rings", "ring", "shop")
	otherSecret, other := all.createAPIKey("name", "foreign")
	otherUser := s.signInWith(otherSecret)
	secret, _ := all.createAPIKey("name", "lead", "role", "Manager", "ring", "shop")
	b := s.signInWith(secret)
	p := b.follow(b.get("/ui/keys"), "Access")
	p.want(t, "One API key", "You see only those of your key rings", "You are signed in with this API key")
	p.wantNot(t, "foreign", "The whole instance", "<option>KeyPurge", "key ring default")
	b.send(p, "/api-keys", "name", "more", "ring", "*").wantRejected(t, http.StatusForbidden, `value="more"`)
	b.post("/ui/api-keys/delete", "api-key", other, "name", "x", "confirm", "x").wantRejected(t, http.StatusForbidden)
	b.post("/ui/api-keys/revoke-tokens", "api-key", other).wantRejected(t, http.StatusForbidden)
	b.get("/ui/sessions").want(t, "One open session")
	otherUser.wantSession(true)

	_, id := b.createAPIKey("name", "orders", "role", "Writer")
	b.get("/ui/sign-in-rules").want(t, "No sign-in rules", disabled("create-rule", "A Manager of the instance must add an issuer"))
	s.addIssuer("cluster")
	p = b.get("/ui/sign-in-rules")
	p.want(t, "No sign-in rules", "<option>orders · "+id, "https://issuer.invalid")
	p = b.send(p, "/sign-in-rules", "name", "orders", "subject", "shop:<b>", "api-key", "orders · "+id, "claims", "ref=main\r\nref=test")
	p.wantRejected(t, http.StatusBadRequest, "is there twice", "ref=main\nref=test</textarea>")
	b.send(p, "/sign-in-rules", "claims", "ref").wantRejected(t, http.StatusBadRequest, "has no value")
	p = b.send(p, "/sign-in-rules", "claims", "ref = main")
	p.wantRejected(t, http.StatusBadRequest, "The audience is missing")
	p = b.send(p, "/sign-in-rules", "audience", "tumbler")
	p.want(t, "One sign-in rule", "shop:&lt;b&gt;", "From cluster, for the audience <code>tumbler", "ref=main", "Writer of key ring shop")
	b.send(p, "/sign-in-rules/delete").want(t, "No sign-in rules")
}

// waitForEnd opens live updates, calls end, and waits until they end.
func (b *browser) waitForEnd(end func()) {
	b.t.Helper()
	stream := b.listen()
	event(b.t, stream)
	end()
	for text := ""; !strings.HasPrefix(text, "end: "); text = event(b.t, stream) {
		if strings.Contains(text, "event: alive") {
			b.t.Fatal("the live updates go on after the end of their session")
		}
	}
}

func TestAManagerEndsOneSession(t *testing.T) {
	s := newTestServer(t, testcluster.Options{})
	b := s.signInAs(kms.RoleManager)
	secret, _ := b.createAPIKey("name", "support", "ring", "*")
	first, second := s.signInWith(secret), s.signInWith(secret)
	p := b.get("/ui/sessions")
	p.want(t, "Three open sessions", "this session", "support", "127.0.0.1")
	second.waitForEnd(func() { b.send(p, "/end").want(t, "Two open sessions") }) // the newest comes first
	second.wantSession(false)
	first.wantSession(true)
}

// copyOf returns another browser with the same cookie.
func (s *testServer) copyOf(b *browser) *browser {
	other, address := s.browser(), must(url.Parse(s.url))
	other.http.Jar.SetCookies(address, b.http.Jar.Cookies(address))
	other.wantSession(true)
	return other
}

func TestSigningOutEndsTheSession(t *testing.T) {
	s := newTestServer(t, testcluster.Options{})
	b := s.signInAs(kms.RoleReader)
	copied, again := s.copyOf(b), s.copyOf(b)
	copied.waitForEnd(func() { b.post("/ui/signout").want(t, "Sign in to Tumbler") })
	copied.wantSession(false)
	for _, ended := range []*browser{again, s.browser()} {
		ended.post("/ui/signout").want(t, "Sign in to Tumbler")
	}

	b = s.signInAs(kms.RoleReader)
	copied = s.copyOf(b)
	s.Nodes[0].BeforePropose.Set(func(fsm.Command) error { return fsm.ErrOutcomeUnknown })
	b.post("/ui/signout").wantRejected(t, http.StatusServiceUnavailable, "This browser is signed out, but")
	b.wantSession(false)
	copied.wantSession(true)

	s.rejects.Store(kms.ErrUnavailable.WithDetail("this node is in maintenance mode"))
	copied.post("/ui/signout").wantRejected(t, http.StatusServiceUnavailable)
	s.rejects.Store(nil)
	copied.wantSession(false)
}
