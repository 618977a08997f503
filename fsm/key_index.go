package fsm

import (
	"bytes"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"slices"
	"strings"
	"unicode"

	"github.com/cockroachdb/pebble/v2"

	"tumbler/internal/format/keylist"
)

// KMS keys have an index, so that FindKeys does not have to read the records of millions of keys.
// tx.storeKey updates the index together with the record.
//
// A key has an entry for its name, and one for each alias. The first part of an entry's key is
// its group: the state and the key ring. The second part is a position. A search returns keys in
// the order of their positions: by name, then by alias, then by id. Ids need no entries, because
// the records are in their order.
const (
	positionName  byte = 1         // the name in lower case, a zero byte, and the id follow
	positionAlias byte = 2         // an alias in lower case, a zero byte, and the id follow
	positionID         = prefixKey // the id follows: this position is also the key of the record
)

// indexExpires is set in the state of an entry if the key is active and has an expiration date.
const indexExpires = 0x80

// indexEntry is an entry of the index. Its value has two numbers (unsigned varints). The first is
// the minimum length of a text that finds the key by this entry: a shorter text finds the key by
// its name or by another alias. For example, the alias orders-eu of the key orders has 7: the text
// orders finds the key by its name. The second is the expiration date if the key is active; 0:
// none.
type indexEntry struct{ key, value []byte }

func (e indexEntry) equal(other indexEntry) bool {
	return bytes.Equal(e.key, other.key) && bytes.Equal(e.value, other.value)
}

// indexEntries returns the entries of a key. Only KMS keys that were not purged have entries.
func indexEntries(k *Key) []indexEntry {
	if k.Class != ClassKMS || k.Purged {
		return nil
	}
	state, expires := byte(k.State), uint64(0)
	if k.State == KeyActive && k.Metadata.Expires != 0 {
		state, expires = state|indexExpires, uint64(k.Metadata.Expires)
	}
	group := append(append([]byte{prefixIndex, state}, k.Metadata.KeyRing...), 0)
	entry := func(isAlias bool, text string, minLength int) indexEntry {
		return indexEntry{
			slices.Concat(group, textPosition(isAlias, text, k.ID)), binary.AppendUvarint(binary.AppendUvarint(nil, uint64(minLength)), expires),
		}
	}
	texts := k.texts()
	entries := []indexEntry{entry(false, texts[0], 0)}
	for i, alias := range texts[1:] {
		if minLength := minTextLength(alias, texts[:i+1]); minLength <= len(alias) {
			entries = append(entries, entry(true, alias, minLength))
		}
	}
	return append(append(entries, policyAndRegistrationEntries(k)...), trimEntries(k)...)
}

// minTextLength returns the length of the shortest beginning of an alias with which none of the
// earlier texts begins. It is more than the length of the alias if there is none.
func minTextLength(alias string, earlier []string) (length int) {
	for _, text := range earlier {
		length = max(length, 1+commonPrefix(text, alias))
	}
	return length
}

// textPosition returns the position of a key for its name or for an alias.
func textPosition(isAlias bool, text string, id ID) []byte {
	position := append(make([]byte, 0, 2+len(text)+len(id)), positionName)
	if isAlias {
		position[0] = positionAlias
	}
	return append(append(append(position, text...), 0), id[:]...)
}

// texts returns the name and then the sorted aliases, in lower case.
func (k *Key) texts() []string {
	texts := make([]string, 1+len(k.Metadata.Aliases))
	texts[0] = lowerCase(k.Metadata.Name)
	for i, alias := range k.Metadata.Aliases {
		texts[1+i] = lowerCase(alias)
	}
	slices.Sort(texts[1:])
	return texts
}

func commonPrefix(a, b string) int {
	n := 0
	for n < min(len(a), len(b)) && a[n] == b[n] {
		n++
	}
	return n
}

// casedLetters has the letters that lowerCase changes, as ranges: Latin, Greek, Cyrillic and
// Armenian, with all accents. Package unicode knows more letters in each release of Go, but in
// these ranges it will not get any.
var casedLetters = [...]struct{ first, last rune }{{0, 0x52f}, {0x531, 0x556}, {0x1e00, 0x1fff}, {0xff21, 0xff3a}}

// lowerCase returns s with the letters of casedLetters in lower case. The index depends on the
// result, so it must never change.
func lowerCase(s string) string {
	return strings.Map(func(r rune) rune {
		for _, letters := range casedLetters {
			if r >= letters.first && r <= letters.last {
				return unicode.ToLower(r)
			}
		}
		return r
	}, s)
}

