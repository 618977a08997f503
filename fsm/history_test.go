package fsm

import (
	"slices"
	"testing"

	"github.com/cockroachdb/pebble/v2"

	"tumbler/cryptounit/order"
)

func TestSignedOrdersAreFoundWithoutReadingOthers(t *testing.T) {
	w := newInitializedCluster(t, 0)
	// A scan of all orders fails at this record.
	if err := w.store.db.Set(dbKey(prefixOrder, make([]byte, 32)), []byte{0xff}, pebble.NoSync); err != nil {
		t.Fatal(err)
	}
	w.mustPropose(w.order(order.Rotate, nil))
	w.mustPropose(w.cancelOrder())
	v := w.view()
	defer v.Close()
	var kinds []string
	for _, r := range must(v.OrdersOfKinds(order.Cancel, order.Init)) {
		kinds = append(kinds, r.Kind)
	}
	if !slices.Equal(kinds, []string{order.Init.String(), order.Cancel.String()}) {
		t.Errorf("the orders have the kinds %q", kinds)
	}
}

func TestRecordsAreCountedAgainOnlyAfterAChange(t *testing.T) {
	w := newInitializedCluster(t, 0)
	before := w.view()
	defer before.Close()
	must(before.RotationCount())
	if count, err := getCached(before, dbKey(prefixRotation), asRecord[uint64]); count != 1 {
		t.Errorf("the cache has the count %d (%v)", count, err)
	}
	w.mustPropose(w.order(order.Rotate, nil))
	after := w.view()
	defer after.Close()
	if now, then := must(after.RotationCount()), must(before.RotationCount()); now != 2 || then != 1 {
		t.Errorf("the views count %d and %d rotations", then, now)
	}
}
