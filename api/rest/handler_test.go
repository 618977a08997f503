package rest_test

import (
	"encoding/json"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"tumbler/kms"
)

const keyBody = `{"metadata":{"collectionType":"application/vnd.ibm.kms.key+json","collectionTotal":1},"resources":[{"type":"application/vnd.ibm.kms.key+json","name":"root","extractable":false}]}`

func keyBodyWith(t *testing.T, fields string) string {
	t.Helper()
	return strings.Replace(keyBody, `"name":"root"`, fields, 1)
}

func TestBadRequests(t *testing.T) {
	s := newTestServer(t)
	var made struct{ Resources []struct{ ID string } }
	if err := json.Unmarshal(s.sendAs(kms.RoleManager, "POST", "/api/v2/keys", keyBody).body, &made); err != nil {
		t.Fatal(err)
	}
	key := "/api/v2/keys/" + made.Resources[0].ID
	for name, test := range map[string]struct {
		method, path, body string
		status             int
		reason             kms.Code
	}{
		"empty body":            {"POST", "/api/v2/keys", "", 400, kms.ErrBadBody.Code},
		"not JSON":              {"POST", "/api/v2/keys", "{", 400, kms.ErrBadBody.Code},
		"another type":          {"POST", "/api/v2/keys", `{"resources":7}`, 400, kms.ErrBadBody.Code},
		"unknown field":         {"POST", "/api/v2/keys", `{"colour":1}`, 400, kms.ErrBadBody.Code},
		"more than one value":   {"POST", "/api/v2/keys", keyBody + keyBody, 400, kms.ErrBadBody.Code},
		"no key":                {"POST", "/api/v2/keys", `{"resources":[]}`, 400, kms.ErrBadBody.Code},
		"wrong collection":      {"POST", "/api/v2/keys", `{"resources":[{"name":"root"}]}`, 400, kms.ErrBadBody.Code},
		"short name":            {"POST", "/api/v2/keys", keyBodyWith(t, `"name":"r"`), 400, kms.ErrInvalidField.Code},
		"payload not base64":    {"POST", "/api/v2/keys", keyBodyWith(t, `"name":"root","payload":"%%"`), 400, kms.ErrInvalidField.Code},
		"payload with a break":  {"POST", "/api/v2/keys", keyBodyWith(t, `"name":"root","payload":"AA\nAA"`), 400, kms.ErrInvalidField.Code},
		"payload not a string":  {"POST", "/api/v2/keys", keyBodyWith(t, `"name":"root","payload":7`), 400, kms.ErrInvalidField.Code},
		"payload of 3 bytes":    {"POST", "/api/v2/keys", keyBodyWith(t, `"name":"root","payload":"AAAA"`), 400, kms.ErrInvalidField.Code},
		"import token":          {"POST", "/api/v2/keys", keyBodyWith(t, `"name":"root","iv":"AAAA"`), 400, kms.ErrInvalidField.Code},
		"too large":             {"POST", "/api/v2/keys", keyBodyWith(t, `"name":"`+strings.Repeat("n", 128<<10)+`"`), 413, kms.ErrBodyTooLarge.Code},
		"bad limit":             {"GET", "/api/v2/keys?limit=5001", "", 400, kms.ErrBadQuery.Code},
		"limit 0":               {"GET", "/api/v2/keys?limit=0", "", 400, kms.ErrBadQuery.Code},
		"negative offset":       {"GET", "/api/v2/keys?offset=-1", "", 400, kms.ErrBadQuery.Code},
		"bad state":             {"GET", "/api/v2/keys?state=4", "", 400, kms.ErrBadQuery.Code},
		"bad extractable":       {"GET", "/api/v2/keys?extractable=yes", "", 400, kms.ErrBadQuery.Code},
		"bad filter":            {"GET", "/api/v2/keys?filter=state%3D4", "", 400, kms.ErrBadQuery.Code},
		"parameter twice":       {"GET", "/api/v2/keys?limit=1&limit=2", "", 400, kms.ErrBadQuery.Code},
		"broken query":          {"GET", "/api/v2/keys?a;b", "", 400, kms.ErrBadQuery.Code},
		"unwrap without body":   {"POST", key + "/actions/unwrap", "", 400, kms.ErrBadBody.Code},
		"unwrap of nothing":     {"POST", key + "/actions/unwrap", "{}", 422, kms.ErrInvalidCiphertext.Code},
		"unwrap of nonsense":    {"POST", key + "/actions/unwrap", `{"ciphertext":"AAAA"}`, 422, kms.ErrInvalidCiphertext.Code},
		"wrap of not base64":    {"POST", key + "/actions/wrap", `{"plaintext":"a"}`, 400, kms.ErrInvalidField.Code},
		"wrap under no key":     {"POST", "/api/v2/keys/none/actions/wrap", "{}", 404, kms.ErrKeyNotFound.Code},
		"key with odd letters":  {"GET", "/api/v2/keys/%2e%2e%2fx", "", 404, kms.ErrKeyNotFound.Code},
		"unknown action":        {"POST", key + "/actions/launch", "{}", 404, kms.ErrEndpointNotFound.Code},
		"unknown path":          {"GET", "/api/v2/policies", "", 404, kms.ErrEndpointNotFound.Code},
		"root path":             {"GET", "/", "", 404, kms.ErrEndpointNotFound.Code},
		"method of a key":       {"PUT", key, "{}", 405, kms.ErrMethodNotAllowed.Code},
		"method of an action":   {"GET", key + "/actions/wrap", "", 405, kms.ErrMethodNotAllowed.Code},
		"method of the token":   {"GET", "/identity/token", "", 405, kms.ErrMethodNotAllowed.Code},
		"restore of a live key": {"POST", key + "/restore", "", 409, kms.ErrKeyState.Code},
	} {
		t.Run(name, func(t *testing.T) {
			got := s.sendAs(kms.RoleManager, test.method, test.path, test.body)
			if got.status != test.status || got.reason() != string(test.reason) {
				t.Errorf("got %d %s, want %d %s", got.status, got.reason(), test.status, test.reason)
			}
			if got.header.Get("Correlation-Id") != "cid-1" || got.header.Get("Content-Type") != "application/json" {
				t.Errorf("headers %v", got.header)
			}
			if test.status == 405 && got.header.Get("Allow") == "" {
				t.Error("no Allow header")
			}
		})
	}
	// The list has one key: its id, and the id of its version.
	if list := s.sendAs(kms.RoleReader, "GET", "/api/v2/keys", ""); strings.Count(string(list.body), `"id"`) != 2 {
		t.Errorf("something was created: %s", list.body)
	}
}

