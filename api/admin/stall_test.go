package admin

import (
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"tumbler/api/client"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
)

// restartedServer returns a server that remembers nothing.
func (w *testCluster) restartedServer() *Server {
	b := w.backend()
	b.State, b.Proposer, b.Now = w, w, func() time.Time { return w.Now() }
	b.MaxMasterKeyAge = 72 * time.Hour
	return New(b)
}

func (w *testCluster) advanceClock(d time.Duration) {
	now := w.Now().Add(d)
	w.Now = func() time.Time { return now }
}

func (w *testCluster) overviewOf(s *Server) client.Overview {
	w.t.Helper()
	o, err := s.Overview(w.t.Context())
	if err != nil {
		w.t.Fatal(err)
	}
	return o
}

func TestEachStallIsShownAndNotifiedOnce(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	w.CreateKeys(1, 10, 32)
	s := w.restartedServer()
	// after lets time pass, and checks the cause and the new notification.
	after := func(seconds int, cause, text string) {
		t.Helper()
		before := w.overviewOf(s).Notifications[0].Number
		for range seconds {
			w.advanceClock(time.Second)
			if err := s.CheckProgress(t.Context(), true); err != nil {
				t.Fatal(err)
			}
		}
		o := w.overviewOf(s)
		if got := o.Rotation.Stall; (got == nil) != (cause == "") || got != nil && got.Cause != cause {
			t.Fatalf("the stall is %+v, want the cause %q", got, cause)
		}
		n := o.Notifications[0]
		if n.Number-before != uint64(min(1, len(text))) || !strings.Contains(n.Kind+n.Text, text) {
			t.Fatalf("%d notifications, the last is %+v, want %q", n.Number-before, n, text)
		}
		if warns := strings.Contains(strings.Join(o.Warnings, ""), "unknown"); warns != (cause == client.StallNoProgress) {
			t.Fatalf("the warnings are %q", o.Warnings)
		}
	}
	pause := func(paused bool) {
		w.MustPropose(&fsm.SetThrottle{Order: w.Rotation().Order, Paused: &paused, By: "dora"})
	}
	w.Submit(order.Rotate, func(o *order.Order) { o.Activate = order.NeedsApproval })
	after(20, "", "")
	after(35, client.StallNoProgress, "crypto unit 1, 2, 3, 4, 5 to make progress")
	s = w.restartedServer()
	after(120, client.StallNoProgress, "")
	w.AdvanceTo(fsm.StateCommitting)
	after(55, client.StallNoProgress, "rotation-stalled")
	w.memberList[4].Alive = false
	after(5, client.StallUnitDown, "")
	after(50, client.StallUnitDown, "crypto unit 5 to answer")
	w.AdvanceTo(fsm.StateRewrapping)
	after(20, "", "") // the others do the work of unit 5
	w.memberList[1].DiskLow = true
	after(55, client.StallDisk, "is waiting for free space on the disk of node 2")
	w.memberList[1].DiskLow = false
	pause(true)
	after(55, client.StallPaused, "dora, who paused it")
	w.memberList[0].Leader = false
	after(55, client.StallNoLeader, "")
	w.memberList[0].Leader = true
	after(55, client.StallPaused, "")
	pause(false)
	after(20, "", "")
	w.memberList[1].DiskLow = true
	after(55, client.StallDisk, "node 2")
	w.memberList[1].DiskLow = false
	w.AdvanceTo(fsm.StateRewrapped)
	after(55, client.StallActivation, "") // rewrap-complete has said so
	w.memberList[3].Alive = false
	if got := w.overviewOf(s).Rotation.Stall.Advice; !strings.HasPrefix(got, "Start a recovery node") {
		t.Errorf("without a recovery node the advice is %q", got)
	}
	w.memberList[3].Alive = true
	view := w.View()
	if last, err := view.LastStall(w.Rotation().Order); err != nil || last.Stall.Cause != "" {
		t.Errorf("the stall %+v has not ended, so its cause would not be notified again: %v", last, err)
	}
	view.Close()
	w.MustPropose(w.Approval(order.StepActivate))
	after(55, client.StallUnitDown, "crypto unit 5 to answer")
	w.memberList[4].Alive = true
	w.AdvanceTo(fsm.StateComplete)
	after(55, "", "")

	w.Submit(order.Rotate, func(o *order.Order) {
		o.Generator, o.Parts, o.Commit, o.Activate = 0, 2, order.NeedsApproval, order.NeedsApproval
	})
	w.AdvanceTo(fsm.StateLoading)
	after(55, client.StallKeyParts, "rotation-waiting")
	editRecord(w, []byte("c"), func(c *fsm.Cluster) { c.FeatureLevel = 1 })
	w.memberList[4].Alive = false
	after(55, client.StallUnitDown, "") // release 0.1.0 could not read the command
}

func TestOnlyANewMasterKeyResetsTheAge(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	w.CreateKeys(1, 10, 32)
	running := w.restartedServer()
	expect := func(when, want string, tooOld bool) {
		t.Helper()
		for _, s := range []*Server{running, w.restartedServer()} {
			o := w.overviewOf(s)
			warns := strings.Contains(strings.Join(o.Warnings, ""), "max_master_key_age")
			if got := o.Cluster.MasterKeyAge.String(); got != want || warns != tooOld {
				t.Errorf("%s the age is %s, want %s. Warnings: %q", when, got, want, o.Warnings)
			}
		}
	}
	w.advanceClock(w.Rotation().CutoverAt.Time().Sub(w.Now()) + 72*time.Hour)
	expect("at the limit", "3 days", false)
	w.advanceClock(24 * time.Hour)
	w.Submit(order.Rotate, nil)
	w.AdvanceTo(fsm.StateRewrapping)
	w.MustPropose(w.CancelOrder())
	w.AdvanceTo(fsm.StateCancelled)
	expect("after a cancel", "4 days", true)
	w.clearUnit(2)
	w.RegisterUnits()
	w.Submit(order.Recover, func(o *order.Order) { o.Subject = order.Subject{Pattern: o.CurrentPattern, Units: o.Units[1:2]} })
	w.AdvanceTo(fsm.StateComplete)
	expect("after a recovery", "4 days", true)

	w.node.EditStore(func(db *pebble.DB) error { // a converted state has no record of its init
		return db.Delete([]byte("r\x00\x00\x00\x00\x00\x00\x00\x01"), pebble.NoSync)
	})
	running = w.restartedServer()
	expect("after a conversion", "at least 4 days", true)
	w.Submit(order.Rotate, nil)
	w.AdvanceTo(fsm.StateActivating)
	expect("after a cutover", "0 seconds", false)
}
