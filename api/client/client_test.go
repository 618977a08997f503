package client

import (
	"context"
	"crypto/x509"
	"encoding/json"
	"errors"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"tumbler/tests/fixtures/authority"
)

func newClient(t *testing.T, c Config) *Client {
	t.Helper()
	made, err := New(c)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(made.Close)
	return made
}

// respondWith returns a handler that counts the requests and always gives the same answer.
func respondWith(calls *atomic.Int32, status int, body any) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		calls.Add(1)
		w.WriteHeader(status)
		_ = json.NewEncoder(w).Encode(body)
	})
}

// hangUp returns a handler that reads the request and closes the connection without an answer.
func hangUp(calls *atomic.Int32) http.Handler {
	return http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		calls.Add(1)
		_, _ = io.Copy(io.Discard, r.Body)
		panic(http.ErrAbortHandler)
	})
}

func TestDeadAddressIsSkipped(t *testing.T) {
	ca := newCA(t)
	var calls atomic.Int32
	live := ca.serveNode(respondWith(&calls, 200, Members{Members: []Member{{Number: 2}}}))
	c := newClient(t, ca.config(closedAddress(t), live))
	for range 2 {
		got, err := c.Members(t.Context())
		if err != nil || len(got.Members) != 1 || got.Members[0].Number != 2 {
			t.Fatalf("got %+v, %v", got, err)
		}
	}
	if c.transport.nodes.Order(t.Context())[0] != 1 {
		t.Error("the address that answered was not remembered")
	}
}

// silentAddress returns an address at which the kernel accepts connections and nobody answers, as
// with a frozen process.
func silentAddress(t *testing.T) string {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	return l.Addr().String()
}

// withoutLeader answers as a node without a leader does.
func withoutLeader(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get(HeaderRequireLeader) != "" {
			w.WriteHeader(http.StatusMisdirectedRequest)
			return
		}
		next.ServeHTTP(w, r)
	})
}

func TestFrozenAndLeaderlessNodesComeLast(t *testing.T) {
	ca := newCA(t)
	var stale, sound atomic.Int32
	cutOff := ca.serveNode(withoutLeader(respondWith(&stale, 200, CreatedToken{})))
	start := time.Now()
	_, err := newClient(t, ca.config(silentAddress(t), cutOff, ca.serveNode(respondWith(&sound, 200, CreatedToken{})))).CreateToken(t.Context(), CreateTokenRequest{})
	if took := time.Since(start); err != nil || stale.Load() != 0 || sound.Load() != 1 || took >= DialTimeout {
		t.Errorf("after %v the node without a leader had %d calls, and the sound one %d: %v", took, stale.Load(), sound.Load(), err)
	}
	if _, err := newClient(t, ca.config(silentAddress(t), cutOff)).Members(t.Context()); err != nil || stale.Load() != 1 {
		t.Errorf("the node without a leader should answer if no other does. It had %d calls: %v", stale.Load(), err)
	}
}

func TestUnreachableErrorNamesEveryAddress(t *testing.T) {
	ca := newCA(t)
	a, b := closedAddress(t), closedAddress(t)
	_, err := newClient(t, ca.config(a, b)).Members(t.Context())
	var unreachable *UnreachableError
	if !errors.As(err, &unreachable) || len(unreachable.Attempts) != 2 {
		t.Fatalf("got %v", err)
	}
	for _, want := range []string{a, b, "check that the node runs"} {
		if !strings.Contains(err.Error(), want) {
			t.Errorf("%q does not say %q", err, want)
		}
	}
}

func TestSingleNodeCallsUseTheFirstAddress(t *testing.T) {
	ca := newCA(t)
	var calls atomic.Int32
	other := ca.serveNode(respondWith(&calls, 200, Result{}))
	c := newClient(t, ca.config(closedAddress(t), other))
	for name, call := range map[string]func() error{
		"bootstrap": func() error { _, err := c.Bootstrap(t.Context()); return err },
		"join":      func() error { _, err := c.Join(t.Context(), "localhost:8444", "token"); return err },
		"leave":     func() error { _, err := c.Leave(t.Context()); return err },
		"status":    func() error { _, err := c.StatusOfFirstAddress(t.Context()); return err },
		"log":       func() error { _, err := c.Log(t.Context(), 0, 0); return err },
	} {
		var unreachable *UnreachableError
		if err := call(); !errors.As(err, &unreachable) {
			t.Errorf("%s: the error is %v", name, err)
		}
	}
	if calls.Load() != 0 {
		t.Error("a call about the first node went to another")
	}
}

