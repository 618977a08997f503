package rest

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

// queryParameters has the parameters of a query. Its methods parse one parameter each.
type queryParameters struct {
	values url.Values
	err    error // the first error of a method
}

// parseQuery parses the query of a request. known are the names that the query may have. Another name is an error: if a filter were ignored, a list would have
// wrong keys.
func parseQuery(r *http.Request, known []string) (*queryParameters, error) {
	if r.URL.RawQuery == "" {
		return new(queryParameters), nil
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
	return &queryParameters{values: values}, nil
}

func (q *queryParameters) setError(name, want string) {
	if q.err == nil {
		q.err = kms.ErrBadQuery.WithDetail("%s must be %s", name, want)
	}
}

func (q *queryParameters) limit() int  { return q.integer("limit", 1, kms.MaxPageSize) }
func (q *queryParameters) offset() int { return q.integer("offset", 0, math.MaxInt32) }

func (q *queryParameters) integer(name string, least, most uint64) int {
	if !q.values.Has(name) {
		return 0
	}
	n, err := strconv.ParseUint(q.values.Get(name), 10, 31)
	if err != nil || n < least || n > most {
		q.setError(name, fmt.Sprintf("a whole number from %d to %d", least, most))
	}
	return int(n)
}

func (q *queryParameters) boolean(name string) *bool {
	if !q.values.Has(name) {
		return nil
	}
	switch q.values.Get(name) {
	case "true":
		yes := true
		return &yes
	case "false":
		return new(bool)
	}
	q.setError(name, "true or false")
	return nil
}

// flag returns false if the query does not have the parameter.
func (q *queryParameters) flag(name string) bool {
	value := q.boolean(name)
	return value != nil && *value
}

// oneOf returns "" if the query does not have the parameter.
func (q *queryParameters) oneOf(name string, allowed []string) string {
	if q.values.Has(name) && !slices.Contains(allowed, q.values.Get(name)) {
		q.setError(name, "one of "+strings.Join(allowed, ", "))
	}
	return q.values.Get(name)
}

func (q *queryParameters) states(name string) []kms.State {
	states, ok := kms.ParseStates(q.values.Get(name))
	if !ok && q.values.Has(name) {
		q.setError(name, "a list of the states 0, 1, 2, 3 and 5, separated by commas")
	}
	return states
}
