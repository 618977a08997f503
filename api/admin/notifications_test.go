package admin

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"tumbler/api/client"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
)

// lines returns notifications as text, one on each line.
func lines(list []client.Notification) string {
	var b strings.Builder
	for _, n := range list {
		fmt.Fprintf(&b, "%d %s %s: %s\n", n.Number, n.Severity, n.Kind, n.Text)
	}
	return b.String()
}

func TestNotifications(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	w.CreateKeys(1, 10, 32)
	for _, n := range w.Nodes {
		n.DamageBlobs(8)
	}
	w.Submit(order.Rotate, func(o *order.Order) { o.Activate = order.NeedsApproval })
	w.AdvanceTo(fsm.StateBlocked)
	w.QuarantineSuspects()
	w.AdvanceTo(fsm.StateRewrapped)
	w.MustPropose(w.CancelOrder())
	w.MustPropose(&fsm.FenceUnit{Order: w.Rotation().Order, Unit: 2, At: fsm.TimeOf(testTime)})
	w.MustPropose(&fsm.SetUnitDown{Unit: 3, Down: true, At: fsm.TimeOf(testTime)})
	w.MustPropose(&fsm.SetUnitDown{Unit: 3, At: fsm.TimeOf(testTime)})

	got, err := w.client.Notifications(t.Context(), client.NotificationFilter{})
	if err != nil {
		t.Fatal(err)
	}
	const want = `
1 info rotation-started: The creation of the first master key started, signed by administrator 1 and administrator 2
2 info rotation-complete: The creation of the first master key is complete: keys can be created now
3 info rotation-started: The master key rotation started, signed by administrator 1 and administrator 2
4 info rewrap-started: Rewrapping started: 10 keys to encrypt under the new master key
5 warning key-undecryptable: Crypto unit 1 cannot decrypt its copy of a key: check the disk of node 1. A crypto unit that has a good copy repairs this one
6 warning key-undecryptable: Crypto unit 2 cannot decrypt its copy of a key: check the disk of node 2. A crypto unit that has a good copy repairs this one
7 warning key-undecryptable: Crypto unit 3 cannot decrypt its copy of a key: check the disk of node 3. A crypto unit that has a good copy repairs this one
8 warning key-undecryptable: Crypto unit 4 cannot decrypt its copy of a key: check the disk of node 4. A crypto unit that has a good copy repairs this one
9 warning key-undecryptable: Crypto unit 5 cannot decrypt its copy of a key: check the disk of node 5. A crypto unit that has a good copy repairs this one
10 error rotation-blocked: The master key rotation is blocked: no reachable crypto unit can decrypt 1 key. Start the crypto units that are down, exclude the keys (~tumbler tke rotation quarantine~), or cancel (~tumbler tke rotation cancel~)
11 info rewrap-complete: Rewrapped and verified: 9 keys. The rotation is waiting for an administrator's approval: ~tumbler tke rotation activate~
12 warning rotation-cancelled: The master key rotation was cancelled: the current master key stays in use
13 warning unit-fenced: Crypto unit 2 did not respond and was fenced. Start its node: it installs the current master key before it serves
14 warning unit-down: Crypto unit 3 is down: its node has not answered for 10 seconds. ~tumbler cluster status~ shows how to start it
15 info unit-up: Crypto unit 3 answers again
`
	if text := strings.ReplaceAll("\n"+lines(got.Notifications), "`", "~"); text != want {
		t.Errorf("the notifications are%s", text)
	}
	last := got.Notifications[len(got.Notifications)-1]
	if last.Number != got.Last || last.Unit != 3 || last.Order != 0 || !last.At.Equal(testTime) || got.Notifications[2].Order != 2 {
		t.Errorf("got %+v", got)
	}

	if overview, err := w.client.Overview(t.Context()); err != nil || len(overview.Notifications) != recentNotificationCount ||
		overview.Notifications[0] != last || overview.Notifications[9].Number != 5 {
		t.Errorf("the overview has %+v, %v", overview.Notifications, err)
	}

	done, err := w.client.DismissNotifications(t.Context(), client.DismissRequest{Through: 3, Numbers: []uint64{5}})
	if err != nil || done.Unchanged || done.Message != "notifications dismissed: 4" {
		t.Errorf("got %+v, %v", done, err)
	}
	if again, err := w.client.DismissNotifications(t.Context(), client.DismissRequest{Through: 3}); err != nil || !again.Unchanged {
		t.Errorf("dismissed again: %+v, %v", again, err)
	}
	if left, err := w.client.Notifications(t.Context(), client.NotificationFilter{After: 1}); err != nil || left.Notifications[0].Number != 4 || left.Notifications[1].Number != 6 {
		t.Errorf("after number 1, and without the dismissed ones: %+v, %v", left, err)
	}
	all, err := w.client.Notifications(t.Context(), client.NotificationFilter{After: 1, All: true})
	if err != nil || len(all.Notifications) != len(got.Notifications)-1 || !all.Notifications[0].Dismissed {
		t.Errorf("all notifications after number 1: %+v, %v", all, err)
	}
	if _, err := w.client.DismissNotifications(t.Context(), client.DismissRequest{Through: got.Last + 1}); !client.HasCode(err, client.CodeNotFound) {
		t.Errorf("a notification that does not exist: %v", err)
	}
	if _, err := w.client.DismissNotifications(t.Context(), client.DismissRequest{}); !client.HasCode(err, client.CodeInvalidRequest) {
		t.Errorf("no notification: %v", err)
	}

	for i := range 20 {
		w.MustPropose(&fsm.SetUnitDown{Unit: 3, Down: i%2 == 0, At: fsm.TimeOf(testTime)})
	}
	if overview, err := w.client.Overview(t.Context()); err != nil || overview.Notifications[0].Number != got.Last+20 || overview.Notifications[1].Number != 13 {
		t.Errorf("a unit that goes down again and again hides other notifications: %+v, %v", overview.Notifications, err)
	}
}

// TestNotificationsWait: a call with wait returns when there is a new notification. Other changes
// of the state do not end it.
func TestNotificationsWait(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	first, err := w.client.Notifications(t.Context(), client.NotificationFilter{})
	if err != nil {
		t.Fatal(err)
	}
	if none, err := w.client.Notifications(t.Context(), client.NotificationFilter{After: first.Last, Wait: time.Millisecond}); err != nil ||
		len(none.Notifications) != 0 || none.Last != first.Last {
		t.Errorf("without a new notification: %+v, %v", none, err)
	}
	type answer struct {
		list client.Notifications
		err  error
	}
	answers := make(chan answer, 1)
	w.watchCalls = make(chan struct{}, 100)
	go func() {
		list, err := w.client.Notifications(t.Context(), client.NotificationFilter{After: first.Last, Wait: time.Minute})
		answers <- answer{list, err}
	}()
	<-w.watchCalls
	w.RegisterUnits()
	w.MustPropose(&fsm.SetUnitDown{Unit: 2, Down: true, At: fsm.TimeOf(testTime)})
	if got := <-answers; got.err != nil || len(got.list.Notifications) != 1 || got.list.Notifications[0].Kind != "unit-down" {
		t.Errorf("got %+v", got)
	}
}
