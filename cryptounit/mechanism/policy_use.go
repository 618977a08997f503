package mechanism

import (
	"bytes"
	"cmp"
	"crypto"
	"fmt"
	"math/bits"
	"strings"

	ck "tumbler/cryptoki"
)

// Use has everything that any policy needs to know about a call, and nothing secret. Calls of the
// same kind have equal values. So a node can remember them, and say later what another policy would
// do to them.
type Use struct {
	row      *Mechanism // nil: only the key matters
	function ck.Function
	key      keyFacts
	traits   trait
	isNewKey bool
}

// keyFacts describes a key, or domain parameters.
type keyFacts struct {
	keyType          ck.KeyType
	bits             uint64 // 0: not known, or the type has no size that matters
	curve            *curve
	isKey            bool
	hasSmallExponent bool
}

func bitLength(number []byte) uint64 {
	if number = bytes.TrimLeft(number, "\x00"); len(number) == 0 {
		return 0
	}
	return uint64(8*len(number) - bits.LeadingZeros8(number[0]))
}

// factsOf describes a key by its components, its public attributes, or its template.
func factsOf(t ck.Template) keyFacts {
	k := keyFacts{keyType: t.KeyType(), isKey: true}
	kind, isKnown := keyTypes[k.keyType]
	switch class := t.Class(); {
	case !isKnown || kind.components[class] == nil:
		return keyFacts{}
	case class == ck.CKO_SECRET_KEY:
		k.bits = 8 * cmp.Or(uint64(len(t[ck.CKA_VALUE])), t.Number(ck.CKA_VALUE_LEN))
	case k.keyType == ck.CKK_RSA:
		exponentBits := bitLength(t[ck.CKA_PUBLIC_EXPONENT])
		k.bits = cmp.Or(bitLength(t[ck.CKA_MODULUS]), t.Number(ck.CKA_MODULUS_BITS))
		k.hasSmallExponent = exponentBits > 0 && exponentBits <= 16
	case k.keyType == ck.CKK_DSA || k.keyType == ck.CKK_DH:
		k.bits = cmp.Or(bitLength(t[ck.CKA_PRIME]), t.Number(ck.CKA_PRIME_BITS))
	default:
		k.curve = curveOf(t)
	}
	return k
}

func (u *Use) mark(t trait, applies bool) {
	if applies {
		u.traits |= t
	}
}

// Use describes a call that works on the key, for instance wraps it. k may be nil.
func (k *Key) Use() Use {
	if k == nil {
		return Use{}
	}
	return Use{key: factsOf(k.attributes)}
}

// UseOf describes a call of a mechanism. k may be nil. If no mechanism can do the call, UseOf
// returns the zero value, and leaves the error to Check.
func UseOf(f ck.Function, m ck.Mechanism, k *Key) Use {
	const usualIV, leastTag = 12, 16 // bytes
	u := k.Use()
	if u.row, u.function = byNumber[m.Type], f; u.row == nil || u.row.Functions&f == 0 {
		return Use{}
	}
	switch u.row.Parameter {
	case SizeParameter:
		u.mark(shortMAC, m.Size < leastTag)
	case GCMParameter:
		u.mark(shortGCM, len(m.Value) < usualIV || m.Size != 0 && m.Size < 8*leastTag)
		u.mark(longGCMIV, len(m.Value) > usualIV)
	case OAEPParameter:
		u.mark(sha1InOAEP, hashes[m.Hash] == crypto.SHA1 || masks[m.MGF] == crypto.SHA1)
	case PSSParameter:
		h := hashes[m.Hash]
		u.mark(signsSHA1, h == crypto.SHA1)
		u.mark(longSalt, h != 0 && m.Size > uint64(h.Size()))
	case ECDHParameter:
		u.mark(ecdhOutsideModule, m.KDF > noKDF || u.key.curve != nil && u.key.curve.name == "P-224")
	case BytesParameter, CTRParameter, EdDSAParameter, ContextParameter, KEMParameter, MACKeyParameter:
	}
	return u
}

// UseToWrap is like UseOf, for a call that wraps key with kek.
func UseToWrap(m ck.Mechanism, key, kek *Key) Use {
	u := UseOf(ck.Wrap, m, kek)
	u.mark(boundWrapOfStoredKey, m.Type == attributeBoundWrap && key.object != nil)
	return u
}

