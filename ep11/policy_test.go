package ep11_test

import (
	"encoding/asn1"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit"
	"tumbler/kms"
)

// choice returns the policy for a text such as "modern +secp256k1 -CKM_AES_ECB".
func choice(text string) kms.MechanismChoice {
	words := strings.Fields(text)
	m := kms.MechanismChoice{Profile: words[0]}
	for _, word := range words[1:] {
		if word[0] == '+' {
			m.Add = append(m.Add, word[1:])
		} else {
			m.Remove = append(m.Remove, word[1:])
		}
	}
	return m
}

func (f fixture) choose(policy string) {
	f.t.Helper()
	f.check(f.kms.SetMechanisms(f.ctx, f.caller, choice(policy)))
}

type unitCall = func(cryptounit.EP11) error

func curveTemplate(name string) ck.Template {
	parameters, _ := asn1.Marshal(name)
	return ck.Template{ck.CKA_EC_PARAMS: parameters}
}

func rsaTemplate(bits int, exponent ...byte) ck.Template {
	return ck.Template{ck.CKA_MODULUS_BITS: ck.Number(bits), ck.CKA_PUBLIC_EXPONENT: exponent}
}

func secretTemplate(keyType ck.KeyType, size int) ck.Template {
	return ck.Template{ck.CKA_CLASS: ck.Number(ck.CKO_SECRET_KEY), ck.CKA_KEY_TYPE: ck.Number(keyType),
		ck.CKA_VALUE: slices.Repeat([]byte{1}, size), ck.CKA_EXTRACTABLE: yes}
}

func (f fixture) heldImport(t ck.Template) (key cryptounit.HeldKey) {
	f.t.Helper()
	f.check(f.use(func(u cryptounit.EP11) (err error) { key, err = u.Import(t); return err }))
	return key
}

func (f fixture) heldPair(generator string, t ck.Template) (public, private cryptounit.HeldKey) {
	f.t.Helper()
	f.check(f.use(func(u cryptounit.EP11) (err error) {
		public, private, err = u.GeneratePair(named(generator), t, nil)
		return err
	}))
	return public, private
}

const rsaGenerator, curveGenerator = "CKM_RSA_PKCS_KEY_PAIR_GEN", "CKM_EC_KEY_PAIR_GEN"

func singleCall(f ck.Function, m ck.Mechanism, key cryptounit.HeldKey, data []byte) unitCall {
	return func(u cryptounit.EP11) error { return second(u.Single(f, m, key.Blob, data, nil)) }
}

