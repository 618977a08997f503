package cli

import (
	"context"
	"encoding/json"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"tumbler/api/client"
	"tumbler/cli/command"
)

// serveNotifications answers like a node that has these notifications, and does not wait for more.
func (f *fakeNode) serveNotifications(list ...client.Notification) {
	f.answer("GET /notifications", func(r *http.Request) any {
		out := client.Notifications{Notifications: []client.Notification{}}
		for _, n := range list {
			out.Last = n.Number
			if r.URL.Query().Get("all") == "true" || !n.Dismissed {
				out.Notifications = append(out.Notifications, n)
			}
		}
		return out
	})
}

func testNotifications() []client.Notification {
	return []client.Notification{
		{Number: 8, At: noon, Kind: "rotation-complete", Severity: "info", Text: "The master key rotation is complete: the new master key is in use", Order: 2, Dismissed: true},
		{Number: 9, At: noon.Add(time.Hour), Kind: "unit-down", Severity: "warning", Text: "Crypto unit 3 is down: its node has not answered for 10 seconds", Unit: 3},
	}
}

func TestNotificationsText(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	var dismissed []client.DismissRequest
	f.answer("POST /notifications/dismiss", func(r *http.Request) any {
		dismissed = append(dismissed, decodeBody[client.DismissRequest](t, r))
		return client.Result{Unchanged: len(dismissed) > 1}
	})
	f.serveNotifications(testNotifications()...)
	checkGolden(t, "notifications.txt", f.mustRun("", "notifications", "list")+f.mustRun("", "notifications", "list", "--all")+
		f.mustRun("", "notifications", "dismiss", "9", "8")+f.mustRun("", "notifications", "dismiss", "--all"))
	if len(dismissed) != 2 || !slices.Equal(dismissed[0].Numbers, []uint64{9, 8}) || dismissed[1].Through != 9 || dismissed[1].Numbers != nil {
		t.Errorf("the node got the requests %+v", dismissed)
	}
	f.mustFail("there is no notification 10, and none was dismissed", "", "notifications", "dismiss", "9", "10")
	for _, args := range [][]string{{}, {"--all", "3"}, {"x"}, {"0"}} {
		f.mustExit(command.ExitUsage, "notification", "", append([]string{"notifications", "dismiss"}, args...)...)
	}
}

func TestWebhooksText(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	var list client.Webhooks
	f.answer("GET /notifications/webhooks", func(*http.Request) any { return list })
	before := f.mustRun("", "notifications", "webhooks")
	since, next := noon, noon.Add(5*time.Minute)
	list.Webhooks = []client.Webhook{{URL: "https://chat.example.com/tumbler", Taken: 12}, {URL: "https://pager.example.com/", Taken: 9, Waiting: 3, FailedAttempts: 4,
		FailingSince: &since, NextAttempt: &next, Error: "notification 10: the receiver answered 503 Service Unavailable"}}
	checkGolden(t, "notifications-webhooks.txt", before+f.mustRun("", "notifications", "webhooks"))
}

// TestFollowNotifications: follow shows each notification once, survives that the node has fewer of
// them for a while, and ends without an error.
func TestFollowNotifications(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	all, calls := testNotifications(), 0
	ctx, interrupt := context.WithCancel(t.Context())
	defer interrupt()
	f.answer("GET /notifications", func(r *http.Request) any {
		calls++
		after := r.URL.Query().Get("after")
		switch calls {
		case 1:
			return client.Notifications{Notifications: all[:1], Last: 8}
		case 2: // another node, which lags behind
			return client.Notifications{Notifications: []client.Notification{}, Last: 7}
		case 3:
			if after != "8" || r.URL.Query().Get("wait") == "" {
				t.Errorf("the third call is %s", r.URL)
			}
			return client.Notifications{Notifications: all[1:], Last: 9}
		}
		interrupt()
		return client.Notifications{}
	})
	code, out, errs := f.run(ctx, "", "notifications", "follow", "--all", "--output", "json")
	var got []client.Notification
	for line := range strings.Lines(out) {
		var n client.Notification
		if err := json.Unmarshal([]byte(line), &n); err != nil {
			t.Error(err)
		}
		got = append(got, n)
	}
	if code != command.ExitDone || errs != "" || !slices.Equal(got, all) {
		t.Errorf("exit code %d: %s%s", code, out, errs)
	}
}
