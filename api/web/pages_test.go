package web_test

import (
	"bufio"
	"encoding/base64"
	"fmt"
	"net/http"
	"regexp"
	"strings"
	"testing"
	"time"

	"tumbler/audit"
	"tumbler/audit/audittest"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/testcluster"
)

// want reports an error unless the page has the headline and all texts.
func (p page) want(t *testing.T, headline string, texts ...string) {
	t.Helper()
	var missing []string
	for _, text := range texts {
		if !strings.Contains(p.text, text) {
			missing = append(missing, text)
		}
	}
	if p.status != http.StatusOK || p.title() != headline || missing != nil {
		t.Errorf("the headline is not %q, or the page lacks %q: %s", headline, missing, p)
	}
}

// TestRotation looks at the pages while a rotation goes from start to end.
func TestRotation(t *testing.T) {
	s := newTestServer(t, testcluster.Options{})
	s.createKeys(20)
	b := s.signInAs(kms.RoleReader)
	overview := func() page {
		t.Helper()
		return b.get("/ui/")
	}
	overview().want(t, "All three crypto units hold the same master key", "It has been in use since", `commandfor="rotate"`, "tumbler tke auto-mk-rotate",
		"Two administrators sign it there", `class="frame reader"`, `hx-sse:connect="/ui/events"`, "<small>First master key")

	s.Submit(order.Rotate, func(o *order.Order) { o.Policy, o.Activate = order.Restricted, order.NeedsApproval })
	overview().want(t, "The master key rotation has started", `commandfor="cancel"`, "tumbler tke rotation cancel", `aria-current="step"`)
	s.AdvanceTo(fsm.StateRewrapping)
	overview().want(t, "The master key is being rotated: 0% of the keys are done", "They can create and rotate keys again", "0 of 20", "Committed")
	b.get("/ui/keys").want(t, "20 keys", "This has to wait for the end of the master key rotation.", `commandfor="create" disabled`, "disabled>Rotate…")
	b.get("/ui/rotations").want(t, "No rotation yet", "Rewrap</th><td>This step is in progress.", "0 of 20")
	s.AdvanceTo(fsm.StateRewrapped)
	overview().want(t, "The rotation is waiting for an administrator to activate the new master key", "All keys are rewrapped and verified", "tumbler tke rotation activate")
	s.MustPropose(s.Approval(order.StepActivate))
	s.AdvanceTo(fsm.StateComplete)
	overview().want(t, "All three crypto units hold the same master key", "Every key was verified under it.", "22 keys <")

	writer := s.signInAs(kms.RoleWriter)
	dismiss := regexp.MustCompile(`/ui/notifications/[0-9]+/dismiss`).FindString(writer.get("/ui/").text)
	if p := writer.post(dismiss); dismiss == "" || p.path != "/ui/" || strings.Contains(p.text, dismiss) {
		t.Errorf("after %s the overview still has the notification: %s", dismiss, p)
	}

	list := b.get("/ui/rotations")
	list.want(t, "One rotation, and no key was lost", "signed the order", "Unit 3 made the new master key.", "Rewrapped by", "tumbler tke rotation receipt")
	receipt := regexp.MustCompile(`/ui/rotations/([0-9a-f]{64})/receipt`).FindStringSubmatch(list.text)
	if receipt == nil {
		t.Fatal("the list has no receipt")
	}
	file := b.get(receipt[0])
	evidence, err := order.DecodeEvidence([]byte(file.text))
	if err != nil || evidence.Order.Digest().String() != receipt[1] || !strings.Contains(file.header.Get("Content-Disposition"), "attachment; filename=rotation-") {
		t.Errorf("the receipt is not valid: %v, %v", err, file.header)
	}
}

// TestBlockedRotation checks that the overview names the key that blocks a rotation, and how to go
// on.
func TestBlockedRotation(t *testing.T) {
	s := newTestServer(t, testcluster.Options{})
	b := s.signInAs(kms.RoleReader)
	id := s.createKeys(3)[0]
	s.Submit(order.Rotate, nil)
	view := s.View()
	parsed, _ := kms.ParseID(id)
	key, err := view.Key(parsed)
	view.Close()
	if err != nil {
		t.Fatal(err)
	}
	for _, n := range s.Nodes {
		n.DamageBlobs(key.Versions[0].BlobNumber)
	}
	s.AdvanceTo(fsm.StateBlocked)
	b.get("/ui/").want(t, "The rotation is blocked: one key cannot be decrypted", `<a href="/ui/keys/`+id+`">key-000</a>`, "Units 1, 2 and 3",
		"tumbler tke rotation quarantine", "tumbler tke rotation cancel", "Two administrators sign.")
	s.QuarantineSuspects()
	s.AdvanceTo(fsm.StateComplete)
	if p := b.get("/ui/"); !strings.Contains(p.text, "4 keys <") || !strings.Contains(p.text, `"tag">1 excluded`) || strings.Contains(p.text, "Every key") {
		t.Errorf("after a key was excluded, the overview is %s", p)
	}
	b.get("/ui/rotations").want(t, "One rotation", "Rewrap</th><td>This step was interrupted.")
}

