package overload

import (
	"crypto/tls"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"golang.org/x/net/http2"
)

// TestManyAnonymousRequests checks that a client that does not authenticate loses its connection
// after many requests, unless they need no authentication.
func TestManyAnonymousRequests(t *testing.T) {
	l, limiter := newTestListener(t, Limits{Accepted: 9, Handshaking: 9, Anonymous: 9, Authenticated: 9, PerCaller: 9}), NewRequestLimiter()
	server := &http.Server{ConnContext: ConnContext, Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		call, err := limiter.Begin(w, r)
		defer call.End()
		if err == nil && r.URL.Path == "/public" {
			call.AllowAnonymous()
		}
	})}
	go func() { _ = server.Serve(l) }()
	t.Cleanup(func() { server.Close() })
	for path, wantLost := range map[string]bool{"/public": false, "/private": true} {
		transport := &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}, ForceAttemptHTTP2: true}
		client, err := transport.NewClientConn(t.Context(), "https", l.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		defer client.Close()
		for i := 0; i < 5*maxAnonymousFailures && err == nil; i++ {
			request, _ := http.NewRequestWithContext(t.Context(), http.MethodGet, "https://localhost"+path, nil)
			var response *http.Response
			if response, err = client.RoundTrip(request); err == nil {
				_ = response.Body.Close() // it is empty
			}
		}
		if lost := err != nil; lost != wantLost {
			t.Errorf("%s: the connection is lost: %t, %v", path, lost, err)
		}
	}
}

// TestClientThatReadsNoResponsesIsDisconnected checks that a client loses its connection if it
// reads no answers, and that another client is served meanwhile.
func TestClientThatReadsNoResponsesIsDisconnected(t *testing.T) {
	l := newTestListener(t, Limits{Accepted: 9, Handshaking: 9, Anonymous: 9, Authenticated: 9, PerCaller: 9})
	address := l.Addr().String()
	client := &tls.Config{InsecureSkipVerify: true, NextProtos: []string{"h2"}}
	server := &http.Server{ConnContext: ConnContext, Handler: LimitResponses(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, "answer") // fails for the client that does not read
	}), Caller)}
	go func() { _ = server.Serve(l) }()
	t.Cleanup(func() { server.Close() })
	transport := &http.Transport{TLSClientConfig: client, ForceAttemptHTTP2: true}
	defer transport.CloseIdleConnections()
	get := func() {
		t.Helper()
		request, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "https://"+address, nil)
		if err != nil {
			t.Fatal(err)
		}
		response, err := transport.RoundTrip(request)
		if err != nil {
			t.Fatal(err)
		}
		defer response.Body.Close()
		if body, err := io.ReadAll(response.Body); string(body) != "answer" || err != nil || response.ProtoMajor != 2 {
			t.Errorf("the answer by %s is %q (%v)", response.Proto, body, err)
		}
	}
	get()
	conn, err := tls.Dial("tcp", address, client)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	_, err = io.WriteString(conn, http2.ClientPreface)
	framer := http2.NewFramer(conn, conn)
	if err == nil {
		err = framer.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: 0})
	}
	headers := "\x82\x87\x84\x41\x01x" // GET, https, /, :authority: x (RFC 7541)
	for stream := uint32(1); stream < 100 && err == nil; stream += 2 {
		err = framer.WriteHeaders(http2.HeadersFrameParam{StreamID: stream, BlockFragment: []byte(headers), EndStream: true, EndHeaders: true})
	}
	if err != nil {
		t.Fatal(err)
	}
	get()
	if err := conn.SetReadDeadline(time.Now().Add(time.Minute)); err != nil {
		t.Fatal(err)
	}
	for err == nil {
		_, err = framer.ReadFrame()
	}
	if timeout, ok := err.(interface{ Timeout() bool }); ok && timeout.Timeout() {
		t.Error("the connection is still open")
	}
	get()
}

// The answer to HEAD has no body. If the handler has written one, Flush fails although the client
// reads.
func TestAStrangerWhoSendsHEADKeepsTheConnection(t *testing.T) {
	l := newTestListener(t, Limits{Accepted: 9, Handshaking: 9, Anonymous: 9, Authenticated: 9, PerCaller: 9})
	server := &http.Server{ConnContext: ConnContext, Handler: LimitResponses(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		http.Error(w, "no", http.StatusForbidden)
	}), Caller)}
	go func() { _ = server.Serve(l) }()
	t.Cleanup(func() { server.Close() })
	transport := &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}, ForceAttemptHTTP2: true}
	client, err := transport.NewClientConn(t.Context(), "https", l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	for i := range 200 {
		request, _ := http.NewRequestWithContext(t.Context(), http.MethodHead, "https://localhost", nil)
		response, err := client.RoundTrip(request)
		if err != nil {
			t.Fatalf("request %d: %v", i, err)
		}
		_ = response.Body.Close() // it is empty
	}
}

// stalledBody has no more bytes, but says so only when its request is cancelled.
type stalledBody struct{ request *http.Request }

func (b stalledBody) Read([]byte) (int, error) {
	<-b.request.Context().Done()
	return 0, io.EOF
}

// On a busy machine, the deadline of DrainBody can pass although the body has been read.
func TestALateDrainCancelsNoLaterRequest(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Context().Err() != nil {
			w.WriteHeader(http.StatusServiceUnavailable)
			return
		}
		_, _ = io.ReadAll(r.Body)
		late := *r
		late.Body = io.NopCloser(stalledBody{r})
		DrainBody(w, &late)
	}))
	defer server.Close()
	for i := range 2 {
		answer, err := server.Client().Post(server.URL, "text/plain", strings.NewReader("body"))
		if err != nil {
			t.Fatal(err)
		}
		if answer.Body.Close(); answer.StatusCode != http.StatusOK {
			t.Errorf("request %d was cancelled before it began", i+1)
		}
	}
}
