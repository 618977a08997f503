package module

import (
	"tumbler/api/grep11/wire"
	ck "tumbler/cryptoki"
	"tumbler/cryptounit/mechanism"
	"tumbler/pkcs11/client"
)

// GenerateKey is C_GenerateKey.
func (s *Session) GenerateKey(m ck.Mechanism, asked ck.Template) (uint64, error) {
	return s.newKey(s.access(), &wire.KeysRequest{Function: uint64(ck.Generate), Mech: wire.MechanismOf(m)}, asked)
}

// GenerateKeyPair is C_GenerateKeyPair. It returns the handles of the public and the private key.
func (s *Session) GenerateKeyPair(m ck.Mechanism, public, private ck.Template) ([]uint64, error) {
	handles, _, err := s.newKeys(s.access(), &wire.KeysRequest{Function: uint64(ck.GenerateKeyPair), Mech: wire.MechanismOf(m)}, public, private)
	return handles, err
}

// wrapping is how a key is wrapped or unwrapped.
type wrapping struct {
	mechanism ck.Mechanism
	kek       *object
	macKey    []byte
}

// wrapping finds the keys for the function Wrap or Unwrap. If the parameter of the mechanism is a
// MAC key, its handle is in m.Size.
func (s *Session) wrapping(a access, f ck.Function, m ck.Mechanism, kek uint64) (w wrapping, err error) {
	if row, err := mechanism.Find(m.Type); err == nil && row.Parameter == mechanism.MACKeyParameter {
		macKey, err := s.object(a, m.Size, ck.CKR_MECHANISM_PARAM_INVALID)
		if err != nil {
			return w, err
		}
		w.macKey, m.Size = macKey.key(a), 0
	}
	invalid := ck.CKR_WRAPPING_KEY_HANDLE_INVALID
	if f == ck.Unwrap {
		invalid = ck.CKR_UNWRAPPING_KEY_HANDLE_INVALID
	}
	if w.kek, err = s.object(a, kek, invalid); err != nil {
		return w, err
	}
	w.mechanism = m
	_, err = mechanism.Check(f, m, w.kek.attributes)
	return w, err
}

// WrapKey is C_WrapKey.
func (s *Session) WrapKey(m ck.Mechanism, kek, handle uint64, into *Buffer) error {
	a := s.access()
	w, err := s.wrapping(a, ck.Wrap, m, kek)
	if err != nil {
		return err
	}
	key, err := s.object(a, handle, ck.CKR_KEY_HANDLE_INVALID)
	if err != nil {
		return err
	}
	if size := key.attributes.Number(ck.CKA_VALUE_LEN); into.isQuery() && size > 0 && w.macKey == nil { // only the crypto unit knows the other sizes
		into.Size = (&mechanism.Operation{Function: ck.Wrap, Mechanism: m}).OutputSize(w.kek.attributes, int(size))
		return nil
	}
	var out wire.WrapKeyResponse
	request := &wire.WrapKeyRequest{Mech: wire.MechanismOf(w.mechanism), KeyBytes: key.key(a), KeKBytes: w.kek.key(a), MacKeyBytes: w.macKey}
	if err := a.call(client.Crypto+"WrapKey", request, &out); err != nil {
		return w.kek.importIfStale(a, err)
	}
	return into.Fill(out.Wrapped)
}

// UnwrapKey is C_UnwrapKey.
func (s *Session) UnwrapKey(m ck.Mechanism, kek uint64, wrapped []byte, asked ck.Template) (uint64, error) {
	a := s.access()
	w, err := s.wrapping(a, ck.Unwrap, m, kek)
	if err != nil {
		return 0, err
	}
	return s.newKey(a, &wire.KeysRequest{Function: uint64(ck.Unwrap), Mech: wire.MechanismOf(w.mechanism), Wrapped: wrapped, Key: w.kek.key(a), MacKey: w.macKey}, asked)
}

// DeriveKey is C_DeriveKey. With a public key of ML-KEM it encapsulates: then the parameter m.Value
// is room for the ciphertext, which it returns.
func (s *Session) DeriveKey(m ck.Mechanism, handle uint64, asked ck.Template) (derived uint64, ciphertext []byte, err error) {
	a := s.access()
	base, err := s.object(a, handle, ck.CKR_KEY_HANDLE_INVALID)
	if err != nil {
		return 0, nil, err
	}
	if t := base.attributes; t.KeyType() == ck.CKK_ML_KEM && t.Class() == ck.CKO_PUBLIC_KEY {
		if size := mechanism.KEMCiphertextSize(t); len(m.Value) != size {
			return 0, nil, ck.CKR_MECHANISM_PARAM_INVALID.With("the parameter must have %d bytes of room for the ciphertext", size)
		}
		m.Value = nil
	}
	handles, ciphertext, err := s.newKeys(a, &wire.KeysRequest{Function: uint64(ck.Derive), Mech: wire.MechanismOf(m), Key: base.key(a)}, asked)
	if err != nil {
		return 0, nil, base.importIfStale(a, err)
	}
	return handles[0], ciphertext, nil
}
