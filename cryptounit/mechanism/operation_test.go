package mechanism

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	ck "tumbler/cryptoki"
)

// inParts runs an operation whose parts have the sizes that next returns, and encodes it between
// them. It also checks OutputSize, as the module asks for it: with the number of bytes that went in
// and have not come out yet.
func inParts(t *testing.T, f ck.Function, m ck.Mechanism, k *Key, data, signature []byte, next func() int) (all []byte, err error) {
	o, held, attributes := &Operation{Function: f, Mechanism: m}, 0, attributesOf(k)
	for last := false; !last; {
		n := next()
		var out []byte
		if last = n > len(data); last {
			n = len(data)
			out, err = o.Finish(k, data, signature)
		} else {
			out, err = o.Update(k, data[:n])
		}
		if err != nil {
			return nil, err
		}
		if limit := (&Operation{Function: f, Mechanism: m}).OutputSize(attributes, held+n); len(out) > limit {
			t.Errorf("to %v %d bytes gives %d, and OutputSize is %d", f, held+n, len(out), limit)
		}
		o, all, data, held = must(DecodeOperation(o.Encode())), append(all, out...), data[n:], held+n-len(out)
	}
	return all, nil
}

func TestPartsGiveTheResultOfASinglePart(t *testing.T) {
	for _, row := range All() {
		m, keys, random := usual(row), sampleFor(row), rand.New(rand.NewPCG(row.Number, 0))
		sizes, splits := []int{32, 150}, []func() int{func() int { return 16 }, func() int { return random.IntN(40) }}
		if row.Number == rsaWithoutPadding { // its plaintext is as long as the modulus
			sizes = []int{modulusSize(nil, keys.public.Attributes(), 0)}
		}
		if keys.public == keys.private { // cheap
			sizes = []int{0, 1, 8, 15, 16, 17, 32, 47, 160}
			splits = append(splits, splits[1], splits[1], func() int { return 1 }, func() int { return 8 }, func() int { return 17 })
		}
		for _, f := range functionsOf(row.Functions & (ck.Encrypt | ck.Sign | ck.Digest)) {
			for _, size := range sizes {
				data := someBytes(size)
				want, wantErr := single(f, m, keys.half(f), data, nil)
				again, _ := single(f, m, keys.half(f), data, nil)
				for i, next := range splits {
					what := fmt.Sprintf("%s: to %v %d bytes with split %d", row.Name, f, size, i)
					got, err := inParts(t, f, m, keys.half(f), data, nil, next)
					if wantCode(t, what, err, ck.CodeOf(wantErr)); err != nil {
						continue
					}
					if bytes.Equal(want, again) {
						wantBytes(t, what, got, want)
					}
					if f == ck.Sign {
						wantCode(t, what, errorOf(single(ck.Verify, m, keys.public, data, got)), ck.CKR_OK)
						wantCode(t, what, errorOf(inParts(t, ck.Verify, m, keys.public, data, want, next)), ck.CKR_OK)
					}
					if f == ck.Encrypt {
						wantBytes(t, what, must(inParts(t, ck.Decrypt, m, keys.private, got, nil, next)), data)
					}
				}
				wantBytes(t, row.Name+": the caller's data afterwards", data, someBytes(size))
			}
		}
	}
}

func TestGCMReturnsNothingBeforeItHasCheckedTheTag(t *testing.T) {
	m := withValue(named("AES_GCM"), someBytes(12))
	ciphertext, o := must(single(ck.Encrypt, m, transportKey, message, nil)), &Operation{Function: ck.Decrypt, Mechanism: m}
	first := must(o.Update(transportKey, ciphertext[:len(ciphertext)-1]))
	rest, err := o.Finish(transportKey, []byte{^ciphertext[len(ciphertext)-1]}, nil)
	wantCode(t, "a wrong tag", err, ck.CKR_ENCRYPTED_DATA_INVALID)
	wantBytes(t, "the output", slices.Concat(first, rest), nil)
}

func TestTheLargestMessageCanBeDecryptedAgain(t *testing.T) {
	data := make([]byte, MaxData+1)
	for _, m := range []ck.Mechanism{withValue(named("AES_GCM"), someBytes(12)), withValue(named("AES_CBC_PAD"), someBytes(16))} {
		wantCode(t, "too much", errorOf(single(ck.Encrypt, m, transportKey, data, nil)), ck.CKR_DATA_LEN_RANGE)
		wantCode(t, "the most", errorOf(single(ck.Decrypt, m, transportKey, must(single(ck.Encrypt, m, transportKey, data[1:], nil)), nil)), ck.CKR_OK)
	}
	o := &Operation{Function: ck.Encrypt, Mechanism: withValue(named("AES_GCM"), someBytes(12))}
	must(o.Update(transportKey, data[1:]))
	wantCode(t, "too much in all parts", errorOf(o.Update(transportKey, data[:1])), ck.CKR_DATA_LEN_RANGE)
}

