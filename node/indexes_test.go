package node

import (
	"context"
	"testing"
	"time"

	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/tests/testcluster"
)

func TestTheLeaderBuildsIndexesAfterAnUpgrade(t *testing.T) {
	n := newTestNode(t)
	ctx, stop := context.WithTimeout(t.Context(), time.Minute)
	defer stop()
	if err := n.cluster.Bootstrap(ctx); err != nil {
		t.Fatal(err)
	}
	for _, c := range []fsm.Command{
		&fsm.Bootstrap{Cluster: fsm.ID{1}, Instance: fsm.ID{2}, Incarnation: 1, FeatureLevel: fsm.IndexLevel - 1},
		&fsm.RaiseFeatureLevel{Level: fsm.IndexLevel},
	} {
		if _, err := n.replica.Propose(ctx, c); err != nil {
			t.Fatal(err)
		}
	}
	if !n.replica.holds(isIndexStepDue) {
		t.Fatal("no index is missing after the upgrade")
	}
	next := n.store.AppliedIndex() + 1
	go func() { _ = n.store.WaitApplied(ctx, next); stop() }()
	if n.buildIndexes(ctx); n.replica.holds(isIndexStepDue) {
		t.Error("an index is still missing")
	}
}

func TestIndexesWaitForARewrap(t *testing.T) {
	c := testcluster.New(t, testcluster.Options{FeatureLevel: fsm.IndexLevel - 1})
	c.MustPropose(&fsm.RaiseFeatureLevel{Level: fsm.IndexLevel})
	c.CreateKeys(1, 3, 32)
	c.Submit(order.Rotate, nil)
	for _, state := range []fsm.RotationState{fsm.StateRewrapping, fsm.StateComplete} {
		c.AdvanceTo(state)
		view := c.View()
		if got := isIndexStepDue(view); got != (state == fsm.StateComplete) {
			t.Errorf("in state %v, a step is due: %v", state, got)
		}
		view.Close()
	}
}
