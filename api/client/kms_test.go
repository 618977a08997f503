package client

import (
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"
)

// fakeKMS answers like the key interface. It accepts only the last token that it issued.
type fakeKMS struct {
	mu           sync.Mutex
	tokensIssued int
	validToken   string
	requests     []string // "METHOD path?query body"
	handle       func(w http.ResponseWriter, r *http.Request)
}

func (f *fakeKMS) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if r.URL.Path == tokenPath {
		if err := r.ParseForm(); err != nil || r.Form.Get("grant_type") != apiKeyGrant || r.Form.Get("apikey") != "secret" {
			w.WriteHeader(http.StatusBadRequest)
			_, _ = io.WriteString(w, `{"errorCode":"BXNIM0415E","errorMessage":"Provided API key could not be found."}`)
			return
		}
		f.tokensIssued++
		f.validToken = "token" + string(rune('0'+f.tokensIssued))
		_ = json.NewEncoder(w).Encode(map[string]any{"access_token": f.validToken, "token_type": "Bearer", "expires_in": 3600})
		return
	}
	if r.Header.Get("Authorization") != "Bearer "+f.validToken || r.Header.Get("bluemix-instance") != "instance" {
		w.WriteHeader(http.StatusUnauthorized)
		_, _ = io.WriteString(w, `{"resources":[{"errorMsg":"Unauthorized","reasons":[{"code":"UNAUTHORIZED_ERR","message":"expired","status":401}]}]}`)
		return
	}
	body, _ := io.ReadAll(r.Body)
	f.requests = append(f.requests, strings.TrimSpace(r.Method+" "+r.URL.String()+" "+string(body)))
	f.handle(w, r)
}

func respondWithKey(w http.ResponseWriter, _ *http.Request) {
	_, _ = io.WriteString(w, `{"metadata":{"collectionType":"`+keyMIME+`","collectionTotal":1},"resources":[{"id":"k1","name":"orders","state":1,"extractable":false,"crn":"crn:1"}]}`)
}

func newKMSClient(t *testing.T, f *fakeKMS, apiKey string) *KMS {
	t.Helper()
	ca := newCA(t)
	k, err := NewKMS(KMSConfig{Config: Config{Addresses: []string{ca.serveNode(f)}, CAFile: ca.File}, APIKey: apiKey, Instance: "instance"})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(k.Close)
	return k
}

func TestKMSRequests(t *testing.T) {
	f := &fakeKMS{handle: respondWithKey}
	k := newKMSClient(t, f, "secret")
	ctx := t.Context()
	wrapped := func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, `{"plaintext":"AQID","ciphertext":"eyJ9","keyVersion":{"id":"v1"}}`)
	}
	key := func(got Key, err error) {
		t.Helper()
		if err != nil || got.ID != "k1" || got.State != KeyActive || got.CRN != "crn:1" {
			t.Errorf("got %+v, %v", got, err)
		}
	}
	key(k.Create(ctx, CreateKeyRequest{Name: "orders"}))
	key(k.Create(ctx, CreateKeyRequest{Name: "orders", Extractable: true, Payload: []byte{1, 2, 3}}))
	key(k.Get(ctx, "k1"))
	key(k.Metadata(ctx, "an alias"))
	key(k.Delete(ctx, "k1", true))
	key(k.Restore(ctx, "k1"))
	key(k.RestoreMaterial(ctx, "k1", []byte{1, 2, 3}, "eyJ9", "context"))
	key(k.RestoreMaterial(ctx, "k1", []byte{1, 2, 3}, ""))
	root := false
	if got, err := k.List(ctx, ListOptions{Limit: 5, Offset: 10, Search: "a b", States: []int{1, 5}, Extractable: &root}); err != nil || len(got) != 1 {
		t.Errorf("got %+v, %v", got, err)
	}
	f.handle = wrapped
	if got, err := k.Wrap(ctx, "k1", []byte{1, 2, 3}, "context"); err != nil || got.Ciphertext != "eyJ9" || got.KeyVersion.ID != "v1" {
		t.Errorf("got %+v, %v", got, err)
	}
	if got, err := k.Wrap(ctx, "k1", nil); err != nil || string(got.Plaintext) != "\x01\x02\x03" {
		t.Errorf("got %+v, %v", got, err)
	}
	if got, err := k.Unwrap(ctx, "k1", "eyJ9", "context"); err != nil || string(got.Plaintext) != "\x01\x02\x03" {
		t.Errorf("got %+v, %v", got, err)
	}
	want := []string{
		`POST /api/v2/keys {"metadata":{"collectionType":"` + keyMIME + `","collectionTotal":1},"resources":[{"type":"` + keyMIME + `","name":"orders","extractable":false}]}`,
		`POST /api/v2/keys {"metadata":{"collectionType":"` + keyMIME + `","collectionTotal":1},"resources":[{"type":"` + keyMIME + `","name":"orders","extractable":true,"payload":"AQID"}]}`,
		`GET /api/v2/keys/k1`,
		`GET /api/v2/keys/an%20alias/metadata`,
		`DELETE /api/v2/keys/k1?force=true`,
		`POST /api/v2/keys/k1/restore`,
		`POST /api/v2/keys/k1/restore {"metadata":{"collectionType":"` + keyMIME + `","collectionTotal":1},"resources":[{"payload":"AQID","ciphertext":"eyJ9","aad":["context"]}]}`,
		`POST /api/v2/keys/k1/restore {"metadata":{"collectionType":"` + keyMIME + `","collectionTotal":1},"resources":[{"payload":"AQID"}]}`,
		`GET /api/v2/keys?extractable=false&limit=5&offset=10&search=escape%3Aa+b%2C&state=1%2C5`,
		`POST /api/v2/keys/k1/actions/wrap {"plaintext":"AQID","aad":["context"]}`,
		`POST /api/v2/keys/k1/actions/wrap {}`,
		`POST /api/v2/keys/k1/actions/unwrap {"ciphertext":"eyJ9","aad":["context"]}`,
	}
	if len(f.requests) != len(want) {
		t.Fatalf("%d calls: %q", len(f.requests), f.requests)
	}
	for i := range want {
		if f.requests[i] != want[i] {
			t.Errorf("call %d was\n%s\nwant\n%s", i, f.requests[i], want[i])
		}
	}
	if f.tokensIssued != 1 {
		t.Errorf("the client requested %d tokens", f.tokensIssued)
	}
}

