package mechanism

import (
	"bytes"
	"fmt"
	"math/big"
	"slices"
	"testing"

	ck "tumbler/cryptoki"
)

func allowing(names ...string) ck.Template {
	var list []byte
	for _, name := range names {
		list = append(list, ck.Number(named(name).Type)...)
	}
	return ck.Template{ck.CKA_ALLOWED_MECHANISMS: list}
}

// withAttributes returns a key as if it had been made with these attributes.
func withAttributes(k *Key, t ck.Template) *Key {
	changed := *k
	changed.attributes = k.attributes.With(t)
	return &changed
}

func TestKeysThatCanKeepAProcessorBusyAreSlow(t *testing.T) {
	for _, c := range []struct {
		class   ck.Class
		keyType ck.KeyType
		bits    int
		want    bool
	}{
		{ck.CKO_PRIVATE_KEY, ck.CKK_RSA, 2048, true}, {ck.CKO_PUBLIC_KEY, ck.CKK_RSA, 2048, false}, {ck.CKO_PUBLIC_KEY, ck.CKK_RSA, 4096, true},
		{ck.CKO_SECRET_KEY, ck.CKK_DES3, 0, true}, {ck.CKO_SECRET_KEY, ck.CKK_AES, 0, false},
	} {
		key := ck.Template{ck.CKA_CLASS: ck.Number(c.class), ck.CKA_KEY_TYPE: ck.Number(c.keyType), ck.CKA_MODULUS: make([]byte, c.bits/8)}
		if IsSlow(key.Encode()) != c.want {
			t.Errorf("IsSlow is wrong for %+v", c)
		}
	}
}

func TestEveryFunctionNeedsItsUseItsKeyTypeAndAnAllowedMechanism(t *testing.T) {
	uses := map[ck.Function]ck.Attribute{
		ck.Encrypt: ck.CKA_ENCRYPT, ck.Decrypt: ck.CKA_DECRYPT, ck.Sign: ck.CKA_SIGN, ck.Verify: ck.CKA_VERIFY, ck.Wrap: ck.CKA_WRAP, ck.Unwrap: ck.CKA_UNWRAP,
		ck.Derive: ck.CKA_DERIVE,
	}
	data := must(Import(ck.Template{ck.CKA_CLASS: ck.Number(ck.CKO_DATA), ck.CKA_VALUE: someBytes(32), ck.CKA_SIGN: yes}))
	for _, row := range All() {
		for _, f := range functionsOf(row.Functions &^ (ck.Digest | ck.Generate | ck.GenerateKeyPair)) {
			m, keys, what := usual(row), sampleFor(row), fmt.Sprintf("%s: to %v with ", row.Name, f)
			k := keys.half(f)
			wantCode(t, what+"a key without the use", use(f, m, k.Restricted(ck.Template{uses[f]: no}), nil), ck.CKR_KEY_FUNCTION_NOT_PERMITTED)
			wantCode(t, what+"a key for other mechanisms", use(f, m, withAttributes(k, allowing("SHA_1", "SHA256")), nil), ck.CKR_MECHANISM_INVALID)
			wantCode(t, what+"a key for this mechanism", errorOf(Check(f, m, k.attributes.With(allowing("SHA_1", row.Name[4:])))), ck.CKR_OK)
			wantCode(t, what+"a data object", use(f, m, data, nil), ck.CKR_KEY_TYPE_INCONSISTENT)
			for keyType, other := range samples() {
				if !slices.Contains(row.Types, keyType) {
					wantCode(t, what+describe(other.half(f)), use(f, m, withAttributes(other.half(f), ck.Template{uses[f]: yes}), nil), ck.CKR_KEY_TYPE_INCONSISTENT)
				}
			}
			if other := map[*Key]*Key{keys.public: keys.private, keys.private: keys.public}[k]; other != k && f != ck.Derive {
				wantCode(t, what+"the other half of the pair", use(f, m, other, nil), ck.CKR_KEY_FUNCTION_NOT_PERMITTED)
			}
		}
	}
}

