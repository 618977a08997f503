package main

// #include "../front/cryptoki.h"
import "C"

import (
	"cmp"
	"slices"

	ck "tumbler/cryptoki"
	"tumbler/pkcs11/module"
)

// This file has the functions for objects, and those that make keys.

//export goCreateObject
func goCreateObject(session C.CK_ULONG, t *C.CK_ATTRIBUTE, n C.CK_ULONG, made *C.CK_ULONG) C.CK_ULONG {
	return inSession(session, func(s *module.Session) error { return into(made)(s.CreateObject(templateAt(t, n))) })
}

//export goCopyObject
func goCopyObject(session, object C.CK_ULONG, t *C.CK_ATTRIBUTE, n C.CK_ULONG, made *C.CK_ULONG) C.CK_ULONG {
	return inSession(session, func(s *module.Session) error { return into(made)(s.CopyObject(uint64(object), templateAt(t, n))) })
}

//export goDestroyObject
func goDestroyObject(session, object C.CK_ULONG) C.CK_ULONG {
	return inSession(session, func(s *module.Session) error { return s.DestroyObject(uint64(object)) })
}

//export goGetObjectSize
func goGetObjectSize(session, object C.CK_ULONG, size *C.CK_ULONG) C.CK_ULONG {
	return inSession(session, func(s *module.Session) error {
		if err := s.Refresh(uint64(object), ck.CKA_LABEL); err != nil {
			return err
		}
		attributes, err := s.Attributes(uint64(object), false)
		return into(size)(uint64(len(attributes.Encode())), err)
	})
}

//export goGetAttributeValue
func goGetAttributeValue(session, object C.CK_ULONG, t *C.CK_ATTRIBUTE, n C.CK_ULONG) C.CK_ULONG {
	return inSession(session, func(s *module.Session) error {
		asked := array(t, n)
		var names []ck.Attribute
		for _, a := range asked {
			names = append(names, ck.Attribute(a.number))
		}
		if err := s.Refresh(uint64(object), names...); err != nil {
			return err
		}
		attributes, err := s.Attributes(uint64(object), slices.ContainsFunc(names, ck.Attribute.MayBeSecret))
		if err != nil {
			return err
		}
		attributes = attributes.WithDefaults()
		for i := range asked { // the application gets all attributes that it can, also if one fails
			err = cmp.Or(err, fillAttribute(&asked[i], attributes))
		}
		return err
	})
}

//export goSetAttributeValue
func goSetAttributeValue(session, object C.CK_ULONG, t *C.CK_ATTRIBUTE, n C.CK_ULONG) C.CK_ULONG {
	return inSession(session, func(s *module.Session) error { return s.SetAttributes(uint64(object), templateAt(t, n)) })
}

//export goFindObjectsInit
func goFindObjectsInit(session C.CK_ULONG, t *C.CK_ATTRIBUTE, n C.CK_ULONG) C.CK_ULONG {
	return inSession(session, func(s *module.Session) error { return s.FindInit(templateAt(t, n)) })
}

//export goFindObjects
func goFindObjects(session C.CK_ULONG, objects *C.CK_ULONG, room C.CK_ULONG, found *C.CK_ULONG) C.CK_ULONG {
	return inSession(session, func(s *module.Session) error {
		needed(objects)
		*needed(found) = room // fillList reads the room from there
		handles, err := s.Find(uint64(room))
		return cmp.Or(err, fillList(handles, objects, found))
	})
}

//export goFindObjectsFinal
func goFindObjectsFinal(session C.CK_ULONG) C.CK_ULONG {
	return inSession(session, (*module.Session).FindFinal)
}

//export goGenerateKey
func goGenerateKey(session C.CK_ULONG, m *C.CK_MECHANISM, t *C.CK_ATTRIBUTE, n C.CK_ULONG, made *C.CK_ULONG) C.CK_ULONG {
	return inSession(session, func(s *module.Session) error { return into(made)(s.GenerateKey(mechanismAt(m), templateAt(t, n))) })
}

//export goGenerateKeyPair
func goGenerateKeyPair(
	session C.CK_ULONG, m *C.CK_MECHANISM, public *C.CK_ATTRIBUTE, n C.CK_ULONG, private *C.CK_ATTRIBUTE, k C.CK_ULONG, publicKey, privateKey *C.CK_ULONG,
) C.CK_ULONG {
	return inSession(session, func(s *module.Session) error {
		publicKey, privateKey = needed(publicKey), needed(privateKey)
		handles, err := s.GenerateKeyPair(mechanismAt(m), templateAt(public, n), templateAt(private, k))
		if err == nil {
			*publicKey, *privateKey = C.CK_ULONG(handles[0]), C.CK_ULONG(handles[1])
		}
		return err
	})
}

//export goWrapKey
func goWrapKey(session C.CK_ULONG, m *C.CK_MECHANISM, kek, key C.CK_ULONG, out *C.CK_BYTE, size *C.CK_ULONG) C.CK_ULONG {
	return inSession(session, func(s *module.Session) error {
		return withOutput(out, size, func(b *module.Buffer) error { return s.WrapKey(mechanismAt(m), uint64(kek), uint64(key), b) })
	})
}

//export goUnwrapKey
func goUnwrapKey(session C.CK_ULONG, m *C.CK_MECHANISM, kek C.CK_ULONG, in *C.CK_BYTE, k C.CK_ULONG, t *C.CK_ATTRIBUTE, n C.CK_ULONG, made *C.CK_ULONG) C.CK_ULONG {
	return inSession(session, func(s *module.Session) error {
		return into(made)(s.UnwrapKey(mechanismAt(m), uint64(kek), bytesAt(in, k), templateAt(t, n)))
	})
}

//export goDeriveKey
func goDeriveKey(session C.CK_ULONG, m *C.CK_MECHANISM, base C.CK_ULONG, t *C.CK_ATTRIBUTE, n C.CK_ULONG, made *C.CK_ULONG) C.CK_ULONG {
	return inSession(session, func(s *module.Session) error {
		give := into(made)
		handle, ciphertext, err := s.DeriveKey(mechanismAt(m), uint64(base), templateAt(t, n))
		copy(bytesAt(m.parameter, m.size), ciphertext)
		return give(handle, err)
	})
}