func TestEachPolicyRefusesWhatTheManualSays(t *testing.T) {
	f := newFixture(t)
	type key = cryptounit.HeldKey
	aes, des := f.heldImport(secretTemplate(ck.CKK_AES, 32)), f.heldImport(secretTemplate(ck.CKK_DES3, 24))
	secret, short := f.heldImport(secretTemplate(ck.CKK_GENERIC_SECRET, 14)), f.heldImport(secretTemplate(ck.CKK_GENERIC_SECRET, 13))
	public, private := f.heldPair(rsaGenerator, rsaTemplate(2048, 1, 0, 1))
	smallPublic, small := f.heldPair(rsaGenerator, rsaTemplate(1024, 1, 0, 1))
	_, p256 := f.heldPair(curveGenerator, curveTemplate("P-256"))
	_, k256 := f.heldPair(curveGenerator, curveTemplate("secp256k1"))
	_, x25519 := f.heldPair(curveGenerator, curveTemplate("curve25519"))

	with := func(name string, iv int, size uint64) ck.Mechanism {
		return ck.Mechanism{Type: named(name).Type, Value: make([]byte, iv), Size: size}
	}
	withHash := func(name string, isSHA1 bool, salt uint64) ck.Mechanism {
		if isSHA1 {
			return ck.Mechanism{Type: named(name).Type, Hash: 0x220, MGF: 1, Size: salt}
		}
		return ck.Mechanism{Type: named(name).Type, Hash: 0x250, MGF: 2, Size: salt}
	}
	info := func(size int, oid ...int) []byte {
		der, _ := asn1.Marshal([]any{[]any{asn1.ObjectIdentifier(oid), asn1.NullRawValue}, make([]byte, size)})
		return der
	}
	pkcs1, oaep, kwp := named("CKM_RSA_PKCS"), withHash("CKM_RSA_PKCS_OAEP", false, 0), named("CKM_AES_KEY_WRAP_KWP")
	sha1Info, sha256Info := info(20, 1, 3, 14, 3, 2, 26), info(32, 2, 16, 840, 1, 101, 3, 4, 2, 1)
	wrap := func(m ck.Mechanism, k, kek key) unitCall {
		return func(u cryptounit.EP11) error { return second(u.Wrap(m, k.Blob, kek.Blob, nil)) }
	}
	wrapped := func(m ck.Mechanism, k, kek key) (out []byte) {
		f.check(f.use(func(u cryptounit.EP11) (err error) { out, err = u.Wrap(m, k.Blob, kek.Blob, nil); return err }))
		return out
	}
	unwrap := func(m ck.Mechanism, k, wrapper, unwrapper key) unitCall {
		in := wrapped(m, k, wrapper)
		return func(u cryptounit.EP11) error { return second(u.Unwrap(m, in, unwrapper.Blob, nil, nil)) }
	}
	begun := func(function ck.Function, m ck.Mechanism, k key, data []byte) (state []byte) {
		f.check(f.use(func(u cryptounit.EP11) (err error) { state, _, err = u.Begin(function, m, k.Blob, data); return err }))
		return state
	}
	signInParts := func(data []byte) unitCall {
		state := begun(ck.Sign, pkcs1, private, data[:5])
		return func(u cryptounit.EP11) error { return second(u.Finish(ck.Sign, state, data[5:], nil)) }
	}
	desState, digest := begun(ck.Encrypt, named("CKM_DES3_ECB"), des, nil), begun(ck.Digest, named("CKM_SHA256"), key{}, nil)
	pair := func(name string, t ck.Template) unitCall {
		return func(u cryptounit.EP11) error {
			u.Generated = new(cryptounit.Generated)
			_, _, err := u.GeneratePair(named(name), t, nil)
			if err != nil && u.Generated.HasKey() {
				return errors.New("refused only after the work")
			}
			return err
		}
	}
	derive := func(k key, kdf uint64, size int) unitCall {
		m := ck.Mechanism{Type: named("CKM_ECDH1_DERIVE").Type, Value: k.Attributes[ck.CKA_EC_POINT], KDF: kdf}
		return func(u cryptounit.EP11) error {
			_, _, err := u.Derive(m, k.Blob, ck.Template{ck.CKA_VALUE_LEN: ck.Number(size)})
			return err
		}
	}
	withExponent3 := public.Attributes.Only(ck.CKA_CLASS, ck.CKA_KEY_TYPE, ck.CKA_MODULUS).With(ck.Template{ck.CKA_PUBLIC_EXPONENT: {0, 0, 0, 3}})

	policies := map[string]string{
		"c": "compatible", "m": "modern", "f": "fips", "r": "modern +CKM_RSA_PKCS",
		"a": "modern +CKM_DES3_ECB +secp256k1 +CKM_SHA1_RSA_PKCS -CKM_AES_CMAC -curve25519",
	}
	calls := []struct {
		name, allowedBy string
		do              unitCall
	}{
		{"decrypt v1.5", "cr", singleCall(ck.Decrypt, pkcs1, private, wrapped(pkcs1, aes, public))},
		{"unwrap v1.5", "cr", unwrap(pkcs1, aes, public, private)},
		{"wrap v1.5", "cr", wrap(pkcs1, aes, public)},
		{"sign raw data", "cr", singleCall(ck.Sign, pkcs1, private, make([]byte, 245))},
		{"sign data after a DigestInfo", "cr", signInParts(append(slices.Clone(sha256Info), 1))},
		{"sign data before a DigestInfo", "cr", signInParts(append(make([]byte, 5), sha256Info...))},
		{"sign SHA-1", "cra", signInParts(sha1Info)},
		{"sign SHA-256", "cmfra", signInParts(sha256Info)},
		{"sign SHA3-384", "cmra", signInParts(info(48, 2, 16, 840, 1, 101, 3, 4, 2, 9))},
		{"PSS with SHA-1", "c", singleCall(ck.Sign, withHash("CKM_RSA_PKCS_PSS", true, 20), private, make([]byte, 20))},
		{"PSS", "cmfra", singleCall(ck.Sign, withHash("CKM_SHA256_RSA_PKCS_PSS", false, 32), private, block)},
		{"PSS with a long salt", "cmra", singleCall(ck.Sign, withHash("CKM_SHA256_RSA_PKCS_PSS", false, 33), private, block)},
		{"OAEP", "cmfra", unwrap(oaep, aes, public, private)},
		{"OAEP with SHA-1", "cmra", unwrap(withHash("CKM_RSA_PKCS_OAEP", true, 0), aes, public, private)},
		{"sign with RSA 1024", "c", singleCall(ck.Sign, pkcs1, small, sha256Info)},
		{"wrap under RSA 1024", "c", wrap(oaep, aes, smallPublic)},
		{"generate RSA 1024", "c", pair(rsaGenerator, rsaTemplate(1024, 1, 0, 1))},
		{"generate another exponent", "c", pair(rsaGenerator, rsaTemplate(2048, 1, 0, 3))},
		{"import the exponent 3", "c", func(u cryptounit.EP11) error { return second(u.Import(withExponent3)) }},
		{"ECDSA of 20 bytes", "c", singleCall(ck.Sign, named("CKM_ECDSA"), p256, make([]byte, 20))},
		{"ECDSA of 28 bytes", "cmfra", singleCall(ck.Sign, named("CKM_ECDSA"), p256, make([]byte, 28))},
		{"sign on secp256k1", "ca", singleCall(ck.Sign, ecdsa, k256, block)},
		{"derive on secp256k1", "ca", derive(k256, 1, 32)},
		{"generate on secp256k1", "ca", pair(curveGenerator, curveTemplate("secp256k1"))},
		{"generate on Brainpool", "c", pair(curveGenerator, curveTemplate("brainpoolP256r1"))},
		{"ECDH", "cmfra", derive(p256, 1, 32)},
		{"ECDH with a KDF", "cmra", derive(p256, 6, 32)},
		{"X25519", "cmr", derive(x25519, 1, 32)},
		{"derive a short secret", "c", derive(p256, 1, 1)},
		{"unwrap a short secret", "c", unwrap(kwp, short, aes, aes)},
		{"wrap a short secret", "c", wrap(kwp, short, aes)},
		{"digest a short secret", "c", func(u cryptounit.EP11) error { return second(u.DigestKey(digest, short.Blob)) }},
		{"HMAC of 15 bytes", "c", singleCall(ck.Sign, with("CKM_SHA256_HMAC_GENERAL", 0, 15), secret, block)},
		{"HMAC of 16 bytes", "cmfra", singleCall(ck.Sign, with("CKM_SHA256_HMAC_GENERAL", 0, 16), secret, block)},
		{"GCM", "cmra", singleCall(ck.Encrypt, with("CKM_AES_GCM", 12, 128), aes, block)},
		{"GCM with a short iv", "c", singleCall(ck.Encrypt, with("CKM_AES_GCM", 11, 0), aes, block)},
		{"GCM with a short tag", "c", singleCall(ck.Encrypt, with("CKM_AES_GCM", 12, 120), aes, block)},
		{"wrap with GCM", "c", wrap(with("CKM_AES_GCM", 12, 0), secret, aes)},
		{"unwrap with GCM", "cmfra", unwrap(with("CKM_AES_GCM", 12, 0), secret, aes, aes)},
		{"unwrap with a long iv", "cmra", unwrap(with("CKM_AES_GCM", 16, 0), secret, aes, aes)},
		{"unwrap with CBC", "c", unwrap(with("CKM_AES_CBC_PAD", 16, 0), secret, aes, aes)},
		{"key wrap", "cmra", wrap(kwp, secret, aes)},
		{"CMAC by its other number", "cmr", singleCall(ck.Sign, named("CKM_IBM_CMAC"), aes, block)},
		{"generate 3DES", "ca", func(u cryptounit.EP11) error { return second(u.Generate(named("CKM_DES3_KEY_GEN"), nil)) }},
		{"import 3DES", "ca", func(u cryptounit.EP11) error { return second(u.Import(secretTemplate(ck.CKK_DES3, 24))) }},
		{"go on with 3DES", "ca", func(u cryptounit.EP11) error { _, _, err := u.Update(ck.Encrypt, desState, block); return err }},
		{"3DES in another mode", "c", singleCall(ck.Encrypt, with("CKM_DES3_CBC", 8, 0), des, block)},
		{"describe a stopped key", "cmfra", func(u cryptounit.EP11) error { return second(u.Attributes(small.Blob, false)) }},
	}
	for letter, policy := range policies {
		f.choose(policy)
		for _, c := range calls {
			err, isAllowed := f.use(c.do), strings.Contains(c.allowedBy, letter)
			if isAllowed && err != nil || !isAllowed && !strings.Contains(fmt.Sprint(err), "policy of mechanisms") {
				t.Errorf("%s under %s: got error %v", c.name, policy, err)
			}
		}
	}
}

