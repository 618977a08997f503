package transitkey

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"fmt"
	"io"
	"math/big"
	"slices"

	ck "tumbler/cryptoki"
)

// The material of one version of a key consists of
//   - its Type and its flags, in one byte each
//   - the key of its HMACs, 32 bytes. For the type HMAC they are zero, and the secret is that key
//   - its secret: the bytes of a symmetric key, a private key in PKCS #8, or with flagOnlyPublic a
//     SubjectPublicKeyInfo
const (
	hmacKeySize  = 32
	secretOffset = 2 + hmacKeySize
)

type flags uint8

const (
	flagDerived    flags = 1
	flagConvergent flags = 2
	flagExportable flags = 4
	flagOnlyPublic flags = 8
)

// Parts are the contents of one version of a key, in the clear.
type Parts struct {
	Secret  []byte // the bytes of a symmetric key, or a private key in PKCS #8; nil: there is only Public
	Public  []byte // SubjectPublicKeyInfo, if the key is a pair. Import needs it only without Secret
	HMACKey []byte // Import makes a random one if it is nil
}

// Erase overwrites the secrets.
func (p Parts) Erase() {
	clear(p.Secret)
	clear(p.HMACKey)
}

// Key is one version of a key, in the clear. It never changes, and is safe for concurrent use.
type Key struct {
	spec      Spec
	secret    []byte // see Parts.Secret
	hmacKey   []byte
	private   crypto.Signer
	public    crypto.PublicKey
	onlySigns bool
}

// Format writes [redacted], whatever the verb is.
func (Key) Format(f fmt.State, _ rune) { _, _ = io.WriteString(f, "[redacted]") }

// Generate returns the material of a new version. random fills the bytes of symmetric keys. An RSA
// key takes seconds.
func Generate(s Spec, random func([]byte)) (material []byte, err error) {
	if err := s.Check(); err != nil {
		return nil, err
	}
	p := Parts{HMACKey: make([]byte, hmacKeySize)}
	defer func() { p.Erase() }()
	random(p.HMACKey)
	var private any
	switch info := types[s.Type]; {
	case info.curve != nil:
		private, err = ecdsa.GenerateKey(info.curve, rand.Reader)
	case info.bits != 0:
		private, err = rsa.GenerateKey(rand.Reader, info.bits)
	case s.Type == Ed25519:
		_, private, err = ed25519.GenerateKey(rand.Reader)
	default:
		p.Secret = make([]byte, info.size+s.Size)
		random(p.Secret)
	}
	if err == nil && p.Secret == nil {
		p.Secret, err = x509.MarshalPKCS8PrivateKey(private)
	}
	if err != nil {
		return nil, err
	}
	return Import(s, p)
}

// Import returns the material of a version with these parts, or a Refusal if they do not make a key
// of the type. The caller must erase the parts and the material.
func Import(s Spec, p Parts) ([]byte, error) {
	if err := refuseInStrictMode(s.Type.isChaCha() || s.Convergent, "ChaCha20 or convergent encryption"); err != nil {
		return nil, err
	}
	if p.HMACKey != nil && len(p.HMACKey) != hmacKeySize && s.Type != HMAC {
		return nil, refuse("the key for HMACs has %d bytes, not %d", len(p.HMACKey), hmacKeySize)
	}
	material := encode(s, p)
	if _, err := Decode(material); err != nil {
		clear(material)
		return nil, err
	}
	return material, nil
}

func encode(s Spec, p Parts) []byte {
	var f flags
	for flag, isSet := range map[flags]bool{flagDerived: s.Derived, flagConvergent: s.Convergent, flagExportable: s.Exportable} {
		if isSet {
			f |= flag
		}
	}
	secret := p.Secret
	if secret == nil {
		f, secret = f|flagOnlyPublic, p.Public
	}
	material := slices.Concat([]byte{byte(s.Type), byte(f)}, make([]byte, hmacKeySize), secret)
	switch hmacKey := material[2:secretOffset]; {
	case s.Type == HMAC:
	case p.HMACKey == nil:
		rand.Read(hmacKey)
	default:
		copy(hmacKey, p.HMACKey)
	}
	return material
}

