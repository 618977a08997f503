// Package mechanism has the cryptography of GREP11 and PKCS #11: one table of mechanisms, and the
// keys that they work with.
//
// Keys are in the clear here. So only package cryptounit may make or use a Key, and it does so
// where the runtime erases memory. Other packages use only the description of a mechanism: its
// name, its parameter, and the size of its output.
//
// It is the only package of the crypto unit that imports other modules, for what the standard
// library lacks: the curves secp256k1 and Brainpool, ML-DSA, and arithmetic in constant time. Those
// two kinds of curves, and DSA, do not run in constant time.
//
// Every error has a cryptoki.Code.
package mechanism

import (
	"crypto"
	"crypto/aes"
	"crypto/des"
	"fmt"
	"slices"

	ck "tumbler/cryptoki"
)

// Mechanism is a row of the table.
type Mechanism struct {
	Number    uint64
	Name      string
	Functions ck.Function
	Keys
	Algorithm
}

// Keys says which keys a mechanism works with. Min and Max are their sizes in the unit that PKCS
// #11 has for the type: bytes for AES, 3DES and post-quantum keys, and bits for all others.
type Keys struct {
	Types    []ck.KeyType
	Min, Max uint64
}

// Algorithm is the code of a mechanism. It has the functions that the mechanism needs, and the
// others are nil.
type Algorithm struct {
	Parameter Parameter
	check     func(ck.Mechanism) error // checks the parameter; nil: there must be none

	// run encrypts, decrypts, digests, signs or verifies the next part of the data. It is also used
	// to wrap and unwrap keys.
	run func(o *Operation, k *Key, data []byte, last bool) ([]byte, error)
	// size returns the most bytes that run returns for n bytes of data. key has the public
	// attributes of the key.
	size func(o *Operation, key ck.Template, n int) int
	// blockSize is the block size of the hash function, in bytes. Only digests have one.
	blockSize int

	// generate returns the type and the components of a new secret key, private key, or set of
	// domain parameters.
	generate func(asked ck.Template) (ck.Template, error)
	// derive returns a shared secret of size bytes, or all of it if size is 0. ML-KEM also returns
	// the ciphertext for the other party.
	derive func(m ck.Mechanism, base *Key, size int) (secret, ciphertext []byte, err error)
}

// Parameter names the C type of a mechanism's parameter, for the PKCS #11 module.
type Parameter uint8

// Values of Parameter.
const (
	BytesParameter   Parameter = iota // an array of bytes, or nothing
	SizeParameter                     // CK_MAC_GENERAL_PARAMS
	GCMParameter                      // CK_GCM_PARAMS
	CTRParameter                      // CK_AES_CTR_PARAMS
	OAEPParameter                     // CK_RSA_PKCS_OAEP_PARAMS
	PSSParameter                      // CK_RSA_PKCS_PSS_PARAMS
	ECDHParameter                     // CK_ECDH1_DERIVE_PARAMS
	EdDSAParameter                    // CK_EDDSA_PARAMS
	ContextParameter                  // CK_SIGN_ADDITIONAL_CONTEXT
	KEMParameter                      // the ciphertext, or room for it
	MACKeyParameter                   // the handle of a MAC key
)

const (
	encrypts = ck.Encrypt | ck.Decrypt
	signs    = ck.Sign | ck.Verify
	wraps    = ck.Wrap | ck.Unwrap
)

