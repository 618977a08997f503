package cryptoki

import (
	"bytes"
	"encoding/binary"
	"maps"
	"slices"
)

// Template is a set of attributes with their values. A Boolean is one byte, 0 or 1. A number is 8
// bytes in big-endian order, on every machine.
type Template map[Attribute][]byte

// Kind says how the value of an attribute is encoded.
type Kind uint8

// Values of Kind.
const (
	KindUnknown Kind = iota // bytes of an attribute that this package does not know
	KindBytes
	KindBool
	KindNumber
	KindNumbers  // a list of numbers
	KindTemplate // a template, as Template.Encode writes it
)

// Kind returns how the value of the attribute is encoded.
func (a Attribute) Kind() Kind { return kinds[a] }

var kinds = func() map[Attribute]Kind {
	all := map[Attribute]Kind{}
	for kind, attributes := range map[Kind][]Attribute{
		KindBool: {
			CKA_TOKEN, CKA_PRIVATE, CKA_TRUSTED, CKA_SENSITIVE, CKA_ENCRYPT, CKA_DECRYPT, CKA_WRAP, CKA_UNWRAP, CKA_SIGN, CKA_SIGN_RECOVER, CKA_VERIFY,
			CKA_VERIFY_RECOVER, CKA_DERIVE, CKA_EXTRACTABLE, CKA_LOCAL, CKA_NEVER_EXTRACTABLE, CKA_ALWAYS_SENSITIVE, CKA_MODIFIABLE, CKA_COPYABLE, CKA_DESTROYABLE,
			CKA_ALWAYS_AUTHENTICATE, CKA_WRAP_WITH_TRUSTED, CKA_IBM_ATTRBOUND, CKA_IBM_USE_AS_DATA,
		},
		KindNumber: {
			CKA_CLASS, CKA_CERTIFICATE_TYPE, CKA_CERTIFICATE_CATEGORY, CKA_JAVA_MIDP_SECURITY_DOMAIN, CKA_NAME_HASH_ALGORITHM, CKA_KEY_TYPE, CKA_MODULUS_BITS,
			CKA_PRIME_BITS, CKA_SUBPRIME_BITS, CKA_VALUE_BITS, CKA_VALUE_LEN, CKA_KEY_GEN_MECHANISM, CKA_PARAMETER_SET,
		},
		KindNumbers:  {CKA_ALLOWED_MECHANISMS},
		KindTemplate: {CKA_WRAP_TEMPLATE, CKA_UNWRAP_TEMPLATE},
		KindBytes: {
			CKA_LABEL, CKA_APPLICATION, CKA_VALUE, CKA_OBJECT_ID, CKA_ISSUER, CKA_SERIAL_NUMBER, CKA_URL, CKA_HASH_OF_SUBJECT_PUBLIC_KEY,
			CKA_HASH_OF_ISSUER_PUBLIC_KEY, CKA_CHECK_VALUE, CKA_SUBJECT, CKA_ID, CKA_START_DATE, CKA_END_DATE, CKA_MODULUS, CKA_PUBLIC_EXPONENT,
			CKA_PRIVATE_EXPONENT, CKA_PRIME_1, CKA_PRIME_2, CKA_EXPONENT_1, CKA_EXPONENT_2, CKA_COEFFICIENT, CKA_PUBLIC_KEY_INFO, CKA_PRIME, CKA_SUBPRIME,
			CKA_BASE, CKA_EC_PARAMS, CKA_EC_POINT, CKA_SEED, CKA_IBM_STRUCT_PARAMS, CKA_UNIQUE_ID,
		},
	} {
		for _, a := range attributes {
			all[a] = kind
		}
	}
	return all
}()

// NumberSize is the size of a number in a Template, in bytes.
const NumberSize = 8

// Bool returns the value of a Boolean attribute.
func Bool(b bool) []byte {
	if b {
		return []byte{1}
	}
	return []byte{0}
}

// Number returns the value of an attribute that is a number.
func Number[N ~uint64 | ~int](n N) []byte { return binary.BigEndian.AppendUint64(nil, uint64(n)) }

// NumberOf returns the number in a value, or 0 if it is none.
func NumberOf(value []byte) uint64 {
	if len(value) != NumberSize {
		return 0
	}
	return binary.BigEndian.Uint64(value)
}

// Has reports whether the template has the attribute.
func (t Template) Has(a Attribute) bool {
	_, ok := t[a]
	return ok
}

// Is reports whether a Boolean attribute is there and true.
func (t Template) Is(a Attribute) bool { return len(t[a]) == 1 && t[a][0] != 0 }

// IsFalse reports whether a Boolean attribute is there and false. For a missing one, Is and IsFalse
// both return false.
func (t Template) IsFalse(a Attribute) bool { return t.Has(a) && !t.Is(a) }

// Number returns an attribute that is a number, or 0 if it is missing.
func (t Template) Number(a Attribute) uint64 { return NumberOf(t[a]) }

// Class returns CKA_CLASS.
func (t Template) Class() Class { return Class(t.Number(CKA_CLASS)) }

