package fsm

import (
	"bytes"
	"iter"
	"math"
	"slices"

	"tumbler/internal/format/keylist"
)

// groupQuery is the part of a query that one group answers.
type groupQuery struct {
	listGroup
	list   *lister
	ranges []keylist.Range // the conditions that the class leaves open, at most one for each date
}

// queryFor returns false if the class shows that the query selects no key of the group.
func (l *lister) queryFor(group listGroup) (g groupQuery, ok bool) {
	g, ranges := groupQuery{listGroup: group, list: l}, slices.Clip(l.Ranges)
	canExpire := g.state == KeyActive && g.has(keylist.Expires)
	switch wantsOwn, wantsExpired := l.hasState(g.state), canExpire && l.hasState(KeyDeactivated); {
	case !wantsOwn && !wantsExpired:
		return g, false
	case !wantsOwn:
		ranges = append(ranges, keylist.Range{Of: keylist.Expires, Min: math.MinInt64, Max: l.Now})
	case canExpire && !wantsExpired:
		ranges = append(ranges, keylist.Range{Of: keylist.Expires, Min: l.Now + 1, Max: math.MaxInt64})
	}
	for _, r := range ranges {
		if !g.varies(r.Of) {
			if !r.Has(g.row().Numbers[r.Of]) {
				return g, false
			}
			continue
		}
		if at := g.rangeFor(r.Of); at >= 0 {
			r.Min, r.Max = max(r.Min, g.ranges[at].Min), min(r.Max, g.ranges[at].Max)
			g.ranges = slices.Delete(g.ranges, at, at+1)
		}
		if g.ranges = append(g.ranges, r); r.Min > r.Max || r.Min == 0 && r.Max == 0 {
			return g, false
		}
	}
	return g, true
}

// rangeFor returns the index of the condition that limits the entries of a property, or -1.
func (g groupQuery) rangeFor(p keylist.Property) int {
	return slices.IndexFunc(g.ranges, func(r keylist.Range) bool { return g.position(r.Of) == g.position(p) })
}

// sortedBy returns the prefix of the entries in the order of a property.
func (g listGroup) sortedBy(p keylist.Property) []byte {
	return slices.Concat(g.prefix, []byte{g.position(p)})
}

// span returns the entries in the order of a property that meet the condition for it.
func (g groupQuery) span(p keylist.Property) positionRange {
	prefix, at := g.sortedBy(p), g.rangeFor(p)
	if at < 0 {
		return rangeOfPrefix(prefix)
	}
	return positionRange{slices.Concat(prefix, dateBytes(g.ranges[at].Min)), prefixEnd(slices.Concat(prefix, dateBytes(g.ranges[at].Max)))}
}

// firstProbe is how many entries a list reads in one way before it tries another. It cannot know
// which way is the shortest, so it tries each with a growing limit.
const firstProbe = 64

// countUnmet counts the entries of a date for which firstUnmet returns unmet. It returns false if
// the range has more than limit entries.
func (g groupQuery) countUnmet(r positionRange, unmet, limit int) (n int, ok bool) {
	for key, value := range g.list.entries(r, false) {
		if limit--; limit < 0 {
			return 0, false
		}
		n += int(oneIf(firstUnmet(g.ranges, g.rowOf(keylist.ID, key, value)) == unmet))
	}
	return n, true
}

// count returns the number of selected keys. With conditions for dates it reads the entries that
// meet one, or those that fail, whichever are fewer.
func (g groupQuery) count() int {
	for limit := firstProbe; ; limit *= 4 {
		if limit > firstProbe && limit > g.keys/8 { // further tries cost more than they can save
			limit = math.MaxInt
		}
		left, isKnown := g.keys, true
		for i, r := range g.ranges {
			inside, all := g.span(r.Of), rangeOfPrefix(g.sortedBy(r.Of))
			if n, ok := g.countUnmet(inside, -1, limit); ok {
				return n
			}
			for _, outside := range []positionRange{{all.from, inside.from}, {inside.to, all.to}} {
				n, ok := g.countUnmet(outside, i, limit)
				left, isKnown = left-n, isKnown && ok
			}
		}
		if isKnown {
			return left
		}
	}
}

// groupWalk yields the selected keys of a group in an order.
type groupWalk struct {
	groupQuery
	order  keylist.Order
	after  *keylist.Row // only keys after this one are left; nil: all
	last   keylist.Row  // the last one that was yielded
	yield  func(keylist.Row) bool
	isDone bool

	misses, probeAt int // see accepts
}

// rows returns the keys after a row that meet the conditions for dates.
func (g groupQuery) rows(o keylist.Order, after *keylist.Row) iter.Seq[keylist.Row] {
	return func(yield func(keylist.Row) bool) {
		w := &groupWalk{groupQuery: g, order: o, after: after, yield: yield, probeAt: firstProbe}
		if at := w.nextVarying(0); o[at].By == keylist.ID {
			w.walkIDs(g.row(), keylist.ID, g.sortedBy(keylist.ID))
		} else {
			w.walkValues(at)
		}
	}
}

