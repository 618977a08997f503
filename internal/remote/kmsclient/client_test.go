package kmsclient

import (
	"errors"
	"io"
	"net/http"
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

// statuses answers each GET with the next of them, and each POST with a token.
type statuses []int

func (s *statuses) Do(r *http.Request) (*http.Response, error) {
	answer := &http.Response{StatusCode: http.StatusOK, Body: io.NopCloser(strings.NewReader(`{"access_token":"a","expires_in":600}`))}
	if r.Method == http.MethodGet {
		answer.StatusCode, *s = (*s)[0], (*s)[1:]
	}
	return answer, nil
}

func TestACallRenewsItsTokenOnceAlsoAfterWaiting(t *testing.T) {
	for want, rest := range map[int]statuses{0: {429, 401, 200}, 401: {401, 429, 401}, 429: {429, 429, 429, 429}} {
		c := &Client{http: &rest, bearer: NewCache[string]()}
		if err := c.Call(t.Context(), Request{Method: http.MethodGet}, nil); RefusalIn(err).Status != want || len(rest) > 0 {
			t.Errorf("want the refusal %d, got %v with the answers %v left", want, err, rest)
		}
	}
}
