package mechanism

import (
	"bytes"
	"crypto/fips140"
	"crypto/sha3"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"

	ck "tumbler/cryptoki"
)

var (
	yes, no  = ck.Bool(true), ck.Bool(false)
	readable = ck.Template{ck.CKA_SENSITIVE: no, ck.CKA_EXTRACTABLE: yes}
	bound    = ck.Template{ck.CKA_IBM_ATTRBOUND: yes, ck.CKA_EXTRACTABLE: yes}
)

// must returns the result of a call that prepares a test.
func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func wantCode(t *testing.T, what string, err error, want ck.Code) {
	t.Helper()
	if ck.CodeOf(err) != want {
		t.Errorf("%s: got %v, want %v", what, err, want)
	}
}

func wantBytes(t *testing.T, what string, got, want []byte) {
	t.Helper()
	if !bytes.Equal(got, want) {
		t.Errorf("%s:\n got %x\nwant %x", what, got, want)
	}
}

func errorOf[T any](_ T, err error) error { return err }

// someBytes returns n bytes that look random, and depend only on n.
func someBytes(n int) []byte { return sha3.SumSHAKE128(ck.Number(n), n) }

func named(name string) ck.Mechanism { return ck.Mechanism{Type: Number("CKM_" + name)} }

func withValue(m ck.Mechanism, value []byte) ck.Mechanism {
	m.Value = value
	return m
}

func single(f ck.Function, m ck.Mechanism, k *Key, data, signature []byte) ([]byte, error) {
	return (&Operation{Function: f, Mechanism: m}).Finish(k, data, signature)
}

func importSecret(keyType ck.KeyType, value []byte, more ...ck.Template) (*Key, error) {
	return Import(classAndType(ck.CKO_SECRET_KEY, keyType).With(readable, ck.Template{ck.CKA_VALUE: value}).With(more...))
}

// valueOf returns CKA_VALUE even of a sensitive key, or nil if there is no key.
func valueOf(k *Key) []byte {
	if k == nil {
		return nil
	}
	return k.attributes[ck.CKA_VALUE]
}

var transportKey = must(importSecret(ck.CKK_AES, someBytes(32)))

// unwrapPlain encrypts plaintext, and unwraps the result.
func unwrapPlain(plaintext []byte, asked ck.Template) (*Key, error) {
	m := withValue(named("AES_CBC_PAD"), someBytes(16))
	return Unwrap(m, must(single(ck.Encrypt, m, transportKey, plaintext, nil)), transportKey, nil, asked)
}

// wrapPlain wraps a key, and decrypts the result.
func wrapPlain(k *Key) ([]byte, error) {
	wrapped, err := Wrap(named("AES_KEY_WRAP_KWP"), k, transportKey, nil)
	if err != nil {
		return nil, err
	}
	return single(ck.Decrypt, named("AES_KEY_WRAP_KWP"), transportKey, wrapped, nil)
}

var asPrivateKey = ck.Template{ck.CKA_CLASS: ck.Number(ck.CKO_PRIVATE_KEY), ck.CKA_EXTRACTABLE: yes}

// pair has the two halves of a pair of keys, or twice the same secret key.
type pair struct{ public, private *Key }

// half returns the key that can do f.
func (p pair) half(f ck.Function) *Key {
	if f&(ck.Encrypt|ck.Verify|ck.Wrap) != 0 {
		return p.public
	}
	return p.private
}

// newPair generates a secret key or a pair. The template goes to both halves.
func newPair(generator string, asked ck.Template) (p pair, err error) {
	if strings.HasSuffix(generator, "_PAIR_GEN") {
		p.public, p.private, err = GeneratePair(named(generator), asked, asked)
		return p, err
	}
	p.private, err = Generate(named(generator), asked)
	return pair{p.private, p.private}, err
}

func sized(a ck.Attribute, n int) ck.Template { return ck.Template{a: ck.Number(n)} }

func onCurve(name string) ck.Template { return ck.Template{ck.CKA_EC_PARAMS: toDER(name)} }

func inGroup(generator string, bits int) ck.Template {
	return ck.Template{ck.CKA_IBM_STRUCT_PARAMS: must(Generate(named(generator), sized(ck.CKA_PRIME_BITS, bits))).DER()}
}

// samples has extractable keys of each type, with all uses of the type.
var samples = sync.OnceValue(func() (all map[ck.KeyType]pair) {
	fips140.WithoutEnforcement(func() { all = newSamples() })
	return all
})

