package fsm

import (
	"bytes"
	"cmp"
	"context"
	"iter"
	"slices"
	"strings"
	"unicode"

	"tumbler/internal/format/keylist"
)

// named returns the keys after a row that have Query.Exact as their name or as an alias. Each
// sequence is sorted by id, and its rows have nothing else.
func (g groupQuery) named(after *keylist.Row) (sources []iter.Seq[keylist.Row]) {
	starts := [][]byte{slices.Concat(g.prefix, []byte{positionName})}
	if g.flags&classHasAliases != 0 {
		starts = append(starts, slices.Concat(g.prefix, []byte{positionAlias}))
	}
	for _, prefix := range g.list.spellings(starts, g.list.Exact+"\x00") {
		r := rangeOfPrefix(prefix)
		if after != nil {
			r.from = slices.Concat(prefix, after.ID[:], []byte{0})
		}
		sources = append(sources, func(yield func(keylist.Row) bool) {
			for key := range g.list.entries(r, false) {
				if !yield(keylist.Row{ID: idAtEnd(key)}) {
					return
				}
			}
		})
	}
	return sources
}

// spellings extends prefixes of the index by each spelling of a text that entries may have. See
// indexSpellings.
func (l *lister) spellings(prefixes [][]byte, text string) [][]byte {
	for _, lower := range text {
		var longer [][]byte
		letters := append(otherSpellings(lower), string(lower))
		for _, start := range prefixes {
			for _, letter := range letters {
				if prefix := slices.Concat(start, []byte(letter)); len(letters) == 1 || l.hasEntry(prefix) {
					longer = append(longer, prefix)
				}
			}
		}
		prefixes = longer
	}
	return prefixes
}

// otherSpellings returns the letters that unicode.ToLower changes to lower, but lowerCase does not.
func otherSpellings(lower rune) (letters []string) {
	for other := unicode.SimpleFold(lower); other != lower; other = unicode.SimpleFold(other) {
		if letter := string(other); unicode.ToLower(other) == lower && lowerCase(letter) == letter {
			letters = append(letters, letter)
		}
	}
	return letters
}

func (l *lister) hasEntry(prefix []byte) bool {
	for range l.entries(rangeOfPrefix(prefix), false) {
		return true
	}
	return false
}

// mountName is a name that a key may have in a mount of the transit interface.
type mountName struct {
	name string
	id   ID
}

func (a mountName) compare(b mountName) int {
	return cmp.Or(strings.Compare(a.name, b.name), bytes.Compare(a.id[:], b.id[:]))
}

// NamesInMount calls visit with the sorted names after a name that the keys of a scope may have in
// a mount, until visit returns false. In DefaultMount, the name of a key without an alias is its
// id. The caller must check each name against the record. Until the index is complete, it reads the
// records of the mount again for each batch of names.
func (v *View) NamesInMount(ctx context.Context, scope keylist.Scope, mount, after string, visit func(name string, id ID) bool) error {
	l := &lister{Query: keylist.Query{Scope: scope}, view: v, ctx: ctx}
	for n := range l.namesInMount(mount, after) {
		if l.err != nil || n.name > after && !visit(n.name, n.id) {
			break
		}
	}
	return l.err
}

// namesInMount may also return a few names that are not after the given one.
func (l *lister) namesInMount(mount, after string) iter.Seq[mountName] {
	if !l.view.hasIndex(indexOfKeys) {
		return l.scannedNames(mount, mountName{name: after})
	}
	var sources []iter.Seq[mountName]
	for _, k := range l.singleKeys() {
		sources = append(sources, slices.Values(k.namesIn(mount)))
	}
	groups, err := listGroups(l.view.snap.get(), l.KeyRings)
	l.fail(err)
	firstID := lastIDUpTo(after)
	for _, g := range groups {
		switch {
		case !g.isInMounts():
		case g.flags&classHasAliases != 0:
			sources = append(sources, l.namesFrom(slices.Concat(g.prefix, []byte{positionMountName}, []byte(mount+"\x00")), []byte(after)))
		case mount == DefaultMount:
			sources = append(sources, l.namesFrom(g.sortedBy(keylist.ID), firstID[:]))
		}
	}
	return keylist.Merge(sources, mountName.compare)
}

// namesFrom returns the entries with a prefix, from the one that continues with first.
func (l *lister) namesFrom(prefix, first []byte) iter.Seq[mountName] {
	return func(yield func(mountName) bool) {
		for key := range l.entries(positionRange{slices.Concat(prefix, first), prefixEnd(prefix)}, false) {
			n := mountName{id: idAtEnd(key)}
			if end := len(key) - len(n.id) - 1; end >= len(prefix) {
				n.name = string(key[len(prefix):end])
			} else {
				n.name = n.id.String()
			}
			if !yield(n) {
				return
			}
		}
	}
}

// lastIDUpTo returns the highest id whose text is not after a text, or zero.
func lastIDUpTo(text string) (id ID) {
	for bit := 0; text != "" && bit < 8*len(id); bit++ {
		higher := id
		if higher[bit/8] |= 0x80 >> (bit % 8); higher.String() <= text {
			id = higher
		}
	}
	return id
}

// namesIn returns what the index has for a key in a mount, sorted.
func (k *Key) namesIn(mount string) (names []mountName) {
	if !k.listClass().isInMounts() {
		return nil
	}
	if len(k.Metadata.Aliases) == 0 && mount == DefaultMount {
		return []mountName{{k.ID.String(), k.ID}}
	}
	for _, alias := range k.Metadata.Aliases {
		if its, name := splitAlias(alias); its == mount {
			names = append(names, mountName{name, k.ID})
		}
	}
	slices.SortFunc(names, mountName.compare)
	return slices.Compact(names)
}

// namesInBatch is how many names scannedNames finds with one scan: more than one call returns.
const namesInBatch = 25_000

// scannedNames is namesInMount for a state whose index is not complete.
func (l *lister) scannedNames(mount string, after mountName) iter.Seq[mountName] {
	var filter KeyFilter
	if mount != DefaultMount {
		filter.Prefix = mount + "/"
	}
	return func(yield func(mountName) bool) {
		for hasMore := true; hasMore; {
			var first []mountName
			hasMore = false
			cut := func() {
				if slices.SortFunc(first, mountName.compare); len(first) > namesInBatch {
					first, hasMore = first[:namesInBatch], true
				}
			}
			l.fail(l.view.Keys(filter, func(k Key) (bool, error) {
				if l.sees(&k) {
					first = append(first, slices.DeleteFunc(k.namesIn(mount), func(n mountName) bool { return n.compare(after) <= 0 })...)
				}
				if len(first) > 2*namesInBatch {
					cut()
				}
				return l.step(&l.page.Records), nil
			}))
			cut()
			for _, after = range first {
				if !yield(after) {
					return
				}
			}
		}
	}
}
