package mechanism

import (
	"crypto/rand"
	"crypto/rsa"
	"fmt"
	"slices"
	"testing"

	ck "tumbler/cryptoki"
)

func TestEveryWayToANewKeyObeysItsTemplateOrRefusesIt(t *testing.T) {
	aes := classAndType(ck.CKO_SECRET_KEY, ck.CKK_AES).With(sized(ck.CKA_VALUE_LEN, 16))
	for way, makeKey := range map[string]func(ck.Template) (*Key, error){
		"generate": func(asked ck.Template) (*Key, error) { return Generate(named("AES_KEY_GEN"), aes.With(asked)) },
		"import":   func(asked ck.Template) (*Key, error) { return Import(secretKey(ck.CKK_AES, someBytes(16)).With(asked)) },
		"unwrap":   func(asked ck.Template) (*Key, error) { return unwrapPlain(someBytes(16), aes.With(asked)) },
		"derive": func(asked ck.Template) (*Key, error) {
			k, _, err := Derive(withValue(named("ECDH1_DERIVE"), samples()[ck.CKK_EC].public.DER()), samples()[ck.CKK_EC].private, aes.With(asked))
			return k, err
		},
		"a private key": func(asked ck.Template) (*Key, error) {
			_, k, err := GeneratePair(named("EC_KEY_PAIR_GEN"), onCurve("P-256").With(ck.Template{ck.CKA_KEY_TYPE: ck.Number(ck.CKK_EC)}), asked)
			return k, err
		},
	} {
		for _, asked := range []ck.Template{
			readable, {ck.CKA_SENSITIVE: no}, {ck.CKA_SENSITIVE: no, ck.CKA_IBM_ATTRBOUND: yes}, {ck.CKA_SIGN_RECOVER: yes}, {ck.CKA_VALUE: make([]byte, 16)},
			{ck.CKA_LOCAL: yes}, {ck.CKA_LOCAL: no}, {ck.CKA_ALWAYS_SENSITIVE: yes}, {ck.CKA_NEVER_EXTRACTABLE: yes, ck.CKA_EXTRACTABLE: yes},
			{ck.CKA_CHECK_VALUE: []byte("abc")}, {ck.CKA_MODULUS: {1}}, {ck.CKA_PRIME_1: {1}}, onCurve("P-384"), sized(ck.CKA_MODULUS_BITS, 2048),
			{ck.CKA_KEY_TYPE: ck.Number(ck.CKK_RSA)}, {ck.CKA_ALWAYS_AUTHENTICATE: yes}, {ck.CKA_WRAP_WITH_TRUSTED: yes}, {ck.CKA_WRAP_TEMPLATE: aes.Encode()}, {ck.CKA_UNWRAP_TEMPLATE: aes.Encode()},
		} {
			k, err := makeKey(asked)
			if checkHasCode(t, way, err); err == nil && !must(ck.NewObject(asked, k.Attributes())).With(k.attributes).Matches(asked) {
				t.Errorf("%s: %v is accepted, and not obeyed", way, asked)
			}
		}
		wantCode(t, way+" with a counter of uses", errorOf(makeKey(ck.Template{0x80010003: ck.Number(5)})), ck.CKR_ATTRIBUTE_VALUE_INVALID)
	}
}

func TestATemplateMaySayWhatIsTrue(t *testing.T) {
	zeros := func(more ck.Template) (*Key, error) { return importSecret(ck.CKK_AES, make([]byte, 16), more) }
	wantCode(t, "the check value", errorOf(zeros(ck.Template{ck.CKA_CHECK_VALUE: {0x66, 0xe9, 0x4b}, ck.CKA_LOCAL: no})), ck.CKR_OK)
	wantCode(t, "a wrong check value", errorOf(zeros(ck.Template{ck.CKA_CHECK_VALUE: {0, 0, 0}})), ck.CKR_ATTRIBUTE_VALUE_INVALID)
	wantCode(t, "a wrong length", errorOf(zeros(sized(ck.CKA_VALUE_LEN, 32))), ck.CKR_TEMPLATE_INCONSISTENT)
	none := ck.Template{ck.CKA_CHECK_VALUE: nil}
	wantBytes(t, "a suppressed check value", must(ck.NewObject(none, must(zeros(none)).Attributes()))[ck.CKA_CHECK_VALUE], nil)
	for _, p := range samples() {
		for _, k := range []*Key{p.public, p.private} {
			all := k.Attributes().With(must(k.Secrets()), ck.Template{ck.CKA_LOCAL: no, ck.CKA_KEY_GEN_MECHANISM: ck.Number(notGenerated)})
			wantCode(t, "all attributes of a "+describe(k), errorOf(Import(all)), ck.CKR_OK)
		}
	}
	padded := sized(ck.CKA_MODULUS_BITS, 1024).With(ck.Template{ck.CKA_PUBLIC_EXPONENT: ck.Number(usualExponent)})
	wantCode(t, "an exponent with leading zeros", errorOf(newPair("RSA_PKCS_KEY_PAIR_GEN", padded)), ck.CKR_OK)
}

