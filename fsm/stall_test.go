package fsm

import (
	"testing"

	"tumbler/cryptounit/order"
)

func TestAStallThatIsReportedTwiceMakesOneNotification(t *testing.T) {
	w := newRewrappingCluster(t, 1)
	r, _, _ := w.evidence()
	w.expectRejected(t, rejected{"another order", &ReportStall{Order: Digest{1}}, ErrOrderUnknown})
	before := w.store.control.cluster.LastNotification
	for _, cause := range []string{"disk", "disk", "", "disk", "paused"} {
		w.mustPropose(&ReportStall{Order: r.Order, Stall: Stall{Cause: cause}})
	}
	if got := w.store.control.cluster.LastNotification - before; got != 3 {
		t.Errorf("three stalls made %d notifications", got)
	}
}

func TestWithKeyPartsRejectionsBeginAtRotateFromLevelTwo(t *testing.T) {
	w := newInitializedCluster(t, 1)
	w.policy = order.Restricted
	w.mustPropose(w.order(order.Rotate, withKeyParts))
	w.advanceTo(StateLoading)
	r, _, _ := w.evidence()
	key := Pattern{77}
	w.submitForged(order.Loaded, key, 1, 2, 3)
	w.mustPropose(w.approval(order.StepCommit, key, r.Order))
	w.submitForged(order.Committed, key, 1, 2, 3)
	rejectsAt := func(level uint32) bool {
		control := *w.store.control
		control.cluster.FeatureLevel = level
		return control.serviceState().MasterKeyRotationInProgress
	}
	if !rejectsAt(1) || rejectsAt(2) {
		t.Errorf("after Commit, level 1 rejects keys: %t, and level 2: %t", rejectsAt(1), rejectsAt(2))
	}
	w.mustPropose(w.approval(order.StepActivate, key, r.Order))
	if !rejectsAt(2) {
		t.Error("after Rotate the state accepts keys")
	}
}
