package fsm

import (
	"bytes"
	"crypto/sha256"
	"testing"

	"github.com/cockroachdb/pebble/v2"

	"tumbler/cryptounit/order"
)

// quarantineOrder returns an order to quarantine blobs that units reported with reportSuspect.
func (w *testCluster) quarantineOrder(numbers ...uint64) *SubmitOrder {
	w.t.Helper()
	r, _, _ := w.evidence()
	return w.orderToReject(order.Quarantine, func(o *order.Order) {
		o.Subject = order.Subject{Order: r.Order, OrderNumber: r.Number}
		for _, n := range numbers {
			o.Subject.Blobs = append(o.Subject.Blobs, order.BlobRef{Number: n, Class: order.KMS, Digest: sha256.Sum256(w.corruptedBlob(n))})
		}
	})
}

// TestQuarantineNeedsEveryReachableUnit: a blob becomes suspect while another one blocks the
// rotation. The new one can be quarantined only when every reachable unit has tried to decrypt it.
func TestQuarantineNeedsEveryReachableUnit(t *testing.T) {
	w := newRewrappingCluster(t, 3)
	w.reportSuspect(1, 1, 2, 3)
	if got := w.rotationState(); got != StateBlocked {
		t.Fatalf("no unit can decrypt blob 1, and the order is %v", got)
	}
	w.reportSuspect(2, 1)
	w.expectRejected(t,
		rejected{"one of two blobs was not tried by all units", w.quarantineOrder(1, 2), ErrQuarantineMismatch},
		rejected{"the blob was not tried by all units", w.quarantineOrder(2), ErrQuarantineMismatch},
	)
	w.reportSuspect(2, 2)
	r, _, _ := w.evidence()
	w.mustPropose(&AssignPartitions{Order: r.Order, Unreachable: []uint32{3}})
	w.mustPropose(w.quarantineOrder(1, 2))
	w.rewrap(1, 2)
	w.advanceTo(StateComplete)
}

// TestQuarantinedBlobIsNotSuspectAgain: a unit may report a blob after it was quarantined. No other
// unit would try the blob, and the rotation would wait for ever.
func TestQuarantinedBlobIsNotSuspectAgain(t *testing.T) {
	w := newRewrappingCluster(t, 2)
	w.reportSuspect(1, 1, 2, 3)
	r, _, _ := w.evidence()
	late := must(w.units[0].CannotDecrypt(r.Order, 1, w.corruptedBlob(1)))
	w.mustPropose(w.quarantineOrder(1))
	w.expectRejected(t, rejected{"too late", w.statement(late, nil), ErrBlobUnknown})
	w.rewrap(1, 2)
	w.advanceTo(StateComplete)
}

// TestRepairedBlobCanBecomeSuspectAgain: a new statement makes a repaired blob suspect again. An
// old statement that is submitted again does not.
func TestRepairedBlobCanBecomeSuspectAgain(t *testing.T) {
	w := newRewrappingCluster(t, 2)
	expectSuspects := func(want int, when string) {
		t.Helper()
		if r, _, _ := w.evidence(); len(r.SuspectBlobs) != want {
			t.Fatalf("%s there are the suspect blobs %v, not %d", when, r.SuspectBlobs, want)
		}
	}
	repair := &RepairBlob{Key: ID{1}, Version: 1, Epoch: 1, Number: 1, Blob: w.blob(1)}
	submitted := w.reportSuspect(1, 1)[0]
	w.mustPropose(submitted)
	expectSuspects(1, "after two equal statements")
	w.mustPropose(repair)
	w.mustPropose(submitted)
	expectSuspects(0, "after the repair")
	w.reportSuspect(1, 1)
	expectSuspects(1, "after a new statement")
	w.store = w.restartStore(w.store)
	w.mustPropose(repair)
	w.rewrap(1, 2)
	w.advanceTo(StateComplete)
}

// TestBatchWhileBlocked: units continue to rewrap and verify while the rotation is blocked. Then
// the repair of the last suspect blob leads to the cutover.
func TestBatchWhileBlocked(t *testing.T) {
	w := newRewrappingCluster(t, 2)
	repair := &RepairBlob{Key: ID{2}, Version: 1, Epoch: 1, Number: 2, Blob: w.blob(2)}
	w.reportSuspect(2, 1, 2, 3)
	w.rewrap(1, 2)
	if got := w.rotationState(); got != StateBlocked {
		t.Fatalf("no unit can decrypt blob 2, and the order is %v", got)
	}
	w.mustPropose(repair)
	if got := w.rotationState(); got != StateActivating {
		t.Fatalf("all partitions are verified, and the order is %v", got)
	}
	w.advanceTo(StateComplete)
}

// TestDamagedReplicaIsRepairedAfterCutover: all blobs were verified before the cutover. If a unit
// cannot decrypt one later, only its replica is damaged, and the rotation is not blocked.
func TestDamagedReplicaIsRepairedAfterCutover(t *testing.T) {
	w := newRewrappingCluster(t, 2)
	cannotDecrypt := w.forgedStatement(order.CannotDecrypt, 3, func(s *order.Statement) {
		s.Generation, s.Blob = 1000, &order.BlobRef{Number: 1, Class: order.KMS, Digest: order.Digest{1}}
	})
	w.rewrap(1, 2)
	for _, state := range []RotationState{StateActivating, StateComplete} {
		w.advanceTo(state)
		w.expectRejected(t, rejected{"cannot decrypt", cannotDecrypt, ErrUnexpectedStatement})
		good := w.blob(1)
		if err := w.store.db.Set(blobKey(2, 1), w.corruptedBlob(1), pebble.NoSync); err != nil {
			t.Fatal(err)
		}
		w.mustPropose(&RepairBlob{Key: ID{1}, Version: 1, Epoch: 2, Number: 1, Blob: good})
		if !bytes.Equal(w.blob(1), good) || w.rotationState() != state {
			t.Errorf("%v: the replica was not repaired, or the order is %v", state, w.rotationState())
		}
	}
}

func TestOnlyStepsOfARewrapAreInvisible(t *testing.T) {
	w := newRewrappingCluster(t, 3)
	expect := func(what string, isVisible bool) {
		t.Helper()
		if got := w.store.VisibleIndex() == w.store.AppliedIndex(); got != isVisible {
			t.Errorf("%s is visible: %v", what, got)
		}
	}
	expect("the start of the rewrap", true)
	r, _, _ := w.evidence()
	for _, p := range r.Rewrap.Partitions {
		w.mustPropose(&AssignPartitions{Order: r.Order, Assignments: []Assignment{{Partition: p.Index, Lease: p.Lease, Owner: 1, Verifier: 2}}, At: w.clock})
		expect("an assignment", false)
		w.createKey(byte(100 + p.Index))
		expect("a new key", true)
		w.rewrapPartition(1, p.Index)
		w.mustPropose(w.verifyPartition(w.store, 2, p.Index))
	}
	expect("the cutover", true)
}
