package admin

import (
	"bytes"
	"context"
	"crypto/x509"
	"encoding/json"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"

	"tumbler/api/client"
	"tumbler/fsm"
)

// seedBodies returns a small body for every endpoint, and some invalid ones.
func seedBodies() []string {
	return []string{`{}`, `{"order":"MAA="}`, `{"approval":"MAMCAQE="}`, `{"number":1}`, `{"administrators":"MAA=","signatures":["MAA="]}`,
		`{"name":"orders","role":"Reader"}`, `{"ttl_seconds":1e3}`, `{"unit":3,"ttl_seconds":60}`, `{"paused":true,"rate":5000}`,
		`{"address":"localhost:1","token":"tumbler-join-"}`, `[`, `{"number":18446744073709551616}`, `{} {}`, `{}}`, `null`, "\x00"}
}

// leaderlessState is the state of a node that knows no leader.
type leaderlessState struct{ unavailableBackend }

func (leaderlessState) LocalView() (*fsm.View, error) { return nil, ErrNoLeader }

// FuzzRequests sends any body to every endpoint that takes one. The answer must be JSON, and never
// an internal error.
func FuzzRequests(f *testing.F) {
	for _, body := range seedBodies() {
		f.Add(body)
	}
	uri, err := url.Parse("tumbler://operator/alice")
	if err != nil {
		f.Fatal(err)
	}
	certificate := &x509.Certificate{URIs: []*url.URL{uri}}
	backend := (&fakeNode{}).backend()
	backend.State = leaderlessState{}
	server := New(backend)
	server.clientCertificate = func(context.Context) (*x509.Certificate, bool) { return certificate, false }
	fill := strings.NewReplacer("{digest}", strings.Repeat("ab", 32), "{number}", "1")
	var paths []string
	for _, call := range Routes() {
		if call.Method == "POST" {
			paths = append(paths, fill.Replace(call.Path))
		}
	}
	f.Fuzz(func(t *testing.T, body string) {
		for _, path := range paths {
			r := httptest.NewRequest("POST", client.AdminPrefix+path, strings.NewReader(body))
			r.Header.Set("Content-Type", "application/json")
			answer := httptest.NewRecorder()
			server.ServeHTTP(answer, r)
			if answer.Code == 500 || !json.Valid(answer.Body.Bytes()) {
				t.Errorf("%s with %q: %d %s", path, body, answer.Code, answer.Body)
			}
		}
	})
}

// FuzzBodies checks that an accepted body has only known fields, and encodes to the same JSON
// again.
func FuzzBodies(f *testing.F) {
	for _, body := range seedBodies() {
		f.Add(body)
	}
	f.Fuzz(func(t *testing.T, body string) {
		checkRoundTrip[client.SubmitOrderRequest](t, body)
		checkRoundTrip[client.ApprovalRequest](t, body)
		checkRoundTrip[client.SetAdministratorsRequest](t, body)
		checkRoundTrip[client.ZeroizeRequest](t, body)
		checkRoundTrip[client.JoinRequest](t, body)
		checkRoundTrip[client.RemoveMemberRequest](t, body)
		checkRoundTrip[client.TransferLeaderRequest](t, body)
		checkRoundTrip[client.CreateTokenRequest](t, body)
		checkRoundTrip[client.SetThrottleRequest](t, body)
		checkRoundTrip[client.EmptyRequest](t, body)
	})
}

func checkRoundTrip[In any](t *testing.T, body string) {
	t.Helper()
	read := func(body []byte) (string, error) {
		var in In
		r := httptest.NewRequest("POST", "/", bytes.NewReader(body))
		r.Header.Set("Content-Type", "application/json")
		if err := decodeBody(httptest.NewRecorder(), r, &in); err != nil {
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
	if strings.HasPrefix(first, "{}") {
		more = strings.Replace(first, "{", `{"no such field":0`, 1)
	}
	if _, err := read([]byte(more)); err == nil {
		t.Errorf("%s was accepted", more)
	}
}
