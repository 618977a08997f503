package route

import (
	"cmp"
	"fmt"
	"math"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"tumbler/kms"
)

// Query has the parameters of a query. Its methods parse one parameter each.
type Query struct {
	Values url.Values
	Err    error // the first error of a method
}

// ParseQuery parses the query of a request. known are the names that the query may have. Another
// name is an error: if a filter were ignored, a list would have wrong keys.
func ParseQuery(r *http.Request, known []string) (*Query, error) {
	if r.URL.RawQuery == "" {
		return new(Query), nil
	}
	values, err := url.ParseQuery(r.URL.RawQuery)
	if err != nil {
		return nil, kms.ErrBadQuery.WithDetail("the query of the URL is malformed")
	}
	for name, given := range values {
		if !slices.Contains(known, name) || len(given) != 1 {
			return nil, kms.ErrBadQuery.WithDetail("the query parameter %.40q is unknown or given twice; this call takes %s",
				name, cmp.Or(strings.Join(known, ", "), "no parameters"))
		}
	}
	return &Query{Values: values}, nil
}

// SetError sets Err, unless it is set already. want says what the parameter must be.
func (q *Query) SetError(name, want string) {
	if q.Err == nil {
		q.Err = kms.ErrBadQuery.WithDetail("%s must be %s", name, want)
	}
}

// Limit returns the size of a page, or 0 if the query does not give one.
func (q *Query) Limit() int { return q.Integer("limit", 1, kms.MaxPageSize) }

// Offset returns how many elements come before the page.
func (q *Query) Offset() int { return q.Integer("offset", 0, math.MaxInt32) }

// Integer returns a number from least to most, or 0 if the parameter is missing.
func (q *Query) Integer(name string, least, most uint64) int {
	if !q.Values.Has(name) {
		return 0
	}
	n, err := strconv.ParseUint(q.Values.Get(name), 10, 31)
	if err != nil || n < least || n > most {
		q.SetError(name, fmt.Sprintf("a whole number from %d to %d", least, most))
	}
	return int(n)
}

// Boolean returns true or false, or nil if the parameter is missing.
func (q *Query) Boolean(name string) *bool {
	if !q.Values.Has(name) {
		return nil
	}
	switch q.Values.Get(name) {
	case "true":
		yes := true
		return &yes
	case "false":
		return new(bool)
	}
	q.SetError(name, "true or false")
	return nil
}

// Flag is like Boolean, but a missing parameter is false.
func (q *Query) Flag(name string) bool {
	value := q.Boolean(name)
	return value != nil && *value
}

// OneOf returns the value of a parameter, or "" if it is missing. A value that is not among allowed
// sets Err.
func (q *Query) OneOf(name string, allowed []string) string {
	if q.Values.Has(name) && !slices.Contains(allowed, q.Values.Get(name)) {
		q.SetError(name, "one of "+strings.Join(allowed, ", "))
	}
	return q.Values.Get(name)
}