func TestANewKeyHasSafeDefaultsAndOnlyTheUsesThatItsTemplateNames(t *testing.T) {
	type list = []ck.Attribute
	aes := func(asked ck.Template) *Key {
		return must(Generate(named("AES_KEY_GEN"), asked.With(sized(ck.CKA_VALUE_LEN, 16))))
	}
	ec := func(asked ck.Template) pair { return must(newPair("EC_KEY_PAIR_GEN", asked.With(onCurve("P-256")))) }
	signs := ck.Template{ck.CKA_SIGN: yes, ck.CKA_VERIFY: yes}
	safe := list{ck.CKA_SENSITIVE, ck.CKA_ALWAYS_SENSITIVE, ck.CKA_NEVER_EXTRACTABLE, ck.CKA_LOCAL}
	derived, _, _ := Derive(usual(*must(Find(Number("CKM_ECDH1_DERIVE")))), samples()[ck.CKK_EC].private, ck.Template{ck.CKA_SIGN: yes})
	for name, c := range map[string]struct {
		key  *Key
		want list // the attributes that are true, besides CKA_MODIFIABLE
	}{
		"no use named":  {aes(nil), append(list{ck.CKA_ENCRYPT, ck.CKA_DECRYPT, ck.CKA_WRAP, ck.CKA_UNWRAP, ck.CKA_SIGN, ck.CKA_VERIFY, ck.CKA_IBM_USE_AS_DATA}, safe...)},
		"one use named": {aes(ck.Template{ck.CKA_WRAP: yes}), append(list{ck.CKA_WRAP}, safe...)},
		"one use false": {ec(ck.Template{ck.CKA_DERIVE: no}).private, append(list{ck.CKA_SIGN}, safe...)},
		"readable":      {aes(readable.With(signs)), list{ck.CKA_SIGN, ck.CKA_VERIFY, ck.CKA_EXTRACTABLE, ck.CKA_LOCAL}},
		"private half":  {ec(signs).private, append(list{ck.CKA_SIGN}, safe...)},
		"public half":   {ec(signs).public, list{ck.CKA_VERIFY, ck.CKA_LOCAL}},
		"bound":         {aes(ck.Template{ck.CKA_SIGN: yes, ck.CKA_IBM_ATTRBOUND: yes}), append(list{ck.CKA_SIGN, ck.CKA_IBM_ATTRBOUND}, safe...)},
		"imported":      {must(Import(secretKey(ck.CKK_AES, someBytes(16)).With(signs))), list{ck.CKA_SIGN, ck.CKA_VERIFY, ck.CKA_SENSITIVE}},
		"unwrapped":     {must(unwrapPlain(someBytes(16), signs)), list{ck.CKA_SIGN, ck.CKA_VERIFY, ck.CKA_SENSITIVE}},
		"derived":       {derived, list{ck.CKA_SIGN, ck.CKA_SENSITIVE}},
	} {
		all := must(Decode(c.key.Encode())).Attributes()
		got := slices.DeleteFunc(all.Sorted(), func(a ck.Attribute) bool { return a.Kind() != ck.KindBool || !all.Is(a) || a == ck.CKA_MODIFIABLE })
		if slices.Sort(c.want); !slices.Equal(got, c.want) {
			t.Errorf("%s: got %v, want %v", name, got, c.want)
		}
	}
	wantCode(t, "a mechanism that the template has not allowed", use(ck.Encrypt, named("AES_ECB"), aes(allowing("AES_GCM")), nil), ck.CKR_MECHANISM_INVALID)
}

func TestSecretValuesLeaveOnlyIfTheAttributesAllowIt(t *testing.T) {
	for _, p := range samples() {
		k := p.private
		shown := slices.Concat(k.Attributes().Encode(), k.DER(), p.public.Attributes().Encode(), fmt.Appendf(nil, "%v %+v %#v %s", k, *k, k, k))
		for _, a := range []ck.Attribute{ck.CKA_VALUE, ck.CKA_SEED, ck.CKA_PRIVATE_EXPONENT, ck.CKA_PRIME_1, ck.CKA_PRIME_2} {
			if k.attributes.Has(a) && bytes.Contains(shown, k.attributes[a]) || fmt.Sprintf("%v %x", k, *k) != "[redacted] [redacted]" {
				t.Errorf("%s shows %v", describe(k), a)
			}
		}
		if secrets, err := k.Secrets(); err != nil || !k.Attributes().With(secrets).Matches(k.attributes) {
			t.Errorf("the value of a readable %s: %v", describe(k), err)
		}
		sensitive, kept := k.Restricted(ck.Template{ck.CKA_SENSITIVE: yes}), k.Restricted(ck.Template{ck.CKA_EXTRACTABLE: no})
		wantCode(t, "the value of a sensitive "+describe(k), errorOf(sensitive.Secrets()), ck.CKR_ATTRIBUTE_SENSITIVE)
		wantCode(t, "the value of an unextractable "+describe(k), errorOf(kept.Secrets()), ck.CKR_ATTRIBUTE_SENSITIVE)
		wantCode(t, "to wrap an unextractable "+describe(k), errorOf(wrapPlain(kept)), ck.CKR_KEY_UNEXTRACTABLE)
		if slices.Contains([]ck.KeyType{ck.CKK_DSA, ck.CKK_DH, ck.CKK_ML_DSA, ck.CKK_ML_KEM}, k.attributes.KeyType()) {
			wantCode(t, "to wrap a "+describe(k), errorOf(wrapPlain(k)), ck.CKR_KEY_NOT_WRAPPABLE)
			continue
		}
		again := must(unwrapPlain(must(wrapPlain(sensitive)), k.attributes.Only(ck.CKA_CLASS, ck.CKA_KEY_TYPE)))
		wantBytes(t, "the unwrapped "+describe(k), slices.Concat(valueOf(again), spkiOf(again)), slices.Concat(valueOf(k), spkiOf(k)))
	}
}

