package kmsclient

import (
	"errors"
	"strings"
	"testing"

	"tumbler/keystore/endpoint"
)

// FuzzAnswer checks that an error has nothing from an answer but one harmless word.
func FuzzAnswer(f *testing.F) {
	f.Add(200, []byte(`{"resources":[{"id":"a","state":1,"keyVersion":{"id":"b"}}]}`))
	f.Add(409, []byte(`{"resources":[{"errorMsg":"x","reasons":[{"code":"REQ_TOO_EARLY_ERR"}]}]}`))
	f.Add(400, []byte(`{"resources":[{"reasons":[{"code":"call\nthis number"}]}]}`))
	f.Fuzz(func(t *testing.T, status int, body []byte) {
		err := decodeAnswer(status, body, new(Collection[struct{ ID string }]))
		r, refused := errors.AsType[Refusal](err)
		if refused == (status/100 == 2) || r.Code != "" && !endpoint.IsWord(r.Code) || err != nil && strings.Contains(err.Error(), "\n") {
			t.Fatalf("status %d: %v", status, err)
		}
	})
}
