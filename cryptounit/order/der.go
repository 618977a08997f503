package order

import (
	"bytes"
	"crypto/sha256"
	"encoding/asn1"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"sync"
)

// formatVersion is the first field of every message except Signature.
const formatVersion = 1

// MaxEncoded is the largest size of an encoded message, in bytes.
const MaxEncoded = 1 << 20

// ErrMalformed is returned by every Decode function for input that is not exactly what Encode
// writes.
var ErrMalformed = errors.New("malformed encoding")

func malformed(format string, args ...any) error {
	return fmt.Errorf("%w: %w", ErrMalformed, fmt.Errorf(format, args...))
}

// decoderError wraps an error of package asn1, whose text names tags and Go types. People get a
// plain message, and programs still find the cause with errors.As.
type decoderError struct{ cause error }

func (decoderError) Error() string { return "it is cut off or damaged, or is something else" }

func (e decoderError) Unwrap() error { return e.cause }

// CheckFormat returns an error if a message has a newer format than this release reads. The Decode
// functions return ErrMalformed for such a message too, so call it first for a file from a user.
func CheckFormat(der []byte) error {
	var first struct{ Format int64 } // package asn1 ignores the other fields
	if _, err := asn1.Unmarshal(der, &first); err == nil && first.Format > formatVersion {
		return fmt.Errorf("it has format %d, and this release reads format %d: use a newer release", first.Format, formatVersion)
	}
	return nil
}

// signedBytes returns the bytes that a signature covers. They begin with the domain, which is the
// kind of message, so that a signature for one kind is never valid for another.
func signedBytes(domain string, der []byte) []byte {
	return append([]byte("tumbler/v1/"+domain+"\x00"), der...)
}

// digestOf returns the SHA-256 of signedBytes.
func digestOf(domain string, der []byte) Digest {
	return sha256.Sum256(signedBytes(domain, der))
}

// encode returns the DER of a wire struct.
func encode(wire any) ([]byte, error) {
	der, err := asn1.Marshal(wire)
	if err != nil {
		return nil, fmt.Errorf("encoding a message: %w", err)
	}
	if len(der) > MaxEncoded {
		return nil, fmt.Errorf("encoding a message: it has %d bytes, and at most %d are allowed", len(der), MaxEncoded)
	}
	return der, nil
}

// wireReader converts the fields of a decoded wire struct. It keeps the first error. So a Decode
// function can read all fields, and then calls decoded, which returns that error.
type wireReader struct {
	what string // kind of the message, for errors
	der  []byte
	err  error
}

// decode decodes der into the wire struct to which wire points.
func decode(der []byte, wire any, what string) *wireReader {
	r := &wireReader{what: what, der: der}
	if len(der) > MaxEncoded {
		r.err = malformed("%s: it has %d bytes, and at most %d are allowed", what, len(der), MaxEncoded)
	} else if rest, err := asn1.Unmarshal(der, wire); err != nil {
		r.err = malformed("%s: %w", what, decoderError{err})
	} else if len(rest) > 0 {
		r.err = malformed("%s: there are %d bytes after its end", what, len(rest))
	}
	return r
}

type encoder interface{ Encode() ([]byte, error) }

// decoded returns v, the decoded message. It returns an error if a field was wrong, or if v does
// not encode to the bytes from which it was decoded.
func decoded[T encoder](r *wireReader, v T) (T, error) {
	if r.err == nil {
		verifyOnce("canonical "+r.what, func() bool { r.err = r.checkCanonical(v); return r.err == nil }, r.der)
	}
	if r.err != nil {
		var none T
		return none, r.err
	}
	return v, nil
}

// checkCanonical returns an error unless v encodes to the bytes from which it was decoded.
func (r *wireReader) checkCanonical(v encoder) error {
	again, err := v.Encode()
	if errors.Is(err, ErrMalformed) {
		return err
	}
	if err != nil {
		return malformed("%s: %w", r.what, err)
	}
	if !bytes.Equal(r.der, again) {
		return malformed("%s is not in its canonical form", r.what)
	}
	return nil
}

