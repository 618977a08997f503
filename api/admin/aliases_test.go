package admin

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"os"
	"reflect"
	"slices"
	"strings"
	"testing"

	"tumbler/api/client"
	"tumbler/audit/audittest"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/internal/format/fieldalias"
)

func TestAnOldPathIsItsSuccessor(t *testing.T) {
	t.Parallel()
	f := &fakeNode{backupData: `{"a":1}`}
	ca, address := serveFake(t, f)
	get := func(role, path string) *http.Response {
		t.Helper()
		r, _ := http.NewRequestWithContext(t.Context(), "GET", "https://"+address+client.AdminPrefix+path, nil)
		answer, err := ca.httpClient("tumbler://" + role + "/ada").Do(r)
		if err != nil {
			t.Fatal(err)
		}
		_ = answer.Body.Close()
		return answer
	}
	second := make(chan int, 1)
	f.onBackup = func() { second <- get("operator", "/cluster/backup").StatusCode }
	answer := get("operator", "/cluster/snapshot?unit=4")
	if answer.StatusCode != http.StatusOK || !strings.HasPrefix(f.recordedCalls(), "archive:4") {
		t.Fatalf("status %d, calls %s", answer.StatusCode, f.recordedCalls())
	}
	if h := answer.Header; h.Get("Deprecation") != "@1798243200" || h.Get("Link") != `</admin/v1/cluster/backup>; rel="successor-version"` {
		t.Errorf("the headers are %v", h)
	}
	if status := <-second; status != http.StatusTooManyRequests {
		t.Errorf("a second backup at the same time, through the new path: status %d", status)
	}
	if status := get("auditor", "/cluster/snapshot").StatusCode; status != http.StatusForbidden {
		t.Errorf("an auditor gets status %d", status)
	}
	calls := audittest.Calls(t, f.auditDir)
	if len(calls) == 0 || calls[0].Action != "GET /admin/v1/cluster/backup" || !strings.Contains(calls[0].Detail, "crypto unit 4") {
		t.Errorf("the audit log has %+v", calls)
	}
	if h := get("operator", "/members").Header; h.Get("Deprecation") != "" || h.Get("Link") != "" {
		t.Errorf("a path of today has the headers %v", h)
	}
}

func TestTheOldPathPausesARotation(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	w.CreateKeys(1, 1, 32)
	w.Submit(order.Rotate, nil)
	w.AdvanceTo(fsm.StateRewrapping)
	b, ca := w.backend(), newCA(t)
	b.State, b.Proposer, b.Units = w, w, w
	url := "https://" + ca.serveNode(New(b)) + client.AdminPrefix + "/rotation/pace"
	r, _ := http.NewRequestWithContext(t.Context(), "POST", url, strings.NewReader(`{"paused":true,"keys_per_second":250}`))
	r.Header.Set("Content-Type", "application/json")
	answer, err := ca.httpClient("tumbler://operator/ada").Do(r)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = answer.Body.Close() }()
	var old struct {
		Open bool
		Pace client.Throttle
	}
	if err := json.NewDecoder(answer.Body).Decode(&old); err != nil || !old.Open || old.Pace.KeysPerSecond != 250 || !w.Rotation().Throttle.Paused {
		t.Errorf("status %d, answer %+v, error %v", answer.StatusCode, old, err)
	}
}

func TestAnOldPathKeepsTheValuesOfItsWildcards(t *testing.T) {
	released := pathAliases
	t.Cleanup(func() { pathAliases = released })
	pathAliases = []pathAlias{{old: "/tokens/{id}", successor: "/cluster/tokens/{id}"}}
	r := resolveAlias(httptest.NewRecorder(), httptest.NewRequest("DELETE", "/admin/v1/tokens/a%2Fb?c=d", nil))
	if got := r.URL.String(); got != "/admin/v1/cluster/tokens/a%2Fb?c=d" {
		t.Error(got)
	}
}

func TestWhatWasRemovedForSafetyNamesTheWay(t *testing.T) {
	t.Parallel()
	ca, address := serveFake(t, &fakeNode{})
	for _, tc := range []struct {
		role, method, path string
		status             int
		way                string
	}{
		{"operator", "POST", "/apikeys", 405, "POST /api/v2/apikeys"},
		{"operator", "DELETE", "/apikeys/1", 405, "DELETE /api/v2/apikeys/{id}"},
		{"client", "GET", "/members", 403, "tumbler pki client --name ada --role operator"},
	} {
		c := ca.httpClient("tumbler://" + tc.role + "/ada")
		status, refusal, _ := doRequest(t, c, tc.method, "https://"+address+client.AdminPrefix+tc.path, "", "")
		if status != tc.status || !strings.Contains(refusal.Message, "or safety") || !strings.Contains(refusal.Hint, tc.way) {
			t.Errorf("%s %s: %d %+v", tc.method, tc.path, status, refusal)
		}
	}
}