func TestAnAddressMayEndInASlash(t *testing.T) {
	s := newTestServer(t)
	for path, want := range map[string]int{"//api/v2/keys": 200, "//v1/auth/token/lookup-self": 200, "///api/v2/keys": 404, "//api/v2//keys": 404} {
		if got := s.sendAs(kms.RoleReader, "GET", path, ""); got.status != want {
			t.Errorf("%s has the status %d: %s", path, got.status, got.body)
		}
	}
}

func TestHeaders(t *testing.T) {
	s := newTestServer(t)
	token := "Bearer " + s.token(kms.RoleReader)
	id := kms.FormatID(instance)
	for name, test := range map[string]struct {
		header http.Header
		status int
		reason kms.Code
	}{
		"nothing":          {http.Header{}, 401, kms.ErrUnauthorized.Code},
		"another scheme":   {http.Header{"Authorization": {"Basic YTpi"}}, 401, kms.ErrUnauthorized.Code},
		"no instance":      {http.Header{"Authorization": {token}}, 400, kms.ErrBadHeader.Code},
		"another instance": {http.Header{"Authorization": {token}, "Bluemix-Instance": {"x"}}, 404, kms.ErrInstanceNotFound.Code},
		"another key ring": {http.Header{"Authorization": {token}, "Bluemix-Instance": {id}, "X-Kms-Key-Ring": {"x"}}, 404, kms.ErrKeyRingNotFound.Code},
		"two key rings":    {http.Header{"Authorization": {token}, "Bluemix-Instance": {id}, "X-Kms-Key-Ring": {"", "x"}}, 400, kms.ErrBadHeader.Code},
		"an empty ring":    {http.Header{"Authorization": {token}, "Bluemix-Instance": {id}, "X-Kms-Key-Ring": {""}}, 400, kms.ErrBadHeader.Code},
		"two instances":    {http.Header{"Authorization": {token}, "Bluemix-Instance": {id, id}}, 400, kms.ErrBadHeader.Code},
		"bad correlation":  {http.Header{"Authorization": {token}, "Bluemix-Instance": {id}, "Correlation-Id": {"a b"}}, 400, kms.ErrBadHeader.Code},
	} {
		if got := s.send("GET", "/api/v2/keys", "", test.header); got.status != test.status || got.reason() != string(test.reason) {
			t.Errorf("%s: got %d %s", name, got.status, got.reason())
		}
	}
	got := s.send("GET", "/api/v2/keys", "", http.Header{"Authorization": {"bearer " + s.token(kms.RoleReader)}, "Bluemix-Instance": {id}})
	if made := got.header.Get("Correlation-Id"); got.status != 200 || len(made) != 36 {
		t.Errorf("status %d, correlation id %q", got.status, made)
	}
}

