package admin

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"tumbler/api/client"
	"tumbler/audit"
	"tumbler/audit/audittest"
	"tumbler/fsm"
)

// doRequest sends a request without package client. It returns the error in the answer, if there is
// one.
func doRequest(t *testing.T, c *http.Client, method, url, contentType, body string) (int, client.Error, http.Header) {
	t.Helper()
	req, err := http.NewRequestWithContext(t.Context(), method, url, strings.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	if contentType != "" {
		req.Header.Set("Content-Type", contentType)
	}
	answer, err := c.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = answer.Body.Close() }()
	text, err := io.ReadAll(answer.Body)
	if err != nil {
		t.Fatal(err)
	}
	if got := answer.Header.Get("Content-Type"); got != "application/json" {
		t.Errorf("answers %s: %s", got, text)
	}
	var wire client.ErrorBody
	if err := json.Unmarshal(text, &wire); err != nil {
		t.Errorf("%s is not JSON: %v", text, err)
	}
	return answer.StatusCode, wire.Error, answer.Header
}

func TestClientCertificateIsRequired(t *testing.T) {
	t.Parallel()
	f := &fakeNode{}
	ca, address := serveFake(t, f)
	for name, c := range map[string]struct {
		uri    string
		status int
		code   client.Code
	}{
		"no certificate":        {"", 401, client.CodeUnauthenticated},
		"a node's":              {"tumbler://node/1", 403, client.CodeForbidden},
		"an unknown role":       {"tumbler://client/alice", 403, client.CodeForbidden},
		"an empty name":         {"tumbler://operator/", 403, client.CodeForbidden},
		"a name with a slash":   {"tumbler://operator/a/b", 403, client.CodeForbidden},
		"a name with a newline": {"tumbler://operator/a%0Ab", 403, client.CodeForbidden},
		"another scheme":        {"spiffe://client/alice", 403, client.CodeForbidden},
		"a very long name":      {"tumbler://operator/" + strings.Repeat("a", 65), 403, client.CodeForbidden},
	} {
		t.Run(name, func(t *testing.T) {
			for _, path := range []string{"/admin/v1/cluster/leave", "/admin/v1/nothing"} {
				status, refusal, _ := doRequest(t, ca.httpClient(c.uri), "POST", "https://"+address+path, "application/json", "{}")
				if status != c.status || refusal.Code != c.code || refusal.Hint == "" {
					t.Errorf("%s: got %d %+v", path, status, refusal)
				}
			}
		})
	}
	if f.recordedCalls() != "" {
		t.Errorf("the node was called: %s", f.recordedCalls())
	}
	if calls := audittest.Calls(t, f.auditDir); len(calls) != 0 {
		t.Errorf("unauthenticated calls have entries of their own: %+v", calls)
	}
}

// TestAuditorsAreReadOnly tries every endpoint.
func TestAuditorsAreReadOnly(t *testing.T) {
	t.Parallel()
	f := &fakeNode{}
	ca, address := serveFake(t, f)
	for _, role := range []Role{Auditor, Operator} {
		c := ca.httpClient("tumbler://" + string(role) + "/carol")
		for _, call := range Routes() {
			path := strings.NewReplacer("/cluster/profile", "/cluster/profile?seconds=0", "/cluster/backups", "/cluster/backups", "/cluster/backup", "/cluster/backup?unit=x", "/cluster/snapshot", "/cluster/snapshot?unit=x",
				"{number}", "1", "{id}", uuidText(fsm.ID{1}), "{digest}",
				strings.Repeat("0", 64)).Replace(call.Path)
			status, refusal, _ := doRequest(t, c, call.Method, "https://"+address+client.AdminPrefix+path, "application/json",
				map[bool]string{true: "{}"}[call.Method == "POST"])
			if forbidden := status == 403 && strings.Contains(refusal.Message, "is read-only"); forbidden != (role == Auditor && call.Role == Operator) {
				t.Errorf("%s: %s %s answers %d %+v", role, call.Method, call.Path, status, refusal)
			}
			if changes := call.Method != "GET" && call.Path != "/cluster/digest" && call.Path != "/certificates/revocations" || cmp.Or(call.Successor, call.Path) == "/cluster/backup" ||
				call.Path == "/cluster/rescue" || call.Path == "/cluster/takeover" || call.Path == "/cluster/log" || call.Path == "/cluster/exposed" || call.Path == "/cluster/profile"; changes != (call.Role == Operator) {
				t.Errorf("%s %s is for every %s", call.Method, call.Path, call.Role)
			}
		}
	}
}