var (
	noKeys       = Keys{}
	aesKeys      = Keys{[]ck.KeyType{ck.CKK_AES}, 16, 32}
	desKeys      = Keys{[]ck.KeyType{ck.CKK_DES3}, 24, 24}
	genericKeys  = Keys{[]ck.KeyType{ck.CKK_GENERIC_SECRET}, 8, 8 * maxSecretSize}
	rsaKeys      = Keys{[]ck.KeyType{ck.CKK_RSA}, minRSABits, maxRSABits}
	dsaKeys      = Keys{[]ck.KeyType{ck.CKK_DSA}, minPrimeBits, 3072}
	dhKeys       = Keys{[]ck.KeyType{ck.CKK_DH}, minPrimeBits, maxPrimeBits}
	dhGroups     = Keys{[]ck.KeyType{ck.CKK_DH}, 2048, maxPrimeBits}
	ecKeys       = Keys{[]ck.KeyType{ck.CKK_EC}, 224, 521}
	edwardsKeys  = Keys{[]ck.KeyType{ck.CKK_EC_EDWARDS}, 255, 255}
	x25519Keys   = Keys{[]ck.KeyType{ck.CKK_EC_MONTGOMERY}, 255, 255}
	ecdhKeys     = Keys{[]ck.KeyType{ck.CKK_EC, ck.CKK_EC_MONTGOMERY}, 224, 521}
	allCurveKeys = Keys{[]ck.KeyType{ck.CKK_EC, ck.CKK_EC_EDWARDS, ck.CKK_EC_MONTGOMERY}, 224, 521} // EP11 generates them all with one mechanism
	mldsaKeys    = Keys{[]ck.KeyType{ck.CKK_ML_DSA}, 1312, 2592}
	mlkemKeys    = Keys{[]ck.KeyType{ck.CKK_ML_KEM}, 1184, 1568}
	boundKeys    = Keys{[]ck.KeyType{ck.CKK_AES, ck.CKK_RSA}, 128, maxRSABits}
)

// secretsOr returns generic secrets, and further types of the same sizes.
func secretsOr(types ...ck.KeyType) Keys {
	return Keys{slices.Concat(genericKeys.Types, types), genericKeys.Min, genericKeys.Max}
}

// hmacTypes has the types of secret keys that serve only the HMAC with one hash function.
var hmacTypes = []ck.KeyType{ck.CKK_SHA_1_HMAC, ck.CKK_SHA224_HMAC, ck.CKK_SHA256_HMAC, ck.CKK_SHA384_HMAC, ck.CKK_SHA512_HMAC}

