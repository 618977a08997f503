package cli

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"tumbler/api/client"
	"tumbler/cli/command"
)

// serveKMS serves the key interface with one key, "orders". It wraps data by putting a prefix
// before it.
func (f *fakeNode) serveKMS() {
	f.env[command.EnvAPIKey], f.env[command.EnvInstance] = "the-secret", testInstance
	write := func(w http.ResponseWriter, status int, value any) {
		w.WriteHeader(status)
		if err := json.NewEncoder(w).Encode(value); err != nil {
			f.t.Error(err)
		}
	}
	f.mux.HandleFunc("POST /identity/token", func(w http.ResponseWriter, r *http.Request) {
		if r.FormValue("apikey") != "the-secret" {
			write(w, 400, map[string]any{"errorCode": "API_KEY_NOT_FOUND_ERR", "errorMessage": "there is no such API key"})
			return
		}
		write(w, 200, map[string]any{"access_token": "bearer", "token_type": "Bearer", "expires_in": 3600})
	})
	key := client.Key{ID: "5d4c2a1e", Name: "orders", Aliases: []string{"orders"}, State: client.KeyActive, CreationDate: &noon, CreatedBy: "manager"}
	one := func(k client.Key) any {
		return map[string]any{"metadata": map[string]any{"collectionTotal": 1}, "resources": []client.Key{k}}
	}
	f.mux.HandleFunc("POST /api/v2/keys", func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("bluemix-instance") != testInstance {
			f.t.Errorf("instance %q", r.Header.Get("bluemix-instance"))
		}
		body := decodeBody[struct {
			Metadata  any
			Resources []client.Key
		}](f.t, r)
		k := key
		k.Name, k.Aliases, k.Imported = body.Resources[0].Name, body.Resources[0].Aliases, len(body.Resources[0].Payload) > 0
		write(w, 201, one(k))
	})
	f.mux.HandleFunc("GET /api/v2/keys", func(w http.ResponseWriter, r *http.Request) { write(w, 200, one(key)) })
	for _, path := range []string{"registrations", "5d4c2a1e/registrations"} {
		f.mux.HandleFunc("GET /api/v2/keys/"+path, func(w http.ResponseWriter, r *http.Request) { write(w, 200, struct{}{}) })
	}
	f.mux.HandleFunc("GET /api/v2/keys/orders/metadata", func(w http.ResponseWriter, r *http.Request) { write(w, 200, one(key)) })
	f.mux.HandleFunc("GET /api/v2/keys/none/metadata", func(w http.ResponseWriter, r *http.Request) {
		write(w, 404, map[string]any{"resources": []any{map[string]any{"errorMsg": "Not Found: Key does not exist",
			"reasons": []client.KMSReason{{Code: "KEY_NOT_FOUND_ERR", Message: "Key does not exist", Status: 404}}}}})
	})
	f.mux.HandleFunc("GET /api/v2/keys/whole/metadata", func(w http.ResponseWriter, r *http.Request) { write(w, 200, one(key)) })
	f.mux.HandleFunc("POST /api/v2/keys/whole/restore", func(w http.ResponseWriter, r *http.Request) {
		write(w, 409, map[string]any{"resources": []any{map[string]any{"errorMsg": "Conflict",
			"reasons": []client.KMSReason{{Code: "KEY_ACTION_INVALID_STATE_ERR"}}}}})
	})
	f.mux.HandleFunc("POST /api/v2/keys/whole/actions/unwrap", func(w http.ResponseWriter, r *http.Request) { write(w, 200, client.WrapResult{}) })
	f.mux.HandleFunc("DELETE /api/v2/keys/5d4c2a1e", func(w http.ResponseWriter, r *http.Request) {
		k := key
		k.State, k.RestoreExpirationDate = client.KeyDestroyed, new(noon.AddDate(0, 0, 30))
		write(w, 200, one(k))
	})
	f.mux.HandleFunc("DELETE /api/v2/keys/5d4c2a1e/purge", func(w http.ResponseWriter, r *http.Request) { write(w, 200, one(key)) })
	f.mux.HandleFunc("POST /api/v2/keys/5d4c2a1e/restore", func(w http.ResponseWriter, r *http.Request) {
		asked, err := io.ReadAll(r.Body)
		if err != nil {
			f.t.Error(err)
		}
		k := key
		k.Description = string(asked)
		write(w, 201, one(k))
	})
	f.mux.HandleFunc("POST /api/v2/keys/orders/actions/wrap", func(w http.ResponseWriter, r *http.Request) {
		body := decodeBody[struct {
			Plaintext []byte
			AAD       []string
		}](f.t, r)
		answer := client.WrapResult{}
		if body.Plaintext == nil {
			body.Plaintext = bytes.Repeat([]byte{7}, 32)
			answer.Plaintext = body.Plaintext
		}
		answer.Ciphertext = base64.StdEncoding.EncodeToString([]byte(strings.Join(body.AAD, "+") + "|" + string(body.Plaintext)))
		write(w, 200, answer)
	})
	f.mux.HandleFunc("POST /api/v2/keys/orders/actions/unwrap", func(w http.ResponseWriter, r *http.Request) {
		body := decodeBody[struct {
			Ciphertext []byte
			AAD        []string
		}](f.t, r)
		data, ok := bytes.CutPrefix(body.Ciphertext, []byte(strings.Join(body.AAD, "+")+"|"))
		if !ok {
			write(w, 422, map[string]any{"resources": []any{map[string]any{"errorMsg": "the ciphertext does not open"}}})
			return
		}
		write(w, 200, client.WrapResult{Plaintext: data})
	})
}

