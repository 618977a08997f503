package admin

import (
	"testing"
	"time"

	"tumbler/api/client"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/tests/fixtures/level"
)

func TestHistoryUnderAStandingOrder(t *testing.T) {
	level.CI(t)
	t.Parallel()
	w := newTestCluster(t)
	now := w.Now().Truncate(time.Second)
	w.Now = func() time.Time { return now }
	w.Submit(order.Standing, func(o *order.Order) {
		o.Schedule = order.Schedule{Seconds: 1, Until: now.Add(time.Hour), Keep: 1}
	})
	w.Work(func(fsm.Rotation) bool { return false })
	for i := range shownRotations + 2 { // orders 3 and 4 complete
		now = now.Add(time.Second)
		w.RegisterUnits()
		w.MustPropose(&fsm.StartStandingRotation{At: fsm.TimeOf(now)})
		if i >= 2 {
			w.MustPropose(&fsm.CancelStandingRotation{Order: w.Rotation().Order, At: fsm.TimeOf(now)})
		}
		w.AdvanceUntil(func(r fsm.Rotation) bool { return !r.State.Open() })
	}
	view := w.View()
	defer view.Close()
	var read []uint64
	err := view.EachRotationBefore(40, 2, func(r fsm.Rotation) bool { read = append(read, r.Number); return true })
	if err != nil || len(read) != 4 || read[2] != 3 || read[3] != 1 {
		t.Errorf("a list of two derived rotations reads those of the orders %v (%v)", read, err)
	}
	list, err := w.client.Rotations(t.Context())
	if err != nil || len(list.Rotations) != shownRotations+2 || list.Rotations[shownRotations].Order.Number != 3 {
		t.Fatalf("got %d rotations, %v", len(list.Rotations), err)
	}
	list, err = w.client.RotationsBefore(t.Context(), list.MoreBefore)
	if err != nil || len(list.Rotations) != 3 || list.MoreBefore != 0 {
		t.Fatalf("got %d older rotations, %v", len(list.Rotations), err)
	}
	old := list.Rotations[0]
	for _, word := range []string{"4", old.Order.Digest[:8], old.PatternBefore[:8]} {
		list, err = w.client.RotationsWith(t.Context(), word)
		if err != nil || len(list.Rotations) != 1 || list.Rotations[0].Order.Number != 4 {
			t.Errorf("%s: got %d rotations, %v", word, len(list.Rotations), err)
		}
	}
	w.receipt(old.Order.Digest)
	if _, err := w.client.Receipt(t.Context(), w.Rotation().Cancel.String()); !client.HasCode(err, client.CodeNotFound) {
		t.Errorf("the receipt of a cancel: got %v", err)
	}
}
