package mechanism

import (
	"go/ast"
	"go/constant"
	"go/parser"
	"go/token"
	"go/types"
	"maps"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	ck "tumbler/cryptoki"
	"tumbler/tests/fixtures/level"
)

// comparisons has the functions that compare mechanisms with another implementation, by a pattern
// for their names without CKM_ and IBM_.
var comparisons = map[string]func(*trial){
	`SHA[\d_]+`:                         compareDigest,
	`SHA[\d_]+HMAC(_GENERAL)?`:          compareHMAC,
	`(AES_)?CMAC`:                       compareCMAC,
	`(AES|DES3)_(ECB|CBC|CBC_PAD|CTR)`:  compareBlockMode,
	`AES_GCM`:                           compareGCM,
	`AES_KEY_WRAP(_PAD|_KWP)?`:          compareKeyWrap,
	`(AES|DES3|GENERIC_SECRET)_KEY_GEN`: compareSecretKeys,
	`ATTRIBUTEBOUND_WRAP`:               compareBoundWrap,
	`RSA_PKCS_KEY_PAIR_GEN`:             compareRSAKeys,
	`(SHA\d+_)?RSA_PKCS(_PSS)?`:         compareRSASignature,
	`RSA_PKCS(_OAEP)?`:                  compareRSAEncryption,
	`RSA_X_509`:                         compareRawRSA,
	`EC(_\w+)?_KEY_PAIR_GEN`:            compareCurveKeys,
	`ECDSA(_SHA\d+)?`:                   compareECDSA,
	`EDDSA|ED25519_SHA512`:              compareEdDSA,
	`ECDH1_DERIVE|EC_X25519`:            compareECDH,
	`DSA_PARAMETER_GEN`:                 compareDSAParameters,
	`DH_PKCS_PARAMETER_GEN`:             compareDHGroups,
	`(DSA|DH_PKCS)_KEY_PAIR_GEN`:        compareKeysInGroup,
	`DSA(_SHA\d+)?`:                     compareDSA,
	`DH_PKCS_DERIVE`:                    compareDH,
	`ML_(DSA|KEM)_KEY_PAIR_GEN`:         comparePostQuantumKeys,
	`ML_DSA`:                            compareMLDSA,
	`ML_KEM`:                            compareMLKEM,
}

// TestEveryMechanismAgreesWithAnotherImplementation fails for a new row until a comparison uses
// each function that the row lists.
func TestEveryMechanismAgreesWithAnotherImplementation(t *testing.T) {
	level.CI(t)
	patterns := map[string]*regexp.Regexp{}
	for pattern := range comparisons {
		patterns[pattern] = regexp.MustCompile(`^CKM_(IBM_)?(` + pattern + `)$`)
	}
	for _, row := range All() {
		t.Run(row.Name, func(t *testing.T) {
			tr := &trial{T: t, row: row, m: usual(row)}
			for pattern, compare := range comparisons {
				if patterns[pattern].MatchString(row.Name) {
					compare(tr)
				}
			}
			if tr.worked != row.Functions {
				t.Errorf("the row lists %q, but the comparisons have seen %q work", functionsOf(row.Functions), functionsOf(tr.worked))
			}
		})
	}
}

// trial calls one mechanism, and notes which of its functions have worked.
type trial struct {
	*testing.T
	row    Mechanism
	m      ck.Mechanism // with the usual parameter
	worked ck.Function
}

func (t *trial) is(part string) bool { return strings.Contains(t.row.Name, part) }

func (t *trial) note(f ck.Function, m ck.Mechanism, err error) error {
	if err == nil && m.Type == t.row.Number {
		t.worked |= f
	}
	return err
}

