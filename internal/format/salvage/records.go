package salvage

import "errors"

// The types in this file are for package fsm, which knows what the records mean.

// Finding is a record that is lost, or that may be an older copy.
type Finding struct {
	Kind   string
	ID     [16]byte // zero: the record has none
	Name   string
	Reason string
	IsLost bool // the state lacks the record or its material
	// IsWarning means that callers may have more or less access than the cluster gave them.
	IsWarning bool
}

// Blob is what the header of an encrypted key says. It is zero for a header that is not valid.
type Blob struct {
	Class                  uint8
	Pattern, Key, Material [16]byte
	Version                uint32
}

// ErrWrongTag means that no valid version of the record key has made the tag of a record.
var ErrWrongTag = errors.New("its record is not authentic, or belongs to another master key")
