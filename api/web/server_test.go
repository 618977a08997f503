package web_test

import (
	"fmt"
	"io"
	"net/http"
	"net/http/cookiejar"
	"net/http/httptest"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"tumbler/api/admin"
	"tumbler/api/client"
	"tumbler/api/web"
	"tumbler/audit"
	"tumbler/audit/audittest"
	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/internal/operation/auditsearch"
	"tumbler/internal/service/call"
	"tumbler/keystore"
	"tumbler/kms"
	"tumbler/orchestrator"
	"tumbler/tests/testcluster"
	"tumbler/tests/testcluster/services"
)

// testServer serves the pages of a cluster's first node.
type testServer struct {
	t *testing.T
	*testcluster.Cluster
	url      string
	web      *web.Server
	service  *kms.Service
	vaults   *orchestrator.Service
	open     keystore.Opener // nil: only internal keystores work
	audit    *audit.Log
	http     *httptest.Server
	auditDir string
	clock    atomic.Int64 // nanoseconds by which the cluster's time is ahead
	members  testcluster.Setting[[]client.Member]
	rejects  atomic.Pointer[kms.Error]
}

func newTestServer(t *testing.T, o testcluster.Options, change ...func(*web.Config)) *testServer {
	t.Helper()
	o.Operational, o.Administrators, o.SignatureThreshold = 2, 3, 2
	s := &testServer{t: t, Cluster: testcluster.New(t, o)}
	s.RunAhead(&s.clock)
	var members []client.Member
	for _, n := range s.Nodes {
		members = append(members, client.Member{Number: n.Number, Voter: true, Alive: true, Leader: n.Number == 1})
	}
	s.members.Set(members)
	var log *audit.Log
	log, s.auditDir = audittest.Open(t)
	node := s.Nodes[0]
	all := services.New(t, node, services.Config{
		KMS:          kms.Config{Auditor: call.Auditor{}},
		Orchestrator: orchestrator.Config{Open: s.openKeystore},
	})
	s.service, s.vaults, s.audit = all.KMS, all.Orchestrator, log
	cluster := admin.New(admin.Backend{State: node, Proposer: node, Node: fakeNode{}, Cluster: fakeMembers{server: s}, Audit: log, Now: s.Now,
		AuditLogs: auditsearch.Cluster{Members: func() []uint32 { return []uint32{1} }, Ask: auditsearch.NewDirectory(s.auditDir).Ask},
		BlobKeyID: func(blob []byte) string {
			h, _ := cryptounit.ParseHeader(blob)
			return h.Key.String()
		}})
	config := web.Config{Service: s.service, Orchestrator: s.vaults, Cluster: cluster, Audit: log, Instance: testcluster.InstanceID.String(), Now: s.Now, RejectReason: s.rejects.Load,
		DismissThrough: cluster.DismissThrough, Status: cluster.Status, Certificates: cluster.Certificates, SearchAudit: cluster.SearchAudit}
	for _, f := range change {
		f(&config)
	}
	var err error
	if s.web, err = web.New(config); err != nil {
		t.Fatal(err)
	}
	s.http = httptest.NewUnstartedServer(s.web)
	s.http.EnableHTTP2 = true
	s.http.StartTLS()
	t.Cleanup(s.http.Close)
	t.Cleanup(s.web.Close)
	s.url = s.http.URL
	return s
}

func (s *testServer) openKeystore(c keystore.Connection, credentials keystore.Credentials) (keystore.Keystore, error) {
	if s.open == nil {
		return nil, keystore.ErrUnreachable
	}
	return s.open(c, credentials)
}

// fakeNode implements what the overview needs of admin.Node.
type fakeNode struct{ admin.Node }

func (fakeNode) Status() client.NodeStatus { return client.NodeStatus{Number: 1, Ready: true} }

// fakeMembers implements what the overview needs of admin.Cluster.
type fakeMembers struct {
	admin.Cluster
	server *testServer
}

func (f fakeMembers) Members() []client.Member      { return f.server.members.Get() }
func (fakeMembers) MembersInOtherCluster() []uint32 { return nil }

// browser keeps cookies, and follows redirects.
type browser struct {
	t    *testing.T
	url  string
	http *http.Client
}

func (s *testServer) browser() *browser {
	s.t.Helper()
	jar, err := cookiejar.New(nil)
	if err != nil {
		s.t.Fatal(err)
	}
	return &browser{s.t, s.url, &http.Client{Jar: jar, Transport: s.http.Client().Transport}}
}

// signIn returns a browser whose user has signed in with a new API key.
func (s *testServer) signIn(grants ...fsm.Grant) *browser {
	s.t.Helper()
	_, secret := s.NewAPIKey(grants...)
	b := s.browser()
	if p := b.post("/ui/signin", "key", secret); p.path != "/ui/" {
		s.t.Fatalf("signing in leads to %s", p)
	}
	return b
}

func (s *testServer) signInAs(role kms.Role) *browser { return s.signIn(fsm.Grant{Role: string(role)}) }