// LastUse is like UseOf, for the last part of an operation. Only that shows what is signed.
func (o *Operation) LastUse(k *Key, data []byte) Use {
	u := UseOf(o.Function, o.Mechanism, k)
	switch {
	case u.function&signs == 0:
	case u.row.Name == "CKM_ECDSA":
		u.mark(signsSHA1, len(o.pending)+len(data) < crypto.SHA224.Size())
	case u.row.Name == "CKM_RSA_PKCS":
		u.traits |= traitOfDigestInfo(o.withPending(data))
	}
	return u
}

// nistDigestSizes has the size of each hash function by the end of its object identifier.
var nistDigestSizes = map[byte]byte{1: 32, 2: 48, 3: 64, 4: 28, 5: 28, 6: 32, 7: 28, 8: 32, 9: 48, 10: 64}

// traitOfDigestInfo judges data that should be a DigestInfo (RFC 8017, section 9.2). With
// other data, a caller chooses nearly all of the number that the private key is applied to.
func traitOfDigestInfo(data []byte) trait {
	const sha1Prefix = "\x30\x21\x30\x09\x06\x05\x2b\x0e\x03\x02\x1a\x05\x00\x04\x14"
	const prefixSize, endOfOID, lastUsualHash = 19, 14, 4
	if len(data) == len(sha1Prefix)+crypto.SHA1.Size() && string(data[:len(sha1Prefix)]) == sha1Prefix {
		return signsSHA1
	}
	if len(data) > prefixSize {
		id := data[endOfOID]
		size := nistDigestSizes[id]
		prefix := [prefixSize]byte{0x30, 17 + size, 0x30, 13, 6, 9, 0x60, 0x86, 0x48, 1, 0x65, 3, 4, 2, id, 5, 0, 4, size}
		if len(data) == prefixSize+int(size) && [prefixSize]byte(data) == prefix {
			if id > lastUsualHash {
				return rareDigestInfo
			}
			return 0
		}
	}
	return signsRawData
}

// UseToGenerate describes a call that generates a key or a pair, as far as its template shows.
func UseToGenerate(f ck.Function, m ck.Mechanism, asked ck.Template) Use {
	u := UseOf(f, m, nil)
	if u.row == nil {
		return u
	}
	keyType, class := u.row.Types[0], ck.CKO_PRIVATE_KEY
	if keyTypes[keyType].components[class] == nil {
		class = ck.CKO_SECRET_KEY
	}
	u.key = factsOf(asked.With(classAndType(class, keyType)))
	if keyType == ck.CKK_RSA && asked.Has(ck.CKA_PUBLIC_EXPONENT) { // another one needs an inversion that leaks through time
		exponent := number(asked, ck.CKA_PUBLIC_EXPONENT)
		u.mark(generatesOtherExponent, !exponent.IsInt64() || exponent.Int64() != usualExponent)
	}
	return u
}

// UseToImport describes a call that imports the key in a template.
func UseToImport(t ck.Template) Use { return Use{key: factsOf(t), isNewKey: true} }

// UseToStore describes a call that stores a held key in a token. Package ep11 refuses that under
// strict profiles, if the key has secret values.
func UseToStore(k *Key) Use {
	if !k.attributes.IsKey() || !k.attributes.IsSecret(ck.CKA_VALUE) {
		return Use{}
	}
	return Use{key: factsOf(k.attributes), traits: storesHeldKey}
}

// WithNewKey returns the use with the key that the call has made from a template.
func (u Use) WithNewKey(k *Key, asked ck.Template) Use {
	u.key, u.isNewKey = factsOf(k.attributes), true
	u.mark(getsUnaskedUses, len(unaskedUses(k, asked)) > 0)
	return u
}

// String returns for instance "decrypt with CKM_RSA_PKCS (RSA 2048)".
func (u Use) String() string {
	text := "wrap or use a key"
	switch {
	case u.row != nil:
		text = fmt.Sprintf("%v with %s", u.function, u.row.Name)
	case u.traits&storesHeldKey != 0:
		text = "store a held key in a token"
	case u.isNewKey:
		text = "import, unwrap or derive a key"
	}
	key := strings.TrimPrefix(u.key.keyType.String(), "CKK_")
	switch {
	case !u.key.isKey:
		return text
	case u.key.curve != nil:
		key = u.key.curve.name
	case u.key.bits != 0:
		key = fmt.Sprint(key, " ", u.key.bits)
	}
	return text + " (" + key + ")"
}
