package listing

import (
	"cmp"
	"slices"

	"tumbler/internal/format/recordlist"
)

// join makes the fewest candidates exact, if all of several filters have lists that are sorted by
// name. The total then costs a look at entries, and no record is read for it.
func (s *search[T]) join() error {
	cannotJoin := func(f Filter[T]) bool { return !s.hasLists(f) || f.Subset.By.Order() != recordlist.Name }
	c := s.fewest
	if c.isExact || c.order != recordlist.Name || c.count > MaxReads || slices.ContainsFunc(s.Filters, cannotJoin) {
		return nil
	}
	for _, f := range s.Filters {
		if f.Subset != c.subset {
			for _, one := range c.sources {
				one.within, one.count = append(one.within, f.Subset), 0
			}
		}
	}
	w, err := newWalk(s.seeker, Order{}, c.sources, point{})
	for c.count, c.isExact = 0, true; err == nil && w.hasNext(); c.count++ {
		var e entry
		e, err = w.next()
		e.source.count++
		err = cmp.Or(err, s.ctx.Err())
	}
	return err
}

// has reports whether all of s.within have a position of s.list.
func (s *source) has(seeker recordlist.Seeker, position string) (bool, error) {
	for _, subset := range s.within {
		var found recordlist.Entry
		var err error
		for i := 0; i < len(subset.Values) && err == nil && found.Position != position; i++ {
			found, err = seeker.From(subset.list(s.list.Parent, s.list.Kind, subset.Values[i]), position)
		}
		if err != nil || found.Position != position {
			return false, err
		}
	}
	return true, nil
}