func TestTokenForm(t *testing.T) {
	s := newTestServer(t)
	form := http.Header{"Content-Type": {"application/x-www-form-urlencoded; charset=utf-8"}}
	const grant = "grant_type=urn:ibm:params:oauth:grant-type:apikey"
	for name, test := range map[string]struct {
		body   string
		header http.Header
		status int
		code   kms.Code
	}{
		"not a form":    {grant, http.Header{"Content-Type": {"application/json"}}, 400, kms.ErrBadHeader.Code},
		"no grant":      {"apikey=x", form, 400, kms.ErrBadBody.Code},
		"another grant": {"grant_type=password&apikey=x", form, 400, kms.ErrBadBody.Code},
		"no key":        {grant, form, 400, kms.ErrBadBody.Code},
		"two keys":      {grant + "&apikey=x&apikey=y", form, 400, kms.ErrBadBody.Code},
		"bad header":    {grant + "&apikey=x", http.Header{"Content-Type": form["Content-Type"], "Correlation-Id": {"a b"}}, 400, kms.ErrBadHeader.Code},
		"wrong key":     {grant + "&apikey=x", form, 400, kms.ErrAPIKeyNotFound.Code},
		"broken form":   {"%zz", form, 400, kms.ErrBadBody.Code},
		"too large":     {grant + "&apikey=" + strings.Repeat("x", 128<<10), form, 413, kms.ErrBodyTooLarge.Code},
	} {
		got := s.send("POST", "/identity/token", test.body, test.header)
		if got.status != test.status || !strings.Contains(string(got.body), `"errorCode":"`+string(test.code)+`"`) {
			t.Errorf("%s: got %d %s", name, got.status, got.body)
		}
	}
}

// variableParts matches ids and times, which differ in each run.
var variableParts = regexp.MustCompile(`[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}|\d{4}-\d\d-\d\dT[0-9:.]+Z`)

