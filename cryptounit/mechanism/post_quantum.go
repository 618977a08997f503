package mechanism

import (
	"crypto"
	"crypto/mlkem"
	"crypto/rand"
	"encoding/asn1"

	"github.com/cloudflare/circl/sign"
	"github.com/cloudflare/circl/sign/mldsa/mldsa44"
	"github.com/cloudflare/circl/sign/mldsa/mldsa65"
	"github.com/cloudflare/circl/sign/mldsa/mldsa87"

	ck "tumbler/cryptoki"
)

// This file has ML-DSA (FIPS 204) and ML-KEM (FIPS 203). A private key is its seed.
// CKA_PARAMETER_SET chooses the strength.

const (
	mldsaSeedSize = 32
	mlkemSeedSize = mlkem.SeedSize
	maxContext    = 255 // bytes
)

func generateSeed(keyType ck.KeyType, size int) func(ck.Template) (ck.Template, error) {
	return func(asked ck.Template) (ck.Template, error) {
		seed := make([]byte, size)
		rand.Read(seed)
		return classAndType(ck.CKO_PRIVATE_KEY, keyType).With(asked.Only(ck.CKA_PARAMETER_SET), ck.Template{ck.CKA_SEED: seed}), nil
	}
}

// setPostQuantumPublic notes the public half of a pair. arc and last end the object identifier of
// its algorithm (RFC 9881 and RFC 9935).
func (k *Key) setPostQuantumPublic(public []byte, arc, last int) {
	oid := asn1.ObjectIdentifier{2, 16, 840, 1, 101, 3, 4, arc, last}
	k.setPublic(k.attributes.Only(ck.CKA_PARAMETER_SET).With(ck.Template{ck.CKA_VALUE: public}), algorithmID{Algorithm: oid}, public)
}

// mldsaSchemes has the schemes by CKP_ML_DSA_….
var mldsaSchemes = map[uint64]sign.Scheme{1: mldsa44.Scheme(), 2: mldsa65.Scheme(), 3: mldsa87.Scheme()}

// loadMLDSA sets k.value to a sign.PublicKey or a sign.PrivateKey.
func loadMLDSA(k *Key) (err error) {
	set, seed, public := k.attributes.Number(ck.CKA_PARAMETER_SET), k.attributes[ck.CKA_SEED], k.attributes[ck.CKA_VALUE]
	switch scheme := mldsaSchemes[set]; {
	case scheme == nil:
		return ck.CKR_MECHANISM_INVALID.With("CKA_PARAMETER_SET must be 1 for ML-DSA-44, 2 for ML-DSA-65, or 3 for ML-DSA-87")
	case !k.isPrivate():
		k.value, err = scheme.UnmarshalBinaryPublicKey(public)
	case len(seed) != mldsaSeedSize:
		return invalidKey("CKA_SEED must have %d bytes", mldsaSeedSize)
	default:
		var publicKey sign.PublicKey
		publicKey, k.value = scheme.DeriveKey(seed)
		public, err = publicKey.MarshalBinary()
	}
	if err != nil {
		return invalidKey("CKA_VALUE is no public key of ML-DSA")
	}
	k.setPostQuantumPublic(public, 3, 16+int(set))
	return nil
}

// mldsa returns ML-DSA with an optional context. Its signatures are hedged: they also depend on
// random bytes.
func mldsa() Algorithm {
	schemeOf := func(key ck.Template) sign.Scheme { return mldsaSchemes[key.Number(ck.CKA_PARAMETER_SET)] }
	size := func(_ *Operation, key ck.Template, _ int) int { return schemeOf(key).SignatureSize() }
	check := func(m ck.Mechanism) error {
		if len(m.Value) > maxContext {
			return badParameter("the context can have at most %d bytes", maxContext)
		}
		return nil
	}
	return Algorithm{Parameter: ContextParameter, check: check, size: size, run: whole(func(o *Operation, k *Key, message []byte) (signature []byte, err error) {
		scheme, context := schemeOf(k.attributes), o.Mechanism.Value
		signature = make([]byte, scheme.SignatureSize())
		switch key := k.value.(type) {
		case *mldsa44.PrivateKey:
			return signature, mldsa44.SignTo(key, message, context, true, signature)
		case *mldsa65.PrivateKey:
			return signature, mldsa65.SignTo(key, message, context, true, signature)
		case *mldsa87.PrivateKey:
			return signature, mldsa87.SignTo(key, message, context, true, signature)
		}
		return o.verified(len(signature), func() bool {
			return scheme.Verify(k.value.(sign.PublicKey), message, o.signature, &sign.SignatureOpts{Context: string(context)})
		})
	})}
}

// Values of CKA_PARAMETER_SET for ML-KEM. The standard library has no ML-KEM-512.
const (
	mlkem768  = 2
	mlkem1024 = 3
)

// loadMLKEM sets k.value to a crypto.Encapsulator or a crypto.Decapsulator.
func loadMLKEM(k *Key) (err error) {
	set, seed, public := k.attributes.Number(ck.CKA_PARAMETER_SET), k.attributes[ck.CKA_SEED], k.attributes[ck.CKA_VALUE]
	switch {
	case set == mlkem768 && k.isPrivate():
		k.value, err = mlkem.NewDecapsulationKey768(seed)
	case set == mlkem1024 && k.isPrivate():
		k.value, err = mlkem.NewDecapsulationKey1024(seed)
	case set == mlkem768:
		k.value, err = mlkem.NewEncapsulationKey768(public)
	case set == mlkem1024:
		k.value, err = mlkem.NewEncapsulationKey1024(public)
	default:
		return ck.CKR_MECHANISM_INVALID.With("CKA_PARAMETER_SET must be 2 for ML-KEM-768, or 3 for ML-KEM-1024")
	}
	if err != nil {
		return invalidKey("the value is no key of ML-KEM")
	}
	if private, ok := k.value.(crypto.Decapsulator); ok {
		public = private.Encapsulator().Bytes()
	}
	k.setPostQuantumPublic(public, 4, int(set))
	return nil
}

// KEMCiphertextSize returns the size of the ciphertext for a key of ML-KEM, in bytes.
func KEMCiphertextSize(key ck.Template) int {
	if key.Number(ck.CKA_PARAMETER_SET) == mlkem768 {
		return mlkem.CiphertextSize768
	}
	return mlkem.CiphertextSize1024
}

func checkNoKDF(m ck.Mechanism) error {
	if m.KDF > noKDF || len(m.Data) > 0 {
		return badParameter("ML-KEM takes no key derivation and no further data")
	}
	return nil
}

// deriveMLKEM encapsulates with a public key, and decapsulates the parameter with a private key.
func deriveMLKEM(m ck.Mechanism, base *Key, size int) (secret, ciphertext []byte, err error) {
	if public, ok := base.value.(crypto.Encapsulator); ok {
		if len(m.Value) > 0 {
			return nil, nil, badParameter("a public key encapsulates, and takes no ciphertext")
		}
		secret, ciphertext = public.Encapsulate()
	} else if secret, err = base.value.(crypto.Decapsulator).Decapsulate(m.Value); err != nil {
		return nil, nil, badParameter("the ciphertext has %d bytes, not %d", len(m.Value), KEMCiphertextSize(base.attributes))
	}
	secret, err = lastBytes(secret, size)
	return secret, ciphertext, err
}
