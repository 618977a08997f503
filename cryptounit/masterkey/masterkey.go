// Package masterkey describes the two master key registers of a crypto unit, and the changes that
// are possible. A unit has its master key in the current register. During a rotation it has the
// next master key in the new register. The package also has verification patterns, which are hashes
// that identify master keys. It contains no keys.
package masterkey

import (
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
)

// CurrentRegisterState is the state of the register for the current master key.
type CurrentRegisterState uint8

// Values of CurrentRegisterState. Files and signed messages contain the numbers of this type and of
// NewRegisterState, so they never change.
const (
	CurrentRegisterEmpty CurrentRegisterState = 1
	CurrentRegisterValid CurrentRegisterState = 2
)

func (s CurrentRegisterState) String() string {
	switch s {
	case CurrentRegisterEmpty:
		return "Empty"
	case CurrentRegisterValid:
		return "Valid"
	}
	return fmt.Sprintf("CurrentRegisterState(%d)", uint8(s))
}

// NewRegisterState is the state of the register for the next master key.
type NewRegisterState uint8

// Values of NewRegisterState.
const (
	NewRegisterEmpty           NewRegisterState = 1
	NewRegisterFullUncommitted NewRegisterState = 2 // the unit has the master key, but may not use it yet
	NewRegisterFullCommitted   NewRegisterState = 3 // the unit may encrypt keys under the master key
)

func (s NewRegisterState) String() string {
	switch s {
	case NewRegisterEmpty:
		return "Empty"
	case NewRegisterFullUncommitted:
		return "Full Uncommitted"
	case NewRegisterFullCommitted:
		return "Full Committed"
	}
	return fmt.Sprintf("NewRegisterState(%d)", uint8(s))
}

// Registers has the states of a unit's two registers, and the verification patterns of the master
// keys in them. The pattern of an empty register is zero.
//
// A master key passes through the registers with Load, Commit and Activate. Each of these methods
// gets the pattern of the master key. If a method returns an error, it returns the registers
// unchanged.
type Registers struct {
	Current        CurrentRegisterState
	CurrentPattern Pattern
	New            NewRegisterState
	NewPattern     Pattern
}

// Empty returns the state of two empty registers.
func Empty() Registers {
	return Registers{Current: CurrentRegisterEmpty, New: NewRegisterEmpty}
}

// Errors of register changes.
var (
	ErrInvalid         = errors.New("the master key registers are inconsistent")
	ErrNoPattern       = errors.New("the verification pattern of the master key is missing")
	ErrNewNotEmpty     = errors.New("the new master key register is not empty")
	ErrNewEmpty        = errors.New("the new master key register is empty")
	ErrCommitted       = errors.New("the new master key register is already committed")
	ErrUncommitted     = errors.New("the new master key register is not committed")
	ErrPatternMismatch = errors.New("the master key does not have the expected verification pattern")
	ErrSameAsCurrent   = errors.New("the new value is the current master key")
	ErrCurrentEmpty    = errors.New("the current master key register is empty")
	ErrCurrentNotEmpty = errors.New("the current master key register is not empty")
)

// Check returns ErrInvalid if a state is unknown or does not agree with the patterns.
func (r Registers) Check() error {
	switch {
	case r.Current != CurrentRegisterEmpty && r.Current != CurrentRegisterValid:
		return fmt.Errorf("%w: the current register has the unknown state %d", ErrInvalid, r.Current)
	case r.New != NewRegisterEmpty && r.New != NewRegisterFullUncommitted && r.New != NewRegisterFullCommitted:
		return fmt.Errorf("%w: the new register has the unknown state %d", ErrInvalid, r.New)
	case (r.Current == CurrentRegisterEmpty) != r.CurrentPattern.IsZero():
		return fmt.Errorf("%w: the current register is %v with pattern %v", ErrInvalid, r.Current, r.CurrentPattern)
	case (r.New == NewRegisterEmpty) != r.NewPattern.IsZero():
		return fmt.Errorf("%w: the new register is %v with pattern %v", ErrInvalid, r.New, r.NewPattern)
	case r.New != NewRegisterEmpty && r.NewPattern == r.CurrentPattern:
		return fmt.Errorf("%w: both registers have pattern %v", ErrInvalid, r.NewPattern)
	}
	return nil
}