func TestNonIdempotentRequestIsNotRepeated(t *testing.T) {
	ca := newCA(t)
	var broke, second atomic.Int32
	c := newClient(t, ca.config(ca.serveNode(hangUp(&broke)), ca.serveNode(respondWith(&second, 200, CreatedToken{}))))
	_, err := c.CreateToken(t.Context(), CreateTokenRequest{})
	if !errors.Is(err, ErrOutcomeUnknown) {
		t.Errorf("got %v", err)
	}
	if broke.Load() != 1 || second.Load() != 0 {
		t.Errorf("the request was sent %d times to the first node, and %d times to the second", broke.Load(), second.Load())
	}
}

func TestSubmitOrderIsRepeated(t *testing.T) {
	ca := newCA(t)
	var broke, second atomic.Int32
	c := newClient(t, ca.config(ca.serveNode(hangUp(&broke)), ca.serveNode(respondWith(&second, 200, SubmittedOrder{Digest: "aa"}))))
	got, err := c.SubmitOrder(t.Context(), []byte{1})
	if err != nil || got.Digest != "aa" || second.Load() != 1 {
		t.Errorf("got %+v, %v, %d calls", got, err, second.Load())
	}
}

func TestNextNodeIsTriedIfNothingWasDone(t *testing.T) {
	ca := newCA(t)
	for _, code := range []Code{CodeNotReady, CodeNoLeader} {
		var first, second atomic.Int32
		c := newClient(t, ca.config(ca.serveNode(respondWith(&first, 503, ErrorBody{Error{Code: code, Message: "no"}})),
			ca.serveNode(respondWith(&second, 200, CreatedToken{Secret: "s"}))))
		if got, err := c.CreateToken(t.Context(), CreateTokenRequest{}); err != nil || got.Secret != "s" {
			t.Errorf("%s: got %+v, %v", code, got, err)
		}
	}
	for _, reason := range []string{"DISK_SPACE_LOW_ERR", "SERVICE_UNAVAILABLE_ERR", "REMOVED_UNIT_ERR"} {
		nodes := &fakeKMS{}
		nodes.handle = func(w http.ResponseWriter, r *http.Request) {
			if len(nodes.requests) > 1 {
				respondWithKey(w, r)
				return
			}
			w.WriteHeader(http.StatusServiceUnavailable)
			_, _ = io.WriteString(w, `{"resources":[{"errorMsg":"no","reasons":[{"code":"`+reason+`","message":"no","status":503}]}]}`)
		}
		k, err := NewKMS(KMSConfig{Config: ca.config(ca.serveNode(nodes), ca.serveNode(nodes)), APIKey: "secret", Instance: "instance"})
		if err != nil {
			t.Fatal(err)
		}
		defer k.Close()
		if got, err := k.Create(t.Context(), CreateKeyRequest{Name: "orders"}); err != nil || got.ID != "k1" || k.transport.nodes.Order(t.Context())[0] != 1 {
			t.Errorf("%s: got %+v, %v", reason, got, err)
		}
	}
}

func TestBusyNodeIsRetried(t *testing.T) {
	ca := newCA(t)
	var calls atomic.Int32
	address := ca.serveNode(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if calls.Load() == 0 {
			respondWith(&calls, 429, ErrorBody{Error{Code: CodeBusy, Message: "too many requests at once"}}).ServeHTTP(w, r)
			return
		}
		respondWith(&calls, 200, CreatedToken{Secret: "s"}).ServeHTTP(w, r)
	}))
	if got, err := newClient(t, ca.config(address)).CreateToken(t.Context(), CreateTokenRequest{}); err != nil || got.Secret != "s" {
		t.Errorf("got %+v, %v after %d calls", got, err, calls.Load())
	}
}

