//go:build cgo

package pkcs11_test

import (
	"math/big"

	p11 "github.com/miekg/pkcs11"
	"github.com/stretchr/testify/require"

	ck "tumbler/cryptoki"
)

// checkTemplates shows that a template is obeyed or refused, in the token and in a session.
func checkTemplates(e *env) {
	s := e.loggedIn()
	for _, inToken := range []bool{false, true} {
		aes := []any{p11.CKA_TOKEN, inToken, p11.CKA_CLASS, p11.CKO_SECRET_KEY, p11.CKA_KEY_TYPE, p11.CKK_AES, p11.CKA_VALUE, make([]byte, 16)}
		e.refused(ck.CKR_ATTRIBUTE_VALUE_INVALID, errorOf(s.create(append(aes, p11.CKA_CHECK_VALUE, "abc")...)))
		key := must(s.create(append(aes, p11.CKA_CHECK_VALUE, nil)...))
		require.Empty(e, must(s.get(key, p11.CKA_CHECK_VALUE)))
		require.Empty(e, must(s.get(key, p11.CKA_UNWRAP_TEMPLATE)))

		_, private := s.generatePair(p11.CKM_RSA_PKCS_KEY_PAIR_GEN, attributes(p11.CKA_MODULUS_BITS, 1024),
			attributes(p11.CKA_TOKEN, inToken, p11.CKA_SENSITIVE, false, p11.CKA_EXTRACTABLE, true))
		number := func(a int) *big.Int { return new(big.Int).SetBytes(must(s.get(private, a))) }
		require.Zero(e, number(p11.CKA_MODULUS).Cmp(new(big.Int).Mul(number(p11.CKA_PRIME_1), number(p11.CKA_PRIME_2))))
		require.NoError(e, s.set(private, p11.CKA_SENSITIVE, true))
		e.refused(ck.CKR_ATTRIBUTE_SENSITIVE, errorOf(s.get(private, p11.CKA_COEFFICIENT)))
	}
}
