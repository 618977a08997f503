package module

import (
	"errors"
	"slices"
	"time"

	"tumbler/api/grep11/wire"
	ck "tumbler/cryptoki"
	"tumbler/pkcs11/client"
)

// This file keeps objects up to date when other processes change them, or the master key changes.

// attributesMaxAge is how long the module trusts that a token object still exists.
const attributesMaxAge = time.Second

// fixedAttributes never change, and libraries read some of them before each signature.
var fixedAttributes = []ck.Attribute{
	ck.CKA_CLASS, ck.CKA_TOKEN, ck.CKA_PRIVATE, ck.CKA_KEY_TYPE, ck.CKA_ALWAYS_AUTHENTICATE, ck.CKA_ALLOWED_MECHANISMS, ck.CKA_VALUE_LEN,
	ck.CKA_MODULUS, ck.CKA_MODULUS_BITS, ck.CKA_PUBLIC_EXPONENT, ck.CKA_EC_PARAMS, ck.CKA_EC_POINT, ck.CKA_PARAMETER_SET, ck.CKA_PUBLIC_KEY_INFO,
	ck.CKA_PRIME, ck.CKA_SUBPRIME, ck.CKA_BASE,
}

// Refresh reads a token object again, before the application reads these attributes of it. It skips
// an object that it has just read if the attributes are fixed, or if a search is active: a program
// that lists a token reads dozens of attributes of each object, one by one.
//
// The object stays as it is if a restricted rotation rejects the call, no node answers, or the node
// is too old.
func (s *Session) Refresh(handle uint64, asked ...ck.Attribute) error {
	a := s.access()
	o, err := s.object(a, handle, ck.CKR_OBJECT_HANDLE_INVALID)
	if err != nil || o.owner != nil {
		return err
	}
	canChange := slices.ContainsFunc(asked, func(a ck.Attribute) bool { return !slices.Contains(fixedAttributes, a) })
	if (!canChange || s.found != nil) && time.Since(o.read) < attributesMaxAge {
		return nil
	}
	var out wire.Object
	err = a.call(client.Tokens+"ReadObject", &wire.ObjectRequest{Session: a.session, Object: &wire.Object{ID: o.id}}, &out)
	s.module.mu.Lock()
	defer s.module.mu.Unlock()
	current := *o
	switch current.read = time.Now(); {
	case err == nil:
		current.attributes = wire.TemplateOf(out.Attributes)
	case ck.CodeOf(err) == ck.CKR_OBJECT_HANDLE_INVALID:
		s.module.forgetLocked(handle, o)
		return err
	case ck.CodeOf(err) != ck.CKR_IBM_READONLY && ck.CodeOf(err) != ck.CKR_DEVICE_ERROR && !errors.Is(err, errors.ErrUnsupported):
		return err
	}
	if s.module.objects[handle] == o { // another thread may have changed or destroyed it
		s.module.objects[handle] = &current
	}
	return nil
}

// importIfStale gives a public session key a new blob if err says that a rotation has made its blob
// invalid. It then returns a renewedError, and otherwise err.
func (o *object) importIfStale(a access, err error) error {
	if ck.CodeOf(err) != ck.CKR_IBM_WKID_MISMATCH {
		return err
	}
	if o.blob == nil || o.attributes.Class() != ck.CKO_PUBLIC_KEY {
		return errStale
	}
	blob, failed := a.importPublicKey(o.attributes)
	if failed != nil {
		return failed
	}
	o.blob.Store(&blob)
	return renewedError{errStale}
}

var errStale = ck.CKR_IBM_WKID_MISMATCH.With("a rotation of the master key has ended this session key or operation: make the key again, or restart the application")