// run does f with data. A wrapped or unwrapped key is a generic secret, and the data or the result
// is its value.
func (t *trial) run(f ck.Function, m ck.Mechanism, k *Key, data []byte) (out []byte, err error) {
	var key *Key
	switch {
	case f&wraps == 0:
		out, err = single(f, m, k, data, nil)
	case f == ck.Wrap:
		if key, err = importSecret(ck.CKK_GENERIC_SECRET, data); err == nil {
			out, err = Wrap(m, key, k, nil)
		}
	default:
		key, err = Unwrap(m, data, k, nil, nil)
		out = valueOf(key)
	}
	if err == nil && len(out) > (&Operation{Function: f, Mechanism: m}).OutputSize(attributesOf(k), len(data)) {
		t.Errorf("to %v %d bytes gives %d, which is more than OutputSize", f, len(data), len(out))
	}
	return out, t.note(f, m, err)
}

func attributesOf(k *Key) ck.Template {
	if k == nil {
		return nil
	}
	return k.Attributes()
}

// output is like run, for a call that must work.
func (t *trial) output(f ck.Function, m ck.Mechanism, k *Key, data []byte) []byte {
	t.Helper()
	out, err := t.run(f, m, k, data)
	if err != nil {
		t.Fatalf("cannot %v: %v", f, err)
	}
	return out
}

func (t *trial) verify(m ck.Mechanism, k *Key, data, signature []byte) error {
	return t.note(ck.Verify, m, errorOf(single(ck.Verify, m, k, data, signature)))
}

// verifies checks that a signature is valid, but not for other data, and not if it is changed.
func (t *trial) verifies(m ck.Mechanism, k *Key, data, signature []byte) {
	t.Helper()
	changed := func(b []byte) []byte { return slices.Concat(b[:1], []byte{b[1] ^ 1}, b[2:]) }
	wantCode(t.T, "a valid signature", t.verify(m, k, data, signature), ck.CKR_OK)
	wantCode(t.T, "other data", t.verify(m, k, changed(data), signature), ck.CKR_SIGNATURE_INVALID)
	wantCode(t.T, "a changed signature", t.verify(m, k, data, changed(signature)), ck.CKR_SIGNATURE_INVALID)
	wantCode(t.T, "a short signature", t.verify(m, k, data, signature[:len(signature)-1]), ck.CKR_SIGNATURE_LEN_RANGE)
}

// derive returns the value of a derived key. size may be 0.
func (t *trial) derive(m ck.Mechanism, base *Key, size int) (secret, ciphertext []byte, err error) {
	key, ciphertext, err := Derive(m, base, sized(ck.CKA_VALUE_LEN, size))
	return valueOf(key), ciphertext, t.note(ck.Derive, m, err)
}

func (t *trial) generate(asked ck.Template) pair {
	t.Helper()
	p, err := newPair(strings.TrimPrefix(t.row.Name, "CKM_"), asked.With(readable))
	if t.note(t.row.Functions&(ck.Generate|ck.GenerateKeyPair), t.m, err) != nil {
		t.Fatal(err)
	}
	return p
}

// constantsIn returns the constants of a Go file, by their names.
func constantsIn(path ...string) map[string]uint64 {
	files := token.NewFileSet()
	config := types.Config{Error: func(error) {}, IgnoreFuncBodies: true} // the constants need no other file
	pkg, _ := config.Check("", files, []*ast.File{must(parser.ParseFile(files, filepath.Join(path...), nil, 0))}, nil)
	all := map[string]uint64{}
	for _, name := range pkg.Scope().Names() {
		if c, ok := pkg.Scope().Lookup(name).(*types.Const); ok && c.Val().Kind() == constant.Int {
			all[name], _ = constant.Uint64Val(c.Val())
		}
	}
	return all
}