func TestAnRSAKeyIsImportedWithoutItsPrimes(t *testing.T) {
	for _, exponent := range []int{3, 17, usualExponent, usualExponent, 1<<31 - 1} {
		p := must(newPair("RSA_PKCS_KEY_PAIR_GEN", sized(ck.CKA_MODULUS_BITS, 1024).With(sized(ck.CKA_PUBLIC_EXPONENT, exponent))))
		short := p.private.attributes.Only(ck.CKA_CLASS, ck.CKA_KEY_TYPE, ck.CKA_MODULUS, ck.CKA_PUBLIC_EXPONENT, ck.CKA_PRIVATE_EXPONENT)
		m := named("SHA256_RSA_PKCS")
		wantBytes(t, fmt.Sprint("exponent ", exponent), must(single(ck.Sign, m, must(Import(short)), nil, nil)), must(single(ck.Sign, m, p.private, nil, nil)))
		for _, wrong := range [][]byte{nil, {1}, someBytes(127), someBytes(1 << 16)} {
			wantCode(t, "a wrong private exponent", errorOf(Import(short.With(ck.Template{ck.CKA_PRIVATE_EXPONENT: wrong}))), ck.CKR_ATTRIBUTE_VALUE_INVALID)
		}
	}
}

func TestAKeyForOneHMACServesNoOther(t *testing.T) {
	for _, keyType := range hmacTypes {
		k := must(Generate(named("GENERIC_SECRET_KEY_GEN"), classAndType(ck.CKO_SECRET_KEY, keyType).With(sized(ck.CKA_VALUE_LEN, 32))))
		m, generic := named(keyType.String()[len("CKK_"):]), must(importSecret(ck.CKK_GENERIC_SECRET, valueOf(k)))
		wantBytes(t, keyType.String(), must(single(ck.Sign, m, k, nil, nil)), must(single(ck.Sign, m, generic, nil, nil)))
		wantCode(t, keyType.String(), use(ck.Sign, named("SHA3_256_HMAC"), k, nil), ck.CKR_KEY_TYPE_INCONSISTENT)
	}
}

// compareRawRSA lets package rsa add and remove a padding.
func compareRawRSA(t *trial) {
	p, message := samples()[ck.CKK_RSA], someBytes(20)
	private, allowed := p.private.value.(*rsa.PrivateKey), sampleFor(t.row).private
	ciphertext := must(rsa.EncryptPKCS1v15(rand.Reader, &private.PublicKey, message))
	wantCode(t.T, "a key that does not name the mechanism", use(ck.Decrypt, t.m, p.private, ciphertext), ck.CKR_MECHANISM_INVALID)
	wantCode(t.T, "such a public key", use(ck.Encrypt, t.m, p.public, message), ck.CKR_MECHANISM_INVALID)
	p = sampleFor(t.row)
	padded := t.output(ck.Decrypt, t.m, allowed, ciphertext)
	wantBytes(t.T, "the plaintext", slices.Concat(padded[:2], padded[private.Size()-len(message):]), append([]byte{0, 2}, message...))
	wantBytes(t.T, "the ciphertext", t.output(ck.Encrypt, t.m, p.public, padded[1:]), ciphertext)
	wantCode(t.T, "to encrypt the modulus", use(ck.Encrypt, t.m, p.public, private.N.Bytes()), ck.CKR_DATA_INVALID)
	wantCode(t.T, "to decrypt the modulus", use(ck.Decrypt, t.m, allowed, private.N.Bytes()), ck.CKR_ENCRYPTED_DATA_INVALID)
}
