package core

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"strings"

	"tumbler/fsm"
	"tumbler/internal/format/keylist"
	"tumbler/internal/format/listcursor"
)

const (
	// FirstCursor is the cursor that asks for the first page of a list.
	FirstCursor = listcursor.Start

	maxMissesInPage = 10_000 // a page with a cursor ends after this number of records that it does not select
)

// ListOptions select keys. The zero value selects the first 200 keys that are not deleted.
type ListOptions struct {
	Limit       int     // 0: 200; at most 5,000
	Offset      int     // how many of the selected keys to skip
	States      []State // nil: all states but Destroyed
	Extractable *bool   // true: only standard keys; false: only root keys; nil: both
	Search      string  // text in the name or an alias of a key, with optional prefixes: see parseSearch
	Filter      string  // conditions for dates, state and kind: see parseFilter. With one for the state or the deletion, nil in States means all states
	Sort        string  // properties, separated by commas; - before a property means descending; "": the same order in every call
	Count       bool    // count all selected keys for Page.Total. For a part of a name, that reads the records of all keys
	// Cursor is "start" for the first page, or Page.Next of the page before. Without Sort it may be
	// the id of the key after which the page begins. With a cursor, Offset must be 0, and a page
	// may be short or empty although more follow. "": the page is complete.
	Cursor string
	// Skim needs a Cursor. The call examines up to 10,000 keys, and Offset, Limit and Count
	// apply to the selected ones among them. So several short calls can count what a search finds.
	Skim bool
}

// Page is a part of a list of keys. Only the ids of the keys are in memory. The caller must close
// the page.
type Page struct {
	call *call
	ids  []fsm.ID
	// Total is how many keys the options select on all pages together. It is nil without
	// ListOptions.Count.
	Total *int
	// Next is the cursor of the next page. It is "" after the last one, and without a cursor.
	Next string
}

// Len returns the number of keys.
func (p *Page) Len() int { return len(p.ids) }

// Each reads the keys of the page one after the other, and calls f with each, until f returns an
// error.
func (p *Page) Each(f func(Key) error) error {
	for _, id := range p.ids {
		key, err := p.call.lookupKey(FormatID(id)) // checks again that the record is authentic: List may have checked it in an older view
		if err != nil {
			return err
		}
		if err := f(p.call.toKey(key)); err != nil {
			return err
		}
	}
	return nil
}

// Close closes the view that Each reads.
func (p *Page) Close() { p.call.end() }

// List returns a page of the keys that the caller may see. It reads only the records that it
// returns, unless it searches for a part of a name, or the cluster has not built its index yet.
func (s *Service) List(ctx context.Context, caller Caller, o ListOptions) (*Page, error) {
	c, err := s.begin(ctx, caller, ActionList, "")
	if err != nil {
		return nil, err
	}
	page, err := c.selectKeys(o)
	for i := 0; err == nil && i < len(page.ids); i++ {
		// Check that the record is authentic. If somebody could change the name of a key on this
		// node's disk, programs that look for a name would use the wrong key.
		_, err = c.authorizedKey(FormatID(page.ids[i]))
	}
	if err != nil {
		c.end()
		return nil, TranslateError(err)
	}
	return page, nil
}

// selectKeys returns the page of the keys that o selects and that the caller may see.
func (c *call) selectKeys(o ListOptions) (*Page, error) {
	q, err := o.query()
	if err != nil {
		return nil, err
	}
	if q.After, err = c.openListCursor(o); err != nil {
		return nil, err
	}
	if q.Scope, err = c.listScope(); err != nil {
		return nil, err
	}
	q.Now = int64(fsm.TimeOf(c.now()))
	found, err := c.view.ListKeys(c.ctx, q)
	switch {
	case errors.Is(err, keylist.ErrWrongIndex):
		return nil, ErrRecordNotAuthentic.WithDetail("the index of this node does not fit its records").WithCause(err)
	case errors.Is(err, keylist.ErrTooManyToSort):
		return nil, ErrBadQuery.WithDetail("sort: cannot sort more than %d keys, or %d MiB of names, without an index; "+
			"select fewer with search, state or extractable, or sort by fewer properties", keylist.MaxSorted, keylist.MaxSortedBytes>>20)
	case err != nil:
		return nil, err
	}
	page := &Page{call: c, ids: found.IDs}
	if o.Count {
		page.Total = &found.Total
	}
	page.Next, err = c.sealListCursor(o, found)
	return page, err
}

// query checks the options, and returns what they select.
func (o ListOptions) query() (q keylist.Query, err error) {
	if q.Limit, err = checkPage(o.Limit, o.Offset); err != nil {
		return q, err
	}
	if q.Match, q.Exact, err = parseSearch(o.Search); err != nil {
		return q, err
	}
	if q.Order, err = parseSort(o.Sort); err != nil {
		return q, err
	}
	f, err := parseFilter(o.Filter)
	if err != nil {
		return q, err
	}
	if q.Offset, q.Count, q.Ranges = o.Offset, o.Count, f.ranges; o.Extractable != nil {
		q.Ranges = append(q.Ranges, kindRange(*o.Extractable))
	}
	for _, s := range f.states {
		if slices.Contains(o.States, s) || o.States == nil && (s != Destroyed || f.findsDeleted) {
			q.States = append(q.States, uint8(s))
		}
	}
	switch {
	case o.Cursor == "" && o.Skim:
		return q, ErrBadQuery.WithDetail("skim: it needs a cursor; give cursor=%s for the first keys", FirstCursor)
	case o.Cursor != "" && o.Offset != 0 && !o.Skim:
		return q, ErrBadQuery.WithDetail("offset: leave it out if the query has a cursor")
	case o.Cursor != "" && o.Count && !o.Skim && q.Match != nil && q.Exact == "":
		return q, ErrBadQuery.WithDetail("totalCount: each page of this search would read all keys; give skim=true, and add up the counts")
	case o.Cursor != "":
		q.MaxMisses, q.Skims = maxMissesInPage, o.Skim
	}
	return q, nil
}