func TestKeyCommandsText(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	f.serveKMS()
	checkGolden(t, "kms-key.txt", f.mustRun("", "kms", "key", "create", "--name", "orders")+f.mustRun("", "kms", "key", "list")+
		f.mustRun("", "kms", "key", "show", "orders")+f.mustRun("y\n", "kms", "key", "delete", "orders")+f.mustRun("y\n", "kms", "key", "purge", "orders"))
}

func TestMissingKey(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	f.serveKMS()
	code, out, errs := f.run(t.Context(), "", "kms", "key", "show", "none", "--output", "json")
	if code != command.ExitFailed || !strings.Contains(out, `"code": "KEY_NOT_FOUND_ERR"`) || !strings.HasPrefix(errs, "FAILED\nNot Found: Key does not exist") {
		t.Errorf("exit code %d: %s%s", code, out, errs)
	}
}

func TestRestoreOfDeletedKeysAndOfMaterial(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	f.serveKMS()
	dir := t.TempDir()
	material, ciphertext := filepath.Join(dir, "material.bin"), filepath.Join(dir, "data.key.wrapped")
	for path, content := range map[string]string{material: "0123456789abcdef", ciphertext: "eyJ9\n"} {
		mustWrite(t, path, content)
	}
	asked := func(args ...string) string {
		t.Helper()
		var k client.Key
		if err := json.Unmarshal([]byte(f.mustRun("", append([]string{"kms", "key", "restore", "orders", "--output", "json"}, args...)...)), &k); err != nil {
			t.Fatal(err)
		}
		return k.Description
	}
	const head = `{"metadata":{"collectionType":"application/vnd.ibm.kms.key+json","collectionTotal":1},"resources":[{"payload":"MDEyMzQ1Njc4OWFiY2RlZg=="`
	for _, test := range []struct {
		args []string
		want string
	}{
		{nil, ""},
		{[]string{"--import", material}, head + `}]}`},
		{[]string{"--import", material, "--ciphertext", ciphertext, "--aad", " a,b "}, head + `,"ciphertext":"eyJ9","aad":[" a,b "]}]}`},
	} {
		if got := asked(test.args...); got != test.want {
			t.Errorf("%q asks for\n%s\nwant\n%s", test.args, got, test.want)
		}
	}
	out := f.mustRun("", "kms", "key", "restore", "whole", "--import", material, "--ciphertext", ciphertext)
	if !strings.Contains(out, "was not compared with the key material") {
		t.Errorf("the output does not warn that the given key material was not compared: %s", out)
	}
	for wantText, args := range map[string][]string{
		"can only be used with --import": {"--ciphertext", ciphertext},
		"cannot both be standard input":  {"--import", "-", "--ciphertext", "-"},
		"is empty":                       {"--import", "-"},
	} {
		f.mustExit(command.ExitUsage, wantText, "", append([]string{"kms", "key", "restore", "orders"}, args...)...)
	}
}