func TestAChangeNeverWidensAKey(t *testing.T) {
	wide := must(importSecret(ck.CKK_AES, someBytes(16), ck.Template{ck.CKA_DERIVE: yes}, allUses()))
	before := wide.Encode()
	for a, strict := range ck.Restrictions.Only(wide.attributes.Sorted()...) {
		narrow, widen := must(wide.Changed(ck.Template{a: strict})), wide.attributes.Only(a)
		wantBytes(t, fmt.Sprint("after a change of ", a), narrow.Encode(), wide.attributes.With(ck.Template{a: strict}).Encode())
		wantBytes(t, fmt.Sprint("after Restricted with a wider ", a), narrow.Restricted(widen).Encode(), narrow.Encode())
		want := ck.CKR_ATTRIBUTE_READ_ONLY
		if a == ck.CKA_MODIFIABLE {
			want = ck.CKR_ACTION_PROHIBITED
		}
		wantCode(t, fmt.Sprint("to widen ", a), errorOf(narrow.Changed(widen)), want)
	}
	for a, value := range (ck.Template{ck.CKA_LOCAL: yes, ck.CKA_IBM_ATTRBOUND: yes, ck.CKA_VALUE: someBytes(24), ck.CKA_ALLOWED_MECHANISMS: nil, ck.CKA_LABEL: nil}) {
		wantCode(t, fmt.Sprint("to change ", a), errorOf(wide.Changed(ck.Template{a: value})), ck.CKR_ATTRIBUTE_READ_ONLY)
	}
	wantBytes(t, "the original key", wide.Encode(), before)
}

func allUses() ck.Template {
	t := ck.Template{}
	for _, a := range ck.Uses {
		t[a] = yes
	}
	return t
}

