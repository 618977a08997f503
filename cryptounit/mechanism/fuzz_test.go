package mechanism

import (
	"bytes"
	"testing"
	"time"

	ck "tumbler/cryptoki"
)

// exercise checks that a key which was accepted survives its encoding, and that no mechanism panics
// with it.
func exercise(t *testing.T, k *Key, err error) {
	if checkHasCode(t, "a refused key", err); err != nil {
		return
	}
	again, err := Decode(k.Encode())
	if err != nil || !bytes.Equal(again.Attributes().Encode(), k.Attributes().Encode()) {
		t.Fatalf("the key is another one after Encode and Decode: %v", err)
	}
	checkHasCode(t, "wrapping it", errorOf(wrapPlain(k)))
	for _, name := range []string{"RSA_PKCS", "ECDSA", "EDDSA", "DSA", "ML_DSA", "AES_CMAC", "DES3_ECB", "SHA256_HMAC", "ECDH1_DERIVE", "DH_PKCS_DERIVE", "ML_KEM"} {
		row := must(Find(named(name).Type))
		for _, f := range functionsOf(row.Functions) {
			size := 32
			if _, err := Check(f, usual(*row), k.attributes); err == nil && f&(ck.Verify|ck.Decrypt) != 0 {
				size = (&Operation{Function: f, Mechanism: usual(*row)}).OutputSize(k.Attributes(), size)
			}
			checkHasCode(t, name, use(f, usual(*row), k, bytes.Repeat([]byte{1}, size)))
		}
	}
}

// quickly fails the test if the rest of it takes long. The limit leaves room for a busy machine and
// the race detector.
func quickly(t *testing.T) {
	samples()
	start := time.Now()
	t.Cleanup(func() {
		if took := time.Since(start); took > 20*time.Second {
			t.Errorf("took %v", took)
		}
	})
}

// templateOf returns the template in b, or nil.
func templateOf(b []byte) ck.Template {
	t, _ := ck.DecodeTemplate(b)
	return t
}

// FuzzImport also sets one attribute by itself, since few changes of an encoded template give
// another template.
func FuzzImport(f *testing.F) {
	for _, p := range samples() {
		f.Add(p.public.Encode(), uint16(ck.CKA_LABEL), []byte{})
		f.Add(p.private.Encode(), uint16(ck.CKA_LABEL), []byte{})
	}
	ec, rsa := samples()[ck.CKK_EC], samples()[ck.CKK_RSA]
	f.Add(ec.public.Encode(), uint16(ck.CKA_EC_POINT), ec.public.DER())
	for _, c := range curves {
		f.Add(ec.private.Encode(), uint16(ck.CKA_EC_PARAMS), toDER(c.oid))
	}
	for _, a := range []ck.Attribute{ck.CKA_PRIME_1, ck.CKA_PRIME_2, ck.CKA_PRIVATE_EXPONENT} {
		f.Add(rsa.private.Encode(), uint16(a), []byte{})
		f.Add(rsa.private.Encode(), uint16(a), []byte{1})
	}
	f.Fuzz(func(t *testing.T, encoded []byte, a uint16, value []byte) {
		quickly(t)
		k, err := Import(templateOf(encoded).With(ck.Template{ck.Attribute(a): value}))
		exercise(t, k, err)
	})
}

func FuzzDecode(f *testing.F) {
	for _, p := range samples() {
		f.Add(p.public.Encode())
		f.Add(p.private.Encode())
	}
	f.Fuzz(func(t *testing.T, encoded []byte) {
		quickly(t)
		k, err := Decode(encoded)
		if checkHasCode(t, "Decode", err); err == nil {
			wantBytes(t, "the encoded key", k.Encode(), encoded)
		}
	})
}

// FuzzUnwrap wraps the plaintext itself, so that the bytes reach the decoders of keys.
func FuzzUnwrap(f *testing.F) {
	for _, p := range samples() {
		if plaintext, err := wrapPlain(p.private); err == nil {
			f.Add(plaintext, p.private.attributes.Only(ck.CKA_CLASS, ck.CKA_KEY_TYPE, ck.CKA_EXTRACTABLE).Encode())
		}
	}
	f.Fuzz(func(t *testing.T, plaintext, asked []byte) {
		quickly(t)
		k, err := unwrapPlain(plaintext, templateOf(asked))
		exercise(t, k, err)
	})
}