func TestUnderModernAKeyWrapsOnlyIfItsTemplateAsks(t *testing.T) {
	f := newFixture(t)
	expectUses := func(key cryptounit.HeldKey, want ...ck.Attribute) {
		t.Helper()
		if got := slices.DeleteFunc(slices.Clone(ck.Uses), key.Attributes.IsFalse); !slices.Equal(got, want) {
			t.Errorf("the key has %v, want %v", got, want)
		}
	}
	f.choose("modern")
	aes := secretTemplate(ck.CKK_AES, 32)
	plain, kek := f.heldImport(aes), f.heldImport(aes.With(ck.Template{ck.CKA_WRAP: yes, ck.CKA_UNWRAP: yes}))
	expectUses(plain, ck.CKA_ENCRYPT, ck.CKA_DECRYPT, ck.CKA_SIGN, ck.CKA_VERIFY)
	expectUses(kek, ck.CKA_WRAP, ck.CKA_UNWRAP)
	expectUses(f.heldImport(aes.With(ck.Template{ck.CKA_DECRYPT: no})), ck.CKA_ENCRYPT, ck.CKA_SIGN, ck.CKA_VERIFY)
	_, private := f.heldPair(curveGenerator, curveTemplate("P-256"))
	expectUses(private, ck.CKA_SIGN)
	_, private = f.heldPair(curveGenerator, curveTemplate("curve25519"))
	expectUses(private, ck.CKA_DERIVE)
	f.check(f.use(func(u cryptounit.EP11) error {
		m := named("CKM_AES_KEY_WRAP")
		f.expect("wrap", second(u.Wrap(m, kek.Blob, plain.Blob, nil)), ck.CKR_KEY_FUNCTION_NOT_PERMITTED)
		wrapped, err := u.Wrap(m, plain.Blob, kek.Blob, nil)
		f.check(err)
		moved, err := u.Unwrap(m, wrapped, kek.Blob, nil, aes.Only(ck.CKA_KEY_TYPE))
		f.check(err)
		expectUses(moved, ck.CKA_ENCRYPT, ck.CKA_DECRYPT, ck.CKA_SIGN, ck.CKA_VERIFY)

		bound, err := u.Generate(named("CKM_AES_KEY_GEN"), ck.Template{ck.CKA_VALUE_LEN: ck.Number(32), ck.CKA_IBM_ATTRBOUND: yes,
			ck.CKA_EXTRACTABLE: yes, ck.CKA_SIGN: yes, ck.CKA_VERIFY: yes, ck.CKA_WRAP: yes, ck.CKA_UNWRAP: yes})
		f.check(err)
		m = named("CKM_IBM_ATTRIBUTEBOUND_WRAP")
		wrapped, err = u.Wrap(m, bound.Blob, bound.Blob, bound.Blob)
		f.check(err)
		moved, err = u.Unwrap(m, wrapped, bound.Blob, bound.Blob, nil)
		expectUses(moved, ck.CKA_SIGN, ck.CKA_VERIFY, ck.CKA_WRAP, ck.CKA_UNWRAP)
		return err
	}))
}
