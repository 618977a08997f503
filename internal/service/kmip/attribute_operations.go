package kmip

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/internal/format/ttlv"
	"tumbler/kms"
)

// leaseSeconds is the Lease Time of every object. Tumbler does not enforce it.
const leaseSeconds = 3600

// attributesOf returns all attributes of an object, also the computed ones. The Digest needs the
// crypto unit, so it has a value only if withDigest is true.
func (c *call) attributesOf(o *object, withDigest bool) (attributes, error) {
	all := slices.Concat(attributes{{name: nameID, value: ttlv.Text(ttlv.AttributeValue, o.id())}}, o.attributes)
	all.add(nameState, ttlv.Enum(ttlv.AttributeValue, o.state(c.Now())))
	all.add(nameLeaseTime, ttlv.Interval(ttlv.AttributeValue, leaseSeconds))
	if !o.hasDigest() {
		return all, nil
	}
	if !withDigest {
		return append(all, attribute{name: nameDigest}), nil
	}
	digest, err := o.withValue(c.Call, (*cryptounit.Unit).DigestObject)
	if errors.Is(err, kms.ErrKeyState) || errors.Is(err, fsm.ErrQuarantined) { // the other attributes need no root key
		return all, nil
	}
	shape, failed := ttlv.Decode(o.Content.Shape)
	format := cmp.Or(shape.Field(ttlv.KeyBlock).Field(ttlv.KeyFormatType).Enum(), formatRaw)
	all.add(nameDigest, ttlv.Structure(ttlv.AttributeValue, ttlv.Enum(ttlv.HashingAlgorithm, hashSHA256),
		ttlv.Bytes(ttlv.DigestValue, digest), ttlv.Enum(ttlv.KeyFormatType, format).If(c.Minor > 0)))
	return all, cmp.Or(err, failed)
}

// names returns the names of those attributes that KMIP 1.minor has, each once.
func (all attributes) names(minor int) (names []string) {
	for _, a := range all {
		if definitions[a.name].since <= minor && !slices.Contains(names, a.name) {
			names = append(names, a.name)
		}
	}
	return names
}

// getAttributes returns the attributes that were asked for, in that order, or else all (section
// 4.12). A missing one is no error.
func (c *call) getAttributes() error {
	o, err := c.anyObject("")
	if err != nil {
		return err
	}
	var asked []string
	for _, name := range c.Payload.Fields(ttlv.AttributeName) {
		asked = append(asked, name.Text())
	}
	all, err := c.attributesOf(o, asked == nil || slices.Contains(asked, nameDigest))
	if err != nil {
		return err
	}
	left := all.names(c.Minor)
	if asked == nil {
		asked = slices.Clone(left)
	}
	fields := []ttlv.Item{idField(o)}
	for _, name := range asked {
		at := slices.Index(left, name)
		if at < 0 {
			continue
		}
		left = slices.Delete(left, at, at+1)
		for _, a := range all {
			if a.name == name {
				fields = append(fields, a.in(c.Minor).item())
			}
		}
	}
	return c.respond(fields...)
}

// getAttributeList returns the names of the attributes (section 4.13).
func (c *call) getAttributeList() error {
	o, err := c.anyObject("")
	if err != nil {
		return err
	}
	all, err := c.attributesOf(o, false)
	fields := []ttlv.Item{idField(o)}
	for _, name := range all.names(c.Minor) {
		fields = append(fields, ttlv.Text(ttlv.AttributeName, name))
	}
	return cmp.Or(err, c.respond(fields...))
}

func attributeDetail(name string) string { return fmt.Sprintf("attribute %.200q", name) }

// objectAndSetting returns the object of a request, and the attribute that it is to get.
func (c *call) objectAndSetting() (*object, attribute, definition, error) {
	a, d, malformed := parseSetting(c.Payload.Field(ttlv.Attribute), changeable)
	o, err := c.object(attributeDetail(a.name))
	if err = cmp.Or(err, malformed); err == nil {
		err = c.checkChange(o, a)
	}
	return o, a, d, err
}

// checkChange returns an error if an attribute would take an object back to an earlier state, or
// let a client get a value that it could not get before.
func (c *call) checkChange(o *object, a attribute) error {
	state := o.state(c.Now())
	switch a.name {
	case nameActivationDate:
		return o.checkState(state, "get an "+a.name, PreActive)
	case nameDeactivationDate, nameProcessStartDate, nameProtectStopDate:
		if o.hasReached(a.name, c.Now()) {
			return ErrDenied.WithDetail("the %s of object %s has passed, and cannot change", a.name, o.id())
		}
		return o.checkState(state, "get a "+a.name, PreActive, Active)
	case nameSensitive, nameExtractable:
		if isLooser := a.value.Bool() == (a.name == nameExtractable); isLooser && !a.value.Equal(o.attributes.value(a.name)) {
			return ErrDenied.WithDetail("an object cannot become extractable again, or stop being sensitive")
		}
	}
	return nil
}

// addAttribute adds an attribute with the next index (section 4.14).
func (c *call) addAttribute() error {
	o, a, d, err := c.objectAndSetting()
	if err != nil {
		return err
	}
	if !d.mayRepeat && o.attributes.has(a.name) {
		return ErrIllegal.WithDetail("the object has the attribute %s already: use Modify Attribute", a.name)
	}
	added := o.attributes.add(a.name, a.value)
	if err := o.attributes.checkLimits(); err != nil {
		return err
	}
	return c.update(o, added.item())
}

func noAttribute(name string, index int) error {
	return ErrNotFound.WithDetail("the object has no attribute %.64q with the index %d", name, index)
}

// modifyAttribute replaces the value of an attribute (section 4.15).
func (c *call) modifyAttribute() error {
	o, a, _, err := c.objectAndSetting()
	if err != nil {
		return err
	}
	at := o.attributes.find(a.name, a.index)
	if at < 0 {
		return noAttribute(a.name, a.index)
	}
	o.attributes[at] = a
	if err := o.attributes.checkLimits(); err != nil {
		return err
	}
	return c.update(o, a.item())
}

// deleteAttribute removes one value. The others keep their indexes (section 4.16).
func (c *call) deleteAttribute() error {
	want := attributeOf(c.Payload)
	o, err := c.object(attributeDetail(want.name))
	d, unknown := definitionOf(want.name)
	if err := cmp.Or(err, unknown); err != nil {
		return err
	}
	if d.access < deletable {
		return ErrDenied.WithDetail("a client cannot delete the attribute %s", want.name)
	}
	at := o.attributes.find(want.name, want.index)
	if at < 0 {
		return noAttribute(want.name, want.index)
	}
	deleted := o.attributes[at]
	o.attributes = slices.Delete(o.attributes, at, at+1)
	return c.update(o, deleted.in(c.Minor).item())
}
