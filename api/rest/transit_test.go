package rest_test

import (
	"bytes"
	"context"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"tumbler/audit"
	"tumbler/audit/audittest"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/tests/fixtures/level"
)

// vault is a client of the transit interface. Its paths are relative to /v1/transit/, unless they
// begin with a slash.
type vault struct {
	*testServer
	vaultToken, namespace string
}

type object = map[string]any

type vaultAnswer struct {
	Data, Auth object
	Errors     []string
	Warnings   []string
}

func (a vaultAnswer) text(field string) string { return fmt.Sprint(a.Data[field]) }

// newVault returns the client of a Manager. It has the root key "root" and the signing key
// "signer".
func newVault(t *testing.T) vault {
	t.Helper()
	t.Parallel()
	return newSerialVault(t)
}

// newSerialVault is newVault for a test that must not share the processors with other tests.
func newSerialVault(t *testing.T) vault {
	t.Helper()
	v := vault{testServer: newTestServer(t)}.as(fsm.Grant{Role: "Manager"})
	v.must("keys/root", nil)
	v.must("keys/signer", object{"type": "ecdsa-p256"})
	return v
}

func (v vault) as(grant fsm.Grant) vault {
	_, v.vaultToken = v.cluster.NewAPIKey(grant)
	return v
}

// call sends a request, such as "GET keys/root". Without a method it is PUT.
func (v vault) call(request string, body object) (status int, answer vaultAnswer) {
	v.t.Helper()
	method, path, hasMethod := strings.Cut(request, " ")
	if !hasMethod {
		method, path = "PUT", request
	}
	if path[0] != '/' {
		path = "/v1/transit/" + path
	}
	var text []byte
	if body != nil {
		text, _ = json.Marshal(body)
	}
	got := v.send(method, path, string(text), http.Header{"X-Vault-Token": {v.vaultToken}, "X-Vault-Namespace": {v.namespace}})
	if err := json.Unmarshal(got.body, &answer); got.status != http.StatusNoContent && (err != nil || (got.status >= 400) != (answer.Errors != nil)) {
		v.t.Fatalf("%s: the answer is not in Vault's format: %d %s", request, got.status, got.body)
	}
	return got.status, answer
}

func (v vault) must(request string, body object) vaultAnswer {
	v.t.Helper()
	status, answer := v.call(request, body)
	if status >= 300 {
		v.t.Fatalf("%s %.200v: %d %v", request, fmt.Sprint(body), status, answer.Errors)
	}
	return answer
}

// wantField checks one field of an answer.
func (v vault) wantField(request string, body object, field string, want any) {
	v.t.Helper()
	if got := v.must(request, body).text(field); got != fmt.Sprint(want) {
		v.t.Errorf("%s %v: %s is %s, want %v", request, body, field, got, want)
	}
}

func (v vault) wantError(request string, body object, status int, message string) {
	v.t.Helper()
	if got, answer := v.call(request, body); got != status || !strings.Contains(fmt.Sprint(answer.Errors), message) || answer.Data != nil || answer.Auth != nil {
		v.t.Errorf("%s %.200v: the answer is %d %+v, want %d %q", request, fmt.Sprint(body), got, answer, status, message)
	}
}

// context returns the context for a call of package kms.
func (v vault) context() context.Context {
	return audit.WithCall(v.t.Context(), v.audit.Begin("test", "", ""))
}

// manager returns a caller of package kms.
func (v vault) manager() kms.Caller {
	return kms.Caller{Token: v.vaultToken, TakesAPIKey: true, Instance: kms.FormatID(instance), RemoteAddr: "192.0.2.1:1"}
}

func (v vault) create(want kms.NewKey) kms.Key {
	v.t.Helper()
	want.Aliases = []string{want.Name}
	key, err := v.service.Create(v.context(), v.manager(), want)
	v.check(err)
	return key
}

func (v vault) check(err error) {
	v.t.Helper()
	if err != nil {
		v.t.Fatal(err)
	}
}

var (
	b64     = base64.StdEncoding.EncodeToString
	message = b64([]byte("attack at dawn"))
	plain   = object{"plaintext": message}
	input   = object{"input": message}
)

func (v vault) encrypted(key string) object {
	v.t.Helper()
	return object{"ciphertext": v.must("encrypt/"+key, plain).text("ciphertext")}
}

