package mechanism

import (
	"bytes"
	"cmp"
	"crypto"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/asn1"
	"math/big"

	ck "tumbler/cryptoki"
)

const (
	minRSABits      = 1024 // the standard library takes no smaller keys, since they can be factored
	maxRSABits      = 4096
	usualExponent   = 65537
	maxExponentBits = 31
)

var oidRSA = asn1.ObjectIdentifier{1, 2, 840, 113549, 1, 1, 1}

func number(t ck.Template, a ck.Attribute) *big.Int { return new(big.Int).SetBytes(t[a]) }

func checkRSA(bits uint64, exponent *big.Int) error {
	if bits < minRSABits || bits > maxRSABits {
		return ck.CKR_KEY_SIZE_RANGE.With("an RSA key must have %d to %d bits, not %d", minRSABits, maxRSABits, bits)
	}
	if exponent.BitLen() < 2 || exponent.BitLen() > maxExponentBits || exponent.Bit(0) == 0 {
		return invalidKey("CKA_PUBLIC_EXPONENT must be odd, at least 3, and below 2^%d", maxExponentBits)
	}
	return nil
}

func generateRSA(asked ck.Template) (ck.Template, error) {
	if err := require(asked, ck.CKA_MODULUS_BITS); err != nil {
		return nil, err
	}
	bits, exponent := asked.Number(ck.CKA_MODULUS_BITS), big.NewInt(usualExponent)
	if asked.Has(ck.CKA_PUBLIC_EXPONENT) {
		exponent = number(asked, ck.CKA_PUBLIC_EXPONENT)
	}
	err := cmp.Or(checkRSA(bits, exponent), refuseRSASize(int(bits)),
		refuseInStrictMode(exponent.Int64() != usualExponent, ck.CKR_ATTRIBUTE_VALUE_INVALID, "a new RSA key with another exponent than 65537"))
	if err != nil {
		return nil, err
	}
	if !exponent.ProbablyPrime(0) { // with many small factors, the loop below would discard most keys
		return nil, invalidKey("CKA_PUBLIC_EXPONENT of a new key must be a prime, such as %d", usualExponent)
	}
	for { // the standard library knows only the usual exponent, but its primes mostly fit another one too
		key, err := rsa.GenerateKey(rand.Reader, int(bits))
		if err != nil {
			return nil, err
		}
		if key.E != int(exponent.Int64()) {
			one := big.NewInt(1)
			p1, q1 := new(big.Int).Sub(key.Primes[0], one), new(big.Int).Sub(key.Primes[1], one)
			key.E, key.D = int(exponent.Int64()), new(big.Int).ModInverse(exponent, p1.Mul(p1, q1))
		}
		if key.D != nil {
			return rsaPrivateComponents(key), nil
		}
	}
}

func rsaPrivateComponents(key *rsa.PrivateKey) ck.Template {
	return classAndType(ck.CKO_PRIVATE_KEY, ck.CKK_RSA).With(ck.Template{
		ck.CKA_MODULUS: key.N.Bytes(), ck.CKA_PUBLIC_EXPONENT: big.NewInt(int64(key.E)).Bytes(), ck.CKA_PRIVATE_EXPONENT: key.D.Bytes(),
		ck.CKA_PRIME_1: key.Primes[0].Bytes(), ck.CKA_PRIME_2: key.Primes[1].Bytes(),
	})
}

