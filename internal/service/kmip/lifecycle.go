package kmip

import (
	"cmp"
	"fmt"
	"slices"

	"tumbler/internal/format/ttlv"
	"tumbler/kms"
)

// checkState returns ErrDenied unless state is one of those that allow what the client wants.
func (o *object) checkState(state State, wants string, allowed ...State) error {
	if !slices.Contains(allowed, state) {
		return ErrDenied.WithDetail("object %s is %v, so it cannot %s", o.id(), state, wants)
	}
	return nil
}

// activate makes an object active (section 4.19).
func (c *call) activate() error {
	o, err := c.object("")
	if err == nil {
		err = o.checkState(o.state(c.Now()), "be activated", PreActive)
	}
	if err != nil {
		return err
	}
	o.attributes.set(nameActivationDate, dateOf(c.change().At))
	return c.update(o)
}

const maxRevocationMessage = 1024

// revoke deactivates an object, or marks it as compromised (section 4.20). Unlike the standard, it
// also deactivates an object that was never activated, as clients do before they destroy it.
func (c *call) revoke() error {
	const keyCompromise, caCompromise = 2, 3
	reason := c.Payload.Field(ttlv.RevocationReason)
	code, message := reason.Field(ttlv.RevocationReasonCode), reason.Field(ttlv.RevocationMessage)
	o, err := c.anyObject(fmt.Sprint("Revocation Reason Code ", code.Enum()))
	if err := cmp.Or(err, check(reason, ttlv.One(ttlv.RevocationReasonCode), ttlv.Optional(ttlv.RevocationMessage))); err != nil {
		return err
	}
	if n := len(message.Value); n > maxRevocationMessage {
		return kms.ErrInvalidField.WithDetail("%v has %d bytes; want at most %d", message.Tag, n, maxRevocationMessage)
	}
	now, state := dateOf(c.change().At), o.state(c.Now())
	switch isCompromise := code.Enum() == keyCompromise || code.Enum() == caCompromise; {
	case isCompromise && !o.attributes.has(nameCompromiseDate):
		occurred := c.Payload.Field(ttlv.CompromiseOccurrenceDate)
		if occurred.IsAbsent() {
			occurred = o.attributes.value(nameInitialDate)
		}
		o.attributes.set(nameCompromiseDate, now)
		o.attributes.set(nameOccurrenceDate, occurred)
	case !isCompromise && (state == PreActive || state == Active):
		o.attributes.set(nameDeactivationDate, now)
	default: // it is revoked already, perhaps by a request whose response was lost
		return c.respond(idField(o))
	}
	o.attributes.set(nameRevocationReason, ttlv.Structure(ttlv.AttributeValue, code, message))
	return c.update(o)
}

// destroy takes an object from clients (section 4.21). Its value stays for RestoreTime.
func (c *call) destroy() error {
	o, err := c.object("")
	if err == nil {
		err = c.Audit(o.ID, o.describe())
	}
	if err != nil {
		return err
	}
	if o.state(c.Now()) == Active {
		return ErrDenied.WithDetail("object %s is active: revoke it first", o.id())
	}
	o.Content.Destroyed = c.change()
	o.attributes.set(nameDestroyDate, dateOf(o.Content.Destroyed.At))
	return c.update(o)
}
