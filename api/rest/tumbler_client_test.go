package rest_test

import (
	"encoding/pem"
	"errors"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"tumbler/api/client"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/kms"
)

// tumblerClient returns the client of package api/client for the server at listener.
func (s *testServer) tumblerClient(listener *httptest.Server, secret string) *client.KMS {
	s.t.Helper()
	ca := filepath.Join(s.t.TempDir(), "ca.pem")
	block := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: listener.Certificate().Raw})
	if err := os.WriteFile(ca, block, 0o600); err != nil {
		s.t.Fatal(err)
	}
	c, err := client.NewKMS(client.KMSConfig{
		Config: client.Config{Addresses: []string{listener.URL}, CAFile: ca}, APIKey: secret, Instance: kms.FormatID(instance),
	})
	if err != nil {
		s.t.Fatal(err)
	}
	s.t.Cleanup(c.Close)
	return c
}

// TestTumblerClient calls the methods of client.KMS that create, use and delete keys.
func TestTumblerClient(t *testing.T) {
	s, ctx := newTestServer(t), t.Context()
	c := s.tumblerClient(s.listener, s.secret(kms.RoleManager))
	key := must[client.Key](t)(c.Create(ctx, client.CreateKeyRequest{Name: "own", Aliases: []string{"own-alias"}}))
	wrapped := must[client.WrapResult](t)(c.Wrap(ctx, "own-alias", []byte("a data key"), "aad"))
	if got := must[client.WrapResult](t)(c.Unwrap(ctx, key.ID, wrapped.Ciphertext, "aad")); string(got.Plaintext) != "a data key" {
		t.Fatalf("unwrapped %q", got.Plaintext)
	}
	for name, err := range map[string]error{
		"empty plaintext": errorOf(c.Wrap(ctx, key.ID, []byte{})),
		"empty payload":   errorOf(c.Create(ctx, client.CreateKeyRequest{Name: "own", Payload: []byte{}})),
		"aad not UTF-8":   errorOf(c.Wrap(ctx, key.ID, []byte("a data key"), "\xff")),
	} {
		var kmsErr *client.KMSError
		if !errors.As(err, &kmsErr) || kmsErr.Status != 400 {
			t.Errorf("%s: the error is %v", name, err)
		}
	}
	if made := must[client.WrapResult](t)(c.Wrap(ctx, key.ID, nil)); len(made.Plaintext) != 32 {
		t.Fatalf("made %d bytes", len(made.Plaintext))
	}
	standard := must[client.Key](t)(c.Create(ctx, client.CreateKeyRequest{Name: "standard", Extractable: true, Payload: []byte("payload")}))
	if got := must[client.Key](t)(c.Get(ctx, standard.ID)); string(got.Payload) != "payload" {
		t.Fatalf("got %q", got.Payload)
	}
	if keys := must[[]client.Key](t)(c.List(ctx, client.ListOptions{Search: "own", States: []int{client.KeyActive}})); len(keys) != 1 || keys[0].ID != key.ID {
		t.Fatalf("listed %+v", keys)
	}
	if deleted := must[client.Key](t)(c.Delete(ctx, key.ID, true)); deleted.State != client.KeyDestroyed || !deleted.Deleted || deleted.DeletionDate == nil {
		t.Fatalf("deleted %+v", deleted)
	}
	if got := must[client.Key](t)(c.Metadata(ctx, key.ID)); got.State != client.KeyDestroyed {
		t.Fatalf("metadata %+v", got)
	}
	s.clock.Store(int64(40 * time.Second))
	if restored := must[client.Key](t)(c.Restore(ctx, key.ID)); restored.State != client.KeyActive {
		t.Fatalf("restored %+v", restored)
	}
	s.cluster.Submit(order.Rotate, func(o *order.Order) { o.Policy = order.Restricted })
	s.cluster.AdvanceTo(fsm.StateRewrapping)
	if _, err := c.Create(ctx, client.CreateKeyRequest{Name: "own"}); !client.HasReason(err, "MASTER_KEY_ROTATION_IN_PROGRESS") {
		t.Fatal(err)
	}
}

