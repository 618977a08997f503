package managedkeys

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"tumbler/internal/format/listcursor"
	"tumbler/internal/service/listing"
	"tumbler/internal/service/route"
	"tumbler/kms"
)

// Sizes of a page of a list.
const (
	v4DefaultLimit = 20
	v4MaxLimit     = 1000
)

// parseSelection returns what a query wants from a list with these columns.
func parseSelection[T any](q *route.Query, columns []column[T]) (listing.Query[T], error) {
	s := listing.Query[T]{Limit: cmp.Or(q.Integer("limit", 1, v4MaxLimit), v4DefaultLimit), Offset: q.Offset(), Cursor: q.Values.Get("cursor")}
	if q.Values.Has("cursor") && s.Cursor == "" {
		return s, listing.ErrCursor
	}
	if s.Cursor != "" && s.Offset != 0 {
		q.SetError("offset", "left out if the query has a cursor")
	}
	for _, c := range columns {
		if filter := c.filter(q); filter.Matches != nil {
			s.Filters = append(s.Filters, filter)
		}
	}
	if q.Values.Has("sort") {
		s.Compare, s.Order = parseSort(q, columns)
		s.SortsTies = strings.Contains(q.Values.Get("sort"), ",")
	}
	return s, q.Err
}

// parseSort returns the fields Compare and Order of a listing.Query.
func parseSort[T any](q *route.Query, columns []column[T]) (_ func(a, b T) int, stored listing.Order) {
	var steps []func(a, b T) int
	for name := range strings.SplitSeq(q.Values.Get("sort"), ",") {
		name, isDescending := strings.CutPrefix(name, "-")
		i := slices.IndexFunc(columns, func(c column[T]) bool { return c.name == name })
		switch {
		case i < 0 || len(steps) == 4:
			q.SetError("sort", sortRule(columns))
			return nil, stored
		case isDescending:
			steps = append(steps, func(a, b T) int { return columns[i].compare(b, a) })
		default:
			steps = append(steps, columns[i].compare)
		}
		if len(steps) == 1 && columns[i].order.IsSorted {
			stored = listing.Order{IsSorted: true, By: columns[i].order.By, IsDescending: isDescending}
		}
	}
	return func(a, b T) (order int) {
		for i := 0; order == 0 && i < len(steps); i++ {
			order = steps[i](a, b)
		}
		return order
	}, stored
}

func sortRule[T any](columns []column[T]) string {
	names := mapSlice(columns, func(c column[T]) string { return c.name })
	return "up to 4 of these names, separated by commas, with a minus before a name for descending order: " + strings.Join(names, ", ")
}

// selectFrom answers a query without a cursor from all rows, which it changes. Rows that the order
// does not tell apart stay in their order.
func selectFrom[T any](rows []T, q listing.Query[T]) listing.Page[T] {
	for _, f := range q.Filters {
		rows = slices.DeleteFunc(rows, func(row T) bool { return !f.Matches(row) })
	}
	if q.Compare != nil {
		slices.SortStableFunc(rows, q.Compare)
	}
	page := rows[min(q.Offset, len(rows)):]
	return listing.Page[T]{Rows: page[:min(q.Limit, len(page))], Total: len(rows), HasTotal: true}
}

// pager answers the query of a request.
type pager[T any] = func(context.Context, route.Request, listing.Query[T]) (listing.Page[T], error)

// inMemory returns the pager of a list that a limit keeps short. load returns all rows.
func inMemory[T any](load func(context.Context, route.Request) ([]T, error)) pager[T] {
	return func(ctx context.Context, r route.Request, q listing.Query[T]) (listing.Page[T], error) {
		rows, err := load(ctx, r)
		if err != nil {
			return listing.Page[T]{}, err
		}
		return selectFrom(rows, q), nil
	}
}

// v4Page has what all lists have in common. In the answer to a cursor, Last is empty, and
// TotalCount is -1 if it is not known.
type v4Page struct {
	TotalCount int    `json:"total_count"`
	Limit      int    `json:"limit"`
	Offset     int    `json:"offset"`
	First      v4Link `json:"first"`
	Last       v4Link `json:"last"`
	Previous   v4Link `json:"previous,omitzero"`
	Next       v4Link `json:"next,omitzero"`
	NextCursor string `json:"next_cursor,omitempty"`
}

