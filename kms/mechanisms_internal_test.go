package kms

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/rsa"
	"errors"
	"math/big"
	"testing"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit/mechanism"
)

// The policy of mechanisms does not apply to transit. So transit must offer nothing that the
// profile modern refuses.
func TestTransitOffersOnlyWhatModernAllows(t *testing.T) {
	modern := mechanism.Policy{Profile: mechanism.Modern}
	for name, size := range signingAlgorithms {
		m := ck.Mechanism{Type: mechanism.Number("CKM_EC_KEY_PAIR_GEN")}
		if size.Has(ck.CKA_MODULUS_BITS) {
			m.Type = mechanism.Number("CKM_RSA_PKCS_KEY_PAIR_GEN")
		}
		if err := modern.Check(mechanism.UseToGenerate(ck.GenerateKeyPair, m, size)); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
	modulus := new(big.Int).Lsh(big.NewInt(1), 2047)
	for _, public := range []crypto.PublicKey{&rsa.PublicKey{N: modulus}, &ecdsa.PublicKey{}, ed25519.PublicKey{}} {
		for hash := range hashNames {
			for _, options := range []SignatureOptions{{Hash: hash}, {Hash: hash, PKCS1: true}} {
				m, data, err := options.mechanism(public, make([]byte, hash.Size()))
				o := mechanism.Operation{Function: ck.Sign, Mechanism: m}
				if err := errors.Join(err, modern.Check(o.LastUse(nil, data))); err != nil {
					t.Errorf("%T with %+v: %v", public, options, err)
				}
			}
		}
	}
}