// IsPair reports whether material belongs to a pair of keys, which is slow to decode.
func IsPair(material []byte) bool {
	return len(material) > 0 && int(material[0]) < len(types) && Type(material[0]).Signs()
}

// Decode returns the key in material, or a Refusal. The key shares memory with material.
func Decode(material []byte) (k Key, err error) {
	if len(material) < secretOffset || flags(material[1]) >= 2*flagOnlyPublic {
		return k, refuse("this release does not know the format of the key")
	}
	f, secret := flags(material[1]), material[secretOffset:]
	k.spec = Spec{Type: Type(material[0]), Derived: f&flagDerived != 0, Convergent: f&flagConvergent != 0, Exportable: f&flagExportable != 0}
	if err := k.spec.checkUse(); err != nil {
		return k, err
	}
	k.hmacKey = material[2:secretOffset]
	switch t := k.spec.Type; {
	case f&flagOnlyPublic != 0:
		if k.public, err = x509.ParsePKIXPublicKey(secret); err != nil || typeOf(k.public) != t || k.spec.Derived {
			return k, refuse("this is no public key of the type %v, or the key is derived", t)
		}
	case t.Signs():
		private, _ := x509.ParsePKCS8PrivateKey(secret) // its errors can show bytes of the key
		if k.private, _ = private.(crypto.Signer); k.private == nil || typeOf(k.private.Public()) != t {
			return k, refuse("this is no private key of the type %v in PKCS #8", t)
		}
		k.secret, k.public = secret, k.private.Public()
	case t == HMAC && len(secret) >= minHMACSize && len(secret) <= maxHMACSize:
		k.secret, k.hmacKey = secret, secret
	case t.IsCipher() && len(secret) == types[t].size:
		k.secret = secret
	default:
		return k, refuse("a key of the type %v cannot have %d bytes", t, len(secret))
	}
	return k, nil
}

// typeOf returns the type of a public key, or 0.
func typeOf(public crypto.PublicKey) Type {
	switch key := public.(type) {
	case ed25519.PublicKey:
		return Ed25519
	case *ecdsa.PublicKey:
		return findType(func(t typeInfo) bool { return t.curve == key.Curve })
	case *rsa.PublicKey:
		return findType(func(t typeInfo) bool { return t.bits != 0 && t.bits == 8*key.Size() })
	}
	return 0
}

// DecodeSigningKey returns a private key that is stored with the attributes of PKCS #11. Such a key
// only signs and verifies.
func DecodeSigningKey(material []byte) (k Key, err error) {
	t, err := ck.DecodeTemplate(material)
	if err != nil {
		return k, err
	}
	number := func(a ck.Attribute) *big.Int { return new(big.Int).SetBytes(t[a]) }
	value := t[ck.CKA_VALUE]
	onCurve := findType(func(i typeInfo) bool { return i.curve != nil && (i.curve.Params().BitSize+7)/8 == len(value) })
	switch {
	case t.KeyType() == ck.CKK_RSA:
		public := rsa.PublicKey{N: number(ck.CKA_MODULUS), E: int(number(ck.CKA_PUBLIC_EXPONENT).Int64())}
		k.private, err = newRSAKey(public, number(ck.CKA_PRIVATE_EXPONENT), number(ck.CKA_PRIME_1), number(ck.CKA_PRIME_2))
	case t.KeyType() == ck.CKK_EC_EDWARDS && len(value) == ed25519.SeedSize:
		k.private = ed25519.NewKeyFromSeed(value)
	case t.KeyType() == ck.CKK_EC && onCurve != 0:
		k.private, err = ecdsa.ParseRawPrivateKey(types[onCurve].curve, value)
	default:
		err = refuse("this is no signing key")
	}
	if err != nil {
		return Key{}, err
	}
	k.public, k.onlySigns = k.private.Public(), true
	k.spec.Type = typeOf(k.public)
	return k, k.spec.checkUse()
}

func newRSAKey(public rsa.PublicKey, exponent *big.Int, primes ...*big.Int) (*rsa.PrivateKey, error) {
	private := &rsa.PrivateKey{PublicKey: public, D: exponent, Primes: primes}
	if private.Precompute(); private.Validate() != nil {
		return nil, refuse("the numbers do not make an RSA key")
	}
	return private, nil
}
