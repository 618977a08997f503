package reconcile_test

import (
	"testing"

	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/tests/testcluster"
)

// A member of release 0.2.0 cannot decode such an order, so it must not even enter the log.
func TestRetiredKeysDoNotMoveBeforeTheUpgradeIsFinal(t *testing.T) {
	r := newTestCluster(t, testcluster.Options{Operational: 1, Recovery: 2, FeatureLevel: 2})
	r.Submit(order.Rotate, nil)
	r.AdvanceTo(fsm.StateComplete)
	view := r.View()
	defer view.Close()
	if movable, err := view.MovableRetiredKeys(); err != nil || len(movable) > 0 {
		t.Errorf("the state offers to move %v (error: %v)", movable, err)
	}
	r.wantRejected("at level 2", r.Order(order.Recover, func(o *order.Order) {
		o.Generator, o.Subject = 2, order.Subject{Pattern: o.CurrentPattern, Units: o.Units[2:]}
		o.Retired = []fsm.Pattern{view.Cluster().Retired[0].Pattern}
	}), fsm.ErrFeatureLevel)
}
