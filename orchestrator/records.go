package orchestrator

import (
	"errors"
	"fmt"
	"strconv"

	"github.com/fxamacker/cbor/v2"

	"tumbler/fsm"
	"tumbler/internal/service/record"
	"tumbler/kms"
)

// Entry has what vaults and everything in them have in common. The state contains the numbers of
// all fields: never use one again for something else. Fields without a number are not stored in the
// body of the record.
type Entry struct {
	ID        fsm.ID `cbor:"-"`
	Vault     fsm.ID `cbor:"-"` // for a vault, its own id
	VaultName string `cbor:"-"`
	Name      string `cbor:"-"` // for a key, its label

	Description string     `cbor:"1,keyasint,omitempty"`
	Edition     uint64     `cbor:"2,keyasint"` // grows with each change that somebody has asked for, but not with what is learned about keystores
	Created     fsm.Change `cbor:"3,keyasint"`
	Updated     fsm.Change `cbor:"4,keyasint"`

	revision   uint64 // of the record in the state; 0: it is new
	kekVersion uint32 // see sealedRecord; 0: the record has no sealed value, and no version yet
}

// ETag returns the edition as the value of the header ETag (RFC 9110, section 8.8.3).
func (e *Entry) ETag() string { return strconv.Quote(fmt.Sprint(e.Edition)) }

func (e *Entry) entry() *Entry { return e }

func (e *Entry) asRead() fsm.RecordRevision {
	return fsm.RecordRevision{ID: e.ID, Revision: e.revision}
}

// edited notes a change that somebody has asked for.
func (e *Entry) edited(by fsm.Change) {
	if e.Edition++; e.Edition == 1 {
		e.Created = by
	}
	e.Updated = by
}

// entity is a pointer to something that the state stores as a fsm.VaultRecord.
type entity interface {
	entry() *Entry
	// describe returns the record's kind, the ids of the records that it needs besides its vault,
	// and when Service.Run must look at it; 0: never.
	describe() (kind fsm.RecordKind, uses []fsm.ID, due fsm.Time)
}

// pointerTo is the type constraint for a *T that implements entity. With it, a generic function
// can allocate a T and call the methods of entity on it.
type pointerTo[T any] interface {
	*T
	entity
}

func kindOf(r entity) fsm.RecordKind {
	kind, _, _ := r.describe()
	return kind
}

var kindNames = map[fsm.RecordKind]string{
	fsm.KindVault: "vault", fsm.KindKeystore: "keystore", fsm.KindTemplate: "template", fsm.KindManagedKey: "managed key", fsm.KindApproval: "approval",
}

// encode returns the next revision of a record, without its tag.
func encode(r entity) (fsm.VaultRecord, error) {
	e := r.entry()
	out := fsm.VaultRecord{ID: e.ID, Vault: e.Vault, Name: e.Name, Revision: e.revision + 1, KeyVersion: fsm.StoredVersion(e.kekVersion)}
	if out.Kind, out.Uses, out.Due = r.describe(); out.Kind == fsm.KindVault {
		out.Vault = fsm.ID{}
	}
	var err error
	out.Body, err = cbor.Marshal(r)
	return out, err
}

// kindFor returns the kind of the records that store a T.
func kindFor[T any, P pointerTo[T]]() record.Kind[T] {
	return record.Kind[T]{Number: kindOf(P(new(T)))}
}

// entityOf returns the content of a record with a complete Entry.
func entityOf[T any, P pointerTo[T]](r *record.Record[T]) P {
	loaded := P(new(r.Content)) // a copy, so that long lists do not keep the encoded bodies
	e := loaded.entry()
	e.ID, e.Vault, e.Name, e.revision, e.kekVersion = r.ID, r.Vault, r.Name, r.Revision, max(1, r.KeyVersion)
	if _, isVault := any(loaded).(*Vault); isVault {
		e.Vault = r.ID
	}
	return loaded
}

// loadAll returns the authentic records with these ids. It leaves out ids that do not exist, or
// that belong to another kind.
func loadAll[T any, P pointerTo[T]](c *call, ids []fsm.ID) (all []P, _ error) {
	add := func(r *record.Record[T]) { all = append(all, entityOf[T, P](r)) }
	if err := kindFor[T, P]().Each(c.ctx, c.Call, ids, add); err != nil {
		return nil, err
	}
	return all, nil
}

// load returns one authentic record, or ErrNotFound.
func load[T any, P pointerTo[T]](c *call, id fsm.ID) (P, error) {
	all, err := loadAll[T, P](c, []fsm.ID{id})
	if len(all) == 0 {
		return nil, notFoundUnless(err, kindOf(P(new(T))), kms.FormatID(id))
	}
	return all[0], nil
}

// notFoundUnless returns err if it is not nil, and otherwise ErrNotFound.
func notFoundUnless(err error, kind fsm.RecordKind, id string) error {
	if err != nil {
		return err
	}
	return ErrNotFound.WithDetail("there is no %s with the id %.40q for the roles of this API key", kindNames[kind], id)
}

// loadVisible returns a record whose id the caller has given. If the caller may not read its vault,
// the error is the same as for a record that does not exist.
func loadVisible[T any, P pointerTo[T]](c *call, text string) (P, error) {
	id, _ := kms.ParseID(text) // no record has the id 0
	all, err := loadAll[T, P](c, []fsm.ID{id})
	if len(all) == 0 || !c.Allows(kms.ActionReadVault, all[0].entry().Vault) {
		return nil, notFoundUnless(err, kindOf(P(new(T))), text)
	}
	return all[0], nil
}

// loadByName returns the authentic record with a name in a vault, or ErrNotFound.
func loadByName[T any, P pointerTo[T]](c *call, vault *Vault, name string) (P, error) {
	kind := kindFor[T, P]()
	r, err := kind.ByName(c.Call, vault.ID, name)
	if errors.Is(err, record.ErrNotFound) {
		return nil, ErrNotFound.WithDetail("the vault %q has no %s %.100q", vault.Name, kindNames[kind.Number], name)
	} else if err != nil {
		return nil, err
	}
	return entityOf[T, P](r), nil
}

// loadIn returns the records of one kind in a vault, in the order of their names.
func loadIn[T any, P pointerTo[T]](c *call, vault fsm.ID) (all []P, _ error) {
	add := func(r *record.Record[T]) { all = append(all, entityOf[T, P](r)) }
	if err := kindFor[T, P]().EachIn(c.ctx, c.Call, vault, add); err != nil {
		return nil, err
	}
	return all, nil
}

// changes are what one command of the log does. See fsm.ChangeVaults.
type changes struct {
	put, remove, expect []entity
	kek                 *fsm.CreateKey
}

// commit proposes the changes.
func (c *call) commit(ch changes) error {
	command := new(fsm.ChangeVaults)
	if ch.kek != nil {
		command.Keys = []*fsm.CreateKey{ch.kek}
	}
	for _, r := range ch.put {
		if _, ok := r.(sealedRecord); ok && r.entry().kekVersion == 0 {
			kek, err := c.View().Key(r.entry().Vault)
			if err != nil {
				return err
			}
			r.entry().kekVersion = kek.CurrentVersion().Number
		}
		encoded, err := encode(r)
		if err != nil {
			return err
		}
		command.Put = append(command.Put, encoded)
	}
	for _, r := range ch.remove {
		command.Delete = append(command.Delete, r.entry().asRead())
	}
	for _, r := range ch.expect {
		command.Expect = append(command.Expect, r.entry().asRead())
	}
	return record.Commit(c.Call, c.change(), command)
}
