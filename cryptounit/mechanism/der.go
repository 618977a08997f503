package mechanism

import (
	"bytes"
	"crypto/rsa"
	"crypto/x509"
	"encoding/asn1"
	"math/big"
	"slices"

	ck "tumbler/cryptoki"
)

// algorithmID is the AlgorithmIdentifier of RFC 5280, section 4.1.1.2.
type algorithmID struct {
	Algorithm  asn1.ObjectIdentifier
	Parameters asn1.RawValue `asn1:"optional"`
}

func (a algorithmID) equal(b algorithmID) bool {
	return a.Algorithm.Equal(b.Algorithm) && bytes.Equal(a.Parameters.FullBytes, b.Parameters.FullBytes)
}

// publicKeyInfo is the SubjectPublicKeyInfo of RFC 5280, section 4.1.
type publicKeyInfo struct {
	Algorithm algorithmID
	Key       asn1.BitString
}

// privateKeyInfo is the PrivateKeyInfo of PKCS #8 (RFC 5208, section 5).
type privateKeyInfo struct {
	Version   int
	Algorithm algorithmID
	Key       []byte
}

// ecPrivateKey is the beginning of the ECPrivateKey of RFC 5915. The rest is optional.
type ecPrivateKey struct {
	Version int
	Key     []byte
}

func toDER(value any) []byte {
	der, err := asn1.Marshal(value)
	if err != nil {
		panic(err) // the types of this package always encode
	}
	return der
}

// fromDER decodes all of der into value, and reports whether it could.
func fromDER(der []byte, value any) bool {
	rest, err := asn1.Unmarshal(der, value)
	return err == nil && len(rest) == 0
}

func encodePublicKey(algorithm algorithmID, key []byte) []byte {
	return toDER(publicKeyInfo{algorithm, asn1.BitString{Bytes: key, BitLength: 8 * len(key)}})
}

// setPublic notes the public half of a pair: its components, and its SubjectPublicKeyInfo.
func (k *Key) setPublic(components ck.Template, algorithm algorithmID, key []byte) {
	k.public, k.der = components, encodePublicKey(algorithm, key)
	k.computed[ck.CKA_PUBLIC_KEY_INFO] = k.der
}

// marshalPKCS8 returns a private key of RSA or on a curve as PKCS #8.
func marshalPKCS8(k *Key) ([]byte, error) {
	if private, ok := k.value.(*rsa.PrivateKey); ok {
		return x509.MarshalPKCS8PrivateKey(private)
	}
	c, err := findCurve(k.attributes[ck.CKA_EC_PARAMS])
	if err != nil {
		return nil, ck.CKR_KEY_NOT_WRAPPABLE.With("a private key of the type %v can be wrapped only with CKM_IBM_ATTRIBUTEBOUND_WRAP", k.attributes.KeyType())
	}
	value := c.padded(k.attributes[ck.CKA_VALUE])
	if c.keyType == ck.CKK_EC {
		return toDER(privateKeyInfo{Algorithm: c.algorithm(), Key: toDER(ecPrivateKey{1, value})}), nil
	}
	return toDER(privateKeyInfo{Algorithm: c.algorithm(), Key: toDER(value)}), nil
}

// hasSizesOfRSA reports whether der has the nine numbers of an RSAPrivateKey (RFC 8017, appendix
// A.1.2), and none is too large. Package x509 computes with whatever it gets, which can take many
// seconds.
func hasSizesOfRSA(der []byte) bool {
	var numbers []*big.Int
	return len(der) <= 5*maxRSABits/8 && fromDER(der, &numbers) && len(numbers) == 9 &&
		!slices.ContainsFunc(numbers, func(n *big.Int) bool { return n.BitLen() > maxRSABits })
}

// parsePKCS8 returns the components of a private key that marshalPKCS8 can return, or nil.
func parsePKCS8(der []byte) ck.Template {
	var info privateKeyInfo
	if !fromDER(der, &info) {
		return nil
	}
	var key ecPrivateKey
	var curveName []byte
	switch oid := info.Algorithm.Algorithm; {
	case oid.Equal(oidRSA) && hasSizesOfRSA(info.Key):
		if private, err := x509.ParsePKCS1PrivateKey(info.Key); err == nil && len(private.Primes) == 2 {
			return rsaPrivateComponents(private)
		}
	case oid.Equal(oidECPublicKey) && fromDER(info.Key, &key):
		curveName = info.Algorithm.Parameters.FullBytes
	case fromDER(info.Key, &key.Key): // RFC 8410
		curveName, _ = asn1.Marshal(oid) // if it fails, findCurve finds nothing
	}
	c, err := findCurve(curveName)
	if err != nil {
		return nil
	}
	return c.privateKey(curveName, key.Key)
}
