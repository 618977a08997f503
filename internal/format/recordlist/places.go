package recordlist

import (
	"encoding/binary"
	"slices"
	"time"

	"github.com/fxamacker/cbor/v2"

	"tumbler/internal/format/ttlv"
)

// Place says that a record is in a list.
type Place struct {
	By    By
	Value Value
	Time  string // comes before the name in the record's position
}

// bodyMode names the options that decide whether a body is malformed, so that the places do not
// depend on the library's defaults. DecMode fails only for invalid options.
var bodyMode, _ = cbor.DecOptions{
	DupMapKey: cbor.DupMapKeyQuiet, IndefLength: cbor.IndefLengthForbidden, TagsMd: cbor.TagsForbidden,
	UTF8: cbor.UTF8DecodeInvalid, ExtraReturnErrors: cbor.ExtraDecErrorNone,
	MaxNestedLevels: 32, MaxArrayElements: 1 << 17, MaxMapPairs: 1 << 17,
}.DecMode()

// peek returns the fields of a body that T has. A malformed body has none.
func peek[T any](body []byte) (fields T) {
	if bodyMode.Unmarshal(body, &fields) != nil {
		return *new(T)
	}
	return fields
}

type change struct {
	At int64 `cbor:"1,keyasint"`
}

// vaultEntry has fields of orchestrator.Entry.
type vaultEntry struct {
	Created change `cbor:"3,keyasint"`
	Updated change `cbor:"4,keyasint"`
}

func (e vaultEntry) places() []Place {
	return []Place{
		{By: Created, Time: atNanosecond(e.Created.At)},
		{By: Updated, Time: atNanosecond(e.Updated.At)},
	}
}

// OfVaultEntry returns the places of a keystore or an approval with this body.
func OfVaultEntry(body []byte) []Place { return peek[vaultEntry](body).places() }

// template has fields of orchestrator.Template.
type template struct {
	vaultEntry
	Types []string `cbor:"11,keyasint"`
}

// OfTemplate returns the places of a template with this body.
func OfTemplate(body []byte) []Place {
	t := peek[template](body)
	if slices.Contains(t.Types, "shadow") {
		return t.places()
	}
	return append(t.places(), Place{By: Exposed})
}

// managedKey has fields of orchestrator.Key.
type managedKey struct {
	vaultEntry
	Template   Value        `cbor:"10,keyasint"`
	State      string       `cbor:"13,keyasint"`
	Expiration int64        `cbor:"16,keyasint"`
	Versions   []keyVersion `cbor:"18,keyasint"`
	InUse      uint32       `cbor:"21,keyasint"`
	Copies     []keyCopy    `cbor:"22,keyasint"`
}

type keyVersion struct {
	Deactivated bool `cbor:"4,keyasint"`
}

type keyCopy struct {
	Keystore Value  `cbor:"1,keyasint"`
	Pending  bool   `cbor:"4,keyasint"`
	Failures uint32 `cbor:"6,keyasint"`
	InSync   bool   `cbor:"8,keyasint"`
}

// OfManagedKey returns the places of a managed key with this body. None is there twice.
func OfManagedKey(body []byte) []Place {
	k := peek[managedKey](body)
	hasVersion := k.InUse > 0 && k.InUse <= uint32(len(k.Versions))
	if k.State == "active" && hasVersion && k.Versions[k.InUse-1].Deactivated {
		k.State = "deactivated"
	}
	places := append(k.places(), Place{By: Expiration, Time: atNanosecond(k.Expiration)},
		Place{By: State, Value: Digest(k.State)}, Place{By: Template, Value: k.Template})
	for _, held := range k.Copies {
		if place := (Place{By: Keystore, Value: held.Keystore}); !slices.Contains(places, place) {
			places = append(places, place)
		}
	}
	if slices.ContainsFunc(k.Copies, func(held keyCopy) bool { return held.Pending }) {
		places = append(places, Place{By: Pending})
	}
	if slices.ContainsFunc(k.Copies, func(held keyCopy) bool { return !held.InSync || held.Failures > 0 }) {
		return append(places, Place{By: OutOfSync})
	}
	return append(places, Place{By: InSync})
}

// object has a field of the body of a PKCS #11 object.
type object struct {
	Attributes map[uint64][]byte `cbor:"2,keyasint"`
}

// The attributes of PKCS #11 by which applications search.
const (
	ckaClass   = 0x000
	ckaPrivate = 0x002
	ckaLabel   = 0x003
	ckaID      = 0x102
)

// AttributeValues returns the values of the lists that have every object with these attributes.
// With isPublic, one of them is zero: that list has the objects that need no login.
func AttributeValues[A ~uint64](attributes map[A][]byte, isPublic bool) (values []Value) {
	for _, a := range []A{ckaID, ckaLabel, ckaClass} {
		if value, has := attributes[a]; has {
			values = append(values, Digest(string(binary.BigEndian.AppendUint64(nil, uint64(a)))+string(value)))
		}
	}
	if isPublic {
		values = append(values, Value{})
	}
	return values
}

// OfObject returns the places of a PKCS #11 object with this body.
func OfObject(body []byte) (places []Place) {
	attributes := peek[object](body).Attributes
	private := attributes[ckaPrivate]
	for _, value := range AttributeValues(attributes, len(private) != 1 || private[0] == 0) {
		places = append(places, Place{By: Attribute, Value: value})
	}
	return places
}

// kmipObject has fields of the body of a KMIP object.
type kmipObject struct {
	Attributes []byte `cbor:"3,keyasint"`
	Updated    change `cbor:"5,keyasint"`
	Destroyed  change `cbor:"6,keyasint"`
}

// states returns the state at the object's last change, and those that its dates bring later.
func (o kmipObject) states() []uint32 {
	const preActive, active, deactivated, compromised = 1, 2, 3, 4
	template, err := ttlv.Decode(o.Attributes)
	if err != nil || o.Destroyed.At != 0 {
		return nil
	}
	stateAfter := map[string]uint32{"Activation Date": active, "Deactivation Date": deactivated, "Compromise Date": compromised}
	states, reached := []uint32{preActive}, uint32(preActive)
	for _, a := range template.Items {
		state := stateAfter[a.Field(ttlv.AttributeName).Text()]
		if state == 0 || slices.Contains(states, state) {
			continue
		}
		states = append(states, state)
		if state == compromised || a.Field(ttlv.AttributeValue).Int() <= time.Unix(0, o.Updated.At).Unix() {
			reached = max(reached, state)
		}
	}
	return slices.DeleteFunc(states, func(state uint32) bool { return state < reached })
}

// KMIPState returns the value of the list of the KMIP objects that can have a state (KMIP 1.4,
// section 3.22). The list with the value zero has the objects that are in several of those lists.
func KMIPState(state uint32) Value {
	value := Value{1}
	binary.BigEndian.PutUint32(value[1:], state)
	return value
}

// OfKMIPObject returns the places of a KMIP object with this body. A destroyed object has none.
func OfKMIPObject(body []byte) (places []Place) {
	for _, state := range peek[kmipObject](body).states() {
		places = append(places, Place{By: Attribute, Value: KMIPState(state)})
	}
	if len(places) > 1 {
		places = append(places, Place{By: Attribute})
	}
	return places
}
