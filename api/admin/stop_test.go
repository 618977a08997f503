package admin

import (
	"context"
	"net/http"
	"net/url"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/fsm"
	"tumbler/tests/testcluster"
)

// quietAuditLogs never get an entry.
type quietAuditLogs struct{}

func (quietAuditLogs) Search(ctx context.Context, _ client.AuditQuery) (client.AuditPage, error) {
	<-ctx.Done()
	return client.AuditPage{}, ctx.Err()
}

func TestNoRequestWaitsAfterEndWaits(t *testing.T) {
	ca, b := newCA(t), (&fakeNode{}).backend()
	b.State, b.AuditLogs = testcluster.New(t, testcluster.Options{}).Nodes[0], quietAuditLogs{}
	operator := ca.httpClient("tumbler://operator/alice")
	operator.Timeout = maxWait / 2
	values := map[string]string{"wait": maxWait.String(), "seconds": "300", "follow": "true", "version": "1000000", "after": "1000000"}
	statuses := map[string]int{"wait": http.StatusOK, "seconds": http.StatusConflict, "follow": http.StatusServiceUnavailable}
	var waiting []string
	for _, e := range New(b).endpoints() {
		query, want := url.Values{}, 0
		for _, name := range e.query {
			if want += statuses[name]; values[name] != "" {
				query.Set(name, values[name])
			}
		}
		if want == 0 {
			continue
		}
		waiting = append(waiting, e.Path)
		s := New(b)
		target := "https://" + ca.serveNode(s) + client.AdminPrefix + e.Path + "?" + query.Encode()
		time.AfterFunc(200*time.Millisecond, s.EndWaits)
		for _, when := range []string{"before", "after"} {
			status, _, body := doRequest(t, operator, e.Method, target, "", "")
			assert.Equal(t, want, status, "%s, started %s the stop: %s", e.Path, when, body)
		}
	}
	assert.Subset(t, waiting, []string{"/audit", "/cluster/profile", "/notifications", "/overview", "/rotation"})
}

func TestNoClearingIsAwaitedAfterEndWaits(t *testing.T) {
	b, node := (&fakeNode{}).backend(), testcluster.New(t, testcluster.Options{}).Nodes[0]
	node.EditStore(func(db *pebble.DB) error {
		return testcluster.EditRecord(db, []byte{'u', 0, 0, 0, 1}, func(u *fsm.Unit) { u.ClearApproval = []byte("pending") })
	})
	b.State = node
	s, began := New(b), time.Now()
	time.AfterFunc(200*time.Millisecond, s.EndWaits)
	_, err := s.waitUntilCleared(t.Context(), 1)
	require.True(t, client.HasCode(err, client.CodeTimeout), err)
	assert.Less(t, time.Since(began), clearTimeout/2)
}
