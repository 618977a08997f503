package fsm

import (
	"errors"
	"reflect"
	"slices"
	"testing"

	"tumbler/cryptounit/order"
)

// TestEachViewShowsItsOwnRecords keeps a view of each state open. After each change it reads all
// views, from the oldest to the newest and back, so that each finds records in the cache that an
// older or a newer one has put there.
func TestEachViewShowsItsOwnRecords(t *testing.T) {
	w := newInitializedCluster(t, 2)
	var views []*View
	compare := func(v *View) {
		for n := range byte(4) {
			var stored Key
			if err := getRecord(v.snap.get(), dbKey(prefixKey, []byte{n, 15: 0}), &stored); err == nil && !stored.Purged {
				if got := must(v.Key(ID{n})); !reflect.DeepEqual(got, stored) {
					t.Fatalf("the view at %d shows revision %d of key %d, and has revision %d", v.Index(), got.Revision, n, stored.Revision)
				}
			} else if _, err := v.Key(ID{n}); !errors.Is(err, ErrNotFound) {
				t.Fatalf("the view at %d shows key %d, which it does not have (%v)", v.Index(), n, err)
			}
			for epoch := range uint64(3) {
				got, _ := getCached(v, blobKey(epoch, uint64(n)), asBytes)
				if want, _ := v.Blob(epoch, uint64(n)); !slices.Equal(got, want.Blob) {
					t.Fatalf("the view at %d shows another blob %d in epoch %d than it has", v.Index(), n, epoch)
				}
			}
		}
	}
	for _, change := range []func(){
		func() {},
		func() { w.mustPropose(&UpdateKey{Key: ID{1}, ExpectedRevision: 1, AddAlias: "first", At: w.clock}) },
		func() { w.createKey(3) },
		func() { w.mustPropose(&DeleteKey{Key: ID{2}, ExpectedRevision: 1, At: w.clock}) },
		func() { w.mustPropose(&PurgeKey{Key: ID{2}, ExpectedRevision: 2, At: w.clock}) },
		func() { w.mustPropose(w.order(order.Rotate, nil)); w.advanceTo(StateRewrapping) },
		func() { w.rewrap(1, 2) },
		func() { w.advanceTo(StateComplete) },
	} {
		change()
		views = append(views, w.view())
		defer views[len(views)-1].Close()
		for _, v := range views {
			compare(v)
		}
		for _, v := range slices.Backward(views) {
			compare(v)
		}
	}
}

func TestAnUnchangedRecordIsDecodedOnce(t *testing.T) {
	w := newInitializedCluster(t, 1)
	decoded := 0
	for range 3 {
		v := w.view()
		must(getCached(v, dbKey(prefixKey, []byte{1, 15: 0}), func(key, value []byte) (Key, error) {
			decoded++
			return asRecord[Key](key, value)
		}))
		v.Close()
		_, _ = w.propose(&DeleteKey{Key: ID{9}}, nil) // it is rejected, so the index grows and no record changes
	}
	if decoded != 1 {
		t.Errorf("the key was decoded %d times", decoded)
	}
}