func (v vault) signed(key string) object {
	v.t.Helper()
	return object{"input": message, "signature": v.must("sign/"+key, input).text("signature")}
}

func (v vault) authenticated(key string) object {
	v.t.Helper()
	return object{"input": message, "hmac": v.must("hmac/"+key, input).text("hmac")}
}

func TestTransitKeysAreCreatedListedRotatedAndDeleted(t *testing.T) {
	v := newVault(t)
	v.create(kms.NewKey{Name: "standard", Extractable: true})
	first := v.encrypted("root")
	v.must("POST keys/root", object{"type": "aes256-gcm96", "exportable": "false", "auto_rotate_period": "0"}) // it exists, and stays
	v.must("keys/root/rotate", nil)
	v.wantField("GET keys/root", nil, "latest_version", 2)
	v.wantField("GET keys/signer", nil, "type", "ecdsa-p256")
	v.wantField("encrypt/root", plain, "key_version", 2)
	v.wantField("encrypt/root", object{"plaintext": "", "key_version": "1"}, "key_version", 1)
	v.wantField("decrypt/root", first, "plaintext", message)
	second := v.must("rewrap/root", first)
	if !strings.HasPrefix(second.text("ciphertext"), "vault:v2:") || second.Data["plaintext"] != nil {
		t.Errorf("rewrap returns %v", second.Data)
	}
	v.wantField("decrypt/root", object{"ciphertext": second.text("ciphertext")}, "plaintext", message)
	v.wantError("decrypt/root", object{"ciphertext": strings.Replace(second.text("ciphertext"), "v2", "v1", 1)}, 400, "was changed")

	key := v.must("datakey/plaintext/root", object{"bits": 512, "context": message})
	v.wantField("decrypt/root", object{"ciphertext": key.text("ciphertext"), "context": message}, "plaintext", key.text("plaintext"))
	v.wantField("datakey/wrapped/root", nil, "plaintext", nil)
	if random := v.must("random/5", object{"format": "hex"}).text("random_bytes"); len(random) != 10 || len(key.text("plaintext")) != 88 {
		t.Errorf("5 random bytes are %s, and a key of 512 bits is %s", random, key.text("plaintext"))
	}

	v.wantField("LIST keys/", nil, "keys", "[root signer]")
	v.must("keys/root/config", object{"deletion_allowed": true})
	v.must("DELETE keys/root", nil)
	v.wantField("GET keys?list=true", nil, "keys", "[signer]")
	v.wantError("GET keys/root", nil, 404, "[]")
	v.wantError("decrypt/root", first, 400, "was deleted")
	v.must("keys/root", nil)
	v.wantError("decrypt/root", first, 400, "another key")
}