// decodeAll decodes a list of messages. It returns nil if one of them is invalid, and r keeps the
// error.
func decodeAll[T any](r *wireReader, ders [][]byte, decode func([]byte) (*T, error)) (all []T) {
	for _, der := range ders {
		v, err := decode(der)
		if err != nil {
			r.keep(err)
			return nil
		}
		all = append(all, *v)
	}
	return all
}

// keep stores the first error.
func (r *wireReader) keep(err error) {
	if r.err == nil {
		r.err = err
	}
}

// fail stores an error about a field.
func (r *wireReader) fail(field string, format string, args ...any) {
	r.keep(malformed("%s: %s: %w", r.what, field, fmt.Errorf(format, args...)))
}

func (r *wireReader) format(v int64) {
	if v != formatVersion {
		r.fail("format", "%d is unknown: this release knows %d", v, formatVersion)
	}
}

// fixed copies a field that must be as long as to.
func (r *wireReader) fixed(to, from []byte, field string) {
	if len(from) != len(to) {
		r.fail(field, "it has %d bytes, not %d", len(from), len(to))
		return
	}
	copy(to, from)
}

// optional copies a field like fixed. A field of zeros must be encoded as an empty one.
func (r *wireReader) optional(to, from []byte, field string) {
	if len(from) == 0 {
		return
	}
	r.fixed(to, from, field)
	if bytes.Equal(to, make([]byte, len(to))) {
		r.fail(field, "a field of zeros must be encoded as empty")
	}
}

// emptyIfZero returns the encoding of a field that optional reads.
func emptyIfZero(b []byte) []byte {
	if bytes.Equal(b, make([]byte, len(b))) {
		return []byte{}
	}
	return b
}

func (r *wireReader) u64(v int64, field string) uint64 {
	if v < 0 {
		r.fail(field, "%d is negative", v)
		return 0
	}
	return uint64(v)
}

func (r *wireReader) u32(v int64, field string) uint32 {
	if v < 0 || v > math.MaxUint32 {
		r.fail(field, "%d is out of range", v)
		return 0
	}
	return uint32(v)
}

// enum converts the number of a constant. It returns an error if the number is higher than most.
func (r *wireReader) enum(v int64, most uint8, field string) uint8 {
	if v < 0 || v > int64(most) {
		r.fail(field, "%d is unknown", v)
		return 0
	}
	return uint8(v)
}

// verifiedCache remembers successful checks. The keys of good are SHA-256 sums of everything that a
// check depends on. A unit verifies the evidence of an order again at each step, and verifying one
// signature on P-521 takes most of a millisecond. When the cache is full, it is emptied.
var verifiedCache = struct {
	sync.Mutex
	good map[[sha256.Size]byte]struct{}
}{good: map[[sha256.Size]byte]struct{}{}}

// maxVerifiedCache is how many entries the cache may have. The evidence of an order needs a few
// hundred at most.
const maxVerifiedCache = 2048

// verifyOnce returns the result of verify. After a call that returned true, it does not call verify
// again for the same what and parts. So the result must depend on nothing else.
func verifyOnce(what string, verify func() bool, parts ...[]byte) bool {
	h := sha256.New()
	for _, part := range append([][]byte{[]byte(what)}, parts...) {
		_ = binary.Write(h, binary.BigEndian, uint64(len(part))) // a hash returns no error
		_, _ = h.Write(part)
	}
	sum := [sha256.Size]byte(h.Sum(nil))
	verifiedCache.Lock()
	_, known := verifiedCache.good[sum]
	verifiedCache.Unlock()
	if known {
		return true
	}
	if !verify() {
		return false
	}
	verifiedCache.Lock()
	defer verifiedCache.Unlock()
	if len(verifiedCache.good) == maxVerifiedCache {
		clear(verifiedCache.good)
	}
	verifiedCache.good[sum] = struct{}{}
	return true
}