// TestGoldenResponses fails if an answer changes, since clients depend on the answers.
// With UPDATE_GOLDEN=1 it writes the golden file again.
func TestGoldenResponses(t *testing.T) {
	s := newTestServer(t)
	created := s.sendAs(kms.RoleWriter, "POST", "/api/v2/keys", keyBodyWith(t,
		`"name":"golden","aliases":["golden-alias"],"description":"a key","expirationDate":"2199-01-01T00:00:00Z"`))
	var b strings.Builder
	show := func(title string, r reply) {
		b.WriteString("## " + title + "\n" + http.StatusText(r.status) + "\n" + variableParts.ReplaceAllString(string(r.body), "…") + "\n\n")
	}
	show("create", created)
	show("get", s.sendAs(kms.RoleWriter, "GET", "/api/v2/keys/golden-alias", ""))
	show("list", s.sendAs(kms.RoleReader, "GET", "/api/v2/keys", ""))
	show("versions", s.sendAs(kms.RoleReader, "GET", "/api/v2/keys/golden-alias/versions?totalCount=true", ""))
	show("forbidden", s.sendAs(kms.RoleReader, "POST", "/api/v2/keys", keyBody))
	show("alias taken", s.sendAs(kms.RoleWriter, "POST", "/api/v2/keys", keyBodyWith(t, `"name":"golden","aliases":["golden-alias"]`)))
	show("unknown path", s.sendAs(kms.RoleReader, "GET", "/api/v2/nothing", ""))
	show("method", s.sendAs(kms.RoleReader, "PUT", "/api/v2/keys", ""))
	show("delete", s.sendAs(kms.RoleManager, "DELETE", "/api/v2/keys/golden-alias", ""))
	_, id, _ := strings.Cut(string(created.body), `"id":"`)
	show("get of a deleted key", s.sendAs(kms.RoleWriter, "GET", "/api/v2/keys/"+id[:36], ""))
	show("alias of a deleted key", s.sendAs(kms.RoleReader, "GET", "/api/v2/keys/golden-alias/metadata", ""))
	show("token refused", s.send("POST", "/identity/token", "", http.Header{"Content-Type": {"application/x-www-form-urlencoded"}}))
	path := filepath.Join("testdata", "answers.golden")
	if os.Getenv("UPDATE_GOLDEN") != "" {
		if err := os.MkdirAll("testdata", 0o755); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(path, []byte(b.String()), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if b.String() != string(want) {
		t.Errorf("answers have changed:\n%s", b.String())
	}
}

// TestValuesAreUsedAsGiven checks that the service uses every value exactly as the caller gave it,
// or rejects the request.
func TestValuesAreUsedAsGiven(t *testing.T) {
	s := newTestServer(t)
	bulk := func(fields string) string { return keyBodyWith(t, `"name":"root",`+fields) }
	const keys, purge = "/api/v2/keys", "/api/v2/keys/purge"
	const wrap, unwrap = purge + "/actions/wrap", purge + "/actions/unwrap"
	if got := s.sendAs(kms.RoleManager, "POST", keys, keyBodyWith(t, `"name":"root","aliases":["purge"]`)); got.status != 201 {
		t.Fatal(string(got.body))
	}
	for name, test := range map[string]struct {
		method, path, body string
		status             int
		reason             kms.Code
	}{
		"empty plaintext":             {"POST", wrap, `{"plaintext":""}`, 400, kms.ErrInvalidField.Code},
		"null as plaintext":           {"POST", wrap, `{"plaintext":null}`, 400, kms.ErrInvalidField.Code},
		"plaintext twice":             {"POST", wrap, `{"plaintext":"AAAA","Plaintext":"AAAB"}`, 400, kms.ErrBadBody.Code},
		"wrap of a ciphertext":        {"POST", wrap, `{"ciphertext":"AAAA"}`, 400, kms.ErrBadBody.Code},
		"aad not UTF-8":               {"POST", wrap, "{\"plaintext\":\"AAAA\",\"aad\":[\"\xff\"]}", 400, kms.ErrBadBody.Code},
		"aad replaced by its encoder": {"POST", wrap, `{"plaintext":"AAAA","aad":["\ufffd"]}`, 400, kms.ErrBadBody.Code},
		"aad with null":               {"POST", wrap, `{"plaintext":"AAAA","aad":[null]}`, 400, kms.ErrBadBody.Code},
		"aad not UTF-8 at unwrap":     {"POST", unwrap, "{\"ciphertext\":\"AAAA\",\"aad\":[\"\xff\"]}", 400, kms.ErrBadBody.Code},
		"empty payload":               {"POST", keys, keyBodyWith(t, `"name":"root","payload":""`), 400, kms.ErrInvalidField.Code},
		"expiration of year 1":        {"POST", keys, keyBodyWith(t, `"name":"root","expirationDate":"0001-01-01T00:00:00Z"`), 400, kms.ErrInvalidField.Code},
		"empty id":                    {"POST", "/api/v2/bulk/keys", bulk(`"id":""`), 400, kms.ErrInvalidField.Code},
		"id of zeros":                 {"POST", "/api/v2/bulk/keys", bulk(`"id":"00000000-0000-0000-0000-000000000000"`), 400, kms.ErrInvalidField.Code},
		"restore of no material":      {"POST", purge + "/restore", `{"resources":[]}`, 400, kms.ErrBadBody.Code},
		"restore of null":             {"POST", purge + "/restore", `{"resources":null}`, 400, kms.ErrBadBody.Code},
		"wrap of null":                {"POST", wrap, `null`, 400, kms.ErrBadBody.Code},
		"wrap of a list":              {"POST", wrap, `[]`, 400, kms.ErrBadBody.Code},
		"plaintext in the query":      {"POST", wrap + "?plaintext=AAAA", "", 400, kms.ErrBadQuery.Code},
		"delete that is only tried":   {"DELETE", purge + "?dryRun=true", "", 400, kms.ErrBadQuery.Code},
		"delete with a body":          {"DELETE", purge, `{"dryRun":true}`, 400, kms.ErrBadBody.Code},
		"delete with an empty force":  {"DELETE", purge + "?force=", "", 400, kms.ErrBadQuery.Code},
		"two keys announced":          {"POST", keys, strings.Replace(keyBody, `"collectionTotal":1`, `"collectionTotal":2`, 1), 400, kms.ErrBadBody.Code},
		"no keys announced": {"POST", "/api/v2/bulk/keys", strings.Replace(keyBody, `"collectionTotal":1`, `"collectionTotal":0`, 1), 400,
			kms.ErrBadBody.Code},
		"empty limit":       {"GET", keys + "?limit=", "", 400, kms.ErrBadQuery.Code},
		"empty extractable": {"GET", keys + "?extractable=", "", 400, kms.ErrBadQuery.Code},
		"purge of no key":   {"DELETE", keys + "//purge", "", 404, kms.ErrEndpointNotFound.Code}, // http.ServeMux would redirect this to the key "purge"
		"delete of no key":  {"DELETE", keys + "/", "", 404, kms.ErrEndpointNotFound.Code},
	} {
		if got := s.sendAs(kms.RoleManager, test.method, test.path, test.body); got.status != test.status || got.reason() != string(test.reason) {
			t.Errorf("%s: got %d %s, want %d %s", name, got.status, got.body, test.status, test.reason)
		}
	}
	if got := s.sendAs(kms.RoleReader, "GET", purge+"/metadata", ""); !strings.Contains(string(got.body), `"state":1`) {
		t.Errorf("the key was changed: %s", got.body)
	}
}

// TestIDsInCapitals sends ids in upper case letters.
func TestIDsInCapitals(t *testing.T) {
	s := newTestServer(t)
	const id = "A1220000-0000-4000-8000-00000000000F"
	if got := s.sendAs(kms.RoleManager, "POST", "/api/v2/bulk/keys", keyBodyWith(t, `"name":"root","id":"`+id+`"`)); got.status != 201 ||
		!strings.Contains(string(got.body), strings.ToLower(id)) {
		t.Fatalf("the answer is %d %s", got.status, got.body)
	}
	header := http.Header{"Authorization": {"bearer " + s.token(kms.RoleReader)}, "Bluemix-Instance": {strings.ToUpper(kms.FormatID(instance))}}
	got := s.send("GET", "/api/v2/keys/"+id+"/metadata", "", header)
	var found struct{ Resources []struct{ ID string } }
	if err := json.Unmarshal(got.body, &found); err != nil || len(found.Resources) != 1 || found.Resources[0].ID != strings.ToLower(id) {
		t.Errorf("the answer is %d %s", got.status, got.body)
	}
}

// TestErrorsSayWhatIsWrong checks that an error names the field, and the values that are allowed.
func TestErrorsSayWhatIsWrong(t *testing.T) {
	s := newTestServer(t)
	const keys, bulk, apiKeys = "/api/v2/keys", "/api/v2/bulk/keys", "/api/v2/apikeys"
	role := func(limit string) string { return `{"name":"shop","grants":[{"role":"Reader",` + limit + `}]}` }
	for _, test := range []struct{ method, path, body, says string }{
		{"POST", apiKeys, role(`"key":null`), "INVALID_FIELD_ERR grants.key is null, zero or empty: give a value, or omit the field for no limit"},
		{"POST", apiKeys, role(`"expires":"2201-01-01T00:00:00Z"`), "INVALID_FIELD_ERR expires: 2201-01-01T00:00:00Z; want a time before 2201"},
		{"POST", keys, keyBodyWith(t, `"name":"root","expirationDate":"9999-01-01T00:00:00Z"`),
			"INVALID_FIELD_ERR expirationDate: 9999-01-01T00:00:00Z; want a time before 2201"},
		{"POST", keys, keyBodyWith(t, `"name":"root","payload":"a"`), "INVALID_FIELD_ERR resources.payload is not base64 with padding, in one line"},
		{"POST", bulk, `{"resources":[{"name":"one"},{"name":"two","payload":"a"},{"name":"three"}]}`,
			"INVALID_FIELD_ERR resources[1].payload is not base64 with padding, in one line"},
		{"POST", keys, keyBodyWith(t, `"name":"root","expirationDate":"2199-01-01T00:00:00.0000000001Z"`),
			"INVALID_FIELD_ERR resources.expirationDate has more than 9 digits after the seconds"},
		{"POST", apiKeys, role(`"expires":"2199-01-01"`), "INVALID_FIELD_ERR grants.expires is not a time with its zone, such as 2030-01-31T12:00:00Z"},
		{"POST", apiKeys, role(`"expires":"2199-01-01T00:00:00.0000000001Z"`), "INVALID_FIELD_ERR grants.expires has more than 9 digits after the seconds"},
		{"GET", keys + "?offset=3000000000", "", "BAD_QUERY_PARAM_ERR offset must be a whole number from 0 to 2147483647"},
		{"GET", keys + "?limit=0", "", "BAD_QUERY_PARAM_ERR limit must be a whole number from 1 to 5000"},
		{"DELETE", keys + "/a1220000-0000-4000-8000-00000000000f/purge", "",
			`FORBIDDEN_ERR the roles of this API key (Manager) do not allow keys.purge; that needs one of the roles [KeyPurge]`},
	} {
		if got := s.sendAs(kms.RoleManager, test.method, test.path, test.body).reasonAndMessage(); got != test.says {
			t.Errorf("%s %s: %s\nwant %s", test.path, test.body, got, test.says)
		}
	}
}

func TestAnExpirationDateIsKeptExactly(t *testing.T) {
	const date = `"expirationDate":"2199-01-01T00:00:00.000900001Z"`
	got := newTestServer(t).sendAs(kms.RoleManager, "POST", "/api/v2/keys", keyBodyWith(t, `"name":"root",`+date))
	if !strings.Contains(string(got.body), date) {
		t.Errorf("the answer is %d %s", got.status, got.body)
	}
}