func TestTransitRejectsWhatItCannotDo(t *testing.T) {
	v := newVault(t)
	v.create(kms.NewKey{Name: "standard", Extractable: true})
	v.create(kms.NewKey{Name: "earlier", Algorithm: "ecdsa-p256"})
	for _, c := range []struct {
		request string
		body    object
		status  int
		message string
	}{
		{"decrypt/none", v.encrypted("root"), 400, "KEY_NOT_FOUND_ERR"}, {"GET keys/standard", nil, 404, "[]"}, {"GET export/encryption-key/root", nil, 400, "not exportable"},
		{"/v1/sys/mounts/secret", object{"type": "kv"}, 400, "only the secrets engine transit"}, {"GET /v1/secret/a", nil, 404, "docs/use/transit.md"},
		{"/v1/sys/policies/acl/a", nil, 400, "tumbler kms apikey create"}, {"keys/root%2Frotate", nil, 404, "the name of a key"},
		{"encrypt/11111111-2222-4333-8444-555555555555", plain, 400, "KEY_NOT_FOUND_ERR"},
		{"encrypt/root", object{"plaintext": "", "context": "?"}, 400, "[context is not base64"}, {"keys/new", object{"exportable": "?"}, 400, "exportable: it must be true or false"},
		{"GET encrypt/root", nil, 405, "METHOD"}, {"encrypt/root", object{}, 400, "plaintext is missing"}, {"encrypt/root", object{"plaintext": "?"}, 400, "base64"},
		{"encrypt/root", object{"plaintext": nil}, 400, "plaintext is missing"}, {"sign/signer", object{"input": nil}, 400, "input is missing"},
		{"encrypt/root", object{"plaintext": "", "nonce": message}, 400, "nonce"}, {"encrypt/root", object{"plaintext": "", "iv": message}, 400, "nonce"},
		{"encrypt/root", object{"plaintext": "", "key_version": 2}, 400, "no version 2"}, {"encrypt/root", object{"plaintext": "", "padding_scheme": "oaep"}, 400, "only for RSA"},
		{"decrypt/root", object{"ciphertext": "vault:v:AAAA"}, 400, "the text that was returned"}, {"decrypt/root", object{"ciphertext": "vault:v1:AAAA"}, 400, "was changed"},
		{"encrypt/signer", plain, 400, "cannot encrypt"}, {"decrypt/signer", v.encrypted("root"), 400, "cannot encrypt"},
		{"encrypt/standard", plain, 400, "is a standard key"}, {"hmac/standard", input, 400, "is a standard key"},
		{"sign/root", input, 400, "no signing key"}, {"sign/standard", input, 400, "no signing key"}, {"verify/root", v.signed("signer"), 400, "no signing key"},
		{"sign/signer/md5", input, 400, "sha2-256"}, {"sign/earlier", object{"input": message, "prehashed": true}, 400, "a digest of SHA-256 has 32"},
		{"sign/signer", object{"batch_input": []object{input}, "signature_context": message}, 400, "signature_context"},
		{"verify/signer", input, 400, "either signature or hmac"}, {"datakey/plaintext/root", object{"bits": 8}, 400, "128"}, {"random/99999999", nil, 400, "1 to"},
		{"keys/standard", nil, 400, "alias"}, {"keys/new", object{"type": "hmac"}, 400, "key_size"}, {"keys/new", object{"managed_key_name": "a"}, 400, "not supported"},
		{"keys/new", object{"convergent_encryption": true}, 400, "requires derivation"}, {"keys/new", object{"auto_rotate_period": "24m"}, 400, "an hour"},
		{"keys/root/config", object{"min_decryption_version": 9}, 400, "its current version"},
	} {
		v.wantError(c.request, c.body, c.status, c.message)
	}
	v.wantField("LIST keys", nil, "keys", "[earlier root signer]")
	if got := v.send("PUT", "/v1/transit/datakey/plaintext/root", "", http.Header{"X-Vault-Token": {v.vaultToken}, "X-Vault-Wrap-Ttl": {"60"}}); got.status != 400 {
		t.Errorf("a request for response wrapping gets: %s", got.body)
	}
	if got := v.sendAs(kms.RoleManager, "POST", "/api/v2/keys/signer/actions/wrap", "{}"); !strings.Contains(got.reasonAndMessage(), "is a signing key") {
		t.Errorf("a signing key wraps: %s", got.body)
	}
	if got := v.sendAs(kms.RoleManager, "GET", "/api/v2/keys/signer", "").body; !bytes.Contains(got, []byte(`"algorithmType":"ecdsa-p256"`)) || bytes.Contains(got, []byte("payload")) {
		t.Errorf("/api/v2 shows a signing key as %s", got)
	}
}

func TestWhatTransitReturnsCanBeSentBack(t *testing.T) {
	level.CI(t)
	level.WithoutRace(t)   // with it, each request of 22 MB takes half of its time limit
	v := newSerialVault(t) // with the race detector, these requests need much of their time limit
	largest := b64(make([]byte, 16<<20))
	ciphertext := object{"ciphertext": v.must("encrypt/root", object{"plaintext": largest}).text("ciphertext")}
	if v.must("decrypt/root", ciphertext).text("plaintext") != largest {
		t.Error("the largest plaintext does not come back")
	}
	v.wantError("encrypt/root", object{"plaintext": largest, "context": message}, 400, "the limit is")
	v.wantError("encrypt/root", object{"batch_input": []object{{"plaintext": "", "reference": largest[:2<<20+1]}}}, 400, "references")
}

