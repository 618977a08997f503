package ep11

import (
	"slices"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit/mechanism"
	"tumbler/fsm"
)

// checkObject returns an error unless the session may give an object these attributes. before has
// those of the object that it changes or copies, and is nil otherwise.
func (s session) checkObject(before, after ck.Template) error {
	if s.View().Cluster().FeatureLevel < fsm.MechanismLevel {
		if err := mechanism.CheckKnownToAll(after); err != nil {
			return err
		}
	}
	if s.Mechanisms().IsStrict() && before.CheckDescriptions(after.Class()) == nil { // older objects can still be restricted
		if err := after.CheckDescriptions(after.Class()); err != nil {
			return err
		}
	}
	switch {
	case before.Is(ck.CKA_TRUSTED) && !s.isOfficer:
		return ck.CKR_ACTION_PROHIBITED.With("only the security officer changes or copies an object with CKA_TRUSTED")
	case !after.Is(ck.CKA_TRUSTED):
		return nil
	case !s.isOfficer:
		return ck.CKR_ATTRIBUTE_READ_ONLY.With("only the security officer sets CKA_TRUSTED")
	case after.Class() == ck.CKO_SECRET_KEY:
		return checkTrustedSecret(after)
	case after.Class() != ck.CKO_PUBLIC_KEY && after.Class() != ck.CKO_CERTIFICATE:
		return ck.CKR_TEMPLATE_INCONSISTENT.With("only certificates, public keys and secret keys have CKA_TRUSTED")
	}
	return nil
}

// checkTrustedSecret returns an error if a user could read the keys that a secret key wraps.
func checkTrustedSecret(key ck.Template) error {
	const hidden = "CKA_SENSITIVE, and either CKA_EXTRACTABLE false or CKA_WRAP_WITH_TRUSTED"
	isHidden := func(t ck.Template) bool {
		return t.Is(ck.CKA_SENSITIVE) && (t.IsFalse(ck.CKA_EXTRACTABLE) || t.Is(ck.CKA_WRAP_WITH_TRUSTED))
	}
	isOtherUse := func(a ck.Attribute) bool { return key.Is(a) && a != ck.CKA_WRAP && a != ck.CKA_UNWRAP }
	switch {
	case slices.ContainsFunc(ck.Uses, isOtherUse):
		return ck.CKR_TEMPLATE_INCONSISTENT.With("a trusted secret key can have no other use than CKA_WRAP and CKA_UNWRAP")
	case !isHidden(key):
		return ck.CKR_TEMPLATE_INCONSISTENT.With("a trusted secret key needs %s", hidden)
	case key.Is(ck.CKA_UNWRAP) && !isHidden(key.Inner(ck.CKA_UNWRAP_TEMPLATE)):
		return ck.CKR_TEMPLATE_INCONSISTENT.With("a trusted key that unwraps needs a CKA_UNWRAP_TEMPLATE with %s", hidden)
	}
	return nil
}

// enforcedAttributes returns the attributes of an object that the crypto unit needs besides those
// in its blob.
func enforcedAttributes(o *object) ck.Template {
	t := o.Content.Attributes.Only(append(ck.Restrictions.Sorted(), ck.CKA_TRUSTED, ck.CKA_TOKEN, ck.CKA_PRIVATE)...)
	t[mechanism.TokenOfKey] = slices.Clone(o.Vault[:])
	return t
}
