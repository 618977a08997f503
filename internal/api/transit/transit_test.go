package transit

import (
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"net/http/httptest"
	"reflect"
	"strings"
	"testing"
	"time"

	"tumbler/kms"
)

// FuzzVersioned: what is read as a ciphertext, signature or HMAC names a version. 0 would mean the
// current one.
func FuzzVersioned(f *testing.F) {
	for _, text := range []string{"vault:v1:AAAA", "vault:v01:AAAA", "vault:v0:", "1:AAAA", "vault:v4294967297:AA==", "vault:v1:AA\nAA", "vault:v2:AB=="} {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		for _, field := range []string{"ciphertext", "hmac"} {
			item, err := parseVersioned(field, text, base64.StdEncoding)
			if err != nil {
				continue
			}
			again, err := parseVersioned(field, formatVersioned(item, base64.StdEncoding), base64.StdEncoding)
			if item.Version == 0 || !strings.HasPrefix(text, "vault:v") || err != nil || fmt.Sprint(again) != fmt.Sprint(item) {
				t.Errorf("%q is read as %+v", text, item)
			}
		}
	})
}

// FuzzInput checks that a body is refused as the caller's mistake, or is valid JSON of which no
// item and no field is lost.
func FuzzInput(f *testing.F) {
	for _, text := range []string{
		`{"batch_input":[{"plaintext":"AA==","context":null},{},null],"key_version":"7","a":[1]}`, `{"batch_input":[1]}`, `{"type":true,"name":{}}`,
		`null`, `{} {}`, `{"nonce":1,"Nonce":2}`, `{"policies":"a,b","meta":{"a":"b"},"ttl":"3d"}`, `{"config":{"max_lease_ttl":1}}`, `{"a":1,}`,
	} {
		f.Add([]byte(text))
	}
	f.Fuzz(func(t *testing.T, text []byte) {
		var encrypt encryptRequest
		var token createTokenRequest
		for _, into := range []any{&encrypt, &token, new(signRequest), new(configureKeyRequest), new(enableMountRequest)} {
			var n notes
			var fields map[string]json.RawMessage
			if err := decodeInput(text, into, &n); err != nil {
				if !errors.Is(err, kms.ErrBadBody) {
					t.Errorf("for %q the error is %v", text, err)
				}
			} else if len(text) > 0 && (json.Unmarshal(text, &fields) != nil || len(fields) != len(n.given)+len(n.ignored)+len(n.replaced)) {
				t.Errorf("%q is read as %+v", text, n)
			} else if items := []any(nil); into == &encrypt && json.Unmarshal(fields["batch_input"], &items) == nil && len(items) != len(encrypt.Batch) {
				t.Errorf("%q is read as %d items", text, len(encrypt.Batch))
			}
		}
		if d, err := parseDuration("ttl", token.Lifetime); err == nil && orZero(d) < 0 {
			t.Errorf("%s is read as %v", token.Lifetime, *d)
		}
	})
}

func TestInputIsReadAsVaultReadsIt(t *testing.T) {
	var got encryptRequest
	var n notes
	err := decodeInput([]byte(`{"Plaintext":null,"context":1234,"key_version":"0x10","convergent_encryption":"t","name":"a","b":{},`+
		`"batch_input":[{"plaintext":"","context":null,"c":1},{"reference":7}]}`), &got, &n)
	want := encryptRequest{plainItem: plainItem{KeyVersion: 16, binding: binding{Context: optional("1234")}}, Convergent: true}
	want.Batch = []plainItem{{Plaintext: encoded{}, binding: binding{Context: optional{}}}, {referenced: referenced{"7"}}}
	if err != nil || !reflect.DeepEqual(got, want) || fmt.Sprint(n.ignored, n.replaced) != "[b] [name]" {
		t.Errorf("the request is read as %#v with %+v: %v", got, n, err)
	}
	for text, want := range map[string]time.Duration{`90`: 90 * time.Second, `"90"`: 90 * time.Second, `"2d"`: 48 * time.Hour, `"1h1.5s"`: time.Hour + time.Second, `""`: 0} {
		if got, err := parseDuration("", json.RawMessage(text)); err != nil || *got != want {
			t.Errorf("%s is read as %v: %v", text, got, err)
		}
	}
	for _, text := range []string{`-1`, `"-1h"`, `"4294967295d"`, `"99999999999"`, `[]`, `"d"`} {
		if _, err := parseDuration("", json.RawMessage(text)); err == nil {
			t.Errorf("%s is a duration", text)
		}
	}
}

func TestLongTransitCallsAreHeavy(t *testing.T) {
	for _, c := range []struct {
		path   string
		action kms.Action
		in     any
		items  int
		want   int64
	}{
		{"encrypt/a", kms.ActionWrap, new(encryptRequest), 100, 0}, {"encrypt/a", kms.ActionWrap, new(encryptRequest), 101, 1},
		{"decrypt/a", kms.ActionUnwrap, new(decryptRequest), 101, 1}, {"rewrap/a", kms.ActionRewrap, new(reencryptRequest), 101, 1},
		{"sign/a", kms.ActionKeySign, new(signRequest), 1, 0}, {"sign/a", kms.ActionKeySign, new(signRequest), 2, 1},
		{"verify/a", kms.ActionKeyVerify, new(signRequest), 2, 1}, {"hmac/a", kms.ActionKeyHMAC, new(signRequest), 101, 1},
		{"keys/a", kms.ActionCreate, new(named), 1, 1}, {"backup/a", kms.ActionExport, new(named), 1, 1},
	} {
		if err := decodeInput([]byte(`{"batch_input":[{}`+strings.Repeat(",{}", c.items-1)+"]}"), c.in, new(notes)); err != nil {
			t.Fatal(err)
		}
		if got := cost(httptest.NewRequest("POST", transitPrefix+c.path, nil), c.action, c.in); got != c.want {
			t.Errorf("%s with %d items costs %d", c.path, c.items, got)
		}
	}
}

// TestEachEndpointIsInEveryMount fails for a new endpoint whose first segment is not among verbs.
func TestEachEndpointIsInEveryMount(t *testing.T) {
	for _, e := range new(server).mountEndpoints() {
		rest := strings.TrimPrefix(e.Path, transitPrefix)
		if mount, path := splitMount("keys/a/" + rest); mount != "keys/a" || vaultPrefix+path != e.Path {
			t.Errorf("%s is split into %q and %q", rest, mount, path)
		}
		if verb, _, _ := strings.Cut(rest, "/"); checkMountPath("a/"+verb) == nil {
			t.Errorf("a mount can be named a/%s", verb)
		}
	}
}
