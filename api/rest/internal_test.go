package rest

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"tumbler/audit"
	"tumbler/audit/audittest"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/overload"
	"tumbler/tests/testcluster"
)

var instance = testcluster.InstanceID

// newServerWithAPIKey returns a server, the secret of an API key, and the directory of the audit log.
func newServerWithAPIKey(t testing.TB, role kms.Role) (server *Server, secret, auditDir string) {
	t.Helper()
	cluster := testcluster.New(t, testcluster.Options{})
	node := cluster.Nodes[0]
	service, err := kms.New(kms.Config{Proposer: node, Reader: node, Unit: node.Unit, Auditor: Auditor{}})
	if err != nil {
		t.Fatal(err)
	}
	log, auditDir := audittest.Open(t)
	if server, err = New(Config{Service: service, Audit: log}); err != nil {
		t.Fatal(err)
	}
	_, secret = cluster.NewAPIKey(fsm.Grant{Role: string(role)})
	return server, secret, auditDir
}

// TestCallerRejectedDuringOverloadIsAudited rejects callers because of overload. The audit log names only those whose tokens the node has checked before.
func TestCallerRejectedDuringOverloadIsAudited(t *testing.T) {
	server, secret, dir := newServerWithAPIKey(t, kms.RoleReader)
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
		entry := server.audit.Begin(unknownAction, "cid", r.RemoteAddr)
		server.writeError(httptest.NewRecorder(), r.WithContext(context.WithValue(audit.WithCall(r.Context(), entry), requestStateKey{},
			requestState{entry: entry})), overload.ErrBusy)
		calls := audittest.Calls(t, dir)[before:]
		if (len(calls) == 1) != isKnown || isKnown && (calls[0].Name != "a Reader" || calls[0].Code != string(kms.ErrTooManyRequests.Code) ||
			calls[0].Detail != "GET /api/v2/keys") {
			t.Errorf("the node has checked the token before: %v; the audit log has %+v", isKnown, calls)
		}
	}
}

// TestErrorAdvice checks that the first matching entry of errorTable counts, also for wrapped errors, and that clients do not see the cause.
func TestErrorAdvice(t *testing.T) {
	for _, test := range []struct {
		err    error
		status int
		says   string
	}{
		{fmt.Errorf("%w: %w: %w", io.EOF, kms.ErrOutcomeUnknown, kms.ErrUnavailable), 503, "the call may have been done; send the same request again"},
		{kms.ErrUnavailable.WithDetail("this node is stopping"), 503, "this node is stopping: nothing was done; retry"},
		{kms.ErrNoLeader.WithCause(io.EOF), 503, "the cluster has no leader: nothing was done; start the nodes that are down"},
		{kms.ErrNoMasterKey, 409, "the instance has no master key yet: run `tumbler tke auto-init`"},
		{io.EOF, 500, "unexpected error; this node's log has the details"},
	} {
		if got, _ := Explain(test.err); got.Status != test.status || !strings.HasPrefix(got.message(), test.says) ||
			strings.Contains(got.message(), io.EOF.Error()) {
			t.Errorf("for the error %v, the client gets %d %s", test.err, got.Status, got.message())
		}
	}
}

const (
	policyMetadata     = `{"metadata":{"collectionType":"` + policyMediaType + `"},`
	keyPolicyBody      = policyMetadata + `"resources":[{"rotation":{"interval_month":3}},{"dualAuthDelete":{"enabled":false}}]}`
	instancePolicyBody = policyMetadata + `"resources":[{"policy_type":"allowedIP","policy_data":{"enabled":false,"attributes":{"allowed_ip":["::/0"]}}}]}`
	registrationBody   = `{"metadata":{"collectionType":"` + registrationInputMediaType + `"},"resources":[{"description":"d","preventKeyDeletion":true}]}`
)

