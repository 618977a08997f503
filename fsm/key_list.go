package fsm

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"

	"github.com/cockroachdb/pebble/v2"

	"tumbler/internal/fair"
	"tumbler/internal/format/keylist"
)

// lister answers one query. It keeps its first error, which ends all its sequences.
type lister struct {
	keylist.Query
	view  *View
	ctx   context.Context
	page  keylist.Page
	err   error
	known *pebble.Iterator // over records, see record

	groups          []groupQuery  // those that may have selected keys
	singles         []keylist.Row // the selected keys of Query.Keys that are in no group
	held, heldBytes int           // see hold
}

// ListKeys returns a page of KMS keys. Their records meet the query, and the caller must check that
// they are authentic. Until the index is complete, it reads all records up to the end of the page.
func (v *View) ListKeys(ctx context.Context, q keylist.Query) (keylist.Page, error) {
	q.Order = q.Order.Total()
	l := &lister{Query: q, view: v, ctx: ctx}
	if v.hasIndex(indexOfKeys) {
		l.findGroups()
	}
	l.fillPage()
	for i := 0; l.err == nil && !l.readsRecords() && i < len(l.page.IDs); i++ {
		l.page.Records++
		if k, err := v.Key(l.page.IDs[i]); l.isFound(l.page.IDs[i], err) && !l.selects(&k) {
			l.fail(fmt.Errorf("key %s: %w", k.ID, keylist.ErrWrongIndex))
		}
	}
	if l.known != nil {
		l.fail(l.known.Close())
	}
	return l.page, l.err
}

func (l *lister) fail(err error) { l.err = cmp.Or(l.err, err) }

// isFound keeps the error from reading a key that the index has, and reports whether there is none.
func (l *lister) isFound(id ID, err error) bool {
	if errors.Is(err, ErrNotFound) {
		err = fmt.Errorf("key %s: %w", id, keylist.ErrWrongIndex)
	}
	l.fail(err)
	return err == nil
}

// step counts a read, and reports whether the list may go on.
func (l *lister) step(counter *int) bool {
	if *counter++; *counter%50 == 0 {
		l.fail(fair.Yield(l.ctx))
	}
	return l.err == nil
}

// readsRecords reports whether only the record of a key shows that the query selects it.
func (l *lister) readsRecords() bool { return l.Match != nil || !l.view.hasIndex(indexOfKeys) }

func (l *lister) hasState(s KeyState) bool { return slices.Contains(l.States, uint8(s)) }

func (l *lister) sees(k *Key) bool {
	return k.isListed() && (l.HasKeyRing(k.Metadata.KeyRing) || slices.Contains(l.Keys, k.ID))
}

func (l *lister) selects(k *Key) bool {
	return l.sees(k) && l.hasState(k.StateAt(Time(l.Now))) && firstUnmet(l.Ranges, k.listRow()) < 0 &&
		(l.Match == nil || l.Match(k.Metadata.Name, k.Metadata.Aliases))
}

// firstUnmet returns the index of the first condition that a key does not meet, or -1.
func firstUnmet(ranges []keylist.Range, row keylist.Row) int {
	return slices.IndexFunc(ranges, func(r keylist.Range) bool { return !r.Has(row.Numbers[r.Of]) })
}

func (l *lister) findGroups() {
	groups, err := listGroups(l.view.snap.get(), l.KeyRings)
	l.fail(err)
	l.page.Entries += len(groups)
	for _, g := range groups {
		if q, ok := l.queryFor(g); ok {
			l.groups = append(l.groups, q)
		}
	}
	for _, k := range l.singleKeys() {
		if l.selects(&k) {
			l.singles = append(l.singles, k.listRow())
		}
	}
}

// singleKeys returns the keys that the scope has outside its key rings.
func (l *lister) singleKeys() (keys []Key) {
	for i, id := range l.Keys {
		k, err := l.view.Key(id)
		if l.page.Records++; !errors.Is(err, ErrNotFound) {
			l.fail(err)
		}
		if k.isListed() && !l.HasKeyRing(k.Metadata.KeyRing) && !slices.Contains(l.Keys[:i], id) {
			keys = append(keys, k)
		}
	}
	return keys
}

