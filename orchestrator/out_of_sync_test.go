package orchestrator_test

import (
	"testing"
	"time"

	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/kms"
	o "tumbler/orchestrator"
)

func TestOnlyKeysThatStayOutOfSyncCount(t *testing.T) {
	t.Parallel()
	f, other := newFixture(t), newOtherCluster(t)
	f.addKeystore("internal", internal)
	f.addKeystore("other", other.fields)
	expect := func(want int, when string) {
		t.Helper()
		if got, err := f.service.CountStuckKeys(t.Context()); got != want || err != nil {
			t.Fatalf("%s: %d keys count, want %d (error %v)", when, got, want, err)
		}
	}
	here, there := f.keyIn("internal", o.PreActivation), f.keyIn("other", o.PreActivation)
	expect(0, "in sync")

	other.isDown.Store(true)
	there = f.must(on(kms.ActionActivateManagedKey, there.ID)).Key
	expect(0, "after one failure")
	for there.Copies[0].Failures < 6 {
		before := there.Copies[0].Failures
		f.advance(time.Minute)
		there = f.waitForKey(there.ID, "a failure", func(k *o.Key) bool { return k.Copies[0].Failures > before })
	}
	expect(1, "after six failures")
	other.isDown.Store(false)
	f.must(on(kms.ActionSyncManagedKey, there.ID))
	f.waitForKey(there.ID, "the sync", (*o.Key).InSync)
	expect(0, "after the keystore is back")

	f.cluster.Submit(order.Rotate, func(r *order.Order) { r.Policy = order.Restricted })
	f.cluster.AdvanceTo(fsm.StateRewrapping)
	f.must(on(kms.ActionActivateManagedKey, here.ID))
	expect(0, "while a rotation allows no sync")
	f.cluster.AdvanceTo(fsm.StateComplete)
	expect(1, "when somebody must sync the key")

	f.stop()
	change := on(kms.ActionDeactivateManagedKey, there.ID)
	change.NoWait = true
	f.must(change)
	expect(1, "while a change is on its way")
	f.advance(11 * time.Minute)
	expect(2, "when no node has made the change")
}