func TestImportTakesBytesFromAFileOrStandardInput(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	f.serveKMS()
	// The node rejects this alias, because it has a comma.
	out := f.mustRun("0123456789abcdef", "kms", "key", "create", "--name", "legacy", "--alias", "eu,legacy", "--import", "-", "--output", "json")
	if !strings.Contains(out, `"imported": true`) || !strings.Contains(out, `"eu,legacy"`) || strings.Contains(out, "payload") {
		t.Error(out)
	}
}

func TestTextIsNotTakenForARootKey(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	f.serveKMS()
	create := []string{"kms", "key", "create", "--name", "legacy", "--import", "-"}
	const inHex = "00112233445566778899aabbccddeeff"
	for encoding, text := range map[string]string{"hex": inHex, "base64": "ABEiM0RVZneImaq7zN3u/w==\n"} {
		f.mustExit(command.ExitUsage, "looks like "+encoding, text, create...)
		f.mustExit(command.ExitUsage, "looks like "+encoding, text, "kms", "key", "rotate", "orders", "--import", "-")
		f.mustRun(text, append(create, "--standard")...)
		f.mustRun(text, append(create, "--import-encoding", "raw")...)
		out := f.mustRun(text, "kms", "key", "restore", "orders", "--import", "-", "--import-encoding", encoding, "--output", "json")
		if !strings.Contains(out, "ABEiM0RVZneImaq7zN3u/w==") {
			t.Errorf("%s was not decoded: %s", encoding, out)
		}
	}
	f.mustExit(command.ExitUsage, "is not in hex", "xyz", append(create, "--import-encoding", "hex")...)
	f.mustExit(command.ExitFailed, "looks like hex", `{"name":"legacy","payload":"`+inHex+`"}`, "kms", "import", "--bulk", "-")
}

func TestWrapAndUnwrap(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	f.serveKMS()
	dir := t.TempDir()
	plain, random, opened := filepath.Join(dir, "plain"), filepath.Join(dir, "random"), filepath.Join(dir, "opened")
	secret := []byte("bytes \x00\xff that are no text\n")
	mustWrite(t, plain, secret)
	// --aad may have a comma.
	wrapped := f.mustRun("", "kms", "key", "wrap", "orders", "--in", plain, "--aad", "a,b", "--aad", "c")
	if got := f.mustRun(wrapped, "kms", "key", "unwrap", "orders", "--aad", "a,b", "--aad", "c"); got != string(secret) {
		t.Errorf("unwrap returned %q", got)
	}
	f.mustFail("does not open", wrapped, "kms", "key", "unwrap", "orders", "--out", opened)
	if _, err := os.Stat(opened); err == nil {
		t.Error("a failed unwrap left a file")
	}
	wrapped = f.mustRun("", "kms", "key", "wrap", "orders", "--random", "--plaintext-out", random)
	f.mustRun(wrapped, "kms", "key", "unwrap", "orders", "--out", opened)
	a := mustRead(t, random)
	b, err := os.ReadFile(opened)
	if err != nil || len(a) != 32 || !bytes.Equal(a, b) {
		t.Errorf("the random bytes: %x before wrap, %x after unwrap, %v", a, b, err)
	}
	f.mustExit(command.ExitUsage, "is not the base64 text that wrap returned", "not base64!", "kms", "key", "unwrap", "orders")
}

