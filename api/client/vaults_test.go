package client

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"testing"
)

func TestAChangeWhoseAnswerIsLostIsNeverReportedAsFailed(t *testing.T) {
	for name, tc := range map[string]struct {
		etag         string
		second, sent int // status of the second answer, and number of requests
		want         error
	}{
		"the first request has not arrived":   {`"1"`, http.StatusOK, 2, nil},
		"the first request may have worked":   {`"1"`, http.StatusPreconditionFailed, 2, ErrOutcomeUnknown},
		"a second request would rotate again": {"", http.StatusOK, 1, ErrOutcomeUnknown},
	} {
		t.Run(name, func(t *testing.T) {
			f := &fakeKMS{}
			f.handle = func(w http.ResponseWriter, _ *http.Request) {
				if len(f.requests) == 1 {
					panic(http.ErrAbortHandler)
				}
				w.WriteHeader(tc.second)
				_, _ = io.WriteString(w, `{"errors":[{"code":"IF_MATCH_FAILED_ERR","message":"changed"}]}`)
			}
			_, err := newKMSClient(t, f, "secret").ManagedKeys().Do(t.Context(), "k1", ActionRotate, ChangeOptions{ETag: tc.etag})
			f.mu.Lock()
			defer f.mu.Unlock()
			if !errors.Is(err, tc.want) || len(f.requests) != tc.sent {
				t.Errorf("%d requests, and the error %v", len(f.requests), err)
			}
		})
	}
}

func TestAListHasAllPages(t *testing.T) {
	f := &fakeKMS{handle: func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprintf(w, `{"total_count":3,"vaults":[{"id":%q}]}`, r.FormValue("offset"))
	}}
	if all, err := newKMSClient(t, f, "secret").Vaults().List(t.Context(), nil); err != nil || len(all) != 3 || all[2].ID != "2" {
		t.Errorf("got %+v, %v", all, err)
	}
}

// The second page is empty. A node of an older release may take over at any page.
func TestListsFollowCursorsOrFallBackToOffsets(t *testing.T) {
	for _, refused := range []string{"none", "start", "third"} {
		k := newKMSClient(t, &fakeKMS{handle: func(w http.ResponseWriter, r *http.Request) {
			at := r.FormValue("cursor")
			if at == refused || at == "" && refused == "none" {
				w.WriteHeader(http.StatusBadRequest)
				fmt.Fprintf(w, `{"errors":%s,"resources":[{"errorMsg":"bad","reasons":%[1]s}]}`, `[{"code":"BAD_QUERY_PARAM_ERR","message":"bad"}]`)
				return
			}
			const a, b = `{"id":"a"}`, `{"id":"b"}`
			page := map[string]string{"start": a, "third": b, "": a, "0": a, "1": b}[at+r.FormValue("offset")]
			next := map[string]string{"start": "second", "second": "third"}[at]
			fmt.Fprintf(w, `{"total_count":2,"managed_keys":[%s],"next_cursor":%q,"resources":[%[1]s],"metadata":{"nextCursor":%[2]q}}`, page, next)
		}}, "secret")
		got := ""
		keys, err := k.ManagedKeys().List(t.Context(), nil)
		for _, key := range keys {
			got += key.ID
		}
		for o, failed := range k.AllKMIPObjects(t.Context(), "first", KMIPObjectQuery{}) {
			got, err = got+o.ID, errors.Join(err, failed)
		}
		if got != "abab" || err != nil {
			t.Errorf("with the cursor %s refused: got %q, %v", refused, got, err)
		}
	}
}