// TestUnverifiedCertificateIsIgnored serves the handler without overload.Listener, which verifies
// certificates.
func TestUnverifiedCertificateIsIgnored(t *testing.T) {
	t.Parallel()
	ca := newCA(t)
	address := ca.Serve(ca.Issue("tumbler://node/1"), New((&fakeNode{}).backend()))
	if status, _, _ := doRequest(t, ca.httpClient("tumbler://operator/alice"), "GET", "https://"+address+"/admin/v1/members", "", ""); status != 401 {
		t.Errorf("got %d", status)
	}
}

func TestInvalidRequestsAreRejected(t *testing.T) {
	t.Parallel()
	f := &fakeNode{}
	ca, address := serveFake(t, f)
	c := ca.httpClient("tumbler://operator/alice")
	const isJSON = "application/json"
	for name, q := range map[string]struct {
		method, path, contentType, body string
		status                          int
		code                            client.Code
	}{
		"a path that is not":      {"GET", "/nothing", "", "", 404, client.CodeNotFound},
		"a path above":            {"GET", "/../v2/members", "", "", 404, client.CodeNotFound},
		"another method":          {"PUT", "/members", isJSON, "{}", 405, client.CodeMethodNotAllowed},
		"no content type":         {"POST", "/cluster/remove", "", `{"number":2}`, 415, client.CodeUnsupportedType},
		"a form":                  {"POST", "/cluster/remove", "application/x-www-form-urlencoded", "number=2", 415, client.CodeUnsupportedType},
		"no body":                 {"POST", "/cluster/remove", isJSON, "", 400, client.CodeInvalidRequest},
		"an array":                {"POST", "/cluster/remove", isJSON, `[{"number":2}]`, 400, client.CodeInvalidRequest},
		"null":                    {"POST", "/cluster/remove", isJSON, `null`, 400, client.CodeInvalidRequest},
		"cut short":               {"POST", "/cluster/remove", isJSON, `{"number":2`, 400, client.CodeInvalidRequest},
		"two objects":             {"POST", "/cluster/remove", isJSON, `{"number":2}{"number":3}`, 400, client.CodeInvalidRequest},
		"an unknown field":        {"POST", "/cluster/remove", isJSON, `{"number":2,"force":true}`, 400, client.CodeInvalidRequest},
		"a field of another":      {"POST", "/cluster/leave", isJSON, `{"number":2}`, 400, client.CodeInvalidRequest},
		"a number twice":          {"POST", "/cluster/remove", isJSON, `{"number":2,"number":3}`, 400, client.CodeInvalidRequest},
		"a wrong type":            {"POST", "/cluster/remove", isJSON, `{"number":"2"}`, 400, client.CodeInvalidRequest},
		"a number out of range":   {"POST", "/cluster/remove", isJSON, `{"number":-2}`, 400, client.CodeInvalidRequest},
		"no number":               {"POST", "/cluster/remove", isJSON, `{}`, 400, client.CodeInvalidRequest},
		"too large":               {"POST", "/cluster/remove", isJSON, `{"number":` + strings.Repeat(" ", MaxBody) + `2}`, 413, client.CodeTooLarge},
		"a body where none is":    {"GET", "/members", isJSON, "{}", 400, client.CodeInvalidRequest},
		"a join to nowhere":       {"POST", "/cluster/join", isJSON, `{"address":"nowhere","token":"t"}`, 400, client.CodeInvalidRequest},
		"a join without a token":  {"POST", "/cluster/join", isJSON, `{"address":"h:1"}`, 400, client.CodeInvalidRequest},
		"a log from no number":    {"GET", "/cluster/log?from=x", "", "", 400, client.CodeInvalidRequest},
		"a log from two numbers":  {"GET", "/cluster/log?from=1&from=2", "", "", 400, client.CodeInvalidRequest},
		"a log from an empty one": {"GET", "/cluster/log?from=", "", "", 400, client.CodeInvalidRequest},
		"an unknown parameter":    {"GET", "/cluster/log?form=2", "", "", 400, client.CodeInvalidRequest},
		"a log of too much":       {"GET", "/cluster/log?limit=1001", "", "", 400, client.CodeInvalidRequest},
		"a log of nothing":        {"GET", "/cluster/log?limit=0", "", "", 400, client.CodeInvalidRequest},
		"an eternal wait":         {"GET", "/rotation?wait=24h", "", "", 400, client.CodeInvalidRequest},
		"a wait that is none":     {"GET", "/rotation?wait=soon", "", "", 400, client.CodeInvalidRequest},
		"a version that is none":  {"GET", "/rotation?version=-1", "", "", 400, client.CodeInvalidRequest},
		"a token for ever":        {"POST", "/cluster/tokens", isJSON, `{"ttl_seconds":2592001}`, 400, client.CodeInvalidRequest},
		"a token of the past":     {"POST", "/cluster/tokens", isJSON, `{"ttl_seconds":-1}`, 400, client.CodeInvalidRequest},
		"a token for node 0":      {"POST", "/cluster/tokens", isJSON, `{"unit":0}`, 400, client.CodeInvalidRequest},
		"a token for node null":   {"POST", "/cluster/tokens", isJSON, `{"unit":null}`, 400, client.CodeInvalidRequest},
		"an archive of unit 0":    {"GET", "/cluster/backup?unit=0", "", "", 400, client.CodeInvalidRequest},
		"a token id that is none": {"DELETE", "/cluster/tokens/x", "", "", 404, client.CodeNotFound},
		"a new API key":           {"POST", "/apikeys", isJSON, `{"name":"orders","grants":[{"role":"Manager"}]}`, 405, client.CodeMethodNotAllowed},
		"an order that is none":   {"POST", "/orders", isJSON, `{"order":"AAAA"}`, 400, client.CodeInvalidOrder},
		"an empty order":          {"POST", "/orders", isJSON, `{}`, 400, client.CodeInvalidOrder},
		"order not base64":        {"POST", "/orders", isJSON, `{"order":"%"}`, 400, client.CodeInvalidRequest},
		"an approval of nothing":  {"POST", "/orders/xyz/approvals", isJSON, `{"approval":"AAAA"}`, 400, client.CodeInvalidRequest},
		"a bad approval":          {"POST", "/orders/" + strings.Repeat("ab", 32) + "/approvals", isJSON, `{"approval":"AAAA"}`, 400, client.CodeInvalidOrder},
		"a receipt of nothing":    {"GET", "/rotations/12/receipt", "", "", 400, client.CodeInvalidRequest},
		"a unit that is none":     {"POST", "/units/x/administrators", isJSON, `{}`, 400, client.CodeInvalidRequest},
		"unit 0":                  {"POST", "/units/0/administrators", isJSON, `{}`, 400, client.CodeInvalidRequest},
		"a bad list":              {"POST", "/units/1/administrators", isJSON, `{"administrators":"AAAA","signatures":[]}`, 400, client.CodeInvalidOrder},
	} {
		t.Run(name, func(t *testing.T) {
			status, refusal, header := doRequest(t, c, q.method, "https://"+address+client.AdminPrefix+q.path, q.contentType, q.body)
			if status != q.status || refusal.Code != q.code || refusal.Message == "" {
				t.Errorf("got %d %+v", status, refusal)
			}
			if status == 405 && header.Get("Allow") != "GET" {
				t.Errorf("allows %q", header.Get("Allow"))
			}
		})
	}
	if f.recordedCalls() != "" {
		t.Errorf("the node was called: %s", f.recordedCalls())
	}
}

