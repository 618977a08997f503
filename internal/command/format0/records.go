package format0

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"github.com/cockroachdb/pebble/v2"
	"github.com/fxamacker/cbor/v2"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// The first byte of a key in the store says what the record is. The structs below have only those
// fields of the records that a conversion needs.
const (
	prefixMeta       = 'm' // "applied", "forgotten" → log index
	prefixCluster    = 'c' // nothing → cluster
	prefixUnit       = 'u' // number → unit
	prefixRotation   = 'r' // order number → rotation
	prefixStatement  = 's' // order digest, log index → order.SignedStatement
	prefixApproval   = 'p' // order digest, log index → order.SignedApproval
	prefixKey        = 'k' // id → key
	prefixAlias      = 'a' // alias → key id
	prefixBlob       = 'b' // epoch, number → blob
	prefixQuarantine = 'x' // number → blob
	prefixAPIKey     = 'i' // id → apiKey
	prefixResult     = 'q' // log index → result
)

type cluster struct {
	ID             order.ID          `cbor:"1,keyasint"`
	Incarnation    uint32            `cbor:"2,keyasint"`
	Instance       order.ID          `cbor:"3,keyasint"`
	LastOrder      uint64            `cbor:"6,keyasint"`
	Administrators []byte            `cbor:"7,keyasint"`
	Pattern        masterkey.Pattern `cbor:"8,keyasint"`
	Epochs         struct {
		Current uint64 `cbor:"1,keyasint"`
		Next    uint64 `cbor:"2,keyasint"` // from the start of a rewrap until its cutover or cancel
		Last    uint64 `cbor:"4,keyasint"`
	} `cbor:"9,keyasint"`
	NextBlob uint64       `cbor:"10,keyasint"`
	Retired  []retiredKey `cbor:"14,keyasint"`
}

type retiredKey struct {
	Pattern      masterkey.Pattern `cbor:"1,keyasint"`
	DestroyOrder uint64            `cbor:"4,keyasint"` // its number; 0: none
}

type unit struct {
	Number     uint32         `cbor:"1,keyasint"`
	Identity   order.Identity `cbor:"3,keyasint"`
	Generation uint64         `cbor:"7,keyasint"`
	FencedBy   order.Digest   `cbor:"10,keyasint"`
}

// change says who changed something, and when: in nanoseconds since 1970.
type change struct {
	At int64  `cbor:"1,keyasint"`
	By string `cbor:"2,keyasint"`
}

type metadata struct {
	Name        string   `cbor:"1,keyasint"`
	Description string   `cbor:"2,keyasint"`
	Aliases     []string `cbor:"4,keyasint"`
	Tags        []string `cbor:"5,keyasint"`
	Extractable bool     `cbor:"6,keyasint"`
	Expires     int64    `cbor:"7,keyasint"`
}

// Values of key.State.
const (
	keyActive    = 1
	keyDestroyed = 5
)

type key struct {
	ID            order.ID    `cbor:"1,keyasint"`
	Class         order.Class `cbor:"2,keyasint"`
	Metadata      metadata    `cbor:"3,keyasint"`
	State         uint8       `cbor:"4,keyasint"`
	Versions      []version   `cbor:"5,keyasint"`
	Revision      uint64      `cbor:"6,keyasint"`
	Created       change      `cbor:"7,keyasint"`
	Updated       change      `cbor:"8,keyasint"`
	Deleted       change      `cbor:"9,keyasint"`
	PreviousState uint8       `cbor:"10,keyasint"`
	Purged        bool        `cbor:"11,keyasint"`
}

type version struct {
	Number   uint32   `cbor:"1,keyasint"`
	ID       order.ID `cbor:"2,keyasint"`
	Blob     uint64   `cbor:"3,keyasint"`
	Imported bool     `cbor:"4,keyasint"`
	Created  change   `cbor:"5,keyasint"`
}

type apiKey struct {
	ID      order.ID `cbor:"1,keyasint"`
	Name    string   `cbor:"2,keyasint"`
	Role    string   `cbor:"3,keyasint"`
	Hash    [32]byte `cbor:"4,keyasint"`
	Created change   `cbor:"5,keyasint"`
}

// result says that the state has answered a request.
type result struct {
	Request requestID `cbor:"1,keyasint"`
}

// requestID begins with a log index that the proposer had applied.
type requestID [24]byte

// records is a store that is only read, with changes that stay in memory. It keeps its first error,
// and does nothing useful after it.
type records struct {
	changes *pebble.Batch // indexed, and never committed
	err     error
}

func (r *records) fail(err error) {
	if r.err == nil {
		r.err = err
	}
}

// bytes returns the value of a key, and whether the store has the key.
func (r *records) bytes(key []byte) ([]byte, bool) {
	value, closer, err := r.changes.Get(key)
	if err != nil {
		if !errors.Is(err, pebble.ErrNotFound) {
			r.fail(fmt.Errorf("%w: reading the store: %w", errDamaged, err))
		}
		return nil, false
	}
	defer closer.Close()
	return slices.Clone(value), true
}

func (r *records) has(key []byte) bool {
	_, found := r.bytes(key)
	return found
}

// get decodes the record of a key, and reports whether there is one.
func (r *records) get(key []byte, record any) bool {
	value, found := r.bytes(key)
	return found && r.decode(value, record)
}

// decode decodes a record or the payload of a command, and reports whether it could.
func (r *records) decode(value []byte, into any) bool {
	if err := cbor.Unmarshal(value, into); err != nil {
		r.fail(fmt.Errorf("%w: %w", errDamaged, err))
	}
	return r.err == nil
}

// number returns the log index at the end of b.
func (r *records) number(b []byte) uint64 {
	if len(b) < 8 {
		r.fail(fmt.Errorf("%w: a number in the store has %d bytes", errDamaged, len(b)))
		return 0
	}
	return binary.BigEndian.Uint64(b[len(b)-8:])
}

// scan calls each for the keys that begin with prefix, in order, until there is an error. The bytes
// are valid during that call.
func (r *records) scan(prefix []byte, each func(key, value []byte)) {
	iter, err := r.changes.NewIter(&pebble.IterOptions{LowerBound: prefix, UpperBound: []byte{prefix[0] + 1}})
	if err != nil {
		r.fail(err)
		return
	}
	for valid := iter.First(); valid && r.err == nil; valid = iter.Next() {
		if key := iter.Key(); len(key) < len(prefix) || !slices.Equal(key[:len(prefix)], prefix) {
			break
		}
		each(iter.Key(), iter.Value())
	}
	if err := iter.Close(); err != nil {
		r.fail(fmt.Errorf("%w: reading the store: %w", errDamaged, err))
	}
}

func (r *records) putBytes(key, value []byte) { r.fail(r.changes.Set(key, value, nil)) }

func (r *records) put(key []byte, record any) {
	value, err := cbor.Marshal(record)
	r.fail(err)
	r.putBytes(key, value)
}

func (r *records) remove(key []byte) { r.fail(r.changes.Delete(key, nil)) }

func dbKey(prefix byte, rest []byte) []byte { return append([]byte{prefix}, rest...) }

func blobKey(epoch, number uint64) []byte {
	return binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64([]byte{prefixBlob}, epoch), number)
}

func quarantineKey(number uint64) []byte {
	return binary.BigEndian.AppendUint64([]byte{prefixQuarantine}, number)
}