func TestABodyOfUnknownLengthIsReadUpToTheLimit(t *testing.T) {
	v := newVault(t)
	for size, want := range map[int]int{0: 200, 128<<10 - 16: 200, 1 << 20: 200, 32 << 20: 413} {
		body := struct{ io.Reader }{strings.NewReader(`{"input":"AA=="` + strings.Repeat(" ", size) + "}")}
		r, err := http.NewRequestWithContext(t.Context(), http.MethodPost, v.url+"/v1/transit/hash", body)
		v.check(err)
		r.Header.Set("X-Vault-Token", v.vaultToken)
		response, err := v.http.Do(r)
		v.check(err)
		if response.Body.Close(); response.StatusCode != want {
			t.Errorf("%d spaces: %d", size, response.StatusCode)
		}
	}
}

func TestAFieldWithoutEffectGivesAWarning(t *testing.T) {
	v := newVault(t)
	v.must("keys/derived", object{"derived": true})
	for request, body := range map[string]object{
		"encrypt/root":                    {"plaintext": "", "associatedData": message},
		"encrypt/root?associated_data=AA": plain,
		"hmac/root":                       {"batch_input": []object{{"input": "", "associated": message}}},
		"encrypt/derived":                 {"associated_data": message, "batch_input": []object{{"plaintext": "", "context": message}}},
	} {
		if got := v.must(request, body).Warnings; len(got) != 1 || !strings.Contains(got[0], "[associated") {
			t.Errorf("%s: %q", request, got)
		}
	}
}

// TestImportedKeyDecryptsWhatVaultEncrypted has two versions of a key that Vault 1.21 has exported,
// and ciphertexts that it has made.
func TestImportedKeyDecryptsWhatVaultEncrypted(t *testing.T) {
	v := newVault(t)
	material := func(text string) []byte {
		key, err := base64.StdEncoding.DecodeString(text)
		v.check(err)
		return key
	}
	v.create(kms.NewKey{Name: "moved", Payload: material("Rhqh/dozetklYJBbeg66UiJ/sVUFjBvRdI6jDRoRCCw=")})
	v.check(v.service.Rotate(v.context(), v.manager(), "moved", material("QP9nhTMlDHWy1eGsZ0pvMrQylHBeTqskcbR8CX37JIM="), nil))
	v.wantField("decrypt/moved", object{"ciphertext": "vault:v1:ezorRohtNl4hCLsHWmukr4r/AaxJgj75fzELXBD82yFH8lB0qpeTD9Ua"}, "plaintext", message)
	withData := object{"ciphertext": "vault:v2:37owNDxGKau2BTfTjzu9538xE8G2fOdNZdkB6VrtMbPxLqKl3Yu8rRPM", "associated_data": []byte("a row")}
	v.wantField("decrypt/moved", withData, "plaintext", message)
	v.wantField("GET keys/moved", nil, "type", "aes256-gcm96")
	v.create(kms.NewKey{Name: "short", Payload: []byte("0123456789abcdef")})
	v.wantField("GET keys/short", nil, "type", "aes128-gcm96")
}

func TestCiphertextIsBoundToContextAndAssociatedData(t *testing.T) {
	v := newVault(t)
	bindings := [][2]string{{"", ""}, {"ab", ""}, {"", "ab"}, {"a", "b"}, {"a", "c"}}
	with := func(field, value string, b [2]string) object {
		return object{field: value, "context": []byte(b[0]), "associated_data": []byte(b[1])}
	}
	for _, made := range bindings {
		ciphertext := v.must("encrypt/root", with("plaintext", message, made)).text("ciphertext")
		ciphertext = v.must("rewrap/root", with("ciphertext", ciphertext, made)).text("ciphertext")
		for _, given := range append(bindings, [2]string{"", "tumbler/v1/transit-context\x00\x00\x00\x00\x02ab"}) {
			if status, _ := v.call("decrypt/root", with("ciphertext", ciphertext, given)); (status == 200) != (given == made) {
				t.Errorf("encrypted with %q, decrypted with %q: %d", made, given, status)
			}
		}
	}
}

