package rest

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/hashicorp/go-hclog"

	"tumbler/audit/audittest"
	"tumbler/fsm"
	"tumbler/internal/service/route"
	"tumbler/kms"
	"tumbler/overload"
	"tumbler/tests/testcluster"
)

var instance = testcluster.InstanceID

const (
	apiPrefix     = "/api/v2/"
	transitPrefix = "/v1/transit/"
	apiKeyGrant   = "urn:ibm:params:oauth:grant-type:apikey"
	keyMediaType  = "application/vnd.ibm.kms.key+json"
)

type tokenResponse struct {
	AccessToken string `json:"access_token"`
}

// newServerWithAPIKey returns a server with its configuration, the secret of an API key, and the
// directory of the audit log.
func newServerWithAPIKey(t testing.TB, role kms.Role) (server *Server, c Config, secret, auditDir string) {
	t.Helper()
	cluster := testcluster.New(t, testcluster.Options{})
	service := cluster.Nodes[0].NewKMS(kms.Config{Auditor: Auditor{}})
	log, auditDir := audittest.Open(t)
	c = Config{Service: service, Audit: log}
	server, err := New(c)
	if err != nil {
		t.Fatal(err)
	}
	_, secret = cluster.NewAPIKey(fsm.Grant{Role: string(role)})
	return server, c, secret, auditDir
}

// TestCallerRejectedDuringOverloadIsAudited rejects callers because of overload. The audit log
// names only those whose tokens the node has checked before.
func TestCallerRejectedDuringOverloadIsAudited(t *testing.T) {
	server, c, secret, dir := newServerWithAPIKey(t, kms.RoleReader)
	for _, isKnown := range []bool{false, true} {
		form, answer := httptest.NewRequest("POST", TokenPaths()[0], strings.NewReader("grant_type="+apiKeyGrant+"&apikey="+secret)), httptest.NewRecorder()
		form.Header.Set("Content-Type", "application/x-www-form-urlencoded")
		server.ServeHTTP(answer, form)
		var token tokenResponse
		if err := json.Unmarshal(answer.Body.Bytes(), &token); err != nil {
			t.Fatal(err)
		}
		r := httptest.NewRequest("GET", "/api/v2/keys", nil)
		r.Header.Set("Authorization", "Bearer "+token.AccessToken)
		r.Header.Set("Bluemix-Instance", kms.FormatID(instance))
		if isKnown {
			server.ServeHTTP(httptest.NewRecorder(), r)
		}
		before := len(audittest.Calls(t, dir))
		protocols := mount(c)
		gate := route.NewGate(c.Service, protocols, hclog.NewNullLogger())
		entry, p := c.Audit.Begin(route.UnknownAction, "cid", r.RemoteAddr), protocols.Of(r)
		ctx := route.WithState(r.Context(), &route.State{Gate: gate, Protocol: p, Entry: entry})
		p.Fail(httptest.NewRecorder(), r.WithContext(ctx), overload.ErrBusy)
		calls := audittest.Calls(t, dir)[before:]
		if (len(calls) == 1) != isKnown || isKnown && (calls[0].Name != "a Reader" || calls[0].Code != string(kms.ErrTooManyRequests.Code) ||
			calls[0].Detail != "GET /api/v2/keys") {
			t.Errorf("the node has checked the token before: %v; the audit log has %+v", isKnown, calls)
		}
	}
}

const (
	policyMetadata     = `{"metadata":{"collectionType":"application/vnd.ibm.kms.policy+json"},`
	keyPolicyBody      = policyMetadata + `"resources":[{"rotation":{"interval_month":3}},{"dualAuthDelete":{"enabled":false}}]}`
	instancePolicyBody = policyMetadata + `"resources":[{"policy_type":"allowedIP","policy_data":{"enabled":false,"attributes":{"allowed_ip":["::/0"]}}}]}`
	registrationBody   = `{"metadata":{"collectionType":"application/vnd.ibm.kms.registration_input+json"},"resources":[{"description":"d","preventKeyDeletion":true}]}`
)