func TestAPIKeys(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	f.serveKMS()
	until := time.Date(2100, 1, 1, 0, 0, 0, 0, time.UTC) // the key is valid on its last day
	var got []client.Grant
	f.mux.HandleFunc("POST /api/v2/apikeys", func(w http.ResponseWriter, r *http.Request) {
		request := decodeBody[client.CreateAPIKeyRequest](t, r)
		if got = request.Grants; request.Name != "backup" {
			t.Errorf("the node got the request %+v", request)
		}
		if err := json.NewEncoder(w).Encode(client.CreatedAPIKey{ID: "k1", Secret: "the-secret"}); err != nil {
			t.Error(err)
		}
	})
	f.mux.HandleFunc("DELETE /api/v2/apikeys/{id}", func(w http.ResponseWriter, r *http.Request) { _, _ = io.WriteString(w, "{}") })
	f.answer("GET /apikeys", func(*http.Request) any {
		return client.APIKeys{APIKeys: []client.APIKey{
			{ID: "k1", Name: "backup", CreatedAt: noon, CreatedBy: "k2",
				Grants: []client.Grant{{Role: client.RoleReader, Key: "k2", Expires: until}, {Role: client.RoleManager, Expires: noon.AddDate(-1, 0, 0)}}},
			{ID: "k2", Name: "boss", CreatedAt: noon, CreatedBy: "5d4c2a1e-1111-4222-8333-444455556666", Grants: []client.Grant{{Role: client.RoleManager}}},
		}}
	})
	file := filepath.Join(t.TempDir(), "secret")
	create := []string{"kms", "apikey", "create", "--name", "backup", "--role"}
	checkGolden(t, "kms-apikey.txt", f.mustRun("", append(create, "Writer")...)+
		strings.ReplaceAll(f.mustRun("", append(create, "Writer", "--secret-out", file)...), file, "FILE")+
		f.mustRun("", append(create, "Reader, KeyPurge", "--only-key", "orders", "--only-key", "shop", "--until", "2099-12-31")...)+
		f.mustRun("", "kms", "apikey", "list")+f.mustRun("y\n", "kms", "apikey", "delete", "k1")+f.mustRun("y\n", "kms", "apikey", "delete", "k2"))
	if data, err := os.ReadFile(file); err != nil || string(data) != "the-secret\n" {
		t.Errorf("the file with the API key: %q, %v", data, err)
	}
	var want []client.Grant
	for _, role := range []string{client.RoleReader, client.RoleKeyPurge} {
		want = append(want, client.Grant{Role: role, Key: "5d4c2a1e", Expires: until}, client.Grant{Role: role, Key: "shop", Expires: until})
	}
	if !slices.Equal(got, want) {
		t.Errorf("the node got the grants %+v", got)
	}
	f.mustRun("", "kms", "apikey", "create", "backup", "--role", "keypurge", "--until", "2100-01-01T02:00+0200")
	if len(got) != 1 || got[0].Role != client.RoleKeyPurge || !got[0].Expires.Equal(until) {
		t.Errorf("for other spellings the node got the grants %+v", got)
	}
	for want, args := range map[string][]string{
		"is not one of Manager": {"Owner"},
		"names no key":          {"Reader", "--only-key", ""},
		"cannot be used with":   {"Reader", "--only-key", "a", "--only-key-ring", "default"},
		"is not a time such as": {"Reader", "--until", "tomorrow"},
		"is in the past":        {"Reader", "--until", "0001-01-01T00:00:00Z"}, // Go's zero time means "no end" in other places
		"before 2201":           {"Reader", "--until", "9999-12-31"},
		"the value is blank":    {"Reader", "--only-key-ring", ""},
	} {
		f.mustExit(command.ExitUsage, want, "", append(create, args...)...)
	}
	f.env[command.EnvAPIKey] = "deleted"
	f.mustFail(command.HintLostAPIKeys, "", "kms", "key", "list")
}