// listScope returns the keys that the caller may list, within the key ring that it has named.
func (c *call) listScope() (s keylist.Scope, err error) {
	asked := c.caller.KeyRing
	if c.isAllowed(ActionList, coversKeyRing(asked)) {
		if asked != "" {
			s.KeyRings = []string{asked}
		}
		return s, nil
	}
	s.KeyRings = []string{}
	for _, g := range c.apiKey.Grants {
		if g.Key == (fsm.ID{}) {
			if asked == "" && c.isAllowed(ActionList, coversKeyRing(g.KeyRing)) {
				s.KeyRings = append(s.KeyRings, g.KeyRing)
			}
			continue
		}
		key, err := c.view.Key(g.Key)
		if err != nil && !IsNotFound(err) {
			return s, TranslateError(err)
		}
		if err == nil && c.isAllowedOn(ActionList, key) && (asked == "" || key.Metadata.KeyRing == asked) {
			s.Keys = append(s.Keys, g.Key)
		}
	}
	return s, nil
}

// sealListCursor returns the cursor of the next page. That of an unsorted list is an id, which
// stays valid for ever. Others are encrypted, since they have a name, and clients may log them.
func (c *call) sealListCursor(o ListOptions, page keylist.Page) (string, error) {
	switch {
	case page.Next == nil:
		return "", nil
	case o.Sort == "":
		return FormatID(page.Next.ID), nil
	}
	cursors, err := c.listCursors(o)
	if err != nil {
		return "", err
	}
	position, err := binary.Append(slices.Clone(page.Next.ID[:]), binary.BigEndian, page.Next.Numbers[:])
	return cursors.encrypt(append(position, page.Next.Name...)), err
}

// openListCursor is the inverse of sealListCursor. It returns nil for the first page.
func (c *call) openListCursor(o ListOptions) (after *keylist.Row, _ error) {
	if o.Cursor == "" || o.Cursor == FirstCursor {
		return after, nil
	}
	if id, isID := ParseID(o.Cursor); isID && o.Sort == "" {
		return &keylist.Row{ID: id}, nil
	}
	cursors, err := c.listCursors(o)
	if err != nil {
		return nil, err
	}
	position, err := cursors.decrypt(o.Cursor)
	if err != nil {
		return nil, ErrBadQuery.WithDetail("cursor: it is not of this list, or a rotation of the master key has ended it; "+
			"give cursor=%s to get the first page", FirstCursor)
	}
	after = new(keylist.Row)
	position = position[copy(after.ID[:], position):]
	n, err := binary.Decode(position, binary.BigEndian, after.Numbers[:])
	after.Name = string(position[n:])
	return after, err
}

func (c *call) listCursors(o ListOptions) (cursorCipher, error) {
	cursors, err := c.newCursorCipher(FindOptions{})
	cursors.search = fmt.Appendf(nil, "keys by %q", o.Sort)
	return cursors, err
}

// matcher reports whether a search finds a key. A nil matcher stands for a search that finds all
// keys.
type matcher = func(name string, aliases []string) bool

// parseSearch parses a search such as "not:alias:paid". A search finds the keys that have the text
// in their name or in an alias, in upper or lower case. Prefixes change that:
//
//   - not: finds the other keys.
//   - exact: the name or alias must be equal to the text.
//   - alias: and name: look only at aliases, or only at the name.
//   - escape: is the last prefix. Everything after it is text.
//
// name is a name or an alias that each found key has, or "" if the search does not say one.
func parseSearch(s string) (_ matcher, name string, _ error) {
	s = strings.TrimSuffix(s, ",") // IBM's client appends a comma
	if s == "" {
		return nil, "", nil
	}
	if len(s) > 256 {
		return nil, "", ErrBadQuery.WithDetail("search: %d bytes; want at most 256", len(s))
	}
	var not, exact, onlyAlias, onlyName bool
	text := s
	for again := true; again; {
		prefix, rest, hasPrefix := strings.Cut(text, ":")
		if !hasPrefix { // a word such as "name" is text
			break
		}
		switch prefix {
		case "not":
			not = true
		case "exact":
			exact = true
		case "alias":
			onlyAlias = true
		case "name":
			onlyName = true
		case "escape":
			again = false
		default:
			again, rest = false, text
		}
		text = rest
		if text == "" {
			return nil, "", ErrBadQuery.WithDetail("search: %q has no text to search for", Printable(s))
		}
	}
	text = strings.ToLower(text)
	if exact && !not {
		name = text
	}
	match := func(value string) bool {
		value = strings.ToLower(value)
		return value == text || !exact && strings.Contains(value, text)
	}
	return func(name string, aliases []string) bool {
		found := !onlyAlias && match(name) || !onlyName && slices.ContainsFunc(aliases, match)
		return found != not
	}, name, nil
}

// parseSort parses the value of ListOptions.Sort. It returns nil if s is "".
func parseSort(s string) (order keylist.Order, _ error) {
	if s == "" {
		return nil, nil
	}
	for text := range strings.SplitSeq(s, ",") {
		name, descending := strings.CutPrefix(text, "-")
		p, isKnown := keyProperties[name]
		if !isKnown || slices.ContainsFunc(order, func(earlier keylist.Sort) bool { return earlier.By == p }) {
			return nil, ErrBadQuery.WithDetail("sort: cannot sort by %q, or it appears twice", Printable(text))
		}
		order = append(order, keylist.Sort{By: p, Descending: descending})
	}
	return order, nil
}
