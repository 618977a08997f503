// Package listing answers a query for one page of the records of a service. It chooses among the
// lists that the state keeps (internal/format/recordlist), so that it reads few other records.
//
// It promises:
//   - The lists only propose records. Every filter is checked on the record that Table.Load
//     returns.
//   - Without a cursor, a page and its total are those that a scan of all records would give, or
//     the query fails.
//   - With a cursor, a call reads at most ReadsInPage records. The pages have every matching record
//     once, unless it changes its place in the order meanwhile.
//   - Totals, cursors and errors depend only on the records of Table.Parents.
package listing

import (
	"context"
	"math"

	"tumbler/fsm"
	"tumbler/internal/fair"
	"tumbler/internal/format/recordlist"
	"tumbler/kms"
)

const (
	// MaxReads is the most records that a query without a cursor compares with its filters.
	MaxReads = 50_000
	// ReadsInPage is the same for a query with a cursor, unless its page is larger.
	ReadsInPage = 2000
	// MaxValues is the most values in a Subset that are worth a look at their lists.
	MaxValues = 16

	batchSize = 256 // records in one call of Table.Load
)

// Query says which records a caller wants.
type Query[T any] struct {
	Filters []Filter[T]
	// HasName passes over records by their names, without reading them. It needs the order ByName,
	// a cursor, and a filter that checks the same. It may be nil.
	HasName func(string) bool

	// Compare sorts the records. Order is the same order, or zero if the state has none like it.
	// If Compare is nil, Order alone counts. It must then be zero, unless the query has a cursor.
	Compare func(a, b T) int
	Order   Order
	// SortsTies says that Compare also sorts records that Order does not tell apart.
	SortsTies bool

	Limit  int    // at least 1
	Offset int    // without a cursor
	Cursor string // Start, Page.Next, or ""
	Scope  string // tells lists apart: a cursor of another scope gives ErrCursor
}

// Filter selects records.
type Filter[T any] struct {
	Matches func(T) bool
	Subset  *Subset // exactly the matching records; nil: the state has no such lists
}

// Subset names some lists in each parent, of which no two have the same record. The fields are
// those of recordlist.List.
type Subset struct {
	By          recordlist.By
	Values      []recordlist.Value
	From, Until string
}

func (s *Subset) list(parent fsm.ID, kind uint8, value recordlist.Value) recordlist.List {
	return recordlist.List{Parent: parent, Kind: kind, By: s.By, Value: value, From: s.From, Until: s.Until}
}

// Whole returns the Subset of a list that has no value.
func Whole(by recordlist.By) *Subset { return Between(by, "", "") }

// Between returns the Subset of a part of a list that has no value.
func Between(by recordlist.By, from, until string) *Subset {
	return &Subset{by, []recordlist.Value{{}}, from, until}
}

// Page is the answer to a Query.
type Page[T any] struct {
	Rows     []T
	Total    int    // of the matching records on all pages
	HasTotal bool   // always without a cursor
	Next     string // the cursor of the next page; "": none follows, or the query had no cursor
}

// Convert returns a page with converted rows.
func Convert[In, Out any](page Page[In], convert func(In) Out) Page[Out] {
	out := Page[Out]{Total: page.Total, HasTotal: page.HasTotal, Next: page.Next}
	for _, row := range page.Rows {
		out.Rows = append(out.Rows, convert(row))
	}
	return out
}

// Parent is a record whose children the caller may see.
type Parent struct {
	ID   fsm.ID
	Rank string // sorts the parents. It is not empty, and cursors show it
}

// State is the part of fsm.View that a Table needs.
type State interface {
	HasRecordLists() bool
	CountRecords(list recordlist.List, most int) (int, error)
	SeekRecords(use func(recordlist.Seeker) error) error
}