func TestRejectionIsNotRetried(t *testing.T) {
	ca := newCA(t)
	var first, second atomic.Int32
	sent := Error{Code: CodeTooFewSignatures, Message: "1 of 2 signatures", Hint: "sign it with another", ReturnCode: 208, ReasonCode: 1}
	address := ca.serveNode(respondWith(&first, 403, ErrorBody{sent}))
	c := newClient(t, ca.config(address, ca.serveNode(respondWith(&second, 200, SubmittedOrder{}))))
	_, err := c.SubmitOrder(t.Context(), []byte{1})
	var got *Error
	if !errors.As(err, &got) {
		t.Fatalf("got %v", err)
	}
	sent.Status, sent.Address = 403, address
	if *got != sent || !HasCode(err, CodeTooFewSignatures) || !errors.Is(err, &Error{Code: CodeTooFewSignatures}) {
		t.Errorf("got %+v", got)
	}
	if err.Error() != "1 of 2 signatures: sign it with another" {
		t.Errorf("the text of the error is %q", err)
	}
	if second.Load() != 0 {
		t.Error("a rejected request was sent to another node")
	}
}

func TestNoLeaderErrorIsReturned(t *testing.T) {
	ca := newCA(t)
	var calls atomic.Int32
	c := newClient(t, ca.config(ca.serveNode(respondWith(&calls, 503, ErrorBody{Error{Code: CodeNoLeader, Message: "no leader"}})), closedAddress(t)))
	if _, err := c.Members(t.Context()); !HasCode(err, CodeNoLeader) {
		t.Errorf("got %v", err)
	}
}

func TestUnexpectedResponses(t *testing.T) {
	ca := newCA(t)
	page := ca.serveNode(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { http.Error(w, "<html>", 404) }))
	_, err := newClient(t, ca.config(page)).Members(t.Context())
	if !HasCode(err, CodeInternal) || !strings.Contains(err.Error(), "404") {
		t.Errorf("got %v", err)
	}
	text := ca.serveNode(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(w, "fine") }))
	if _, err = newClient(t, ca.config(text)).Members(t.Context()); err == nil || !strings.Contains(err.Error(), "same release") {
		t.Errorf("got %v", err)
	}
	away := ca.serveNode(http.RedirectHandler("https://example.org/", http.StatusFound))
	if _, err = newClient(t, ca.config(away)).Members(t.Context()); !HasCode(err, CodeInternal) {
		t.Errorf("got %v", err)
	}
}

func TestCertificateErrors(t *testing.T) {
	ca, foreign := newCA(t), newCA(t)
	var calls atomic.Int32
	ok := respondWith(&calls, 200, Members{})
	address := ca.serveNode(ok)

	wrongCA := ca.config(address)
	wrongCA.CAFile = foreign.File
	wrongClient := foreign.config(address)
	wrongClient.CAFile = ca.File
	for name, c := range map[string]struct {
		config Config
		want   string
	}{
		"the node's, by the CA given":     {wrongCA, "not signed by the CA"},
		"the node's, for its address":     {ca.config(ca.Serve(ca.IssueFor(net.IPv4(10, 9, 8, 7), "tumbler://node/1"), ok)), "for other addresses"},
		"this client's, by the node":      {wrongClient, "does not accept this client's certificate"},
		"the node's, which is a client's": {configWithClientCertServer(ca, ok), "not valid"},
		"of one that does not speak TLS":  {ca.config(servePlainHTTP(t)), "does not speak TLS"},
		"of an address without a server":  {ca.config(closedAddress(t)), "check that the node runs"},
	} {
		t.Run(name, func(t *testing.T) {
			_, err := newClient(t, c.config).CreateToken(t.Context(), CreateTokenRequest{})
			var unreachable *UnreachableError
			if !errors.As(err, &unreachable) || !strings.Contains(err.Error(), c.want) {
				t.Errorf("got %v, want %q", err, c.want)
			}
		})
	}
	if calls.Load() != 0 {
		t.Error("a request reached the node")
	}
}

func configWithClientCertServer(ca testCA, handler http.Handler) Config {
	return ca.config(ca.Serve(ca.Issue("tumbler://operator/mallory", x509.ExtKeyUsageClientAuth), handler))
}

func servePlainHTTP(t *testing.T) string {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server := &http.Server{ReadHeaderTimeout: time.Second}
	go func() { _ = server.Serve(l) }()
	t.Cleanup(func() { _ = server.Close() })
	return l.Addr().String()
}