// TestClusterWithoutMasterKey checks that everybody sees what to do before anybody can sign in.
func TestClusterWithoutMasterKey(t *testing.T) {
	for _, test := range []struct {
		options  testcluster.Options
		headline string
		command  string
	}{
		{testcluster.Options{Uninitialized: true}, "Create your first key with three commands", "tumbler tke auto-init"},
		{testcluster.Options{NotBootstrapped: true}, "This node belongs to no cluster yet", "tumbler cluster bootstrap"},
	} {
		s := newTestServer(t, test.options)
		for _, path := range []string{"/ui/", "/ui/keys"} {
			s.browser().get(path).want(t, test.headline, test.command, `hx-trigger="every 5s"`)
		}
		s.browser().post("/ui/signin", "key", s.APIKey).want(t, test.headline)
	}
}

// event returns the next event of a stream.
func event(t *testing.T, stream *bufio.Reader) (text string) {
	t.Helper()
	for {
		line, err := stream.ReadString('\n')
		if err != nil {
			return "end: " + err.Error()
		}
		if line == "\n" {
			return text
		}
		text += line
	}
}

// TestLiveUpdates lets two pages listen to a rotation, until the API key of one is deleted.
func TestLiveUpdates(t *testing.T) {
	s := newTestServer(t, testcluster.Options{})
	s.CreateKeys(1, 3, 32)
	listen := func(b *browser) *bufio.Reader {
		t.Helper()
		answer, err := b.http.Do(b.request("GET", "/ui/events", nil))
		if err != nil || answer.Header.Get("Content-Type") != "text/event-stream" {
			t.Fatalf("%v, %+v", err, answer)
		}
		t.Cleanup(func() { answer.Body.Close() })
		return bufio.NewReader(answer.Body)
	}
	record, secret := s.NewAPIKey(fsm.Grant{Role: "Reader"})
	other := s.browser()
	other.post("/ui/signin", "key", secret)
	streams := []*bufio.Reader{listen(s.signInAs(kms.RoleReader)), listen(other)}
	waitFor := func(headline string) {
		t.Helper()
		start := time.Now()
		for i, stream := range streams {
			for text := ""; !strings.Contains(text, "<h1>"+headline); {
				if text = event(t, stream); strings.HasPrefix(text, "end: ") {
					t.Fatalf("stream %d ended before %q: %s", i, headline, text)
				}
			}
		}
		if took := time.Since(start); level.IsLong() && took > 5*time.Second { // usually less than one
			t.Errorf("%q came after %s", headline, took)
		}
	}
	waitFor("All three crypto units hold the same master key")
	s.Submit(order.Rotate, nil)
	s.AdvanceTo(fsm.StateRewrapping)
	waitFor("The master key is being rotated")
	s.MustPropose(&fsm.DeleteAPIKey{ID: record.ID, By: "test"})
	s.AdvanceTo(fsm.StateComplete)
	for text := ""; !strings.HasPrefix(text, "end: "); text = event(t, streams[1]) {
		if strings.Contains(text, "All three crypto units") {
			t.Fatal("a page still gets updates although its API key was deleted")
		}
	}
	streams = streams[:1]
	waitFor("All three crypto units hold the same master key")
	if p := s.browser().get("/ui/events"); p.status != http.StatusUnauthorized || p.header.Get("HX-Redirect") != "/ui/signin" {
		t.Errorf("without a session the updates answer %d, %v", p.status, p.header)
	}
	s.web.Close()
	for !strings.HasPrefix(event(t, streams[0]), "end: ") {
	}
}

var formID = regexp.MustCompile(`name="form" value="([^"]+)"`)

func TestSigningKeyIsShownAsOne(t *testing.T) {
	s := newTestServer(t, testcluster.Options{})
	ctx := audit.WithCall(t.Context(), s.audit.Begin("test", "", ""))
	key, err := s.service.Create(ctx, kms.Caller{Token: s.APIKey, TakesAPIKey: true, Instance: testcluster.InstanceID.String()}, kms.NewKey{Name: "signer", Algorithm: "ed25519"})
	if err != nil {
		t.Fatal(err)
	}
	s.signInAs(kms.RoleManager).post("/ui/keys/"+key.ID+"/rotate").want(t, "signer is active", "Signing key, ed25519", "<td>Earlier</td>")
}