// An operation that unwraps would return the key in the clear, and one with two functions would
// need the attribute of neither.
func TestAnOperationHasOneOfFiveFunctions(t *testing.T) {
	kek := must(importSecret(ck.CKK_AES, someBytes(16), ck.Template{ck.CKA_WRAP: yes, ck.CKA_UNWRAP: yes}))
	m := named("AES_KEY_WRAP")
	wrapped := must(Wrap(m, transportKey, kek, nil))
	for _, f := range []ck.Function{0, 1, ck.Wrap, ck.Unwrap, ck.Derive, ck.Generate, ck.Encrypt | ck.Decrypt, ck.Encrypt | ck.Digest, ck.Encrypt | 1} {
		wantCode(t, fmt.Sprintf("Finish with %#x", uint64(f)), errorOf(single(f, m, kek, wrapped, nil)), ck.CKR_ARGUMENTS_BAD)
		wantCode(t, fmt.Sprintf("Update with %#x", uint64(f)), errorOf((&Operation{Function: f, Mechanism: m}).Update(kek, wrapped)), ck.CKR_ARGUMENTS_BAD)
	}
}

func TestDigestKeyHashesOnlyKeysThatAllowIt(t *testing.T) {
	m := named("SHA256")
	o := &Operation{Function: ck.Digest, Mechanism: m}
	must(o.Update(nil, []byte("a")))
	wantCode(t, "a secret key", o.DigestKey(transportKey), ck.CKR_OK)
	wantCode(t, "a private key", o.DigestKey(must(newPair("EC_KEY_PAIR_GEN", onCurve("P-256").With(ck.Template{ck.CKA_IBM_USE_AS_DATA: yes}))).private),
		ck.CKR_KEY_INDIGESTIBLE)
	wantCode(t, "without the use", o.DigestKey(transportKey.Restricted(ck.Template{ck.CKA_IBM_USE_AS_DATA: no})), ck.CKR_KEY_INDIGESTIBLE)
	wantCode(t, "an attribute-bound key", o.DigestKey(newBoundAES()), ck.CKR_KEY_INDIGESTIBLE)
	wantCode(t, "a key for another mechanism", o.DigestKey(must(importSecret(ck.CKK_AES, someBytes(16), allowing("AES_GCM")))), ck.CKR_MECHANISM_INVALID)
	wantCode(t, "an encryption", (&Operation{Function: ck.Encrypt, Mechanism: named("AES_ECB")}).DigestKey(transportKey), ck.CKR_OPERATION_NOT_INITIALIZED)
	want := must(single(ck.Digest, m, nil, fmt.Appendf(nil, "a%sb", valueOf(transportKey)), nil))
	wantBytes(t, "the digest", must(o.Finish(nil, []byte("b"), nil)), want)
}

