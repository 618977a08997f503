package route

import (
	"encoding/json"
	"errors"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"tumbler/kms"
)

// FuzzDecodeBody checks that a body is either refused as the caller's mistake, or is a JSON object.
func FuzzDecodeBody(f *testing.F) {
	for _, body := range []string{`{"a":["b"]}`, `{"a":1}`, `{"b":1}`, `{} {}`, `{}]`, `null`, ``, "\x00"} {
		f.Add(body)
	}
	f.Fuzz(func(t *testing.T, body string) {
		var in struct {
			A []string `json:"a"`
		}
		r := httptest.NewRequest("POST", "/", strings.NewReader(body))
		err := new(Protocol).DecodeBody(r, RequiredBody, &in)
		isObject := json.Valid([]byte(body)) && strings.TrimSpace(body)[0] == '{'
		if err == nil && !isObject || err != nil && !errors.Is(err, kms.ErrBadBody) {
			t.Errorf("for %q the error is %v", body, err)
		}
	})
}

func TestErrorNamesTheLimitOfTheBody(t *testing.T) {
	r := httptest.NewRequest("POST", "/", strings.NewReader(strings.Repeat(" ", 100)))
	r.Body = http.MaxBytesReader(nil, r.Body, 77)
	err := new(Protocol).DecodeBody(r, RequiredBody, new(Empty))
	if !errors.Is(err, kms.ErrBodyTooLarge) || !strings.Contains(err.Error(), "77 bytes") {
		t.Errorf("the error is %v", err)
	}
}