// fieldsOf adds the values in decoded JSON to fields, by paths such as node.disk.free.
func fieldsOf(value any, path string, fields map[string]any) map[string]any {
	switch v := value.(type) {
	case map[string]any:
		for name, inner := range v {
			fields[path+name] = inner
			fieldsOf(inner, path+name+".", fields)
		}
	case []any:
		for _, inner := range v {
			fieldsOf(inner, path, fields)
		}
	}
	return fields
}

func sentFields(t *testing.T, answer any) map[string]any {
	t.Helper()
	var decoded any
	sent, err := json.Marshal(fieldalias.Add(answer))
	if err != nil || json.Unmarshal(sent, &decoded) != nil {
		t.Fatalf("%v: %s", err, sent)
	}
	return fieldsOf(decoded, "", map[string]any{})
}

func TestAnswersHaveTheFieldsOfFormat0(t *testing.T) {
	t.Parallel()
	types := map[string]any{
		"status": client.Status{}, "rotation_status": client.RotationStatus{}, "rotations": client.Rotations{},
		"receipt": client.Receipt{}, "dry_run": client.DryRun{}, "digest_report": client.DigestReport{}, "units": client.Units{},
		"zeroized": client.ZeroizeResult{}, "api_keys": client.APIKeys{}, "unit_answer": client.UnitResult{},
	}
	gone := []string{ // docs/reference/compatibility.md lists them
		"units.statement.at", "rotations.units.statement.at", "api_key.name", "api_key.role", "api_key.created_at", "api_key.created_by",
		"api_keys.role", // the API key of this example has limits
	}
	list, err := os.ReadFile("testdata/format0_fields.txt")
	if err != nil {
		t.Fatal(err)
	}
	for line := range strings.Lines(string(list)) {
		words := strings.Fields(line)
		if words[0] == "#" {
			continue
		}
		example, err := os.ReadFile("../client/testdata/wire/" + words[0] + ".json") // it has a value in every field
		answer := reflect.New(reflect.TypeFor[any]())
		if zero, hasAliases := types[words[0]]; hasAliases {
			answer = reflect.New(reflect.TypeOf(zero))
		}
		if err != nil || json.Unmarshal(example, answer.Interface()) != nil {
			t.Fatalf("reading the example of %s: %v", words[0], err)
		}
		fields := sentFields(t, answer.Elem().Interface())
		for _, old := range words[1:] {
			if _, ok := fields[old]; ok == slices.Contains(gone, old) {
				t.Errorf("%s: has the field %s: %t", words[0], old, ok)
			}
		}
	}
}

func TestOldFieldsHaveTrueValues(t *testing.T) {
	t.Parallel()
	keys := func(grants ...client.Grant) any { return client.APIKeys{APIKeys: []client.APIKey{{Grants: grants}}} }
	reader := client.Grant{Role: client.RoleReader}
	for _, tc := range []struct {
		answer any
		field  string
		want   any
	}{
		{client.RotationStatus{State: client.StateBlocked}, "open", true},
		{client.RotationStatus{State: client.StateComplete}, "open", false},
		{client.DryRun{Problems: []client.Error{{Message: "no room"}}}, "refusals.message", "no room"},
		{client.Status{Cluster: client.ClusterStatus{Initialized: true}}, "cluster.initialised", true},
		{keys(reader), "api_keys.role", "Reader"},
		{keys(reader, client.Grant{Role: client.RoleManager}), "api_keys.role", nil},
		{keys(client.Grant{Role: client.RoleManager}, client.Grant{Role: client.RoleKeyPurge}), "api_keys.role", "Manager"},
		{keys(reader, client.Grant{Role: client.RoleKeyPurge}), "api_keys.role", nil},
		{keys(client.Grant{Role: client.RoleManager, KeyRing: "shop"}), "api_keys.role", nil},
	} {
		if got := sentFields(t, tc.answer)[tc.field]; got != tc.want {
			t.Errorf("%s of %+v is %v", tc.field, tc.answer, got)
		}
	}
}