// TestKeys creates, imports, finds, rotates, deletes and restores keys.
func TestKeys(t *testing.T) {
	s := newTestServer(t, testcluster.Options{})
	b := s.signInAs(kms.RoleManager)
	form := formID.FindStringSubmatch(b.get("/ui/keys").text)
	made := b.post("/ui/keys", "form", form[1], "name", `orders & "co"`, "alias", "orders", "type", "root")
	made.want(t, "orders &amp; &#34;co&#34; is active", "<div>orders</div>", "Root key")
	if again := b.post("/ui/keys", "form", form[1], "name", `orders & "co"`, "alias", "orders", "type", "root"); again.path != made.path {
		t.Errorf("a form that is sent twice makes two keys: %s, then %s", made.path, again.path)
	}

	const payload = "c2VjcmV0IG1hdGVyaWFsIG9mIDMyIGJ5dGVzLi4uLi4="
	for value, want := range map[string]string{"no base64!": "The key material is not in base64", payload[:20]: "Payload: 15 bytes; want 16, 24 or 32 for a root key"} {
		p := b.post("/ui/keys", "name", "imported", "payload", value)
		if p.status != http.StatusBadRequest || !strings.Contains(p.text, want) || strings.Contains(p.text, value) || !strings.Contains(p.text, `value="imported"`) ||
			!strings.Contains(p.text, `name="payload" rows="2" required`) { // without the material, the form would create another key
			t.Errorf("the material %s leads to %s", value, p)
		}
	}
	imported := b.post("/ui/keys", "name", "imported", "payload", payload)
	imported.want(t, "imported is active", "Root key, imported", `name="payload"`)
	b.post(imported.path+"/rotate", "payload", base64.StdEncoding.EncodeToString(make([]byte, 32))).want(t, "imported is active", `<th scope="row">2</th>`)
	b.post("/ui/keys", "name", "readable", "type", "standard").want(t, "readable is active", "Only root keys can be rotated.")

	b.get("/ui/keys?q=order").want(t, "Three keys", "orders &amp;", "One key on this page")
	b.post(made.path+"/rotate").want(t, "orders &amp; &#34;co&#34; is active", "Only unwraps", ">Rotate</th>")
	for range 110 { // looking at a key does not push its last calls out
		b.get(made.path)
	}
	b.get(made.path+"?open=delete").want(t, "orders &amp; &#34;co&#34; is active", ">Rotate</th>", `aria-labelledby="delete-title" open`, `pattern="orders &amp; &#34;co&#34;"`)
	if p := b.post(made.path+"/delete", "name", `orders & "co"`, "confirm", "order"); p.status != http.StatusBadRequest || !strings.Contains(p.text, "nothing was deleted") {
		t.Errorf("without the name of the key a deletion leads to %s", p)
	}
	b.post(made.path+"/delete", "name", `orders & "co"`, "confirm", `orders & "co"`).want(t, "orders &amp; &#34;co&#34; was deleted", "You can restore it until", "You can restore the key in ")
	if p := b.post(made.path + "/restore"); p.status != http.StatusConflict || !strings.Contains(p.text, "can be restored from") {
		t.Errorf("restoring at once leads to status %d, %s", p.status, p.title())
	}
	if p := b.get("/ui/keys?state=destroyed"); !strings.Contains(p.text, "One key on this page") || !strings.Contains(p.text, `aria-current="true">Deleted`) {
		t.Errorf("the deleted keys are %s", p)
	}
	s.clock.Store(int64(time.Minute))
	b.post(made.path+"/restore").want(t, "orders &amp; &#34;co&#34; is active")

	for _, call := range audittest.Calls(t, s.auditDir) {
		if strings.Contains(fmt.Sprint(call), payload[:12]) {
			t.Errorf("the audit log has key material: %+v", call)
		}
	}
	reader := s.signInAs(kms.RoleReader)
	reader.get(made.path).want(t, "orders &amp; &#34;co&#34; is active", "This needs the role Manager for this key.", `commandfor="delete" disabled`)
	reader.get(made.path+"?open=delete").want(t, "orders &amp; &#34;co&#34; is active", "<small>Delete: This needs the role Manager")
	if p := reader.get(made.path); strings.Contains(p.text, "Recent calls") {
		t.Errorf("a Reader sees who has used the key: %s", p)
	}
	if p := reader.get("/ui/keys?q=order"); !strings.Contains(p.text[strings.Index(p.text, `id="results"`):], `href="/ui/keys?q=order&amp;state=active"`) {
		t.Errorf("a new search does not replace the links that filter the keys: %s", p)
	}

	b.post(made.path+"/delete", "name", `orders & "co"`, "confirm", `orders & "co"`)
	s.clock.Add(int64(31 * 24 * time.Hour))
	s.signInAs(kms.RoleManager).get(made.path).want(t, "orders &amp; &#34;co&#34; was deleted", "it can no longer be restored", `commandfor="restore" disabled`)
}

