package fsm

import (
	"cmp"
	"slices"

	"github.com/cockroachdb/pebble/v2"

	"tumbler/cryptounit/order"
)

// EachRotation calls more for each init, rotation and recovery, the newest first, until it returns
// false. Under a standing order there can be tens of thousands.
func (v *View) EachRotation(more func(Rotation) bool) error {
	return eachRotation(v.snap.get(), more)
}

func eachRotation(from reader, more func(Rotation) bool) error {
	prefix := dbKey(prefixRotation)
	iter, err := from.NewIter(&pebble.IterOptions{LowerBound: prefix, UpperBound: prefixEnd(prefix)})
	if err != nil {
		return err
	}
	defer iter.Close()
	for valid := iter.Last(); valid; valid = iter.Prev() {
		var r Rotation
		if err := decodeRecord(prefix, iter.Value(), &r); err != nil || !more(r) {
			return err
		}
	}
	return iter.Error()
}

// RotationCount returns the number of inits, rotations and recoveries.
func (v *View) RotationCount() (n int, err error) {
	count := func(_, _ []byte) (bool, error) { n++; return true, nil }
	err = scanPrefix(v.snap.get(), dbKey(prefixRotation), count)
	return n, err
}

// RotationOf returns the init, rotation or recovery with that digest, or ErrNotFound.
func (v *View) RotationOf(digest Digest) (r Rotation, err error) {
	record, err := v.Order(digest)
	if err == nil {
		err = getRecord(v.snap.get(), dbKey(prefixRotation, u64(record.Number)), &r)
	}
	if err == nil && r.Order != digest { // a cancel can have the number of a rotation
		return Rotation{}, ErrNotFound
	}
	return r, err
}

// OrdersOfKinds returns the accepted orders of some kinds, by number. It reads all orders.
func (v *View) OrdersOfKinds(kinds ...order.Kind) (found []OrderRecord, err error) {
	err = scanPrefix(v.snap.get(), dbKey(prefixOrder), func(_, value []byte) (bool, error) {
		var r OrderRecord
		err := decMode.Unmarshal(value, &r)
		if slices.ContainsFunc(kinds, func(k order.Kind) bool { return k.String() == r.Kind }) {
			found = append(found, r)
		}
		return true, err
	})
	slices.SortFunc(found, func(a, b OrderRecord) int { return cmp.Compare(a.Number, b.Number) })
	return found, err
}