// TestInvalidCorrelationIDIsRejected checks that no id is silently replaced: the client could not
// find the request in the audit log.
func TestInvalidCorrelationIDIsRejected(t *testing.T) {
	t.Parallel()
	f := &fakeNode{}
	ca, address := serveFake(t, f)
	for _, ids := range [][]string{{""}, {"a b"}, {"a", "a"}, {"a"}} {
		r, err := http.NewRequestWithContext(t.Context(), "POST", "https://"+address+client.AdminPrefix+"/cluster/leave", strings.NewReader("{}"))
		if err != nil {
			t.Fatal(err)
		}
		r.Header = http.Header{"Content-Type": {"application/json"}, "Correlation-Id": ids}
		answer, err := ca.httpClient("tumbler://operator/alice").Do(r)
		if err != nil {
			t.Fatal(err)
		}
		_ = answer.Body.Close()
		if isGood := len(ids) == 1 && ids[0] == "a"; (answer.StatusCode == http.StatusOK) != isGood || (f.recordedCalls() != "") != isGood {
			t.Errorf("%q: %s, called: %s", ids, answer.Status, f.recordedCalls())
		}
	}
}

func TestRequestsAreAudited(t *testing.T) {
	t.Parallel()
	f := &fakeNode{memberList: []client.Member{{Number: 1, Leader: true}}}
	ca, address := serveFake(t, f)
	c := ca.newClient("alice", address)
	ctx := t.Context()
	for name, call := range map[string]func() error{
		"members":   func() error { _, err := c.Members(ctx); return err },
		"bootstrap": func() error { _, err := c.Bootstrap(ctx); return err },
		"join":      func() error { _, err := c.Join(ctx, "h:1", "t"); return err },
		"leave":     func() error { _, err := c.Leave(ctx); return err },
		"remove":    func() error { _, err := c.RemoveMember(ctx, 2); return err },
		"transfer":  func() error { _, err := c.TransferLeader(ctx, 2); return err },
		"digest":    func() error { _, err := c.Digest(ctx); return err },
		"log":       func() error { _, err := c.Log(ctx, 5, 10); return err },
	} {
		if err := call(); err != nil {
			t.Errorf("%s returns the error %v", name, err)
		}
	}
	for _, want := range []string{"bootstrap:alice", "join:h:1:t", "leave", "remove", "transfer", "digest", "log"} {
		if !strings.Contains(f.recordedCalls(), want) {
			t.Errorf("no %s in %s", want, f.recordedCalls())
		}
	}
	calls, seen := audittest.Calls(t, f.auditDir), map[string]string{}
	for _, c := range calls {
		if c.Name != "alice" || c.Caller != "tumbler://operator/alice" || c.CorrelationID == "" || c.Address == "" {
			t.Errorf("the entry in the audit log does not name the client: %+v", c)
		}
		seen[c.Action] += string(c.Outcome) + " " + c.Detail + ";"
	}
	for action, want := range map[string]string{
		"GET /admin/v1/members":         "done ;",
		"POST /admin/v1/cluster/remove": "started node 2;done node 2;",
		"POST /admin/v1/cluster/join":   `started member "h:1";done member "h:1";`,
	} {
		if seen[action] != want {
			t.Errorf("the audit log has for %s: %q, not %q", action, seen[action], want)
		}
	}
	if len(seen) != 8 || len(calls) != 14 {
		t.Errorf("the audit log has %d entries, for the actions %v", len(calls), seen)
	}
}

