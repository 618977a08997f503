package fsm

import (
	"cmp"
	"fmt"
	"strings"
	"testing"

	"github.com/cockroachdb/datadriven"
)

// describeNotifications lists the notifications that nobody has dismissed.
func (s *scenario) describeNotifications(*datadriven.TestData) string {
	v := s.view()
	defer v.Close()
	var b strings.Builder
	for _, n := range must(v.Notifications(0)) {
		if n.Dismissed {
			continue
		}
		fmt.Fprintf(&b, "%d: %v", n.Number, n.Kind)
		if n.Order != (Digest{}) {
			fmt.Fprintf(&b, ", order %d", n.OrderNumber)
		}
		if n.Unit != 0 {
			fmt.Fprintf(&b, ", unit %d", n.Unit)
		}
		if n.Keys != 0 {
			fmt.Fprintf(&b, ", keys: %d", n.Keys)
		}
		b.WriteString("\n")
	}
	return cmp.Or(b.String(), "none\n")
}

// dismiss dismisses the notifications number=(N,N), and all up to through=N.
func (s *scenario) dismiss(d *datadriven.TestData) string {
	c := &DismissNotifications{Through: uint64(uintArg(d, "through", 0))}
	for _, n := range uintArgs(d, "number") {
		c.Numbers = append(c.Numbers, uint64(n))
	}
	return s.proposeOrKeep(d, c, nil)
}

// setUnitDown makes the leader's report about unit=N: unit-down or unit-up.
func (s *scenario) setUnitDown(d *datadriven.TestData) string {
	return s.proposeOrKeep(d, &SetUnitDown{Unit: uintArg(d, "unit", 0), Down: d.Cmd == "unit-down", At: s.clock}, nil)
}

// TestOnlyNewNotificationsAreKept makes more notifications than the state keeps.
func TestOnlyNewNotificationsAreKept(t *testing.T) {
	w := newTestCluster(t, 1, 1)
	for i := range MaxNotifications + 5 {
		w.mustPropose(&SetUnitDown{Unit: 1, Down: i%2 == 0, At: w.clock})
	}
	v := w.view()
	defer v.Close()
	for after, want := range map[uint64][2]uint64{0: {6, MaxNotifications}, 5: {6, MaxNotifications}, 6: {7, MaxNotifications - 1}} {
		if all := must(v.Notifications(after)); len(all) != int(want[1]) || all[0].Number != want[0] || all[0].At == 0 {
			t.Errorf("after %d there are %d notifications from %+v on", after, len(all), all[0])
		}
	}
	for _, after := range []uint64{MaxNotifications + 5, 1<<64 - 1} {
		if all := must(v.Notifications(after)); len(all) != 0 {
			t.Errorf("after %d there are %d notifications", after, len(all))
		}
	}
	if kept := must(getRecords[Notification](v.snap.get(), dbKey(prefixNotification))); len(kept) != MaxNotifications {
		t.Errorf("the store has %d notifications", len(kept))
	}
	w.expectRejected(t,
		rejected{"a notification that was removed", &DismissNotifications{Numbers: []uint64{1}, Through: 5}, nil},
		rejected{"too many numbers", &DismissNotifications{Numbers: make([]uint64, MaxNotifications+1)}, ErrInvalid},
	)
}

// TestWebhookPositions: a position never decreases, and the state does not grow with each webhook
// that was ever configured.
func TestWebhookPositions(t *testing.T) {
	w := newTestCluster(t, 1, 1)
	position := func(webhook byte) (taken uint64, known bool) {
		v := w.view()
		defer v.Close()
		p, known, err := v.WebhookPosition(ID{webhook})
		if err != nil {
			t.Fatal(err)
		}
		return p.Taken, known
	}
	w.mustPropose(&SetUnitDown{Unit: 1, Down: true, At: w.clock})
	w.mustPropose(&AdvanceWebhook{Webhook: ID{1}, At: w.clock})
	if taken, known := position(1); taken != 0 || !known {
		t.Errorf("the position of a new webhook is %d, known: %t", taken, known)
	}
	w.mustPropose(&AdvanceWebhook{Webhook: ID{1}, Taken: 1, At: w.clock})
	w.expectRejected(t,
		rejected{"back", &AdvanceWebhook{Webhook: ID{1}, At: w.clock}, nil},
		rejected{"not made yet", &AdvanceWebhook{Webhook: ID{1}, Taken: 2, At: w.clock}, ErrNotificationUnknown},
	)
	if taken, _ := position(1); taken != 1 {
		t.Errorf("the position is %d, not 1", taken)
	}
	for i := range maxWebhooks {
		w.mustPropose(&AdvanceWebhook{Webhook: ID{byte(i + 2)}, At: w.clock})
	}
	if _, known := position(1); known {
		t.Error("the state still has the position that changed longest ago")
	}
	if _, known := position(2); !known {
		t.Error("the state has lost a position too many")
	}
}

func TestEachCertificateIsAnnouncedOnce(t *testing.T) {
	w := newTestCluster(t, 1, 1)
	last := func() uint64 { return w.store.control.cluster.LastNotification }
	for _, step := range []struct {
		command AnnounceExpiry
		isNew   bool
	}{
		{AnnounceExpiry{Unit: 1, Expires: 5}, true},
		{AnnounceExpiry{Unit: 1, Expires: 5}, false},
		{AnnounceExpiry{Unit: 2, Expires: 5}, true},
		{AnnounceExpiry{Unit: 1, Expires: 6}, true},
		{AnnounceExpiry{Unit: 1, Expires: 6, OfCA: true}, true},
		{AnnounceExpiry{Unit: 2, Expires: 6, OfCA: true}, false},
		{AnnounceExpiry{Unit: 2, Expires: 7, OfCA: true}, true},
		{AnnounceExpiry{Unit: 1, Expires: 6, OfCA: true}, false},
	} {
		before := last()
		if w.mustPropose(&step.command); (last() > before) != step.isNew {
			t.Errorf("%+v should make a notification: %v", step.command, step.isNew)
		}
	}
	w.expectRejected(t, rejected{"no such unit", &AnnounceExpiry{Unit: 9, Expires: 5}, ErrUnitUnknown})
}
