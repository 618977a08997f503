package fsm

import (
	"slices"

	"tumbler/cryptounit/order"
)

// retiredMoveLevel is the feature level from which a recovery can move retired keys.
const retiredMoveLevel = 3

// MovableRetiredKeys returns the retired keys that an order of kind Recover may move, the oldest
// first. Those are all that no order has destroyed, or none if the feature level is too low.
func (v *View) MovableRetiredKeys() ([]RetiredKey, error) {
	return movableRetiredKeys(v.snap.get(), &v.control.cluster)
}

// movableRetiredKeys reads the history, because RetiredKey.DestroyOrder is not enough: a restore
// lists all keys in a unit's file, which may be from before an order that destroyed one of them.
func movableRetiredKeys(from reader, cluster *Cluster) ([]RetiredKey, error) {
	if cluster.FeatureLevel < retiredMoveLevel || len(cluster.Retired) == 0 {
		return nil, nil
	}
	destroyedBy, err := destroyOrders(from)
	if err != nil {
		return nil, err
	}
	replacedBy := map[Pattern]*Rotation{} // the last one: key parts can bring a master key back
	for _, k := range cluster.Retired {
		replacedBy[k.Pattern] = nil
	}
	missing := len(replacedBy)
	err = eachRotation(from, func(r Rotation) bool {
		later, isRetired := replacedBy[r.OldPattern]
		if isRetired && later == nil && r.CutoverAt != 0 && r.Params.Kind == order.Rotate.String() {
			replacedBy[r.OldPattern] = &r
			missing--
		}
		return missing > 0
	})
	if err != nil {
		return nil, err
	}
	var movable []RetiredKey
	for _, k := range cluster.Retired {
		isKept := destroyedBy[k.Pattern] == 0
		if r := replacedBy[k.Pattern]; r != nil && r.Number > destroyedBy[k.Pattern] {
			if isKept, err = keepsReplacedKey(from, r); err != nil {
				return nil, err
			}
		}
		if isKept {
			movable = append(movable, k)
		}
	}
	return movable, nil
}

// destroyOrders returns the number of the last order of kind DestroyRetiredKey for each pattern.
func destroyOrders(from reader) (map[Pattern]uint64, error) {
	numbers := map[Pattern]uint64{}
	err := scanPrefix(from, dbKey(prefixUnitOrder), func(_, digest []byte) (bool, error) {
		o, err := readOrder(from, Digest(digest))
		if err == nil && o.Kind == order.DestroyRetiredKey {
			numbers[o.Subject.Pattern] = o.Number
		}
		return true, err
	})
	return numbers, err
}

// keepsReplacedKey reports whether a rotation lets recovery units keep the replaced master key.
func keepsReplacedKey(from reader, r *Rotation) (bool, error) {
	if r.Params.Derived {
		return true, nil
	}
	o, err := readOrder(from, r.Order)
	return err == nil && o.RetiredKey == order.Keep, err
}

func readOrder(from reader, digest Digest) (*order.Order, error) {
	var record OrderRecord
	if err := getRecord(from, dbKey(prefixOrder, digest[:]), &record); err != nil {
		return nil, err
	}
	o, _, err := decodeOrder(record.Order)
	return o, err
}

// checkRetiredMove returns an error unless the order names the newest movable keys of its source,
// without a gap and the oldest first. So every unit has its retired keys in the order of the state.
func (t *tx) checkRetiredMove(o *order.Order) error {
	if len(o.Retired) == 0 {
		return nil
	}
	movable, err := movableRetiredKeys(t.from, &t.control.cluster)
	if err != nil {
		return err
	}
	movable = slices.DeleteFunc(movable, func(k RetiredKey) bool { return !slices.Contains(k.Units, o.Generator) })
	newest := movable[max(0, len(movable)-len(o.Retired)):]
	if !slices.EqualFunc(newest, o.Retired, func(k RetiredKey, p Pattern) bool { return k.Pattern == p }) {
		return ErrRetiredUnknown.with("the order names one that was destroyed, or not the newest ones of crypto unit %d",
			o.Generator)
	}
	return nil
}

// addRetiredKeyHolders notes that the targets of a recovery have its retired keys. From the cutover
// on that is so even for a unit that is down: it has the keys in its file, and cannot cancel.
func (t *tx) addRetiredKeyHolders(o *order.Order) {
	for _, unit := range o.Targets() {
		moved := o.RetiredFor(unit)
		if len(moved) == 0 {
			continue
		}
		keys := t.mutableRetiredKeys()
		for i, k := range keys {
			if slices.Contains(moved, k.Pattern) && !slices.Contains(k.Units, unit) {
				keys[i].Units = append(slices.Clone(k.Units), unit)
				slices.Sort(keys[i].Units)
			}
		}
	}
}