// TestRequestsNeedAWritableAuditLog checks that a node rejects requests if it cannot write its
// audit log, except for the list of members.
func TestRequestsNeedAWritableAuditLog(t *testing.T) {
	t.Parallel()
	f := &fakeNode{memberList: []client.Member{{Number: 1, Leader: true}}}
	ca, address := serveFake(t, f)
	c := ca.newClient("alice", address)
	if err := os.Rename(f.auditDir, f.auditDir+".away"); err != nil {
		t.Fatal(err)
	}
	var refusal *client.Error
	if _, err := c.RemoveMember(t.Context(), 2); !errors.As(err, &refusal) || refusal.Code != client.CodeNotReady ||
		!strings.Contains(refusal.Message, "audit log") {
		t.Errorf("remove: %v", err)
	}
	if _, err := c.Log(t.Context(), 5, 10); !errors.As(err, &refusal) || !strings.Contains(refusal.Message, "audit log") {
		t.Errorf("log: %v", err)
	}
	if f.recordedCalls() != "" {
		t.Errorf("the node was called: %s", f.recordedCalls())
	}
	if _, err := c.Members(t.Context()); err != nil {
		t.Errorf("members: %v", err)
	}
	if err := os.Rename(f.auditDir+".away", f.auditDir); err != nil {
		t.Fatal(err)
	}
}

