package mechanism

import (
	"bytes"
	"crypto"
	"crypto/fips140"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"

	ck "tumbler/cryptoki"
	"tumbler/tests/fixtures/level"
)

// `make test-fips` runs the tests of this file, and the fuzz tests, in strict mode.

// storedKeys has the samples, a pair on each curve, and keys on both sides of the limits of strict
// mode. A node may have made them before it ran in that mode.
var storedKeys = sync.OnceValue(func() (all []pair) {
	fips140.WithoutEnforcement(func() {
		for _, keyType := range slices.Sorted(maps.Keys(samples())) {
			all = append(all, samples()[keyType])
		}
		add := func(generator string, asked ck.Template) { all = append(all, must(newPair(generator, asked))) }
		for _, c := range curves {
			add("EC_KEY_PAIR_GEN", onCurve(c.name))
		}
		add("GENERIC_SECRET_KEY_GEN", sized(ck.CKA_VALUE_LEN, 13))
		add("GENERIC_SECRET_KEY_GEN", sized(ck.CKA_VALUE_LEN, 14))
		add("AES_KEY_GEN", sized(ck.CKA_VALUE_LEN, 16).With(bound))
		add("RSA_PKCS_KEY_PAIR_GEN", sized(ck.CKA_MODULUS_BITS, 1024).With(bound))
		add("RSA_PKCS_KEY_PAIR_GEN", sized(ck.CKA_MODULUS_BITS, 2048))
		if fips140.Enabled() {
			add("RSA_PKCS_KEY_PAIR_GEN", sized(ck.CKA_MODULUS_BITS, 2048).With(ck.Template{ck.CKA_PUBLIC_EXPONENT: {17}}))
		}
	})
	return all
})

// storedKeysFor returns those of storedKeys that have a type of the mechanism, or one empty pair.
func storedKeysFor(row Mechanism) (all []pair) {
	for _, p := range storedKeys() {
		if slices.Contains(row.Types, p.private.attributes.KeyType()) {
			if row.Number == rsaWithoutPadding {
				p = pair{withAttributes(p.public, allowing("RSA_X_509")), withAttributes(p.private, allowing("RSA_X_509"))}
			}
			all = append(all, p)
		}
	}
	if all == nil {
		return []pair{{}}
	}
	return all
}

// reopened returns a key as a unit gets it from a blob. A digest has no key.
func reopened(k *Key) (*Key, error) {
	if k == nil {
		return nil, nil
	}
	return Decode(k.Encode())
}

// parametersFor returns valid parameters on both sides of the limits of strict mode.
func parametersFor(row Mechanism, keys pair) []ck.Mechanism {
	m := usual(row)
	a, b, sha1 := m, m, hashParameters["sha1"]
	switch {
	case strings.Contains(row.Name, "GCM"):
		a.Size, b.Size, b.Value = 128, 128, someBytes(16)
	case strings.Contains(row.Name, "OAEP"):
		a.MGF, b.Hash = hashParameters["sha256"][1], sha1[0]
	case strings.Contains(row.Name, "PSS"):
		a.Size, b.Hash, b.MGF, b.Size = 65, sha1[0], sha1[1], 20
	case row.Parameter == ECDHParameter:
		m.Value = keys.public.DER()
		a.Value, a.KDF, b.Value, b.KDF = m.Value, 2, m.Value, 6
	default:
		return []ck.Mechanism{m}
	}
	return []ck.Mechanism{m, a, b}
}

// validCall is a call that succeeds outside of strict mode.
type validCall struct {
	f               ck.Function
	m               ck.Mechanism
	key             *Key
	data, signature []byte
}

func (c validCall) String() string {
	key := attributesOf(c.key)
	return fmt.Sprintf("%s to %v %d bytes (hash %#x, size %d, KDF %d; key %s %d)", Name(c.m.Type), c.f, len(c.data), c.m.Hash, c.m.Size, c.m.KDF,
		CurveName(key[ck.CKA_EC_PARAMS]), key.Number(ck.CKA_MODULUS_BITS)+key.Number(ck.CKA_VALUE_LEN))
}

func (c validCall) run() ([]byte, error) {
	k, err := reopened(c.key)
	moved, mac := transportKey, (*Key)(nil)
	if c.m.Type == attributeBoundWrap {
		moved, mac = boundKey(), boundKey()
	}
	switch {
	case err != nil:
		return nil, err
	case c.f == ck.Wrap:
		return Wrap(c.m, moved, k, mac)
	case c.f == ck.Unwrap:
		k, err = Unwrap(c.m, c.data, k, mac, nil)
	case c.f == ck.Derive:
		k, _, err = Derive(c.m, k, sized(ck.CKA_VALUE_LEN, 16))
	default:
		return single(c.f, c.m, k, c.data, c.signature)
	}
	return valueOf(k), err
}