func TestAnAttributeBoundKeyMovesOnlyWithItsAttributes(t *testing.T) {
	m, kek, mac := named("IBM_ATTRIBUTEBOUND_WRAP"), newBoundAES(), newBoundAES()
	key := newBoundAES(ck.Template{ck.CKA_ENCRYPT: yes, ck.CKA_SIGN: yes}, allowing("AES_GCM"))
	wrapped := must(Wrap(m, key, kek, mac))
	wantBytes(t, "with a wider template", must(Unwrap(m, wrapped, kek, mac, readable.With(allUses(), allowing()))).Encode(), key.Encode())
	narrow := ck.Template{ck.CKA_SIGN: no, ck.CKA_EXTRACTABLE: no}
	wantBytes(t, "with a stricter template", must(Unwrap(m, wrapped, kek, mac, narrow)).Encode(), key.attributes.With(narrow).Encode())
	wantBytes(t, "with one use", must(Unwrap(m, wrapped, kek, mac, ck.Template{ck.CKA_ENCRYPT: yes})).Encode(), key.attributes.With(ck.Template{ck.CKA_SIGN: no}).Encode())
	wantCode(t, "with other mechanisms", errorOf(Unwrap(m, wrapped, kek, mac, allowing("AES_CBC"))), ck.CKR_TEMPLATE_INCONSISTENT)
	wantCode(t, "with what nothing enforces", errorOf(Unwrap(m, wrapped, kek, mac, ck.Template{ck.CKA_TRUSTED: yes})), ck.CKR_ATTRIBUTE_VALUE_INVALID)
	for i := range wrapped {
		changed := slices.Concat(wrapped[:i], []byte{wrapped[i] ^ 1}, wrapped[i+1:])
		wantCode(t, "a changed byte", errorOf(Unwrap(m, changed, kek, mac, nil)), ck.CKR_WRAPPED_KEY_INVALID)
		wantCode(t, "missing bytes", errorOf(Unwrap(m, wrapped[:i], kek, mac, nil)), ck.CKR_WRAPPED_KEY_INVALID)
	}
	shortMAC := must(Generate(named("GENERIC_SECRET_KEY_GEN"), bound.With(sized(ck.CKA_VALUE_LEN, 15))))
	publicMAC := must(importPublic(ck.CKK_ML_DSA, samples()[ck.CKK_ML_DSA].public.public.With(bound)))
	for name, c := range map[string]struct {
		err  error
		want ck.Code
	}{
		"another key-encryption key":     {errorOf(Unwrap(m, wrapped, newBoundAES(), mac, nil)), ck.CKR_WRAPPED_KEY_INVALID},
		"another MAC key":                {errorOf(Unwrap(m, wrapped, kek, newBoundAES(), nil)), ck.CKR_WRAPPED_KEY_INVALID},
		"another mechanism":              {errorOf(wrapPlain(key)), ck.CKR_KEY_NOT_WRAPPABLE},
		"a key that is not bound":        {errorOf(Wrap(m, transportKey, kek, mac)), ck.CKR_KEY_NOT_WRAPPABLE},
		"an unextractable key":           {errorOf(Wrap(m, key.Restricted(narrow), kek, mac)), ck.CKR_KEY_UNEXTRACTABLE},
		"a known key-encryption key":     {errorOf(Wrap(m, key, transportKey, mac)), ck.CKR_KEY_FUNCTION_NOT_PERMITTED},
		"a known MAC key":                {errorOf(Wrap(m, key, kek, transportKey)), ck.CKR_KEY_FUNCTION_NOT_PERMITTED},
		"a public MAC key":               {errorOf(Wrap(m, key, kek, publicMAC)), ck.CKR_KEY_TYPE_INCONSISTENT},
		"a short MAC key":                {errorOf(Wrap(m, key, kek, shortMAC)), ck.CKR_KEY_TYPE_INCONSISTENT},
		"no MAC key":                     {errorOf(Wrap(m, key, kek, nil)), ck.CKR_KEY_TYPE_INCONSISTENT},
		"a MAC key that cannot sign":     {errorOf(Wrap(m, key, kek, mac.Restricted(narrow))), ck.CKR_KEY_FUNCTION_NOT_PERMITTED},
		"a MAC key that cannot verify":   {errorOf(Unwrap(m, wrapped, kek, mac.Restricted(ck.Template{ck.CKA_VERIFY: no}), nil)), ck.CKR_KEY_FUNCTION_NOT_PERMITTED},
		"a MAC key for other mechanisms": {errorOf(Wrap(m, key, kek, newBoundAES(allowing("AES_CMAC")))), ck.CKR_MECHANISM_INVALID},
		"a needless MAC key":             {errorOf(Wrap(named("AES_KEY_WRAP"), transportKey, kek, mac)), ck.CKR_ARGUMENTS_BAD},
		"to import a bound key":          {errorOf(importSecret(ck.CKK_AES, someBytes(16), bound)), ck.CKR_TEMPLATE_INCONSISTENT},
		"to unwrap to a bound key":       {errorOf(unwrapPlain(someBytes(16), bound)), ck.CKR_TEMPLATE_INCONSISTENT},
	} {
		wantCode(t, name, c.err, c.want)
	}
}

