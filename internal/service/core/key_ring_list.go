package core

import (
	"cmp"
	"context"
	"errors"
	"math"
	"slices"

	"tumbler/internal/format/listcursor"
)

// KeyRingQuery selects a page of key rings. The zero value selects all.
type KeyRingQuery struct {
	Limit  int // up to MaxPageSize; 0: all, or DefaultPageSize with a cursor
	Offset int
	Cursor string // "start", or the KeyRingPage.Next of the page before; may be ""
}

// KeyRingPage is a page of key rings.
type KeyRingPage struct {
	KeyRings []KeyRingStatus
	Next     string // the cursor of the next page; "": this is the last one
	Total    int    // how many key rings the caller can list
}

// KeyRingStatus is a key ring with its limits.
type KeyRingStatus struct {
	KeyRing
	Limits KeyRingLimits
	Keys   uint64 // how many keys count for Limits.MaxKeys; 0 without that limit
}

// KeyRings returns the key rings for which the caller has a role: the default one first, and then
// the others in the order of their creation.
func (s *Service) KeyRings(ctx context.Context, caller Caller) (rings []KeyRing, _ error) {
	page, err := s.ListKeyRings(ctx, caller, KeyRingQuery{})
	for _, r := range page.KeyRings {
		rings = append(rings, r.KeyRing)
	}
	return rings, err
}

// ListKeyRings returns a page of what KeyRings returns.
func (s *Service) ListKeyRings(ctx context.Context, caller Caller, q KeyRingQuery) (page KeyRingPage, _ error) {
	c, err := s.begin(ctx, caller, ActionListKeyRings, "")
	if err != nil {
		return page, err
	}
	defer c.end()
	limit, err := checkPage(q.Limit, q.Offset)
	if err != nil {
		return page, err
	}
	const list = "key rings"
	after, isValid := listcursor.Decode(list, cmp.Or(q.Cursor, FirstCursor), 1)
	if !isValid {
		return page, ErrBadQuery.WithDetail("cursor: it is not from a list of key rings; begin again with the first page")
	}
	if q.Limit == 0 && q.Cursor == "" { // IBM's clients and Terraform never ask for a second page
		limit = math.MaxInt32
	}
	rings, total, err := c.keyRingsAfter(ActionListKeyRings, after[0], min(q.Offset, math.MaxInt32)+limit+1)
	if err != nil {
		return page, err
	}
	if page.Total, rings = total, rings[min(q.Offset, len(rings)):]; len(rings) > limit {
		rings = rings[:limit]
		page.Next = listcursor.Encode(list, rings[limit-1].Position())
	}
	for _, candidate := range rings {
		status, err := c.keyRingStatus(candidate.Name)
		if errors.Is(err, ErrKeyRingNotFound) { // a short page would look like the last one
			err = ErrUnavailable.WithDetail("the key ring %q was deleted during the call", Printable(candidate.Name))
		}
		if err != nil {
			return KeyRingPage{}, err
		}
		page.KeyRings = append(page.KeyRings, status)
	}
	return page, nil
}

// keyRingsAfter is like fsm.View.KeyRingsAfter, for the key rings in which the caller may do an
// action. It also returns how many of those there are.
func (c *call) keyRingsAfter(action Action, position string, limit int) (rings []KeyRing, total int, _ error) {
	if c.isAllowed(action, ScopeInstance.satisfiedBy) {
		count, failed := c.view.KeyRingCount()
		rings, err := c.view.KeyRingsAfter(position, limit)
		return rings, 1 + count, TranslateError(cmp.Or(err, failed))
	}
	for _, name := range c.grantedKeyRings(action) {
		r, err := c.keyRing(name)
		if errors.Is(err, ErrKeyRingNotFound) { // a role outlasts its key ring
			continue
		} else if err != nil {
			return nil, 0, err
		}
		if total++; r.public().Position() > position {
			rings = append(rings, r.public())
		}
	}
	slices.SortFunc(rings, func(a, b KeyRing) int { return cmp.Compare(a.Position(), b.Position()) })
	return rings[:min(limit, len(rings))], total, nil
}

// grantedKeyRings returns the key rings that the caller's roles name, and allow an action in.
func (c *call) grantedKeyRings(action Action) (names []string) {
	for _, g := range c.apiKey.Grants {
		if g.KeyRing != "" && !slices.Contains(names, g.KeyRing) && c.isAllowed(action, coversKeyRing(g.KeyRing)) {
			names = append(names, g.KeyRing)
		}
	}
	return names
}

// KeyRingStatus returns one of the key rings that ListKeyRings returns.
func (s *Service) KeyRingStatus(ctx context.Context, caller Caller, name string) (KeyRingStatus, error) {
	c, err := s.beginWithDetail(ctx, caller, ActionListKeyRings, "key ring "+Printable(name))
	if err != nil {
		return KeyRingStatus{}, err
	}
	defer c.end()
	if !c.isAllowed(ActionListKeyRings, coversKeyRing(name)) { // whether it exists or not
		return KeyRingStatus{}, ErrKeyRingNotFound.WithDetail("there is no key ring %q for the roles of this API key (%s)", Printable(name), FormatGrants(c.apiKey.Grants))
	}
	return c.keyRingStatus(name)
}

func (c *call) keyRingStatus(name string) (status KeyRingStatus, _ error) {
	r, err := c.keyRing(name)
	if err != nil {
		return status, err
	}
	if status.KeyRing, status.Limits = r.public(), r.Limits; r.Limits.MaxKeys != 0 {
		status.Keys, err = c.view.KeysForLimit(name)
	}
	return status, TranslateError(err)
}