var boundKey = sync.OnceValue(func() *Key { return must(newPair("AES_KEY_GEN", sized(ck.CKA_VALUE_LEN, 32).With(bound))).private })

// validCalls returns calls of each function of a mechanism, with their results.
func validCalls(row Mechanism) (calls []validCall, results [][]byte) {
	inputs := [][]byte{someBytes(32)}
	if row.Name == "CKM_RSA_PKCS" || row.Name == "CKM_RSA_PKCS_PSS" || row.Name == "CKM_ECDSA" {
		inputs = append(inputs, someBytes(20), slices.Concat(digestInfoPrefixes[crypto.SHA256], someBytes(32)))
	}
	for _, keys := range storedKeysFor(row) {
		for _, m := range parametersFor(row, keys) {
			for _, data := range inputs {
				var last []byte // each function comes before the one that takes its result
				for _, f := range functionsOf(row.Functions) {
					c := validCall{f, m, keys.half(f), data, last}
					if f == ck.Decrypt || f == ck.Unwrap {
						c.data = last
					}
					var err error
					if fips140.WithoutEnforcement(func() { last, err = c.run() }); err == nil {
						calls, results = append(calls, c), append(results, last)
					}
				}
			}
		}
	}
	return calls, results
}

// onlyTheProfileRefuses has the mechanisms with calls that Go does not stop in strict mode: they
// run outside of its module, or are weak in a way that it does not see.
var onlyTheProfileRefuses = strings.Fields(`CKM_AES_CBC CKM_AES_CBC_PAD CKM_AES_CMAC CKM_AES_ECB CKM_AES_KEY_WRAP
	CKM_AES_KEY_WRAP_KWP CKM_DH_PKCS_DERIVE CKM_ECDH1_DERIVE CKM_ECDSA CKM_ML_DSA`)

func TestStrictModeDoesAllThatTheProfileAllows(t *testing.T) {
	level.FIPS(t)
	unnoticed := map[string]bool{}
	for _, row := range All() {
		calls, results := validCalls(row)
		untried := row.Functions &^ generates
		for i, c := range calls {
			untried &^= c.f
			out, err := c.run()
			isAllowed := Policy{Profile: FIPS}.Check((&Operation{Function: c.f, Mechanism: c.m}).LastUse(c.key, c.data)) == nil
			isRandom := c.key != nil && c.key.public != nil && c.f&(ck.Encrypt|ck.Sign) != 0 || c.f == ck.Wrap
			switch checkHasCode(t, c, err); {
			case err != nil && isAllowed:
				t.Errorf("the profile allows %v, but: %v", c, err)
			case ck.CodeOf(err) == ck.CKR_SIGNATURE_INVALID || ck.CodeOf(err) == ck.CKR_ENCRYPTED_DATA_INVALID:
				t.Errorf("%v: the error blames the data: %v", c, err)
			case err == nil && !isRandom && !bytes.Equal(out, results[i]):
				t.Errorf("%v: the result is another one", c)
			case err == nil && !isAllowed:
				unnoticed[standardName(row.Name)] = true
			}
		}
		if untried != 0 {
			t.Errorf("%s has no valid call to %v", row.Name, functionsOf(untried))
		}
	}
	if got := slices.Sorted(maps.Keys(unnoticed)); !slices.Equal(got, onlyTheProfileRefuses) {
		t.Errorf("only the profile refuses calls of %v: change the list, and docs/operate/fips.md", got)
	}
}

func TestStrictModeGeneratesAllThatTheProfileAllows(t *testing.T) {
	level.FIPS(t)
	templates := []ck.Template{sized(ck.CKA_VALUE_LEN, 24), sized(ck.CKA_PARAMETER_SET, 2), sized(ck.CKA_PARAMETER_SET, 3),
		sized(ck.CKA_MODULUS_BITS, 1024), sized(ck.CKA_MODULUS_BITS, 2048), sized(ck.CKA_MODULUS_BITS, 2049)}
	for _, c := range curves {
		templates = append(templates, onCurve(c.name))
	}
	for _, row := range All() {
		for _, asked := range templates {
			name := strings.TrimPrefix(row.Name, "CKM_")
			if row.generate == nil || (Policy{Profile: FIPS}).Check(UseToGenerate(row.Functions, named(name), asked)) != nil {
				continue
			}
			if _, err := newPair(name, asked); err != nil {
				fips140.WithoutEnforcement(func() {
					if errorOf(newPair(name, asked)) == nil {
						t.Errorf("the profile allows %s with %v, but: %v", name, asked, err)
					}
				})
			}
		}
	}
}
