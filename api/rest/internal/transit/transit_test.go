package transit

import (
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"net/http/httptest"
	"strings"
	"testing"

	"tumbler/api/rest/internal/route"
	"tumbler/kms"
)

// FuzzVersioned: a ciphertext, signature or HMAC has only one spelling.
func FuzzVersioned(f *testing.F) {
	for _, text := range []string{"vault:v1:AAAA", "vault:v01:AAAA", "vault:v0:", "1:AAAA", "vault:v4294967297:AA==", "vault:v1:AA\nAA", "vault:v2:AB=="} {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		item, err := parseVersioned("field", text, base64.StdEncoding)
		if err == nil && (item.Version == 0 || fmt.Sprintf("vault:v%d:%s", item.Version, base64.StdEncoding.EncodeToString(item.Data)) != text) {
			t.Errorf("%q is read as %+v", text, item)
		}
	})
}

// FuzzLoose: a number other than 0 comes only from a text that has its digits.
func FuzzLoose(f *testing.F) {
	for _, text := range []string{`7`, `"7"`, `""`, `null`, `-1`, `4294967297`, `1.5`, `"true"`, `[1]`} {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		var number loose[uint32]
		if number.UnmarshalJSON([]byte(text)) == nil && number.value != 0 && !strings.Contains(text, `\`) &&
			strings.Trim(text, "\"'` \t\r\n") != fmt.Sprint(number.value) {
			t.Errorf("%q is read as %d", text, number.value)
		}
	})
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
		{"keys/a", kms.ActionCreate, new(signRequest), 1, 1},
	} {
		r := httptest.NewRequest("POST", transitPrefix+c.path, strings.NewReader(`{"batch_input":[{}`+strings.Repeat(",{}", c.items-1)+"]}"))
		if err := Protocol(nil, "").DecodeBody(r, route.RequiredBody, c.in); err != nil {
			t.Fatal(err)
		}
		if got := cost(r, c.action, c.in); got != c.want {
			t.Errorf("%s with %d items costs %d", c.path, c.items, got)
		}
	}
}

// FuzzBatch checks that a batch is refused as the caller's mistake, or has all items of the list.
func FuzzBatch(f *testing.F) {
	for _, list := range []string{`[{"ciphertext":"vault:v1:","context":"AAAA"},{}]`, `[{"a":1}]`, `[1]`, `[]`, `null`, `{}`} {
		f.Add(list)
	}
	f.Fuzz(func(t *testing.T, list string) {
		var got batch[cipherItem]
		var want []json.RawMessage
		err, notList := got.UnmarshalJSON([]byte(list)), json.Unmarshal([]byte(list), &want)
		if err == nil && (notList != nil || len(got) != len(want) || len(got) > kms.MaxItems) {
			t.Errorf("%q is read as %d items", list, len(got))
		}
		if _, isKnown := errors.AsType[*kms.Error](explainItem(err, nil)); err != nil && notList == nil && !isKnown {
			t.Errorf("for %q the error is %v", list, err)
		}
	})
}

// TestNullIsNoInput checks that null counts as a missing plaintext or input. For a context in a
// batch it still means "no context": ciphertexts were made that way.
func TestNullIsNoInput(t *testing.T) {
	decode := func(body string, into any) {
		r := httptest.NewRequest("POST", transitPrefix+"encrypt/a", strings.NewReader(body))
		if err := Protocol(nil, "").DecodeBody(r, route.RequiredBody, into); err != nil {
			t.Fatal(err)
		}
	}
	var encrypt encryptRequest
	decode(`{"plaintext":null,"context":"AAAA","batch_input":[{"plaintext":null},{"plaintext":"","context":null}]}`, &encrypt)
	if items := encrypt.Batch; encrypt.Plaintext != nil || items[0].Plaintext != nil || items[1].Plaintext == nil || len(items[1].or(encrypt.binding).Context) > 0 {
		t.Errorf("the request is read as %#v", encrypt)
	}
	var sign signRequest
	decode(`{"input":null}`, &sign)
	if _, err := sign.toSign(sign.signedItem); err == nil {
		t.Error("null would be signed")
	}
}