// TestSearchFindsLiteralText checks that a search finds exactly the keys with the given text, even
// if the text looks like a prefix such as "not:". A script may delete all keys that a search finds.
func TestSearchFindsLiteralText(t *testing.T) {
	s, ctx := newTestServer(t), t.Context()
	c := s.tumblerClient(s.listener, s.secret(kms.RoleWriter))
	names := []string{"orders", "orders, old", "paid", "not:paid", "exact:orders", "escape:paid", "50% off + more,"}
	for _, name := range names {
		must[client.Key](t)(c.Create(ctx, client.CreateKeyRequest{Name: name}))
	}
	for _, text := range []string{"orders", ",", ",,", "orders,", "not:paid", "not:none", "exact:orders", "escape:", "escape:paid", "name:", ":", "%",
		"+ more,", " "} {
		want := slices.DeleteFunc(slices.Clone(names), func(name string) bool { return !strings.Contains(name, text) })
		var got []string
		for _, key := range must[[]client.Key](t)(c.List(ctx, client.ListOptions{Search: text})) {
			got = append(got, key.Name)
		}
		slices.Sort(got)
		slices.Sort(want)
		if !slices.Equal(got, want) {
			t.Errorf("a search for %q finds %q, not %q", text, got, want)
		}
	}
}

// listenerThatLosesResponses returns a listener that loses the first answer to each change, and
// then calls lost.
func (s *testServer) listenerThatLosesResponses(lost func()) *httptest.Server {
	serve, answered := s.listener.Config.Handler, sync.Map{}
	listener := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if _, again := answered.LoadOrStore(r.Header.Get("Correlation-Id"), true); r.Method != http.MethodGet && r.URL.Path != "/identity/token" && !again {
			serve.ServeHTTP(httptest.NewRecorder(), r)
			lost()
			panic(http.ErrAbortHandler)
		}
		serve.ServeHTTP(w, r)
	}))
	s.t.Cleanup(listener.Close)
	return listener
}

// TestRejectedRetryReportsUnknownOutcome loses the answer to a change that was made. When the
// client repeats the request, the caller no longer has the necessary role.
func TestRejectedRetryReportsUnknownOutcome(t *testing.T) {
	s, ctx := newTestServer(t), t.Context()
	listener := s.listenerThatLosesResponses(func() { s.clock.Store(int64(2 * time.Minute)) })
	for name, test := range map[string]struct {
		role   kms.Role
		change func(c *client.KMS, apiKey string) error
	}{
		"the role ended": {kms.RoleWriter, func(c *client.KMS, _ string) error {
			return errorOf(c.Create(ctx, client.CreateKeyRequest{Name: "made"}))
		}},
		"the caller deleted its API key": {kms.RoleManager, func(c *client.KMS, apiKey string) error { return errorOf(c.DeleteAPIKey(ctx, apiKey)) }},
	} {
		s.clock.Store(0)
		record, secret := s.cluster.NewAPIKey(fsm.Grant{Role: string(test.role), Expires: fsm.TimeOf(time.Now().Add(time.Minute))})
		if err := test.change(s.tumblerClient(listener, secret), kms.FormatID(record.ID)); !errors.Is(err, client.ErrOutcomeUnknown) {
			t.Errorf("%s: the error is %v", name, err)
		}
	}
}

// TestChangeIsMadeOnceIfItsResponseIsLost loses the first answer to each change.
func TestChangeIsMadeOnceIfItsResponseIsLost(t *testing.T) {
	s, ctx := newTestServer(t), t.Context()
	listener := s.listenerThatLosesResponses(func() {})
	c := s.tumblerClient(listener, s.secret(kms.RoleManager))
	count := func(want int) {
		t.Helper()
		if keys := must[[]client.Key](t)(c.List(ctx, client.ListOptions{})); len(keys) != want {
			t.Errorf("there are %d keys, not %d", len(keys), want)
		}
	}
	key := must[client.Key](t)(c.Create(ctx, client.CreateKeyRequest{Name: "made"}))
	named := func(ids ...string) (keys []client.BulkKey) {
		for _, id := range ids {
			keys = append(keys, client.BulkKey{ID: id, CreateKeyRequest: client.CreateKeyRequest{Name: "bulk"}})
		}
		return keys
	}
	must[[]string](t)(c.CreateMany(ctx, named("a1220000-0000-4000-8000-000000000001", "")))
	count(3)
	if ids, err := c.CreateMany(ctx, named("a1220000-0000-4000-8000-000000000002", key.ID)); !client.HasReason(err, string(kms.ErrKeyExists.Code)) {
		t.Errorf("one of the ids is that of an existing key, and the client returns the keys %v and the error %v", ids, err)
	}
	count(3)
	must[client.Key](t)(c.Delete(ctx, key.ID, false))
	s.clock.Store(int64(time.Minute))
	must[client.Key](t)(c.Restore(ctx, key.ID))
	count(3)

	made := must[client.CreatedAPIKey](t)(c.CreateAPIKey(ctx, client.CreateAPIKeyRequest{Name: "shop", Grants: []client.Grant{{Role: client.RoleReader}}}))
	s.tokenFor(made.Secret)
	view := s.cluster.View()
	if all := must[[]fsm.APIKeyRecord](t)(view.APIKeys()); len(all) != 3 { // one of them is the first API key of the cluster
		t.Errorf("there are %d API keys, want 3", len(all))
	}
	view.Close()
	must[client.Result](t)(c.DeleteAPIKey(ctx, made.ID))

	must[client.Key](t)(c.Delete(ctx, key.ID, false))
	s.clock.Store(int64(5 * time.Hour))
	// The client cannot know whether its first request purged the key.
	if _, err := s.tumblerClient(listener, s.secret(kms.RoleKeyPurge)).Purge(ctx, key.ID); !errors.Is(err, client.ErrOutcomeUnknown) {
		t.Errorf("purge: the error is %v, want ErrOutcomeUnknown", err)
	}
	count(2)
}

