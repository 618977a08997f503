package mechanism

import (
	"bytes"
	"slices"
	"strings"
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
	for i := range table {
		row := &table[i]
		if !slices.Contains(row.Types, k.attributes.KeyType()) {
			continue
		}
		for _, f := range functionsOf(row.Functions) {
			size := 32
			if _, err := Check(f, usual(*row), k.attributes); err == nil && f&(ck.Verify|ck.Decrypt) != 0 {
				size = (&Operation{Function: f, Mechanism: usual(*row)}).OutputSize(k.Attributes(), size)
			}
			checkHasCode(t, row.Name, use(f, usual(*row), k, bytes.Repeat([]byte{1}, size)))
		}
	}
}

// quickly fails the test if the rest of it takes long. The limit leaves room for a busy machine and
// the race detector.
func quickly(t *testing.T) {
	storedKeys()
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
	ec, rsa := samples()[ck.CKK_EC], storedKeysFor(table[0])[2] // it has 2,048 bits
	f.Add(rsa.private.Encode(), uint16(ck.CKA_LABEL), []byte{})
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

// FuzzGenerate gives any template to any mechanism that generates keys.
func FuzzGenerate(f *testing.F) {
	var generators []string
	for _, row := range table {
		if row.generate != nil {
			generators = append(generators, strings.TrimPrefix(row.Name, "CKM_"))
		}
	}
	seeds := []ck.Template{nil, sized(ck.CKA_VALUE_LEN, 24), onCurve("P-224"), onCurve("secp256k1"), onCurve("edwards25519"), onCurve("curve25519"),
		sized(ck.CKA_PARAMETER_SET, 2), sized(ck.CKA_MODULUS_BITS, 1025), sized(ck.CKA_PRIME_BITS, 1024), sized(ck.CKA_PRIME_BITS, 2048)}
	for i, name := range generators {
		for _, asked := range seeds {
			f.Add(uint8(i), asked.Encode(), []byte{})
		}
		if keyType := must(Find(named(name).Type)).Types[0]; groupOIDs[keyType] != nil {
			group := samples()[keyType].private.attributes.Only(groupAttributes(keyType)...)
			f.Add(uint8(i), []byte{}, must(Import(group.With(classAndType(ck.CKO_DOMAIN_PARAMETERS, keyType)))).DER())
		}
	}
	f.Fuzz(func(t *testing.T, i uint8, encoded, group []byte) {
		quickly(t)
		name, asked := generators[int(i)%len(generators)], templateOf(encoded).With()
		if len(group) > 0 {
			asked[ck.CKA_IBM_STRUCT_PARAMS] = group
		}
		bits := max(asked.Number(ck.CKA_MODULUS_BITS), asked.Number(ck.CKA_PRIME_BITS))
		if bits <= maxRSABits && (name == "DSA_PARAMETER_GEN" && bits > 1024 || name == "RSA_PKCS_KEY_PAIR_GEN" && bits > 2048) {
			return // the search for such primes takes seconds
		}
		p, err := newPair(name, asked)
		exercise(t, p.private, err)
		exercise(t, p.public, err)
	})
}

// FuzzCalls gives any function of any mechanism any key of its types, and any parameter, data,
// signature and template.
func FuzzCalls(f *testing.F) {
	for i, row := range All() {
		for j, keys := range storedKeysFor(row) {
			for _, function := range functionsOf(row.Functions) {
				m := parametersFor(row, keys)[0]
				f.Add(uint8(i), uint8(j), uint32(function), m.Value, m.Data, m.Size, m.Hash, m.MGF, m.KDF, someBytes(32), someBytes(64), sized(ck.CKA_VALUE_LEN, 16).Encode())
			}
		}
	}
	f.Fuzz(func(t *testing.T, i, j uint8, function uint32, value, more []byte, size, hash, mgf, kdf uint64, data, signature, asked []byte) {
		quickly(t)
		row, f := table[int(i)%len(table)], ck.Function(function)
		m, keys := ck.Mechanism{Type: row.Number, Value: value, Data: more, Size: size, Hash: hash, MGF: mgf, KDF: kdf}, storedKeysFor(row)
		k, err := reopened(keys[int(j)%len(keys)].half(f))
		if checkHasCode(t, "Decode", err); err != nil {
			return
		}
		checkHasCode(t, "at once", errorOf(single(f, m, k, data, signature)))
		checkHasCode(t, "in parts", errorOf(inParts(t, f, m, k, data, signature, func() int { return 1 + len(data)/3 })))
		checkHasCode(t, "DigestKey", (&Operation{Function: f, Mechanism: m}).DigestKey(transportKey))
		if k == nil {
			return
		}
		checkHasCode(t, "Changed", errorOf(k.Changed(templateOf(asked))))
		derived, _, err := Derive(m, k, templateOf(asked))
		exercise(t, derived, err)
		for moved, mac := range map[*Key]*Key{transportKey: nil, boundKey(): boundKey()} {
			unwrapped, err := Unwrap(m, data, k, mac, templateOf(asked))
			exercise(t, unwrapped, err)
			checkHasCode(t, "Wrap", errorOf(Wrap(m, moved, k, mac)))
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