// serveBulkImport serves bulk imports. It rejects a call that has a key with this name.
func (f *fakeNode) serveBulkImport(rejected string) (calls *[]int) {
	calls = new([]int)
	f.mux.HandleFunc("POST /api/v2/bulk/keys", func(w http.ResponseWriter, r *http.Request) {
		var body struct {
			Resources []struct {
				ID, Name string
				Payload  []byte
			}
		}
		if err := json.NewDecoder(r.Body).Decode(&body); err != nil {
			f.t.Error(err)
		}
		for _, k := range body.Resources {
			if k.Name == rejected {
				w.WriteHeader(http.StatusConflict)
				_, _ = fmt.Fprint(w, `{"resources":[{"errorMsg":"Conflict: another key has that alias","reasons":[{"code":"KEY_ALIAS_NOT_UNIQUE_ERR","status":409}]}]}`)
				return
			}
		}
		*calls = append(*calls, len(body.Resources))
		w.WriteHeader(http.StatusCreated)
		_, _ = fmt.Fprint(w, `{"resources":[]}`)
	})
	return calls
}

func writeBulkFile(t *testing.T, lines ...string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "keys.jsonl")
	mustWrite(t, path, strings.Join(lines, "\n")+"\n")
	return path
}

func TestBulkImportSendsAThousandKeysAtATime(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	f.serveKMS()
	calls := f.serveBulkImport("none")
	lines := make([]string, 2500)
	for n := range lines {
		lines[n] = fmt.Sprintf(`{"name":"key-%d"}`, n)
	}
	ids := filepath.Join(t.TempDir(), "made.jsonl")
	code, out, errs := f.run(t.Context(), "", "kms", "import", "--bulk", writeBulkFile(t, lines...), "--ids", ids)
	if code != command.ExitDone || errs != "" || !strings.Contains(out, "2,500 keys imported.") || !strings.Contains(out, " 80%   imported 2,000 of 2,500 keys") {
		t.Errorf("exit code %d: %s%s", code, out, errs)
	}
	if fmt.Sprint(*calls) != "[1000 1000 500]" {
		t.Errorf("calls of %v keys", *calls)
	}
	made, err := os.ReadFile(ids)
	if err != nil || strings.Count(string(made), "\n") != 2500 || !strings.HasPrefix(string(made), `{"name":"key-0","id":"`) {
		t.Errorf("the ids: %v, %.80s", err, made)
	}
	f.mustFail("exists already", "", "kms", "import", "--bulk", writeBulkFile(t, lines...), "--ids", ids)
}

func TestFailedBulkImportNamesTheLineToResumeAt(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	f.serveKMS()
	calls := f.serveBulkImport("key-1500")
	lines := make([]string, 2500)
	for n := range lines {
		lines[n] = fmt.Sprintf(`{"name":"key-%d"}`, n)
	}
	code, _, errs := f.run(t.Context(), "", "kms", "import", "--bulk", writeBulkFile(t, lines...))
	if code != command.ExitFailed || !strings.Contains(errs, "lines 1001 to 2000") || !strings.Contains(errs, "--from 1001") {
		t.Errorf("exit code %d: %s", code, errs)
	}
	f.mustFail("lines 1003 to 2002", "", "kms", "import", "--bulk", writeBulkFile(t, append([]string{"", ""}, lines...)...), "--from", "1003")
	lines[1500] = `{"name":"mended"}`
	if code, _, errs := f.run(t.Context(), "", "kms", "import", "--bulk", writeBulkFile(t, lines...), "--from", "1001"); code != command.ExitDone {
		t.Errorf("exit code %d: %s", code, errs)
	}
	if fmt.Sprint(*calls) != "[1000 1000 500]" {
		t.Errorf("calls of %v keys", *calls)
	}
}

func TestBulkImportNeedsARole(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	f.serveKMS()
	f.mux.HandleFunc("POST /api/v2/bulk/keys", func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(http.StatusForbidden)
		_, _ = fmt.Fprint(w, `{"resources":[{"errorMsg":"Forbidden"}]}`)
	})
	f.mustFail("No key of these lines was created: the API key has no permission for this", "", "kms", "import", "--bulk", writeBulkFile(t, `{"name":"one"}`))
}

