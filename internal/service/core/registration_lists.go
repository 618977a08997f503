package core

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"

	"tumbler/fsm"
	"tumbler/internal/fair"
	"tumbler/internal/format/listcursor"
)

const (
	maxRegistrationMisses = 5000 // a page with a cursor ends after it has passed over this many
	missesOfAKey          = 5    // what it costs to read and authenticate the record of a key
	registeredKeysAtOnce  = 64
)

// RegistrationOptions select registrations. The zero value selects the first 200.
type RegistrationOptions struct {
	Limit, Offset      int    // as in ListOptions
	Resource           string // a CRN, in which * at the end of a segment stands for any text; segments that are left out after a * match too. "": all
	PreventKeyDeletion *bool  // nil: all
	Count              bool   // count the selected registrations on all pages
	// Cursor is "start", or the RegistrationPage.Next of the page before. The page may then be
	// short or empty. It allows neither Offset nor Count.
	Cursor string
}

// RegistrationPage is a part of a list of registrations.
type RegistrationPage struct {
	Registrations []Registration
	Total         int    // on all pages, if RegistrationOptions.Count is set
	Next          string // the cursor of the next page; "": there is none, or the options have no cursor
}

func (o RegistrationOptions) selectsAnyResource() bool { return o.Resource == "" || o.Resource == "*" }

func (o RegistrationOptions) selectsResource(resource string) bool {
	if o.selectsAnyResource() {
		return true
	}
	patterns, segments := strings.SplitN(o.Resource, ":", crnSegments), strings.SplitN(resource, ":", crnSegments)
	isOpen := false
	for i, pattern := range patterns {
		pattern, isOpen = strings.CutSuffix(pattern, "*")
		if i >= len(segments) || segments[i] != pattern && !(isOpen && strings.HasPrefix(segments[i], pattern)) {
			return false
		}
	}
	return isOpen || len(patterns) == len(segments)
}

func (o RegistrationOptions) selectsSettings(r fsm.Registration) bool {
	return o.PreventKeyDeletion == nil || r.PreventKeyDeletion == *o.PreventKeyDeletion
}

// countOf returns how many of these registrations the field PreventKeyDeletion selects.
func (o RegistrationOptions) countOf(all, preventing int) int {
	switch {
	case o.PreventKeyDeletion == nil:
		return all
	case *o.PreventKeyDeletion:
		return preventing
	}
	return all - preventing
}

// Registrations returns a page of the registrations of a key. If idOrAlias is "", they are those of
// all keys that the caller may see and that are not deleted. With o.Count, total is their number on
// all pages.
func (s *Service) Registrations(ctx context.Context, caller Caller, idOrAlias string, o RegistrationOptions) (page []Registration, total int, err error) {
	found, err := s.RegistrationPage(ctx, caller, idOrAlias, o)
	return found.Registrations, found.Total, err
}

// RegistrationPage is like Registrations, and also returns the cursor of the next page.
func (s *Service) RegistrationPage(ctx context.Context, caller Caller, idOrAlias string, o RegistrationOptions) (none RegistrationPage, _ error) {
	action := ActionListRegistrations
	if idOrAlias == "" {
		action = ActionListAllRegistrations
	}
	c, err := s.begin(ctx, caller, action, idOrAlias)
	if err != nil {
		return none, err
	}
	defer c.end()
	if o.Limit, err = checkPage(o.Limit, o.Offset); err != nil {
		return none, err
	}
	if idOrAlias == "" {
		return c.listRegistrations("registrations", o, (*registrationList).addAllKeys)
	}
	key, err := c.authorizedKey(idOrAlias)
	if err != nil {
		return none, err
	}
	return c.registrationsOf(&key, o)
}

// registrationsOf returns a page of the registrations of one key. o.Limit has no default.
func (c *call) registrationsOf(key *fsm.Key, o RegistrationOptions) (RegistrationPage, error) {
	return c.listRegistrations("registrations of "+FormatID(key.ID), o, func(l *registrationList) error {
		if o.selectsAnyResource() {
			l.setTotal(key.RegistrationCounts())
		}
		return l.addKey(key)
	})
}

// The place of a registration in its key is one of these bytes, and the resource. A cursor has the
// id of a key that the caller may see, and the last place that the list has passed.
const (
	placeInKey    = "0" // it is in fsm.Key.Registrations
	placeInRecord = "1"
)

// registrationList collects one page.
type registrationList struct {
	RegistrationOptions
	call *call
	page RegistrationPage

	key   fsm.ID
	place string

	selected, misses int
	isCounting       bool // the total needs a pass over the whole list
	isDone           bool // the page is complete, and the list may have more
}

func (c *call) listRegistrations(list string, o RegistrationOptions, fill func(*registrationList) error) (none RegistrationPage, _ error) {
	l := &registrationList{RegistrationOptions: o, call: c, isCounting: o.Count}
	if o.Cursor != "" && (o.Offset != 0 || o.Count) {
		return none, ErrBadQuery.WithDetail("cursor: leave out offset and totalCount")
	}
	at, isValid := listcursor.Decode(list, cmp.Or(o.Cursor, FirstCursor), 1)
	if !isValid {
		return none, ErrBadQuery.WithDetail("cursor: want %s, or the cursor in the previous page of registrations", FirstCursor)
	}
	l.place = at[0][copy(l.key[:], at[0]):]
	if err := fill(l); err != nil {
		return none, TranslateError(err)
	}
	if l.isCounting {
		l.page.Total = l.selected
	}
	if l.isDone && o.Cursor != "" {
		l.page.Next = listcursor.Encode(list, string(l.key[:])+l.place)
	}
	return l.page, nil
}