// FuzzRequests sends any body to every endpoint that takes one, except the slow one for import
// tokens, as a Manager. The answer must be JSON, and never an internal error.
func FuzzRequests(f *testing.F) {
	server, _, secret, _ := newServerWithAPIKey(f, kms.RoleManager)
	form := "grant_type=urn%3Aibm%3Aparams%3Aoauth%3Agrant-type%3Aapikey&apikey="
	send := func(path, kind, token, body string) *httptest.ResponseRecorder {
		method := "POST"
		if before, after, found := strings.Cut(path, " "); found {
			method, path = before, after
		}
		r := httptest.NewRequest(method, path, strings.NewReader(body))
		r.Header.Set("Content-Type", kind)
		r.Header.Set("Bluemix-Instance", kms.FormatID(instance))
		r.Header.Set("Authorization", "Bearer "+token)
		answer := httptest.NewRecorder()
		server.ServeHTTP(answer, r)
		return answer
	}
	var signedIn tokenResponse
	if answer := send(TokenPaths()[0], "application/x-www-form-urlencoded", "", form+secret); json.Unmarshal(answer.Body.Bytes(), &signedIn) != nil ||
		answer.Code != http.StatusOK {
		f.Fatal(answer.Body)
	}
	var made struct{ Resources []struct{ ID string } }
	const create = `{"metadata":{"collectionType":"` + keyMediaType + `","collectionTotal":1},"resources":[{"type":"` + keyMediaType + `","name":"orders","aliases":["a1"]}]}`
	if answer := send(apiPrefix+"keys", "application/json", signedIn.AccessToken, create); json.Unmarshal(answer.Body.Bytes(), &made) != nil ||
		len(made.Resources) != 1 {
		f.Fatal(answer.Body)
	}
	wrapped := send(apiPrefix+"keys/a1/actions/wrap", "application/json", signedIn.AccessToken, `{"plaintext":"AAAA"}`)
	const again = `{"metadata":{"collectionType":"` + keyMediaType + `"},"resources":[{"payload":"AAAAAAAAAAAAAAAAAAAAAA==","ciphertext":"e30=","aad":["a"]}]}`
	const apiKey = `{"name":"shop","grants":[{"role":"Reader","key":"a1","expires":"2099-12-31T00:00:00Z"},{"role":"Reader","key_ring":null}]}`
	for _, body := range []string{apiKey, create, wrapped.Body.String(), `{"plaintext":"AAAA","aad":["a"]}`, `{"payload":"AAAA"}`, again, `{}`, ``, `null`, `[`,
		`{"input":"","hmac":"vault:v1:AAAA","salt_length":"7"}`, `{"batch_input":[{"ciphertext":"vault:v1:","context":"AAAA"}],"key_version":"1"}`, `{"bits":128}`,
		form + "x", "%zz", keyPolicyBody, instancePolicyBody, registrationBody} {
		f.Add(body)
	}
	actions := apiPrefix + "keys/" + made.Resources[0].ID
	paths := []string{apiPrefix + "keys", apiPrefix + "apikeys", apiPrefix + "bulk/keys", actions + "/restore", actions + "/actions/wrap", actions + "/actions/unwrap",
		actions + "/actions/rewrap", actions + "/actions/rotate", apiPrefix + "keys_with_policy_overrides", "PATCH " + actions,
		"PUT " + actions + "/policies", "PUT " + apiPrefix + "instance/policies", actions + "/registrations/crn:v1:a:b:c:d:e:f:g:h"}
	for _, path := range []string{"encrypt/a1", "decrypt/a1", "rewrap/a1", "datakey/wrapped/a1", "sign/ec", "verify/ec", "hmac/a1", "random", "keys/a1", "keys/a1/config"} {
		paths = append(paths, transitPrefix+path)
	}
	paths = append(paths, AppRolePath)
	send(transitPrefix+"keys/ec", "application/json", secret, `{"type":"ecdsa-p256"}`)
	check := func(t *testing.T, path, body string, answer *httptest.ResponseRecorder) {
		if answer.Code == http.StatusInternalServerError || answer.Body.Len() > 0 && !json.Valid(answer.Body.Bytes()) {
			t.Errorf("%s with %q: %d %s", path, body, answer.Code, answer.Body)
		}
	}
	f.Fuzz(func(t *testing.T, body string) {
		for _, path := range paths {
			check(t, path, body, send(path, "application/json", signedIn.AccessToken, body))
		}
		check(t, TokenPaths()[0], body, send(TokenPaths()[0], "application/x-www-form-urlencoded", "", body))
	})
}