func errorOf[T any](_ T, err error) error { return err }

// TestTumblerClientBeyondTheCommands calls those methods of client.KMS that no command uses.
func TestTumblerClientBeyondTheCommands(t *testing.T) {
	s, ctx := newTestServer(t), t.Context()
	c := s.tumblerClient(s.listener, s.secret(kms.RoleManager))
	policies := client.KeyPolicies{Rotation: &client.RotationPolicy{Enabled: true, Months: 2}, DualAuthDelete: &client.DualAuthPolicy{Enabled: true}}
	key := must[client.Key](t)(c.Create(ctx, client.CreateKeyRequest{Name: "own", Policies: policies}))
	if got := must[client.KeyPolicies](t)(c.KeyPolicies(ctx, key.ID)); got.Rotation == nil || got.Rotation.Months != 2 || got.DualAuthDelete == nil {
		t.Errorf("the key has the policies %+v", got)
	}
	for filter, want := range map[string]int{"extractable=false": 1, "extractable=true": 0} {
		if got := must[int](t)(c.Count(ctx, client.ListOptions{Filter: filter})); got != want {
			t.Errorf("%s selects %d keys", filter, got)
		}
	}
	if _, err := c.Count(ctx, client.ListOptions{Filter: "colour=red"}); !client.HasReason(err, string(kms.ErrBadQuery.Code)) {
		t.Errorf("a wrong filter: the error is %v", err)
	}
	if got := must[client.ResourceInstance](t)(c.ResourceInstance(ctx)); got.GUID != kms.FormatID(instance) || got.Extensions.Endpoints.Public == "" {
		t.Errorf("the instance is %+v", got)
	}
	if port := must[int](t)(c.AllowedIPPort(ctx)); port != 0 {
		t.Errorf("without the policy the port is %d", port)
	}
	allowed := client.PolicyData{Enabled: true, Attributes: client.PolicyAttributes{AllowedIP: []string{"127.0.0.0/8"}}}
	if err := c.SetInstancePolicies(ctx, client.InstancePolicy{Type: client.PolicyAllowedIP, Data: allowed}); err != nil {
		t.Fatal(err)
	}
	if port := must[int](t)(c.AllowedIPPort(ctx)); !strings.HasSuffix(s.listener.URL, ":"+strconv.Itoa(port)) {
		t.Errorf("the port of %s is %d", s.listener.URL, port)
	}
}

func TestTumblerClientListsWithCursors(t *testing.T) {
	s, ctx := newTestServer(t), t.Context()
	c := s.tumblerClient(s.listener, s.secret(kms.RoleManager))
	for _, name := range []string{"a-1", "a-2", "b-3", "a-4"} {
		must[client.Key](t)(c.Create(ctx, client.CreateKeyRequest{Name: name}))
	}
	want, o := must[[]client.Key](t)(c.List(ctx, client.ListOptions{Search: "a-"})), client.ListOptions{Search: "a-", Limit: 1}
	pages := 0
	for page, err := range c.Pages(ctx, o) {
		if err != nil || len(page.Keys) != 1 || page.Keys[0].ID != want[pages].ID || strings.HasSuffix(page.Next, ".") { // the node's cursor is last
			t.Fatalf("page %d is %+v, error %v", pages, page, err)
		}
		pages++
	}
	o.Offset = 1
	if keys, total, err := c.ListAndCount(ctx, o); err != nil || total != 3 || pages != 3 || len(keys) != 1 || keys[0].ID != want[1].ID {
		t.Errorf("%d pages; the second of %d keys is %v, error %v", pages, total, keys, err)
	}
	for query, isValid := range map[string]bool{"cursor=": false, "cursor=start&offset=1": false, "cursor=start&offset=1&skim=true": true} {
		if got := s.sendAs(kms.RoleReader, "GET", "/api/v2/keys?"+query, ""); (got.status == 200) != isValid {
			t.Errorf("%s gives status %d", query, got.status)
		}
	}
}
