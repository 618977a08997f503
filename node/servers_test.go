package node

import (
	"bytes"
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/overload"
)

func TestAPIPortRejectsTLS12(t *testing.T) {
	port, err := listenTCP("listen.api", "127.0.0.1", 0)
	if err != nil {
		t.Fatal(err)
	}
	credentials, err := newAPICredentials(issueCertificate(t), 1, time.Now, hclog.NewNullLogger())
	if err != nil {
		t.Fatal(err)
	}
	s := startServer("api", port, apiConnectionLimits, http.NotFoundHandler(), overload.ListenerConfig{TLS: credentials.ServerConfig()}, hclog.NewNullLogger())
	defer s.close(time.Second)
	for version, want := range map[uint16]bool{tls.VersionTLS12: false, tls.VersionTLS13: true} {
		conn, err := tls.Dial("tcp", port.Addr().String(), &tls.Config{InsecureSkipVerify: true, MaxVersion: version})
		if accepted := err == nil; accepted != want {
			t.Errorf("%s is accepted: %t, want %t (%v)", tls.VersionName(version), accepted, want, err)
		}
		if err == nil {
			conn.Close()
		}
	}
}

func TestMaintenanceModeServesNoKeys(t *testing.T) {
	for _, maintenance := range []bool{false, true} {
		n := &Node{config: Config{Role: RoleOperational, Maintenance: maintenance}}
		if reason := n.notServing(); (reason != nil) != maintenance {
			t.Errorf("in maintenance mode: %t, and requests for keys are rejected with %v", maintenance, reason)
		}
	}
}

// TestHeaderSizeLimit: docs/use/api-v2.md promises 3 KiB. HTTP/2 counts 32 bytes more for each
// header.
func TestHeaderSizeLimit(t *testing.T) {
	const promised, count = 3 << 10, 24
	port, err := listenTCP("listen.api", "127.0.0.1", 0)
	if err != nil {
		t.Fatal(err)
	}
	credentials, err := newAPICredentials(issueCertificate(t), 1, time.Now, hclog.NewNullLogger())
	if err != nil {
		t.Fatal(err)
	}
	s := startServer("api", port, apiConnectionLimits, http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}), overload.ListenerConfig{TLS: credentials.ServerConfig()},
		hclog.NewNullLogger())
	defer s.close(time.Second)
	for _, protocol := range []string{"http/1.1", "h2"} {
		transport := &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true, NextProtos: []string{protocol}}, ForceAttemptHTTP2: protocol == "h2"}
		defer transport.CloseIdleConnections()
		for size, want := range map[int]bool{promised: true, 16 << 10: false} {
			request, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "https://"+port.Addr().String()+"/", nil)
			if err != nil {
				t.Fatal(err)
			}
			for i := range count {
				name := fmt.Sprintf("X-%02d", i)
				request.Header.Set(name, strings.Repeat("x", size/count-len(name)))
			}
			response, err := transport.RoundTrip(request)
			if err == nil {
				response.Body.Close()
			}
			if accepted := err == nil && response.StatusCode == http.StatusOK; accepted != want {
				t.Errorf("%s: %d bytes of headers are accepted: %t, %v", protocol, size, accepted, err)
			}
		}
	}
}

// TestWaitingRequestsDoNotBlockOthers: all requests of an HTTP/2 connection share a receive buffer.
// Requests whose body nobody reads must not fill it.
func TestWaitingRequestsDoNotBlockOthers(t *testing.T) {
	waiting := http2Limits().MaxConcurrentStreams - 1
	arrived, done := make(chan struct{}), make(chan struct{})
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/wait" {
			arrived <- struct{}{}
			<-done
		}
		_, _ = io.Copy(io.Discard, r.Body) // the test only checks that the request arrives
	}))
	server.EnableHTTP2, server.Config.HTTP2 = true, http2Limits()
	server.StartTLS()
	defer server.Close()
	finish := sync.OnceFunc(func() { close(done) })
	defer finish()
	post := func(ctx context.Context, path string) error {
		request, err := http.NewRequestWithContext(ctx, http.MethodPost, server.URL+path, bytes.NewReader(make([]byte, 1<<20)))
		if err != nil {
			return err
		}
		response, err := server.Client().Do(request)
		if err == nil {
			response.Body.Close()
		}
		return err
	}
	if err := post(t.Context(), "/first"); err != nil { // opens the connection for the others
		t.Fatal(err)
	}
	var all sync.WaitGroup
	for range waiting {
		all.Go(func() { _ = post(t.Context(), "/wait") }) // the result does not matter
	}
	for range waiting {
		select {
		case <-arrived:
		case <-ctx.Done():
			t.Fatal("a request did not arrive")
		}
	}
	if err := post(ctx, "/last"); err != nil {
		t.Error(err)
	}
	finish()
	all.Wait()
}