// TestManyVersions looks at a key with more versions than the page shows.
func TestManyVersions(t *testing.T) {
	s := newTestServer(t, testcluster.Options{})
	id := s.createKeys(1)[0]
	ctx := audit.WithCall(t.Context(), s.audit.Begin("test", "", ""))
	token, err := s.service.IssueToken(ctx, s.APIKey, kms.Caller{})
	for i := 0; i < 201 && err == nil; i++ {
		err = s.service.Rotate(ctx, kms.Caller{Token: token.AccessToken, Instance: testcluster.InstanceID.String()}, id, nil, nil)
	}
	if err != nil {
		t.Fatal(err)
	}
	s.signInAs(kms.RoleReader).get("/ui/keys/"+id).want(t, "key-000 is active", `<th scope="row">202</th><td>Current`, `<th scope="row">3</th>`, "Older versions that are not shown: 2")
}

// TestListsHavePages follows the links through a list of many keys.
func TestListsHavePages(t *testing.T) {
	s := newTestServer(t, testcluster.Options{})
	s.createKeys(120)
	b := s.signInAs(kms.RoleReader)
	seen := map[string]bool{}
	pages := 0
	for path := "/ui/keys"; path != ""; pages++ {
		p := b.get(path)
		for _, id := range regexp.MustCompile(`id="actions-([^"]+)"`).FindAllStringSubmatch(p.text, -1) {
			seen[id[1]] = true
		}
		path = ""
		if next := regexp.MustCompile(`<a href="([^"]+)">Next</a>`).FindStringSubmatch(p.text); next != nil {
			path = strings.ReplaceAll(next[1], "&amp;", "&")
		}
	}
	if len(seen) != 120 || pages != 5 {
		t.Errorf("%d pages have %d of 120 keys", pages, len(seen))
	}
}

// TestStreamsAreLimited checks that one API key cannot use up the live updates of a node.
func TestStreamsAreLimited(t *testing.T) {
	s := newTestServer(t, testcluster.Options{})
	b := s.signInAs(kms.RoleReader)
	open := 0
	for status := http.StatusOK; status == http.StatusOK; open++ {
		answer, err := b.http.Do(b.request("GET", "/ui/events", nil))
		if err != nil {
			t.Fatal(err)
		}
		defer answer.Body.Close()
		if status = answer.StatusCode; status != http.StatusOK && status != http.StatusTooManyRequests || open > 100 {
			t.Fatalf("stream %d: the answer is %d", open, status)
		}
	}
	other, err := s.signInAs(kms.RoleReader).http.Do(b.request("GET", "/ui/events", nil))
	if err != nil || other.StatusCode != http.StatusOK {
		t.Errorf("then another API key gets no updates: %v, %v", other, err)
	}
	other.Body.Close()
}

// TestKeysOfOneRole checks that somebody whose role is for one key gets to the list, which has only
// this key and does not say how many others there are.
func TestKeysOfOneRole(t *testing.T) {
	s := newTestServer(t, testcluster.Options{})
	ids := s.createKeys(3)
	id, _ := kms.ParseID(ids[1])
	_, secret := s.NewAPIKey(fsm.Grant{Role: "Reader", Key: id})
	p := s.browser().post("/ui/signin", "key", secret)
	if p.path != "/ui/keys" || !strings.Contains(p.text, ids[1]) || strings.Contains(p.text, ids[0]) || p.title() != "Keys" || strings.Contains(p.text, "<span>3</span>") {
		t.Errorf("signing in leads to %s", p)
	}
	b := s.signIn(fsm.Grant{Role: "Reader"}, fsm.Grant{Role: "Manager", Key: id})
	b.get("/ui/keys").want(t, "Three keys", `commandfor="create" disabled`)
	b.get("/ui/keys/"+ids[0]).want(t, "key-000 is active", `commandfor="delete" disabled`)
	b.get("/ui/keys/"+ids[1]).want(t, "key-001 is active", `commandfor="delete">`)
}
