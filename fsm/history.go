package fsm

import (
	"cmp"
	"encoding/binary"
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

// EachRotationBefore is like EachRotation for the orders with a lower number than before. After
// the first maxDerived rotations under a standing order it may skip such rotations. It never skips
// the first one with a cutover after a rotation that administrators have signed.
func (v *View) EachRotationBefore(before uint64, maxDerived int, more func(Rotation) bool) error {
	prefix := dbKey(prefixRotation)
	iter, err := v.snap.get().NewIter(&pebble.IterOptions{LowerBound: prefix, UpperBound: prefixEnd(prefix)})
	if err != nil {
		return err
	}
	defer iter.Close()
	for valid := iter.SeekLT(dbKey(prefixRotation, u64(before))); valid; {
		r, err := asRecord[Rotation](prefix, iter.Value())
		if err != nil || !more(r) {
			return err
		}
		if r.Params.Derived {
			maxDerived--
		}
		if !r.Params.Derived || maxDerived > 0 || !v.hasIndex(indexOfSignedOrders) {
			valid = iter.Prev()
			continue
		}
		start, first, err := v.derivedRunBefore(r.Number)
		if err != nil || first.CutoverAt != 0 && !more(first) {
			return err
		}
		valid = iter.SeekLT(start)
	}
	return iter.Error()
}

// derivedRunBefore looks at the rotations between the last signed order before a number and that
// number. It returns the key at which they start, and the first of them with a cutover, if any.
func (v *View) derivedRunBefore(number uint64) (start []byte, first Rotation, err error) {
	signed, err := v.snap.get().NewIter(&pebble.IterOptions{
		LowerBound: dbKey(prefixSignedOrder), UpperBound: dbKey(prefixSignedOrder, u64(number)),
	})
	if err != nil {
		return nil, first, err
	}
	defer signed.Close()
	if start = dbKey(prefixRotation); signed.Last() {
		last, _ := splitSignedOrder(signed.Key())
		start = dbKey(prefixRotation, u64(last+1))
	}
	err = scanRange(v.snap.get(), start, dbKey(prefixRotation, u64(number)), func(key, value []byte) (_ bool, err error) {
		first, err = asRecord[Rotation](key, value)
		return first.CutoverAt == 0, err
	})
	return start, first, cmp.Or(signed.Error(), err)
}

// indexSignedOrder adds an order to the index of those that are not derived from a standing order.
func (t *tx) indexSignedOrder(r *OrderRecord) {
	if o, _, err := decodeOrder(r.Order); err != nil || !o.IsDerived() {
		t.putBytes(dbKey(prefixSignedOrder, u64(r.Number), r.Digest[:]), []byte(r.Kind))
	}
}

// splitSignedOrder returns the fields in the key of an entry of that index.
func splitSignedOrder(entry []byte) (number uint64, digest Digest) {
	var fields [8 + len(digest)]byte
	copy(fields[:], entry[1:])
	return binary.BigEndian.Uint64(fields[:]), Digest(fields[8:])
}

// RotationCount returns the number of inits, rotations and recoveries.
func (v *View) RotationCount() (n int, err error) {
	count, err := v.countRecords(prefixRotation)
	return int(count), err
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

// OrdersOfKinds returns the accepted orders of some kinds, by number. Unless one kind is Rotate, it
// does not read the orders that are derived from a standing order.
func (v *View) OrdersOfKinds(kinds ...order.Kind) (found []OrderRecord, err error) {
	isWanted := func(kind string) bool {
		return slices.ContainsFunc(kinds, func(k order.Kind) bool { return k.String() == kind })
	}
	prefix, read := prefixOrder, asRecord[OrderRecord]
	if v.hasIndex(indexOfSignedOrders) && !slices.Contains(kinds, order.Rotate) {
		prefix, read = prefixSignedOrder, func(entry, kind []byte) (r OrderRecord, err error) {
			if _, digest := splitSignedOrder(entry); isWanted(string(kind)) {
				r, err = v.Order(digest)
			}
			return r, err
		}
	}
	err = scanPrefix(v.snap.get(), dbKey(prefix), func(key, value []byte) (bool, error) {
		r, err := read(key, value)
		if isWanted(r.Kind) {
			found = append(found, r)
		}
		return true, err
	})
	slices.SortFunc(found, func(a, b OrderRecord) int { return cmp.Compare(a.Number, b.Number) })
	return found, err
}
