package rest_test

import (
	"net/http"
	"slices"
	"strings"
	"testing"

	"tumbler/audit"
	"tumbler/audit/audittest"
	"tumbler/kms"
)

// TestInvalidChangesAreRejectedWhole sends requests of which one part is wrong. Afterwards the key
// and the instance must have no policy.
func TestInvalidChangesAreRejectedWhole(t *testing.T) {
	s := newTestServer(t)
	s.sendAs(kms.RoleManager, "POST", "/api/v2/keys", keyBodyWith(t, `"name":"root","aliases":["root"]`))
	policies := func(resources string) string {
		return `{"metadata":{"collectionType":"application/vnd.ibm.kms.policy+json"},"resources":[` + resources + `]}`
	}
	const dual, metrics = `{"dualAuthDelete":{"enabled":true}}`, `{"policy_type":"metrics","policy_data":{"enabled":true}}`
	with := func(name, attributes string) string {
		return policies(metrics + `,{"policy_type":"` + name + `","policy_data":{"enabled":true,"attributes":{` + attributes + `}}}`)
	}
	for _, test := range [][4]string{
		{"PUT", "keys/root/policies", policies(``), "no policy"},
		{"PUT", "keys/root/policies", policies(dual + `,{"rotation":{"interval_month":0}}`), "want 1 to 12"},
		{"PUT", "keys/root/policies", policies(dual + `,{"rotation":{"enabled":true}}`), "has none yet"},
		{"PUT", "keys/root/policies", policies(dual + `,{"rotation":{}}`), "give enabled"},
		{"PUT", "keys/root/policies", policies(dual + `,` + dual), "twice"},
		{"PUT", "keys/root/policies", policies(`{"dualAuthDelete":{}}`), "give enabled"},
		{"PUT", "keys/root/policies?policy=rotation", policies(dual), "another policy"},
		{"GET", "keys/root/policies?policy=metrics", "", "one of rotation, dualAuthDelete"},
		{"PUT", "instance/policies", policies(metrics + `,` + metrics), "twice"},
		{"PUT", "instance/policies", policies(`{"policy_type":"metrics","policy_data":{}}`), "give enabled"},
		{"PUT", "instance/policies?policy=rotation", policies(metrics), "another policy"},
		{"PUT", "instance/policies", with("colour", ``), "policy_type must be"},
		{"PUT", "instance/policies", with("allowedIP", `"allowed_ip":[]`), "0 networks"},
		{"PUT", "instance/policies", with("allowedIP", `"allowed_ip":["127.0.0.1","10.0.0.0/33"]`), "is not a network"},
		{"PUT", "instance/policies", with("allowedNetwork", `"allowed_network":"private"`), "must be private-only"},
		{"PUT", "instance/policies", with("allowedIP", `"allowed_ip":["127.0.0.1/0"]`), "is not a network"},
		{"PUT", "instance/policies", with("allowedNetwork", ``), "has neither yet"},
		{"PUT", "instance/policies", with("keyCreateImportAccess", `"allowed_ip":["127.0.0.1"]`), "attribute of another policy"},
		{"POST", "keys", keyBodyWith(t, `"name":"root","dualAuthDelete":{"enabled":true}`), "keys_with_policy_overrides"},
		{"POST", "import_token", `{"expiration":0}`, "omit the field"},
		{"POST", "import_token", `{"expiration":299}`, "want 300 to 86400"},
		{"POST", "import_token", `{"maxAllowedRetrievals":501}`, "want 1 to 500"},
		{"POST", "key_rings/a%00b", "", "not the id of a key ring"},
		{"DELETE", "key_rings/default", "", "cannot be deleted"},
		{"PATCH", "keys/root", `{}`, "give the id of a key ring"},
	} {
		got := s.sendAs(kms.RoleManager, test[0], "/api/v2/"+test[1], test[2])
		if got.status != http.StatusBadRequest || !strings.Contains(got.reasonAndMessage(), test[3]) {
			t.Errorf("%v: got %d %s", test, got.status, got.reasonAndMessage())
		}
	}
	for _, path := range []string{"keys/root/policies", "instance/policies"} {
		if got := s.sendAs(kms.RoleManager, "GET", "/api/v2/"+path, ""); !strings.Contains(string(got.body), `"resources":[]`) {
			t.Errorf("%s answers %s", path, got.body)
		}
	}
}

// TestPoliciesKeepTheirAttributes switches policies off and on. It also checks that the audit log
// has every allowed network, however many there are.
func TestPoliciesKeepTheirAttributes(t *testing.T) {
	s := newTestServer(t)
	for name, attributes := range map[string]string{
		"keyCreateImportAccess": `"enforce_token":true`, "rotation": `"interval_month":3`, "allowedNetwork": `"allowed_network":"private-only"`,
		"allowedIP": `"allowed_ip":[` + strings.Repeat(`"192.0.2.0/24",`, 99) + `"127.0.0.1"]`,
	} {
		for _, data := range []string{`true,"attributes":{` + attributes + `}`, `false`, `true`} {
			body := `{"metadata":{"collectionType":"application/vnd.ibm.kms.policy+json"},"resources":[{"policy_type":"` + name + `","policy_data":{"enabled":` + data + `}}]}`
			if got := s.sendAs(kms.RoleManager, "PUT", "/api/v2/instance/policies", body); got.status != http.StatusNoContent {
				t.Fatalf("%s: got %d %s", body, got.status, got.body)
			}
		}
		if got := string(s.sendAs(kms.RoleManager, "GET", "/api/v2/instance/policies?policy="+name, "").body); !strings.Contains(got, attributes) {
			t.Errorf("%s is now %s", name, got)
		}
	}
	if !slices.ContainsFunc(audittest.Calls(t, s.auditDir), func(e audit.Event) bool { return len(e.Networks) == 100 }) {
		t.Error("the audit log does not have all networks")
	}
}

// TestOtherFormsOfARequestNeedTheSameRole sends actions in the query, and HEAD in place of GET.
func TestOtherFormsOfARequestNeedTheSameRole(t *testing.T) {
	s := newTestServer(t)
	s.sendAs(kms.RoleManager, "POST", "/api/v2/keys", keyBodyWith(t, `"name":"root","aliases":["root"]`))
	for request, want := range map[string]int{
		"POST keys/root?action=wrap": 200, "POST keys/root?action=disable": 403, "POST keys/root?action=restore": 403, "POST keys/root?action=wrap&limit=1": 400,
		"POST keys/root?action=../purge": 404, "POST keys/root?action=..": 404, "POST keys/root?action=": 404, "POST keys/root?action=wrap&action=rotate": 405,
		"HEAD keys": 200, "HEAD import_token": 405,
	} {
		method, path, _ := strings.Cut(request, " ")
		if got := s.sendAs(kms.RoleReader, method, "/api/v2/"+path, ""); got.status != want {
			t.Errorf("%s: got %d %s, want %d", request, got.status, got.body, want)
		}
	}
}
