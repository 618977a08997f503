//go:build cgo

package pkcs11

import (
	"context"
	"crypto"
	"crypto/rand"
	"crypto/rsa"
	_ "crypto/sha1" // for the tokens that have no other hash for OAEP
	"errors"
	"fmt"
	"slices"

	"tumbler/keystore"
	"tumbler/keystore/objects"

	p11 "github.com/miekg/pkcs11"
)

// probeBits is the size of the probe's RSA key. One of unwrappingBits can take longer than a call
// waits.
const probeBits = 2048

// Probe implements keystore.Prober. It takes a key of zeros through the life of a managed key. That
// key is a session object, so no crash leaves it behind.
func (s *store) Probe(ctx context.Context) error {
	_, err := s.use(ctx, func(t *token) (keystore.Holding, error) {
		probe := token{library: t.library, slot: t.slot, session: t.session, isProbe: true}
		return keystore.Holding{}, probe.probe(ctx)
	})
	return err
}

func (t *token) probe(ctx context.Context) error {
	const (
		generating = "generate an RSA key of 3,072 bits as a session object (CKM_RSA_PKCS_KEY_PAIR_GEN)"
		unwrapping = "unwrap an AES key with RSA-OAEP (C_UnwrapKey with CKM_RSA_PKCS_OAEP)"
	)
	listed, err := t.library.GetMechanismList(t.slot)
	for number, ability := range map[uint]string{p11.CKM_RSA_PKCS_KEY_PAIR_GEN: generating, p11.CKM_RSA_PKCS_OAEP: unwrapping} {
		if err == nil && !slices.ContainsFunc(listed, func(m *p11.Mechanism) bool { return m.Mechanism == number }) {
			return lacks(ability, errors.New("it does not list the mechanism"))
		}
	}
	info, err := t.library.GetMechanismInfo(t.slot, []*p11.Mechanism{p11.NewMechanism(p11.CKM_RSA_PKCS_KEY_PAIR_GEN, nil)})
	if err == nil && info.MaxKeySize >= probeBits && info.MaxKeySize < unwrappingBits {
		return lacks(generating, fmt.Errorf("its keys have at most %d bits", info.MaxKeySize))
	}
	if err := t.createUnwrappingKey(ctx); err != nil {
		return lacks(generating, err)
	}
	destroy := func(h p11.ObjectHandle) { _ = t.library.DestroyObject(t.session, h) } // at the latest it ends with the session
	defer destroy(t.private)
	key := keystore.Key{ID: "tumbler.probe", Name: "tumbler.probe", Versions: []keystore.Version{{Number: 1, Material: zeros{}}}}
	o, err := t.Import(ctx, key, objects.Object{Version: 1})
	if err != nil {
		return lacks(unwrapping, err)
	}
	defer destroy(p11.ObjectHandle(o.Handle))
	if _, err := t.checkValue(ctx, p11.ObjectHandle(o.Handle), true); err != nil {
		return lacks("show CKA_CHECK_VALUE or encrypt with CKM_AES_ECB, by which a sync recognizes a key", err)
	}
	if err := t.Name(ctx, key, nil, o); err != nil {
		return lacks("change the label of a key (C_SetAttributeValue), so applications would not find it", err)
	}
	for _, change := range []objects.Change{objects.Disable, objects.Enable} {
		if err := t.Change(ctx, key, o, change); err != nil {
			return lacks("change CKA_ENCRYPT and CKA_DECRYPT of a key (C_SetAttributeValue), which a deactivation and an activation need", err)
		}
	}
	return nil
}

// lacks returns the error for a step of the probe that has failed.
func lacks(ability string, err error) error {
	if errors.Is(err, keystore.ErrUnreachable) {
		return err
	}
	return fmt.Errorf("%w: the token cannot %s: allow that in the token's policy, or use another device (%w)", keystore.ErrConfiguration, ability, err)
}

// zeros is the material of the probe's key.
type zeros struct{ keystore.Material }

func (zeros) Wrap(public *rsa.PublicKey, hash crypto.Hash) ([]byte, error) {
	return rsa.EncryptOAEP(hash.New(), rand.Reader, public, make([]byte, 32), nil)
}