// createKeys creates root keys, and returns their ids.
func (s *testServer) createKeys(n int) []string {
	s.t.Helper()
	ctx := audit.WithCall(s.t.Context(), s.audit.Begin("test", "", ""))
	keys := make([]kms.BulkKey, n)
	for i := range keys {
		keys[i].Name = fmt.Sprintf("key-%03d", i)
	}
	ids, err := s.service.CreateMany(ctx, s.SignIn(ctx, s.service, s.APIKey), keys)
	if err != nil {
		s.t.Fatal(err)
	}
	return ids
}

// page is what a browser shows.
type page struct {
	path   string // after redirects
	status int
	header http.Header
	text   string
}

// title returns the headline of a page.
func (p page) title() string {
	found := regexp.MustCompile(`<h1>(.*?)</h1>`).FindStringSubmatch(p.text)
	if found == nil {
		return "no headline"
	}
	return found[1]
}

var drawing = regexp.MustCompile(`(?s)<svg.*?</svg>|^.*<main`)

// String returns what the page shows, for errors.
func (p page) String() string {
	return fmt.Sprintf("%s, status %d:\n%.3000s", p.path, p.status, drawing.ReplaceAllString(p.text, ""))
}

func (b *browser) do(r *http.Request) page {
	b.t.Helper()
	answer, err := b.http.Do(r)
	if err != nil {
		b.t.Fatal(err)
	}
	defer answer.Body.Close()
	text, err := io.ReadAll(answer.Body)
	if err != nil {
		b.t.Fatal(err)
	}
	return page{answer.Request.URL.RequestURI(), answer.StatusCode, answer.Header, string(text)}
}

func (b *browser) request(method, path string, body io.Reader) *http.Request {
	b.t.Helper()
	r, err := http.NewRequestWithContext(b.t.Context(), method, b.url+path, body)
	if err != nil {
		b.t.Fatal(err)
	}
	return r
}

func (b *browser) get(path string) page {
	b.t.Helper()
	return b.do(b.request("GET", path, nil))
}

// post sends a form with these names and values.
func (b *browser) post(path string, fields ...string) page {
	b.t.Helper()
	form := url.Values{}
	for i := 0; i < len(fields); i += 2 {
		form.Add(fields[i], fields[i+1])
	}
	r := b.request("POST", path, strings.NewReader(form.Encode()))
	r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	r.Header.Set("Sec-Fetch-Site", "same-origin")
	return b.do(r)
}

// TestSignIn signs in and out, and checks that the session ends with the API key.
func TestSignIn(t *testing.T) {
	s := newTestServer(t, testcluster.Options{})
	record, secret := s.NewAPIKey(fsm.Grant{Role: "Reader"})
	b := s.browser()
	if p := b.get("/"); p.path != "/ui/signin" || p.title() != "Sign in to Tumbler" {
		t.Errorf("without a session / leads to %s: %s", p.path, p.title())
	}
	if p := b.get("/ui/keys?q=a"); p.path != "/ui/signin?next=%2Fui%2Fkeys%3Fq%3Da" {
		t.Errorf("without a session a page leads to %s", p.path)
	}
	if p := b.post("/ui/signin", "key", "wrong", "next", "/ui/keys"); p.status != http.StatusBadRequest || !strings.Contains(p.text, "not the secret of an API key") ||
		!strings.Contains(p.text, `value="/ui/keys"`) {
		t.Errorf("a wrong secret leads to %s", p)
	}
	for next, want := range map[string]string{"/ui/keys?q=a": "/ui/keys?q=a", "https://example.org/ui/": "/ui/", "//example.org/ui/keys": "/ui/", "/ui/../x": "/ui/", "/\\example.org": "/ui/"} {
		if p := b.post("/ui/signin", "key", secret, "next", next); p.path != want || p.status != http.StatusOK {
			t.Errorf("signing in with next=%s leads to %s, %d", next, p.path, p.status)
		}
	}

	b.http.CheckRedirect = func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	cookie := b.post("/ui/signin", "key", secret).header.Get("Set-Cookie")
	for _, want := range []string{"__Host-tumbler=", "Path=/;", "HttpOnly", "Secure", "SameSite=Strict", "Max-Age=43200"} {
		if !strings.Contains(cookie, want) {
			t.Errorf("the cookie %s has no %s", cookie, want)
		}
	}
	b.http.CheckRedirect = nil
	s.clock.Add(int64(11 * time.Hour))
	if p := b.get("/ui/"); p.status != http.StatusOK || p.title() != "All three crypto units hold the same master key" {
		t.Errorf("after 11 hours the overview is %d %s", p.status, p.title())
	}

	s.MustPropose(&fsm.DeleteAPIKey{ID: record.ID, By: "test"})
	if p := b.get("/ui/keys"); !strings.HasPrefix(p.path, "/ui/signin?ended=1") || !strings.Contains(p.text, "Your session has ended") {
		t.Errorf("after its API key was deleted, the session still leads to %s", p.path)
	}
	other := s.signInAs(kms.RoleReader)
	if p := other.post("/ui/signout"); p.path != "/ui/signin" {
		t.Errorf("signing out leads to %s", p.path)
	}
	if p := other.get("/ui/"); p.path != "/ui/signin" {
		t.Errorf("after signing out the overview leads to %s", p.path)
	}
}