// KeyType returns CKA_KEY_TYPE.
func (t Template) KeyType() KeyType { return KeyType(t.Number(CKA_KEY_TYPE)) }

// Inner returns an attribute that is a template. It is empty if the attribute is missing or
// malformed.
func (t Template) Inner(a Attribute) Template {
	inner, _ := DecodeTemplate(t[a]) // Check reports the error
	return inner
}

// With returns a copy of t that also has the attributes of the others. Later values replace earlier
// ones.
func (t Template) With(others ...Template) Template {
	all := make(Template, len(t))
	maps.Copy(all, t)
	for _, other := range others {
		maps.Copy(all, other)
	}
	return all
}

// Only returns a copy of t that has only these attributes.
func (t Template) Only(attributes ...Attribute) Template {
	some := Template{}
	for _, a := range attributes {
		if value, ok := t[a]; ok {
			some[a] = value
		}
	}
	return some
}

// Matches reports whether t has every attribute of wanted, with the same value.
func (t Template) Matches(wanted Template) bool {
	for a, value := range wanted {
		if !t.Has(a) || !bytes.Equal(t[a], value) {
			return false
		}
	}
	return true
}

// Sorted returns the attributes of t in the order of their numbers.
func (t Template) Sorted() []Attribute { return slices.Sorted(maps.Keys(t)) }

// Check returns an error if a value does not fit its attribute, or if the template has an attribute
// of the standard that Tumbler does not know. It allows unknown attributes of vendors, which some
// applications always send.
func (t Template) Check() error { return t.check(MaxNesting) }

// MaxNesting is how deep templates can lie within a template. With 2, a key can say how the keys
// that it unwraps must unwrap others.
const MaxNesting = 2

func (t Template) check(nesting int) error {
	for _, a := range t.Sorted() {
		switch kind, value := a.Kind(), t[a]; {
		case kind == KindUnknown && a < CKA_VENDOR_DEFINED:
			return CKR_ATTRIBUTE_TYPE_INVALID.With("the attribute %#x is not supported", uint64(a))
		case kind == KindBool && (len(value) != 1 || value[0] > 1):
			return CKR_ATTRIBUTE_VALUE_INVALID.With("%v is not a Boolean", a)
		case kind == KindNumber && len(value) != NumberSize, kind == KindNumbers && len(value)%NumberSize != 0:
			return CKR_ATTRIBUTE_VALUE_INVALID.With("%v is not a number", a)
		case kind == KindTemplate && len(value) > 0:
			if err := checkInner(a, value, nesting); err != nil {
				return err
			}
		}
	}
	return nil
}

// checkInner checks the value of an attribute that is a template.
func checkInner(a Attribute, value []byte, nesting int) error {
	inner, err := DecodeTemplate(value)
	if err != nil || nesting == 0 {
		return CKR_ATTRIBUTE_VALUE_INVALID.With("%v is no template, or templates are nested more than %d deep", a, MaxNesting)
	}
	for _, part := range inner.Sorted() {
		switch {
		case slices.Contains(secrets, part): // everybody can read a template
			return CKR_ATTRIBUTE_VALUE_INVALID.With("%v cannot have %v", a, part)
		case a == CKA_UNWRAP_TEMPLATE && part == CKA_TRUSTED && inner.Is(part):
			return CKR_ATTRIBUTE_VALUE_INVALID.With("%v cannot make keys trusted: only the security officer can", a)
		case a == CKA_WRAP_TEMPLATE && part.isDescription():
			return CKR_ATTRIBUTE_VALUE_INVALID.With("%v cannot have %v, since a user can change that", a, part)
		}
	}
	return inner.check(nesting - 1)
}

// encodedHeaderSize is the size of an attribute's number (8 bytes) and the length of its value (4
// bytes).
const encodedHeaderSize = 12

// Encode returns the number, the length and the value of each attribute, in the order of the
// numbers.
func (t Template) Encode() []byte {
	size := 0
	for _, value := range t {
		size += encodedHeaderSize + len(value)
	}
	b := make([]byte, 0, size) // a value may be a key: growing would leave copies
	for _, a := range t.Sorted() {
		b = binary.BigEndian.AppendUint64(b, uint64(a))
		b = binary.BigEndian.AppendUint32(b, uint32(len(t[a])))
		b = append(b, t[a]...)
	}
	return b
}

// DecodeTemplate returns the template that Template.Encode has encoded. Its values share memory
// with b. For other bytes it returns CKR_IBM_BLOB_ERROR.
func DecodeTemplate(b []byte) (Template, error) {
	t := Template{}
	for previous := Attribute(0); len(b) >= encodedHeaderSize; {
		a, end := Attribute(binary.BigEndian.Uint64(b)), encodedHeaderSize+uint64(binary.BigEndian.Uint32(b[8:]))
		if end > uint64(len(b)) || len(t) > 0 && a <= previous {
			break
		}
		t[a], b, previous = b[encodedHeaderSize:end:end], b[end:], a
	}
	if len(b) > 0 {
		return nil, CKR_IBM_BLOB_ERROR.With("the attributes are malformed")
	}
	return t, nil
}
