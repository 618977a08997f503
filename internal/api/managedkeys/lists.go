package managedkeys

import (
	"cmp"
	"context"
	"maps"
	"math"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"tumbler/fsm"
	"tumbler/internal/service/route"
	"tumbler/internal/spelling"
	"tumbler/kms"
	"tumbler/orchestrator"
)

// Sizes of a page of a list.
const (
	v4DefaultLimit = 20
	v4MaxLimit     = 1000
)

// match says how a parameter of the query is compared with a column. Its text is for the OpenAPI
// document.
type match string

const (
	sortOnly    match = ""
	equals      match = "Only what has this value."
	isAnyOf     match = "Only what has one of these values, separated by commas."
	beginsWith  match = "Only what begins with this text."
	contains    match = "Only what contains this text."
	containsAny match = "Only what contains one of these texts, separated by commas."
	isAtTime    match = "A day such as 2030-12-31 (UTC), or a time as in RFC 3339. With _min and _max: the first and the last one."
	isAtNumber  match = "A number. With _min and _max: the least and the greatest one."
	missingTime       = math.MinInt64 // value of a column with times, for a row that has none
)

// column is something by which a list can be filtered and sorted. Its name is that of the
// parameter, and of the value for the parameter sort.
type column[T any] struct {
	name    string
	match   match
	texts   func(T) []string // a row matches if one of them does
	number  func(T) int64    // in place of texts; times are in milliseconds
	allowed []string         // the only values that the parameter can have; nil: any
}

func textColumn[T any](name string, m match, text func(T) string, allowed ...string) column[T] {
	return textsColumn(name, m, func(row T) []string { return []string{text(row)} }, allowed...)
}

func textsColumn[T any](name string, m match, texts func(T) []string, allowed ...string) column[T] {
	return column[T]{name: name, match: m, texts: texts, allowed: allowed}
}

func numberColumn[T any](name string, m match, number func(T) int) column[T] {
	return column[T]{name: name, match: m, number: func(row T) int64 { return int64(number(row)) }}
}

func timeColumn[T any](name string, at func(T) fsm.Time) column[T] {
	return column[T]{name: name, match: isAtTime, number: func(row T) int64 {
		if at(row) == 0 {
			return missingTime
		}
		return at(row).Time().UnixMilli()
	}}
}

// entryColumns returns the columns that all records have, and then the others.
func entryColumns[T any](entry func(T) *orchestrator.Entry, others ...column[T]) []column[T] {
	return append([]column[T]{
		textColumn("id", sortOnly, func(row T) string { return kms.FormatID(entry(row).ID) }),
		textColumn("vault.id", sortOnly, func(row T) string { return kms.FormatID(entry(row).Vault) }), // see vaultsParameter
		textColumn("description", contains, func(row T) string { return entry(row).Description }),
		timeColumn("created_at", func(row T) fsm.Time { return entry(row).Created.At }),
		timeColumn("updated_at", func(row T) fsm.Time { return entry(row).Updated.At }),
	}, others...)
}

// parameters returns the parameters that filter by the column.
func (c column[T]) parameters() []parameter {
	p := parameter{c.name, schema{"type": "string"}, string(c.match)}
	if c.allowed != nil {
		p.schema["enum"] = c.allowed
	}
	switch c.match {
	case sortOnly:
		return nil
	case isAnyOf, containsAny:
		p.schema = schema{"type": "array", "items": p.schema}
	case isAtNumber:
		p.schema = schema{"type": "integer", "minimum": 0}
		fallthrough
	case isAtTime:
		return []parameter{p, {c.name + "_min", p.schema, ""}, {c.name + "_max", p.schema, ""}}
	case equals, beginsWith, contains:
	}
	return []parameter{p}
}

// filter returns the function that reports whether a row matches the query in this column, or nil
// if the query does not filter by it.
func (c column[T]) filter(q *route.Query) func(T) bool {
	switch {
	case !slices.ContainsFunc(c.parameters(), func(p parameter) bool { return q.Values.Has(p.name) }):
		return nil
	case c.number != nil:
		first, last := span(q, c.name, c.match)
		least, _ := span(q, c.name+"_min", c.match)
		_, most := span(q, c.name+"_max", c.match)
		return func(row T) bool { n := c.number(row); return max(first, least) <= n && n <= min(last, most) }
	}
	wanted := []string{q.Values.Get(c.name)}
	if c.match == isAnyOf || c.match == containsAny {
		wanted = strings.Split(wanted[0], ",")
	}
	if c.allowed != nil && slices.ContainsFunc(wanted, func(value string) bool { return !slices.Contains(c.allowed, value) }) {
		q.SetError(c.name, "one of "+strings.Join(c.allowed, ", "))
	}
	matches := func(text string) bool {
		return slices.ContainsFunc(wanted, func(value string) bool {
			return text == value || c.match == beginsWith && strings.HasPrefix(text, value) || (c.match == contains || c.match == containsAny) && strings.Contains(text, value)
		})
	}
	return func(row T) bool { return slices.ContainsFunc(c.texts(row), matches) }
}

// span returns the range of numbers that a parameter matches. A day or a second matches all its
// milliseconds. A missing parameter matches every number except missingTime.
func span(q *route.Query, name string, m match) (first, last int64) {
	text := q.Values.Get(name)
	switch {
	case !q.Values.Has(name):
		return missingTime + 1, math.MaxInt64
	case m == isAtNumber:
		n := int64(q.Integer(name, 0, math.MaxInt32))
		return n, n
	}
	at, end, ok := spelling.Time(text)
	length := max(end.Sub(at), time.Second)
	if strings.Contains(text, ".") {
		length = time.Millisecond
	}
	if !ok {
		q.SetError(name, "a day such as 2030-12-31, or a time such as 2030-12-31T23:59:59Z")
	}
	return at.UnixMilli(), at.Add(length).UnixMilli() - 1
}