func TestEachItemOfABatchHasItsResult(t *testing.T) {
	v := newVault(t)
	made := v.must("encrypt/root", object{"context": "AAAA", "batch_input": []object{{"plaintext": message}, {"plaintext": "", "context": "BBBB"}}})
	ciphertext := func(i int) any { return made.Data["batch_results"].([]any)[i].(object)["ciphertext"] }
	batch := []object{{"ciphertext": ciphertext(0), "context": "AAAA", "reference": "a"}, {"ciphertext": ciphertext(1), "context": "BBBB"}}
	v.wantField("decrypt/root", object{"batch_input": batch}, "batch_results", []object{{"plaintext": message, "reference": "a"}, {"plaintext": "", "reference": ""}})
	batch[1]["context"] = "AAAA"
	status, partial := v.call("decrypt/root", object{"batch_input": batch})
	if results := partial.text("batch_results"); status != 400 || !strings.Contains(partial.Errors[0], "batch_input[1]") ||
		!strings.Contains(results, message) || !strings.Contains(results, "error:message authentication failed") {
		t.Errorf("with a bad item the answer is %d %+v", status, partial)
	}
	v.must("decrypt/root", object{"batch_input": batch, "partial_failure_response_code": 200})
	v.wantError("encrypt/root", object{"batch_input": []object{plain, {}}}, 400, "batch_input[1]: plaintext")
	v.wantError("encrypt/root", object{"batch_input": []object{plain, {"key_version": "a"}}}, 400, "item 1: key_version")
	v.wantError("encrypt/root", object{"batch_input": []object{}}, 400, "0 items")
	v.wantError("encrypt/root", object{"batch_input": slices.Repeat([]object{plain}, 10001)}, 400, "more than 10000 items")
}

// TestItemsOfABatchShareTheContext does not run in parallel, since it measures the memory of the
// process.
func TestItemsOfABatchShareTheContext(t *testing.T) {
	v := vault{testServer: newTestServer(t)}.as(fsm.Grant{Role: "Manager"})
	v.must("keys/root", nil)
	for path, item := range map[string]object{"encrypt": {"plaintext": ""}, "decrypt": {"ciphertext": "vault:v1:"}, "rewrap": {"ciphertext": "vault:v1:"}} {
		item["associated_data"] = "AAAA"
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		item["key_version"], item["ciphertext"] = 2, "vault:v2:" // so the key never gets an item
		status, _ := v.call(path+"/root", object{"context": make([]byte, 50_000), "batch_input": slices.Repeat([]object{item}, 1000)})
		if runtime.ReadMemStats(&after); status != 400 || after.TotalAlloc-before.TotalAlloc > 25<<20 {
			t.Errorf("%s gives %d, and takes %d MiB", path, status, (after.TotalAlloc-before.TotalAlloc)>>20)
		}
	}
}

func TestNamesHaveDotsAndBase64HasLineBreaks(t *testing.T) {
	v := newVault(t)
	v.must("keys/my.key", nil)
	v.wantField("LIST keys", nil, "keys", "[my.key root signer]")
	v.wantField("GET keys/my.key", nil, "name", "my.key")
	if got := v.sendAs(kms.RoleReader, "GET", "/api/v2/keys/my_dot_key/metadata", "").body; !bytes.Contains(got, []byte(`"name":"my.key"`)) {
		t.Errorf("the command line cannot find this key by its name: %s", got)
	}
	ciphertext := v.must("encrypt/my.key", object{"plaintext": message[:8] + "\n" + message[8:] + "\r\n"}).text("ciphertext")
	v.wantField("decrypt/my.key", object{"ciphertext": ciphertext}, "plaintext", message)
}

func TestTransitObeysTheStatesOfKeys(t *testing.T) {
	v := newVault(t)
	expires := time.Now().Add(time.Hour)
	root, signer := v.create(kms.NewKey{Name: "a-root", Expires: expires}).ID, v.create(kms.NewKey{Name: "a-signer", Algorithm: "ed25519", Expires: expires}).ID
	makes := map[string]object{"encrypt/" + root: plain, "datakey/wrapped/" + root: nil, "hmac/" + root: input, "sign/" + signer: input}
	reads := map[string]object{"decrypt/" + root: v.encrypted(root), "verify/" + root: v.authenticated(root), "verify/" + signer: v.signed(signer)}
	want := func(state string, calls map[string]object, want int) {
		for request, body := range calls {
			if status, answer := v.call(request, body); status != want {
				t.Errorf("%s, when the key is %s: %d %v", request, state, status, answer.Errors)
			}
		}
	}
	both := func(change func(key string) error) { v.check(change(root)); v.check(change(signer)) }
	both(func(key string) error { return v.service.Disable(v.context(), v.manager(), key) })
	want("disabled", makes, 400)
	want("disabled", reads, 400)
	v.clock.Add(int64(time.Minute))
	both(func(key string) error { return v.service.Enable(v.context(), v.manager(), key) })
	want("enabled", makes, 200)
	v.clock.Add(int64(time.Hour))
	want("expired", makes, 400)
	want("expired", reads, 200)
	v.must("DELETE keys/"+root, nil)
	v.must("DELETE keys/"+signer, nil)
	want("deleted", reads, 400)
	v.wantError("GET keys/"+signer, nil, 404, "[]")
}