// FuzzBodies checks that an accepted body has only known fields, and encodes to a body with the same content.
func FuzzBodies(f *testing.F) {
	for _, body := range []string{
		`{"metadata":{"collectionType":"application/vnd.ibm.kms.key+json","collectionTotal":1},"resources":[{"type":"t","name":"orders","payload":"AAAA","tags":["a"],"extractable":true,"rotation":{"interval_month":1}}]}`,
		`{"metadata":{},"resources":[{"id":"11220000-0000-0000-0000-000000000000","name":"orders","expirationDate":"2027-01-02T03:04:05Z"}]}`,
		`{"plaintext":"AAAA","aad":["a","b"]}`, `{"ciphertext":"e30=","keyVersion":{"id":"x"}}`, `{"payload":"AAAA","iv":"x"}`,
		`{"metadata":{},"resources":[{"payload":"AAAA","ciphertext":"e30=","aad":["a"]}]}`,
		`{"plaintext":"AA\nAA"}`, `{"plaintext":null}`, `{} {}`, `{}]`, `null`, `{"Plaintext":""}`, "\x00",
		keyPolicyBody, instancePolicyBody, registrationBody, `{"keyRingID":"a"}`, `{"expiration":300,"maxAllowedRetrievals":2}`,
		`{"name":"a","dual_control":true}`, `{"vault":{"id":"a"},"type":"aws_kms","groups":["a"],"aws_region":"a"}`, `{"label":"a","activation_date":"2030-01-02"}`,
		`{"key":{"size":"256","rotation_period":""},"keystores":[{"group":"a"}]}`, `{"template_name":"a","label_tags":[{"name":"a","value":"b"}]}`,
	} {
		f.Add(body)
	}
	f.Fuzz(func(t *testing.T, body string) {
		checkRoundTrip[createKeyRequest](t, body)
		checkRoundTrip[bulkCreateRequest](t, body)
		checkRoundTrip[wrapRequest](t, body)
		checkRoundTrip[unwrapRequest](t, body)
		checkRoundTrip[material](t, body)
		checkRoundTrip[patchKeyRequest](t, body)
		checkRoundTrip[importTokenRequest](t, body)
		checkRoundTrip[collectionRequest[newKeyPolicy]](t, body)
		checkRoundTrip[collectionRequest[newInstancePolicy]](t, body)
		checkRoundTrip[collectionRequest[newRegistration]](t, body)
		checkRoundTrip[restoreRequest](t, body)
		checkRoundTrip[v4NewVault](t, body)
		checkRoundTrip[v4NewKeystore](t, body)
		checkRoundTrip[v4NewTemplate](t, body)
		checkRoundTrip[v4NewKey](t, body)
		checkRoundTrip[v4KeyChange](t, body)
	})
}

func checkRoundTrip[In any](t *testing.T, body string) {
	t.Helper()
	read := func(body []byte) (string, error) {
		var in In
		if err := decodeBody(httptest.NewRequest("POST", "/", bytes.NewReader(body)), requiredBody, &in); err != nil {
			return "", err
		}
		again, err := json.Marshal(in)
		if err != nil {
			t.Fatalf("%T of %q cannot be written: %v", in, body, err)
		}
		return string(again), nil
	}
	first, err := read([]byte(body))
	if err != nil {
		return
	}
	if second, err := read([]byte(first)); err != nil || second != first {
		t.Errorf("%q is read as %s, and that as %s, %v", body, first, second, err)
	}
	more := strings.Replace(first, "{", `{"no such field":0,`, 1)
	if _, err := read([]byte(more)); err == nil {
		t.Errorf("a body with an unknown field was accepted: %s", more)
	}
}

// FuzzRequests sends any body to every endpoint that takes one, except the slow one for import tokens, as a Manager. The answer must be JSON, and never an internal error.
func FuzzRequests(f *testing.F) {
	server, secret, _ := newServerWithAPIKey(f, kms.RoleManager)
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
	var made collection[keyReference]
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
	paths := []string{apiPrefix + "keys", apiPrefix + "apikeys", bulkPath, actions + "/restore", actions + "/actions/wrap", actions + "/actions/unwrap",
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
