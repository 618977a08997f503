package admin

import (
	"errors"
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
	t.Parallel()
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
	t.Parallel()
	w := newTestCluster(t)
	started := time.Now().UTC().Truncate(time.Second)
	w.MustPropose(&fsm.SetUnitDown{Unit: 5, Down: true, At: fsm.TimeOf(started.Add(-time.Hour))})
	w.memberList[4].Alive, w.memberList[4].Down = false, &client.Absence{Since: started, Seconds: 60, OrLonger: true}
	got, err := w.client.Status(t.Context())
	if want := "node 5 has not answered since " + started.Add(-time.Hour).Format(time.RFC3339) + " (1h01m)"; err != nil || len(got.Warnings) != 1 || !strings.HasPrefix(got.Warnings[0], want+": start it") {
		t.Errorf("the warnings are %q, want %q (%v)", got.Warnings, want, err)
	}
}

// TestLostLogAdviceFitsTheState: the cluster rejects the removal of a unit without a leader, and
// while an order is open.
func TestLostLogAdviceFitsTheState(t *testing.T) {
	t.Parallel()
	w := newTestClusterWith(t, testcluster.Options{Uninitialized: true})
	w.memberList[1].Alive, w.memberList[1].LostLog = false, true
	for _, test := range []struct {
		want   string
		change func()
	}{
		{"`tumbler node replace 2`", func() {}},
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

func TestTheStatusWarnsOfKeysInDanger(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	w.CreateKeys(1, 10, 32)
	expect := func(when, want string) {
		t.Helper()
		status, err := w.client.Status(t.Context())
		overview, overviewErr := w.client.Overview(t.Context())
		if err := errors.Join(err, overviewErr); err != nil {
			t.Fatal(err)
		}
		for _, list := range [][]string{status.Warnings, overview.Warnings} {
			if text := strings.Join(list, "\n"); len(list) > 1 || !strings.Contains(text, want) || want == "" && text != "" {
				t.Errorf("%s the warnings are %q, want only %q", when, list, want)
			}
		}
	}
	expect("with the reports of release 0.2.0", "")
	report := &w.memberList[1].SelfCheck
	report.StartProblem = "tls.key: it is gone"
	expect("without a file", "node 2 could not start again, so do not stop it: tls.key: it is gone")
	far := testTime.AddDate(1, 0, 0)
	report.Certificate = &client.Certificate{Expires: far, CAExpires: far, Rejected: "it is gone"}
	expect("if the node has rejected the same file", "cannot use its changed certificate files")
	*report = client.SelfCheck{SealingTokenProblem: "it has a use limit"}
	status, err := w.client.Status(t.Context())
	if err != nil || len(status.Warnings) > 0 || !strings.Contains(strings.Join(status.Advisories, ""), "use limit") {
		t.Errorf("a limited token gives the warnings %q and the advisories %q (%v)", status.Warnings, status.Advisories, err)
	}
	*report = client.SelfCheck{SealingTokenEnds: far}
	expect("before the end of a token", "ends at")
	report.SealingTokenEnds = testTime.AddDate(-1, 0, 0)
	expect("after the end of a token", "ended at")
	*report = client.SelfCheck{OutOfSync: 3}
	expect("with managed keys", "stay out of sync with their keystores (3)")
	*report = client.SelfCheck{}

	for _, n := range w.Nodes {
		n.DamageBlobs(8)
	}
	w.Submit(order.Rotate, nil)
	w.AdvanceTo(fsm.StateBlocked)
	w.QuarantineSuspects()
	w.AdvanceTo(fsm.StateComplete)
	expect("after a quarantine", "some keys are in quarantine (1)")
}

func TestTheStatusAdvisesOneFIPSMode(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	w.memberList[0].FIPS.Mode = "strict"
	w.memberList[len(w.memberList)-1].FIPS.Mode = "off" // a recovery node
	for mode, want := range map[string]bool{"on": true, "strict": false, "": false} {
		w.memberList[1].FIPS.Mode = mode
		s, err := w.client.Status(t.Context())
		got := strings.Contains(strings.Join(s.Advisories, ""), "strict FIPS mode (1) and others are not (2)")
		if err != nil || len(s.Warnings) > 0 || got != want {
			t.Errorf("%v: warnings %q, advisories %q, %v", mode, s.Warnings, s.Advisories, err)
		}
	}
}