type v4Link struct {
	Href string `json:"href"`
}

func newV4Page[T any](r route.Request, q listing.Query[T], found listing.Page[T]) v4Page {
	link := func(name string, value any) v4Link {
		query := url.Values{"limit": {strconv.Itoa(q.Limit)}}
		maps.Copy(query, r.Query.Values)
		query.Set(name, fmt.Sprint(value))
		return v4Link{r.URL.EscapedPath() + "?" + query.Encode()}
	}
	page := v4Page{TotalCount: -1, Limit: q.Limit, Offset: q.Offset, NextCursor: found.Next}
	if found.HasTotal {
		page.TotalCount = found.Total
	}
	if q.Cursor != "" {
		if page.First = link("cursor", listing.Start); found.Next != "" {
			page.Next = link("cursor", found.Next)
		}
		return page
	}
	page.First, page.Last = link("offset", 0), link("offset", max(found.Total-1, 0)/q.Limit*q.Limit)
	if q.Offset > 0 {
		page.Previous = link("offset", max(q.Offset-q.Limit, 0))
	}
	if q.Offset < found.Total-q.Limit {
		page.Next = link("offset", q.Offset+q.Limit)
	}
	return page
}

// v4List returns the endpoint of a list. load reads the parameters in more.
func v4List[T, Out any](path string, columns []column[T], load pager[T], convert func(v4Page, []T) *Out, more ...parameter) endpoint {
	parameters := append([]parameter{
		{"limit", schema{"type": "integer", "minimum": 1, "maximum": v4MaxLimit, "default": v4DefaultLimit}, "Size of the page."},
		{"offset", schema{"type": "integer", "minimum": 0}, "How many elements come before the page."},
		{"sort", schema{"type": "string"}, "Give " + sortRule(columns) + "."},
	}, more...)
	for _, c := range columns {
		parameters = append(parameters, c.parameters()...)
	}
	return v4Endpoint("GET", path, kms.ActionListVaults, http.StatusOK, func(ctx context.Context, r route.Request, _ noFields) (*Out, error) {
		wanted, err := parseSelection(r.Query, columns)
		if err != nil {
			return nil, err
		}
		wanted.Scope = r.URL.Path + " " + r.Query.Values.Get(vaultsParameter.name)
		found, err := load(ctx, r, wanted)
		if err != nil {
			return nil, err
		}
		return convert(newV4Page(r, wanted, found), found.Rows), nil
	}, parameters...)
}

// cursorParameter belongs to the lists that can be long.
var cursorParameter = parameter{"cursor", schema{"type": "string", "maxLength": listcursor.MaxSize},
	"In place of offset: start, or next_cursor of the previous answer. The list ends with the page that has no next_cursor. " +
		"Other pages may be short or empty. last.href is empty, and total_count is -1 if it is not known."}

// vaultsParameter names the vaults of a list. It is no filter, since the other vaults are not even
// read.
var vaultsParameter = parameter{"vault.id", schema{"type": "array", "items": schema{"type": "string"}}, "Only what is in these vaults."}

func wantedVaults(r route.Request) []string {
	if !r.Query.Values.Has(vaultsParameter.name) {
		return nil
	}
	return strings.Split(r.Query.Values.Get(vaultsParameter.name), ",")
}

// inVaults returns the pager that calls page for the vaults of a request.
func inVaults[T any](page func(context.Context, kms.Caller, listing.Query[T], ...string) (listing.Page[T], error)) pager[T] {
	return func(ctx context.Context, r route.Request, q listing.Query[T]) (listing.Page[T], error) {
		return page(ctx, r.Caller, q, wantedVaults(r)...)
	}
}

// mapSlice returns the converted elements. It never returns nil, since clients do not expect null.
func mapSlice[T, Out any](all []T, convert func(T) Out) []Out {
	out := make([]Out, len(all))
	for i, one := range all {
		out[i] = convert(one)
	}
	return out
}
