package listing

import (
	"cmp"
	"math"
	"slices"
	"strings"

	"tumbler/fsm"
	"tumbler/internal/fair"
	"tumbler/internal/format/listcursor"
)

// withOffset answers a query without a cursor.
func (s *search[T]) withOffset() (Page[T], error) {
	if err := s.join(); err != nil {
		return Page[T]{}, err
	}
	if s.ordered == nil || !s.fewest.isExact {
		return s.readAndSort()
	}
	page := Page[T]{Total: s.fewest.count, HasTotal: true}
	if s.Offset >= page.Total {
		return page, nil
	}
	// The matching records may be far apart in the order. Once a walk has read as many records as
	// match in all, it is cheaper to read those.
	size, most := min(s.Limit, page.Total-s.Offset), min(page.Total, MaxReads)
	var err error
	if s.SortsTies {
		page.Rows, err = s.readWithTies(most)
	} else {
		page.Rows, err = s.readAtOffset(size, most)
	}
	if err == nil && len(page.Rows) < size {
		return s.readAndSort()
	}
	return page, err
}

// readAtOffset returns size rows from the offset on, or fewer if it has read most records.
func (s *search[T]) readAtOffset(size, most int) (rows []T, _ error) {
	w, skip, err := s.walkToOffset()
	if err != nil {
		return nil, err
	}
	_, err = s.read(w, skip+size, most, func(_ entry, row T) bool {
		if skip--; skip < 0 {
			rows = append(rows, row)
		}
		return len(rows) < size
	})
	return rows, err
}

// readWithTies reads to the end of the page, and on while Order cannot tell the records apart. It
// returns the rows of the page, or none if it has read most records.
func (s *search[T]) readWithTies(most int) ([]T, error) {
	w, err := newWalk(s.seeker, s.Order, s.ordered.sources, point{})
	if err != nil {
		return nil, err
	}
	first, last, isDone := sorter[T]{search: s}, "", false
	_, err = s.read(w, first.needed()+1, most, func(e entry, row T) bool {
		if isDone = first.added >= first.needed() && e.sorted != last; isDone {
			return false
		}
		last = e.sorted
		return first.add(e, row)
	})
	if !isDone && w.hasNext() {
		return nil, err
	}
	return first.page(), err
}

// walkToOffset passes over the entries before the page, if it can without reading their records.
// skip is how many matching records still come before the page.
func (s *search[T]) walkToOffset() (w *walk, skip int, err error) {
	sources, skip := s.ordered.sources, s.Offset
	if s.ordered.isExact && !s.Order.IsSorted { // the counts lead to the parent in which the page begins
		before := 0
		for i, one := range s.ordered.sources {
			if before <= s.Offset && one.rank != sources[0].rank {
				sources, skip = s.ordered.sources[i:], s.Offset-before
			}
			before += one.count
		}
	}
	w, err = newWalk(s.seeker, s.Order, sources, point{})
	for ; err == nil && s.ordered.isExact && skip > 0 && w.hasNext(); skip-- {
		_, err = w.next()
		err = cmp.Or(err, fair.Yield(s.ctx))
	}
	return w, skip, err
}

// withCursor answers a query that has a cursor.
func (s *search[T]) withCursor() (page Page[T], _ error) {
	if s.ordered == nil || s.SortsTies {
		return page, ErrOrder
	}
	list := listName(s.Scope, s.Order)
	at, isValid := listcursor.Decode(list, s.Cursor, 3)
	if !isValid {
		return page, ErrCursor
	}
	after := point{at[0], at[1], at[2]}
	canSort := s.Compare != nil || !s.Order.IsSorted
	if s.Cursor == Start && canSort && s.fewest != s.ordered && s.fewest.count <= s.Limit {
		return s.readAndSort()
	}
	if s.fewest.isExact && s.fewest.count != math.MaxInt {
		page.Total, page.HasTotal = s.fewest.count, true
	}
	w, err := newWalk(s.seeker, s.Order, s.ordered.sources, after)
	if err != nil {
		return page, err
	}
	hasMore := false
	s.endsIfLate = true
	after, err = s.read(w, s.Limit+1, max(s.Limit+1, ReadsInPage), func(_ entry, row T) bool {
		if hasMore = len(page.Rows) == s.Limit; !hasMore {
			page.Rows = append(page.Rows, row)
		}
		return !hasMore
	})
	if hasMore || w.hasNext() {
		page.Next = listcursor.Encode(list, after.sorted, after.rank, after.rest)
	} else if s.Cursor == Start {
		page.Total, page.HasTotal = len(page.Rows), true
	}
	return page, err
}

