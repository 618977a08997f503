package fsm

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
)

// KeyFilter selects keys. The zero value selects all KMS keys that are not destroyed.
type KeyFilter struct {
	Class       Class      // 0: ClassKMS
	States      []KeyState // nil: all but KeyDestroyed
	Extractable *bool
	KeyRing     string // "": any
	// Prefix allows Keys to leave out keys whose name and aliases do not begin with it, in upper or
	// lower case. Keys does that only if it saves reading them, so the caller must check the names.
	Prefix string
}

// Keys calls f for each selected key, by id, until f returns false or an error.
func (v *View) Keys(filter KeyFilter, f func(Key) (bool, error)) error {
	return v.scanCandidates(filter, dbKey(prefixKey), maxCandidates, func(_, value []byte) (bool, error) {
		var k Key
		if err := decMode.Unmarshal(value, &k); err != nil {
			return false, err
		}
		if !filter.matches(&k) {
			return true, nil
		}
		return f(k)
	})
}

func (f KeyFilter) matches(k *Key) bool {
	class := f.Class
	if class == 0 {
		class = ClassKMS
	}
	switch {
	case k.Purged || k.Class != class,
		f.States == nil && k.State == KeyDestroyed,
		f.States != nil && !slices.Contains(f.States, k.State),
		f.Extractable != nil && k.Metadata.Extractable != *f.Extractable,
		f.KeyRing != "" && k.Metadata.KeyRing != f.KeyRing:
		return false
	}
	return true
}

// maxCandidates limits the memory for the ids that Keys takes from the index.
const maxCandidates = 200_000

// scanCandidates is like scanRange for the records of keys. It leaves out those for which the
// index shows that they lack the filter's prefix, unless more than limit entries have it.
func (v *View) scanCandidates(filter KeyFilter, from []byte, limit int, f func(key, value []byte) (bool, error)) error {
	if filter.Prefix != "" && (filter.Class == 0 || filter.Class == ClassKMS) {
		ids, err := v.candidateIDs(filter, limit)
		if err != nil {
			return err
		}
		if len(ids) <= limit {
			return v.scanIDs(slices.DeleteFunc(ids, func(id ID) bool { return bytes.Compare(id[:], from[1:]) < 0 }), f)
		}
	}
	return scanRange(v.snap.get(), from, dbKey(prefixKey+1), f)
}

// candidateIDs returns the id in each entry of the index that the filter may select. It stops when
// it has more than limit.
func (v *View) candidateIDs(filter KeyFilter, limit int) ([]ID, error) {
	q := KeyQuery{States: filter.States}
	if q.States == nil {
		q.States = []KeyState{KeyPreActive, KeyActive, KeySuspended, KeyDeactivated}
	}
	if filter.KeyRing != "" {
		q.KeyRings = []string{filter.KeyRing}
	}
	groups, err := v.indexGroups(&q)
	if err != nil {
		return nil, err
	}
	spellings := indexSpellings(strings.ToLower(filter.Prefix), func(text string) bool {
		ids, err := v.idsByPrefix(groups, []string{text}, 0)
		return len(ids) > 0 || err != nil
	})
	return v.idsByPrefix(groups, spellings, limit)
}

// idsByPrefix returns the id in each entry of the groups that begins with one of the texts. It
// stops when it has more than limit.
func (v *View) idsByPrefix(groups [][]byte, texts []string, limit int) (ids []ID, err error) {
	add := func(key, _ []byte) (bool, error) {
		ids = append(ids, idAtEnd(key))
		return len(ids) <= limit, nil
	}
	for _, text := range texts {
		for _, group := range groups {
			for _, position := range []byte{positionName, positionAlias} {
				err := scanPrefix(v.snap.get(), slices.Concat(group, []byte{position}, []byte(text)), add)
				if err != nil || len(ids) > limit {
					return ids, err
				}
			}
		}
	}
	return ids, nil
}

// scanIDs sorts ids, and calls f once with the record of each.
func (v *View) scanIDs(ids []ID, f func(key, value []byte) (bool, error)) error {
	iter, err := v.snap.get().NewIter(nil)
	if err != nil {
		return err
	}
	defer iter.Close()
	slices.SortFunc(ids, func(a, b ID) int { return bytes.Compare(a[:], b[:]) })
	for _, id := range slices.Compact(ids) {
		value, err := seekBytes(iter, dbKey(prefixKey, id[:]))
		if err != nil {
			return fmt.Errorf("reading key %s, which the index has: %w", id, err)
		}
		if more, err := f(iter.Key(), value); err != nil || !more {
			return err
		}
	}
	return nil
}

// indexSpellings returns how entries of the index can begin if their text begins with prefix after
// strings.ToLower. That changes more letters than lowerCase: for instance, the Kelvin sign becomes
// k. Such a spelling counts only if mayExist accepts its beginning. If there are too many
// spellings, it returns those of a shorter prefix.
func indexSpellings(prefix string, mayExist func(string) bool) []string {
	const most = 16
	spellings := []string{""}
	for _, lower := range prefix {
		var longer []string
		for _, start := range spellings {
			longer = append(longer, start+string(lower))
			for _, letter := range otherSpellings(lower) {
				if mayExist(start + letter) {
					longer = append(longer, start+letter)
				}
			}
		}
		if len(longer) > most {
			break
		}
		spellings = longer
	}
	return spellings
}
