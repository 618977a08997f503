package ep11

import (
	"testing"

	ck "tumbler/cryptoki"
)

func TestASummaryNamesTheTypeAndSizeOfAKey(t *testing.T) {
	for want, key := range map[string]struct {
		keyType ck.KeyType
		size    ck.Attribute
		value   int
	}{
		"RSA 3072": {ck.CKK_RSA, ck.CKA_MODULUS_BITS, 3072}, "DH 2048": {ck.CKK_DH, ck.CKA_PRIME_BITS, 2048},
		"AES 128": {ck.CKK_AES, ck.CKA_VALUE_LEN, 16}, "generic 512": {ck.CKK_GENERIC_SECRET, ck.CKA_VALUE_LEN, 64}, "3DES": {ck.CKK_DES3, ck.CKA_VALUE_LEN, 24},
		"ML-DSA-65": {ck.CKK_ML_DSA, ck.CKA_PARAMETER_SET, 2}, "ML-KEM-768": {ck.CKK_ML_KEM, ck.CKA_PARAMETER_SET, 2},
	} {
		o := Object{Attributes: ck.Template{ck.CKA_CLASS: ck.Number(ck.CKO_PRIVATE_KEY), ck.CKA_KEY_TYPE: ck.Number(key.keyType), key.size: ck.Number(key.value)}}
		if got := o.Summary().Type; got != want {
			t.Errorf("%s is called %q", want, got)
		}
	}
}
