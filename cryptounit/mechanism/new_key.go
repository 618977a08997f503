package mechanism

import (
	"bytes"
	"slices"

	ck "tumbler/cryptoki"
)

// This file turns a template into the attributes of a new key. A template is obeyed or refused.

// notGenerated is the origin of a key that was imported, unwrapped or derived
// (CK_UNAVAILABLE_INFORMATION).
const notGenerated = ^uint64(0)

// newKey returns the key that has these components, which include its class and type, and the
// restrictions that a template asks for. origin is the mechanism that has generated the components,
// or notGenerated.
//
// A key is sensitive and not extractable unless the template says otherwise. If the template sets
// no use to true, the key gets all uses of its type that the template does not set to false.
func newKey(asked, components ck.Template, origin uint64) (*Key, error) {
	if err := checkTemplate(asked, components.Class(), origin); err != nil {
		return nil, err
	}
	kind, isGenerated, isBound := keyTypes[components.KeyType()], origin != notGenerated, asked.Is(ck.CKA_IBM_ATTRBOUND)
	t := components.Only(append([]ck.Attribute{ck.CKA_CLASS, ck.CKA_KEY_TYPE}, kind.components[components.Class()]...)...).With(ck.Template{
		ck.CKA_LOCAL: ck.Bool(isGenerated), ck.CKA_KEY_GEN_MECHANISM: ck.Number(origin), ck.CKA_MODIFIABLE: ck.Bool(!asked.IsFalse(ck.CKA_MODIFIABLE)),
		ck.CKA_IBM_ATTRBOUND: ck.Bool(isBound), ck.CKA_ALLOWED_MECHANISMS: asked[ck.CKA_ALLOWED_MECHANISMS],
	})
	namesUses := slices.ContainsFunc(ck.Uses, asked.Is)
	for _, use := range ck.Uses {
		byDefault := !namesUses && !asked.Has(use) && slices.Contains(kind.uses, use)
		t[use] = ck.Bool(slices.Contains(usesOfClass[t.Class()], use) && (asked.Is(use) || byDefault))
	}
	if isBound {
		t[ck.CKA_IBM_USE_AS_DATA] = ck.Bool(false) // with DigestKey a caller could compute the key of an attribute-bound wrap
	}
	if t.IsSecret(ck.CKA_VALUE) {
		isSensitive, isExtractable := !asked.IsFalse(ck.CKA_SENSITIVE), asked.Is(ck.CKA_EXTRACTABLE)
		t[ck.CKA_SENSITIVE], t[ck.CKA_ALWAYS_SENSITIVE] = ck.Bool(isSensitive), ck.Bool(isSensitive && isGenerated)
		t[ck.CKA_EXTRACTABLE], t[ck.CKA_NEVER_EXTRACTABLE] = ck.Bool(isExtractable), ck.Bool(!isExtractable && isGenerated)
	}
	for a, value := range asked.Only(optionalRestrictions[t.Class()]...) {
		if a.Kind() == ck.KindTemplate && len(value) > 0 || asked.Is(a) {
			t[a] = value
		}
	}
	k, err := load(t)
	if err == nil {
		err = k.checkObeyed(asked)
	}
	if err != nil {
		return nil, err
	}
	return k, nil
}

// optionalRestrictions has the attributes that are sealed with a key only if they restrict it.
var optionalRestrictions = map[ck.Class][]ck.Attribute{
	ck.CKO_PUBLIC_KEY:  {ck.CKA_WRAP_TEMPLATE},
	ck.CKO_PRIVATE_KEY: {ck.CKA_WRAP_WITH_TRUSTED, ck.CKA_UNWRAP_TEMPLATE, ck.CKA_ALWAYS_AUTHENTICATE},
	ck.CKO_SECRET_KEY:  {ck.CKA_WRAP_WITH_TRUSTED, ck.CKA_UNWRAP_TEMPLATE, ck.CKA_WRAP_TEMPLATE},
}

