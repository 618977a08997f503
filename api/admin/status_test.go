package admin

import (
	"strings"
	"testing"
	"time"

	"tumbler/api/client"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/tests/testcluster"
)

// TestOnlyANodeThatIsUpToDateAdvisesAutoInit: any other node may have missed the first master key.
func TestOnlyANodeThatIsUpToDateAdvisesAutoInit(t *testing.T) {
	w := newTestClusterWith(t, testcluster.Options{Uninitialized: true})
	for _, test := range []struct {
		state, want string
		change      func()
	}{
		{"a new cluster", "`tumbler tke auto-init`", func() {}},
		{"a node that is catching up", "has not caught up", func() { w.nodeStatus.Stale = true }},
		{"a node without a leader", "no leader", func() { w.nodeStatus.Stale, w.memberList[0].Leader = false, false }},
		{"during the first order", "order 1 is creating it", func() { w.memberList[0].Leader = true; w.Submit(order.Init, nil) }},
	} {
		test.change()
		got, err := w.client.Status(t.Context())
		if reason := got.Service.Reason; err != nil || !strings.Contains(reason, test.want) || strings.Contains(reason, "auto-init") != strings.Contains(test.want, "auto-init") {
			t.Errorf("%s: the reason is %q, want %q (%v)", test.state, reason, test.want, err)
		}
	}
}

// TestANodeThatStartedLaterKnowsSinceWhenAMemberIsDown: the replicated state has the time.
func TestANodeThatStartedLaterKnowsSinceWhenAMemberIsDown(t *testing.T) {
	w := newTestCluster(t)
	started := time.Now().UTC().Truncate(time.Second)
	w.MustPropose(&fsm.SetUnitDown{Unit: 5, Down: true, At: fsm.TimeOf(started.Add(-time.Hour))})
	w.memberList[4].Alive, w.memberList[4].Down = false, &client.Absence{Since: started, Seconds: 60, OrLonger: true}
	got, err := w.client.Status(t.Context())
	if want := "node 5 has not answered since " + started.Add(-time.Hour).Format(time.RFC3339) + " (1h01m)"; err != nil || len(got.Warnings) != 1 || !strings.HasPrefix(got.Warnings[0], want+": start it") {
		t.Errorf("the warnings are %q, want %q (%v)", got.Warnings, want, err)
	}
}

// TestLostLogAdviceFitsTheState: the cluster rejects the removal of a unit without a leader, and while an order is open.
func TestLostLogAdviceFitsTheState(t *testing.T) {
	w := newTestClusterWith(t, testcluster.Options{Uninitialized: true})
	w.memberList[1].Alive, w.memberList[1].LostLog = false, true
	for _, test := range []struct {
		want   string
		change func()
	}{
		{"`tumbler tke unenroll --units 2`", func() {}},
		{"`tumbler tke rotation cancel`", func() { w.Submit(order.Init, nil) }},
		{"mount it", func() { w.memberList[0].Leader = false }},
	} {
		test.change()
		got, err := w.client.Status(t.Context())
		if text := strings.Join(got.Warnings, "\n"); err != nil || !strings.Contains(text, test.want) || strings.Contains(text, "unenroll") != strings.Contains(test.want, "unenroll") {
			t.Errorf("the warnings are %q, want %q (%v)", text, test.want, err)
		}
	}
}