func TestNamespaceIsAKeyRing(t *testing.T) {
	v := newVault(t)
	v.check(v.service.CreateKeyRing(v.context(), v.manager(), "shop"))
	writer := v.as(fsm.Grant{Role: "Writer", KeyRing: "shop"})
	writer.wantError("keys/mine", nil, 403, "permission denied")
	writer.namespace = "shop/"
	writer.must("keys/mine", nil)
	writer.wantField("LIST keys", nil, "keys", "[mine]")
	writer.wantError("encrypt/root", plain, 400, "KEY_NOT_FOUND_ERR")
	writer.wantError("keys/root", nil, 400, "alias")
	v.wantField("decrypt/mine", writer.encrypted("mine"), "plaintext", message)
	v.namespace = "shop"
	v.wantError("encrypt/root", plain, 400, "is in the key ring")
	v.namespace = "none"
	v.wantError("keys/other", nil, 404, "key ring")
}

func TestVaultTokens(t *testing.T) {
	v := newVault(t)
	const login, lookup = "POST /v1/auth/approle/login", "GET /v1/auth/token/lookup-self"
	record, secret := v.cluster.NewAPIKey(fsm.Grant{Role: "Reader"})
	direct, loggedIn, nobody := v, v, v
	direct.vaultToken, nobody.vaultToken = secret, ""
	direct.wantField(lookup, nil, "ttl", 0)
	for _, path := range []string{"/api/v2/keys", "/api/v4/vaults"} {
		header := http.Header{"Authorization": {"Bearer " + secret}, "X-Vault-Token": {v.token(kms.RoleReader)}, "Bluemix-Instance": {kms.FormatID(instance)}}
		if got := v.send("GET", path, "", header); got.status != http.StatusUnauthorized {
			t.Errorf("%s takes an API key as a token, or the header of Vault: %d", path, got.status)
		}
	}
	for _, wrong := range []string{"", "hvs.other", secret[:40] + v.vaultToken[40:]} {
		vault{v.testServer, wrong, ""}.wantError("encrypt/root", plain, 403, "permission denied")
	}
	nobody.wantError(login, object{"role_id": "other", "secret_id": secret}, 400, "role_id")
	nobody.wantError(login, object{"role_id": record.Name, "secret_id": secret[:40] + v.vaultToken[40:]}, 400, "API key")
	for _, role := range []string{record.Name, kms.FormatID(record.ID)} {
		loggedIn.vaultToken = fmt.Sprint(nobody.must(login, object{"role_id": role, "secret_id": secret}).Auth["client_token"])
		loggedIn.wantField(lookup, nil, "policies", "[Reader]")
	}
	v.clock.Add(int64(time.Hour))
	loggedIn.wantError("encrypt/root", plain, 403, "expired")
	direct.must("encrypt/root", plain)
	_, _, err := v.service.DeleteAPIKey(v.context(), v.manager(), kms.FormatID(record.ID))
	v.check(err)
	direct.wantError("encrypt/root", plain, 403, "permission denied")
}

