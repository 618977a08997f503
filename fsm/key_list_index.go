package fsm

import (
	"bytes"
	"encoding/binary"
	"slices"
	"strings"

	"github.com/cockroachdb/pebble/v2"

	"tumbler/internal/format/keylist"
)

// The index for lists splits the KMS keys into groups: those of one class in one scope. A group has
// a counter, and its keys in each order in which they can differ. A list merges its groups.
//
// The key of an entry is prefixList, the class, the scope, a zero byte, and a position. Its value
// is that of an indexEntry. If a list can be sorted by the position, the key's other dates follow.
// These are the positions besides positionName and positionAlias. Each ends with the id.
const (
	positionListID    byte = 3
	positionCasedName byte = 4 // the name and a zero byte follow. Only with classHasCapitals
	positionMountName byte = 5 // a mount and a name follow, each with a zero byte. No value
	positionDate      byte = 8 // plus the keylist.Property. The date follows, with its sign bit inverted
)

// Each key ring is a scope. The keys of all rings but the default one are also in scopeOfTeams, so
// that a list of the instance reads two scopes, however many key rings there are.
const scopeOfTeams = ""

func scopeOfRing(name string) string { return "/" + name }

// listClass is what the keys of a group have in common.
type listClass struct {
	state KeyState
	flags uint16
}

// Values of listClass.flags. Each lower bit says that the keylist.Property with its number is
// not 0.
const (
	classIsUnchanged = 1 << 8 // the date of the last update is that of the creation
	classHasCapitals = 1 << 9 // lowerCase changes the name
	classHasAliases  = 1 << 10
)

const listClassSize = 3

func (c listClass) bytes() []byte { return []byte{byte(c.state), byte(c.flags >> 8), byte(c.flags)} }

func (c listClass) has(p keylist.Property) bool { return c.flags&(1<<p) != 0 }

// varies reports whether keys of the class can differ in a property.
func (c listClass) varies(p keylist.Property) bool {
	return p >= keylist.Name || p < keylist.Dates && c.has(p)
}

// position returns the first byte of the positions that are sorted by a property that varies.
func (c listClass) position(p keylist.Property) byte {
	switch {
	case p == keylist.ID:
		return positionListID
	case p == keylist.Name && c.flags&classHasCapitals != 0:
		return positionCasedName
	case p == keylist.Name:
		return positionName
	case !c.hasOwnDate(p):
		return positionDate + byte(keylist.Created)
	}
	return positionDate + byte(p)
}

func (c listClass) hasOwnDate(p keylist.Property) bool {
	return c.has(p) && (p != keylist.Updated || c.flags&classIsUnchanged == 0)
}

// row returns the properties that do not vary.
func (c listClass) row() (r keylist.Row) {
	r.Numbers[keylist.State] = int64(c.state)
	r.Numbers[keylist.Extractable] = oneIf(c.has(keylist.Extractable))
	r.Numbers[keylist.Imported] = oneIf(c.has(keylist.Imported))
	return r
}

func oneIf(b bool) int64 {
	if b {
		return 1
	}
	return 0
}

func (k *Key) isListed() bool { return k.Class == ClassKMS && !k.Purged }

func (k *Key) listRow() keylist.Row {
	current := k.CurrentVersion()
	return keylist.Row{ID: k.ID, Name: k.Metadata.Name, Numbers: [...]int64{
		keylist.Created: int64(k.Created.At), keylist.Updated: int64(k.Updated.At),
		keylist.Deleted: int64(k.Deleted.At), keylist.Expires: int64(k.Metadata.Expires),
		keylist.Rotated: oneIf(current.Number > 1) * int64(current.Created.At), keylist.State: int64(k.State),
		keylist.Extractable: oneIf(k.Metadata.Extractable), keylist.Imported: oneIf(current.Imported),
	}}
}

