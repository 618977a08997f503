package kmip

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"tumbler/fsm"
	"tumbler/internal/fair"
	"tumbler/internal/format/recordlist"
	"tumbler/internal/format/ttlv"
	"tumbler/kms"
)

// maxLocated is the most ids in one response. More are an error, since a client would take a part
// for all.
const maxLocated = 10_000

// search is what a Locate asks for.
type search struct {
	filter        attributes
	offset, limit int // limit 0: all
}

func parseSearch(payload ttlv.Item) (s search, err error) {
	template := payload.Field(ttlv.TemplateAttribute) // where FortiGate has its filter
	if err := check(template, ttlv.Many(ttlv.Attribute)); err != nil {
		return s, err
	}
	items := append(payload.Fields(ttlv.Attribute), template.Items...)
	if len(items) > maxAttributes {
		return s, ErrTooMany.WithDetail("the request has %d attributes; at most %d are allowed", len(items), maxAttributes)
	}
	for _, item := range items {
		a, _, err := parseAttribute(item)
		if err != nil {
			return s, err
		}
		s.filter = append(s.filter, a)
	}
	const freshMember = 1
	if member := payload.Field(ttlv.ObjectGroupMember); member.Enum() == freshMember {
		s.filter.add(nameFresh, ttlv.Boolean(ttlv.AttributeValue, true))
	} else if !member.IsAbsent() {
		return s, ErrUnsupported.WithDetail("groups have no default member")
	}
	if s.offset, s.limit = int(payload.Field(ttlv.OffsetItems).Int()), int(payload.Field(ttlv.MaximumItems).Int()); s.offset < 0 || s.limit < 0 {
		return s, kms.ErrInvalidField.WithDetail("%v and %v cannot be negative", ttlv.OffsetItems, ttlv.MaximumItems)
	}
	return s, nil
}

// locate returns the ids of the objects that have all given attributes, the newest first (section
// 4.9). It finds no destroyed object.
func (c *call) locate() error {
	s, err := parseSearch(c.Payload)
	if err != nil {
		return err
	}
	const online = 1
	var found []ttlv.Item
	if mask := c.Payload.Field(ttlv.StorageStatusMask).Enum(); mask == 0 || mask&online != 0 { // nothing is archived
		if found, err = c.find(s); err != nil {
			return err
		}
	}
	only, detail := "", fmt.Sprint(len(found), " found")
	if len(found) == 1 {
		only = found[0].Text()
	}
	if name := s.filter.value(nameName).Field(ttlv.NameValue); !name.IsAbsent() {
		detail += fmt.Sprintf(" with the name %.200q", name.Text())
	}
	id, _ := kms.ParseID(only)
	*c.Placeholder = only
	return cmp.Or(c.Audit(id, detail), c.respond(found...))
}

func (c *call) find(s search) (found []ttlv.Item, err error) {
	skip := s.offset
	visit := func(id fsm.ID, isMatch bool) (_ bool, err error) {
		if skip == 0 || !isMatch { // the index alone may skip an object, but never return it
			isMatch, err = c.matches(id, s.filter)
		}
		switch {
		case err != nil || !isMatch:
		case skip > 0:
			skip--
		case len(found) == maxLocated:
			err = ErrResponseTooLarge.WithDetail("more than %d objects match: ask for parts, with %v and %v", maxLocated, ttlv.MaximumItems, ttlv.OffsetItems)
		default:
			found = append(found, ttlv.Text(ttlv.UniqueIdentifier, kms.FormatID(id)))
		}
		return s.limit == 0 || len(found) < s.limit, err
	}
	if id := s.filter.value(nameID); id.IsAbsent() {
		err = c.eachCandidate(s.filter, visit)
	} else {
		parsed, _ := kms.ParseID(id.Text())
		_, err = visit(parsed, false)
	}
	return found, err
}

