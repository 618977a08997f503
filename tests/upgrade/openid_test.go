package upgrade_test

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/go-jose/go-jose/v4"

	"tumbler/tests/fixtures/issuer"
)

var providerURL = fmt.Sprint("https://127.0.0.1:", providerPort)

// serveProvider serves an OpenID provider with a new key. Everybody who signs in is Alice of the
// group staff. A code is the nonce that its ID token gets.
func serveProvider(s *site) {
	private, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	s.must(err)
	t, key := s.t, jose.JSONWebKey{Key: private, KeyID: rand.Text(), Use: "sig"}
	s.signIDToken = func(nonce string) string {
		return issuer.SignWith(t, jose.ES256, key, object{
			"iss": providerURL, "aud": "tumbler", "sub": "staff:1", "name": "Alice", "groups": []string{"staff"}, "nonce": nonce,
			"exp": time.Now().AddDate(100, 0, 0).Unix(),
		})
	}
	s.serveTLS(providerPort, func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		answer := object{
			"issuer": providerURL, "authorization_endpoint": providerURL + "/auth", "token_endpoint": providerURL + "/token",
			"jwks_uri": providerURL + "/keys", "id_token_signing_alg_values_supported": []string{"ES256"},
		}
		switch _, secret, _ := r.BasicAuth(); {
		case r.URL.Path == "/keys":
			answer = object{"keys": []jose.JSONWebKey{key.Public()}}
		case r.URL.Path == "/token" && secret == "of-the-provider":
			answer = object{"access_token": "unused", "token_type": "Bearer", "id_token": s.signIDToken(r.FormValue("code"))}
		}
		_ = json.NewEncoder(w).Encode(answer)
	})
}

// page gets a web page of node 1 with a cookie, and follows no redirect. It returns the answer, its
// text, and the cookie that it sets.
func (s *site) page(path, cookie string) (answer *http.Response, text, newCookie string) {
	s.t.Helper()
	transport := s.Transport()
	s.WaitFor("node 1 to serve "+path, func() (bool, string) { // it loses its leader if the machine stalls
		request, err := http.NewRequestWithContext(s.t.Context(), http.MethodGet, "https://"+s.Node(1).Address()+path, nil)
		s.must(err)
		request.Header.Set("Cookie", cookie)
		answer, err = transport.RoundTrip(request)
		s.must(err)
		defer answer.Body.Close()
		body, err := io.ReadAll(answer.Body)
		s.must(err)
		text = string(body)
		return answer.StatusCode != http.StatusServiceUnavailable, text
	})
	for _, c := range answer.Cookies() {
		if c.Value != "" {
			newCookie = c.Name + "=" + c.Value
		}
	}
	return answer, text, newCookie
}

// signInAsPerson goes the way of a browser, and returns the cookie of the session.
func (s *site) signInAsPerson() string {
	start, _, attempt := s.page("/ui/oidc", "")
	login, err := url.Parse(start.Header.Get("Location"))
	s.must(err)
	_, text, session := s.page("/ui/oidc/callback?code="+login.Query().Get("nonce")+"&state="+login.Query().Get("state"), attempt)
	if session == "" {
		s.t.Fatalf("the node starts no session: %s", text)
	}
	return session
}

// mustBeAlice checks the name and the roles of a session.
func (s *site) mustBeAlice(session string) {
	s.t.Helper()
	answer, text, _ := s.page("/ui/keys?q=invoices", session)
	s.equal("the status of the list of keys", answer.StatusCode, http.StatusOK)
	s.equal("the page names the person, and links to a key", strings.Contains(text, "Alice") && strings.Contains(text, "/ui/keys/"+s.keyID("invoices")), true)
	answer, _, _ = s.page("/ui/audit", session)
	s.equal("the status of a page that a Reader may not see", answer.StatusCode, http.StatusForbidden)
}

// writeOpenID lets people sign in with the provider, and keeps the cookie of a session. Workloads
// get an issuer whose keys the nodes find by discovery.
func writeOpenID(s *site) {
	group := s.field(s.run("kms apikey create --name staff --role Reader"), "id")
	s.file("oidc.secret", "of-the-provider")
	s.addSettings(1, fmt.Sprintf("oidc: {name: Example, issuer: %q, client_id: tumbler, client_secret_file: ../oidc.secret, ca: ../aws.pem, groups: {staff: %s}}",
		providerURL, group))
	s.keep(s.signInAsPerson())
	s.run("kms issuer add provider --url "+providerURL+" --server-ca", s.Path("aws.pem"))
	s.run("kms sign-in-rule create pipeline --issuer provider --audience tumbler --subject staff:* --claim groups=staff --role Reader --only-key-ring shop")
	useOpenID(s)
}

func useOpenID(s *site) {
	s.mustBeAlice(s.signInAsPerson())
	s.mustSignInToShop("jwt", object{"role": "pipeline", "jwt": s.signIDToken("")})
}

// endSession uses the session that the release has started, and has a Manager end it.
func endSession(s *site) {
	s.mustBeAlice(kept[string](s))
	s.run("kms token revoke --all --of staff")
	answer, _, _ := s.page("/ui/keys", kept[string](s))
	s.equal("the status after the end of the session", answer.StatusCode, http.StatusSeeOther)
}
