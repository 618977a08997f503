//go:build cgo

package pkcs11_test

import (
	"bytes"
	"cmp"
	"encoding/asn1"
	"errors"
	"slices"

	p11 "github.com/miekg/pkcs11"
	"github.com/stretchr/testify/require"

	ck "tumbler/cryptoki"
)

var (
	secret  = bytes.Repeat([]byte("key!"), 8)
	iv      = []byte("sixteen bytes iv")
	message = []byte("a message of more than one block")
	p256    = must(asn1.Marshal(asn1.ObjectIdentifier{1, 2, 840, 10045, 3, 1, 7}))
)

// session is a session of the module in this process.
type session struct {
	*env
	slot   uint
	handle p11.SessionHandle
}

func (e *env) open(slot, flags uint) session {
	return session{e, slot, must(e.lib.OpenSession(slot, p11.CKF_SERIAL_SESSION|flags))}
}

func (e *env) login(slot uint) session {
	s := e.open(slot, p11.CKF_RW_SESSION)
	require.NoError(e, e.lib.Login(s.handle, p11.CKU_USER, userPIN))
	return s
}

// loggedIn returns a session of the user of a new token.
func (e *env) loggedIn() session { return e.login(e.newToken(e.newLabel())) }

// refused fails the check unless err is this code.
func (e *env) refused(want ck.Code, err error) {
	e.Helper()
	got, _ := errors.AsType[p11.Error](err)
	require.Equal(e, want.String(), ck.Code(got).String())
}

func errorOf[T any](_ T, err error) error { return err }

// attributes returns a template. Each attribute is followed by its value.
func attributes(pairs ...any) (template []*p11.Attribute) {
	for pair := range slices.Chunk(pairs, 2) {
		template = append(template, p11.NewAttribute(uint(pair[0].(int)), pair[1]))
	}
	return template
}

func with(mechanism uint, parameter any) []*p11.Mechanism {
	return []*p11.Mechanism{p11.NewMechanism(mechanism, parameter)}
}

func (s session) create(pairs ...any) (p11.ObjectHandle, error) {
	return s.lib.CreateObject(s.handle, attributes(pairs...))
}

func (s session) importSecret(keyType int, value []byte, pairs ...any) p11.ObjectHandle {
	return must(s.create(append(pairs, p11.CKA_CLASS, p11.CKO_SECRET_KEY, p11.CKA_KEY_TYPE, keyType, p11.CKA_VALUE, value)...))
}

func (s session) generatePair(mechanism uint, public, private []*p11.Attribute) (publicKey, privateKey p11.ObjectHandle) {
	s.Helper()
	publicKey, privateKey, err := s.lib.GenerateKeyPair(s.handle, with(mechanism, nil), public, private)
	require.NoError(s, err)
	return publicKey, privateKey
}

func (s session) find(pairs ...any) []p11.ObjectHandle {
	s.Helper()
	require.NoError(s, s.lib.FindObjectsInit(s.handle, attributes(pairs...)))
	found, _, err := s.lib.FindObjects(s.handle, 1000)
	require.NoError(s, cmp.Or(err, s.lib.FindObjectsFinal(s.handle)))
	return found
}

func (s session) get(object p11.ObjectHandle, attribute int) ([]byte, error) {
	got, err := s.lib.GetAttributeValue(s.handle, object, attributes(attribute, nil))
	if err != nil {
		return nil, err
	}
	return got[0].Value, nil
}

func (s session) set(object p11.ObjectHandle, pairs ...any) error {
	return s.lib.SetAttributeValue(s.handle, object, attributes(pairs...))
}

// once does an operation with one part, if it has begun.
func (s session) once(begun error, f func(p11.SessionHandle, []byte) ([]byte, error), data []byte) ([]byte, error) {
	if begun != nil {
		return nil, begun
	}
	return f(s.handle, data)
}

func (s session) encrypt(m []*p11.Mechanism, key p11.ObjectHandle, data []byte) ([]byte, error) {
	return s.once(s.lib.EncryptInit(s.handle, m, key), s.lib.Encrypt, data)
}

func (s session) decrypt(m []*p11.Mechanism, key p11.ObjectHandle, data []byte) ([]byte, error) {
	return s.once(s.lib.DecryptInit(s.handle, m, key), s.lib.Decrypt, data)
}

func (s session) sign(m []*p11.Mechanism, key p11.ObjectHandle, data []byte) ([]byte, error) {
	return s.once(s.lib.SignInit(s.handle, m, key), s.lib.Sign, data)
}

func (s session) digest(data []byte) ([]byte, error) {
	return s.once(s.lib.DigestInit(s.handle, with(p11.CKM_SHA256, nil)), s.lib.Digest, data)
}

func (s session) verify(m []*p11.Mechanism, key p11.ObjectHandle, data, signature []byte) error {
	return cmp.Or(s.lib.VerifyInit(s.handle, m, key), s.lib.Verify(s.handle, data, signature))
}
