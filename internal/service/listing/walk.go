package listing

import (
	"cmp"
	"slices"
	"strings"

	"tumbler/fsm"
	"tumbler/internal/format/recordlist"
)

// Order is an order in which the state keeps records. Records that it does not tell apart are in
// the order of their parents, and then of their names, also if it is descending. The zero Order
// tells no records apart.
type Order struct {
	IsSorted     bool
	By           recordlist.By // one that has all records
	IsDescending bool
}

// split returns the part of a position by which the order sorts, and the rest.
func (o Order) split(position string) (sorted, rest string) {
	size := len(position)
	if !o.IsSorted {
		size = 0
	} else if o.By.IsTime() {
		size = min(size, recordlist.TimeSize)
	}
	return position[:size], position[size:]
}

// point is where an entry is among those of several lists. The zero point is before all entries.
type point struct{ sorted, rank, rest string }

func (o Order) compare(a, b point) int {
	if o.IsDescending {
		a.sorted, b.sorted = b.sorted, a.sorted
	}
	return cmp.Or(strings.Compare(a.sorted, b.sorted), strings.Compare(a.rank, b.rank), strings.Compare(a.rest, b.rest))
}

// source is a list of one parent.
type source struct {
	list  recordlist.List
	rank  string // Parent.Rank
	count int    // of its entries

	within []*Subset // it has only those entries of the list that each of these has too
}

// entry is an entry of a source.
type entry struct {
	point
	id     fsm.ID
	source *source
}

// walk merges lists.
type walk struct {
	seeker recordlist.Seeker
	order  Order
	heads  []entry // the next entry of each list that has one. The first in the order is at the end
}

func newWalk(seeker recordlist.Seeker, order Order, sources []*source, after point) (*walk, error) {
	w := &walk{seeker: seeker, order: order}
	for _, s := range slices.Backward(sources) { // so that most heads are added at the end
		if err := w.addHead(s, after); err != nil {
			return nil, err
		}
	}
	return w, nil
}

func (w *walk) hasNext() bool { return len(w.heads) > 0 }

func (w *walk) next() (entry, error) {
	e := w.heads[len(w.heads)-1]
	w.heads = w.heads[:len(w.heads)-1]
	return e, w.addHead(e.source, e.point)
}

func (w *walk) addHead(s *source, after point) error {
	e := entry{point: after, source: s}
	for isFound := false; !isFound; {
		found, err := w.seek(s, e.point)
		if err != nil || found.Position == "" {
			return err
		}
		sorted, rest := w.order.split(found.Position)
		e.point, e.id = point{sorted, s.rank, rest}, found.ID
		if isFound, err = s.has(w.seeker, found.Position); err != nil {
			return err
		}
	}
	at, _ := slices.BinarySearchFunc(w.heads, e, func(a, b entry) int { return w.order.compare(b.point, a.point) })
	w.heads = slices.Insert(w.heads, at, e)
	return nil
}

// seek returns the first entry of a list that follows a point.
func (w *walk) seek(s *source, after point) (recordlist.Entry, error) {
	if after == (point{}) && w.order.IsDescending {
		return w.seekLower(s, recordlist.End)
	}
	from := after.sorted
	switch hasRest := !w.order.IsSorted || w.order.By.IsTime(); {
	case s.rank > after.rank:
	case s.rank < after.rank && hasRest:
		from += recordlist.End
	default:
		from += after.rest + "\x00"
	}
	found, err := w.seeker.From(s.list, from)
	if sorted, _ := w.order.split(found.Position); err != nil || !w.order.IsDescending || sorted == after.sorted {
		return found, err
	}
	return w.seekLower(s, after.sorted)
}

// seekLower returns the first of the entries whose sorted part is the highest one below limit.
func (w *walk) seekLower(s *source, limit string) (recordlist.Entry, error) {
	found, err := w.seeker.Before(s.list, limit)
	if sorted, rest := w.order.split(found.Position); rest != "" {
		return w.seeker.From(s.list, sorted)
	}
	return found, err
}
