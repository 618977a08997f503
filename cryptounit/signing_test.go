package cryptounit

import (
	"crypto"
	"errors"
	"testing"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit/mechanism"
	"tumbler/cryptounit/order"
)

// TestSigningKeyHasOnlyItsOwnUse shows that the unit does not rely on package kms for that. Package
// api/rest tests the signatures.
func TestSigningKeyHasOnlyItsOwnUse(t *testing.T) {
	c := newInitializedInstance(t, 1, 1)
	u, ecdsa, digest := c.unit(1), ck.Mechanism{Type: mechanism.Number("CKM_ECDSA")}, make([]byte, 32)
	private, err := GenerateSigningKey(ck.Mechanism{Type: mechanism.Number("CKM_EC_KEY_PAIR_GEN")}, ck.Template{ck.CKA_EC_PARAMS: []byte("\x13\x05P-256")})
	if err != nil {
		t.Fatal(err)
	}
	blobs, err := u.MakeKeys([]KeySpec{
		{Header: c.keyHeader(1, UseSigning, order.KMS), Hidden: private}, {Header: c.keyHeader(2, UseStandard, order.KMS), Size: 32},
	}, c.currentPattern(1))
	if err != nil {
		t.Fatal(err)
	}
	signer, standard := keyBlobFromHeader(blobs[0][0]), keyBlobFromHeader(blobs[1][0])
	if _, err := u.Sign(signer, ecdsa, digest); err != nil { // now the key is in the cache
		t.Fatal(err)
	}
	errs := map[string]error{}
	_, errs["export a signing key"] = u.Export(signer)
	_, _, errs["wrap with a signing key"] = u.Wrap(signer, digest, nil)
	_, errs["sign with a standard key"] = u.Sign(standard, ecdsa, digest)
	_, errs["make an HMAC with a standard key"] = u.HMAC(standard, crypto.SHA256, digest)
	for what, err := range errs {
		if !errors.Is(err, ErrWrongUse) {
			t.Errorf("%s: %v", what, err)
		}
	}
	signer.Version++
	if _, err := u.Sign(signer, ecdsa, digest); !errors.Is(err, ErrBlobMismatch) {
		t.Errorf("a cached key signs as another version: %v", err)
	}
}