// table has all mechanisms. To add one, add a row. Clients of GREP11 expect CKM_RSA_PKCS first.
var table = []Mechanism{
	{0x0001, "CKM_RSA_PKCS", encrypts | signs | wraps, rsaKeys, rsaPKCS1(0)},
	{0x0000, "CKM_RSA_PKCS_KEY_PAIR_GEN", ck.GenerateKeyPair, rsaKeys, Algorithm{generate: generateRSA}},
	{0x0009, "CKM_RSA_PKCS_OAEP", encrypts | wraps, rsaKeys, rsaOAEP()},
	{rsaWithoutPadding, "CKM_RSA_X_509", encrypts, rsaKeys, rawRSA()},
	{0x0006, "CKM_SHA1_RSA_PKCS", signs, rsaKeys, rsaPKCS1(crypto.SHA1)},
	{0x0046, "CKM_SHA224_RSA_PKCS", signs, rsaKeys, rsaPKCS1(crypto.SHA224)},
	{0x0040, "CKM_SHA256_RSA_PKCS", signs, rsaKeys, rsaPKCS1(crypto.SHA256)},
	{0x0041, "CKM_SHA384_RSA_PKCS", signs, rsaKeys, rsaPKCS1(crypto.SHA384)},
	{0x0042, "CKM_SHA512_RSA_PKCS", signs, rsaKeys, rsaPKCS1(crypto.SHA512)},
	{0x000d, "CKM_RSA_PKCS_PSS", signs, rsaKeys, rsaPSS(0)},
	{0x000e, "CKM_SHA1_RSA_PKCS_PSS", signs, rsaKeys, rsaPSS(crypto.SHA1)},
	{0x0047, "CKM_SHA224_RSA_PKCS_PSS", signs, rsaKeys, rsaPSS(crypto.SHA224)},
	{0x0043, "CKM_SHA256_RSA_PKCS_PSS", signs, rsaKeys, rsaPSS(crypto.SHA256)},
	{0x0044, "CKM_SHA384_RSA_PKCS_PSS", signs, rsaKeys, rsaPSS(crypto.SHA384)},
	{0x0045, "CKM_SHA512_RSA_PKCS_PSS", signs, rsaKeys, rsaPSS(crypto.SHA512)},

	{0x1040, "CKM_EC_KEY_PAIR_GEN", ck.GenerateKeyPair, allCurveKeys, Algorithm{generate: generateOnCurve}},
	{0x1041, "CKM_ECDSA", signs, ecKeys, ecdsaWith(0)},
	{0x1042, "CKM_ECDSA_SHA1", signs, ecKeys, ecdsaWith(crypto.SHA1)},
	{0x1043, "CKM_ECDSA_SHA224", signs, ecKeys, ecdsaWith(crypto.SHA224)},
	{0x1044, "CKM_ECDSA_SHA256", signs, ecKeys, ecdsaWith(crypto.SHA256)},
	{0x1045, "CKM_ECDSA_SHA384", signs, ecKeys, ecdsaWith(crypto.SHA384)},
	{0x1046, "CKM_ECDSA_SHA512", signs, ecKeys, ecdsaWith(crypto.SHA512)},
	{0x1050, "CKM_ECDH1_DERIVE", ck.Derive, ecdhKeys, ecdhWithKDF()},
	{0x1055, "CKM_EC_EDWARDS_KEY_PAIR_GEN", ck.GenerateKeyPair, edwardsKeys, Algorithm{generate: generateOnCurve}},
	{0x1056, "CKM_EC_MONTGOMERY_KEY_PAIR_GEN", ck.GenerateKeyPair, x25519Keys, Algorithm{generate: generateOnCurve}},
	{0x1057, "CKM_EDDSA", signs, edwardsKeys, eddsa()},

	{0x001c, "CKM_ML_DSA_KEY_PAIR_GEN", ck.GenerateKeyPair, mldsaKeys, Algorithm{generate: generateSeed(ck.CKK_ML_DSA, mldsaSeedSize)}},
	{0x001d, "CKM_ML_DSA", signs, mldsaKeys, mldsa()},
	{0x000f, "CKM_ML_KEM_KEY_PAIR_GEN", ck.GenerateKeyPair, mlkemKeys, Algorithm{generate: generateSeed(ck.CKK_ML_KEM, mlkemSeedSize)}},
	{0x0017, "CKM_ML_KEM", ck.Derive, mlkemKeys, Algorithm{Parameter: KEMParameter, check: checkNoKDF, derive: deriveMLKEM}},

	{0x2000, "CKM_DSA_PARAMETER_GEN", ck.Generate, dsaKeys, Algorithm{generate: generateDSAParameters}},
	{0x0010, "CKM_DSA_KEY_PAIR_GEN", ck.GenerateKeyPair, dsaKeys, Algorithm{generate: generateInGroup(ck.CKK_DSA)}},
	{0x0011, "CKM_DSA", signs, dsaKeys, dsaWith(0)},
	{0x0012, "CKM_DSA_SHA1", signs, dsaKeys, dsaWith(crypto.SHA1)},
	{0x0014, "CKM_DSA_SHA256", signs, dsaKeys, dsaWith(crypto.SHA256)},
	{0x2001, "CKM_DH_PKCS_PARAMETER_GEN", ck.Generate, dhGroups, Algorithm{generate: chooseDHGroup}},
	{0x0020, "CKM_DH_PKCS_KEY_PAIR_GEN", ck.GenerateKeyPair, dhKeys, Algorithm{generate: generateInGroup(ck.CKK_DH)}},
	{0x0021, "CKM_DH_PKCS_DERIVE", ck.Derive, dhKeys, Algorithm{check: anyValue, derive: deriveDH}},

	{0x1080, "CKM_AES_KEY_GEN", ck.Generate, aesKeys, Algorithm{generate: generateSecret(ck.CKK_AES)}},
	{0x1081, "CKM_AES_ECB", encrypts, aesKeys, ecb(aes.BlockSize)},
	{0x1082, "CKM_AES_CBC", encrypts | wraps, aesKeys, cbc(aes.BlockSize)},
	{0x1085, "CKM_AES_CBC_PAD", encrypts | wraps, aesKeys, cbcWithPadding(aes.BlockSize)},
	{0x1086, "CKM_AES_CTR", encrypts, aesKeys, ctr()},
	{0x1087, "CKM_AES_GCM", encrypts | wraps, aesKeys, gcm()},
	{0x108a, "CKM_AES_CMAC", signs, aesKeys, cmac()},
	{0x2109, "CKM_AES_KEY_WRAP", encrypts | wraps, aesKeys, keyWrap()},
	{0x210a, "CKM_AES_KEY_WRAP_PAD", encrypts | wraps, aesKeys, keyWrapWithPadding()}, // RFC 5649, as in PKCS #11 2.40 and SoftHSM
	{0x210b, "CKM_AES_KEY_WRAP_KWP", encrypts | wraps, aesKeys, keyWrapWithPadding()},
	{0x0131, "CKM_DES3_KEY_GEN", ck.Generate, desKeys, Algorithm{generate: generateSecret(ck.CKK_DES3)}},
	{0x0132, "CKM_DES3_ECB", encrypts, desKeys, ecb(des.BlockSize)},
	{0x0133, "CKM_DES3_CBC", encrypts, desKeys, cbc(des.BlockSize)},
	{0x0136, "CKM_DES3_CBC_PAD", encrypts, desKeys, cbcWithPadding(des.BlockSize)},

	{0x0350, "CKM_GENERIC_SECRET_KEY_GEN", ck.Generate, secretsOr(hmacTypes...), Algorithm{generate: generateSecret(ck.CKK_GENERIC_SECRET)}},
	{0x0221, "CKM_SHA_1_HMAC", signs, secretsOr(ck.CKK_SHA_1_HMAC), hmacWith(crypto.SHA1)},
	{0x0256, "CKM_SHA224_HMAC", signs, secretsOr(ck.CKK_SHA224_HMAC), hmacWith(crypto.SHA224)},
	{0x0251, "CKM_SHA256_HMAC", signs, secretsOr(ck.CKK_SHA256_HMAC), hmacWith(crypto.SHA256)},
	{0x0261, "CKM_SHA384_HMAC", signs, secretsOr(ck.CKK_SHA384_HMAC), hmacWith(crypto.SHA384)},
	{0x0271, "CKM_SHA512_HMAC", signs, secretsOr(ck.CKK_SHA512_HMAC), hmacWith(crypto.SHA512)},
	{0x02b6, "CKM_SHA3_224_HMAC", signs, genericKeys, hmacWith(crypto.SHA3_224)},
	{0x02b1, "CKM_SHA3_256_HMAC", signs, genericKeys, hmacWith(crypto.SHA3_256)},
	{0x02c1, "CKM_SHA3_384_HMAC", signs, genericKeys, hmacWith(crypto.SHA3_384)},
	{0x02d1, "CKM_SHA3_512_HMAC", signs, genericKeys, hmacWith(crypto.SHA3_512)},
	{0x0252, "CKM_SHA256_HMAC_GENERAL", signs, secretsOr(ck.CKK_SHA256_HMAC), shortHMACWith(crypto.SHA256)},

	{0x0220, "CKM_SHA_1", ck.Digest, noKeys, digestWith(crypto.SHA1)},
	{0x0255, "CKM_SHA224", ck.Digest, noKeys, digestWith(crypto.SHA224)},
	{0x0250, "CKM_SHA256", ck.Digest, noKeys, digestWith(crypto.SHA256)},
	{0x0260, "CKM_SHA384", ck.Digest, noKeys, digestWith(crypto.SHA384)},
	{0x0270, "CKM_SHA512", ck.Digest, noKeys, digestWith(crypto.SHA512)},
	{0x0048, "CKM_SHA512_224", ck.Digest, noKeys, digestWith(crypto.SHA512_224)},
	{0x004c, "CKM_SHA512_256", ck.Digest, noKeys, digestWith(crypto.SHA512_256)},
	{0x02b5, "CKM_SHA3_224", ck.Digest, noKeys, digestWith(crypto.SHA3_224)},
	{0x02b0, "CKM_SHA3_256", ck.Digest, noKeys, digestWith(crypto.SHA3_256)},
	{0x02c0, "CKM_SHA3_384", ck.Digest, noKeys, digestWith(crypto.SHA3_384)},
	{0x02d0, "CKM_SHA3_512", ck.Digest, noKeys, digestWith(crypto.SHA3_512)},

	// EP11 had these before the standard gave them numbers.
	{0x80010001, "CKM_IBM_SHA3_224", ck.Digest, noKeys, digestWith(crypto.SHA3_224)},
	{0x80010002, "CKM_IBM_SHA3_256", ck.Digest, noKeys, digestWith(crypto.SHA3_256)},
	{0x80010003, "CKM_IBM_SHA3_384", ck.Digest, noKeys, digestWith(crypto.SHA3_384)},
	{0x80010004, "CKM_IBM_SHA3_512", ck.Digest, noKeys, digestWith(crypto.SHA3_512)},
	{0x80010007, "CKM_IBM_CMAC", signs, aesKeys, cmac()},
	{0x80010008, "CKM_IBM_ECDSA_SHA224", signs, ecKeys, ecdsaWith(crypto.SHA224)},
	{0x80010009, "CKM_IBM_ECDSA_SHA256", signs, ecKeys, ecdsaWith(crypto.SHA256)},
	{0x8001000a, "CKM_IBM_ECDSA_SHA384", signs, ecKeys, ecdsaWith(crypto.SHA384)},
	{0x8001000b, "CKM_IBM_ECDSA_SHA512", signs, ecKeys, ecdsaWith(crypto.SHA512)},
	{0x8001001b, "CKM_IBM_EC_X25519", ck.Derive, x25519Keys, ecdhWithKDF()},
	{0x8001001c, "CKM_IBM_ED25519_SHA512", signs, edwardsKeys, eddsa()},
	{0x80010025, "CKM_IBM_SHA3_224_HMAC", signs, genericKeys, hmacWith(crypto.SHA3_224)},
	{0x80010026, "CKM_IBM_SHA3_256_HMAC", signs, genericKeys, hmacWith(crypto.SHA3_256)},
	{0x80010027, "CKM_IBM_SHA3_384_HMAC", signs, genericKeys, hmacWith(crypto.SHA3_384)},
	{0x80010028, "CKM_IBM_SHA3_512_HMAC", signs, genericKeys, hmacWith(crypto.SHA3_512)},
	{attributeBoundWrap, "CKM_IBM_ATTRIBUTEBOUND_WRAP", wraps, boundKeys, Algorithm{Parameter: MACKeyParameter}},
}