func (k *Key) listClass() listClass {
	flags := classIsUnchanged*oneIf(k.Updated.At == k.Created.At) |
		classHasCapitals*oneIf(lowerCase(k.Metadata.Name) != k.Metadata.Name) |
		classHasAliases*oneIf(len(k.Metadata.Aliases) > 0)
	for p, n := range k.listRow().Numbers {
		flags |= oneIf(n != 0) << p
	}
	return listClass{k.State, uint16(flags)}
}

func (k *Key) listScopes() []string {
	switch {
	case !k.isListed():
		return nil
	case k.Metadata.KeyRing == DefaultKeyRing:
		return []string{scopeOfRing(DefaultKeyRing)}
	}
	return []string{scopeOfTeams, scopeOfRing(k.Metadata.KeyRing)}
}

// sortBytes returns a property that varies as a part of a position.
func sortBytes(r keylist.Row, p keylist.Property) []byte {
	if p < keylist.Dates {
		return dateBytes(r.Numbers[p])
	}
	if p == keylist.Name {
		return append([]byte(r.Name), 0)
	}
	return slices.Clone(r.ID[:])
}

func dateBytes(date int64) []byte { return u64(uint64(date) ^ 1<<63) }

// listPositions returns the entries of a key without their group. A usual new key has three: for
// its id, its name and the date of its creation.
func listPositions(k *Key, c listClass) []indexEntry {
	row, texts := k.listRow(), k.texts()
	textValue := func(minLength int) []byte {
		return binary.AppendUvarint(binary.AppendUvarint(make([]byte, 0, 16), uint64(minLength)), uint64(k.Metadata.Expires))
	}
	value := textValue(0)
	for p := range keylist.Dates {
		if p != keylist.Expires && c.hasOwnDate(p) {
			value = binary.BigEndian.AppendUint64(value, uint64(row.Numbers[p]))
		}
	}
	entries := append(make([]indexEntry, 0, 4), indexEntry{dbKey(positionListID, k.ID[:]), value})
	for p := range keylist.ID {
		if p == keylist.Name || p < keylist.Dates && c.hasOwnDate(p) {
			entries = append(entries, indexEntry{dbKey(c.position(p), sortBytes(row, p), k.ID[:]), value})
		}
	}
	if c.flags&classHasCapitals != 0 {
		entries = append(entries, indexEntry{textPosition(false, texts[0], k.ID), textValue(0)})
	}
	for i, alias := range texts[1:] {
		if i == 0 || alias != texts[i] { // two aliases may differ only in case
			entries = append(entries, indexEntry{textPosition(true, alias, k.ID), textValue(minTextLength(alias, texts[:i+1]))})
		}
	}
	if c.isInMounts() {
		for _, alias := range k.Metadata.Aliases {
			mount, name := splitAlias(alias)
			entries = append(entries, indexEntry{key: dbKey(positionMountName, []byte(mount+"\x00"+name+"\x00"), k.ID[:])})
		}
	}
	return entries
}

// isInMounts reports whether the transit interface lists the keys of the class.
func (c listClass) isInMounts() bool { return c.state != KeyDestroyed && !c.has(keylist.Extractable) }

// splitAlias returns the mount and the name that an alias has in the transit interface, if it has
// any. The index depends on the result, so it must never change.
func splitAlias(alias string) (mount, name string) {
	if slash := strings.LastIndexByte(alias, '/'); slash >= 0 {
		return alias[:slash], alias[slash+1:]
	}
	return DefaultMount, strings.ReplaceAll(alias, "_dot_", ".")
}

// listEntries returns the entries of a key, and the counters that count it.
func listEntries(k *Key) (entries []indexEntry, counters [][]byte) {
	scopes := k.listScopes()
	if scopes == nil {
		return nil, nil
	}
	class := k.listClass()
	positions := listPositions(k, class)
	entries = make([]indexEntry, 0, len(scopes)*len(positions))
	for _, scope := range scopes {
		group := groupPrefix(class, scope)
		for _, e := range positions {
			entries = append(entries, indexEntry{slices.Concat(group, e.key), e.value})
		}
		counters = append(counters, dbKey(prefixListCount, []byte(scope), []byte{0}, class.bytes()))
	}
	return entries, counters
}

