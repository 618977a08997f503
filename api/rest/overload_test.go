package rest_test

import (
	"bufio"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"runtime"
	"strings"
	"testing"
	"time"

	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/tests/fixtures/level"
)

// sendIncompleteRequest sends a request without the last byte of its body.
func (s *testServer) sendIncompleteRequest(path, token string, size int) *tls.Conn {
	s.t.Helper()
	conn, err := tls.Dial("tcp", s.listener.Listener.Addr().String(), &tls.Config{InsecureSkipVerify: true})
	if err != nil {
		s.t.Fatal(err)
	}
	s.t.Cleanup(func() { conn.Close() })
	_, err = fmt.Fprintf(conn, "POST %s HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer %s\r\nBluemix-Instance: %s\r\nContent-Length: %d\r\n\r\n%s",
		path, token, kms.FormatID(instance), size, strings.Repeat(" ", size-1))
	if err != nil {
		s.t.Fatal(err)
	}
	return conn
}

// readResponse reads a response, with its body.
func readResponse(t *testing.T, conn *tls.Conn) *http.Response {
	t.Helper()
	if err := conn.SetReadDeadline(time.Now().Add(20 * time.Second)); err != nil {
		t.Fatal(err)
	}
	answer, err := http.ReadResponse(bufio.NewReader(conn), nil)
	if err != nil {
		t.Fatalf("no answer: %v", err)
	}
	if _, err := io.Copy(io.Discard, answer.Body); err != nil {
		t.Fatal(err)
	}
	return answer
}

// TestBodyOfUnauthorizedCallerIsNotRead sends a part of a body without a valid token. The server
// must answer before the rest has arrived, and close the connection.
func TestBodyOfUnauthorizedCallerIsNotRead(t *testing.T) {
	s := newTestServer(t)
	for name, test := range map[string]struct {
		path, token string
		status      int
	}{
		"no token":            {"/api/v2/keys", "", 401},
		"a role that may not": {"/api/v2/bulk/keys", s.token(kms.RoleReader), 403},
		"no such path":        {"/api/v2/nothing", s.token(kms.RoleReader), 404},
	} {
		answer := readResponse(t, s.sendIncompleteRequest(test.path, test.token, 100<<10))
		if answer.StatusCode != test.status || !answer.Close {
			t.Errorf("%s: the answer is %s, and the connection is closed: %v", name, answer.Status, answer.Close)
		}
	}
}

// TestCallerWithTooManyRequestsIsRejected checks that a caller with too many requests is rejected,
// and that other callers are served.
func TestCallerWithTooManyRequestsIsRejected(t *testing.T) {
	s := newTestServer(t)
	writer, other := s.token(kms.RoleWriter), s.token(kms.RoleManager)
	for range 4 { // the limit of one caller
		s.sendIncompleteRequest("/api/v2/bulk/keys", writer, 4<<20)
	}
	var busy reply
	// Repeat until the server has counted the four requests.
	for start := time.Now(); busy.status != http.StatusTooManyRequests && time.Since(start) < 20*time.Second; {
		busy = s.sendAs(kms.RoleWriter, "POST", "/api/v2/bulk/keys", keyBody)
	}
	if busy.reason() != string(kms.ErrTooManyRequests.Code) || busy.header.Get("Retry-After") == "" {
		t.Errorf("the caller with too many requests gets the body %s and the headers %v", busy.body, busy.header)
	}
	if got := s.send("POST", "/api/v2/bulk/keys", keyBody, http.Header{"Authorization": {"Bearer " + other},
		"Bluemix-Instance": {kms.FormatID(instance)}}); got.status != 201 {
		t.Errorf("another caller gets %d %s", got.status, got.body)
	}
}

// TestOneCallerCannotBlockLongCallsOfOthers blocks many bulk creates of one caller. Another caller
// can still list keys.
func TestOneCallerCannotBlockLongCallsOfOthers(t *testing.T) {
	s := newTestServer(t)
	writer, other := s.token(kms.RoleWriter), s.token(kms.RoleManager)
	held := make(chan struct{})
	s.node.BeforePropose.Set(func(fsm.Command) error { <-held; return nil })
	calls := runtime.GOMAXPROCS(0) + 4
	statuses := make(chan int, calls+1)
	for n := range calls {
		go func() {
			r, _ := http.NewRequest("POST", s.url+"/api/v2/bulk/keys", strings.NewReader(keyBody)) // a valid body
			r.Header = http.Header{"Authorization": {"Bearer " + writer}, "Bluemix-Instance": {kms.FormatID(instance)},
				"Correlation-Id": {fmt.Sprint("bulk-", n)}}
			answer, err := s.http.Do(r)
			if err != nil {
				statuses <- 0
				return
			}
			answer.Body.Close()
			statuses <- answer.StatusCode
		}()
	}
	select {
	case got := <-statuses:
		if got != http.StatusTooManyRequests {
			t.Errorf("the first answer is %d, although all other requests are blocked", got)
		}
	case <-time.After(20 * time.Second):
		t.Error("no request was rejected because of too many requests")
		statuses <- 0
	}
	if got := s.send("GET", "/api/v2/keys", "", http.Header{"Authorization": {"Bearer " + other},
		"Bluemix-Instance": {kms.FormatID(instance)}}); got.status != 200 {
		t.Errorf("another caller gets %d %s", got.status, got.body)
	}
	s.node.BeforePropose.Set(nil)
	close(held)
	for range calls - 1 {
		<-statuses
	}
}

