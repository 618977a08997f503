package web_test

import (
	"bufio"
	"context"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"tumbler/api/client"
	"tumbler/api/web"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/testcluster"
)

// changedCluster is a cluster whose overview a test changes.
type changedCluster struct {
	web.Cluster
	change atomic.Pointer[func(*client.Overview)]
}

func (c *changedCluster) Overview(ctx context.Context) (client.Overview, error) {
	o, err := c.Cluster.Overview(ctx)
	if change := c.change.Load(); change != nil {
		(*change)(&o)
	}
	return o, err
}

func newChangedCluster(t *testing.T) (*testServer, *changedCluster) {
	t.Helper()
	c := &changedCluster{}
	return newTestServer(t, testcluster.Options{}, func(config *web.Config) { c.Cluster, config.Cluster = config.Cluster, c }), c
}

// listen opens live updates.
func (b *browser) listen() *bufio.Reader {
	b.t.Helper()
	answer, err := b.http.Do(b.request("GET", "/ui/events", nil))
	if err != nil || answer.Header.Get("Content-Type") != "text/event-stream" {
		b.t.Fatalf("%v, %+v", err, answer)
	}
	b.t.Cleanup(func() { answer.Body.Close() })
	return bufio.NewReader(answer.Body)
}

// TestTextFromOthers shows text that other nodes and people have chosen. It must stay text, and
// must not end an event early.
func TestTextFromOthers(t *testing.T) {
	s, cluster := newChangedCluster(t)
	s.createKeys(3)
	s.Submit(order.Rotate, nil)
	s.AdvanceTo(fsm.StateRewrapping)
	const hostile = "\"'><img src=x>\r\rdata: </script><b>\u202eabc\x00"
	change := func(o *client.Overview) {
		o.Node.Location, o.Node.NotReady, o.Warnings, o.Signatures.Administrators = hostile, hostile, []string{hostile}, []string{hostile}
		o.Proposals = []client.Proposal{{ID: hostile, ProposedBy: hostile, Summary: hostile, Progress: hostile, Missing: 1}}
		o.StandingOrder = &client.StandingOrder{Summary: hostile}
		for i := range o.Units {
			u := &o.Units[i]
			u.Location, u.NotReady, u.APIAddress, u.KeyParts, u.Registers.Current.Pattern = hostile, hostile, hostile, []client.KeyPart{{Number: 1, Custodian: hostile}}, hostile
		}
		for i := range o.Notifications {
			o.Notifications[i].Text, o.Notifications[i].Severity = hostile, hostile
		}
		o.Rotation.State, o.Rotation.PatternAfter, o.Rotation.Order.SignedBy = client.StateBlocked, hostile, []string{hostile}
		o.Rotation.SuspectBlobs = []client.SuspectBlob{{Key: hostile, KeyName: hostile, Class: hostile, Units: []uint32{1}}}
	}
	cluster.change.Store(&change)
	b := s.signInAs(kms.RoleManager)
	texts := []string{event(t, b.listen())}
	for _, path := range []string{"/ui/", "/ui/keys", "/ui/rotations"} {
		texts = append(texts, b.get(path).text)
	}
	for i, text := range texts {
		if strings.ContainsAny(text, "\r\u202e\x00") || strings.Contains(text, "<img") || strings.Contains(text, "<b>") || !strings.Contains(text, "&lt;img") {
			t.Errorf("page %d does not show the text as text: %.3000s", i, drawing.ReplaceAllString(text, ""))
		}
	}
	if !strings.Contains(texts[0], "</main>") {
		t.Errorf("the text ends the event: %s", texts[0])
	}
}

