package operations_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"tumbler/api/client"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

// TestNotificationsReachAnotherSystem kills nodes while another system gets notifications by a
// webhook. That system must get each of them, in their order, although it does not answer at first
// and the leader changes.
func TestNotificationsReachAnotherSystem(t *testing.T) {
	level.CI(t)
	t.Parallel()
	var mu sync.Mutex
	var received []uint64 // numbers of notifications; a repeated one counts once
	isDown := true
	system := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var event struct{ Data client.Notification }
		if err := json.NewDecoder(r.Body).Decode(&event); err != nil {
			t.Error(err)
		}
		mu.Lock()
		defer mu.Unlock()
		if isDown {
			w.WriteHeader(http.StatusServiceUnavailable)
		} else if n := event.Data.Number; len(received) == 0 || received[len(received)-1] != n {
			received = append(received, n)
		}
	}))
	defer system.Close()
	secret := filepath.Join(t.TempDir(), "secret")
	if err := os.WriteFile(secret, []byte("whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	c := harness.NewCluster(t, 2, 1, harness.Configuration(fmt.Sprintf("webhooks: [{url: %q, secret_file: %q}]", system.URL, secret)))
	waitFor := func(text string) {
		t.Helper()
		c.WaitFor("the notification "+text, func() (bool, string) {
			out := c.MustRun("notifications", "list")
			return strings.Contains(strings.Join(strings.Fields(out), " "), text), out
		})
	}

	c.WaitFor("the leader to say why the webhook is stuck", func() (bool, string) {
		out := c.MustRun("notifications", "webhooks")
		return strings.Contains(out, "the receiver answered 503 Service Unavailable") && strings.Contains(c.Metrics(c.Leader()), "tumbler_webhook_failed_attempts{"), out
	})
	c.TransferLeadership(1)
	c.Kill(2)
	waitFor("Crypto unit 2 is down")
	mu.Lock()
	isDown = false
	mu.Unlock()
	c.Start(2)
	waitFor("Crypto unit 2 answers again")
	c.Kill(1)
	waitFor("Crypto unit 1 is down")

	all, err := c.Admin().Notifications(t.Context(), client.NotificationFilter{All: true})
	if err != nil {
		t.Fatal(err)
	}
	c.WaitFor("the system to get the last notification", func() (bool, string) {
		mu.Lock()
		defer mu.Unlock()
		return slices.Contains(received, all.Last), fmt.Sprint(received)
	})
	mu.Lock()
	defer mu.Unlock()
	for i, n := range received {
		if n != received[0]+uint64(i) {
			t.Fatalf("the system got the notifications %v, and should get each of them in order", received)
		}
	}
	if received[0] > 2 { // the webhook is older than the init, which makes the first ones
		t.Errorf("the system got no notification before number %d", received[0])
	}
}
