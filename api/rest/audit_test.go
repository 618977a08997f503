package rest_test

import (
	"context"
	"net/http"
	"os"
	"reflect"
	"strings"
	"testing"

	"tumbler/api/rest"
	"tumbler/audit"
	"tumbler/audit/audittest"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/tests/testcluster"
)

const ordersKeyBody = `{"metadata":{"collectionType":"application/vnd.ibm.kms.key+json","collectionTotal":1},"resources":[{"type":"application/vnd.ibm.kms.key+json","name":"orders","aliases":["shop"]}]}`

// TestEveryCallIsAudited checks caller, action, key and result of different calls.
func TestEveryCallIsAudited(t *testing.T) {
	s := newTestServer(t)
	if got := s.sendAs(kms.RoleManager, "POST", "/api/v2/keys", ordersKeyBody); got.status != http.StatusCreated {
		t.Fatalf("the answer is %d %s", got.status, got.body)
	}
	id := audittest.Calls(t, s.auditDir)
	s.token(kms.RoleReader)
	seen := len(id) + 1
	const other = "a1220000-0000-4000-8000-00000000000f"
	const secret = "c2VjcmV0IHBsYWludGV4dA=="
	for _, c := range []struct {
		role               kms.Role
		method, path, body string
		want               audit.Event
	}{
		{kms.RoleReader, "GET", "/api/v2/keys", "", audit.Event{Action: "keys.list", Outcome: audit.Done}},
		{kms.RoleReader, "POST", "/api/v2/keys/shop/actions/wrap", `{"plaintext":"` + secret + `"}`,
			audit.Event{Action: "keys.wrap", Outcome: audit.Done, Alias: "shop"}},
		{kms.RoleReader, "POST", "/api/v2/keys/shop/actions/unwrap", `{"ciphertext":"e30="}`,
			audit.Event{Action: "keys.unwrap", Outcome: audit.Rejected, Code: "UNPROCESSABLE_CIPHERTEXT_ERR", Alias: "shop"}},
		{kms.RoleReader, "POST", "/api/v2/keys/shop/actions/wrap", `{"plaintext":`,
			audit.Event{Action: "keys.wrap", Outcome: audit.Rejected, Code: "BAD_BODY_ERR", Alias: "shop"}},
		{kms.RoleReader, "DELETE", "/api/v2/keys/shop", "", audit.Event{Action: "keys.delete", Outcome: audit.Rejected, Code: "FORBIDDEN_ERR", Alias: "shop"}},
		{kms.RoleReader, "GET", "/api/v2/keys/shop", "", audit.Event{Action: "keys.get", Outcome: audit.Rejected, Code: "FORBIDDEN_ERR", Alias: "shop"}},
		{kms.RoleReader, "DELETE", "/api/v2/keys/" + strings.ToUpper(other), "",
			audit.Event{Action: "keys.delete", Outcome: audit.Rejected, Code: "FORBIDDEN_ERR", Key: other}},
		{kms.RoleReader, "DELETE", "/api/v2/apikeys/" + other, "", audit.Event{Action: "apikeys.delete", Outcome: audit.Rejected, Code: "FORBIDDEN_ERR",
			Key: other}},
		{kms.RoleReader, "GET", "/api/v2/keys/none/metadata", "", audit.Event{Action: "keys.metadata", Outcome: audit.Rejected, Code: "KEY_NOT_FOUND_ERR",
			Key: "none"}},
		{kms.RoleReader, "GET", "/api/v2/nothing", "", audit.Event{Action: "unknown", Outcome: audit.Rejected, Code: "ENDPOINT_NOT_FOUND",
			Detail: "GET /api/v2/nothing"}},
		{kms.RoleReader, "DELETE", "/api/v2/keys//purge", "", audit.Event{Action: "unknown", Outcome: audit.Rejected, Code: "ENDPOINT_NOT_FOUND",
			Detail: "DELETE /api/v2/keys//purge"}},
		{kms.RoleReader, "PUT", "/api/v2/keys", "", audit.Event{Action: "unknown", Outcome: audit.Rejected, Code: "METHOD_NOT_ALLOWED",
			Detail: "PUT /api/v2/keys"}},
		{kms.RoleManager, "DELETE", "/api/v2/keys/shop", "", audit.Event{Action: "keys.delete", Outcome: audit.Done, Alias: "shop"}},
	} {
		s.sendAs(c.role, c.method, c.path, c.body)
		calls := audittest.Calls(t, s.auditDir)
		if len(calls) != seen+1 {
			t.Fatalf("%s %s: the audit log has %d new entries", c.method, c.path, len(calls)-seen)
		}
		seen++
		got := calls[len(calls)-1]
		if c.want.Alias != "" {
			if len(got.Key) != 36 {
				t.Errorf("%s %s: the entry names key %q, not its id", c.method, c.path, got.Key)
			}
			got.Key = ""
		}
		if got.Name != "a "+string(c.role) || got.Role != string(c.role) || len(got.Caller) != 36 || got.CorrelationID != "cid-1" ||
			!strings.HasPrefix(got.Address, "127.0.0.1:") {
			t.Errorf("%s %s: the entry in the audit log does not name the caller: %+v", c.method, c.path, got)
		}
		got = audit.Event{Action: got.Action, Outcome: got.Outcome, Code: got.Code, Key: got.Key, Alias: got.Alias, Detail: got.Detail}
		if !reflect.DeepEqual(got, c.want) {
			t.Errorf("%s %s: the entry in the audit log is %+v, not %+v", c.method, c.path, got, c.want)
		}
	}
	s.rejectReason.Store(kms.ErrRecoveryUnit)
	got := s.sendAs(kms.RoleReader, "GET", "/api/v2/keys", "")
	s.rejectReason.Store(nil)
	calls := audittest.Calls(t, s.auditDir)
	if last := calls[len(calls)-1]; got.status != http.StatusForbidden || len(calls) != seen+1 || last.Name == "" || last.Action != "unknown" ||
		last.Detail != "GET /api/v2/keys" || last.Code != got.reason() {
		t.Errorf("a node that serves no callers answers %d %s, and the audit log has %+v", got.status, got.body, last)
	}
	seen++
	for range 100 {
		s.send("GET", "/api/v2/keys", "", http.Header{"Authorization": {"Bearer " + secret}})
	}
	if calls := audittest.Calls(t, s.auditDir); len(calls) != seen {
		t.Errorf("requests without a valid token have %d entries of their own in the audit log", len(calls)-seen)
	}
	files, err := audit.Files(s.auditDir)
	if err != nil {
		t.Fatal(err)
	}
	text, err := os.ReadFile(files[0])
	if err != nil || strings.Contains(string(text), secret) {
		t.Errorf("a secret is in the audit log (error %v):\n%s", err, text)
	}
}

