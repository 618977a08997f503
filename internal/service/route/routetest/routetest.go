// Package routetest helps to test the bodies of a protocol.
package routetest

import (
	"bytes"
	"encoding/json"
	"net/http/httptest"
	"strings"
	"testing"

	"tumbler/internal/service/route"
)

// CheckRoundTrip checks that a body that p accepts as an In has only known fields, and encodes to a
// body with the same content.
func CheckRoundTrip[In any](t *testing.T, p *route.Protocol, body string) {
	t.Helper()
	read := func(body []byte) (string, error) {
		var in In
		if err := p.DecodeBody(httptest.NewRequest("POST", "/", bytes.NewReader(body)), route.RequiredBody, &in); err != nil {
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