func (l *lister) fillPage() {
	if l.Skims {
		l.takePage(true)
		return
	}
	mayTurn := !l.readsRecords() && l.MaxMisses == 0 && l.Offset > l.Limit
	isCounted := (l.Count || mayTurn && l.isEasyToCount()) && l.countWithoutRecords()
	switch left := l.page.Total - l.Offset; {
	case mayTurn && isCounted && left < l.Offset: // the page is nearer to the end
		l.Order, l.Offset, l.Limit = l.Order.Reversed(), max(0, left-l.Limit), min(l.Limit, left)
		if left > 0 {
			l.takePage(false)
		}
		slices.Reverse(l.page.IDs)
	case l.Count && !isCounted && l.MaxMisses > 0:
		for _, isSelected := range l.examined(keylist.ByID, nil) {
			l.page.Total += int(oneIf(isSelected))
		}
		l.takePage(false)
	default:
		l.takePage(l.Count && !isCounted)
	}
}

// isEasyToCount reports whether a count is worth its cost as a way to reach a high offset.
func (l *lister) isEasyToCount() bool {
	cost := 0
	for _, g := range l.groups {
		cost += g.keys * len(g.ranges)
	}
	return cost <= 8*l.Offset
}

// countWithoutRecords sets the total, and reports false if that would need records.
func (l *lister) countWithoutRecords() bool {
	switch {
	case !l.readsRecords():
		l.page.Total = len(l.singles)
		for _, g := range l.groups {
			l.page.Total += g.count()
		}
	case l.Match == nil && l.KeyRings == nil && len(l.Ranges) == 0 && l.hasState(KeyActive) == l.hasState(KeyDeactivated):
		for state, keys := range l.view.control.cluster.KeyStates {
			if l.hasState(KeyState(state)) {
				l.page.Total += int(keys)
			}
		}
	default:
		return false
	}
	return true
}

// takePage sets the ids of the page, and where the next one begins. With counts it goes on after
// the page is full, and sets the total.
func (l *lister) takePage(counts bool) {
	var last keylist.Row
	p, skip, misses := &l.page, l.Offset, 0
	for row, isSelected := range l.inOrder() {
		hasReadEnough := misses == l.MaxMisses || misses > 0 && fair.IsLate(l.ctx)
		if l.MaxMisses > 0 && (hasReadEnough || isSelected && !counts && len(p.IDs) == l.Limit) {
			p.Next = &last
			return
		}
		last, p.Total = row, p.Total+int(oneIf(counts && isSelected))
		switch misses += int(oneIf(!isSelected || l.Skims)); {
		case !isSelected:
		case skip > 0:
			skip--
		case len(p.IDs) < l.Limit:
			p.IDs = append(p.IDs, row.ID)
		}
		if len(p.IDs) == l.Limit && !counts && l.MaxMisses == 0 {
			return
		}
	}
}

// inOrder is like examined for the order of the query. It sorts in memory if no index has that
// order. So does a search that must be complete, since records are much faster to read by id.
func (l *lister) inOrder() iter.Seq2[keylist.Row, bool] {
	if slices.Equal(l.Order, keylist.ByID) || !l.readsRecords() || l.view.hasIndex(indexOfKeys) && l.Exact == "" && l.MaxMisses > 0 {
		return l.examined(l.Order, l.After)
	}
	return func(yield func(keylist.Row, bool) bool) {
		var rows []keylist.Row
		for row, isSelected := range l.examined(keylist.ByID, nil) {
			if isSelected && isAfter(l.Order, row, l.After) {
				rows = l.hold(rows, row)
			}
		}
		slices.SortFunc(rows, l.Order.Compare)
		for _, row := range rows {
			if l.err != nil || !yield(row, true) {
				return
			}
		}
	}
}

func isAfter(o keylist.Order, row keylist.Row, after *keylist.Row) bool {
	return after == nil || o.Compare(row, *after) > 0
}

func (l *lister) sortsByName() bool {
	return slices.ContainsFunc(l.Order, func(s keylist.Sort) bool { return s.By == keylist.Name })
}

