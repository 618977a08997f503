package kmip

import (
	"errors"
	"fmt"
	"math"
	"time"

	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/internal/format/ttlv"
	"tumbler/internal/service/record"
	"tumbler/kms"
)

// ObjectType is the type of an object, with the number of KMIP.
type ObjectType uint32

// The types that Tumbler stores.
const (
	TypeCertificate ObjectType = 1
	TypeSymmetric   ObjectType = 2
	TypePublic      ObjectType = 3
	TypePrivate     ObjectType = 4
	TypeSecretData  ObjectType = 7
	TypeOpaque      ObjectType = 8
)

// objectTags has the tag of the structure of each type.
var objectTags = map[ObjectType]ttlv.Tag{
	TypeCertificate: ttlv.Certificate, TypeSymmetric: ttlv.SymmetricKey, TypePublic: ttlv.PublicKey,
	TypePrivate: ttlv.PrivateKey, TypeSecretData: ttlv.SecretData, TypeOpaque: ttlv.OpaqueObject,
}

func (t ObjectType) String() string { return objectTags[t].String() }

func (t ObjectType) isKey() bool { return t == TypeSymmetric || t == TypePublic || t == TypePrivate }

// State is the state of an object, with the number of KMIP (section 3.22).
type State uint32

// Values of State.
const (
	PreActive State = iota + 1
	Active
	Deactivated
	Compromised
	Destroyed
	DestroyedCompromised
)

func (s State) String() string {
	return [...]string{"none", "Pre-Active", "Active", "Deactivated", "Compromised", "Destroyed", "Destroyed Compromised"}[s]
}

// Limits of objects.
const (
	MaxObjects   = 1_000_000 // of one adapter, with those that can be restored
	maxValueSize = 64 << 10

	// RestoreTime is how long a destroyed object can be restored. Then it is deleted.
	RestoreTime = 30 * 24 * time.Hour
)

type objectBody struct {
	Shape      []byte `cbor:"1,keyasint"` // the object in TTLV, with an empty value: see valueIn
	Sealed     []byte `cbor:"2,keyasint"` // the value, under version KeyVersion of the root key
	Attributes []byte `cbor:"3,keyasint"` // a Template-Attribute in TTLV
	Created    Change `cbor:"4,keyasint"`
	Updated    Change `cbor:"5,keyasint"`
	Destroyed  Change `cbor:"6,keyasint,omitzero"`
	Stamp      fsm.ID `cbor:"7,keyasint,omitzero"` // see fsm.Lockout.Stamp
}

type object struct {
	*record.Record[objectBody]
	attributes attributes
}

func toObject(r *record.Record[objectBody]) (*object, error) {
	template, err := ttlv.Decode(r.Content.Attributes)
	o := &object{r, make(attributes, len(template.Items))}
	for i, item := range template.Items {
		o.attributes[i] = attributeOf(item)
	}
	return o, err
}

// peek decodes an object without authenticating it. The result cannot be stored.
func peek(stored fsm.VaultRecord) (*object, error) {
	body, err := objectKind.Peek(stored)
	if err != nil {
		return nil, err
	}
	return toObject(&record.Record[objectBody]{VaultRecord: stored, Content: body})
}

// findObject returns an authentic object of an adapter, which may be destroyed.
func findObject(c *kms.Call, adapter fsm.ID, id string) (*object, error) {
	if _, isID := kms.ParseID(id); !isID { // the name of an object's record only sorts it
		return nil, notFound(c, objectKind.Number, id)
	}
	r, err := find(c, objectKind, adapter, id)
	if err != nil {
		return nil, err
	}
	return toObject(r)
}

func (o *object) id() string { return kms.FormatID(o.ID) }

func (o *object) objectType() ObjectType {
	return ObjectType(o.attributes.value(nameObjectType).Enum())
}

func (o *object) isDestroyed() bool { return o.Content.Destroyed.At != 0 }

// hasReached reports whether an attribute has a date that is not in the future. The clock of the
// node that made the last change may be ahead, so it counts too.
func (o *object) hasReached(name string, now time.Time) bool {
	date := o.attributes.value(name)
	return !date.IsAbsent() && date.Int() <= max(now.Unix(), o.Content.Updated.At.Time().Unix())
}