func TestNumbersAreThoseOfOtherLists(t *testing.T) {
	level.CI(t)
	lists := []map[string]uint64{
		constantsIn(moduleDirs()["github.com/miekg/pkcs11"], "zconst.go"),
		constantsIn(moduleDirs()["github.com/IBM-Cloud/hpcs-grep11-go"], "ep11", "header_consts.go"),
		{ // from pkcs11t.h of PKCS #11 3.2, since the modules have only version 2.40
			"CKM_EC_EDWARDS_KEY_PAIR_GEN": 0x1055, "CKM_EC_MONTGOMERY_KEY_PAIR_GEN": 0x1056, "CKM_EDDSA": 0x1057, "CKM_AES_KEY_WRAP_KWP": 0x210b,
			"CKM_ML_KEM_KEY_PAIR_GEN": 0x0f, "CKM_ML_KEM": 0x17, "CKM_ML_DSA_KEY_PAIR_GEN": 0x1c, "CKM_ML_DSA": 0x1d,
			"CKK_EC_EDWARDS": 0x40, "CKK_EC_MONTGOMERY": 0x41, "CKK_ML_KEM": 0x49, "CKK_ML_DSA": 0x4a, "CKA_PARAMETER_SET": 0x61d, "CKA_SEED": 0x637, "CKA_UNIQUE_ID": 4,
		},
	}
	ours := constantsIn("../../cryptoki/numbers.go")
	if ours["CKR_IBM_READONLY"] != uint64(ck.CKR_IBM_READONLY) {
		t.Fatal("cannot read the constants of package cryptoki")
	}
	for name, n := range ours {
		if !slices.Contains([]string{ck.Code(n).String(), ck.Attribute(n).String(), ck.Class(n).String(), ck.KeyType(n).String()}, name) {
			t.Errorf("%s has no name: run make generate", name)
		}
		if strings.HasPrefix(name, "CKA_") && name != "CKA_VENDOR_DEFINED" && ck.Attribute(n).Kind() == ck.KindUnknown {
			t.Errorf("%s has no kind", name)
		}
	}
	for _, row := range All() {
		if ours[row.Name] = row.Number; Name(row.Number) != row.Name || Number(row.Name) != row.Number {
			t.Errorf("another row has the name or the number of %s", row.Name)
		}
	}
	maps.Copy(ours, map[string]uint64{
		"CKF_ENCRYPT": uint64(ck.Encrypt), "CKF_DECRYPT": uint64(ck.Decrypt), "CKF_DIGEST": uint64(ck.Digest), "CKF_SIGN": uint64(ck.Sign),
		"CKF_VERIFY": uint64(ck.Verify), "CKF_GENERATE": uint64(ck.Generate), "CKF_GENERATE_KEY_PAIR": uint64(ck.GenerateKeyPair), "CKF_WRAP": uint64(ck.Wrap),
		"CKF_UNWRAP": uint64(ck.Unwrap), "CKF_DERIVE": uint64(ck.Derive), "CKU_SO": uint64(ck.SecurityOfficer), "CKU_USER": uint64(ck.NormalUser), "CKD_NULL": noKDF,
	})
	for n, h := range masks {
		ours["CKG_MGF1_"+strings.ReplaceAll(h.String(), "-", "")] = n
	}
	for n, h := range kdfHashes {
		ours["CKD_"+strings.ReplaceAll(h.String(), "-", "")+"_KDF"] = n
	}
	for name, n := range ours {
		i := slices.IndexFunc(lists, func(list map[string]uint64) bool { _, ok := list[name]; return ok })
		if i < 0 {
			t.Errorf("no list has %s", name)
		} else if lists[i][name] != n {
			t.Errorf("%s is %#x, not %#x", name, lists[i][name], n)
		}
	}
	flags := lists[0]
	want := flags["CKF_HW"] | flags["CKF_SIGN"] | flags["CKF_VERIFY"] | flags["CKF_EC_F_P"] | flags["CKF_EC_NAMEDCURVE"] | flags["CKF_EC_UNCOMPRESS"]
	if got := must(Find(Number("CKM_ECDSA"))).Flags(); got != want {
		t.Errorf("CKM_ECDSA has the flags %#x, not %#x", got, want)
	}
	for _, name := range []string{"CKM_IBM_DILITHIUM", "CKM_MD5", "CKM_DES_CBC", "CKM_RSA_9796"} {
		wantCode(t, name, errorOf(Find(lists[1][name])), ck.CKR_MECHANISM_INVALID)
	}
}
