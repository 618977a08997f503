package kmsapi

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
		err := decodeAnswer(status, body, new(collection[rootKey]))
		r, refused := errors.AsType[refusal](err)
		if refused == (status/100 == 2) || r.code != "" && !endpoint.IsWord(r.code) || err != nil && strings.Contains(err.Error(), "\n") {
			t.Fatalf("status %d: %v", status, err)
		}
	})
}

func FuzzMark(f *testing.F) {
	f.Add("p-3-v2-00ab0c")
	f.Add("p-03-v2-ab0c and more")
	f.Fuzz(func(t *testing.T, text string) {
		if m, ok := parseMark(text, "p-"); ok && "p-"+m.String() != text {
			t.Fatalf("%q is read as %v", text, m)
		}
	})
}