// hold appends a row that waits to be sorted. It fails if the list has too many such rows.
func (l *lister) hold(rows []keylist.Row, row keylist.Row) []keylist.Row {
	if !l.sortsByName() {
		row.Name = ""
	}
	if l.held, l.heldBytes = l.held+1, l.heldBytes+len(row.Name); l.held > keylist.MaxSorted || l.heldBytes > keylist.MaxSortedBytes {
		l.fail(keylist.ErrTooManyToSort)
	}
	return append(rows, row)
}

// release undoes hold, and returns the emptied slice.
func (l *lister) release(rows []keylist.Row) []keylist.Row {
	for _, row := range rows {
		l.held, l.heldBytes = l.held-1, l.heldBytes-len(row.Name)
	}
	return rows[:0]
}

// examined returns the keys after a row that the query may select, and whether it does. Without an
// index, and for an exact name, the order must be keylist.ByID. It leaves out keys outside the
// scope: if they could end a page, its cursor would tell something about them.
func (l *lister) examined(o keylist.Order, after *keylist.Row) iter.Seq2[keylist.Row, bool] {
	if !l.view.hasIndex(indexOfKeys) {
		return l.scanned(after)
	}
	var sources []iter.Seq[keylist.Row]
	for _, row := range l.singles {
		if isAfter(o, row, after) {
			sources = append(sources, slices.Values([]keylist.Row{row}))
		}
	}
	for _, g := range l.groups {
		if l.Exact != "" {
			sources = append(sources, g.named(after)...)
		} else {
			sources = append(sources, g.rows(o, after))
		}
	}
	return func(yield func(keylist.Row, bool) bool) {
		for row := range keylist.Merge(sources, o.Compare) {
			isSelected := true
			if l.Match != nil {
				k := l.record(row.ID)
				if row, isSelected = k.listRow(), l.selects(&k); l.err == nil && !l.sees(&k) {
					continue
				}
			}
			if l.err != nil || !yield(row, isSelected) {
				return
			}
		}
	}
}

// scanned is examined for a state whose index is not complete.
func (l *lister) scanned(after *keylist.Row) iter.Seq2[keylist.Row, bool] {
	from := dbKey(prefixKey)
	if after != nil {
		from = dbKey(prefixKey, after.ID[:], []byte{0})
	}
	filter := KeyFilter{Prefix: l.Exact}
	for _, s := range l.States {
		filter.States = append(filter.States, KeyState(s))
	}
	if len(l.KeyRings) == 1 && len(l.Keys) == 0 {
		filter.KeyRing = l.KeyRings[0]
	}
	return func(yield func(keylist.Row, bool) bool) {
		l.fail(l.view.scanCandidates(filter, from, maxCandidates, func(key, value []byte) (bool, error) {
			k, err := asRecord[Key](key, value)
			return err == nil && l.step(&l.page.Records) && (!l.sees(&k) || yield(k.listRow(), l.selects(&k))), err
		}))
	}
}

// record reads a key without the cache, which a search would fill with keys that nobody uses.
func (l *lister) record(id ID) (k Key) {
	if l.known == nil && l.err == nil {
		l.known, l.err = l.view.snap.get().NewIter(&pebble.IterOptions{LowerBound: dbKey(prefixKey), UpperBound: dbKey(prefixKey + 1)})
	}
	if key := dbKey(prefixKey, id[:]); l.step(&l.page.Records) {
		if value, err := seekBytes(l.known, key); l.isFound(id, err) {
			l.fail(decodeRecord(key, value, &k))
		}
	}
	return k
}

// entries returns the keys and values in a range of the index. They are valid for one turn.
func (l *lister) entries(r positionRange, descending bool) iter.Seq2[[]byte, []byte] {
	return func(yield func(key, value []byte) bool) {
		if bytes.Compare(r.from, r.to) >= 0 {
			return
		}
		it, err := l.view.snap.get().NewIter(&pebble.IterOptions{LowerBound: r.from, UpperBound: r.to})
		if l.fail(err); err != nil {
			return
		}
		defer func() { l.fail(it.Close()) }()
		first, next := it.First, it.Next
		if descending {
			first, next = it.Last, it.Prev
		}
		for valid := first(); valid && l.step(&l.page.Entries) && yield(it.Key(), it.Value()); {
			valid = next()
		}
	}
}

func rangeOfPrefix(prefix []byte) positionRange { return positionRange{prefix, prefixEnd(prefix)} }