var byNumber = func() map[uint64]*Mechanism {
	all := map[uint64]*Mechanism{}
	for i := range table {
		all[table[i].Number] = &table[i]
	}
	return all
}()

// All returns all mechanisms.
func All() []Mechanism { return slices.Clone(table) }

// Find returns the mechanism with this number, or CKR_MECHANISM_INVALID.
func Find(number uint64) (*Mechanism, error) {
	if m := byNumber[number]; m != nil {
		return m, nil
	}
	return nil, ck.CKR_MECHANISM_INVALID.With("the mechanism %#x is not supported", number)
}

// Name returns the name of a mechanism, or its number if it is not supported.
func Name(number uint64) string {
	if m := byNumber[number]; m != nil {
		return m.Name
	}
	return fmt.Sprintf("%#x", number)
}

// Number returns the number of the mechanism with this name. The name is a constant of the program:
// Number panics if there is no such mechanism.
func Number(name string) uint64 {
	return table[slices.IndexFunc(table, func(m Mechanism) bool { return m.Name == name })].Number
}

// Flags returns the flags of CK_MECHANISM_INFO.
func (m *Mechanism) Flags() uint64 {
	const (
		hardware = 0x1                             // CKF_HW: not done in the application's process. Without it pkcs11-tool skips its tests
		curves   = 0x100000 | 0x800000 | 0x1000000 // CKF_EC_F_P, CKF_EC_OID, CKF_EC_UNCOMPRESS
	)
	if slices.Contains(m.Types, ck.CKK_EC) {
		return uint64(m.Functions) | hardware | curves
	}
	return uint64(m.Functions) | hardware
}

