package kmip

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"tumbler/fsm"
	"tumbler/internal/fair"
	"tumbler/internal/format/ttlv"
	"tumbler/kms"
)

// maxLocated is the most ids in one response. More are an error, since a client would take a part
// for all.
const maxLocated = 10_000

// search is what a Locate asks for.
type search struct {
	filter attributes
	terms  []fsm.Term
	// isIndexed reports whether every object with the terms matches.
	isIndexed     bool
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
	s.terms = s.filter.terms()
	s.isIndexed = !slices.ContainsFunc(s.filter, func(a attribute) bool {
		_, hasTerm := a.term()
		return !hasTerm || a.value.Type == ttlv.TypeStructure
	})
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
	view := c.View().Clone() // an authentication can replace the call's view
	defer view.Close()
	skip := s.offset
	visit := func(id fsm.ID) (bool, error) {
		isMatch, err := true, fair.Yield(c.ctx)
		if err == nil && (skip == 0 || !s.isIndexed) {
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
	switch id := s.filter.value(nameID); {
	case !id.IsAbsent():
		parsed, _ := kms.ParseID(id.Text())
		_, err = visit(parsed)
	case len(s.terms) > 0:
		err = view.RecordsWithTerms(c.adapter.ID, s.terms, visit)
	default:
		err = eachLiveObject(view, c.adapter.ID, visit)
	}
	return found, err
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
		first, last := wanted.Int(), wanted.Int()
		for _, other := range filter {
			if other.name == a.name {
				first, last = min(first, other.value.Int()), max(last, other.value.Int())
			}
		}
		return first <= a.value.Int() && a.value.Int() <= last
	}
	return contains(a.value, wanted)
}

// contains reports whether an item equals part. A structure may have further fields.
func contains(item, part ttlv.Item) bool {
	if part.Type != ttlv.TypeStructure || item.Type != ttlv.TypeStructure {
		return item.Equal(part)
	}
	return !slices.ContainsFunc(part.Items, func(field ttlv.Item) bool { return !slices.ContainsFunc(item.Items, field.Equal) })
}
