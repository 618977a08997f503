package fsm

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"unicode"
)

// KeyFilter selects keys. The zero value selects all KMS keys that are not destroyed.
type KeyFilter struct {
	Class       Class      // 0: ClassKMS
	States      []KeyState // nil: all but KeyDestroyed
	Extractable *bool
	KeyRing     string // "": any
	// Prefix is the beginning of the name or of an alias, in upper or lower case. With a rare one,
	// Keys reads only a few records.
	Prefix string
}

// Keys calls f for each selected key, by id, until f returns false or an error.
func (v *View) Keys(filter KeyFilter, f func(Key) (bool, error)) error {
	filter.Prefix = strings.ToLower(filter.Prefix)
	return v.scanCandidates(filter, maxCandidates, func(_, value []byte) (bool, error) {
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
		f.KeyRing != "" && k.Metadata.KeyRing != f.KeyRing,
		f.Prefix != "" && !k.Metadata.hasPrefix(f.Prefix):
		return false
	}
	return true
}

// hasPrefix reports whether the name or an alias begins with a text in lower case.
func (m *KeyMetadata) hasPrefix(prefix string) bool {
	begins := func(text string) bool { return strings.HasPrefix(strings.ToLower(text), prefix) }
	return begins(m.Name) || slices.ContainsFunc(m.Aliases, begins)
}

// maxCandidates limits the memory for the ids that Keys takes from the index.
const maxCandidates = 200_000

// scanCandidates is like scanPrefix for the records of keys. It leaves out those for which the
// index shows that they lack the filter's prefix, unless more than limit entries have it.
func (v *View) scanCandidates(filter KeyFilter, limit int, f func(key, value []byte) (bool, error)) error {
	if filter.Prefix != "" && (filter.Class == 0 || filter.Class == ClassKMS) {
		ids, err := v.candidateIDs(filter.Prefix, limit)
		if err != nil {
			return err
		}
		if len(ids) <= limit {
			return v.scanIDs(ids, f)
		}
	}
	return scanPrefix(v.snap.get(), dbKey(prefixKey), f)
}

// candidateIDs returns the id in each entry of the index whose text may begin with prefix. It stops
// when it has more than limit.
func (v *View) candidateIDs(prefix string, limit int) (ids []ID, err error) {
	groups, err := v.indexGroups(&KeyQuery{States: []KeyState{KeyPreActive, KeyActive, KeySuspended, KeyDeactivated, KeyDestroyed}})
	if err != nil {
		return nil, err
	}
	add := func(key, _ []byte) (bool, error) {
		ids = append(ids, idAtEnd(key))
		return len(ids) <= limit, nil
	}
	for _, text := range indexSpellings(prefix) {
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
// k. If there are too many spellings, it returns those of a shorter prefix.
func indexSpellings(prefix string) []string {
	const most = 16
	spellings := []string{""}
	for _, lower := range prefix {
		var longer []string
		for _, start := range spellings {
			longer = append(longer, start+string(lower))
			for other := unicode.SimpleFold(lower); other != lower; other = unicode.SimpleFold(other) {
				if letter := string(other); unicode.ToLower(other) == lower && lowerCase(letter) == letter {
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
