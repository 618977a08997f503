package client

import (
	"fmt"
	"net/http"
	"testing"
)

func refuseWithReason(w http.ResponseWriter, status int, code string) {
	w.WriteHeader(status)
	fmt.Fprintf(w, `{"resources":[{"errorMsg":"no","reasons":[{"code":%q}]}]}`, code)
}

func TestTheClientWaitsForTheRateOfAKeyRingButNotForever(t *testing.T) {
	t.Parallel()
	f := &fakeKMS{}
	f.handle = func(w http.ResponseWriter, _ *http.Request) {
		if w.Header().Set("Retry-After", "1"); len(f.requests) > 1 {
			w.Header().Set("Retry-After", "90")
		}
		refuseWithReason(w, http.StatusTooManyRequests, ReasonKeyRingRate)
	}
	if err := newKMSClient(t, f, "secret").Rotate(t.Context(), "k1", nil); !HasReason(err, ReasonKeyRingRate) || len(f.requests) != 2 {
		t.Errorf("%d requests, error %v", len(f.requests), err)
	}
}

func TestKeyRingsAreCompleteWithAndWithoutCursors(t *testing.T) {
	for _, pages := range []map[string]string{
		{"": `{"resources":[{"id":"a"},{"id":"b"}]}`},
		{"start": `{"metadata":{"nextCursor":"2"},"resources":[{"id":"a"}]}`, "2": `{"resources":[{"id":"b"}]}`},
	} {
		f := &fakeKMS{handle: func(w http.ResponseWriter, r *http.Request) {
			if page, ok := pages[r.URL.Query().Get("cursor")]; ok {
				fmt.Fprint(w, page)
			} else {
				refuseWithReason(w, http.StatusBadRequest, "BAD_QUERY_PARAM_ERR")
			}
		}}
		if rings, err := newKMSClient(t, f, "secret").KeyRings(t.Context()); err != nil || len(rings) != 2 {
			t.Errorf("the key rings are %v, error %v", rings, err)
		}
	}
}