func TestTokenRenewal(t *testing.T) {
	f := &fakeKMS{handle: respondWithKey}
	k := newKMSClient(t, f, "secret")
	clock := time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)
	k.now = func() time.Time { return clock }
	for i, step := range []struct {
		before func()
		tokens int
	}{
		{func() {}, 1},
		{func() { clock = clock.Add(58 * time.Minute) }, 1},
		{func() { clock = clock.Add(2 * time.Minute) }, 2},
		{func() { f.validToken = "restarted" }, 3},
	} {
		step.before()
		if _, err := k.Get(t.Context(), "k1"); err != nil {
			t.Fatal(err)
		}
		if f.tokensIssued != step.tokens {
			t.Errorf("step %d: %d tokens, want %d", i, f.tokensIssued, step.tokens)
		}
	}
}

func TestKMSErrors(t *testing.T) {
	f := &fakeKMS{handle: func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(http.StatusConflict)
		_, _ = io.WriteString(w, `{"resources":[{"errorMsg":"Conflict","reasons":[{"code":"MASTER_KEY_ROTATION_IN_PROGRESS","message":"later","status":409}]}]}`)
	}}
	_, err := newKMSClient(t, f, "secret").Create(t.Context(), CreateKeyRequest{Name: "orders"})
	var got *KMSError
	if !errors.As(err, &got) || got.Status != 409 || !HasReason(err, "MASTER_KEY_ROTATION_IN_PROGRESS") || HasReason(err, "OTHER") {
		t.Errorf("got %v", err)
	}
	_, err = newKMSClient(t, f, "wrong").Get(t.Context(), "k1")
	if !errors.As(err, &got) || got.Status != 400 || !strings.Contains(err.Error(), "could not be found") {
		t.Errorf("got %v", err)
	}
	f.handle = func(w http.ResponseWriter, _ *http.Request) { http.Error(w, "oops", 500) }
	if _, err = newKMSClient(t, f, "secret").Get(t.Context(), "k1"); !errors.As(err, &got) || got.Status != 500 {
		t.Errorf("got %v", err)
	}
	f.handle = func(w http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(w, `{"resources":[]}`) }
	if _, err = newKMSClient(t, f, "secret").Get(t.Context(), "k1"); err == nil {
		t.Error("an answer without a key is no error")
	}
}

// TestRecoveryNodesAreSkipped checks that the client uses the next node if the first one is a
// recovery node. If all nodes fail, the error must be that of the operational nodes.
func TestRecoveryNodesAreSkipped(t *testing.T) {
	ca := newCA(t)
	recovery := ca.serveNode(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(http.StatusForbidden)
		_, _ = io.WriteString(w, `{"resources":[{"errorMsg":"Forbidden","reasons":[{"code":"`+ReasonRecoveryUnit+`","message":"a recovery crypto unit","status":403}]}]}`)
	}))
	down := closedAddress(t)
	unreachable := func(err error) bool {
		var u *UnreachableError
		return errors.As(err, &u) && len(u.Attempts) == 1
	}
	for name, c := range map[string]struct {
		addresses []string
		expected  func(error) bool
	}{
		"an operational node comes next": {[]string{recovery, ca.serveNode(&fakeKMS{handle: respondWithKey})}, func(err error) bool { return err == nil }},
		"the operational node is down":   {[]string{recovery, down}, unreachable},
		"there are recovery nodes only":  {[]string{recovery, recovery}, func(err error) bool { return HasReason(err, ReasonRecoveryUnit) }},
	} {
		k, err := NewKMS(KMSConfig{Config: Config{Addresses: c.addresses, CAFile: ca.File, Timeout: 3 * time.Second}, APIKey: "secret", Instance: "instance"})
		if err != nil {
			t.Fatal(err)
		}
		defer k.Close()
		if _, err := k.Get(t.Context(), "k1"); !c.expected(err) {
			t.Errorf("%s: the error is %v", name, err)
		}
	}
}