// readAndSort reads all candidates.
func (s *search[T]) readAndSort() (Page[T], error) {
	if s.fewest.count > MaxReads {
		return Page[T]{}, errTooMany
	}
	w, err := newWalk(s.seeker, Order{}, s.fewest.sources, point{})
	if err != nil {
		return Page[T]{}, err
	}
	first := sorter[T]{search: s}
	_, err = s.read(w, batchSize, math.MaxInt, first.add)
	return Page[T]{Rows: first.page(), Total: first.added, HasTotal: true}, err
}

// sorter sorts matching records. It keeps only those that can be on the page, or before it.
type sorter[T any] struct {
	*search[T]
	kept  []match[T]
	added int
}

type match[T any] struct {
	row  T
	rank string
}

func (s *sorter[T]) needed() int { return min(s.Offset, MaxReads) + s.Limit }

func (s *sorter[T]) add(e entry, row T) bool {
	s.added++
	if s.kept = append(s.kept, match[T]{row, e.rank}); len(s.kept) > 2*s.needed() {
		s.trim()
	}
	return true
}

func (s *sorter[T]) trim() {
	slices.SortFunc(s.kept, func(a, b match[T]) (order int) {
		if s.Compare != nil {
			order = s.Compare(a.row, b.row)
		}
		return cmp.Or(order, strings.Compare(a.rank, b.rank), strings.Compare(s.Name(a.row), s.Name(b.row)))
	})
	s.kept = s.kept[:min(len(s.kept), s.needed())]
}

func (s *sorter[T]) page() (rows []T) {
	s.trim()
	for _, m := range s.kept[min(s.Offset, len(s.kept)):] {
		rows = append(rows, m.row)
	}
	return rows
}

// read calls use for each matching record of a walk, until use returns false or it has read most
// records. It expects to need no more than wanted. It returns the point of the last entry that it
// has dealt with, which is never the one for which use returned false.
func (s *search[T]) read(w *walk, wanted, most int, use func(entry, T) bool) (last point, _ error) {
	for reads := 0; reads < most && w.hasNext(); {
		if reads >= wanted {
			wanted = 2 * reads
		}
		batch, rows, err := s.loadNext(w, min(wanted-reads, most-reads, batchSize))
		if err != nil {
			return last, err
		}
		for _, e := range batch {
			row, exists := rows[e.source.list.Parent][e.id]
			fails := func(f Filter[T]) bool { return !f.Matches(row) }
			if exists && !slices.ContainsFunc(s.Filters, fails) && !use(e, row) {
				return last, nil
			}
			last = e.point
		}
		if reads += len(batch); s.endsIfLate && len(batch) > 0 && fair.IsLate(s.ctx) {
			break
		}
	}
	return last, nil
}

// loadNext returns the next entries of a walk, and their records by parent and id.
func (s *search[T]) loadNext(w *walk, count int) (batch []entry, rows map[fsm.ID]map[fsm.ID]T, err error) {
	ids := map[fsm.ID][]fsm.ID{}
	for len(batch) < count && w.hasNext() {
		e, err := w.next()
		if err = cmp.Or(err, fair.Yield(s.ctx)); err != nil {
			return nil, nil, err
		}
		if parent := e.source.list.Parent; s.HasName == nil || s.HasName(e.sorted) {
			batch, ids[parent] = append(batch, e), append(ids[parent], e.id)
		}
	}
	rows = map[fsm.ID]map[fsm.ID]T{}
	for parent, some := range ids {
		if rows[parent], err = s.Load(parent, some); err != nil {
			return nil, nil, err
		}
	}
	return batch, rows, nil
}