func TestWrongParametersAndSizesHaveTheirCodes(t *testing.T) {
	const bad = ck.CKR_MECHANISM_PARAM_INVALID
	type m = ck.Mechanism
	sha256, sha1, iv := Number("CKM_SHA256"), Number("CKM_SHA_1"), someBytes(16)
	for _, c := range []struct {
		name      string
		f         ck.Function
		parameter m
		size      int
		want      ck.Code
	}{
		{"AES_ECB", ck.Sign, m{}, 16, ck.CKR_MECHANISM_INVALID},
		{"AES_ECB", ck.Wrap, m{}, 16, ck.CKR_MECHANISM_INVALID},
		{"AES_ECB", ck.Encrypt, m{Value: iv}, 16, bad},
		{"AES_ECB", ck.Encrypt, m{}, 17, ck.CKR_DATA_LEN_RANGE},
		{"AES_CBC", ck.Decrypt, m{Value: iv}, 17, ck.CKR_ENCRYPTED_DATA_LEN_RANGE},
		{"AES_CBC", ck.Encrypt, m{Value: iv[:8]}, 16, bad},
		{"AES_CBC_PAD", ck.Decrypt, m{Value: iv}, 0, ck.CKR_ENCRYPTED_DATA_LEN_RANGE},
		{"AES_CTR", ck.Encrypt, m{Value: iv, Size: 129}, 16, bad},
		{"AES_GCM", ck.Encrypt, m{Value: iv[:12], Size: 88}, 16, bad},
		{"AES_GCM", ck.Encrypt, m{Value: iv[:12], Size: 100}, 16, bad},
		{"AES_GCM", ck.Encrypt, m{Value: iv[:12], Size: 136}, 16, bad},
		{"AES_GCM", ck.Decrypt, m{Value: iv[:12]}, 15, ck.CKR_ENCRYPTED_DATA_INVALID},
		{"AES_KEY_WRAP", ck.Encrypt, m{Value: iv}, 16, bad},
		{"AES_KEY_WRAP", ck.Encrypt, m{}, 8, ck.CKR_DATA_LEN_RANGE},
		{"AES_KEY_WRAP", ck.Unwrap, m{}, 24, ck.CKR_WRAPPED_KEY_INVALID},
		{"SHA256_HMAC", ck.Sign, m{Size: 4}, 16, bad},
		{"SHA256_HMAC_GENERAL", ck.Verify, m{Size: 3}, 3, bad},
		{"SHA256_HMAC_GENERAL", ck.Sign, m{Size: 33}, 16, bad},
		{"RSA_PKCS", ck.Encrypt, m{}, 182, ck.CKR_DATA_LEN_RANGE},
		{"RSA_PKCS", ck.Sign, m{}, 182, ck.CKR_DATA_LEN_RANGE},
		{"RSA_PKCS", ck.Decrypt, m{}, 191, ck.CKR_ENCRYPTED_DATA_LEN_RANGE},
		{"RSA_PKCS_OAEP", ck.Encrypt, m{}, 16, bad},
		{"RSA_PKCS_PSS", ck.Sign, m{Hash: sha256, MGF: 2, Size: 32}, 31, ck.CKR_DATA_LEN_RANGE},
		{"RSA_PKCS_PSS", ck.Sign, m{Hash: sha256, MGF: 1, Size: 32}, 32, bad},
		{"RSA_PKCS_PSS", ck.Verify, m{Hash: sha256, MGF: 2}, 32, bad},
		{"SHA256_RSA_PKCS_PSS", ck.Sign, m{Hash: sha1, MGF: 1, Size: 20}, 32, bad},
		{"ECDSA", ck.Sign, m{}, 0, ck.CKR_DATA_LEN_RANGE},
		{"DSA", ck.Sign, m{}, 0, ck.CKR_DATA_LEN_RANGE},
		{"EDDSA", ck.Sign, m{Value: iv}, 16, bad},
		{"ML_DSA", ck.Sign, m{Value: someBytes(256)}, 16, bad},
		{"ML_KEM", ck.Derive, m{Value: iv}, 0, bad},
		{"ML_KEM", ck.Derive, m{Value: someBytes(1088), KDF: 6}, 0, bad},
		{"ECDH1_DERIVE", ck.Derive, m{Value: samples()[ck.CKK_EC].public.DER(), KDF: 3}, 0, bad},
		{"ECDH1_DERIVE", ck.Derive, m{Value: samples()[ck.CKK_EC].public.DER(), KDF: 1, Data: iv}, 0, bad},
		{"ECDH1_DERIVE", ck.Derive, m{Value: samples()[ck.CKK_EC].public.DER(), KDF: 6}, 0, ck.CKR_TEMPLATE_INCOMPLETE},
		{"IBM_EC_X25519", ck.Derive, m{Value: samples()[ck.CKK_EC_EDWARDS].public.DER()}, 0, bad},
	} {
		row := must(Find(named(c.name).Type))
		c.parameter.Type = row.Number
		what := fmt.Sprintf("%s: to %v %d bytes with %.16x", c.name, c.f, c.size, c.parameter)
		wantCode(t, what, use(c.f, c.parameter, sampleFor(*row).half(c.f), someBytes(c.size)), c.want)
	}
}

// HMAC replaces a key that is longer than a block with its digest. Whoever has that digest can
// compute every HMAC of the key.
func TestNoDigestOfAKeyCanBeUsedAsThatKey(t *testing.T) {
	for _, hash := range []string{"SHA_1", "SHA224", "SHA256", "SHA384", "SHA512", "SHA3_224", "SHA3_256", "SHA3_384", "SHA3_512"} {
		macOf := func(k *Key) string { return string(must(single(ck.Sign, named(hash+"_HMAC"), k, []byte("a"), nil))) }
		for size := 64; size <= 145; size++ {
			key, o := must(importSecret(ck.CKK_GENERIC_SECRET, someBytes(size), nil)), &Operation{Function: ck.Digest, Mechanism: named(hash)}
			if err := o.DigestKey(key); err != nil && size > 64 {
				wantCode(t, hash, err, ck.CKR_KEY_INDIGESTIBLE)
			} else if err != nil || macOf(must(importSecret(ck.CKK_GENERIC_SECRET, must(o.Finish(nil, nil, nil)), nil))) == macOf(key) {
				t.Errorf("%s of a key of %d bytes fails (%v), or gives the key away", hash, size, err)
			}
		}
	}
}