func TestInvalidConfigurations(t *testing.T) {
	ca := newCA(t)
	good := ca.config("localhost:8443")
	junk := filepath.Join(t.TempDir(), "junk.pem")
	if err := os.WriteFile(junk, []byte("junk"), 0o600); err != nil {
		t.Fatal(err)
	}
	for name, c := range map[string]struct {
		change func(*Config)
		want   string
	}{
		"no address":        {func(c *Config) { c.Addresses = nil }, "at least one node"},
		"no port":           {func(c *Config) { c.Addresses = []string{"localhost"} }, "want host:port"},
		"a path":            {func(c *Config) { c.Addresses = []string{"localhost:8443/admin"} }, "want host:port"},
		"plain HTTP":        {func(c *Config) { c.Addresses = []string{"http://localhost:8443"} }, "does not begin with https"},
		"no CA":             {func(c *Config) { c.CAFile = "" }, "CA file: not given"},
		"no such CA":        {func(c *Config) { c.CAFile = junk + "x" }, "no such file"},
		"junk for a CA":     {func(c *Config) { c.CAFile = junk }, "no certificate in PEM"},
		"no certificate":    {func(c *Config) { c.CertFile = "" }, "tumbler pki client"},
		"no key":            {func(c *Config) { c.KeyFile = "" }, "go together"},
		"junk for a key":    {func(c *Config) { c.KeyFile = junk }, junk},
		"another's own key": {func(c *Config) { c.KeyFile = ca.Issue("tumbler://operator/bob").Key }, "does not match"},
	} {
		t.Run(name, func(t *testing.T) {
			config := good
			c.change(&config)
			_, err := New(config)
			var wrong *ConfigError
			if !errors.As(err, &wrong) || !strings.Contains(err.Error(), c.want) {
				t.Errorf("got %v, want %q", err, c.want)
			}
		})
	}
}

func TestCallEndsWithItsContext(t *testing.T) {
	ca := newCA(t)
	arrived, release := make(chan struct{}, 2), make(chan struct{})
	address := ca.serveNode(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
		arrived <- struct{}{}
		<-release
	}))
	defer close(release)
	c := newClient(t, ca.config(address, address))
	ctx, cancel := context.WithCancel(t.Context())
	go func() { <-arrived; cancel() }()
	if _, err := c.Rotation(ctx); !errors.Is(err, context.Canceled) || errors.Is(err, ErrOutcomeUnknown) {
		t.Errorf("a read: got %v", err)
	}
	ctx, cancel = context.WithCancel(t.Context())
	go func() { <-arrived; cancel() }()
	if _, err := c.CreateToken(ctx, CreateTokenRequest{}); !errors.Is(err, ErrOutcomeUnknown) {
		t.Errorf("a change: got %v", err)
	}
}

func TestWaitRotationSendsVersion(t *testing.T) {
	ca := newCA(t)
	asked := make(chan string, 1)
	address := ca.serveNode(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		asked <- r.URL.String()
		_ = json.NewEncoder(w).Encode(RotationStatus{Version: 8, State: StateRewrapping})
	}))
	got, err := newClient(t, ca.config(address)).WaitRotation(t.Context(), 7, 10*time.Second)
	if err != nil || got.Version != 8 {
		t.Fatalf("got %+v, %v", got, err)
	}
	if url := <-asked; url != "/admin/v1/rotation?version=7&wait=10s" {
		t.Errorf("the client requested %s", url)
	}
}

// testCA is the CA of one cluster. It makes servers and clients with certificates.
type testCA struct {
	*authority.CA
	t *testing.T
}

func newCA(t *testing.T) testCA {
	t.Helper()
	return testCA{authority.New(t), t}
}

// serveNode serves a handler with a node's certificate, and returns the address.
func (a testCA) serveNode(handler http.Handler) string {
	a.t.Helper()
	return a.Serve(a.Issue("tumbler://node/1", x509.ExtKeyUsageServerAuth), handler)
}

// config returns the configuration of an operator.
func (a testCA) config(addresses ...string) Config {
	a.t.Helper()
	files := a.Issue("tumbler://operator/alice", x509.ExtKeyUsageClientAuth)
	return Config{Addresses: addresses, CAFile: files.CA, CertFile: files.Cert, KeyFile: files.Key, Timeout: 10 * time.Second}
}

// closedAddress returns an address without a server.
func closedAddress(t *testing.T) string {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = l.Close() }()
	return l.Addr().String()
}