// Load puts a master key into the empty new register.
func (r Registers) Load(p Pattern) (Registers, error) {
	switch {
	case p.IsZero():
		return r, ErrNoPattern
	case r.New != NewRegisterEmpty:
		return r, ErrNewNotEmpty
	case p == r.CurrentPattern:
		return r, ErrSameAsCurrent
	}
	r.New, r.NewPattern = NewRegisterFullUncommitted, p
	return r, nil
}

// Commit allows the unit to encrypt keys under the master key in the new register.
func (r Registers) Commit(p Pattern) (Registers, error) {
	if err := r.checkNewPattern(p); err != nil {
		return r, err
	}
	if r.New == NewRegisterFullCommitted {
		return r, ErrCommitted
	}
	r.New = NewRegisterFullCommitted
	return r, nil
}

// Activate moves the committed master key to the current register, and leaves the new register
// empty.
func (r Registers) Activate(p Pattern) (Registers, error) {
	if err := r.checkNewPattern(p); err != nil {
		return r, err
	}
	if r.New != NewRegisterFullCommitted {
		return r, ErrUncommitted
	}
	return Registers{Current: CurrentRegisterValid, CurrentPattern: p, New: NewRegisterEmpty}, nil
}

// checkNewPattern returns an error unless the new register has the master key with pattern p.
func (r Registers) checkNewPattern(p Pattern) error {
	switch {
	case p.IsZero():
		return ErrNoPattern
	case r.New == NewRegisterEmpty:
		return ErrNewEmpty
	case r.NewPattern != p:
		return fmt.Errorf("%w: it has %v, not %v", ErrPatternMismatch, r.NewPattern, p)
	}
	return nil
}

// ClearNew empties the new register.
func (r Registers) ClearNew() Registers {
	r.New, r.NewPattern = NewRegisterEmpty, Pattern{}
	return r
}

// ClearCurrent empties the current register.
func (r Registers) ClearCurrent() (Registers, error) {
	if r.Current == CurrentRegisterEmpty {
		return r, ErrCurrentEmpty
	}
	r.Current, r.CurrentPattern = CurrentRegisterEmpty, Pattern{}
	return r, nil
}

// Size is the length in bytes of a master key and of a key part.
const Size = 32

// PatternSize is the length in bytes of a verification pattern.
const PatternSize = 32

// ShortPatternSize is the length in bytes of the part of a pattern that blobs contain.
const ShortPatternSize = 16

// Pattern is a verification pattern. It identifies a master key or a key part without revealing it.
type Pattern [PatternSize]byte

// PatternOf returns the verification pattern of a key: the SHA-256 of the byte 1 and the key, with
// the last 4 bytes set to zero.
func PatternOf(key []byte) Pattern {
	h := sha256.New()
	h.Write([]byte{0x01})
	h.Write(key)
	var p Pattern
	h.Sum(p[:0])
	clear(p[PatternSize-4:])
	return p
}

// IsZero reports whether p is not set.
func (p Pattern) IsZero() bool { return p == Pattern{} }

// Short returns the first 16 bytes of the pattern. Blobs name their master key by these bytes.
func (p Pattern) Short() [ShortPatternSize]byte { return [ShortPatternSize]byte(p[:ShortPatternSize]) }

// String returns 64 hex digits.
func (p Pattern) String() string { return hex.EncodeToString(p[:]) }

// MarshalText returns 64 hex digits.
func (p Pattern) MarshalText() ([]byte, error) { return []byte(p.String()), nil }

// UnmarshalText reads 64 hex digits.
func (p *Pattern) UnmarshalText(text []byte) error {
	if len(text) != 2*PatternSize {
		return fmt.Errorf("a verification pattern has %d hex digits, not %d", 2*PatternSize, len(text))
	}
	var decoded Pattern
	if _, err := hex.Decode(decoded[:], text); err != nil {
		return fmt.Errorf("decoding a verification pattern: %w", err)
	}
	*p = decoded
	return nil
}
