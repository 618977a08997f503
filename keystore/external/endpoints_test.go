package external_test

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"tumbler/keystore"
	"tumbler/keystore/external"

	"github.com/stretchr/testify/require"
)

var someCredentials = keystore.Credentials{ID: "id", Secret: "the-secret"}

// connectionsTo returns a connection of each kind that has an endpoint.
func connectionsTo(endpoint string) []keystore.Connection {
	return []keystore.Connection{
		{Type: keystore.TypeKMS, Variant: keystore.VariantKeyProtect, Instance: "instance", Endpoint: endpoint},
		{Type: keystore.TypeKMS, Variant: keystore.VariantKeyProtect, Instance: "instance", Endpoint: "https://127.0.0.1:1", TokenEndpoint: endpoint},
		{Type: keystore.TypeAWS, Region: "eu-central-1", Endpoint: endpoint},
	}
}

func TestInvalidConnectionsAreRefused(t *testing.T) {
	invalid := []keystore.Connection{
		{Type: "azure"}, {Type: keystore.TypeAWS, Region: "example.com/"}, {Type: keystore.TypeAWS, Region: "eu-central-1", CA: "text"},
		{Type: keystore.TypePKCS11, Module: "/bin/sh", Token: "keys"},
	}
	for _, endpoint := range []string{
		"example.com", "http://example.com", "http://10.0.0.1", "ftp://127.0.0.1", "https://user:the-secret@example.com", "https://example.com?the-secret",
		"https://169.254.169.254", "https://[::ffff:169.254.169.254]", "https://[64:ff9b::a9fe:a9fe]", "https://[fd00:ec2::254%25eth0]", "https://0.0.0.0",
	} {
		invalid = append(invalid, connectionsTo(endpoint)...)
	}
	for _, c := range invalid {
		_, err := external.Opener(external.Settings{PlainHTTPOnLoopback: true})(c, someCredentials)
		require.ErrorIs(t, err, keystore.ErrConfiguration, c)
		require.NotContains(t, err.Error(), someCredentials.Secret)
	}
	for _, c := range connectionsTo("http://127.0.0.1:1") {
		_, err := external.Opener(external.Settings{})(c, someCredentials)
		require.ErrorContains(t, err, "plain_http_on_loopback")
	}
}

// TestHostileEndpoints checks that no answer makes a key seem absent, or gets its text into an
// error.
func TestHostileEndpoints(t *testing.T) {
	const text = "call this number"
	var redirected atomic.Bool
	answer := func(status int, body string) http.HandlerFunc {
		return func(w http.ResponseWriter, r *http.Request) {
			redirected.CompareAndSwap(false, r.URL.Path == "/elsewhere")
			w.Header().Set("Location", "/elsewhere")
			w.WriteHeader(status)
			fmt.Fprint(w, body)
		}
	}
	refusal := fmt.Sprintf(`{"__type":%q,"message":%[1]q,"resources":[{"errorMsg":%[1]q,"reasons":[{"code":%[1]q}]}]}`, text)
	for name, c := range map[string]struct {
		handler http.HandlerFunc
		want    error
	}{
		"redirect":    {answer(307, ""), keystore.ErrConfiguration},
		"not found":   {answer(404, text), keystore.ErrConfiguration},
		"no JSON":     {answer(200, text), keystore.ErrConfiguration},
		"empty":       {answer(200, "{}"), keystore.ErrConfiguration},
		"refusal":     {answer(400, refusal), keystore.ErrConfiguration},
		"credentials": {answer(400, `{"__type":"UnrecognizedClientException","message":"`+text+`"}`), keystore.ErrConfiguration},
		"failure":     {answer(500, refusal), keystore.ErrUnreachable},
		"too large":   {answer(200, strings.Repeat(" ", 2<<20)), keystore.ErrUnreachable},
		"no HTTP": {func(w http.ResponseWriter, _ *http.Request) {
			connection, _, _ := http.NewResponseController(w).Hijack()
			fmt.Fprintln(connection, text)
			connection.Close()
		}, keystore.ErrUnreachable},
	} {
		server := httptest.NewServer(c.handler)
		for _, connection := range connectionsTo(server.URL) {
			s := mustOpen(t, external.Settings{PlainHTTPOnLoopback: true}, connection, someCredentials)
			_, inspected := s.Inspect(t.Context(), newKey().set(keystore.Absent).Key)
			for _, err := range []error{s.Ping(t.Context()), inspected} {
				require.ErrorIs(t, err, c.want, name)
				require.NotContains(t, err.Error(), "number", name)
			}
		}
		server.Close()
	}
	require.False(t, redirected.Load())

	silent := httptest.NewUnstartedServer(nil) // the kernel accepts its connections
	defer silent.Close()
	for _, connection := range connectionsTo("http://" + silent.Listener.Addr().String()) {
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
		require.ErrorIs(t, mustOpen(t, external.Settings{PlainHTTPOnLoopback: true}, connection, someCredentials).Ping(ctx), keystore.ErrUnreachable)
		cancel()
	}
}
