package ep11

import (
	"fmt"
	"strings"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit/mechanism"
)

// Summary says in words what an object is.
type Summary struct {
	Class string   // such as "private key" or "certificate"
	Type  string   // such as "RSA 2048" or "EC P-256"; "" if the object is no key
	Uses  []string // such as "sign"
}

var postQuantumNames = map[ck.KeyType]map[uint64]string{
	ck.CKK_ML_DSA: {1: "ML-DSA-44", 2: "ML-DSA-65", 3: "ML-DSA-87"},
	ck.CKK_ML_KEM: {2: "ML-KEM-768", 3: "ML-KEM-1024"},
}

// Summary describes the object for lists.
func (o Object) Summary() Summary {
	a := o.Attributes
	s := Summary{Class: inWords(a.Class().String()), Uses: []string{}}
	for _, use := range ck.Uses {
		if a.Is(use) {
			s.Uses = append(s.Uses, inWords(strings.Replace(use.String(), "IBM_", "", 1)))
		}
	}
	switch keyType := a.KeyType(); {
	case !a.IsKey():
	case postQuantumNames[keyType] != nil:
		s.Type = postQuantumNames[keyType][a.Number(ck.CKA_PARAMETER_SET)]
	case a.Has(ck.CKA_EC_PARAMS):
		s.Type = "EC " + mechanism.CurveName(a[ck.CKA_EC_PARAMS])
	case keyType == ck.CKK_GENERIC_SECRET:
		s.Type = fmt.Sprint("generic ", 8*a.Number(ck.CKA_VALUE_LEN))
	case keyType == ck.CKK_DES3:
		s.Type = "3DES"
	default:
		s.Type = fmt.Sprint(strings.TrimPrefix(keyType.String(), "CKK_"), " ", max(a.Number(ck.CKA_MODULUS_BITS), a.Number(ck.CKA_PRIME_BITS), 8*a.Number(ck.CKA_VALUE_LEN)))
	}
	return s
}

// inWords returns "private key" for CKO_PRIVATE_KEY.
func inWords(constant string) string {
	_, name, _ := strings.Cut(constant, "_")
	return strings.ToLower(strings.ReplaceAll(name, "_", " "))
}
