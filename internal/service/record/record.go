// Package record stores the records of a service in the replicated state. A service declares each
// of its kinds once, with the struct that holds the content:
//
//	var notes = record.Kind[note]{Number: fsm.KindNote}
//
// It reads and changes them inside kms.Call.Retry, which starts over if another call was faster:
//
//	r, err := notes.ByName(c, fsm.ID{}, name)
//	if errors.Is(err, record.ErrNotFound) {
//		r = notes.New(kms.NewID(), fsm.ID{}, name, note{})
//	} else if err != nil {
//		return err
//	}
//	r.Content.Text = text
//	return record.Commit(c, record.ByCaller(c), &fsm.ChangeVaults{Put: []fsm.VaultRecord{r.Next()}})
//
// The package promises that a crypto unit has authenticated every Record that it loads, and that
// the record has the kind, id, parent and name that were asked for. It does not check roles. Each
// load may replace the view of the call with a newer one.
//
// The content is stored as CBOR, and unknown fields are ignored. Give each field a number, and the
// struct a row in tests/formats/testdata/catalog.txt.
package record

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/fxamacker/cbor/v2"

	"tumbler/fsm"
	"tumbler/internal/fair"
	"tumbler/kms"
)

// Both errors wrap fsm.ErrNotFound. A service replaces them with its own error for users.
var (
	// ErrNotFound means that no record of the kind has the id or the name.
	ErrNotFound = fmt.Errorf("record: %w", fsm.ErrNotFound)
	// ErrWrongIndex is the ErrNotFound for an index of names that was changed on the node's disk.
	ErrWrongIndex = fmt.Errorf("%w: the index names another record", ErrNotFound)
)

// batchSize is how many records the crypto unit authenticates at once.
const batchSize = 256

// Kind is a kind of record whose content has the type T.
type Kind[T any] struct {
	Number fsm.RecordKind
	// HideMisplaced treats a record that lies under the id of another as missing. Otherwise it is
	// not authentic.
	HideMisplaced bool
}

// Record is a record with its decoded content. Its field Vault is the id of its parent, or zero.
type Record[T any] struct {
	fsm.VaultRecord
	Content T

	isTrusted bool // it is new, or was authenticated
}

// New returns a record that is not stored yet.
func (k Kind[T]) New(id, parent fsm.ID, name string, content T) *Record[T] {
	return &Record[T]{fsm.VaultRecord{ID: id, Kind: k.Number, Vault: parent, Name: name}, content, true}
}

// Load returns the record with an id, ErrNotFound, or kms.ErrRecordNotAuthentic.
func (k Kind[T]) Load(c *kms.Call, id fsm.ID) (*Record[T], error) {
	stored, err := k.read(c.View(), id)
	if err != nil {
		return nil, err
	}
	if err := c.Authenticate(stored); err != nil {
		return nil, err
	}
	return decodeAuthentic[T](stored)
}

// LoadIn is like Load, but finds only the records of one parent.
func (k Kind[T]) LoadIn(c *kms.Call, parent, id fsm.ID) (*Record[T], error) {
	r, err := k.Load(c, id)
	if err == nil && r.Vault != parent {
		return nil, ErrNotFound
	}
	return r, err
}

// ByName is like LoadIn, for the record with a name.
func (k Kind[T]) ByName(c *kms.Call, parent fsm.ID, name string) (*Record[T], error) {
	id, err := c.View().VaultRecordByName(k.Number, parent, name)
	if errors.Is(err, fsm.ErrNotFound) {
		return nil, ErrNotFound
	} else if err != nil {
		return nil, err
	}
	r, err := k.LoadIn(c, parent, id)
	if err == nil && r.Name != name { // nothing authenticates the index
		return nil, ErrWrongIndex
	}
	return r, err
}

