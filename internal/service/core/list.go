package core

import (
	"context"
	"encoding/binary"
	"slices"
	"strings"

	"tumbler/fsm"
)

const (
	maxSortedKeys       = 100000   // the most keys that a list sorts in memory
	maxSortBytes        = 16 << 20 // the largest total size of the sort keys of a list, in bytes
	cancelCheckInterval = 1000     // a list checks after this number of keys whether the caller still waits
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
	Count       bool    // count all selected keys for Page.Total, which may read the records of all keys
}

// Page is a part of a list of keys. Only the ids of the keys are in memory. The caller must close
// the page.
type Page struct {
	call *call
	ids  []fsm.ID
	// Total is how many keys the options select on all pages together. It is nil without
	// ListOptions.Count.
	Total *int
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

// List returns a page of the keys that the caller may see. It reads the records of all keys before
// the end of the page, since a search finds text anywhere in a name. An exact search and Find
// use the index.
func (s *Service) List(ctx context.Context, caller Caller, o ListOptions) (*Page, error) {
	c, err := s.begin(ctx, caller, ActionList, "")
	if err != nil {
		return nil, err
	}
	keys, total, err := c.selectKeys(o)
	for i := 0; err == nil && i < len(keys); i++ {
		// Check that the record is authentic. If somebody could change the name of a key on this
		// node's disk, programs that look for a name would use the wrong key.
		_, err = c.authorizedKey(FormatID(keys[i]))
	}
	if err != nil {
		c.end()
		return nil, err
	}
	page := &Page{call: c, ids: keys}
	if o.Count {
		page.Total = &total
	}
	return page, nil
}

// selectKeys returns the ids of the keys that o selects and that the caller may see. With o.Count,
// total is their number on all pages.
func (c *call) selectKeys(o ListOptions) (ids []fsm.ID, total int, err error) {
	limit, err := checkPage(o.Limit, o.Offset)
	if err != nil {
		return nil, 0, err
	}
	search, prefix, err := parseSearch(o.Search)
	if err != nil {
		return nil, 0, err
	}
	order, err := parseSort(o.Sort)
	if err != nil {
		return nil, 0, err
	}
	now := fsm.TimeOf(c.now())
	conditions, err := parseFilter(o.Filter, now)
	if err != nil {
		return nil, 0, err
	}
	if conditions.findsDeleted && o.States == nil {
		o.States = []State{fsm.KeyPreActive, Active, Suspended, Deactivated, Destroyed}
	}
	type found struct {
		id fsm.ID
		by string // sort key
	}
	var kept []found
	seen, sorted, skip := 0, 0, o.Offset
	seesAll := c.isAllowed(ActionList, ScopeInstance.satisfiedBy)
	filter := fsm.KeyFilter{Class: fsm.ClassKMS, Extractable: o.Extractable, KeyRing: c.caller.KeyRing, States: storedStates(o.States), Prefix: prefix}
	knownTotal, isTotalKnown := c.storedTotal(o)
	isTotalKnown = isTotalKnown && seesAll
	err = c.view.Keys(filter, func(key fsm.Key) (bool, error) {
		if seen++; seen%cancelCheckInterval == 0 && c.ctx.Err() != nil {
			return false, c.ctx.Err()
		}
		switch {
		case !seesAll && !c.isAllowed(ActionList, func(g fsm.Grant) bool { return grantCovers(g, key.ID, key.Metadata.KeyRing) }):
			return true, nil
		case search != nil && !search(key), !conditions.matches(key), o.States != nil && !slices.Contains(o.States, key.StateAt(now)):
			return true, nil
		}
		total++
		switch {
		case order != nil:
			by := order(key)
			if sorted += len(by); len(kept) == maxSortedKeys || sorted > maxSortBytes {
				return false, ErrBadQuery.WithDetail("sort: cannot sort more than %d keys; "+
					"select fewer with search, state or extractable, or sort by fewer properties", len(kept))
			}
			kept = append(kept, found{key.ID, by})
			return true, nil
		case skip > 0:
			skip--
			return true, nil
		}
		if len(kept) < limit {
			kept = append(kept, found{id: key.ID})
		}
		return len(kept) < limit || o.Count && !isTotalKnown, nil
	})
	if err != nil {
		return nil, 0, TranslateError(err)
	}
	if order != nil {
		slices.SortStableFunc(kept, func(a, b found) int { return strings.Compare(a.by, b.by) })
		kept = kept[min(o.Offset, len(kept)):]
	}
	ids = make([]fsm.ID, min(limit, len(kept)))
	for i := range ids {
		ids[i] = kept[i].id
	}
	if isTotalKnown {
		total = knownTotal
	}
	return ids, total, nil
}

// storedTotal returns how many keys of the instance o selects, if the counters of the state tell
// that. They count expired keys as active.
func (c *call) storedTotal(o ListOptions) (total int, ok bool) {
	selects := func(s State) bool { return slices.Contains(o.States, s) || o.States == nil && s != Destroyed }
	if o.Search != "" || o.Filter != "" || o.Extractable != nil || c.caller.KeyRing != "" || selects(Active) != selects(Deactivated) {
		return 0, false
	}
	for state, count := range c.view.Cluster().KeyStates {
		if selects(State(state)) {
			total += int(count)
		}
	}
	return total, true
}

// storedStates returns the states that the records of the selected keys can have. The record of a
// key that has expired says active, although the key is deactivated.
func storedStates(states []fsm.KeyState) []fsm.KeyState {
	if slices.Contains(states, fsm.KeyDeactivated) && !slices.Contains(states, fsm.KeyActive) {
		return append(slices.Clone(states), fsm.KeyActive)
	}
	return states
}

// matcher reports whether a search finds the key. A nil matcher stands for a search that finds all
// keys.
type matcher func(fsm.Key) bool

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
	return func(k fsm.Key) bool {
		found := !onlyAlias && match(k.Metadata.Name) || !onlyName && slices.ContainsFunc(k.Metadata.Aliases, match)
		return found != not
	}, name, nil
}