// FuzzGenerate leaves out the mechanisms that search for primes.
func FuzzGenerate(f *testing.F) {
	generators := []string{"AES_KEY_GEN", "DES3_KEY_GEN", "EC_KEY_PAIR_GEN", "ML_DSA_KEY_PAIR_GEN", "ML_KEM_KEY_PAIR_GEN", "DSA_KEY_PAIR_GEN", "DH_PKCS_KEY_PAIR_GEN"}
	asked := sized(ck.CKA_VALUE_LEN, 24).With(onCurve("P-224"), sized(ck.CKA_PARAMETER_SET, 2))
	dsa := samples()[ck.CKK_DSA].private
	for i := range generators {
		f.Add(uint8(i), asked.Encode(), toDER([]any{number(dsa.attributes, ck.CKA_PRIME), number(dsa.attributes, ck.CKA_BASE)}))
	}
	f.Add(uint8(5), asked.Encode(), must(Import(dsa.attributes.Only(groupAttributes(ck.CKK_DSA)...).With(classAndType(ck.CKO_DOMAIN_PARAMETERS, ck.CKK_DSA)))).DER())
	f.Fuzz(func(t *testing.T, i uint8, asked, group []byte) {
		quickly(t)
		p, err := newPair(generators[int(i)%len(generators)], templateOf(asked).With(ck.Template{ck.CKA_IBM_STRUCT_PARAMS: group}))
		exercise(t, p.private, err)
	})
}

// FuzzCalls gives any function of any mechanism any parameter, data and template.
func FuzzCalls(f *testing.F) {
	for i, row := range All() {
		for _, function := range functionsOf(row.Functions) {
			m := usual(row)
			f.Add(uint8(i), uint32(function), m.Value, m.Data, m.Size, m.Hash, m.MGF, m.KDF, someBytes(32), sized(ck.CKA_VALUE_LEN, 16).Encode())
		}
	}
	f.Fuzz(func(t *testing.T, i uint8, function uint32, value, more []byte, size, hash, mgf, kdf uint64, data, asked []byte) {
		quickly(t)
		row, f := table[int(i)%len(table)], ck.Function(function)
		m, k := ck.Mechanism{Type: row.Number, Value: value, Data: more, Size: size, Hash: hash, MGF: mgf, KDF: kdf}, sampleFor(row).half(f)
		checkHasCode(t, "in parts", errorOf(inParts(t, f, m, k, data, data, func() int { return 1 + len(data)/3 })))
		if k != nil {
			derived, _, err := Derive(m, k, templateOf(asked))
			exercise(t, derived, err)
			unwrapped, err := Unwrap(m, data, k, nil, templateOf(asked))
			exercise(t, unwrapped, err)
			checkHasCode(t, "Wrap", use(ck.Wrap, m, k, nil))
		}
	})
}

// FuzzDecodeOperation goes on with states that are not authentic, which the crypto unit never does.
// It leaves out SHA-3, whose package trusts its state.
func FuzzDecodeOperation(f *testing.F) {
	for _, name := range []string{"SHA256", "AES_CBC_PAD", "AES_CTR", "AES_GCM", "AES_CMAC"} {
		row := must(Find(named(name).Type))
		o := &Operation{Function: functionsOf(row.Functions)[0], Mechanism: usual(*row)}
		must(o.Update(transportKey, message[:21]))
		f.Add(o.Encode())
	}
	f.Fuzz(func(t *testing.T, encoded []byte) {
		o, err := DecodeOperation(encoded)
		if err == nil {
			wantBytes(t, "the encoded operation", must(DecodeOperation(o.Encode())).Encode(), o.Encode())
			_, err = o.Finish(transportKey, message[:11], nil)
		}
		checkHasCode(t, "the operation", err)
	})
}