func newSamples() map[ck.KeyType]pair {
	all := map[ck.KeyType]pair{}
	for generator, asked := range map[string]ck.Template{
		"GENERIC_SECRET_KEY_GEN":     sized(ck.CKA_VALUE_LEN, 32),
		"AES_KEY_GEN":                sized(ck.CKA_VALUE_LEN, 32),
		"DES3_KEY_GEN":               nil,
		"RSA_PKCS_KEY_PAIR_GEN":      sized(ck.CKA_MODULUS_BITS, 1536),
		"EC_KEY_PAIR_GEN":            onCurve("P-256"),
		"EC_EDWARDS_KEY_PAIR_GEN":    onCurve("edwards25519"),
		"EC_MONTGOMERY_KEY_PAIR_GEN": onCurve("curve25519"),
		"DSA_KEY_PAIR_GEN":           inGroup("DSA_PARAMETER_GEN", 1024),
		"DH_PKCS_KEY_PAIR_GEN":       inGroup("DH_PKCS_PARAMETER_GEN", 2048),
		"ML_DSA_KEY_PAIR_GEN":        sized(ck.CKA_PARAMETER_SET, 1),
		"ML_KEM_KEY_PAIR_GEN":        sized(ck.CKA_PARAMETER_SET, 2),
	} {
		p := must(newPair(generator, asked.With(readable)))
		all[p.private.attributes.KeyType()] = p
	}
	return all
}

// sampleFor returns keys that a mechanism works with. A digest has none.
func sampleFor(row Mechanism) pair {
	if len(row.Types) == 0 {
		return pair{}
	}
	p := samples()[row.Types[0]]
	if row.Number == rsaWithoutPadding {
		p = pair{withAttributes(p.public, allowing("RSA_X_509")), withAttributes(p.private, allowing("RSA_X_509"))}
	}
	return p
}

// hashParameters has CKM_… and CKG_MGF1_… by the names that OpenSSL has for the hash functions.
var hashParameters = map[string][2]uint64{
	"sha1": {Number("CKM_SHA_1"), 1}, "sha224": {Number("CKM_SHA224"), 5}, "sha256": {Number("CKM_SHA256"), 2},
	"sha384": {Number("CKM_SHA384"), 3}, "sha512": {Number("CKM_SHA512"), 4},
}

// usual returns a mechanism with a valid parameter for the keys of sampleFor.
func usual(row Mechanism) ck.Mechanism {
	m, has := ck.Mechanism{Type: row.Number}, func(part string) bool { return strings.Contains(row.Name, part) }
	switch {
	case has("DES3_CBC"):
		m.Value = someBytes(8)
	case has("AES_CBC"), has("CTR"):
		m.Value = someBytes(16)
	case has("GCM"):
		m.Value, m.Data, m.Size = someBytes(12), someBytes(5), 104
	case has("OAEP"):
		m.Hash, m.MGF, m.Data = hashParameters["sha256"][0], hashParameters["sha1"][1], someBytes(5)
	case has("PSS"):
		m.Hash, m.MGF, m.Size = hashParameters[hashIn(row.Name)][0], hashParameters[hashIn(row.Name)][1], 23
	case has("GENERAL"):
		m.Size = 16
	case row.Name == "CKM_ML_DSA":
		m.Value = someBytes(5)
	case row.Name == "CKM_ML_KEM":
		m.Value = someBytes(1088)
	case row.Name == "CKM_DH_PKCS_DERIVE":
		m.Value = valueOf(sampleFor(row).public)
	case row.Functions == ck.Derive:
		m.Value = sampleFor(row).public.DER()
	}
	return m
}

// functionsOf returns each function of a set.
func functionsOf(set ck.Function) (all []ck.Function) {
	for f := ck.Function(1); f <= set; f <<= 1 {
		if set&f != 0 {
			all = append(all, f)
		}
	}
	return all
}

// use does f with a key, whichever function of the package does that.
func use(f ck.Function, m ck.Mechanism, k *Key, data []byte) error {
	if f == ck.Wrap {
		return errorOf(Wrap(m, transportKey, k, nil))
	}
	if f == ck.Unwrap {
		return errorOf(Unwrap(m, data, k, nil, nil))
	}
	if f == ck.Derive {
		_, _, err := Derive(m, k, nil)
		return err
	}
	return errorOf(single(f, m, k, data, data))
}

// checkHasCode fails the test if there is an error without a return code.
func checkHasCode(t *testing.T, what any, err error) {
	t.Helper()
	if _, ok := errors.AsType[ck.Code](err); err != nil && !ok {
		t.Errorf("%v: the error has no return code: %v", what, err)
	}
}

func describe(k *Key) string { return fmt.Sprint(k.attributes.Class(), " of ", k.attributes.KeyType()) }
