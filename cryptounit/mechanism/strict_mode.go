package mechanism

import (
	"cmp"
	"crypto"
	"crypto/fips140"
	"crypto/rsa"
	"slices"

	ck "tumbler/cryptoki"
)

// In strict mode (GODEBUG=fips140=only) the standard library rejects what FIPS 140-3 does not
// approve: sometimes with a panic, and sometimes with an error that looks like a wrong signature.
// So each algorithm asks the functions of this file first. They return nil in other modes.

// refuseInStrictMode returns an error with this code in strict mode, if isUnapproved is true.
func refuseInStrictMode(isUnapproved bool, code ck.Code, what string) error {
	if !isUnapproved || !fips140.Enforced() {
		return nil
	}
	return code.With("this node runs in strict FIPS mode, which does not allow %s", what)
}

func refuseSHA1(code ck.Code, used ...crypto.Hash) error {
	return refuseInStrictMode(slices.Contains(used, crypto.SHA1), code, "SHA-1: use SHA-2")
}

func refuseDSA() error {
	return refuseInStrictMode(true, ck.CKR_MECHANISM_INVALID, "DSA: use ECDSA")
}

func refuseCurve(c *curve) error {
	return refuseInStrictMode(!c.isNIST() && c.keyType != ck.CKK_EC_EDWARDS, ck.CKR_CURVE_NOT_SUPPORTED,
		"this curve: use P-256, P-384 or P-521")
}

func refuseRSASize(bits int) error {
	return refuseInStrictMode(bits < 2048 || bits%2 == 1, ck.CKR_KEY_SIZE_RANGE,
		"an RSA key of this size: use 2048, 3072 or 4096 bits")
}

// refuseRSAKey checks the numbers of an RSA key (FIPS 186-5, section 5.1) when it is loaded.
func refuseRSAKey(public *rsa.PublicKey, t ck.Template) error {
	isUneven := number(t, ck.CKA_PRIME_1).BitLen() != number(t, ck.CKA_PRIME_2).BitLen()
	return cmp.Or(refuseRSASize(public.N.BitLen()),
		refuseInStrictMode(public.E < usualExponent || isUneven, ck.CKR_KEY_SIZE_RANGE,
			"an RSA key with an exponent below 65537, or with primes of two sizes: generate a new key"))
}