// TestRolesOfPages asks for each page and sends each form with each role.
func TestRolesOfPages(t *testing.T) {
	for _, role := range kms.Roles() {
		s := newTestServer(t, testcluster.Options{}) // one for each role, because the test reads its whole audit log after each request
		key := s.createKeys(1)[0]
		b := s.browser()
		_, secret := s.NewAPIKey(fsm.Grant{Role: string(role)})
		b.post("/ui/signin", "key", secret)
		b.http.CheckRedirect = func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
		for _, route := range web.Routes() {
			path := strings.NewReplacer("{number}", "1", "{$}", "", "{key}", key, "{id}", key, "{token}", key, "{order}", strings.Repeat("ab", 32)).Replace(route.Path)
			if strings.HasSuffix(path, "/events") {
				continue // see TestLiveUpdates
			}
			p := page{}
			if route.Method == "GET" {
				p = b.get(path)
			} else {
				p = b.post(path)
			}
			isRefused := p.status == http.StatusForbidden || path == "/ui/" && slices.Contains([]string{"/ui/vaults", "/ui/pkcs11", "/ui/kmip"}, p.header.Get("Location"))
			if allowed := role.Allows(route.Action); allowed == isRefused {
				t.Errorf("%s: %s %s is allowed: want %t, status %d", role, route.Method, path, allowed, p.status)
			}
			calls := audittest.Calls(t, s.auditDir)
			if last := calls[len(calls)-1]; !strings.HasPrefix(last.Role, string(role)) || !slices.Contains(append(route.ActionsByForm, route.Action), kms.Action(last.Action)) {
				t.Errorf("%s %s: the last call in the audit log is %+v", route.Method, path, last)
			}
		}
	}
}

// TestOtherSitesCannotSendForms sends forms as a browser does for another web site.
func TestOtherSitesCannotSendForms(t *testing.T) {
	s := newTestServer(t, testcluster.Options{})
	b := s.signInAs(kms.RoleManager)
	for name, value := range map[string]string{"Sec-Fetch-Site": "cross-site", "Origin": "https://example.org"} {
		r := b.request("POST", "/ui/keys", strings.NewReader("name=stolen"))
		r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
		r.Header.Set(name, value)
		if p := b.do(r); p.status != http.StatusForbidden || p.title() != "Another web site has sent this form" {
			t.Errorf("%s: %s: status %d, %s", name, value, p.status, p.title())
		}
	}
	link := func() *http.Request {
		r := b.request("GET", "/ui/keys", nil)
		r.Header.Set("Sec-Fetch-Site", "cross-site")
		return r
	}
	if p := b.do(link()); p.status != http.StatusOK || p.header.Get("Refresh") != "" {
		t.Errorf("a link from another site with the cookie leads to status %d", p.status)
	}
	if p := s.browser().do(link()); p.header.Get("Refresh") != "0" {
		t.Errorf("a link from another site without the cookie does not load the page again: %v", p.header)
	}
}

// TestErrorPages checks that errors say what to do, and that no page can run scripts or be framed.
func TestErrorPages(t *testing.T) {
	s := newTestServer(t, testcluster.Options{})
	b := s.signInAs(kms.RoleManager)
	for path, want := range map[string]string{
		"/ui/nothing": "404 There is no such page", "/ui//keys": "404 There is no such page", "/ui/keys/nothing": "404 This instance has no key with the id or alias &#34;nothing&#34;",
		"/ui/keys?state=x": "400 There is no such key state", "/ui/rotations/x": "404 There is no such rotation",
		"/ui/rotations/x/receipt": "404 &#34;x&#34; is not the digest of an order: want 64 hex digits",
	} {
		p := b.get(path)
		if got := fmt.Sprint(p.status, " ", p.title()); got != want {
			t.Errorf("%s: %s, not %s", path, got, want)
		}
		if csp := p.header.Get("Content-Security-Policy"); !strings.Contains(csp, "default-src 'none'; script-src 'self';") || !strings.Contains(csp, "frame-ancestors 'none'") ||
			p.header.Get("Cache-Control") != "no-store" {
			t.Errorf("%s has the headers %v", path, p.header)
		}
	}
	if p := b.post("/ui/keys", "name", strings.Repeat("x", 40<<10)); p.status != http.StatusRequestEntityTooLarge {
		t.Errorf("a large form leads to status %d", p.status)
	}
	s.rejects.Store(kms.ErrRecoveryUnit)
	if p := b.get("/ui/"); p.status != http.StatusForbidden || !strings.Contains(p.text, "Use an operational node") {
		t.Errorf("a recovery node answers %s", p)
	}
}
