package rest_test

import (
	"net/http"
	"strings"
	"testing"
	"time"

	"tumbler/api/rest"
	"tumbler/audit/audittest"
	"tumbler/fsm"
	"tumbler/kms"
)

// TestEveryCallNeedsItsRole tries each call with each role for each kind of resource.
func TestEveryCallNeedsItsRole(t *testing.T) {
	s := newTestServer(t)
	create := func(name string) string { // each key needs another name: a repeated request would not create another key
		t.Helper()
		made := s.sendAs(kms.RoleManager, "POST", "/api/v2/bulk/keys", keyBodyWith(t, `"name":"`+name+`"`))
		id := strings.Split(string(made.body), `"id":"`)
		if made.status != 201 || len(id) != 2 {
			t.Fatalf("the answer is %d %s", made.status, made.body)
		}
		return id[1][:36]
	}
	for _, role := range kms.Roles() {
		mine, other := create("mine of "+string(role)), create("other of "+string(role))
		id, _ := kms.ParseID(mine)
		for scope, grant := range map[kms.Scope]fsm.Grant{
			kms.ScopeInstance: {Role: string(role)}, kms.ScopeKeyRing: {Role: string(role), KeyRing: "default"}, kms.ScopeKey: {Role: string(role), Key: id},
		} {
			if scope != kms.ScopeInstance && !role.Allows(kms.ActionList) && role != kms.RoleKeyPurge {
				continue // a role for vaults or tokens cannot be for a key or a key ring
			}
			_, secret := s.cluster.NewAPIKey(grant)
			token := s.tokenFor(secret)
			for _, call := range rest.Routes() {
				for _, key := range []string{mine, other} {
					needs := call.Action.Scope()
					may := role.Allows(call.Action) && (scope == kms.ScopeInstance || needs == kms.ScopeAny ||
						needs == kms.ScopeKey && (scope == kms.ScopeKeyRing || key == mine) ||
						needs == kms.ScopeKeyRing && scope == kms.ScopeKeyRing)
					if call.Action == kms.ActionTuneMount { // transit/ belongs to the instance
						may = may && scope == kms.ScopeInstance
					}
					if may && (call.Method == http.MethodDelete || call.Action == kms.ActionCreateImportToken) {
						continue // the next requests need the key, and a token takes seconds
					}
					body := ""
					switch {
					case call.Path == "/api/v2/apikeys":
						body = `{"name":"more","grants":[{"role":"Reader","key_ring":"default"}]}`
					case call.Path == "/api/v2/keys", call.Path == "/api/v2/bulk/keys":
						body = keyBodyWith(t, `"name":"more"`)
					case call.Action == kms.ActionSetKeyPolicies:
						body = `{"metadata":{"collectionType":"application/vnd.ibm.kms.policy+json"},"resources":[]}`
					case call.Action == kms.ActionCreateRegistration, call.Action == kms.ActionReplaceRegistration:
						body = `{"metadata":{"collectionType":"application/vnd.ibm.kms.registration_input+json"},"resources":[{}]}`
					case strings.HasPrefix(call.Path, "/v1/transit/") && transitBodies[strings.Split(call.Path, "/")[3]] != "":
						body = transitBodies[strings.Split(call.Path, "/")[3]]
					case call.Method == http.MethodPost:
						body = `{}`
					}
					path := strings.NewReplacer("{key}", key, "{instance}", kms.FormatID(instance), "datakey/{type}", "datakey/wrapped", "{type}", "hmac-key",
						"{option}", map[bool]string{true: "1", false: "sha2-256"}[call.Method == http.MethodGet], "{destination}", key, "{mount}", "transit").Replace(call.Path)
					got := s.send(call.Method, path, body, http.Header{"Authorization": {"Bearer " + token}, "Bluemix-Instance": {kms.FormatID(instance)}})
					if (got.status == http.StatusForbidden) == may {
						t.Errorf("%s of %s: %s %s, for the caller's own key: %v, answers %d %s", role, scope, call.Method, call.Path, key == mine, got.status,
							got.body)
					}
				}
			}
		}
	}
}

// transitBodies has a valid body for the calls of the transit interface that need one.
var transitBodies = map[string]string{
	"encrypt": `{"plaintext":""}`, "decrypt": `{"ciphertext":"vault:v1:"}`, "rewrap": `{"ciphertext":"vault:v1:"}`,
	"sign": `{"input":""}`, "hmac": `{"input":""}`, "verify": `{"input":"","hmac":"vault:v1:"}`,
	"keys": `{"ciphertext":"AA=="}`,
}

