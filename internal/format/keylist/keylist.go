// Package keylist says what a list of KMS keys selects, and in which order. The core builds a Query
// from a request, and fsm.View.ListKeys answers it. The answer is the same with and without an
// index.
package keylist

import (
	"bytes"
	"cmp"
	"errors"
	"iter"
	"slices"
	"strings"

	"tumbler/cryptounit/order"
)

// Property is something by which a list selects or sorts. The index and cursors depend on the
// numbers: never change them.
type Property uint8

// Values of Property. A date is in nanoseconds since 1970, or 0 if the key has no such date.
const (
	Created Property = iota
	Updated
	Deleted
	Expires
	Rotated
	State       // as it is stored: an expired key is active
	Extractable // 0 or 1
	Imported    // 0 or 1
	Name
	ID

	Dates = Rotated + 1 // how many of the properties are dates
)

// Row has the properties of a key.
type Row struct {
	Numbers [Name]int64 // by Property
	Name    string      // may be empty unless the list is sorted by it
	ID      order.ID
}

// Range is a condition for a number. It includes both limits.
type Range struct {
	Of       Property
	Min, Max int64
	NotZero  bool // the key must have the date
}

// Has reports whether the number meets the condition.
func (r Range) Has(n int64) bool { return r.Min <= n && n <= r.Max && (n != 0 || !r.NotZero) }

// Sort is one property of an Order.
type Sort struct {
	By         Property
	Descending bool
}

// Order sorts by its first property, then by the second, and so on.
type Order []Sort

// ByID is the order of a list that is not sorted.
var ByID = Order{{By: ID}}

// Total returns the same order with ID as its last property, so that no two keys are equal.
func (o Order) Total() Order {
	all := slices.Concat(o, ByID)
	return all[:1+slices.IndexFunc(all, func(s Sort) bool { return s.By == ID })]
}

// Reversed returns the opposite order.
func (o Order) Reversed() (reversed Order) {
	for _, s := range o {
		reversed = append(reversed, Sort{s.By, !s.Descending})
	}
	return reversed
}

// Compare returns a negative number if a comes before b, and a positive one if it comes after b.
func (o Order) Compare(a, b Row) (c int) {
	for i := 0; c == 0 && i < len(o); i++ {
		switch p := o[i].By; {
		case p < Name:
			c = cmp.Compare(a.Numbers[p], b.Numbers[p])
		case p == Name:
			c = strings.Compare(a.Name, b.Name)
		default:
			c = bytes.Compare(a.ID[:], b.ID[:])
		}
		if o[i].Descending {
			c = -c
		}
	}
	return c
}

// Scope says which keys a caller may see.
type Scope struct {
	KeyRings []string   // nil: all
	Keys     []order.ID // keys that may be in other key rings
}

// HasKeyRing reports whether the scope has all keys of a key ring.
func (s Scope) HasKeyRing(name string) bool {
	return s.KeyRings == nil || slices.Contains(s.KeyRings, name)
}

// Query selects a page of keys.
type Query struct {
	Scope
	States []uint8 // at the time Now, at which an expired key is deactivated
	Now    int64
	Ranges []Range
	// Match is a further condition, for which the list reads records. It may be nil.
	Match func(name string, aliases []string) bool
	// Exact is a name or an alias of every key that Match accepts, after strings.ToLower. It is ""
	// if there is no such text.
	Exact string

	Order         Order
	Offset, Limit int
	Count         bool // set Page.Total

	// MaxMisses ends the page after that many records in the scope that are not selected. With 0
	// the page is complete, and has no Next.
	MaxMisses int
	After     *Row // Next of the page before
	// Skims makes a page examine MaxMisses keys, selected or not, even if it is full before. Total
	// then counts the selected ones among them, and Offset skips only those.
	Skims bool
}

// Page is the answer to a Query.
type Page struct {
	IDs   []order.ID
	Total int // of all pages
	// Next is the last key that the page has examined, or nil for the last page. It is in the
	// scope.
	Next *Row

	Entries, Records int // how many entries of the index, and how many records, were read
}

// The most keys that a list sorts in memory, and the largest total size of their names in bytes.
const (
	MaxSorted      = 100_000
	MaxSortedBytes = 16 << 20
)

// ErrTooManyToSort means that no index has the order, and the keys do not fit into memory.
var ErrTooManyToSort = errors.New("too many keys to sort in memory")

// ErrWrongIndex means that the index has an entry which the record of the key does not justify.
var ErrWrongIndex = errors.New("the index does not fit the record")

// Merge returns the elements of sorted sequences in order, and equal ones only once.
func Merge[T any](sources []iter.Seq[T], compare func(a, b T) int) iter.Seq[T] {
	if len(sources) == 1 {
		return sources[0]
	}
	type head struct {
		value T
		next  func() (T, bool)
	}
	return func(yield func(T) bool) {
		var heads []head // the least is the last
		advance := func(next func() (T, bool)) {
			for value, ok := next(); ok; value, ok = next() {
				at, isKnown := slices.BinarySearchFunc(heads, value, func(h head, v T) int { return compare(v, h.value) })
				if !isKnown {
					heads = slices.Insert(heads, at, head{value, next})
					return
				}
			}
		}
		for _, source := range sources {
			next, stop := iter.Pull(source)
			defer stop()
			advance(next)
		}
		for len(heads) > 0 {
			least := heads[len(heads)-1]
			if heads = heads[:len(heads)-1]; !yield(least.value) {
				return
			}
			advance(least.next)
		}
	}
}
