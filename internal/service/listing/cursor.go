package listing

import (
	"fmt"

	"tumbler/internal/format/listcursor"
	"tumbler/internal/format/recordlist"
	"tumbler/kms"
)

// Start is the cursor of the first page.
const Start = listcursor.Start

// ErrCursor means that a cursor is not from an answer to the same query.
var ErrCursor = kms.ErrBadQuery.WithDetail("cursor must be %s, or the cursor in the previous answer to the same query", Start)

// listName tells the cursors of different lists and orders apart.
func listName(scope string, o Order) string {
	return fmt.Sprintf("records %q %t %t %d", scope, o.IsSorted, o.IsDescending, o.By)
}

// ByName sorts the records of all parents by their names.
var ByName = Order{IsSorted: true, By: recordlist.Name}

// FromName returns the cursor for the records from a name on. The query must have the
// order ByName, and no Scope.
func FromName(name string) string {
	return listcursor.Encode(listName("", ByName), name, "", "")
}
