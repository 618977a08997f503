package mechanism

import (
	"crypto/fips140"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"

	ck "tumbler/cryptoki"
)

func TestProfilesRefuseTheseMechanisms(t *testing.T) {
	const modern = "SHA1_RSA_PKCS SHA1_RSA_PKCS_PSS ECDSA_SHA1 DSA_PARAMETER_GEN DSA_KEY_PAIR_GEN DSA DSA_SHA1 " +
		"DSA_SHA256 DES3_KEY_GEN DES3_ECB DES3_CBC DES3_CBC_PAD"
	const fips = modern + " RSA_X_509 EC_MONTGOMERY_KEY_PAIR_GEN IBM_EC_X25519 ML_DSA_KEY_PAIR_GEN ML_DSA " +
		"DH_PKCS_PARAMETER_GEN DH_PKCS_KEY_PAIR_GEN DH_PKCS_DERIVE AES_ECB AES_CMAC IBM_CMAC AES_KEY_WRAP " +
		"AES_KEY_WRAP_PAD AES_KEY_WRAP_KWP SHA_1_HMAC SHA_1"
	for _, row := range table {
		wider := row
		for profile, refused := range []string{Modern: modern, FIPS: fips} {
			m, err := Policy{Profile: Profile(profile)}.Find(row.Number)
			if (err != nil) != slices.Contains(strings.Fields(refused), strings.TrimPrefix(row.Name, "CKM_")) {
				t.Errorf("%s under %s: %v", row.Name, profileNames[profile], err)
			}
			isWhole := m.Functions == row.Functions && m.Min == row.Min && m.Max == row.Max
			if m.Functions&^wider.Functions != 0 || m.Min > m.Max || Profile(profile) == Compatible && !isWhole {
				t.Errorf("%s under %s: functions %#x, sizes %v", row.Name, profileNames[profile], uint64(m.Functions), m.Keys)
			}
			wider = m
		}
	}
}

func TestStrictModeLimitsEveryPolicy(t *testing.T) {
	if !fips140.Enforced() {
		child := exec.Command(os.Args[0], "-test.run=^"+t.Name()+"$")
		child.Env = append(os.Environ(), "GODEBUG=fips140=only")
		if out, err := child.CombinedOutput(); err != nil {
			t.Fatalf("%v: %s", err, out)
		}
		return
	}
	p, _ := NewPolicy("compatible", []string{"CKM_DES3_ECB", "curve25519"}, nil)
	for _, row := range table {
		if m, _ := p.Find(row.Number); m.Functions != profileRules[FIPS].mechanisms[row.Number].functions {
			t.Errorf("%s has the functions %#x", row.Name, uint64(m.Functions))
		}
	}
	if allowed, _ := p.Curves(); strings.Join(allowed, " ") != "P-224 P-256 P-384 P-521 edwards25519" {
		t.Errorf("curves: %v", allowed)
	}
	ecb, fips := Number("CKM_AES_ECB"), Policy{Profile: FIPS}
	use := UseOf(ck.Encrypt, ck.Mechanism{Type: ecb}, nil)
	key := classAndType(ck.CKO_SECRET_KEY, ck.CKK_AES).With(ck.Template{ck.CKA_ENCRYPT: ck.Bool(true), ck.CKA_ALLOWED_MECHANISMS: ck.Number(ecb)})
	for policy, want := range map[Policy]int{p: 3, fips: 0} {
		effects, _ := policy.Effect(use)
		effects += policy.EffectOnKey(key) + policy.EffectOnKey(classAndType(ck.CKO_SECRET_KEY, ck.CKK_DES3))
		if strings.Count(effects, "strict FIPS mode") != want {
			t.Errorf("%s: %s", profileNames[policy.Profile], effects)
		}
	}
	if !fips.NewlyAffects(use, p) || !fips.NewlyStops(key, p) {
		t.Error("strict mode hides what a policy stops on other nodes")
	}
}

func TestAPolicyOfALaterReleaseStaysStrict(t *testing.T) {
	p, err := NewPolicy("later", []string{"CKM_LATER"}, []string{"CKM_SHA224"})
	if _, refusal := p.Find(Number("CKM_SHA224")); err == nil || p.Profile != FIPS || refusal == nil {
		t.Errorf("got %v, %v, %v", p, err, refusal)
	}
}

func TestStrictProfilesRefuseShortSecretsOfEveryType(t *testing.T) {
	for _, keyType := range byNumber[Number("CKM_GENERIC_SECRET_KEY_GEN")].Types {
		key := classAndType(ck.CKO_SECRET_KEY, keyType).With(ck.Template{ck.CKA_VALUE: make([]byte, 13)})
		if (Policy{Profile: Modern}).Check(UseToImport(key)) == nil {
			t.Errorf("%v can have 13 bytes", keyType)
		}
	}
}