func TestWrongTemplatesHaveTheirCodes(t *testing.T) {
	type with = ck.Template
	generate := func(generator string, asked ...with) error { return errorOf(newPair(generator, with{}.With(asked...))) }
	importLike := func(k *Key, change with) error { return errorOf(Import(k.attributes.With(change))) }
	derive := func(k *Key, asked with) error {
		_, _, err := Derive(withValue(named("ECDH1_DERIVE"), samples()[ck.CKK_EC].public.DER()), k, asked)
		return err
	}
	rsa, ec, dsa, aes16 := samples()[ck.CKK_RSA], samples()[ck.CKK_EC], samples()[ck.CKK_DSA], sized(ck.CKA_VALUE_LEN, 16)
	p192, aesType := []byte{6, 8, 0x2a, 0x86, 0x48, 0xce, 0x3d, 3, 1, 1}, with{ck.CKA_KEY_TYPE: ck.Number(ck.CKK_AES)}
	for want, cases := range map[ck.Code]map[string]error{
		ck.CKR_CURVE_NOT_SUPPORTED: {
			"P-192":              generate("EC_KEY_PAIR_GEN", with{ck.CKA_EC_PARAMS: p192}),
			"importing on P-192": importLike(ec.private, with{ck.CKA_EC_PARAMS: p192}),
		},
		ck.CKR_MECHANISM_INVALID: {
			"ML-KEM-512":     generate("ML_KEM_KEY_PAIR_GEN", sized(ck.CKA_PARAMETER_SET, 1)),
			"half of a pair": errorOf(Generate(named("EC_KEY_PAIR_GEN"), onCurve("P-256"))),
		},
		ck.CKR_TEMPLATE_INCOMPLETE: {
			"AES": generate("AES_KEY_GEN"), "RSA": generate("RSA_PKCS_KEY_PAIR_GEN"), "EC": generate("EC_KEY_PAIR_GEN"), "DH": generate("DH_PKCS_KEY_PAIR_GEN"),
			"ML-DSA": generate("ML_DSA_KEY_PAIR_GEN"), "no class": errorOf(Import(aesType)), "no value": errorOf(Import(classAndType(ck.CKO_SECRET_KEY, ck.CKK_AES))),
		},
		ck.CKR_KEY_SIZE_RANGE: {
			"AES of 20 bytes":      generate("AES_KEY_GEN", sized(ck.CKA_VALUE_LEN, 20)),
			"a huge secret":        generate("GENERIC_SECRET_KEY_GEN", sized(ck.CKA_VALUE_LEN, 1<<40)),
			"RSA of 1023 bits":     generate("RSA_PKCS_KEY_PAIR_GEN", sized(ck.CKA_MODULUS_BITS, 1023)),
			"RSA of 4097 bits":     generate("RSA_PKCS_KEY_PAIR_GEN", sized(ck.CKA_MODULUS_BITS, 4097)),
			"DH of 1024 bits":      generate("DH_PKCS_PARAMETER_GEN", sized(ck.CKA_PRIME_BITS, 1024)),
			"a huge prime":         importLike(dsa.public, with{ck.CKA_PRIME: someBytes(385)}),
			"more than the secret": derive(ec.private, sized(ck.CKA_VALUE_LEN, 33)),
		},
		ck.CKR_TEMPLATE_INCONSISTENT: {
			"another class":    generate("AES_KEY_GEN", aes16, with{ck.CKA_CLASS: ck.Number(ck.CKO_PUBLIC_KEY)}),
			"another type":     generate("DES3_KEY_GEN", aesType),
			"another curve":    generate("EC_EDWARDS_KEY_PAIR_GEN", onCurve("P-256")),
			"a curve's type":   importLike(ec.private, onCurve("curve25519")),
			"deriving a bound": derive(ec.private, bound),
		},
		ck.CKR_ATTRIBUTE_VALUE_INVALID: {
			"CKA_TRUSTED":             generate("AES_KEY_GEN", aes16, with{ck.CKA_TRUSTED: yes}),
			"CKA_WRAP_WITH_TRUSTED":   importLike(ec.public, with{ck.CKA_WRAP_WITH_TRUSTED: yes}),
			"CKA_ALWAYS_AUTHENTICATE": importLike(ec.public, with{ck.CKA_ALWAYS_AUTHENTICATE: yes}),
			"a class of four bytes":   importLike(transportKey, with{ck.CKA_CLASS: {0, 0, 0, 4}}),
			"the exponent 1":          importLike(rsa.public, with{ck.CKA_PUBLIC_EXPONENT: {1}}),
			"a composite exponent":    generate("RSA_PKCS_KEY_PAIR_GEN", sized(ck.CKA_MODULUS_BITS, 1024), with{ck.CKA_PUBLIC_EXPONENT: {3 * 5 * 7}}),
			"an even exponent":        generate("RSA_PKCS_KEY_PAIR_GEN", sized(ck.CKA_MODULUS_BITS, 1024), with{ck.CKA_PUBLIC_EXPONENT: {4}}),
			"a wrong prime":           importLike(rsa.private, with{ck.CKA_PRIME_1: rsa.private.attributes[ck.CKA_PRIME_2]}),
			"the scalar 0":            importLike(ec.private, with{ck.CKA_VALUE: {0}}),
			"the order as the scalar": importLike(ec.private, with{ck.CKA_VALUE: curveOf(ec.private.attributes).group().Params().N.Bytes()}),
			"a point off the curve":   importLike(ec.public, with{ck.CKA_EC_POINT: append([]byte{4}, someBytes(64)...)}),
			"the public key 1":        importLike(dsa.public, with{ck.CKA_VALUE: {1}}),
		},
		ck.CKR_ATTRIBUTE_TYPE_INVALID: {"CKA_DERIVE_TEMPLATE": generate("AES_KEY_GEN", aes16, with{0x40000213: nil})},
		ck.CKR_DOMAIN_PARAMS_INVALID: {
			"a base of another order": importLike(dsa.public, with{ck.CKA_BASE: {2}}),
			"no DER":                  generate("DSA_KEY_PAIR_GEN", with{ck.CKA_IBM_STRUCT_PARAMS: {1}}),
		},
		ck.CKR_KEY_TYPE_INCONSISTENT: {"ECDH with a public key": derive(ec.public, nil)},
		ck.CKR_WRAPPED_KEY_INVALID: {
			"another length": errorOf(unwrapPlain(someBytes(32), aes16)),
			"no PKCS #8":     errorOf(unwrapPlain(someBytes(32), asPrivateKey)),
			"another type":   errorOf(unwrapPlain(pkcs8Of(ec.private), asPrivateKey.With(with{ck.CKA_KEY_TYPE: ck.Number(ck.CKK_RSA)}))),
		},
	} {
		for name, err := range cases {
			wantCode(t, name, err, want)
		}
	}
}

