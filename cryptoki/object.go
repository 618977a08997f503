package cryptoki

import (
	"bytes"
	"slices"
)

// This file has the rules for objects (PKCS #11, chapter 4). They are the same for objects that the
// cluster stores, and for those in an application's memory.

// Uses are the Boolean attributes that allow a key to do something.
var Uses = []Attribute{CKA_ENCRYPT, CKA_DECRYPT, CKA_SIGN, CKA_VERIFY, CKA_WRAP, CKA_UNWRAP, CKA_DERIVE, CKA_IBM_USE_AS_DATA}

// Restrictions has the attributes that limit an object, each with its stricter value. A change of
// an object can give them only that value.
var Restrictions = func() Template {
	t := Template{
		CKA_SENSITIVE: Bool(true), CKA_EXTRACTABLE: Bool(false), CKA_MODIFIABLE: Bool(false), CKA_COPYABLE: Bool(false), CKA_DESTROYABLE: Bool(false),
		CKA_WRAP_WITH_TRUSTED: Bool(true),
	}
	for _, use := range Uses {
		t[use] = Bool(false)
	}
	return t
}()

// descriptions are the attributes that an application can change freely.
var descriptions = []Attribute{
	CKA_LABEL, CKA_ID, CKA_SUBJECT, CKA_START_DATE, CKA_END_DATE, CKA_APPLICATION, CKA_OBJECT_ID, CKA_ISSUER, CKA_SERIAL_NUMBER,
}

func (a Attribute) isDescription() bool {
	return slices.Contains(descriptions, a) || a >= CKA_VENDOR_DEFINED && a.Kind() == KindUnknown
}

// secrets are the attributes with the secret values of a private or secret key.
var secrets = []Attribute{CKA_VALUE, CKA_PRIVATE_EXPONENT, CKA_PRIME_1, CKA_PRIME_2, CKA_EXPONENT_1, CKA_EXPONENT_2, CKA_COEFFICIENT, CKA_SEED}

// MayBeSecret reports whether the attribute is a secret value of some keys.
func (a Attribute) MayBeSecret() bool { return slices.Contains(secrets, a) }

// IsSecret reports whether an attribute of this object is stored only in a blob, under the master
// key.
func (t Template) IsSecret(a Attribute) bool {
	if t.Class() == CKO_DATA {
		return a == CKA_VALUE && t.Is(CKA_PRIVATE)
	}
	return (t.Class() == CKO_PRIVATE_KEY || t.Class() == CKO_SECRET_KEY) && slices.Contains(secrets, a)
}

// IsKey reports whether the object is a key, or domain parameters for keys.
func (t Template) IsKey() bool {
	return slices.Contains([]Class{CKO_PUBLIC_KEY, CKO_PRIVATE_KEY, CKO_SECRET_KEY, CKO_DOMAIN_PARAMETERS}, t.Class())
}

// NeedsBlob reports whether the object has a blob: it is a key, or private data.
func (t Template) NeedsBlob() bool { return t.IsKey() || t.IsSecret(CKA_VALUE) }

// NewObject returns all attributes of a new object. asked is the application's template. bound has
// the attributes of the object's blob, as the crypto unit reports them, and is nil for an object
// without a blob. The result has no secret values.
func NewObject(asked, bound Template) (Template, error) {
	if err := asked.Check(); err != nil {
		return nil, err
	}
	all, yes, no := asked.With(bound), Bool(true), Bool(false)
	t := Template{CKA_TOKEN: no, CKA_PRIVATE: no, CKA_LABEL: nil, CKA_MODIFIABLE: yes, CKA_COPYABLE: yes, CKA_DESTROYABLE: yes}
	switch class := all.Class(); {
	case !all.Has(CKA_CLASS):
		return nil, CKR_TEMPLATE_INCOMPLETE.With("CKA_CLASS is missing")
	case all.Is(CKA_TRUSTED) && (!all.Is(CKA_TOKEN) || class == CKO_DATA): // the token knows who has logged in
		return nil, CKR_ATTRIBUTE_READ_ONLY.With("only the security officer sets CKA_TRUSTED, on keys and certificates of the token")
	case all.Has(CKA_UNIQUE_ID):
		return nil, CKR_ATTRIBUTE_READ_ONLY.With("CKA_UNIQUE_ID cannot be set")
	case all.NeedsBlob() != (bound != nil):
		return nil, CKR_TEMPLATE_INCONSISTENT.With("keys and private data need a blob, and other objects have none")
	case all.IsKey():
		t = t.With(Template{CKA_ID: nil, CKA_SUBJECT: nil, CKA_START_DATE: nil, CKA_END_DATE: nil, CKA_TRUSTED: no, CKA_PRIVATE: Bool(all.IsSecret(CKA_VALUE))})
		t[CKA_SIGN_RECOVER], t[CKA_VERIFY_RECOVER] = no, no // no mechanism has these functions
		for _, a := range []Attribute{CKA_WRAP_WITH_TRUSTED, CKA_ALWAYS_AUTHENTICATE} {
			all[a] = Bool(bound.Is(a))
		}
		if value, ok := asked[CKA_CHECK_VALUE]; ok && len(value) == 0 { // PKCS #11, section 4.10
			all[CKA_CHECK_VALUE] = nil
		}
		for a := range asked { // the unit alone says what the key is
			if !bound.Has(a) && !t.Has(a) && !a.isDescription() && a.Kind() != KindBool {
				delete(all, a)
			}
		}
	case class == CKO_DATA:
		t = t.With(Template{CKA_APPLICATION: nil, CKA_OBJECT_ID: nil, CKA_VALUE: nil})
	case class != CKO_CERTIFICATE:
		return nil, CKR_ATTRIBUTE_VALUE_INVALID.With("objects of the class %#x are not supported", uint64(class))
	case !all.Has(CKA_VALUE) || !all.Has(CKA_CERTIFICATE_TYPE):
		return nil, CKR_TEMPLATE_INCOMPLETE.With("a certificate needs CKA_VALUE and CKA_CERTIFICATE_TYPE")
	default:
		t = t.With(Template{
			CKA_ID: nil, CKA_SUBJECT: nil, CKA_ISSUER: nil, CKA_SERIAL_NUMBER: nil, CKA_START_DATE: nil, CKA_END_DATE: nil, CKA_TRUSTED: no,
			CKA_CERTIFICATE_CATEGORY: Number(0),
		})
	}
	t = t.With(all)
	for _, a := range secrets {
		if t.IsSecret(a) {
			delete(t, a)
		}
	}
	return t, nil
}

