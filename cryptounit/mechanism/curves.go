package mechanism

import (
	"bytes"
	"cmp"
	"crypto"
	"crypto/ecdh"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"encoding/asn1"
	"encoding/binary"
	"math/big"
	"strings"

	"github.com/ProtonMail/go-crypto/brainpool"
	"github.com/decred/dcrd/dcrec/secp256k1/v4"

	ck "tumbler/cryptoki"
)

// curve is an elliptic curve.
type curve struct {
	name    string
	oid     asn1.ObjectIdentifier
	keyType ck.KeyType
	size    int                   // bytes of a coordinate, and of a private key
	group   func() elliptic.Curve // only for CKK_EC
}

var curves = []curve{
	{"P-224", asn1.ObjectIdentifier{1, 3, 132, 0, 33}, ck.CKK_EC, 28, elliptic.P224},
	{"P-256", asn1.ObjectIdentifier{1, 2, 840, 10045, 3, 1, 7}, ck.CKK_EC, 32, elliptic.P256},
	{"P-384", asn1.ObjectIdentifier{1, 3, 132, 0, 34}, ck.CKK_EC, 48, elliptic.P384},
	{"P-521", asn1.ObjectIdentifier{1, 3, 132, 0, 35}, ck.CKK_EC, 66, elliptic.P521},
	{"secp256k1", asn1.ObjectIdentifier{1, 3, 132, 0, 10}, ck.CKK_EC, 32, func() elliptic.Curve { return secp256k1.S256() }},
	{"brainpoolP256r1", asn1.ObjectIdentifier{1, 3, 36, 3, 3, 2, 8, 1, 1, 7}, ck.CKK_EC, 32, brainpool.P256r1},
	{"brainpoolP384r1", asn1.ObjectIdentifier{1, 3, 36, 3, 3, 2, 8, 1, 1, 11}, ck.CKK_EC, 48, brainpool.P384r1},
	{"brainpoolP512r1", asn1.ObjectIdentifier{1, 3, 36, 3, 3, 2, 8, 1, 1, 13}, ck.CKK_EC, 64, brainpool.P512r1},
	{"edwards25519", asn1.ObjectIdentifier{1, 3, 101, 112}, ck.CKK_EC_EDWARDS, 32, nil},
	{"curve25519", asn1.ObjectIdentifier{1, 3, 101, 110}, ck.CKK_EC_MONTGOMERY, 32, nil},
}

// isNIST reports whether the curve is one of those that the standard library has for ECDSA.
func (c *curve) isNIST() bool { return strings.HasPrefix(c.name, "P-") }

var oidECPublicKey = asn1.ObjectIdentifier{1, 2, 840, 10045, 2, 1}

// curvesByParameters has the curves by their CKA_EC_PARAMS, which is an object identifier or a name
// in DER.
var curvesByParameters = func() map[string]*curve {
	all := map[string]*curve{}
	for i, c := range curves {
		all[string(toDER(c.oid))], all[string(toDER(c.name))] = &curves[i], &curves[i]
	}
	return all
}()

func findCurve(parameters []byte) (*curve, error) {
	if c := curvesByParameters[string(parameters)]; c != nil {
		return c, nil
	}
	return nil, ck.CKR_CURVE_NOT_SUPPORTED.With("CKA_EC_PARAMS names no supported curve: P-224, P-256, P-384, P-521, secp256k1, brainpoolP256r1, " +
		"brainpoolP384r1, brainpoolP512r1, edwards25519 or curve25519")
}

// CurveName returns the name of the curve in CKA_EC_PARAMS, or "".
func CurveName(parameters []byte) string {
	if c := curvesByParameters[string(parameters)]; c != nil {
		return c.name
	}
	return ""
}

// algorithm returns how X.509 and PKCS #8 name keys on the curve (RFC 5480 and RFC 8410).
func (c *curve) algorithm() algorithmID {
	if c.keyType != ck.CKK_EC {
		return algorithmID{Algorithm: c.oid}
	}
	return c.ep11Algorithm()
}

// ep11Algorithm returns how EP11 names keys on the curve. It uses the form of RFC 5480 for all
// curves.
func (c *curve) ep11Algorithm() algorithmID {
	return algorithmID{oidECPublicKey, asn1.RawValue{FullBytes: toDER(c.oid)}}
}

func (c *curve) privateKey(parameters, value []byte) ck.Template {
	return classAndType(ck.CKO_PRIVATE_KEY, c.keyType).With(ck.Template{ck.CKA_EC_PARAMS: parameters, ck.CKA_VALUE: value})
}

// padded returns a private key with c.size bytes. Applications add and remove zeros at the
// beginning.
func (c *curve) padded(value []byte) []byte {
	if c.keyType != ck.CKK_EC {
		return value
	}
	return new(big.Int).SetBytes(value).FillBytes(make([]byte, c.size))
}