func TestTransitObeysThePoliciesOfTheInstance(t *testing.T) {
	v := newVault(t)
	set := func(policy, attributes string) {
		body := fmt.Sprintf(`{"metadata":{"collectionType":"application/vnd.ibm.kms.policy+json"},"resources":[{"policy_type":%q,"policy_data":{"enabled":true,"attributes":{%s}}}]}`,
			policy, attributes)
		if got := v.sendAs(kms.RoleManager, "PUT", "/api/v2/instance/policies", body); got.status >= 300 {
			t.Fatalf("%d %s", got.status, got.body)
		}
	}
	set("rotation", `"interval_month":1`)
	key := v.create(kms.NewKey{Name: "monthly", Algorithm: "ecdsa-p256"})
	before := v.signed("monthly")
	v.clock.Add(int64(32 * 24 * time.Hour))
	id, _ := kms.ParseID(key.ID)
	_, err := v.service.RotateIfDue(v.context(), id)
	v.check(err)
	v.wantField("sign/monthly", input, "key_version", 2)
	v.wantField("verify/monthly", before, "valid", true)

	clear(v.tokens)
	set("keyCreateImportAccess", `"create_root_key":false`)
	for _, kind := range []string{"aes256-gcm96", "ed25519"} {
		v.wantError("keys/new", object{"type": kind}, 400, "keyCreateImportAccess")
	}
	elsewhere := &kms.PolicyChange[[]string]{Enabled: true, Value: &[]string{"192.0.2.1"}}
	v.check(v.service.SetInstancePolicies(v.context(), v.manager(), kms.InstancePolicyChanges{AllowedIP: elsewhere}))
	v.wantError("encrypt/root", plain, 403, "127.0.0.1")
	v.wantError("random", nil, 403, "127.0.0.1")
}

func TestTransitCallsAreAudited(t *testing.T) {
	v := newVault(t)
	seen := len(audittest.Calls(t, v.auditDir))
	v.must("decrypt/root", object{"batch_input": []object{v.encrypted("root"), v.encrypted("root")}})
	v.must("verify/signer", v.signed("signer"))
	v.call("encrypt/root", object{"plaintext": message + "?"})
	v.call("POST /v1/auth/approle/login", object{"role_id": "other", "secret_id": v.vaultToken})
	v.must("keys/new", object{"type": "ed25519"})
	v.call("encrypt/missing", object{"plaintext": "?"})
	v.call("hmac/root", object{"batch_input": []object{input, {}}})
	var got []string
	for _, e := range audittest.Calls(t, v.auditDir)[seen:] {
		got = append(got, strings.TrimSpace(fmt.Sprintln(e.Name, e.Action, e.Alias, len(e.Key), e.Outcome, e.Code+e.Detail)))
		if all := fmt.Sprintf("%+v", e); strings.Contains(all, message) || strings.Contains(all, v.vaultToken) {
			t.Errorf("the audit log has a secret: %s", all)
		}
	}
	want := `a Manager keys.wrap root 36 done
a Manager keys.wrap root 36 done
a Manager keys.unwrap root 36 done 2 items
a Manager keys.sign signer 36 done
a Manager keys.verify signer 36 done
a Manager keys.wrap root 36 rejected INVALID_FIELD_ERR
a Manager token.issue  0 rejected INVALID_FIELD_ERR
a Manager keys.create new 36 done type ed25519
a Manager keys.create missing 36 done type aes256-gcm96, for an encryption
a Manager keys.wrap missing 36 rejected INVALID_FIELD_ERR
a Manager keys.hmac root 36 done 2 items, 1 failed`
	if strings.Join(got, "\n") != want {
		t.Errorf("the audit log has\n%s\nwant\n%s", strings.Join(got, "\n"), want)
	}
}

func TestTransitKeysSurviveRotationsOfTheMasterKey(t *testing.T) {
	v := newVault(t)
	ciphertext, signature, mac := v.encrypted("root"), v.signed("signer"), v.authenticated("signer")
	use := func() {
		v.wantField("decrypt/root", ciphertext, "plaintext", message)
		v.wantField("verify/signer", signature, "valid", true)
		v.wantField("verify/signer", v.signed("signer"), "valid", true)
		v.wantField("verify/signer", mac, "valid", true)
	}
	for _, policy := range []order.Policy{order.Online, order.Restricted} {
		v.cluster.Submit(order.Rotate, func(o *order.Order) { o.Policy = policy })
		v.cluster.AdvanceTo(fsm.StateRewrapping)
		use()
		v.must("keys/root", nil) // programs create their key at each start
		want := map[order.Policy]int{order.Online: http.StatusOK, order.Restricted: http.StatusServiceUnavailable}[policy]
		if status, answer := v.call("keys/signer/rotate", nil); status != want {
			t.Errorf("a new version during a rotation with the policy %v: %d %v", policy, status, answer.Errors)
		}
		v.cluster.AdvanceTo(fsm.StateComplete)
		use()
	}
}