// Each calls use for the records with these ids, and skips those that Load would not find. It
// authenticates many at once. It stops at the first error, or when ctx ends.
func (k Kind[T]) Each(ctx context.Context, c *kms.Call, ids []fsm.ID, use func(*Record[T])) error {
	for chunk := range slices.Chunk(ids, batchSize) {
		var batch []fsm.VaultRecord
		for _, id := range chunk {
			if stored, err := k.read(c.View(), id); err == nil {
				batch = append(batch, stored)
			} else if !errors.Is(err, ErrNotFound) {
				return err
			}
		}
		if err := errors.Join(c.Authenticate(batch...), fair.Yield(ctx)); err != nil {
			return err
		}
		for _, stored := range batch {
			r, err := decodeAuthentic[T](stored)
			if err != nil {
				return err
			}
			use(r)
		}
	}
	return nil
}

// EachIn is like Each, for all records of a parent in the order of their names.
func (k Kind[T]) EachIn(ctx context.Context, c *kms.Call, parent fsm.ID, use func(*Record[T])) error {
	ids, err := c.View().VaultRecords(k.Number, parent)
	if err != nil {
		return err
	}
	return k.Each(ctx, c, ids, func(r *Record[T]) {
		if r.Vault == parent { // nothing authenticates the index
			use(r)
		}
	})
}

// Peek decodes the content of a record without authenticating it. Use it to count, to report, or
// to choose what to load, but never to grant access.
func (k Kind[T]) Peek(stored fsm.VaultRecord) (content T, err error) {
	if stored.Kind != k.Number {
		return content, fmt.Errorf("record %s has the kind %d; want %d", stored.ID, stored.Kind, k.Number)
	}
	err = decode(stored.Body, &content)
	return content, err
}

// read returns a record of this kind, which the caller must authenticate.
func (k Kind[T]) read(view *fsm.View, id fsm.ID) (fsm.VaultRecord, error) {
	stored, err := view.VaultRecord(id)
	isOther := stored.Kind != k.Number || k.HideMisplaced && stored.ID != id
	if errors.Is(err, fsm.ErrNotFound) || err == nil && isOther {
		return fsm.VaultRecord{}, ErrNotFound
	}
	stored.ID = id // so that the tag is wrong if somebody has put another record in this place
	return stored, err
}

func decodeAuthentic[T any](stored fsm.VaultRecord) (*Record[T], error) {
	r := &Record[T]{VaultRecord: stored, isTrusted: true}
	if err := decode(stored.Body, &r.Content); err != nil {
		return nil, err
	}
	return r, nil
}

func decode(body []byte, content any) error { return cbor.Unmarshal(body, content) }

// Next returns the next revision of the record with its present content, for fsm.ChangeVaults.Put.
// It panics if r does not come from a Kind, since forged data would get a valid tag, or if CBOR
// cannot encode T.
func (r *Record[T]) Next() fsm.VaultRecord {
	if !r.isTrusted {
		panic("record: only a new or an authenticated record can be stored")
	}
	body, err := cbor.Marshal(&r.Content)
	if err != nil {
		panic(err)
	}
	next := r.VaultRecord
	next.Revision, next.Body = r.Revision+1, body
	return next
}

// AsRead names the record in Delete or Expect of a fsm.ChangeVaults. That command then fails if the
// record has changed.
func (r *Record[T]) AsRead() []fsm.RecordRevision {
	return []fsm.RecordRevision{{ID: r.ID, Revision: r.Revision}}
}

// ByCaller returns who makes a change, and when.
func ByCaller(c *kms.Call) fsm.Change {
	if apiKey := c.User().APIKey; apiKey != (fsm.ID{}) {
		return fsm.Change{At: fsm.TimeOf(c.Now()), By: kms.FormatID(apiKey)}
	}
	return fsm.Change{At: fsm.TimeOf(c.Now()), By: "tumbler"} // see kms.Service.BeginOwn
}

// Commit gives the records of a change their tags, and proposes it. Check first that a new name is
// free, and that no record needs a deleted one: if the state finds otherwise, the error makes
// kms.Call.Retry start over, so that those checks can tell the user why. A tag vouches for its
// record, so build each one from an authenticated record, or from nothing.
func Commit(c *kms.Call, by fsm.Change, change *fsm.ChangeVaults) error {
	change.By, change.At = by.By, by.At
	err := c.Propose(change)
	if errors.Is(err, fsm.ErrNameTaken) || errors.Is(err, fsm.ErrRecordInUse) {
		return fsm.ErrRecordChanged
	}
	return err
}