// nextVarying returns the first index of the order, from one on, whose property varies.
func (w *groupWalk) nextVarying(from int) int {
	return from + slices.IndexFunc(w.order[from:], func(s keylist.Sort) bool { return w.varies(s.By) })
}

// skipPassed cuts the entries before w.after from a range. Its keys are equal to same in the
// properties before order[at], and that property follows the prefix.
func (w *groupWalk) skipPassed(r positionRange, same keylist.Row, at int, prefix []byte) positionRange {
	if w.after == nil {
		return r
	}
	bound := rangeOfPrefix(slices.Concat(prefix, sortBytes(*w.after, w.order[at].By)))
	switch c, descending := w.order[:at].Compare(same, *w.after), w.order[at].Descending; {
	case c < 0:
		return positionRange{}
	case c == 0 && descending && bytes.Compare(bound.to, r.to) < 0:
		r.to = bound.to
	case c == 0 && !descending && bytes.Compare(bound.from, r.from) > 0:
		r.from = bound.from
	}
	return r
}

// walkIDs yields the entries of a property that have a prefix. In the order, their keys differ from
// same only by their ids.
func (w *groupWalk) walkIDs(same keylist.Row, by keylist.Property, prefix []byte) {
	at := len(w.order) - 1
	for key, value := range w.list.entries(w.skipPassed(rangeOfPrefix(prefix), same, at, prefix), w.order[at].Descending) {
		if row := w.rowOf(by, key, value); w.accepts(&row) {
			w.emit(row)
		}
		if w.isDone {
			return
		}
	}
}

// maxShortRun is how many keys with the same value are faster to sort than to seek.
const maxShortRun = 16

// walkValues yields the keys by the entries of order[at]. It sorts each run of keys with the same
// value in memory. If only their ids decide, it reads a long run in that direction instead.
func (w *groupWalk) walkValues(at int) {
	s, idDecides := w.order[at], w.nextVarying(at+1) == len(w.order)-1
	left := w.skipPassed(w.span(s.By), w.row(), at, w.sortedBy(s.By))
	for isLong := true; isLong && !w.isDone; {
		var run []keylist.Row
		var prefix []byte
		length := 0
		isLong = false
		for key, value := range w.list.entries(left, s.Descending) {
			if head := key[:max(0, len(key)-len(ID{}))]; !bytes.Equal(head, prefix) {
				run, prefix, length = w.emitSorted(run), append(prefix[:0], head...), 0
			}
			row := w.rowOf(s.By, key, value)
			if length++; idDecides && length > maxShortRun {
				run, isLong = w.list.release(run), true
				w.walkIDs(row, s.By, prefix)
			} else if w.accepts(&row) {
				run = w.list.hold(run, row)
			}
			if isLong || w.isDone {
				break
			}
		}
		if w.emitSorted(run); s.Descending {
			left.to = prefix
		} else {
			left.from = prefixEnd(prefix)
		}
	}
}

// accepts reports whether a key is selected and left. After many keys that are not selected, it
// looks for a shorter way, which may finish the walk.
func (w *groupWalk) accepts(row *keylist.Row) bool {
	if firstUnmet(w.ranges, *row) < 0 {
		return w.isLeft(row)
	}
	if w.misses++; w.misses == w.probeAt {
		w.finishFromRange(w.probeAt)
		w.probeAt *= 2
	}
	return false
}

// isLeft reports whether a key is after w.after. It adds the name if the order needs it.
func (w *groupWalk) isLeft(row *keylist.Row) bool {
	if row.Name == "" && w.order[0].By != keylist.ID && w.list.sortsByName() {
		row.Name = w.list.record(row.ID).Metadata.Name
	}
	return isAfter(w.order, *row, w.after)
}

// finishFromRange sorts the keys that are left in memory, if one condition has at most limit keys.
func (w *groupWalk) finishFromRange(limit int) {
	for _, r := range w.ranges {
		if n, ok := w.countUnmet(w.span(r.Of), -1, limit); !ok || w.list.held+n > keylist.MaxSorted/4 {
			continue
		}
		var rows []keylist.Row
		for key, value := range w.list.entries(w.span(r.Of), false) {
			if row := w.rowOf(r.Of, key, value); firstUnmet(w.ranges, row) < 0 && w.isLeft(&row) {
				rows = w.list.hold(rows, row)
			}
		}
		w.emitSorted(rows)
		w.isDone = true
		return
	}
}

func (w *groupWalk) emit(row keylist.Row) {
	w.last, w.after = row, &w.last
	w.isDone = w.isDone || w.list.err != nil || !w.yield(row)
}

// emitSorted yields rows that the list holds, and releases them.
func (w *groupWalk) emitSorted(rows []keylist.Row) []keylist.Row {
	slices.SortFunc(rows, w.order.Compare)
	for _, row := range rows {
		w.emit(row)
	}
	return w.list.release(rows)
}
