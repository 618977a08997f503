package core

import (
	"crypto/rand"

	"tumbler/cryptounit/order"
	"tumbler/fsm"
)

// FormatID returns an id in the form of a UUID.
func FormatID(id fsm.ID) string { return id.String() }

// ParseID parses a UUID in the form 8-4-4-4-12, with lower or upper case letters.
func ParseID(s string) (fsm.ID, bool) {
	if s == "" { // the usual case of many calls, for which the error below would be made in vain
		return fsm.ID{}, false
	}
	id, err := order.ParseID(s)
	return id, err == nil
}

// NewID returns a random id (a version 4 UUID).
func NewID() fsm.ID {
	var id fsm.ID
	rand.Read(id[:])
	return asUUID(id)
}

// asUUID returns id with the version and variant of a random UUID (RFC 9562, section 5.4).
func asUUID(id fsm.ID) fsm.ID {
	id[6], id[8] = id[6]&0x0f|0x40, id[8]&0x3f|0x80
	return id
}
