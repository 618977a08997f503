package web_test

import (
	"context"
	"errors"
	"net/http"
	"strings"
	"testing"
	"time"

	"tumbler/api/web"
	"tumbler/audit/audittest"
	"tumbler/fsm"
	"tumbler/internal/operation/auditsearch"
	"tumbler/kms"
	"tumbler/tests/testcluster"
)

func TestAuditLog(t *testing.T) {
	s := newTestServer(t, testcluster.Options{})
	b := s.signInAs(kms.RoleManager)
	secret, _ := b.createAPIKey("name", "<b>lead", "role", "Manager")
	team := s.signInWith(secret)
	key := team.create("name", "orders")
	team.post("/ui/key-rings", "ring", "more")
	team.get("/ui/keys").wantNot(t, "Audit log")
	team.get("/ui/audit").wantRejected(t, http.StatusForbidden)
	for range 55 {
		b.get("/ui/key-rings")
	}
	search := func(query string, rows int, texts ...string) page {
		t.Helper()
		p := b.get("/ui/audit?" + query)
		p.want(t, "The audit log", texts...)
		if got := strings.Count(p.text, `<th scope="row"`); got != rows || strings.Contains(p.text, "<b>") {
			t.Errorf("%s finds %d entries, want %d: %s", query, got, rows, p)
		}
		return p
	}
	b.follow(b.get("/ui/"), "Audit log").want(t, "The audit log", "Older entries")
	p := search("action=keyrings.list", 50)
	if p = b.follow(p, "Older entries"); strings.Count(p.text, `<th scope="row"`) != 5 || strings.Contains(p.text, "Older entries") {
		t.Errorf("the second page is %s", p)
	}
	search("caller=<b>lead&outcome=rejected", 3, `keyrings.create</a> <span class="tag">Rejected`, "audit.read</a>", "cluster.read</a>", "&lt;b&gt;lead", "<option selected>rejected")
	search("action=keys.metadata&key="+strings.TrimPrefix(key.path, "/ui/keys/")+"&outcome=done", 1)
	future := s.Now().Add(time.Hour).UTC().Format("2006-01-02T15:04")
	search("since="+future, 0, "No entry matches.")
	search("until="+future, 50)
	b.get("/ui/audit?since=soon&caller=x").wantRejected(t, http.StatusBadRequest, "is not a time", `value="x"`)
	b.get("/ui/audit?cursor=x").wantRejected(t, http.StatusBadRequest, `role="alert"`)
	calls := audittest.Calls(t, s.auditDir)
	if read := calls[len(calls)-2]; read.Action != string(kms.ActionReadAudit) || read.Detail != "caller=x&since=soon" {
		t.Errorf("the entry about a search is %+v", read)
	}
}

// The first view of a request is the node's own, which may lack the end of the session.
func TestAuditLogNeedsTheCurrentState(t *testing.T) {
	s := newTestServer(t, testcluster.Options{})
	record, secret := s.NewAPIKey(fsm.Grant{Role: "Manager"})
	b := s.signInWith(secret)
	s.Nodes[0].AfterRead.Set(func() {
		s.Nodes[0].AfterRead.Set(nil)
		s.MustPropose(&fsm.RevokeBearerTokens{APIKey: record.ID})
	})
	b.get("/ui/audit").wantNot(t, "The audit log")
}

func TestAuditLogNamesTheNodeThatIsMissing(t *testing.T) {
	away := auditsearch.Cluster{Members: func() []uint32 { return []uint32{2} },
		Ask: func(context.Context, uint32, []byte) ([]byte, error) { return nil, errors.New("it is away") }}
	s := newTestServer(t, testcluster.Options{}, func(c *web.Config) { c.SearchAudit = away.Search })
	s.signIn(fsm.Grant{Role: "Manager"}).get("/ui/audit").want(t, "The audit log of node 2 is missing here", "it is away")
}
