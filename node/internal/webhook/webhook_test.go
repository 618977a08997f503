package webhook

import (
	"bytes"
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/api/client"
	"tumbler/certificate"
	"tumbler/fsm"
	"tumbler/internal/textfile"
	"tumbler/tests/testcluster"
)

// receiver is an HTTPS server that gets notifications. It checks every request as the
// specifications of Standard Webhooks and CloudEvents say.
type receiver struct {
	*httptest.Server
	t      *testing.T
	config Receiver

	mu       sync.Mutex
	answers  []int // status codes of the next answers; then 204
	accepted []cloudEvent
	arrived  chan struct{} // gets an element for each request
}

var receiverSecrets = [][]byte{[]byte("the secret of today, 32 bytes....."), []byte("the secret of yesterday, 32 bytes")}

func newReceiver(t *testing.T) *receiver {
	t.Helper()
	r := &receiver{t: t, arrived: make(chan struct{}, 1000)}
	r.Server = httptest.NewTLSServer(r)
	t.Cleanup(r.Close)
	dir, secrets := t.TempDir(), ""
	for _, s := range receiverSecrets {
		secrets += "whsec_" + base64.StdEncoding.EncodeToString(s) + "\n"
	}
	r.config = Receiver{URL: r.URL + "/notifications?token=a-secret", SecretFile: filepath.Join(dir, "secret"), CA: filepath.Join(dir, "ca.pem")}
	writeFile(t, r.config.SecretFile, secrets, 0o600)
	writeFile(t, r.config.CA, string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: r.Certificate().Raw})), 0o644)
	return r
}