func TestNewKMSNeedsAPIKeyAndInstance(t *testing.T) {
	ca := newCA(t)
	good := Config{Addresses: []string{"localhost:8443"}, CAFile: ca.File}
	for _, c := range []KMSConfig{{Config: good, Instance: "i"}, {Config: good, APIKey: "a"}, {APIKey: "a", Instance: "i"}} {
		var wrong *ConfigError
		if _, err := NewKMS(c); !errors.As(err, &wrong) {
			t.Errorf("got %v", err)
		}
	}
}

// TestCreateManyIsRepeatedAfterALostResponse checks that the repetition has the same ids and
// correlation id, so that the cluster recognizes it.
func TestCreateManyIsRepeatedAfterALostResponse(t *testing.T) {
	const exists = `{"resources":[{"errorMsg":"Conflict","reasons":[{"code":"KEY_ID_NOT_UNIQUE_ERR","message":"there","status":409}]}]}`
	lose := func(w http.ResponseWriter) { panic(http.ErrAbortHandler) }
	answer := func(status int, body string) func(http.ResponseWriter) {
		return func(w http.ResponseWriter) {
			w.WriteHeader(status)
			_, _ = io.WriteString(w, body)
		}
	}
	conflict := answer(http.StatusConflict, exists)
	unknown := answer(http.StatusServiceUnavailable, strings.Replace(exists, "KEY_ID_NOT_UNIQUE_ERR", reasonOutcomeUnknown, 1))
	created := answer(http.StatusCreated, `{"resources":[]}`)
	for name, tc := range map[string]struct {
		answers []func(http.ResponseWriter)
		ok      bool
		unknown bool
	}{
		"done at once":                     {[]func(http.ResponseWriter){created}, true, false},
		"lost, and then done":              {[]func(http.ResponseWriter){lose, created}, true, false},
		"lost, under way, and then done":   {[]func(http.ResponseWriter){lose, unknown, created}, true, false},
		"lost, and an id is taken":         {[]func(http.ResponseWriter){lose, conflict}, false, false},
		"lost, and the role has ended":     {[]func(http.ResponseWriter){lose, answer(http.StatusForbidden, exists)}, false, true},
		"always lost":                      {[]func(http.ResponseWriter){lose}, false, true},
		"no node knows whether it is done": {[]func(http.ResponseWriter){unknown}, false, true},
		"somebody else has these ids":      {[]func(http.ResponseWriter){conflict}, false, false},
	} {
		t.Run(name, func(t *testing.T) {
			f, sent := &fakeKMS{}, map[string]bool{}
			f.handle = func(w http.ResponseWriter, r *http.Request) {
				if sent[r.Header.Get("Correlation-Id")] = true; len(sent) != 1 {
					t.Errorf("the request was sent with different correlation ids: %v", sent)
				}
				next := tc.answers[0]
				if len(tc.answers) > 1 {
					tc.answers = tc.answers[1:]
				}
				next(w)
			}
			k := newKMSClient(t, f, "secret")
			ids, err := k.CreateMany(t.Context(), []BulkKey{{CreateKeyRequest: CreateKeyRequest{Name: "a"}},
				{ID: "mine", CreateKeyRequest: CreateKeyRequest{Name: "b"}}})
			if (err == nil) != tc.ok || errors.Is(err, ErrOutcomeUnknown) != tc.unknown {
				t.Fatalf("CreateMany returns the ids %v and the error %v", ids, err)
			}
			if tc.ok && (len(ids) != 2 || ids[1] != "mine") {
				t.Errorf("CreateMany returns the ids %v", ids)
			}
			var first string
			for _, call := range f.requests {
				body := strings.TrimPrefix(call, "POST /api/v2/bulk/keys ")
				var sent collection[bulkKeyResource]
				if err := json.Unmarshal([]byte(body), &sent); err != nil || len(sent.Resources) != 2 {
					t.Fatalf("the body of %s does not have two keys: %v", call, err)
				}
				if first == "" {
					first = body
				}
				if body != first {
					t.Errorf("the repeated request has other ids: %s and %s", first, body)
				}
			}
		})
	}
}