// TestFaultInAPage checks that a fault in the code of the overview does not end the process, which
// also serves programs. It ends the live updates: their pages say so, and ask again.
func TestFaultInAPage(t *testing.T) {
	s, cluster := newChangedCluster(t)
	b := s.signInAs(kms.RoleReader)
	stream := b.listen()
	event(t, stream)
	fault := func(*client.Overview) { panic("a fault") }
	cluster.change.Store(&fault)
	for text := ""; !strings.HasPrefix(text, "end: "); text = event(t, stream) {
		if strings.Contains(text, "event: alive") {
			t.Fatal("the page shows an old picture, and does not know it")
		}
	}
	if p := b.get("/ui/events"); p.status != http.StatusInternalServerError {
		t.Errorf("during the fault the live updates answer %d", p.status)
	}
	if p := b.get("/ui/"); p.status != http.StatusInternalServerError || strings.Contains(p.text, "a fault") {
		t.Errorf("the page with a fault is %s", p)
	}
	cluster.change.Store(nil)
	s.Submit(order.Rotate, nil)
	if text := event(t, b.listen()); !strings.Contains(text, "The master key rotation has started") {
		t.Errorf("after the fault the live updates begin with %s", text)
	}
}

// TestPagesShareOneOverview loads the overview many times at once. The node must read the state
// only a few times for that.
func TestPagesShareOneOverview(t *testing.T) {
	s, cluster := newChangedCluster(t)
	b := s.signInAs(kms.RoleReader)
	reads := atomic.Int64{}
	slow := func(*client.Overview) { reads.Add(1); time.Sleep(20 * time.Millisecond) }
	cluster.change.Store(&slow)
	var group sync.WaitGroup
	for range 100 {
		group.Go(func() {
			if p := b.get("/ui/"); p.status != http.StatusOK {
				t.Errorf("the overview has the status %d", p.status)
			}
		})
	}
	group.Wait()
	if n := reads.Load(); n > 50 {
		t.Errorf("100 pages read the state %d times", n)
	}
}

// TestOldAndForeignSessions uses a session after its end, and the session of another cluster with
// the same instance and API key.
func TestOldAndForeignSessions(t *testing.T) {
	s := newTestServer(t, testcluster.Options{})
	b := s.signInAs(kms.RoleReader)
	stream := b.listen()
	foreign := newTestServer(t, testcluster.Options{}).signInAs(kms.RoleReader)
	foreign.url = s.url // cookies are for a host, and both servers are on 127.0.0.1
	if p := foreign.get("/ui/keys"); !strings.HasPrefix(p.path, "/ui/signin?ended=1") {
		t.Errorf("with the session of another cluster a page leads to %s", p.path)
	}
	s.clock.Add(int64(kms.SessionLifetime + time.Second))
	if p := b.get("/ui/keys"); !strings.HasPrefix(p.path, "/ui/signin?ended=1") {
		t.Errorf("after its end the session still leads to %s", p.path)
	}
	for !strings.HasPrefix(event(t, stream), "end: ") {
	}
}

// TestUnknownOutcome sends a form again after an error that does not say whether the key was
// created.
func TestUnknownOutcome(t *testing.T) {
	s := newTestServer(t, testcluster.Options{})
	b := s.signInAs(kms.RoleManager)
	s.Nodes[0].BeforePropose.Set(func(fsm.Command) error { return fsm.ErrOutcomeUnknown })
	p := b.post("/ui/keys", "form", "an-id", "name", "orders")
	if p.status != http.StatusServiceUnavailable || !strings.Contains(p.text, "This may have been done. Send the form again") || !strings.Contains(p.text, `value="an-id"`) {
		t.Errorf("without an answer of the cluster the form is %s", p)
	}
	if p := b.post("/ui/notifications/1/dismiss"); p.title() != "This may have been done" {
		t.Errorf("without an answer of the cluster a notification leads to %s", p)
	}
}

// TestManyRotations checks that the page with rotations shows the newest ones, and an older one
// that somebody asks for.
func TestManyRotations(t *testing.T) {
	level.CI(t)
	s := newTestServer(t, testcluster.Options{})
	b := s.signInAs(kms.RoleReader)
	first := s.Rotation().Order // it made the first master key
	for range 51 {
		s.Submit(order.Rotate, nil)
		s.MustPropose(s.CancelOrder())
		s.AdvanceTo(fsm.StateCancelled)
	}
	p := b.get("/ui/rotations")
	p.want(t, "Recent rotations", "also lists two older ones", `"tag">Cancelled`)
	if rows := strings.Count(p.text, `<th scope="row"><a `); rows != 50 {
		t.Errorf("the list has %d rotations", rows)
	}
	b.get("/ui/rotations/"+first.String()).want(t, "Recent rotations", "First master key of")
}
