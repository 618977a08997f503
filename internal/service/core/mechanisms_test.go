package core

import (
	"testing"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit/mechanism"
)

// The policy of mechanisms does not apply to transit. So transit must offer no key that the
// profile modern refuses.
func TestTransitOffersOnlyKeysThatModernAllows(t *testing.T) {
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
}