// loadRSA sets k.value to an *rsa.PublicKey or an *rsa.PrivateKey.
func loadRSA(k *Key) error {
	t := k.attributes
	modulus, exponent := number(t, ck.CKA_MODULUS), number(t, ck.CKA_PUBLIC_EXPONENT)
	if err := checkRSA(uint64(modulus.BitLen()), exponent); err != nil {
		return err
	}
	if modulus.Bit(0) == 0 {
		return invalidKey("CKA_MODULUS is even")
	}
	public := &rsa.PublicKey{N: modulus, E: int(exponent.Int64())}
	if err := refuseRSAKey(public, t); err != nil {
		return err
	}
	k.value, k.computed[ck.CKA_MODULUS_BITS] = public, ck.Number(modulus.BitLen())
	k.setPublic(t.Only(ck.CKA_MODULUS, ck.CKA_PUBLIC_EXPONENT), algorithmID{oidRSA, asn1.NullRawValue}, x509.MarshalPKCS1PublicKey(public))
	if !k.isPrivate() {
		return nil
	}
	private := &rsa.PrivateKey{PublicKey: *public, D: number(t, ck.CKA_PRIVATE_EXPONENT), Primes: []*big.Int{number(t, ck.CKA_PRIME_1), number(t, ck.CKA_PRIME_2)}}
	if max(private.D.BitLen(), private.Primes[0].BitLen(), private.Primes[1].BitLen()) <= modulus.BitLen() {
		if private.Precompute(); private.Validate() == nil {
			k.value = private
			return nil
		}
	}
	return invalidKey("the numbers do not make an RSA key")
}

func modulusSize(_ *Operation, key ck.Template, _ int) int {
	return int(key.Number(ck.CKA_MODULUS_BITS)+7) / 8
}

// rsaResult gives an error of package rsa its code. Package rsa has checked the key before, so the
// data is wrong.
func (o *Operation) rsaResult(out []byte, err error) ([]byte, error) {
	switch {
	case err == nil:
		return out, nil
	case o.decrypts():
		return nil, errCannotDecrypt
	}
	return nil, o.badLength("the size of the data does not fit the key and the parameter")
}

// rsaDecrypt returns the plaintext. The ciphertext must be as long as the modulus.
func (o *Operation) rsaDecrypt(k *Key, ciphertext []byte, options crypto.DecrypterOpts) ([]byte, error) {
	private := k.value.(*rsa.PrivateKey)
	if len(ciphertext) != private.Size() {
		return nil, o.badLength("the ciphertext has %d bytes, not %d", len(ciphertext), private.Size())
	}
	return o.rsaResult(private.Decrypt(nil, ciphertext, options))
}

// rsaPKCS1 returns the encryption and the signature of PKCS #1 v1.5 (RFC 8017, sections 7.2 and
// 8.2). If h is 0, it signs the data as it is.
func rsaPKCS1(h crypto.Hash) Algorithm {
	return Algorithm{size: modulusSize, run: hashed(h, func(o *Operation, k *Key, data []byte) ([]byte, error) {
		h, isSignature := h, o.Function&signs != 0
		if h == 0 && isSignature {
			h, data = splitDigestInfo(data)
		}
		err := cmp.Or(refuseInStrictMode(!isSignature, ck.CKR_MECHANISM_INVALID, "encryption with PKCS #1 v1.5: use OAEP"),
			refuseInStrictMode(h == 0, ck.CKR_MECHANISM_INVALID, "CKM_RSA_PKCS for other data than a DigestInfo of SHA-2"))
		if err != nil {
			return nil, err
		}
		public, _ := k.value.(*rsa.PublicKey)
		switch {
		case o.Function == ck.Sign:
			return o.rsaResult(rsa.SignPKCS1v15(nil, k.value.(*rsa.PrivateKey), h, data))
		case o.Function == ck.Verify:
			return o.verified(public.Size(), func() bool { return rsa.VerifyPKCS1v15(public, h, data, o.signature) == nil })
		case o.decrypts():
			return o.rsaDecrypt(k, data, nil)
		}
		return o.rsaResult(rsa.EncryptPKCS1v15(rand.Reader, public, data))
	})}
}

// digestInfoPrefixes has the bytes of a DigestInfo before the digest (RFC 8017, section 9.2).
var digestInfoPrefixes = func() map[crypto.Hash][]byte {
	all := map[crypto.Hash][]byte{}
	for i, h := range []crypto.Hash{crypto.SHA256, crypto.SHA384, crypto.SHA512, crypto.SHA224} {
		der := toDER([]any{algorithmID{asn1.ObjectIdentifier{2, 16, 840, 1, 101, 3, 4, 2, 1 + i}, asn1.NullRawValue}, make([]byte, h.Size())})
		all[h] = der[:len(der)-h.Size()]
	}
	return all
}()