func (r *receiver) ServeHTTP(w http.ResponseWriter, request *http.Request) {
	defer func() { r.arrived <- struct{}{} }()
	body, err := io.ReadAll(request.Body)
	var event cloudEvent
	if err != nil || json.Unmarshal(body, &event) != nil {
		r.t.Errorf("the body is %q, %v", body, err)
	}
	header := func(name string) string { return request.Header.Get(name) }
	var want []string
	for _, secret := range receiverSecrets {
		mac := hmac.New(sha256.New, secret)
		mac.Write([]byte(header("webhook-id") + "." + header("webhook-timestamp") + "." + string(body)))
		want = append(want, "v1,"+base64.StdEncoding.EncodeToString(mac.Sum(nil)))
	}
	if header("webhook-signature") != strings.Join(want, " ") || header("webhook-timestamp") != fmt.Sprint(webhookTestTime.Unix()) {
		r.t.Errorf("the request has the wrong signature or time: %v", request.Header)
	}
	if request.Method != "POST" || header("content-type") != "application/cloudevents+json" || event.SpecVersion != "1.0" || event.ID != header("webhook-id") ||
		event.Source != "urn:uuid:"+testcluster.ClusterID.String() || event.Type != "tumbler."+event.Data.Kind || !event.Time.Equal(event.Data.At) {
		r.t.Errorf("%s %s is not a CloudEvent: %v %s", request.Method, request.URL, request.Header, body)
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	status := http.StatusNoContent
	if len(r.answers) > 0 {
		status, r.answers = r.answers[0], r.answers[1:]
	}
	w.Header().Set("Location", r.URL+"/elsewhere")
	w.WriteHeader(status)
	if status/100 == 2 {
		r.accepted = append(r.accepted, event)
	} else {
		_, _ = io.WriteString(w, "not now\x1b"+request.URL.RawQuery)
	}
}

// numbers returns the numbers of the notifications that were accepted.
func (r *receiver) numbers() (numbers []uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, e := range r.accepted {
		numbers = append(numbers, e.Data.Number)
	}
	return numbers
}

// wait waits until the receiver has got so many requests.
func (r *receiver) wait(requests int) {
	r.t.Helper()
	for range requests {
		select {
		case <-r.arrived:
		case <-time.After(20 * time.Second):
			r.t.Fatalf("no further request; the receiver has accepted the notifications %v", r.numbers())
		}
	}
}

var webhookTestTime = time.Date(2026, 12, 23, 9, 0, 0, 0, time.UTC)

// webhookTest is a cluster in memory, whose nodes can send notifications.
type webhookTest struct {
	*testcluster.Cluster
	t *testing.T
}

func newWebhookTest(t *testing.T) webhookTest {
	return webhookTest{testcluster.New(t, testcluster.Options{Operational: 2}), t}
}

// newSender returns the sender of a node.
func (w webhookTest) newSender(node int, webhooks ...Receiver) *Sender {
	n := w.Nodes[node-1]
	s := NewSender(Config{
		Receivers: webhooks, Store: n.Store, Propose: n.Propose, Read: n.Read, ReadOwn: n.Read, ReadCA: readCA,
		Now: func() time.Time { return webhookTestTime }, UserAgent: "test", Logger: hclog.NewNullLogger(),
	})
	s.pause = time.Millisecond
	return s
}

func readCA(path string) (*x509.CertPool, error) {
	if path == "" {
		return nil, nil
	}
	text, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	return certificate.ParseAuthorities(text)
}

// notify makes notifications: a unit is down, or up again.
func (w webhookTest) notify(count int) {
	w.t.Helper()
	for range count {
		view, err := w.Nodes[0].Store.View()
		if err != nil {
			w.t.Fatal(err)
		}
		u, _ := view.Unit(3)
		view.Close()
		w.MustPropose(&fsm.SetUnitDown{Unit: 3, Down: !u.Down, At: fsm.TimeOf(webhookTestTime)})
	}
}

// waitTaken waits until the state has the position of a webhook.
func (w webhookTest) waitTaken(s *Sender, taken uint64) client.Webhook {
	w.t.Helper()
	for deadline := time.Now().Add(20 * time.Second); ; time.Sleep(time.Millisecond) {
		view, err := s.config.Store.View()
		if err != nil {
			w.t.Fatal(err)
		}
		list, err := s.Describe(view)
		position, known, _ := view.WebhookPosition(s.webhooks[0].id)
		_, lastIsKnown, _ := view.WebhookPosition(s.webhooks[len(s.webhooks)-1].id) // otherwise it would skip the next notifications
		view.Close()
		if err != nil || time.Now().After(deadline) {
			w.t.Fatalf("the webhooks are %+v, %v", list, err)
		}
		if known && lastIsKnown && position.Taken == taken {
			return list[0]
		}
	}
}

// TestWebhookGetsNotificationsInOrder: a receiver that fails gets the same notification again, and
// then the others in their order. Another one that hangs does not delay it. When the leader
// changes, the next leader continues.
func TestWebhookGetsNotificationsInOrder(t *testing.T) {
	w, r, arrived, abandoned := newWebhookTest(t), newReceiver(t), make(chan struct{}, 10), make(chan struct{}, 10)
	hangs := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, request *http.Request) {
		_, _ = io.Copy(io.Discard, request.Body) // only then does the server notice that the sender has given up
		arrived <- struct{}{}
		<-request.Context().Done()
		abandoned <- struct{}{}
	}))
	defer hangs.Close()
	both := []Receiver{r.config, {URL: hangs.URL, SecretFile: r.config.SecretFile}}
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()

	first := w.newSender(1, both...)
	stop := first.start(ctx)
	w.waitTaken(first, 2) // a new webhook does not get the notifications about the init
	r.answers = []int{500, 302, 429, 204, 404}
	w.notify(3)
	r.wait(7)
	w.waitTaken(first, 5)
	<-arrived
	stop()
	<-abandoned
	w.notify(2)

	second := w.newSender(2, both...)
	leading, stopped := make(chan bool), make(chan struct{})
	go func() {
		second.Run(ctx, leading)
		close(stopped)
	}()
	leading <- true
	r.wait(2)
	w.waitTaken(second, 7)
	<-arrived
	leading <- false
	select {
	case <-abandoned:
	case <-time.After(requestTimeout / 2): // after requestTimeout it gives up anyway
		t.Error("a node that no longer leads goes on sending")
	}
	cancel()
	<-stopped
	if got := r.numbers(); !slices.Equal(got, []uint64{3, 4, 5, 6, 7}) {
		t.Errorf("the receiver has accepted %v", got)
	}
}

// TestWebhookStatusSaysWhyItIsStuck uses receivers and configurations that fail in different ways.
func TestWebhookStatusSaysWhyItIsStuck(t *testing.T) {
	w, r := newWebhookTest(t), newReceiver(t)
	closed := httptest.NewServer(http.NotFoundHandler())
	closed.Close()
	for name, c := range map[string]struct {
		change func(*Receiver)
		answer int
		want   string
	}{
		"error with a query": {func(*Receiver) {}, 503, "the receiver answered 503 Service Unavailable"},
		"error":              {func(w *Receiver) { w.URL, _, _ = strings.Cut(w.URL, "?") }, 503, "the receiver answered 503 Service Unavailable (not now\\u001b)"},
		"redirect":           {func(*Receiver) {}, 307, "redirects are not followed"},
		"gone":               {func(*Receiver) {}, 410, "remove the webhook from the configuration"},
		"nobody listens":     {func(w *Receiver) { w.URL = closed.URL }, 0, "connection refused"},
		"an unknown CA":      {func(w *Receiver) { w.CA = "" }, 0, "name the CA of the receiver in webhooks.ca"},
		"a CA file is gone":  {func(w *Receiver) { w.CA += "x" }, 0, "webhooks.ca: "},
		"the secret is gone": {func(w *Receiver) { w.SecretFile += "x" }, 0, "webhooks.secret_file: "},
	} {
		t.Run(name, func(t *testing.T) {
			config := r.config
			c.change(&config)
			config.URL = strings.Replace(config.URL, "notifications", strings.ReplaceAll(name, " ", "-"), 1) // each test has a webhook of its own
			r.mu.Lock()
			r.answers = slices.Repeat([]int{c.answer}, 100)
			r.mu.Unlock()
			s := w.newSender(1, config)
			s.pause = time.Hour
			stop := s.start(t.Context())
			defer stop()
			view, err := s.config.Store.View()
			if err != nil {
				t.Fatal(err)
			}
			last := view.LastNotification()
			view.Close()
			w.waitTaken(s, last)
			w.notify(1)
			var status client.Webhook
			for deadline := time.Now().Add(20 * time.Second); status.Error == "" && time.Now().Before(deadline); time.Sleep(time.Millisecond) {
				status = w.waitTaken(s, last)
			}
			if !strings.Contains(status.Error, c.want) || strings.Contains(fmt.Sprint(status), "a-secret") || status.Waiting != 1 || status.FailedAttempts != 1 ||
				!status.FailingSince.Equal(webhookTestTime) || status.NextAttempt.Sub(webhookTestTime) < maxPause {
				t.Errorf("the status is %+v, and should have the error %q", status, c.want)
			}
		})
	}
}

