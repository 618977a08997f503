package fsm

import (
	"bytes"
	"errors"
	"slices"

	"tumbler/internal/format/keylist"
)

// indexOfRegistered adds key rings and counts to prefixRegistered. After prefixRegisteredIn come
// one of these bytes, the name of a key ring, and a zero byte. The instance has the name "".
const (
	registeredKey   byte = 1 // the id of a key follows → nothing. The instance has no such entries
	countOfAll      byte = 2 // a counter of registrations
	countPreventing byte = 3 // likewise, of those with PreventKeyDeletion
)

func registeredIn(part byte, keyRing string) []byte {
	return dbKey(prefixRegisteredIn, []byte{part}, []byte(keyRing), []byte{0})
}

// listedRegistrations is like RegistrationCounts, but a deleted key has none.
func (k *Key) listedRegistrations() (all, preventing int) {
	if k.Class != ClassKMS || k.Purged || k.State == KeyDestroyed {
		return 0, 0
	}
	return k.RegistrationCounts()
}

// indexRegistered implements onlineIndex.add.
func (t *tx) indexRegistered(key, _ []byte) error {
	k, err := t.key(idAtEnd(key), 0)
	if errors.Is(err, ErrKeyNotFound) {
		return nil
	}
	t.countRegistered(&k, 1)
	return err
}

// updateRegistered updates indexOfRegistered for the change of a key.
func (t *tx) updateRegistered(before, after *Key) {
	had, _ := before.listedRegistrations()
	has, _ := after.listedRegistrations()
	if had+has > 0 && t.isIndexed(indexOfRegistered, dbKey(prefixRegistered, after.ID[:])) {
		t.countRegistered(before, -1)
		t.countRegistered(after, 1)
	}
}

// countRegistered adds a key to the index if sign is 1, and removes it if sign is -1.
func (t *tx) countRegistered(k *Key, sign int) {
	all, preventing := k.listedRegistrations()
	if all == 0 {
		return
	}
	if entry := append(registeredIn(registeredKey, k.Metadata.KeyRing), k.ID[:]...); sign > 0 {
		t.putBytes(entry, []byte{})
	} else {
		t.remove(entry)
	}
	for _, keyRing := range slices.Compact([]string{"", k.Metadata.KeyRing}) {
		t.addCount(registeredIn(countOfAll, keyRing), sign*all)
		t.addCount(registeredIn(countPreventing, keyRing), sign*preventing)
	}
}

// NextRegisteredKeys returns the ids of the first keys from an id on that may have registrations
// and be in a scope, in ascending order. If it returns fewer than limit, there are no more.
func (v *View) NextRegisteredKeys(scope keylist.Scope, from ID, limit int) (ids []ID, err error) {
	groups := [][]byte{dbKey(prefixRegistered)}
	if scope.KeyRings != nil && v.hasIndex(indexOfRegistered) {
		groups = nil
		for _, keyRing := range scope.KeyRings {
			groups = append(groups, registeredIn(registeredKey, keyRing))
		}
		ids = slices.DeleteFunc(slices.Clone(scope.Keys), func(id ID) bool { return bytes.Compare(id[:], from[:]) < 0 })
	}
	for _, group := range groups {
		end := len(ids) + limit
		err = errors.Join(err, scanRange(v.snap.get(), slices.Concat(group, from[:]), prefixEnd(group), func(key, _ []byte) (bool, error) {
			ids = append(ids, idAtEnd(key))
			return len(ids) < end, nil
		}))
	}
	slices.SortFunc(ids, func(a, b ID) int { return bytes.Compare(a[:], b[:]) })
	ids = slices.Compact(ids)
	return ids[:min(len(ids), limit)], err
}

// CountRegistrations is like Key.RegistrationCounts for all keys in a scope that are not deleted.
// It returns ErrNotFound until the cluster has built the index.
func (v *View) CountRegistrations(scope keylist.Scope) (all, preventing int, err error) {
	if !v.hasIndex(indexOfRegistered) {
		return 0, 0, ErrNotFound
	}
	keyRings, seen := slices.Compact(slices.Sorted(slices.Values(scope.KeyRings))), map[ID]bool{}
	if scope.KeyRings == nil {
		keyRings = []string{""}
	}
	for _, keyRing := range keyRings {
		a, errA := readCount(v.snap.get(), registeredIn(countOfAll, keyRing))
		p, errP := readCount(v.snap.get(), registeredIn(countPreventing, keyRing))
		all, preventing, err = all+a, preventing+p, errors.Join(err, errA, errP)
	}
	for _, id := range scope.Keys {
		k, failed := v.Key(id)
		if !errors.Is(failed, ErrNotFound) && !seen[id] && !scope.HasKeyRing(k.Metadata.KeyRing) {
			a, p := k.listedRegistrations()
			all, preventing, err, seen[id] = all+a, preventing+p, errors.Join(err, failed), true
		}
	}
	return all, preventing, err
}
