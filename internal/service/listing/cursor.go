package listing

import (
	"encoding/base64"
	"fmt"
	"strings"

	"tumbler/internal/format/recordlist"
	"tumbler/kms"
)

// Start is the cursor of the first page.
const Start = "start"

// MaxCursorSize limits a cursor, in bytes. It has room for two names of 400 bytes.
const MaxCursorSize = 2000

// ErrCursor means that a cursor is not from an answer to the same query.
var ErrCursor = kms.ErrBadQuery.WithDetail("cursor must be %s, or the cursor in the previous answer to the same query", Start)

// JoinCursor returns a cursor that holds some texts. The caller can read and change them, so a
// cursor must only say where a list goes on.
func JoinCursor(texts ...string) string {
	parts := make([]string, len(texts))
	for i, text := range texts {
		parts[i] = base64.RawURLEncoding.EncodeToString([]byte(text))
	}
	return strings.Join(parts, ".")
}

// SplitCursor returns the count texts in a cursor, or ErrCursor. For Start they are empty.
func SplitCursor(cursor string, count int) ([]string, error) {
	texts := make([]string, count)
	if cursor == Start {
		return texts, nil
	}
	for i, part := range strings.SplitN(cursor, ".", count) {
		text, _ := base64.RawURLEncoding.DecodeString(part) // a malformed part encodes differently
		texts[i] = string(text)
	}
	if len(cursor) > MaxCursorSize || JoinCursor(texts...) != cursor {
		return nil, ErrCursor
	}
	return texts, nil
}

// mark names the order in a cursor.
func (o Order) mark() string {
	switch {
	case !o.IsSorted:
		return "="
	case o.IsDescending:
		return fmt.Sprint("-", o.By)
	}
	return fmt.Sprint("+", o.By)
}

func (o Order) cursorAfter(p point) string { return JoinCursor(o.mark(), p.sorted, p.rank, p.rest) }

func (o Order) pointOf(cursor string) (point, error) {
	texts, err := SplitCursor(cursor, 4)
	if err != nil || cursor != Start && texts[0] != o.mark() {
		return point{}, ErrCursor
	}
	return point{texts[1], texts[2], texts[3]}, nil
}

// ByName sorts the records of all parents by their names.
var ByName = Order{IsSorted: true, By: recordlist.Name}

// FromName returns the cursor for the records from a name on, in the order ByName.
func FromName(name string) string { return ByName.cursorAfter(point{sorted: name}) }