// WithDefaults returns the attributes of an object, and those that PKCS #11 gives its class but
// that are stored only if an application sets them.
func (t Template) WithDefaults() Template { return unstoredDefaults[t.Class()].With(t) }

var unstoredDefaults = map[Class]Template{
	CKO_CERTIFICATE: {
		CKA_URL: nil, CKA_HASH_OF_SUBJECT_PUBLIC_KEY: nil, CKA_HASH_OF_ISSUER_PUBLIC_KEY: nil, CKA_PUBLIC_KEY_INFO: nil,
		CKA_JAVA_MIDP_SECURITY_DOMAIN: Number(0), CKA_NAME_HASH_ALGORITHM: Number(0x220), // CKM_SHA_1
	},
	CKO_PUBLIC_KEY:  {CKA_WRAP_TEMPLATE: nil},
	CKO_PRIVATE_KEY: {CKA_UNWRAP_TEMPLATE: nil},
	CKO_SECRET_KEY:  {CKA_WRAP_TEMPLATE: nil, CKA_UNWRAP_TEMPLATE: nil},
}

// CheckDescriptions returns an error if t describes an object of this class in a way that PKCS #11
// does not allow. NewObject and Changed accept that, since programs may rely on it.
func (t Template) CheckDescriptions(class Class) error {
	const dateSize = 8
	for _, a := range t.Only(descriptions...).Sorted() {
		switch value := t[a]; {
		case a == CKA_SUBJECT && class == CKO_CERTIFICATE && len(value) == 0:
			return CKR_TEMPLATE_INCOMPLETE.With("a certificate needs CKA_SUBJECT")
		case len(value) == 0:
		case a == CKA_SUBJECT && class == CKO_DATA, (a == CKA_ISSUER || a == CKA_SERIAL_NUMBER) && class != CKO_CERTIFICATE,
			(a == CKA_APPLICATION || a == CKA_OBJECT_ID) && class != CKO_DATA:
			return CKR_ATTRIBUTE_TYPE_INVALID.With("an object of the class %v has no %v", class, a)
		case (a == CKA_START_DATE || a == CKA_END_DATE) && len(value) != dateSize:
			return CKR_ATTRIBUTE_VALUE_INVALID.With("%v must be empty, or have the form YYYYMMDD", a)
		}
	}
	return nil
}

// Changed returns the attributes of an object after a change. A change can replace the description
// of the object, and add Restrictions. It never widens what the object can do, except by
// CKA_TRUSTED: the token lets only its security officer change that.
func (t Template) Changed(change Template) (Template, error) {
	if t.IsFalse(CKA_MODIFIABLE) {
		return nil, CKR_ACTION_PROHIBITED.With("the object cannot be changed, since CKA_MODIFIABLE is false")
	}
	return t.narrowed(change)
}

// Copied returns the attributes of a copy of an object. Besides what Changed allows, the copy may
// be private, or a token object.
func (t Template) Copied(change Template) (Template, error) {
	if t.IsFalse(CKA_COPYABLE) {
		return nil, CKR_ACTION_PROHIBITED.With("the object cannot be copied, since CKA_COPYABLE is false")
	}
	for _, a := range []Attribute{CKA_TOKEN, CKA_PRIVATE} {
		if change.Is(a) {
			t = t.With(change.Only(a))
		}
	}
	return t.narrowed(change)
}

func (t Template) narrowed(change Template) (Template, error) {
	if err := change.Check(); err != nil {
		return nil, err
	}
	for _, a := range change.Sorted() {
		switch value := change[a]; {
		case t.Has(a) && bytes.Equal(t[a], value), a.isDescription(), Restrictions.Has(a) && bytes.Equal(Restrictions[a], value):
		case a == CKA_VALUE && t.Class() == CKO_DATA && t.Has(a):
		case a == CKA_TRUSTED && t.IsKey(): // a user may know the key, have a copy that decrypts, or have replaced the object
			return nil, CKR_ATTRIBUTE_READ_ONLY.With("a key gets CKA_TRUSTED only when the security officer imports or makes it, and keeps it")
		case a == CKA_TRUSTED && t.Has(a) && (t.Is(CKA_TOKEN) || !change.Is(a)):
		case Restrictions.Has(a):
			return nil, CKR_ATTRIBUTE_READ_ONLY.With("%v can only become stricter", a)
		default:
			return nil, CKR_ATTRIBUTE_READ_ONLY.With("%v cannot be changed", a)
		}
	}
	return t.With(change), nil
}