// TestErrorLogIsRateLimited checks that a node logs at most ten failed requests per second. Only
// authenticated callers can exceed this limit for a moment.
func TestErrorLogIsRateLimited(t *testing.T) {
	s := newTestServer(t)
	s.token(kms.RoleWriter)
	s.rejectReason.Store(kms.ErrRemovedUnit)
	start := time.Now()
	for range 300 {
		if got := s.send("GET", "/api/v2/keys", "", nil); got.status != http.StatusServiceUnavailable {
			t.Fatalf("the answer is %d %s", got.status, got.body)
		}
	}
	if lines, most := s.logLines.Load(), 1+int64(time.Since(start)/(100*time.Millisecond)); lines < 1 || lines > most {
		t.Errorf("300 requests without a valid token have %d lines in the log, want 1 to %d", lines, most)
	}
	s.rejectReason.Store(nil)
	s.node.BeforePropose.Set(func(fsm.Command) error { return kms.ErrUnavailable })
	before := s.logLines.Load()
	for range 5 {
		s.sendAs(kms.RoleWriter, "POST", "/api/v2/keys", ordersKeyBody)
	}
	if lines := s.logLines.Load() - before; lines != 5 {
		t.Errorf("5 failed requests of an authenticated caller have %d lines in the log, want 5", lines)
	}
	start, before = time.Now(), s.logLines.Load()
	for range 300 {
		s.sendAs(kms.RoleWriter, "POST", "/api/v2/keys", ordersKeyBody)
	}
	if lines, most := s.logLines.Load()-before, 101+int64(time.Since(start)/(100*time.Millisecond)); lines > most {
		t.Errorf("300 failed requests of an authenticated caller have %d lines in the log, want at most %d", lines, most)
	}
	before = s.logLines.Load()
	if got := s.sendAs(kms.RoleWriter, "POST", "/api/v2/keys", keyBodyWith(t, `"name":"root","iv":"AAAA"`)); got.status != http.StatusBadRequest ||
		s.logLines.Load() != before {
		t.Errorf("an invalid request answers %d, and has %d lines in the log", got.status, s.logLines.Load()-before)
	}
}

// TestSlowReadersDoNotBlockListsOfOthers lets callers request lists without reading the answers.
// Other callers must still get their lists.
func TestSlowReadersDoNotBlockListsOfOthers(t *testing.T) {
	level.CI(t)
	s := newTestServer(t)
	tags := strings.Repeat(`,"`+strings.Repeat("x", 90)+`"`, 30)[1:]
	key := `,{"type":"application/vnd.ibm.kms.key+json","name":"large","tags":[` + tags + `]}`
	many := `{"metadata":{"collectionType":"application/vnd.ibm.kms.key+json","collectionTotal":350},"resources":[` + strings.Repeat(key, 350)[1:] + `]}`
	for n := range 6 { // the list must be larger than the buffers of a connection
		if got := s.sendAs(kms.RoleManager, "POST", "/api/v2/bulk/keys", strings.ReplaceAll(many, "large", fmt.Sprint("large-", n))); got.status != 201 {
			t.Fatalf("the answer is %d %.300s", got.status, got.body)
		}
	}
	for _, role := range []kms.Role{kms.RoleReader, kms.RoleReaderPlus, kms.RoleWriter} {
		token := s.token(role)
		for range runtime.GOMAXPROCS(0) + 4 {
			raw, err := net.Dial("tcp", s.listener.Listener.Addr().String())
			if err == nil {
				err = raw.(*net.TCPConn).SetReadBuffer(4 << 10)
			}
			if err != nil {
				t.Fatal(err)
			}
			conn := tls.Client(raw, &tls.Config{InsecureSkipVerify: true})
			t.Cleanup(func() { conn.Close() })
			fmt.Fprintf(conn, "GET /api/v2/keys?limit=2000 HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer %s\r\nBluemix-Instance: %s\r\n\r\n", token,
				kms.FormatID(instance))
			if _, err := conn.Read(make([]byte, 1)); err != nil {
				t.Fatal(err)
			}
		}
	}
	if got := s.sendAs(kms.RoleManager, "GET", "/api/v2/keys?limit=1", ""); got.status != 200 {
		t.Errorf("the list of another caller answers %d %s", got.status, got.body)
	}
}