func (l *registrationList) setTotal(all, preventing int) {
	l.page.Total, l.isCounting = l.countOf(all, preventing), false
}

func (l *registrationList) addAllKeys() error {
	c := l.call
	scope, err := c.listScope()
	if err != nil {
		return err
	}
	if l.isCounting && l.selectsAnyResource() {
		if all, preventing, err := c.view.CountRegistrations(scope); err == nil {
			l.setTotal(all, preventing)
		} else if !IsNotFound(err) {
			return err
		}
	}
	for from := l.key; ; {
		ids, err := c.view.NextRegisteredKeys(scope, from, registeredKeysAtOnce+1)
		for i := 0; i < min(len(ids), registeredKeysAtOnce) && err == nil && !l.isDone; i++ {
			err = cmp.Or(l.addIfVisible(ids[i]), fair.Yield(c.ctx))
		}
		if err != nil || l.isDone || len(ids) <= registeredKeysAtOnce {
			return err
		}
		from = ids[registeredKeysAtOnce]
	}
}

func (l *registrationList) addIfVisible(id fsm.ID) error {
	switch key, err := l.call.authorizedKey(FormatID(id)); {
	case errors.Is(err, ErrKeyNotFound), errors.Is(err, ErrForbidden):
		return nil
	case err != nil || key.State == Destroyed:
		return err
	default:
		return l.addKey(&key)
	}
}

func (l *registrationList) addKey(key *fsm.Key) error {
	if l.key != key.ID {
		l.key, l.place = key.ID, ""
	}
	count := l.countOf(key.RegistrationCounts())
	end := l.selected + count
	isOffPage := end <= l.Offset || l.isCounting && l.isFull()
	if l.miss(missesOfAKey); l.isDone || count == 0 || isOffPage && l.selectsAnyResource() {
		l.selected += count
		return nil
	}
	inKey, after := key.Registrations, l.place
	if l.Cursor != "" { // a cursor needs an order in which a deletion moves nothing
		inKey = slices.SortedFunc(slices.Values(inKey), func(a, b fsm.Registration) int { return cmp.Compare(a.Resource, b.Resource) })
	}
	for _, r := range inKey {
		if place := placeInKey + r.Resource; place > after && !l.isDone && l.pass(place, l.selectsResource(r.Resource) && l.selectsSettings(r)) {
			l.page.Registrations = append(l.page.Registrations, l.call.registrationOf(key, r))
		}
	}
	if l.isDone || key.Registered == (fsm.RegistrationTotals{}) {
		return nil
	}
	err := l.addRecords(key, strings.TrimPrefix(max(after, placeInRecord), placeInRecord))
	if l.Cursor == "" && l.selectsAnyResource() && l.selected < end && !l.isDone {
		l.addLost(key, end)
	}
	return err
}

// addLost lists the registrations that a key counts and that have no record, until end are
// selected. So offsets and totals fit together.
func (l *registrationList) addLost(key *fsm.Key, end int) {
	if now, _ := l.call.view.Key(key.ID); now.Registered != key.Registered { // the call has got a newer view
		return
	}
	for l.selected < end && !l.isDone {
		if l.pass(l.place, true) {
			l.page.Registrations = append(l.page.Registrations, l.call.lostRegistration(key, l.PreventKeyDeletion))
		}
	}
}

// lostRegistration describes a registration without a record. Unless prevents says otherwise, it
// prevents the deletion if any registration of the key does.
func (c *call) lostRegistration(key *fsm.Key, prevents *bool) Registration {
	_, preventing := key.RegistrationCounts()
	return c.registrationOf(key, fsm.Registration{Resource: lostRegistrations, PreventKeyDeletion: *cmp.Or(prevents, new(preventing > 0))})
}

// addRecords adds the registrations of a key that have a record, and sort behind a resource.
func (l *registrationList) addRecords(key *fsm.Key, after string) error {
	var records []fsm.VaultRecord
	prefix, _, _ := strings.Cut(l.Resource, "*")
	err := l.call.view.RegisteredResources(key.ID, prefix, after, func(resource string) (bool, error) {
		place, isSelected := placeInRecord+resource, l.selectsResource(resource)
		if !isSelected || l.PreventKeyDeletion == nil && (l.selected < l.Offset || l.isFull()) {
			l.pass(place, isSelected)
			return !l.isDone, fair.Yield(l.call.ctx)
		}
		record, r, err := l.call.readRegistration(key, resource)
		if err == nil && l.pass(place, record.Revision != 0 && l.selectsSettings(r)) {
			records, l.page.Registrations = append(records, record), append(l.page.Registrations, l.call.registrationOf(key, r))
		}
		return !l.isDone, cmp.Or(err, fair.Yield(l.call.ctx))
	})
	if err != nil {
		return err
	}
	return (&Call{l.call}).Authenticate(records...) // it may close the view, so it must follow the scan
}

func (l *registrationList) isFull() bool { return len(l.page.Registrations) == l.Limit }

func (l *registrationList) miss(count int) {
	l.misses += count
	l.isDone = l.isDone || l.Cursor != "" && l.misses > maxRegistrationMisses+missesOfAKey*len(l.page.Registrations)
}

// pass moves past one registration, and reports whether it belongs on the page.
func (l *registrationList) pass(place string, isSelected bool) bool {
	if isSelected && l.isFull() && !l.isCounting {
		l.isDone = true
		return false
	}
	if l.place = place; !isSelected {
		l.miss(1)
		return false
	}
	l.selected++
	return l.selected > l.Offset && !l.isFull()
}
