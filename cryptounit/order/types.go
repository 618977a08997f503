// Package order defines the messages by which administrators and crypto units agree on a change of
// the master key, and decides what each step of such a change needs.
//
//   - An [Order] says what may change, for example "rotate the master key". A quorum of
//     administrators signs it ([SignedOrder]). A quorum is as many administrators as their
//     signature threshold asks for.
//   - A [Statement] is what one crypto unit says about itself after a step. The unit signs it
//     ([SignedStatement]).
//   - An [Approval] is a further signature of administrators: for one later step of an order, or
//     for erasing the master key of one unit.
//   - An [Envelope] carries a master key or a part of one, encrypted for one unit.
//   - [Evidence] is an order with all its statements and approvals. When the order is complete, its
//     evidence is the receipt for auditors.
//
// Messages name a master key by its verification pattern, a hash that does not reveal the key (see
// package masterkey). They name a list of administrators, an order or an envelope by its digest.
//
// [Needs] decides whether the evidence is enough for the next step. Three parties that do not trust
// each other call it: the replicated state, each crypto unit before it acts, and the auditor's
// workstation.
//
// The package has no IO and no clock, and sees no keys except those that sign. Messages are encoded
// in DER. A Decode function accepts only the bytes that Encode writes.
package order

import (
	"encoding/hex"
	"fmt"
)

// ID identifies a cluster, an instance or a key. Its text is a UUID.
type ID [16]byte

// IsZero reports whether id is not set.
func (id ID) IsZero() bool { return id == ID{} }

// String returns the UUID in lower case.
func (id ID) String() string {
	var out [36]byte
	hex.Encode(out[:8], id[:4])
	hex.Encode(out[9:13], id[4:6])
	hex.Encode(out[14:18], id[6:8])
	hex.Encode(out[19:23], id[8:10])
	hex.Encode(out[24:], id[10:])
	out[8], out[13], out[18], out[23] = '-', '-', '-', '-'
	return string(out[:])
}

// MarshalText returns the UUID in lower case.
func (id ID) MarshalText() ([]byte, error) { return []byte(id.String()), nil }

// UnmarshalText reads a UUID.
func (id *ID) UnmarshalText(text []byte) (err error) {
	*id, err = ParseID(string(text))
	return err
}

// ParseID reads a UUID. Upper case is allowed, other forms are not.
func ParseID(s string) (ID, error) {
	if len(s) == 36 && s[8] == '-' && s[13] == '-' && s[18] == '-' && s[23] == '-' {
		var id ID
		if _, err := hex.Decode(id[:], []byte(s[:8]+s[9:13]+s[14:18]+s[19:23]+s[24:])); err == nil {
			return id, nil
		}
	}
	return ID{}, fmt.Errorf("%q is not a UUID of the form 8-4-4-4-12", s)
}

// Digest is a SHA-256 digest of an order, a list of administrators, an envelope or a blob.
type Digest [32]byte

// IsZero reports whether d is not set.
func (d Digest) IsZero() bool { return d == Digest{} }

// String returns 64 hex digits.
func (d Digest) String() string { return hex.EncodeToString(d[:]) }

// MarshalText returns 64 hex digits.
func (d Digest) MarshalText() ([]byte, error) { return hex.AppendEncode(nil, d[:]), nil }

// UnmarshalText reads 64 hex digits.
func (d *Digest) UnmarshalText(text []byte) error { return unhex(d[:], text, "digest") }

// Identity is the Ed25519 public key (RFC 8032) with which a crypto unit's signatures are verified.
type Identity [32]byte

// IsZero reports whether i is not set.
func (i Identity) IsZero() bool { return i == Identity{} }

// String returns 64 hex digits, the fingerprint that people compare.
func (i Identity) String() string { return hex.EncodeToString(i[:]) }

// MarshalText returns 64 hex digits.
func (i Identity) MarshalText() ([]byte, error) { return []byte(i.String()), nil }

// UnmarshalText reads 64 hex digits.
func (i *Identity) UnmarshalText(text []byte) error { return unhex(i[:], text, "identity") }

// unhex decodes hex digits into to. what names the value for errors.
func unhex(to, text []byte, what string) error {
	b, err := hex.DecodeString(string(text))
	if err != nil || len(b) != len(to) {
		return fmt.Errorf("%s: %q is not %d hex digits", what, text, 2*len(to))
	}
	copy(to, b)
	return nil
}

// nameOf returns the n-th of the names, counted from 1.
func nameOf[T ~uint8](n T, names ...string) string {
	if n == 0 || int(n) > len(names) {
		return fmt.Sprintf("%T(%d)", n, uint8(n))
	}
	return names[n-1]
}

// Role says whether a crypto unit serves clients or keeps the backup.
type Role uint8

// Values of Role. Messages and files contain the numbers, so they never change. That is true for
// every numbered type of this package.
const (
	Operational Role = 1
	Recovery    Role = 2
)

func (r Role) String() string { return nameOf(r, "operational", "recovery") }

// Class is a class of keys. A rotation counts the keys of each class.
type Class uint8

// Values of Class.
const (
	SystemInternal Class = 1
	KMS            Class = 2
	EP11           Class = 3
)

// Classes returns every class.
func Classes() []Class { return []Class{SystemInternal, KMS, EP11} }

func (c Class) String() string { return nameOf(c, "system internal", "KMS", "EP11") }

// Counts has a number of blobs for each class, in the order of Classes. A blob is an encrypted key.
type Counts [3]uint64

// Of returns the count of a class, or 0 for an unknown class.
func (c Counts) Of(class Class) uint64 {
	if class < SystemInternal || class > EP11 {
		return 0
	}
	return c[class-1]
}

// Add returns c with n more blobs of a class. It ignores an unknown class.
func (c Counts) Add(class Class, n uint64) Counts {
	if class >= SystemInternal && class <= EP11 {
		c[class-1] += n
	}
	return c
}

// Plus returns the sum of c and d for each class.
func (c Counts) Plus(d Counts) Counts {
	for i := range c {
		c[i] += d[i]
	}
	return c
}

// Minus returns c minus d for each class. It returns false if a difference would be negative.
func (c Counts) Minus(d Counts) (diff Counts, ok bool) {
	for i := range c {
		if d[i] > c[i] {
			return Counts{}, false
		}
		diff[i] = c[i] - d[i]
	}
	return diff, true
}

// Total returns the number of blobs of all classes.
func (c Counts) Total() uint64 { return c[0] + c[1] + c[2] }