// Table has the records of one kind that a caller may see.
type Table[T any] struct {
	State   State
	Kind    fsm.RecordKind
	Parents []Parent // by rank
	// Load returns those authentic records with these ids that are in the parent.
	Load func(parent fsm.ID, ids []fsm.ID) (map[fsm.ID]T, error)
	Name func(T) string
}

var (
	// ErrOrder means that a query has a cursor, and an order in which the state keeps no list.
	ErrOrder = kms.ErrBadQuery.WithDetail("cursor does not work with this sort: leave out one of them")

	errTooMany = kms.ErrBadQuery.WithDetail("the query must read more than %d records: name one vault, "+
		"or leave out sort and offset, and read the list in pages with cursor=%s", MaxReads, Start)
)

// Page answers a query.
func (t Table[T]) Page(ctx context.Context, q Query[T]) (page Page[T], err error) {
	err = t.State.SeekRecords(func(seeker recordlist.Seeker) error {
		s := &search[T]{Table: t, Query: q, ctx: ctx, seeker: seeker}
		if err := s.plan(); err != nil {
			return err
		}
		if q.Cursor != "" {
			page, err = s.withCursor()
		} else {
			page, err = s.withOffset()
		}
		return err
	})
	return page, err
}

// candidates are lists that have all matching records, and perhaps others.
type candidates struct {
	subset  *Subset
	sources []*source
	order   recordlist.By
	count   int  // math.MaxInt: too many to count
	isExact bool // they have no others
}

// search is the work on one query.
type search[T any] struct {
	Table[T]
	Query[T]
	ctx    context.Context
	seeker recordlist.Seeker

	fewest  *candidates
	ordered *candidates // the fewest that are in the order of the query; nil: none are

	endsIfLate bool // the page has a cursor for the rest
}

func (s *search[T]) exists(by recordlist.By) bool { return s.State.HasRecordLists() || by.IsOld() }

func (s *search[T]) hasLists(f Filter[T]) bool {
	return f.Subset != nil && s.exists(f.Subset.By) && len(f.Subset.Values) <= MaxValues
}

// plan chooses the candidates.
func (s *search[T]) plan() error {
	isOrdered := s.exists(s.Order.By) && (s.Order.IsSorted || s.Compare == nil)
	all := Whole(recordlist.Name)
	if isOrdered {
		all.By = s.Order.By
	}
	most := math.MaxInt - 1
	if s.Cursor != "" { // otherwise each page would count the same long list again
		most = ReadsInPage
	} else if !isOrdered || len(s.Filters) > 1 { // every candidate must be read
		most = MaxReads
	}
	consider := func(subset *Subset, isExact bool) error {
		c, err := s.candidatesIn(subset, most)
		if c.isExact = isExact; s.fewest == nil || c.count < s.fewest.count {
			s.fewest, most = c, min(most, c.count)
		}
		if isOrdered && c.order == s.Order.By && (s.ordered == nil || c.count < s.ordered.count) {
			s.ordered = c
		}
		return err
	}
	for _, f := range s.Filters {
		if s.hasLists(f) {
			if err := consider(f.Subset, len(s.Filters) == 1); err != nil {
				return err
			}
		}
	}
	if s.ordered != nil {
		return nil
	}
	return consider(all, len(s.Filters) == 0)
}

// candidatesIn returns the lists of a subset. To count those whose length the state does not keep,
// it reads no more than about most entries.
func (s *search[T]) candidatesIn(subset *Subset, most int) (*candidates, error) {
	c := &candidates{subset: subset, order: subset.By.Order()}
	for _, parent := range s.Parents {
		for _, value := range subset.Values {
			list := subset.list(parent.ID, uint8(s.Kind), value)
			count, err := s.State.CountRecords(list, max(0, most-c.count))
			if err == nil {
				err = fair.Yield(s.ctx)
			}
			if err != nil {
				return c, err
			}
			if count != 0 {
				c.sources = append(c.sources, &source{list: list, rank: parent.Rank, count: count})
				c.count += min(count, math.MaxInt-c.count)
			}
		}
	}
	return c, nil
}