// sortKeyFunc returns the sort key of a key. Keys are sorted by comparing these strings.
type sortKeyFunc func(fsm.Key) string

// parseSort parses the value of ListOptions.Sort. It returns nil if s is "".
func parseSort(s string) (sortKeyFunc, error) {
	if s == "" {
		return nil, nil
	}
	var orders []sortKeyFunc
	seen := map[string]bool{}
	for _, property := range strings.Split(s, ",") {
		name, descending := strings.CutPrefix(property, "-")
		order := sortKeyOf(name)
		if order == nil || seen[name] {
			return nil, ErrBadQuery.WithDetail("sort: cannot sort by %q, or it appears twice", Printable(property))
		}
		seen[name] = true
		if descending {
			ascending := order
			order = func(k fsm.Key) string { return inverted(ascending(k)) }
		}
		orders = append(orders, order)
	}
	return func(k fsm.Key) string {
		var by strings.Builder
		for _, order := range orders {
			by.WriteString(order(k))
		}
		return by.String()
	}, nil
}

// inverted returns a sort key for the opposite order. This works only because no sort key of a
// property is a prefix of another sort key of the same property.
func inverted(s string) string {
	b := []byte(s)
	for i := range b {
		b[i] = ^b[i]
	}
	return string(b)
}

// sortKeyOf returns the sort key function of a property, or nil if keys cannot be sorted by it.
func sortKeyOf(property string) sortKeyFunc {
	number := func(f func(fsm.Key) int64) sortKeyFunc {
		return func(k fsm.Key) string {
			return string(binary.BigEndian.AppendUint64(nil, uint64(f(k))^1<<63)) // so that negative numbers come first
		}
	}
	if dateOf := keyDates[property]; dateOf != nil {
		return number(func(k fsm.Key) int64 { return int64(dateOf(k)) })
	}
	switch property {
	case "id":
		return func(k fsm.Key) string { return string(k.ID[:]) }
	case "name":
		return func(k fsm.Key) string { return k.Metadata.Name + "\x00" } // no name contains this byte
	case "state":
		return number(func(k fsm.Key) int64 { return int64(k.State) })
	case "extractable":
		return number(func(k fsm.Key) int64 { return boolToInt(k.Metadata.Extractable) })
	case "imported":
		return number(func(k fsm.Key) int64 { return boolToInt(k.CurrentVersion().Imported) })
	}
	return nil
}

func boolToInt(b bool) int64 {
	if b {
		return 1
	}
	return 0
}
