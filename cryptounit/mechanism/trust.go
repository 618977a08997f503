package mechanism

import (
	"bytes"
	"maps"
	"slices"

	ck "tumbler/cryptoki"
	"tumbler/internal/keywrap"
)

// This file has the rules by which keys move without being readable: CKA_TRUSTED,
// CKA_WRAP_WITH_TRUSTED, CKA_WRAP_TEMPLATE and CKA_UNWRAP_TEMPLATE (PKCS #11, sections 4.8 to
// 4.10).

// TokenOfKey is no attribute of PKCS #11. For Key.InObject it has the id of the object's token.
const TokenOfKey = ^ck.Attribute(0)

// InObject returns the key of a token's object, for Wrap and Unwrap. object has the attributes that
// are not sealed with the key, such as CKA_TRUSTED and TokenOfKey. It is nil for a held key.
func (k *Key) InObject(object ck.Template) *Key {
	stored := *k
	stored.object = object
	return &stored
}

func (k *Key) isIn(token []byte) bool {
	return len(token) > 0 && bytes.Equal(k.object[TokenOfKey], token)
}

// guardedWraps are OAEP and AES key wrap. With the other mechanisms a caller can learn a wrapped
// key from errors about its padding, or by wrapping a known key with the same iv.
var guardedWraps = []uint64{0x0009, 0x2109, 0x210a, 0x210b}

func checkGuardedWrap(m ck.Mechanism, reason ck.Attribute) error {
	if !slices.Contains(guardedWraps, m.Type) {
		return ck.CKR_MECHANISM_INVALID.With("a key with %v works only with CKM_RSA_PKCS_OAEP and AES key wrap", reason)
	}
	if iv := keywrap.DefaultIV(); len(m.Value) > 0 && !bytes.Equal(m.Value, iv[:]) { // with the iv of RFC 5649, bytes of the key would count as padding
		return badParameter("a key with %v works only with the default iv", reason)
	}
	return nil
}

// checkWrapRules returns an error unless the attributes of both keys allow a wrap.
func checkWrapRules(m ck.Mechanism, key, kek *Key) error {
	isTrusted := kek.object.Is(ck.CKA_TRUSTED)
	switch {
	case key.attributes.Is(ck.CKA_WRAP_WITH_TRUSTED) && (!isTrusted || !key.isIn(kek.object[TokenOfKey])):
		// The caller may be the security officer of another token.
		return ck.CKR_KEY_NOT_WRAPPABLE.With("the key has CKA_WRAP_WITH_TRUSTED: it must be in one token with a wrapping key that has CKA_TRUSTED")
	case key.object.Is(ck.CKA_TRUSTED) && kek.attributes.Class() != ck.CKO_PUBLIC_KEY:
		// It would arrive as an ordinary key, and could decrypt the keys that it has wrapped.
		return ck.CKR_KEY_NOT_WRAPPABLE.With("a trusted key is wrapped only with a trusted public key")
	}
	wanted, actual := kek.attributes.Inner(ck.CKA_WRAP_TEMPLATE), key.object.With(key.Attributes())
	for _, a := range wanted.Sorted() {
		isEqual := bytes.Equal(wanted[a], actual[a]) || a.Kind() == ck.KindBool && wanted.Is(a) == actual.Is(a)
		if !isEqual {
			return ck.CKR_KEY_NOT_WRAPPABLE.With("%v of the key differs from the wrapping key's CKA_WRAP_TEMPLATE", a)
		}
	}
	if isTrusted {
		return checkGuardedWrap(m, ck.CKA_TRUSTED)
	}
	return nil
}

// withUnwrapTemplate returns a caller's template with the attributes that kek gives every key that
// it unwraps. It returns an error if they contradict each other.
func withUnwrapTemplate(m ck.Mechanism, kek *Key, asked ck.Template) (ck.Template, error) {
	forced := kek.unwrapTemplate()
	if len(forced) == 0 {
		return asked, nil
	}
	for _, a := range forced.Sorted() {
		if asked.Has(a) && !bytes.Equal(asked[a], forced[a]) {
			return nil, ck.CKR_TEMPLATE_INCONSISTENT.With("%v differs from the unwrapping key's CKA_UNWRAP_TEMPLATE", a)
		}
	}
	return asked.With(forced), checkGuardedWrap(m, ck.CKA_UNWRAP_TEMPLATE)
}

// unwrapTemplate returns a copy of CKA_UNWRAP_TEMPLATE, which shares no memory with the secrets.
func (k *Key) unwrapTemplate() ck.Template { return k.Attributes().Inner(ck.CKA_UNWRAP_TEMPLATE) }

// describeAs makes a new key report those attributes of a template that belong to its object, such
// as CKA_LABEL.
func (k *Key) describeAs(forced ck.Template) {
	maps.DeleteFunc(forced, func(a ck.Attribute, _ []byte) bool { return k.attributes.Has(a) })
	k.computed = forced.With(k.computed, forced.Only(ck.CKA_CHECK_VALUE)) // an empty one suppresses it
}

// CheckUnwrapsInto returns an error unless the keys that k unwraps may get into the token with this
// id. For a key that the caller will hold, the id is zero.
func (k *Key) CheckUnwrapsInto(token [16]byte) error {
	forced := k.unwrapTemplate()
	guardsMore := k.object.Is(ck.CKA_TRUSTED) || forced.Is(ck.CKA_ALWAYS_AUTHENTICATE) || len(forced[ck.CKA_UNWRAP_TEMPLATE]) > 0
	staysInToken := forced.Is(ck.CKA_TOKEN) || forced.Is(ck.CKA_WRAP_WITH_TRUSTED) || guardsMore && k.object != nil
	switch {
	case staysInToken && !k.isIn(token[:]):
		return ck.CKR_TEMPLATE_INCONSISTENT.With("by its CKA_UNWRAP_TEMPLATE or CKA_TRUSTED this key unwraps only objects of its own token: set CKA_TOKEN")
	case forced.IsFalse(ck.CKA_TOKEN) && token != [16]byte{}:
		return ck.CKR_TEMPLATE_INCONSISTENT.With("by its CKA_UNWRAP_TEMPLATE this key unwraps only session objects")
	}
	return nil
}

// CheckKnownToAll returns an error if an object has an attribute that releases before feature level
// 4 would not enforce, or a type that they could not use.
func CheckKnownToAll(t ck.Template) error {
	const advice = "works only when the upgrade of the cluster is final: see `tumbler cluster upgrade --help`"
	for _, a := range []ck.Attribute{ck.CKA_TRUSTED, ck.CKA_WRAP_WITH_TRUSTED, ck.CKA_ALWAYS_AUTHENTICATE, ck.CKA_WRAP_TEMPLATE, ck.CKA_UNWRAP_TEMPLATE} {
		if !isZero(t[a]) {
			return invalidKey("%v %s", a, advice)
		}
	}
	if t.IsKey() && slices.Contains(hmacTypes, t.KeyType()) {
		return invalidKey("%v %s", t.KeyType(), advice)
	}
	return nil
}