// point returns the bytes of a public key. Applications give them as they are, in an OCTET STRING,
// or as the blob of the public key, which must name this curve.
func (c *curve) point(b []byte) []byte {
	var info publicKeyInfo
	var point []byte
	if c.keyType == ck.CKK_EC && len(b) == 1+2*c.size || c.keyType != ck.CKK_EC && len(b) == c.size {
		return b
	}
	if _, err := asn1.Unmarshal(b, &info); err == nil && (info.Algorithm.equal(c.algorithm()) || info.Algorithm.equal(c.ep11Algorithm())) {
		return info.Key.Bytes
	}
	fromDER(b, &point)
	return point
}

func generateOnCurve(asked ck.Template) (ck.Template, error) {
	if err := require(asked, ck.CKA_EC_PARAMS); err != nil {
		return nil, err
	}
	c, err := findCurve(asked[ck.CKA_EC_PARAMS])
	if err != nil {
		return nil, err
	}
	if err := refuseCurve(c); err != nil {
		return nil, err
	}
	value := make([]byte, c.size)
	if c.keyType == ck.CKK_EC {
		key, err := ecdsa.GenerateKey(c.group(), rand.Reader)
		if err != nil {
			return nil, ck.CKR_FUNCTION_FAILED.With("%v", err)
		}
		key.D.FillBytes(value)
	} else {
		rand.Read(value)
	}
	return c.privateKey(asked[ck.CKA_EC_PARAMS], value), nil
}

// randomBelow returns a random number from 1 to limit - 1.
func randomBelow(limit *big.Int) *big.Int {
	one := big.NewInt(1)
	n, _ := rand.Int(rand.Reader, new(big.Int).Sub(limit, one)) // rand.Reader never fails
	return n.Add(n, one)
}

// loadOnCurve sets k.value to a public or private key of package ecdsa, ed25519 or ecdh.
func loadOnCurve(k *Key) error {
	c, err := findCurve(k.attributes[ck.CKA_EC_PARAMS])
	if err != nil {
		return err
	}
	if c.keyType != k.attributes.KeyType() {
		return ck.CKR_TEMPLATE_INCONSISTENT.With("a key on the curve %s has the type %v", c.name, c.keyType)
	}
	if err := refuseCurve(c); err != nil && c.keyType == ck.CKK_EC_MONTGOMERY { // keys on other curves still show their attributes
		return err
	}
	point := c.point(k.attributes[ck.CKA_EC_POINT])
	if k.isPrivate() {
		k.value, point = c.loadPrivate(k.attributes[ck.CKA_VALUE])
	} else {
		k.value = c.loadPublic(point)
	}
	if k.value == nil {
		return invalidKey("the value is no key on the curve %s", c.name)
	}
	k.computed[ck.CKA_EC_POINT] = toDER(point)
	k.setPublic(k.attributes.Only(ck.CKA_EC_PARAMS).With(k.computed), c.algorithm(), point)
	k.der = encodePublicKey(c.ep11Algorithm(), point)
	return nil
}

// loadPrivate returns a private key and its public point, or nil if value is not valid.
func (c *curve) loadPrivate(value []byte) (key any, point []byte) {
	switch {
	case c.keyType == ck.CKK_EC:
		group, d := c.group(), new(big.Int).SetBytes(value)
		if d.Sign() == 0 || d.Cmp(group.Params().N) >= 0 {
			return nil, nil
		}
		x, y := group.ScalarBaseMult(c.padded(value))
		return &ecdsa.PrivateKey{PublicKey: ecdsa.PublicKey{Curve: group, X: x, Y: y}, D: d}, elliptic.Marshal(group, x, y)
	case len(value) != c.size:
		return nil, nil
	case c.keyType == ck.CKK_EC_EDWARDS:
		private := ed25519.NewKeyFromSeed(value)
		return private, private.Public().(ed25519.PublicKey)
	}
	private, err := ecdh.X25519().NewPrivateKey(value)
	if err != nil {
		return nil, nil
	}
	return private, private.PublicKey().Bytes()
}

// loadPublic returns a public key, or nil if point is not on the curve.
func (c *curve) loadPublic(point []byte) any {
	switch {
	case c.keyType == ck.CKK_EC:
		if x, y := elliptic.Unmarshal(c.group(), point); x != nil && c.group().IsOnCurve(x, y) && y.Sign() != 0 {
			return &ecdsa.PublicKey{Curve: c.group(), X: x, Y: y}
		}
		return nil
	case len(point) != c.size:
		return nil
	case c.keyType == ck.CKK_EC_EDWARDS:
		return ed25519.PublicKey(bytes.Clone(point))
	}
	public, err := ecdh.X25519().NewPublicKey(point)
	if err != nil {
		return nil
	}
	return public
}

func curveOf(key ck.Template) *curve { return curvesByParameters[string(key[ck.CKA_EC_PARAMS])] }

// signatureOf returns r and s with size bytes each, as PKCS #11 has the signatures of ECDSA and
// DSA.
func signatureOf(r, s *big.Int, size int) []byte {
	signature := make([]byte, 2*size)
	r.FillBytes(signature[:size])
	s.FillBytes(signature[size:])
	return signature
}