// splitDigestInfo returns the hash function and the digest in a DigestInfo of SHA-2, and otherwise
// 0 and data. The signature is the same, but FIPS 140-3 approves it only with a known function.
func splitDigestInfo(data []byte) (crypto.Hash, []byte) {
	for h, prefix := range digestInfoPrefixes {
		if digest, ok := bytes.CutPrefix(data, prefix); ok && len(digest) == h.Size() {
			return h, digest
		}
	}
	return 0, data
}

// The hash functions that parameters can name, by their CKM_… and by their CKG_MGF1_….
var (
	hashes = map[uint64]crypto.Hash{0x220: crypto.SHA1, 0x255: crypto.SHA224, 0x250: crypto.SHA256, 0x260: crypto.SHA384, 0x270: crypto.SHA512}
	masks  = map[uint64]crypto.Hash{1: crypto.SHA1, 5: crypto.SHA224, 2: crypto.SHA256, 3: crypto.SHA384, 4: crypto.SHA512}
)

func checkHashAndMask(m ck.Mechanism) error {
	if hashes[m.Hash] == 0 || masks[m.MGF] == 0 {
		return badParameter("the parameter must name SHA-1 or SHA-2 as the hash function, and for MGF1")
	}
	return nil
}

// rsaOAEP returns RSAES-OAEP (RFC 8017, section 7.1).
func rsaOAEP() Algorithm {
	return Algorithm{Parameter: OAEPParameter, check: checkHashAndMask, size: modulusSize, run: whole(func(o *Operation, k *Key, data []byte) ([]byte, error) {
		options := &rsa.OAEPOptions{Hash: hashes[o.Mechanism.Hash], MGFHash: masks[o.Mechanism.MGF], Label: o.Mechanism.Data}
		if err := refuseSHA1(ck.CKR_MECHANISM_PARAM_INVALID, options.Hash, options.MGFHash); err != nil {
			return nil, err
		}
		if o.decrypts() {
			return o.rsaDecrypt(k, data, options)
		}
		return o.rsaResult(rsa.EncryptOAEPWithOptions(rand.Reader, k.value.(*rsa.PublicKey), data, options))
	})}
}

// rsaPSS returns RSASSA-PSS (RFC 8017, section 8.1). If h is 0, the data is a digest.
func rsaPSS(h crypto.Hash) Algorithm {
	check := func(m ck.Mechanism) error {
		switch err := checkHashAndMask(m); {
		case err != nil:
			return err
		case hashes[m.Hash] != masks[m.MGF] || h != 0 && hashes[m.Hash] != h:
			return badParameter("the mechanism, its parameter and MGF1 must use the same hash function")
		case m.Size == 0 || m.Size > maxRSABits/8: // for package rsa, 0 means any length
			return badParameter("the salt cannot have %d bytes", m.Size)
		}
		return nil
	}
	return Algorithm{Parameter: PSSParameter, check: check, size: modulusSize, run: hashed(h, func(o *Operation, k *Key, digest []byte) ([]byte, error) {
		h, options := hashes[o.Mechanism.Hash], &rsa.PSSOptions{SaltLength: int(o.Mechanism.Size)}
		err := cmp.Or(refuseSHA1(ck.CKR_MECHANISM_PARAM_INVALID, h),
			refuseInStrictMode(options.SaltLength > h.Size(), ck.CKR_MECHANISM_PARAM_INVALID, "a salt that is longer than the digest"))
		if err != nil {
			return nil, err
		}
		if o.Function == ck.Sign {
			return o.rsaResult(rsa.SignPSS(rand.Reader, k.value.(*rsa.PrivateKey), h, digest, options))
		}
		public := k.value.(*rsa.PublicKey)
		return o.verified(public.Size(), func() bool { return rsa.VerifyPSS(public, h, digest, o.signature, options) == nil })
	})}
}