// useFor has the attribute that a key needs for a function.
var useFor = map[ck.Function]ck.Attribute{
	ck.Encrypt: ck.CKA_ENCRYPT, ck.Decrypt: ck.CKA_DECRYPT, ck.Sign: ck.CKA_SIGN, ck.Verify: ck.CKA_VERIFY,
	ck.Wrap: ck.CKA_WRAP, ck.Unwrap: ck.CKA_UNWRAP, ck.Derive: ck.CKA_DERIVE,
}

// Check returns the row of a mechanism. It returns an error unless the mechanism can do f with its
// parameter, and with a key that has these attributes. Functions without a key ignore key.
func Check(f ck.Function, m ck.Mechanism, key ck.Template) (*Mechanism, error) {
	row, err := Find(m.Type)
	switch {
	case err != nil:
		return nil, err
	case f.String() == "": // several functions at once would need no attribute
		return nil, ck.CKR_ARGUMENTS_BAD.With("%#x is not a single function", uint64(f))
	case row.Functions&f == 0:
		return nil, ck.CKR_MECHANISM_INVALID.With("%s cannot %v", row.Name, f)
	case row.check != nil:
		err = row.check(m)
	case len(m.Value)+len(m.Data) > 0 || m.Size|m.Hash|m.MGF|m.KDF != 0:
		err = badParameter("%s takes no parameter", row.Name)
	}
	use, needsKey := useFor[f]
	switch {
	case err != nil || !needsKey:
		return row, err
	case !key.IsKey() || !slices.Contains(row.Types, key.KeyType()):
		return nil, ck.CKR_KEY_TYPE_INCONSISTENT.With("%s needs a key of the type %v", row.Name, row.Types)
	case !key.Is(use):
		return nil, notPermitted(use)
	case !allowsMechanism(key, m.Type):
		return nil, errNotAllowed
	case m.Type == rsaWithoutPadding && len(key[ck.CKA_ALLOWED_MECHANISMS]) == 0: // also to encrypt: the private key would not decrypt the result
		return nil, ck.CKR_MECHANISM_INVALID.With("CKM_RSA_X_509 needs a key that was made with it in CKA_ALLOWED_MECHANISMS")
	}
	return row, nil
}

var errNotAllowed = ck.CKR_MECHANISM_INVALID.With("the mechanism is not among the key's CKA_ALLOWED_MECHANISMS")

func allowsMechanism(key ck.Template, number uint64) bool {
	for allowed := range slices.Chunk(key[ck.CKA_ALLOWED_MECHANISMS], ck.NumberSize) {
		if ck.NumberOf(allowed) == number {
			return true
		}
	}
	return len(key[ck.CKA_ALLOWED_MECHANISMS]) == 0
}

// anyValue is Algorithm.check for a parameter that can be checked only together with the key.
func anyValue(ck.Mechanism) error { return nil }

func badParameter(format string, args ...any) error {
	return ck.CKR_MECHANISM_PARAM_INVALID.With(format, args...)
}

func notPermitted(use ck.Attribute) error {
	return ck.CKR_KEY_FUNCTION_NOT_PERMITTED.With("the key's attribute %v is false", use)
}