// state follows from the dates, so no node has to act when one of them comes.
// recordlist.OfKMIPObject must agree with it.
func (o *object) state(now time.Time) State {
	switch isCompromised := o.attributes.has(nameCompromiseDate); {
	case o.isDestroyed() && isCompromised:
		return DestroyedCompromised
	case o.isDestroyed():
		return Destroyed
	case isCompromised:
		return Compromised
	case o.hasReached(nameDeactivationDate, now):
		return Deactivated
	case o.hasReached(nameActivationDate, now):
		return Active
	}
	return PreActive
}

// checkUnused returns ErrInUse unless an object was revoked or destroyed. Many clients use keys
// that they never activate.
func checkUnused(id fsm.ID, state State) error {
	if state == PreActive || state == Active {
		return ErrInUse.WithDetail("object %s is %v, so a client may use it", kms.FormatID(id), state)
	}
	return nil
}

// destroyedMark begins the names of the records of destroyed objects, which so follow all others.
const destroyedMark = "~"

func destroyedName(at fsm.Time) string { return fmt.Sprintf("%s%016x", destroyedMark, uint64(at)) }

func liveName(created fsm.Time) string { return fmt.Sprintf("%016x", math.MaxInt64-uint64(created)) }

// eachLiveObject calls visit for each object of an adapter that is not destroyed, the newest first,
// until visit returns false or an error.
func eachLiveObject(view *fsm.View, adapter fsm.ID, visit func(fsm.ID) (bool, error)) error {
	return view.RecordsFrom(fsm.KindKMIPObject, adapter, "", func(name string, id fsm.ID) (bool, error) {
		if name >= destroyedMark {
			return false, nil
		}
		return visit(id)
	})
}

// Next returns the record that stores the object. Its name sorts the newest object first, and
// destroyed ones by their end.
func (o *object) Next() fsm.VaultRecord {
	o.Content.Attributes = ttlv.Structure(ttlv.TemplateAttribute, o.attributes.items()...).Encode()
	if o.isDestroyed() {
		o.Name, o.Terms = destroyedName(o.Content.Destroyed.At)+o.id(), nil
	} else {
		o.Name, o.Terms = liveName(o.Content.Created.At)+o.id(), o.attributes.terms()
	}
	return o.Record.Next()
}

// noteChange records who changes the object.
func (o *object) noteChange(by Change) {
	by.At = max(by.At, o.Content.Updated.At) // see hasReached
	o.Content.Updated = by
	o.attributes.set(nameLastChangeDate, dateOf(by.At))
}

func dateOf(at fsm.Time) ttlv.Item { return ttlv.Date(ttlv.AttributeValue, at.Time().Unix()) }

// valueIn returns the secret part of the structure of an object.
func valueIn(item *ttlv.Item) *ttlv.Item {
	for i, field := range item.Items {
		switch field.Tag {
		case ttlv.KeyBlock, ttlv.KeyValue, ttlv.KeyMaterial, ttlv.Key, ttlv.CertificateValue, ttlv.OpaqueDataValue:
			return valueIn(&item.Items[i])
		}
	}
	return item
}

// rootKeyOf returns a root key, or an error for clients unless it is in one of the states.
func rootKeyOf(c *kms.Call, id fsm.ID, states ...fsm.KeyState) (fsm.Key, error) {
	key, err := c.RootKey(kms.FormatID(id), states...)
	if refusal, ok := errors.AsType[*kms.Error](err); ok && errors.Is(err, kms.ErrKeyState) {
		err = kms.ErrKeyState.WithDetail("the adapter's root %s", refusal.Detail)
	}
	return key, err
}

// withValue calls use with the encrypted value of an object.
func (o *object) withValue(c *kms.Call, use func(*cryptounit.Unit, cryptounit.SealedObject) ([]byte, error)) (out []byte, err error) {
	if err := c.View().CheckConfirmed(o.ID); err != nil {
		return nil, err
	}
	key, err := rootKeyOf(c, o.RootKey, fsm.KeyActive, fsm.KeyDeactivated)
	if err != nil {
		return nil, err
	}
	err = c.WithRootKey(key, o.KeyVersion, func(unit *cryptounit.Unit, root cryptounit.KeyBlob) (err error) {
		out, err = use(unit, cryptounit.SealedObject{Root: root, ID: o.ID, Sealed: o.Content.Sealed})
		return err
	})
	if o.KeyVersion < key.MinVersion { // key may be from a newer view, in which the object was rewrapped
		if now, _ := c.View().VaultRecord(o.ID); now.Revision != o.Revision {
			err = fsm.ErrRecordChanged
		}
	}
	return out, err
}