// StateAt returns the state of the key at a time. An active key that has expired is deactivated,
// although its record still says active.
func (k *Key) StateAt(now Time) KeyState { return stateAt(k.State, k.Metadata.Expires, now) }

func stateAt(state KeyState, expires, now Time) KeyState {
	if state == KeyActive && expires != 0 && now >= expires {
		return KeyDeactivated
	}
	return state
}

// minIDText is the length from which a text also finds keys by their ids. A shorter one would find
// many keys that nobody looks for.
const minIDText = 4

// KeyQuery selects KMS keys.
type KeyQuery struct {
	Text     string     // the name or an alias begins with this text, in upper or lower case. A text of 4 or more characters also matches the beginning of the id
	States   []KeyState // states that the keys may have, see Key.StateAt
	Now      Time
	KeyRings []string     // nil: all
	Keys     []ID         // keys that may also be in other key rings
	MaxReads int          // approximate limit of the index entries that FindKeys reads
	Yield    func() error // unless it is nil, FindKeys calls it between reads, and ends with its error
}

// Matches reports whether the key has the text and one of the states. It does not check the key
// ring.
func (q KeyQuery) Matches(k *Key) bool {
	q.Text = lowerCase(q.Text)
	return q.position(k) != nil
}

// position returns the position at which the query finds a key, or nil. It does not check the key
// ring.
func (q *KeyQuery) position(k *Key) []byte {
	if k.Class != ClassKMS || k.Purged || !slices.Contains(q.States, k.StateAt(q.Now)) {
		return nil
	}
	texts := k.texts()
	at := slices.IndexFunc(texts, func(text string) bool { return strings.HasPrefix(text, q.Text) })
	switch {
	case at >= 0:
		return textPosition(at > 0, texts[at], k.ID)
	case len(q.Text) >= minIDText && strings.HasPrefix(k.ID.String(), q.Text):
		return dbKey(positionID, k.ID[:])
	}
	return nil
}

// FindKeys returns the ids of up to limit keys that q selects. First come the keys whose names
// match, by name in lower case, then those with a matching alias, by this alias, and then those
// whose ids match, by id. next is the position where the next call must continue, or nil if there
// are no more keys. For the first call, after is nil.
//
// Because of q.MaxReads, FindKeys can return fewer keys than limit, or none, although there are
// more. next is then not nil.
func (v *View) FindKeys(q KeyQuery, after []byte, limit int) (ids []ID, next []byte, err error) {
	q.Text = lowerCase(q.Text)
	groups, err := v.indexGroups(&q)
	if err != nil {
		return nil, nil, err
	}
	var found [][]byte
	for _, r := range q.ranges() {
		if bytes.Compare(after, r.from) >= 0 {
			r.from = append(slices.Clone(after), 0)
		}
		if bytes.Compare(r.from, r.to) >= 0 {
			continue
		}
		positions, stopped, err := v.findPositions(&q, groups, r, limit+1-len(found))
		if err != nil {
			return nil, nil, err
		}
		found, next = append(found, positions...), stopped
		if len(found) > limit {
			found, next = found[:limit], found[limit-1]
		}
		if next != nil {
			break
		}
	}
	for _, position := range found {
		ids = append(ids, idAtEnd(position))
	}
	return ids, next, nil
}

// positionRange has the positions from `from` up to but not including `to`.
type positionRange struct{ from, to []byte }

// ranges returns the positions at which the query can find keys.
func (q *KeyQuery) ranges() []positionRange {
	name, alias := dbKey(positionName, []byte(q.Text)), dbKey(positionAlias, []byte(q.Text))
	if q.Text == "" { // it finds all keys by their names
		return []positionRange{{name, prefixEnd(name)}}
	}
	ranges := []positionRange{{name, prefixEnd(name)}, {alias, prefixEnd(alias)}}
	digits := strings.ReplaceAll(q.Text, "-", "")
	missing := max(0, 2*len(ID{})-len(digits))
	first, err := hex.DecodeString(digits + strings.Repeat("0", missing))
	if err != nil || len(q.Text) < minIDText || len(first) != len(ID{}) || !strings.HasPrefix(ID(first).String(), q.Text) {
		return ranges // no id begins with this text
	}
	last := must(hex.DecodeString(digits + strings.Repeat("f", missing)))
	return append(ranges, positionRange{dbKey(positionID, first), dbKey(positionID, last, []byte{0})})
}