func TestBulkImportWithUnknownOutcome(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	f.serveKMS()
	f.mux.HandleFunc("POST /api/v2/bulk/keys", func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) })
	code, out, errs := f.run(t.Context(), "", "kms", "import", "--bulk", writeBulkFile(t, `{"name":"one"}`))
	if code != command.ExitFailed || strings.Contains(out, "made") || !strings.Contains(errs, "Either all keys of these lines were created, or none") {
		t.Errorf("exit code %d: %s%s", code, out, errs)
	}
}

func TestABulkFileIsCheckedBeforeAnythingIsSent(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	f.serveKMS()
	calls := f.serveBulkImport("none")
	for name, tc := range map[string]struct {
		lines    []string
		wantText string
	}{
		"not JSON":          {[]string{`{"name":"one"}`, `two`}, "line 2"},
		"an unknown field":  {[]string{`{"name":"one","title":"x"}`}, `unknown field "title"`},
		"no name":           {[]string{`{"name":"one"}`, `{"payload":"AAAA"}`}, "line 2"},
		"not base64":        {[]string{`{"name":"one","payload":"*"}`}, "line 1"},
		"an empty payload":  {[]string{`{"name":"one","payload":""}`}, "payload is empty"},
		"a payload of null": {[]string{`{"name":"one","payload":null}`}, "payload is empty"},
		"a blank in a name": {[]string{`{"name":"one"}`, ``, `{"name":"two "}`}, "line 3"},
		"a short root key":  {[]string{`{"name":"one","payload":"AAAA"}`}, "want 16, 24 or 32"},
		"a wrong ID":        {[]string{`{"name":"one","id":"7"}`}, "not the UUID"},
		"an alias twice":    {[]string{`{"name":"one","aliases":["a1"]}`, `{"name":"two","aliases":["a1"]}`}, "on line 1 has the alias"},
		"a text for a list": {[]string{`{"name":"one","aliases":"a1"}`}, `field "aliases" must be a list`},
		"two on a line":     {[]string{`{"name":"one"}{"name":"two"}`}, "more than one"},
		"an endless line":   {[]string{`{"name":"one"}`, `{"name":"` + strings.Repeat("x", 100<<10) + `"}`}, "line 2"},
	} {
		t.Run(name, func(t *testing.T) {
			code, _, errs := f.run(t.Context(), "", "kms", "import", "--bulk", writeBulkFile(t, tc.lines...))
			if code != command.ExitFailed || !strings.Contains(errs, tc.wantText) || !strings.Contains(errs, "Nothing was sent") {
				t.Errorf("exit code %d: %s", code, errs)
			}
		})
	}
	f.mustExit(command.ExitUsage, "--bulk is missing", "", "kms", "import")
	if len(*calls) != 0 {
		t.Errorf("something was sent: %v", *calls)
	}
}

// TestAFreedAliasLeadsToNoOtherKey checks a word that was the alias of a deleted key, and is the
// name of another key.
func TestAFreedAliasLeadsToNoOtherKey(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	f.serveKMS()
	host, _, _ := strings.Cut(f.env[command.EnvAddress], ":")
	f.mux.HandleFunc("GET "+host+"/api/v2/keys", func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, `{"resources":[{"id":"orders","name":"shop","state":1},{"id":"old","name":"old shop","aliases":["shop"],"state":5}]}`)
	})
	f.mustExit(command.ExitUsage, "\n  old  old shop  destroyed", "data", "kms", "key", "wrap", "shop", "--in", "-")
}

func TestAnAmbiguousWordChangesNoKey(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	f.serveKMS()
	host, _, _ := strings.Cut(f.env[command.EnvAddress], ":")
	f.mux.HandleFunc("GET "+host+"/api/v2/keys", func(w http.ResponseWriter, _ *http.Request) { // the host makes it win over serveKMS
		_, _ = io.WriteString(w, `{"resources":[{"id":"5d4c2a1e","name":"orders","state":1},{"id":"other","name":"shop","aliases":["orders"],"state":1}]}`)
	})
	for _, args := range []string{"key delete orders --yes", "key rotate orders", "apikey create --name shop --role Reader --only-key orders"} {
		f.mustExit(command.ExitUsage, "\n  other  shop  active", "", strings.Fields("kms "+args)...)
	}
}