// TestWebhookSignature has the example of the libraries at https://github.com/standard-webhooks.
func TestWebhookSignature(t *testing.T) {
	secret, err := base64.StdEncoding.DecodeString("MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw")
	if err != nil {
		t.Fatal(err)
	}
	got := sign([][]byte{secret}, "msg_p5jXN8AQM9LWM0D4loKWxJek", "1614265330", []byte(`{"test": 2432232314}`))
	if got != "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=" {
		t.Errorf("the signature is %s", got)
	}
}

func TestWebhookPauses(t *testing.T) {
	s, w := NewSender(Config{Now: time.Now, Logger: hclog.NewNullLogger()}), newWebhook(Receiver{})
	for attempt, least := range []time.Duration{time.Second, 2 * time.Second, 4 * time.Second, 8 * time.Second} {
		if pause := s.fail(w, io.EOF); pause < least || pause > least*5/4 {
			t.Errorf("after failure %d the pause is %v", attempt+1, pause)
		}
	}
	for range 100 {
		s.fail(w, io.EOF)
	}
	if pause := s.fail(w, io.EOF); pause < maxPause || pause > maxPause*5/4 {
		t.Errorf("after many failures the pause is %v", pause)
	}
	now := time.Date(2026, 12, 23, 9, 0, 0, 0, time.UTC)
	for header, want := range map[string]time.Duration{
		"": 0, "soon": 0, "-5": 0, "1200": 20 * time.Minute, "Wed, 23 Dec 2026 09:30:00 GMT": 30 * time.Minute, "Wed, 23 Dec 2026 08:30:00 GMT": 0, "99999999": maxRetryAfter,
	} {
		pause := s.fail(w, &rejection{retryAfter: parseRetryAfter(header, now)})
		if want = max(want, maxPause); pause < want || pause > want*5/4 {
			t.Errorf("Retry-After: %s makes a pause of %v", header, pause)
		}
	}
}

// FuzzReadSecrets: each secret has only one encoding, so an accepted line is the encoding of its
// secret.
func FuzzReadSecrets(f *testing.F) {
	secret := secretPrefix + base64.StdEncoding.EncodeToString(bytes.Repeat([]byte{7}, 24))
	f.Add([]byte(secret))
	f.Add([]byte("# two\n\n " + secret + " \r\n" + secret + "\n"))
	f.Add([]byte(secret[:8] + "\r" + secret[8:]))
	path := filepath.Join(f.TempDir(), "secrets")
	f.Fuzz(func(t *testing.T, data []byte) {
		if err := os.WriteFile(path, data, 0o600); err != nil {
			t.Fatal(err)
		}
		secrets, err := ReadSecrets(path)
		if err != nil {
			return
		}
		text, _ := textfile.Decode(data)
		for line := range strings.Lines(string(text)) {
			if line = textfile.Trim(line); line == "" || strings.HasPrefix(line, "#") {
				continue
			}
			if want, _ := textfile.Base64([]byte(line[len(secretPrefix):])); len(secrets) == 0 || !bytes.Equal(secrets[0], want) {
				t.Fatalf("the line %q is not the encoding of the next secret in %x", line, secrets)
			}
			secrets = secrets[1:]
		}
		if len(secrets) > 0 {
			t.Errorf("no line has the secrets %x", secrets)
		}
	})
}

func writeFile(t *testing.T, path, content string, mode os.FileMode) {
	t.Helper()
	if err := os.WriteFile(path, []byte(content), mode); err != nil {
		t.Fatal(err)
	}
	if err := os.Chmod(path, mode); err != nil {
		t.Fatal(err)
	}
}