// checkTemplate returns an error if a template for a new key is malformed, or asks for something
// that the unit would not enforce.
func checkTemplate(asked ck.Template, class ck.Class, origin uint64) error {
	if err := asked.Check(); err != nil {
		return err
	}
	for _, a := range asked.Sorted() {
		isOptional := a == ck.CKA_WRAP_WITH_TRUSTED || a == ck.CKA_ALWAYS_AUTHENTICATE || a.Kind() == ck.KindTemplate
		switch {
		case isZero(asked[a]):
		case a == ck.CKA_TRUSTED:
			return invalidKey("only the security officer sets CKA_TRUSTED, on objects of the token")
		case isOptional && !slices.Contains(optionalRestrictions[class], a):
			return invalidKey("a key of the class %v cannot have %v", class, a)
		case unenforced[a] != "":
			return invalidKey("%s is not supported, so it would not restrict the key", unenforced[a])
		}
	}
	switch {
	case asked.Is(ck.CKA_IBM_ATTRBOUND) && class != ck.CKO_PUBLIC_KEY && (asked.IsFalse(ck.CKA_SENSITIVE) || asked.Is(ck.CKA_IBM_USE_AS_DATA)):
		return ck.CKR_TEMPLATE_INCONSISTENT.With("a key with CKA_IBM_ATTRBOUND is sensitive, and cannot have CKA_IBM_USE_AS_DATA")
	case asked.Has(ck.CKA_CLASS) && asked.Class() != class:
		return ck.CKR_TEMPLATE_INCONSISTENT.With("CKA_CLASS must be %v", class)
	case asked.Is(ck.CKA_IBM_ATTRBOUND) && origin == notGenerated && class != ck.CKO_PUBLIC_KEY:
		return ck.CKR_TEMPLATE_INCONSISTENT.With("only a generated key can have CKA_IBM_ATTRBOUND, since somebody may know any other")
	}
	return nil
}

// unenforced has the attributes with which EP11 restricts a key, and which the unit does not know.
var unenforced = map[ck.Attribute]string{0x80010003: "CKA_IBM_RETAINKEY", 0x80010006: "CKA_IBM_CV", 0x8001000a: "CKA_IBM_STD_COMPLIANCE1"}

var (
	// history has the attributes that say where a key comes from.
	history = []ck.Attribute{ck.CKA_LOCAL, ck.CKA_ALWAYS_SENSITIVE, ck.CKA_NEVER_EXTRACTABLE, ck.CKA_KEY_GEN_MECHANISM}
	// properties has the attributes that are part of a key, or follow from it.
	properties = []ck.Attribute{
		ck.CKA_VALUE, ck.CKA_VALUE_LEN, ck.CKA_MODULUS, ck.CKA_MODULUS_BITS, ck.CKA_PUBLIC_EXPONENT, ck.CKA_EC_PARAMS, ck.CKA_EC_POINT,
		ck.CKA_PRIME, ck.CKA_BASE, ck.CKA_PRIME_BITS, ck.CKA_PARAMETER_SET,
	}
)

// checkObeyed returns an error if a template says something about a new key that is not true. It
// compares no secret value, since the caller could then test guesses.
func (k *Key) checkObeyed(asked ck.Template) error {
	actual := k.attributes.With(k.computed)
	for _, a := range asked.Sorted() {
		switch value := asked[a]; {
		case len(value) == 0:
		case actual.IsSecret(a):
			return ck.CKR_TEMPLATE_INCONSISTENT.With("the key would not get this %v: import a key to choose its value", a)
		case a == ck.CKA_CHECK_VALUE && !actual.Has(a):
			return invalidKey("only secret keys have CKA_CHECK_VALUE, and in strict FIPS mode only those of AES: leave it out")
		case a == ck.CKA_CHECK_VALUE && !bytes.Equal(value, actual[a]):
			return invalidKey("CKA_CHECK_VALUE does not belong to this key")
		case slices.Contains(history, a) && actual.Has(a) && !bytes.Equal(value, actual[a]):
			return ck.CKR_ATTRIBUTE_READ_ONLY.With("%v follows from how the key is made, and cannot be set", a)
		case a == ck.CKA_KEY_TYPE && asked.KeyType() != actual.KeyType() && (curveOf(actual) == nil || !slices.Contains(allCurveKeys.Types, asked.KeyType())),
			slices.Contains(properties, a) && !hasProperty(actual, a, value):
			return ck.CKR_TEMPLATE_INCONSISTENT.With("this %v does not belong to the key, which has the type %v", a, actual.KeyType())
		}
	}
	return nil
}

// hasProperty reports whether value is a spelling of one of a key's properties. The number 0 leaves
// the property open.
func hasProperty(key ck.Template, a ck.Attribute, value []byte) bool {
	switch c := curveOf(key); {
	case c != nil && a == ck.CKA_EC_PARAMS:
		return curveOf(ck.Template{a: value}) == c
	case c != nil && a == ck.CKA_EC_POINT:
		return bytes.Equal(c.point(value), c.point(key[a]))
	case a == ck.CKA_VALUE_LEN && key.Class() == ck.CKO_PRIVATE_KEY: // Unwrap compares it with the size of the encoded key
		return true
	}
	return isZero(value) || bytes.Equal(bytes.TrimLeft(value, "\x00"), bytes.TrimLeft(key[a], "\x00"))
}

func isZero(value []byte) bool { return len(bytes.TrimLeft(value, "\x00")) == 0 }