func (c column[T]) compare(a, b T) int {
	if c.number != nil {
		return cmp.Compare(c.number(a), c.number(b))
	}
	return slices.Compare(c.texts(a), c.texts(b))
}

// selection is what a query wants from a list.
type selection[T any] struct {
	filters       []func(T) bool
	order         []func(a, b T) int
	limit, offset int
}

// parseSelection returns what a query wants from a list with these columns.
func parseSelection[T any](q *route.Query, columns []column[T]) (selection[T], error) {
	s := selection[T]{limit: cmp.Or(q.Integer("limit", 1, v4MaxLimit), v4DefaultLimit), offset: q.Offset()}
	for _, c := range columns {
		if filter := c.filter(q); filter != nil {
			s.filters = append(s.filters, filter)
		}
	}
	if !q.Values.Has("sort") {
		return s, q.Err
	}
	for name := range strings.SplitSeq(q.Values.Get("sort"), ",") {
		name, isDescending := strings.CutPrefix(name, "-")
		switch i := slices.IndexFunc(columns, func(c column[T]) bool { return c.name == name }); {
		case i < 0 || len(s.order) == 4:
			q.SetError("sort", sortRule(columns))
		case isDescending:
			s.order = append(s.order, func(a, b T) int { return columns[i].compare(b, a) })
		default:
			s.order = append(s.order, columns[i].compare)
		}
	}
	return s, q.Err
}

func sortRule[T any](columns []column[T]) string {
	names := mapSlice(columns, func(c column[T]) string { return c.name })
	return "up to 4 of these names, separated by commas, with a minus before a name for descending order: " + strings.Join(names, ", ")
}

// apply returns the rows on the page, and how many match on all pages. Rows that the order does not
// tell apart stay in their order. apply changes rows.
func (s selection[T]) apply(rows []T) (page []T, total int) {
	for _, matches := range s.filters {
		rows = slices.DeleteFunc(rows, func(row T) bool { return !matches(row) })
	}
	slices.SortStableFunc(rows, func(a, b T) (order int) {
		for i := 0; order == 0 && i < len(s.order); i++ {
			order = s.order[i](a, b)
		}
		return order
	})
	page = rows[min(s.offset, len(rows)):]
	return page[:min(s.limit, len(page))], len(rows)
}

// v4Page has what all lists have in common.
type v4Page struct {
	TotalCount int    `json:"total_count"`
	Limit      int    `json:"limit"`
	Offset     int    `json:"offset"`
	First      v4Link `json:"first"`
	Last       v4Link `json:"last"`
	Previous   v4Link `json:"previous,omitzero"`
	Next       v4Link `json:"next,omitzero"`
}

type v4Link struct {
	Href string `json:"href"`
}

func newV4Page(r route.Request, limit, offset, total int) v4Page {
	link := func(offset int) v4Link {
		query := url.Values{"limit": {strconv.Itoa(limit)}}
		maps.Copy(query, r.Query.Values)
		query.Set("offset", strconv.Itoa(offset))
		return v4Link{r.URL.EscapedPath() + "?" + query.Encode()}
	}
	page := v4Page{TotalCount: total, Limit: limit, Offset: offset, First: link(0), Last: link(max(total-1, 0) / limit * limit)}
	if offset > 0 {
		page.Previous = link(max(offset-limit, 0))
	}
	if offset < total-limit {
		page.Next = link(offset + limit)
	}
	return page
}

// v4List returns the endpoint of a list. load returns all rows, and reads the parameters in more.
func v4List[T, Out any](
	path string, columns []column[T], load func(context.Context, route.Request) ([]T, error), convert func(v4Page, []T) *Out, more ...parameter,
) endpoint {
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
		rows, err := load(ctx, r)
		if err != nil {
			return nil, err
		}
		rows, total := wanted.apply(rows)
		return convert(newV4Page(r, wanted.limit, wanted.offset, total), rows), nil
	}, parameters...)
}

// vaultsParameter names the vaults of a list. It is no filter, since the other vaults are not even
// read.
var vaultsParameter = parameter{"vault.id", schema{"type": "array", "items": schema{"type": "string"}}, "Only what is in these vaults."}

func wantedVaults(r route.Request) []string {
	if !r.Query.Values.Has(vaultsParameter.name) {
		return nil
	}
	return strings.Split(r.Query.Values.Get(vaultsParameter.name), ",")
}

// inVaults returns the function that calls list for the vaults of a request.
func inVaults[T any](list func(context.Context, kms.Caller, ...string) ([]T, error)) func(context.Context, route.Request) ([]T, error) {
	return func(ctx context.Context, r route.Request) ([]T, error) {
		return list(ctx, r.Caller, wantedVaults(r)...)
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

// Filters take all values of the published service, also those that match nothing here.
var (
	filterAlgorithms    = []string{"aes", "des", "dilithium", "ec", "hmac", "rsa"}
	filterKeystoreTypes = []string{"ibm_cloud_kms", "aws_kms", "pkcs11", "azure_key_vault", "cca", "google_kms"}
	filterKeyStates     = []string{"pre_activation", "active", "deactivated", "destroyed", "compromised", "destroyed_compromised"}
	filterTemplateTypes = []string{orchestrator.TypeUserDefined, orchestrator.TypeShadow, orchestrator.TypeSystem}
	filterSystems       = []string{managingSystem, "workstation"}
)

// managingSystem is what the published service calls its own interface. It manages all keys and
// templates.
const managingSystem = "web"