// eachCandidate calls visit for each object that the indexes propose, the newest first, until visit
// returns false or an error. isMatch is false if only the object's record can decide.
func (c *call) eachCandidate(filter attributes, visit func(id fsm.ID, isMatch bool) (bool, error)) error {
	view := c.View().Clone() // an authentication can replace the call's view
	defer view.Close()
	live := recordlist.List{Parent: c.adapter.ID, Kind: uint8(fsm.KindKMIPObject), By: recordlist.Name, Until: destroyedMark}
	if date := filter.value(nameInitialDate); !date.IsAbsent() {
		first, last := filter.dateRange(nameInitialDate, date)
		live.From, live.Until = createdBefore(min(last, lastSecond)+1), createdBefore(first)
	}
	lists, isExact := candidateLists(live, filter, view.HasRecordLists())
	scheduled, nextScheduled := live, recordlist.End // the objects whose state depends on the time
	if isExact && filter.has(nameState) {
		scheduled.By, nextScheduled = recordlist.Attribute, ""
	}
	err := view.SeekRecords(func(seeker recordlist.Seeker) error {
		return recordlist.Join(fairSeeker{seeker, c.ctx}, lists, live.From, func(e recordlist.Entry) (bool, error) {
			if nextScheduled < e.Position {
				next, err := seeker.From(scheduled, e.Position)
				if err != nil {
					return false, err
				}
				nextScheduled = cmp.Or(next.Position, recordlist.End)
			}
			return visit(e.ID, isExact && e.Position != nextScheduled)
		})
	})
	if errors.Is(err, context.DeadlineExceeded) {
		return kms.ErrUnavailable.WithDetail("the search took too long for a call of 20 seconds: narrow it with a Name, an Object Group or a range of two Initial Dates")
	}
	return err
}

// candidateLists returns parts of the list live, of which each has all objects that match. isExact
// reports whether the lists cover the whole filter.
func candidateLists(live recordlist.List, filter attributes, hasStates bool) (lists []recordlist.List, isExact bool) {
	isExact = true
	for _, a := range filter {
		list := live
		switch term, hasTerm := a.term(); {
		case hasTerm:
			list.By, list.Value = recordlist.Term, recordlist.Value(term)
			isExact = isExact && a.value.Type != ttlv.TypeStructure
		case a.name == nameState && hasStates:
			list.By, list.Value = recordlist.Attribute, recordlist.KMIPState(a.value.Enum())
		case a.name != nameInitialDate: // which the bounds of live cover
			isExact = false
		}
		if list != live && !slices.Contains(lists, list) {
			lists = append(lists, list)
		}
	}
	if len(lists) == 0 {
		lists = append(lists, live)
	}
	return lists, isExact
}

// lastSecond is a Unix time in the year 2255. Much later ones do not fit into fsm.Time.
const lastSecond = 9_000_000_000

// createdBefore returns the position from which the live objects are older than a Unix time.
func createdBefore(second int64) string {
	return liveName(fsm.TimeOf(time.Unix(min(max(second, 1), lastSecond), 0)) - 1)
}

// fairSeeker yields before each seek, since a join can take many of them to find one object.
type fairSeeker struct {
	recordlist.Seeker
	ctx context.Context
}

func (s fairSeeker) From(list recordlist.List, position string) (recordlist.Entry, error) {
	if err := fair.Yield(s.ctx); err != nil {
		return recordlist.Entry{}, err
	}
	return s.Seeker.From(list, position)
}

// matches compares the authentic record of an object with a filter. The index has no tags, so it
// only proposes candidates.
func (c *call) matches(id fsm.ID, filter attributes) (bool, error) {
	o, err := findObject(c.Call, c.adapter.ID, kms.FormatID(id))
	if errors.Is(err, ErrNotFound) || err == nil && o.isDestroyed() {
		return false, nil
	}
	if err != nil {
		return false, err
	}
	all, err := c.attributesOf(o, filter.has(nameDigest))
	return !slices.ContainsFunc(filter, func(wanted attribute) bool {
		return !slices.ContainsFunc(all, func(a attribute) bool { return a.name == wanted.name && fits(a, wanted.value, filter) })
	}), err
}

// fits reports whether an attribute has a wanted value. Two dates in a filter are a range.
func fits(a attribute, wanted ttlv.Item, filter attributes) bool {
	switch {
	case a.name == nameID: // find has looked it up, whatever the case of its letters
		id, _ := kms.ParseID(wanted.Text())
		return kms.FormatID(id) == a.value.Text()
	case a.name == nameUsageMask:
		return a.value.Enum()&wanted.Enum() == wanted.Enum()
	case definitions[a.name].holds == ttlv.TypeDate:
		first, last := filter.dateRange(a.name, wanted)
		return first <= a.value.Int() && a.value.Int() <= last
	}
	return contains(a.value, wanted)
}

// dateRange returns the first and last of the dates with a name, given one of them.
func (all attributes) dateRange(name string, one ttlv.Item) (first, last int64) {
	first, last = one.Int(), one.Int()
	for _, other := range all {
		if other.name == name {
			first, last = min(first, other.value.Int()), max(last, other.value.Int())
		}
	}
	return first, last
}

// contains reports whether an item equals part. A structure may have further fields.
func contains(item, part ttlv.Item) bool {
	if part.Type != ttlv.TypeStructure || item.Type != ttlv.TypeStructure {
		return item.Equal(part)
	}
	return !slices.ContainsFunc(part.Items, func(field ttlv.Item) bool { return !slices.ContainsFunc(item.Items, field.Equal) })
}