// indexGroups returns the groups of the index that may have keys that q selects. It prefers those
// of the index for lists: they have the same entries, and their number does not grow with the key
// rings.
func (v *View) indexGroups(q *KeyQuery) (groups [][]byte, err error) {
	if v.hasIndex(indexOfKeys) {
		all, err := listGroups(v.snap.get(), q.KeyRings)
		for _, g := range all {
			if q.maySelect(g.state, g.state == KeyActive && g.has(keylist.Expires)) {
				groups = append(groups, g.prefix)
			}
		}
		return groups, err
	}
	iter, err := v.snap.get().NewIter(&pebble.IterOptions{LowerBound: dbKey(prefixIndex), UpperBound: prefixEnd(dbKey(prefixIndex))})
	if err != nil {
		return nil, err
	}
	defer iter.Close()
	for valid := iter.First(); valid; {
		state := iter.Key()[1]
		keyRing, _, _ := bytes.Cut(iter.Key()[2:], []byte{0})
		group := dbKey(prefixIndex, []byte{state}, keyRing, []byte{0})
		if q.maySelect(KeyState(state&^indexExpires), state&indexExpires != 0) && q.hasKeyRing(string(keyRing)) {
			groups = append(groups, group)
		}
		valid = iter.SeekGE(prefixEnd(group))
	}
	return groups, iter.Error()
}

func (q *KeyQuery) maySelect(stored KeyState, canExpire bool) bool {
	return slices.Contains(q.States, stored) || canExpire && slices.Contains(q.States, KeyDeactivated)
}

func (q *KeyQuery) hasKeyRing(name string) bool {
	return q.KeyRings == nil || slices.Contains(q.KeyRings, name)
}

// findPositions returns the positions in r of the first keys that q selects, in order: at least
// limit, unless there are fewer. If it stops before the end of r, it also returns the position up
// to which it has found all keys.
func (v *View) findPositions(q *KeyQuery, groups [][]byte, r positionRange, limit int) (found [][]byte, stopped []byte, err error) {
	selects, maxReads := q.selectsEntry, q.MaxReads
	if r.from[0] == positionID && len(groups) > 0 {
		groups, selects, maxReads = [][]byte{nil}, q.selectsRecord, q.MaxReads/20 // to decode a record takes as long as to read about 20 entries
	}
	for _, group := range groups {
		matches, reads := 0, 0
		err := scanRange(v.snap.get(), slices.Concat(group, r.from), slices.Concat(group, r.to), func(key, value []byte) (bool, error) {
			position := key[len(group):]
			selected, err := selects(key, value)
			if selected {
				found = append(found, slices.Clone(position))
				matches++
			}
			if reads++; reads%100 == 0 && err == nil && q.Yield != nil {
				err = q.Yield()
			}
			if err != nil || matches < limit && reads <= maxReads/len(groups) {
				return true, err
			}
			if stopped == nil || bytes.Compare(position, stopped) < 0 {
				stopped = slices.Clone(position)
			}
			return false, nil
		})
		if err != nil {
			return nil, nil, err
		}
	}
	for _, id := range q.Keys {
		k, err := v.Key(id)
		if err != nil && !errors.Is(err, ErrNotFound) {
			return nil, nil, err
		}
		if position := q.position(&k); bytes.Compare(position, r.from) >= 0 && bytes.Compare(position, r.to) < 0 {
			found = append(found, position)
		}
	}
	slices.SortFunc(found, bytes.Compare)
	found = slices.CompactFunc(found, bytes.Equal) // q.Keys may have keys of q.KeyRings, or a key twice
	if stopped != nil {
		found = slices.DeleteFunc(found, func(position []byte) bool { return bytes.Compare(position, stopped) > 0 })
	}
	return found, stopped, nil
}

// selectsEntry reports whether the query finds a key by this entry of the index. The caller has
// checked the text and the key ring.
func (q *KeyQuery) selectsEntry(key, value []byte) (bool, error) {
	minLength, n := binary.Uvarint(value)
	expires, _ := binary.Uvarint(value[max(n, 0):])
	return uint64(len(q.Text)) >= minLength && slices.Contains(q.States, stateAt(KeyState(key[1]&^indexExpires), Time(expires), q.Now)), nil
}

// selectsRecord reports whether the query finds the key with this record by its id.
func (q *KeyQuery) selectsRecord(key, value []byte) (bool, error) {
	var k Key
	err := decMode.Unmarshal(value, &k)
	return err == nil && q.hasKeyRing(k.Metadata.KeyRing) && bytes.Equal(q.position(&k), key), err
}