func TestErrorMapping(t *testing.T) {
	t.Parallel()
	lower := errors.New("the raft log is at /secret/place")
	known := errors.New("the last voter cannot leave")
	for name, c := range map[string]struct {
		err    error
		status int
		code   client.Code
		ret    int
		reason int
	}{
		"no leader":          {ErrNoLeader, 503, client.CodeNoLeader, 0, 0},
		"not ready":          {fmt.Errorf("%w: catching up", ErrNotReady), 503, client.CodeNotReady, 0, 0},
		"outcome unknown":    {ErrOutcomeUnknown, 503, client.CodeOutcomeUnknown, 0, 0},
		"no such":            {fsm.ErrNotFound, 404, client.CodeNotFound, 0, 0},
		"not bootstrapped":   {fsm.ErrNotBootstrapped, 503, client.CodeNotReady, 0, 0},
		"bootstrapped":       {fsm.ErrAlreadyBootstrapped, 409, "already_bootstrapped", 0, 0},
		"an open order":      {fmt.Errorf("proposing: %w", fsm.ErrOrderOpen), 409, client.CodeRotationOpen, 0, 0},
		"the counter":        {fsm.ErrOrderNumber, 409, "order_number", 163, 0},
		"the pattern":        {fsm.ErrApprovalMismatch, 409, client.CodePatternMismatch, 101, 48},
		"imprint mode":       {fsm.ErrUnitImprint, 409, client.CodeImprintMode, 179, 0},
		"for nodes only":     {fsm.ErrStaleLease, 409, client.CodeConflict, 0, 0},
		"its own":            {&client.Error{Code: client.CodeTooFewSignatures, Message: "m"}, 403, client.CodeTooFewSignatures, 208, 0},
		"with its own codes": {&client.Error{Code: "threshold", Message: "m", ReturnCode: 209, ReasonCode: 58}, 400, "threshold", 209, 58},
		"one that node maps": {fmt.Errorf("leaving: %w", known), 409, "last_voter", 0, 0},
		"one nobody knows":   {lower, 500, client.CodeInternal, 0, 0},
	} {
		t.Run(name, func(t *testing.T) {
			f := &fakeNode{err: c.err}
			b := f.backend()
			b.Errors = []ErrorCode{{known, "last_voter"}}
			log, dir := audittest.Open(t)
			b.Audit = log
			ca := newCA(t)
			_, err := ca.newClient("alice", ca.serveNode(New(b))).Leave(t.Context())
			var got *client.Error
			if !errors.As(err, &got) {
				t.Fatalf("got %v", err)
			}
			if got.Status != c.status || got.Code != c.code || got.ReturnCode != c.ret || got.ReasonCode != c.reason || got.Message == "" {
				t.Errorf("got %+v", *got)
			}
			if strings.Contains(got.Error(), "/secret/place") {
				t.Error("the client gets the cause of an internal error")
			}
			if line := f.logOutput.lines()[0]; strings.Contains(line, "/secret/place") != (c.err == lower) {
				t.Errorf("the log says %s", line)
			}
			if calls := audittest.Calls(t, dir); len(calls) != 2 || calls[1].Code != string(c.code) || calls[1].Outcome == audit.Done {
				t.Errorf("the audit log has %+v", calls)
			}
		})
	}
}

