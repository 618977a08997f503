package outbound

import (
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

// tunnel answers CONNECT as a proxy does.
func tunnel(w http.ResponseWriter, r *http.Request) {
	server, err := net.Dial("tcp", r.Host)
	if err != nil {
		w.WriteHeader(http.StatusBadGateway)
		return
	}
	defer server.Close()
	client, _, _ := http.NewResponseController(w).Hijack()
	defer client.Close()
	_, _ = io.WriteString(client, "HTTP/1.1 200 OK\r\n\r\n")
	go func() { _, _ = io.Copy(server, client) }()
	_, _ = io.Copy(client, server)
}

func TestARequestArrivesOnceWhateverTheProxyDoes(t *testing.T) {
	for name, c := range map[string]struct {
		proxy    http.HandlerFunc
		patience time.Duration
		asked    int64 // how often the proxy is asked for three requests
	}{
		"works":   {tunnel, time.Minute, 3},
		"refuses": {func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusForbidden) }, time.Minute, 1},
		"hangs":   {func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() }, 200 * time.Millisecond, -1},
	} {
		t.Run(name, func(t *testing.T) {
			var asked, arrived atomic.Int64
			server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if arrived.Add(1); r.URL.Path == "/abort" {
					panic(http.ErrAbortHandler)
				}
				_, _ = io.Copy(w, r.Body)
			}))
			server.Config.ErrorLog = log.New(io.Discard, "", 0)
			server.StartTLS()
			defer server.Close()
			proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				asked.Add(1)
				c.proxy(w, r)
			}))
			defer proxy.Close()
			defer proxy.CloseClientConnections()
			direct := server.Client().Transport.(*http.Transport)
			direct.DisableKeepAlives = true
			transport := newProxyFirst(direct, c.patience)
			transport.viaProxy.Proxy = http.ProxyURL(&url.URL{Scheme: "http", Host: proxy.Listener.Addr().String()})
			client := &http.Client{Transport: transport}

			for range 2 {
				answer, err := client.Post(server.URL, "", strings.NewReader("lunch"))
				if err != nil {
					t.Fatal(err)
				}
				if echo, _ := io.ReadAll(answer.Body); answer.Body.Close() != nil || string(echo) != "lunch" {
					t.Errorf("the server got %q", echo)
				}
			}
			if answer, err := client.Post(server.URL+"/abort", "", strings.NewReader("lunch")); err == nil {
				answer.Body.Close()
				t.Error("the request that got no answer has succeeded")
			}
			if arrived.Load() != 3 || c.asked > 0 && asked.Load() != c.asked {
				t.Errorf("%d requests have arrived, and the proxy was asked %d times", arrived.Load(), asked.Load())
			}

			server.Close()
			answer, err := client.Get(server.URL)
			if err == nil {
				answer.Body.Close()
			}
			if err == nil || !strings.Contains(err.Error(), "(HTTPS_PROXY)") {
				t.Errorf("the error does not name the proxy: %v", err)
			}
		})
	}
}

func TestASilentProxyLeavesTimeForTheDirectConnection(t *testing.T) {
	server := httptest.NewTLSServer(http.NotFoundHandler())
	defer server.Close()
	proxy := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() }))
	defer proxy.Close()
	defer proxy.CloseClientConnections()
	transport := newProxyFirst(server.Client().Transport.(*http.Transport), time.Hour)
	transport.viaProxy.Proxy = http.ProxyURL(&url.URL{Scheme: "http", Host: proxy.Listener.Addr().String()})
	answer, err := (&http.Client{Transport: transport, Timeout: 10 * time.Second}).Get(server.URL)
	if err != nil {
		t.Fatal(err)
	}
	answer.Body.Close()
}
