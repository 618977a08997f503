package mechanism

import (
	"crypto/fips140"
	"crypto/rsa"
	"math/big"

	"filippo.io/bigmod"

	ck "tumbler/cryptoki"
)

// This file has what PKCS #11 does with the numbers of an RSA key, and package rsa does not offer.

// rsaWithoutPadding is CKM_RSA_X_509. Whoever decrypts with it can do all that the private key can,
// so Check wants to find it in the key's CKA_ALLOWED_MECHANISMS.
const rsaWithoutPadding = 0x0003

// rawRSA returns RSAEP and RSADP (RFC 8017, section 5.1). The time of a decryption depends neither
// on the private exponent nor on the plaintext.
func rawRSA() Algorithm {
	return Algorithm{size: modulusSize, run: whole(func(o *Operation, k *Key, data []byte) ([]byte, error) {
		if fips140.Enforced() {
			return nil, ck.CKR_MECHANISM_INVALID.With("CKM_RSA_X_509 is outside of the validated module")
		}
		modulus, err := bigmod.NewModulus(number(k.attributes, ck.CKA_MODULUS).Bytes())
		if err != nil {
			return nil, invalidKey("CKA_MODULUS: %v", err)
		}
		size := modulus.Size()
		if len(data) > size || o.decrypts() && len(data) != size {
			return nil, o.badLength("the data has %d bytes, and the modulus %d", len(data), size)
		}
		exponent, tooLarge := number(k.attributes, ck.CKA_PUBLIC_EXPONENT).Bytes(), ck.CKR_DATA_INVALID
		if o.decrypts() {
			exponent, tooLarge = k.value.(*rsa.PrivateKey).D.FillBytes(make([]byte, size)), ck.CKR_ENCRYPTED_DATA_INVALID
		}
		base, err := bigmod.NewNat().SetBytes(data, modulus)
		if err != nil {
			return nil, tooLarge.With("the data must be a number below the modulus")
		}
		return bigmod.NewNat().Exp(base, exponent, modulus).Bytes(modulus), nil
	})}
}

// withPrimes adds the two primes to a private RSA key that has only its modulus and its exponents
// (NIST SP 800-56B rev. 2, appendix C.2). loadRSA checks them. It returns other templates as they
// are. It does not run in constant time, but only once, and for a caller who knows the key.
func withPrimes(t ck.Template) ck.Template {
	if t.Class() != ck.CKO_PRIVATE_KEY || t.KeyType() != ck.CKK_RSA || len(t[ck.CKA_PRIME_1])+len(t[ck.CKA_PRIME_2]) > 0 {
		return t
	}
	n, e, d, one := number(t, ck.CKA_MODULUS), number(t, ck.CKA_PUBLIC_EXPONENT), number(t, ck.CKA_PRIVATE_EXPONENT), big.NewInt(1)
	var p, q big.Int
	if checkRSA(uint64(n.BitLen()), e) == nil && d.Sign() > 0 && d.Cmp(n) < 0 {
		var a, m, r, sum, difference big.Int
		a.Sub(a.Mul(d, e), one)
		a.Mul(&a, new(big.Int).GCD(nil, nil, new(big.Int).Sub(n, one), &a))
		m.DivMod(&a, n, &r)
		sum.Add(sum.Div(r.Sub(n, &r), m.Add(&m, one)), one)
		difference.Sub(difference.Mul(&sum, &sum), new(big.Int).Lsh(n, 2))
		difference.Sqrt(difference.Abs(&difference))
		p.Rsh(p.Add(&sum, &difference), 1)
		q.Sub(&sum, &p)
	}
	return t.With(ck.Template{ck.CKA_PRIME_1: p.Bytes(), ck.CKA_PRIME_2: q.Bytes()})
}

// crtValues returns the three numbers that follow from a private RSA key, and nil for other keys.
func (k *Key) crtValues() ck.Template {
	private, ok := k.value.(*rsa.PrivateKey)
	if !ok {
		return nil
	}
	crt := private.Precomputed
	return ck.Template{ck.CKA_EXPONENT_1: crt.Dp.Bytes(), ck.CKA_EXPONENT_2: crt.Dq.Bytes(), ck.CKA_COEFFICIENT: crt.Qinv.Bytes()}
}
