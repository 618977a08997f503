package managedkeys

import (
	"cmp"
	"math"
	"slices"
	"strings"
	"time"

	"tumbler/fsm"
	"tumbler/internal/format/recordlist"
	"tumbler/internal/service/listing"
	"tumbler/internal/service/route"
	"tumbler/internal/spelling"
	"tumbler/kms"
	"tumbler/orchestrator"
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

	// These fields say what the state's lists know about the column, see subsets.go.
	order    listing.Order
	subset   func(wanted []string) *listing.Subset
	constant string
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
		textColumn("id", sortOnly, func(row T) string { return kms.FormatID(entry(row).ID) }).sortedBy(recordlist.ID),
		textColumn("vault.id", sortOnly, func(row T) string { return kms.FormatID(entry(row).Vault) }), // see vaultsParameter
		textColumn("description", contains, func(row T) string { return entry(row).Description }),
		timeColumn("created_at", func(row T) fsm.Time { return entry(row).Created.At }).sortedBy(recordlist.Created),
		timeColumn("updated_at", func(row T) fsm.Time { return entry(row).Updated.At }).sortedBy(recordlist.Updated),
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

// filter returns the query's filter for this column. It is zero if every row matches.
func (c column[T]) filter(q *route.Query) (f listing.Filter[T]) {
	switch {
	case !slices.ContainsFunc(c.parameters(), func(p parameter) bool { return q.Values.Has(p.name) }):
		return f
	case c.number != nil:
		first, last := span(q, c.name, c.match)
		least, _ := span(q, c.name+"_min", c.match)
		_, most := span(q, c.name+"_max", c.match)
		least, most = max(first, least), min(last, most)
		f.Matches = func(row T) bool { n := c.number(row); return least <= n && n <= most }
		if c.order.By.IsTime() {
			f.Subset = listing.Between(c.order.By, recordlist.AtMillisecond(least), recordlist.AtMillisecond(most)+recordlist.End)
		}
		return f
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
	if c.constant != "" && matches(c.constant) {
		return f
	}
	if c.subset != nil {
		f.Subset = c.subset(wanted)
	}
	f.Matches = func(row T) bool { return slices.ContainsFunc(c.texts(row), matches) }
	return f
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