// Without its last three numbers, or with a huge prime, a small RSA key would keep package x509
// busy for many seconds.
func TestTheNumbersOfAWrappedRSAKeyAreMeasuredFirst(t *testing.T) {
	one, huge := big.NewInt(1), new(big.Int).Lsh(big.NewInt(1), maxRSABits)
	nine := slices.Repeat([]*big.Int{one}, 9)
	if !hasSizesOfRSA(toDER(nine)) || hasSizesOfRSA(toDER(nine[:6])) {
		t.Error("a key must have nine numbers")
	}
	var info privateKeyInfo
	var numbers []*big.Int
	if !fromDER(pkcs8Of(samples()[ck.CKK_RSA].private), &info) || !fromDER(info.Key, &numbers) {
		t.Fatal("the sample is no RSA key")
	}
	wantCode(t, "a whole key", errorOf(unwrapPlain(toDER(info), asPrivateKey)), ck.CKR_OK)
	info.Key = toDER(numbers[:6]) // package x509 would accept this
	wantCode(t, "a key without its last three numbers", errorOf(unwrapPlain(toDER(info), asPrivateKey)), ck.CKR_WRAPPED_KEY_INVALID)
	for i := range nine {
		if hasSizesOfRSA(toDER(slices.Replace(slices.Clone(nine), i, i+1, huge))) {
			t.Errorf("number %d may have more than %d bits", i, maxRSABits)
		}
	}
}

func TestOnlyKeyWrapTakesZerosAfterAPrivateKey(t *testing.T) {
	key := must(newPair("EC_KEY_PAIR_GEN", onCurve("P-256").With(ck.Template{ck.CKA_EXTRACTABLE: yes}))).private
	der := pkcs8Of(key) // 67 bytes
	for _, c := range []struct {
		mechanism ck.Mechanism
		padding   []byte
		want      ck.Code
	}{
		{named("AES_KEY_WRAP"), make([]byte, 5), ck.CKR_OK},
		{named("AES_KEY_WRAP_PAD"), make([]byte, 5), ck.CKR_OK},
		{named("AES_KEY_WRAP_PAD"), make([]byte, 4), ck.CKR_WRAPPED_KEY_INVALID},
		{named("AES_KEY_WRAP_PAD"), make([]byte, 13), ck.CKR_WRAPPED_KEY_INVALID},
		{named("AES_KEY_WRAP_PAD"), []byte{0, 0, 0, 0, 1}, ck.CKR_WRAPPED_KEY_INVALID},
		{withValue(named("AES_CBC_PAD"), someBytes(16)), make([]byte, 5), ck.CKR_WRAPPED_KEY_INVALID},
	} {
		wrapped := must(single(ck.Encrypt, c.mechanism, transportKey, append(der, c.padding...), nil))
		got, err := Unwrap(c.mechanism, wrapped, transportKey, nil, ck.Template{ck.CKA_CLASS: ck.Number(ck.CKO_PRIVATE_KEY)})
		if wantCode(t, Name(c.mechanism.Type), err, c.want); err == nil {
			wantBytes(t, "the public key", spkiOf(got), spkiOf(key))
		}
	}
}