// TestFailedCallKeepsItsCallerInTheAuditLog records an event without a caller after one with a
// caller. This happens when the cluster loses its leader during a call.
func TestFailedCallKeepsItsCallerInTheAuditLog(t *testing.T) {
	log, dir := audittest.Open(t)
	entry := log.Begin("unknown", "cid", "127.0.0.1:1000")
	ctx := audit.WithCall(t.Context(), entry)
	for _, event := range []kms.Event{{Action: kms.ActionWrap, Principal: "an id", Name: "billing"}, {Action: kms.ActionWrap}} {
		if err := (rest.Auditor{}).Record(ctx, event); err != nil {
			t.Fatal(err)
		}
	}
	if err := entry.End(audit.Failed, "UNAVAILABLE_ERR"); err != nil {
		t.Fatal(err)
	}
	if calls := audittest.Calls(t, dir); len(calls) != 1 || calls[0].Name != "billing" {
		t.Errorf("the audit log has %+v", calls)
	}
}

// auditingProposer writes the entry of a change to the audit log before it makes the change, as a
// node does.
type auditingProposer struct{ *testcluster.Node }

func (s auditingProposer) Propose(ctx context.Context, command fsm.Command) (fsm.Result, error) {
	if entry := audit.CallFromContext(ctx); entry != nil {
		if err := entry.Start(); err != nil {
			return fsm.Result{}, err
		}
	}
	return s.Node.Propose(ctx, command)
}

// TestCreatingSystemKeysAddsNoAuditEntry requests the first token of a cluster. The service then
// creates the system internal keys, before it has authenticated the caller.
func TestCreatingSystemKeysAddsNoAuditEntry(t *testing.T) {
	cluster := testcluster.New(t, testcluster.Options{})
	node := cluster.Nodes[0]
	service := node.NewKMS(kms.Config{Proposer: auditingProposer{node}, Auditor: rest.Auditor{}})
	log, dir := audittest.Open(t)
	entry := log.Begin("unknown", "cid", "127.0.0.1:1000")
	if _, err := service.IssueToken(audit.WithCall(t.Context(), entry), cluster.APIKey, kms.Caller{}); err != nil {
		t.Fatal(err)
	}
	if err := entry.End(audit.Done, ""); err != nil {
		t.Fatal(err)
	}
	if calls := audittest.Calls(t, dir); len(calls) != 1 || calls[0].Name != "first" || calls[0].Key != "" {
		t.Errorf("the audit log has %+v", calls)
	}
}

func TestCallsAreRejectedIfAuditFails(t *testing.T) {
	s := newTestServer(t)
	if got := s.sendAs(kms.RoleManager, "POST", "/api/v2/keys", ordersKeyBody); got.status != http.StatusCreated {
		t.Fatalf("the answer is %d %s", got.status, got.body)
	}
	s.token(kms.RoleReader)
	if err := os.Rename(s.auditDir, s.auditDir+".away"); err != nil {
		t.Fatal(err)
	}
	for path, body := range map[string]string{"/api/v2/keys/shop/actions/wrap": `{"plaintext":"AAAA"}`,
		"/api/v2/keys": strings.Replace(ordersKeyBody, "shop", "other", 1)} {
		got := s.sendAs(kms.RoleManager, "POST", path, body)
		if got.status != http.StatusServiceUnavailable || !strings.Contains(string(got.body), "audit log") || strings.Contains(string(got.body), "ciphertext") {
			t.Errorf("%s: the answer is %d %s", path, got.status, got.body)
		}
	}
	if err := os.Rename(s.auditDir+".away", s.auditDir); err != nil {
		t.Fatal(err)
	}
}