// verifiedPair is like verified, for a signature that consists of two numbers of size bytes.
func (o *Operation) verifiedPair(size int, isValid func(r, s *big.Int) bool) ([]byte, error) {
	return o.verified(2*size, func() bool {
		return isValid(new(big.Int).SetBytes(o.signature[:size]), new(big.Int).SetBytes(o.signature[size:]))
	})
}

// ecdsaWith returns ECDSA (FIPS 186-5, chapter 6). If h is 0, the data is a digest.
func ecdsaWith(h crypto.Hash) Algorithm {
	size := func(_ *Operation, key ck.Template, _ int) int { return 2 * curveOf(key).size }
	return Algorithm{size: size, run: hashed(h, func(o *Operation, k *Key, digest []byte) ([]byte, error) {
		c := curveOf(k.attributes)
		if err := refuseCurve(c); err != nil {
			return nil, err
		}
		if len(digest) == 0 {
			return nil, o.badLength("the digest is empty")
		}
		if o.Function == ck.Verify {
			return o.verifiedPair(c.size, func(r, s *big.Int) bool { return ecdsa.Verify(k.value.(*ecdsa.PublicKey), digest, r, s) })
		}
		r, s, err := ecdsa.Sign(rand.Reader, k.value.(*ecdsa.PrivateKey), digest)
		if err != nil {
			return nil, ck.CKR_FUNCTION_FAILED.With("%v", err)
		}
		if c.name == "secp256k1" { // both s and its negative are valid, and block chains accept only the smaller one
			if negative := new(big.Int).Sub(c.group().Params().N, s); negative.Cmp(s) < 0 {
				s = negative
			}
		}
		return signatureOf(r, s, c.size), nil
	})}
}

// eddsa returns Ed25519 (RFC 8032, section 5.1), without a context and without hashing the message
// first.
func eddsa() Algorithm {
	return Algorithm{Parameter: EdDSAParameter, size: fixedSize(ed25519.SignatureSize), run: whole(func(o *Operation, k *Key, message []byte) ([]byte, error) {
		if o.Function == ck.Sign {
			return ed25519.Sign(k.value.(ed25519.PrivateKey), message), nil
		}
		return o.verified(ed25519.SignatureSize, func() bool { return ed25519.Verify(k.value.(ed25519.PublicKey), message, o.signature) })
	})}
}

// noKDF is CKD_NULL.
const noKDF = 1

// kdfHashes has the hash function of each CKD_…_KDF.
var kdfHashes = map[uint64]crypto.Hash{2: crypto.SHA1, 5: crypto.SHA224, 6: crypto.SHA256, 7: crypto.SHA384, 8: crypto.SHA512}

// ecdhWithKDF returns ECDH (SEC 1, section 3.3.1) and X25519 (RFC 7748), optionally followed by the
// key derivation of ANSI X9.63.
func ecdhWithKDF() Algorithm {
	check := func(m ck.Mechanism) error {
		if kdfHashes[m.KDF] == 0 && (m.KDF > noKDF || len(m.Data) > 0) {
			return badParameter("the key derivation must use SHA-1 or SHA-2, or be CKD_NULL without shared data")
		}
		return nil
	}
	return Algorithm{Parameter: ECDHParameter, check: check, derive: func(m ck.Mechanism, base *Key, size int) (key, _ []byte, err error) {
		if err := cmp.Or(refuseCurve(curveOf(base.attributes)), refuseSHA1(ck.CKR_MECHANISM_PARAM_INVALID, kdfHashes[m.KDF])); err != nil {
			return nil, nil, err
		}
		secret, h := sharedSecret(base, m.Value), kdfHashes[m.KDF]
		switch {
		case secret == nil:
			return nil, nil, badParameter("the other party's public key is not valid on the curve %s", curveOf(base.attributes).name)
		case h == 0:
			key, err = lastBytes(secret, size)
			return key, nil, err
		case size == 0:
			return nil, nil, ck.CKR_TEMPLATE_INCOMPLETE.With("CKA_VALUE_LEN is missing")
		}
		for counter := uint32(1); len(key) < size; counter++ {
			state := h.New()
			state.Write(secret)
			state.Write(binary.BigEndian.AppendUint32(nil, counter))
			state.Write(m.Data)
			key = state.Sum(key)
		}
		return key[:size], nil, nil
	}}
}

// sharedSecret returns the result of ECDH, or nil if the other party's key is not valid.
func sharedSecret(base *Key, other []byte) []byte {
	c := curveOf(base.attributes)
	switch public := c.loadPublic(c.point(other)).(type) {
	case *ecdsa.PublicKey:
		if peer, err := public.ECDH(); err == nil {
			private, err := base.value.(*ecdsa.PrivateKey).ECDH()
			if err != nil {
				return nil
			}
			secret, _ := private.ECDH(peer) // nil after an error
			return secret
		}
		// Package ecdh has only P-256, P-384 and P-521.
		x, _ := public.ScalarMult(public.X, public.Y, c.padded(base.attributes[ck.CKA_VALUE]))
		return x.FillBytes(make([]byte, c.size))
	case *ecdh.PublicKey:
		secret, _ := base.value.(*ecdh.PrivateKey).ECDH(public) // nil for a point of low order
		return secret
	}
	return nil
}
