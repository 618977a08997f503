// Package recordlist names the sorted lists in which the state keeps the records of services, and
// says in which of them a record is. Package fsm stores the lists, and internal/service/listing
// reads them.
//
// Every node must derive the same entries from a record, in every release. So never change what an
// existing list contains. Nothing authenticates a list: it only proposes records.
package recordlist

import (
	"crypto/sha256"
	"encoding/binary"
	"math"
	"time"
)

// By says which records a list has, and what sorts them. The state contains the numbers.
type By uint8

// These lists are older indexes, which the state has at every feature level.
const (
	Name By = 0 // all records, by name
	ID   By = 1 // all records, by the bytes of their ids
	Term By = 2 // the KMIP objects with a term, by name
)

// These lists have all records, by a time and then by name: see AtMillisecond.
const (
	Created    By = 3
	Updated    By = 4
	Expiration By = 5 // of a managed key
)

// These lists are sorted by name.
const (
	Attribute By = 6  // the objects with a value of an attribute: see AttributeValues, KMIPState
	State     By = 7  // the managed keys whose version in use has a state. The value is its Digest
	Template  By = 8  // the managed keys of a template. The value is its id
	Keystore  By = 9  // the managed keys that have a copy in a keystore. The value is its id
	InSync    By = 10 // the managed keys whose copies are all in sync, without a failure
	OutOfSync By = 11 // the other managed keys
	Pending   By = 12 // the managed keys with a pending copy
	Exposed   By = 13 // the templates that are no shadow templates
)

// IsOld reports whether the state has the list at every feature level.
func (b By) IsOld() bool { return b <= Term }

// IsTime reports whether the positions in the list begin with a time of TimeSize bytes.
func (b By) IsTime() bool { return b >= Created && b <= Expiration }

// IsCounted reports whether the state keeps the length of the list.
func (b By) IsCounted() bool { return b == Name || b >= State }

// Order returns the list that has all records, in the order of this one.
func (b By) Order() By {
	if b == ID || b.IsTime() {
		return b
	}
	return Name
}

// Value tells apart the lists with the same By.
type Value [16]byte

// Digest returns the Value for a text: the beginning of its SHA-256.
func Digest(text string) Value {
	sum := sha256.Sum256([]byte(text))
	return Value(sum[:len(Value{})])
}

// List names a list of the records of one kind in one parent, or a part of that list.
type List struct {
	Parent [16]byte
	Kind   uint8
	By     By
	Value  Value

	From  string // the lowest position of the part
	Until string // the part has only lower positions; "": it has no limit
}

// Entry is a record in a list.
type Entry struct {
	Position string // "": there is no such entry
	ID       [16]byte
}

// End is higher than every position. After a beginning, it is higher than every position with that
// beginning: ids have 16 bytes, and no name has the byte 0xff.
const End = "\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff"

// Seeker finds entries in one state. It is not safe for concurrent use.
type Seeker interface {
	// From returns the first entry at or after a position.
	From(list List, position string) (Entry, error)
	// Before returns the last entry before a position.
	Before(list List, position string) (Entry, error)
}

// TimeSize is the length of a result of AtMillisecond.
const TimeSize = 8

// AtMillisecond returns how the positions of a time begin. A record without the time has
// math.MinInt64. Lists of /api/v4 compare milliseconds, so a finer time would change their order.
func AtMillisecond(unix int64) string {
	return string(binary.BigEndian.AppendUint64(nil, uint64(unix)^1<<63))
}

func atNanosecond(unix int64) string {
	if unix == 0 {
		return AtMillisecond(math.MinInt64)
	}
	return AtMillisecond(time.Unix(0, unix).UnixMilli())
}