func groupPrefix(c listClass, scope string) []byte {
	return dbKey(prefixList, c.bytes(), []byte(scope), []byte{0})
}

func (t *tx) addToLists(k *Key) { t.updateLists(&Key{}, k) }

// updateLists writes the entries and counters in which two records of a key differ.
func (t *tx) updateLists(before, after *Key) {
	old, oldCounters := listEntries(before)
	entries, counters := listEntries(after)
	for _, e := range old {
		if !slices.ContainsFunc(entries, func(kept indexEntry) bool { return bytes.Equal(kept.key, e.key) }) {
			t.remove(e.key)
		}
	}
	for _, e := range entries {
		if !slices.ContainsFunc(old, e.equal) {
			t.putBytes(e.key, e.value)
		}
	}
	if slices.EqualFunc(oldCounters, counters, bytes.Equal) {
		return
	}
	for _, counter := range oldCounters {
		t.addCount(counter, -1)
	}
	for _, counter := range counters {
		t.addCount(counter, 1)
	}
}

// listGroup is a group that has keys.
type listGroup struct {
	listClass
	prefix []byte // of its entries
	keys   int
}

// listGroups returns the groups that have each key of some key rings once. nil: of all key rings.
func listGroups(from reader, rings []string) (groups []listGroup, err error) {
	var scopes []string
	for _, ring := range rings {
		scopes = append(scopes, scopeOfRing(ring))
	}
	if slices.Sort(scopes); rings == nil {
		scopes = []string{scopeOfTeams, scopeOfRing(DefaultKeyRing)}
	}
	iter, err := from.NewIter(&pebble.IterOptions{LowerBound: dbKey(prefixListCount), UpperBound: dbKey(prefixListCount + 1)})
	if err != nil {
		return nil, err
	}
	defer iter.Close()
	for _, scope := range slices.Compact(scopes) {
		prefix := dbKey(prefixListCount, []byte(scope), []byte{0})
		iter.SetBounds(prefix, prefixEnd(prefix))
		// Next would step over every earlier value of a busy counter.
		for valid := iter.First(); valid; valid = iter.SeekGE(prefixEnd(iter.Key())) {
			if c := iter.Key()[len(prefix):]; len(c) == listClassSize && KeyState(c[0]) <= KeyDestroyed {
				class := listClass{KeyState(c[0]), binary.BigEndian.Uint16(c[1:])}
				groups = append(groups, listGroup{class, groupPrefix(class, scope), countIn(iter.Value())})
			}
		}
		if err := iter.Error(); err != nil {
			return nil, err
		}
	}
	return groups, nil
}

// rowOf returns what an entry in the order of a property says about its key.
func (g listGroup) rowOf(by keylist.Property, key, value []byte) keylist.Row {
	r := g.row()
	r.ID = idAtEnd(key)
	if start, end := len(g.prefix)+1, len(key)-len(r.ID)-1; by == keylist.Name && start <= end {
		r.Name = string(key[start:end])
	}
	value = value[min(1, len(value)):] // the minimum length, which is 0
	expires, n := binary.Uvarint(value)
	r.Numbers[keylist.Expires], value = int64(expires), value[max(n, 0):]
	for p := range keylist.Dates {
		if p != keylist.Expires && g.hasOwnDate(p) && len(value) >= 8 {
			r.Numbers[p], value = int64(binary.BigEndian.Uint64(value)), value[8:]
		}
	}
	if g.flags&classIsUnchanged != 0 {
		r.Numbers[keylist.Updated] = r.Numbers[keylist.Created]
	}
	return r
}