func TestAPIKeysAreMadeByManagers(t *testing.T) {
	s := newTestServer(t)
	until := time.Now().Add(time.Hour).UTC().Format(time.RFC3339)
	for body, want := range map[string]int{
		`{"name":"shop","grants":[{"role":"Reader","key_ring":"default","expires":"` + until + `"},{"role":"KeyPurge"}]}`: 201,
		`{"name":"shop","grants":[{"role":"Owner"}]}`:                                   400,
		`{"name":"shop","grants":[]}`:                                                   400,
		`{"name":"shop"}`:                                                               400,
		`{"name":"s","grants":[{"role":"Reader"}]}`:                                     400,
		`{"name":"a\nb","grants":[{"role":"Reader"}]}`:                                  400,
		`{"name":"shop","grants":[{"role":"Reader","key":""}]}`:                         400,
		`{"name":"shop","grants":[{"role":"Reader","key_ring":""}]}`:                    400,
		`{"name":"shop","grants":[{"role":"Reader","expires":"0001-01-01T00:00:00Z"}]}`: 400,
		`{"name":"shop","grants":[{"role":"Reader","key":"none"}]}`:                     404,
		`{"name":"shop","role":"Reader"}`:                                               400,
	} {
		if got := s.sendAs(kms.RoleManager, "POST", "/api/v2/apikeys", body); got.status != want {
			t.Errorf("%s: the answer is %d %s", body, got.status, got.body)
		}
	}
	record, _ := s.cluster.NewAPIKey(fsm.Grant{Role: "Reader"})
	for _, want := range []string{`{}`, `{"unchanged":true}`} {
		if got := s.sendAs(kms.RoleManager, "DELETE", "/api/v2/apikeys/"+kms.FormatID(record.ID), ""); got.status != 200 || string(got.body) != want {
			t.Errorf("the answer is %d %s", got.status, got.body)
		}
	}
	if got := s.sendAs(kms.RoleManager, "DELETE", "/api/v2/apikeys/x", ""); got.status != 400 {
		t.Errorf("the answer is %d %s", got.status, got.body)
	}
	many := strings.Repeat(`{"role":"Reader","key_ring":"default","expires":"`+until+`"},`, kms.MaxGrants-1)
	if got := s.sendAs(kms.RoleManager, "POST", "/api/v2/apikeys", `{"name":"many","grants":[`+many+`{"role":"Manager"}]}`); got.status != 201 {
		t.Fatalf("the answer is %d %s", got.status, got.body)
	}
	calls := audittest.Calls(t, s.auditDir)
	last := calls[len(calls)-1]
	all := strings.Repeat("Reader of key ring default until "+until+"; ", kms.MaxGrants-1) + "Manager"
	if strings.Join(last.Grants, "; ") != all || !strings.HasSuffix(last.Detail, `"many"`) {
		t.Errorf("the audit log does not say what the API key allows: %+v", last)
	}
}

func TestAPIKeysComeInPages(t *testing.T) {
	s := newTestServer(t)
	for range 1001 {
		key := fsm.APIKeyRecord{ID: kms.NewID(), Name: "job", Hash: [32]byte{1}, Grants: []fsm.Grant{{Role: "Reader"}}}
		s.cluster.MustPropose(&fsm.CreateAPIKey{APIKey: key})
	}
	if all, err := s.tumblerClient(s.listener, s.cluster.APIKey).APIKeys(t.Context()); err != nil || len(all.APIKeys) != 1002 {
		t.Errorf("the client lists %d API keys: %v", len(all.APIKeys), err)
	}
	for query, want := range map[string][3]int{ // the status, and the numbers of API keys and of cursors
		"find=job": {200, 1001}, "cursor=start": {200, 1000, 1}, "cursor=start&limit=2": {200, 2, 1}, "managers=true": {200, 2},
		"limit=2": {400}, "cursor=wrong": {400}, "find=": {400},
	} {
		answer := s.sendAs(kms.RoleManager, "GET", "/api/v2/apikeys?"+query, "")
		text := string(answer.body)
		if got := [3]int{answer.status, strings.Count(text, `"grants"`), strings.Count(text, `"nextCursor"`)}; got != want {
			t.Errorf("%s: got %v, want %v", query, got, want)
		}
	}
}