// TestErrorTable checks that errorTable has a row for each error of package fsm, and that all rows
// with the same code have the same status.
func TestErrorTable(t *testing.T) {
	t.Parallel()
	unknown := (&fsm.CommandError{}).Error()
	for code := fsm.ErrorCode(1); code < 1000; code++ {
		err := &fsm.CommandError{Code: code}
		exists := err.Error() != strings.Replace(unknown, "0", strconv.Itoa(int(code)), 1)
		if hasRow := slices.ContainsFunc(errorTable, func(row errorRow) bool { return errors.Is(err, row.err) }); hasRow != exists {
			t.Errorf("error %d of fsm (%v) has a row: %t, want %t", code, err, hasRow, exists)
		}
	}
	statuses := map[client.Code]int{}
	for _, row := range errorTable {
		if other, ok := statuses[row.code]; ok && other != row.status {
			t.Errorf("code %s has status %d and %d", row.code, other, row.status)
		}
		statuses[row.code] = row.status
	}
}

func TestUnavailableStateIsReported(t *testing.T) {
	t.Parallel()
	ca := newCA(t)
	c := ca.newClient("alice", ca.serveNode(New((&fakeNode{}).backend())))
	const noLeader = "the cluster has no leader: nothing was done; start the nodes that are down, since more than half must run"
	if _, err := c.Tokens(t.Context()); !client.HasCode(err, client.CodeNoLeader) || err.Error() != noLeader {
		t.Errorf("got %v", err)
	}
	if _, err := c.CreateToken(t.Context(), client.CreateTokenRequest{}); !client.HasCode(err, client.CodeNoLeader) {
		t.Errorf("got %v", err)
	}
	if _, err := c.Status(t.Context()); !client.HasCode(err, client.CodeInternal) {
		t.Errorf("got %v", err)
	}
}

func TestParseToken(t *testing.T) {
	t.Parallel()
	text, id, hash := NewToken()
	gotID, gotHash, err := ParseToken(" " + text + "\n")
	if err != nil || gotID != id || gotHash != hash {
		t.Errorf("got %x %x %v", gotID, gotHash, err)
	}
	for _, bad := range []string{"", "tumbler-join-", text[1:], text[:len(text)-1], text + "00", strings.Replace(text, "-", "", 1), "tumbler-join-zz-zz"} {
		if _, _, err := ParseToken(bad); !errors.Is(err, ErrInvalidJoin) {
			t.Errorf("%q: got %v", bad, err)
		}
	}
}

func FuzzParseToken(f *testing.F) {
	text, _, _ := NewToken()
	f.Add(text)
	f.Add("tumbler-join--")
	f.Add(strings.Replace(strings.ToUpper(text), "TUMBLER-JOIN-", tokenPrefix, 1))
	f.Fuzz(func(t *testing.T, text string) {
		id, _, err := ParseToken(text)
		if err == nil && !regexp.MustCompile(fmt.Sprintf(`^tumbler-join-%x-[0-9a-f]{64}$`, id[:])).MatchString(strings.TrimSpace(text)) {
			t.Errorf("%q was read as %x", text, id)
		}
	})
}
