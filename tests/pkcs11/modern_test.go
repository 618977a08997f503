//go:build cgo

package pkcs11_test

import (
	"slices"
	"testing"

	p11 "github.com/miekg/pkcs11"
	"github.com/stretchr/testify/require"

	ck "tumbler/cryptoki"
	"tumbler/tests/fixtures/level"
)

// testModern runs every recipe of the manual under the profile modern.
func (s *suite) testModern(t *testing.T) {
	level.Long(t)
	s.cluster.MustRun("kms", "mechanisms", "set", "--profile", "modern", "--yes")
	s.start(t, slices.Concat(recipeChecks, quietRecipeChecks, newModuleRecipeChecks, []check{
		{"the-list-follows-the-policy", checkModernMechanisms},
		{"no-session-key-enters-a-token", checkModernCopies},
	}), nil).Wait()
}

func checkModernMechanisms(e *env) {
	slot := e.newToken(e.newLabel())
	list := must(e.lib.GetMechanismList(slot))
	require.Contains(e, list, with(p11.CKM_RSA_PKCS, nil)[0])
	require.NotContains(e, list, with(p11.CKM_DES3_CBC, nil)[0])
	e.refused(ck.CKR_MECHANISM_INVALID, errorOf(e.lib.GetMechanismInfo(slot, with(p11.CKM_DES3_CBC, nil))))
	info := must(e.lib.GetMechanismInfo(slot, with(p11.CKM_RSA_PKCS, nil)))
	require.EqualValues(e, 2048, info.MinKeySize)
	require.EqualValues(e, p11.CKF_SIGN, info.Flags&(p11.CKF_SIGN|p11.CKF_DECRYPT))
}

func checkModernCopies(e *env) {
	s, inToken := e.loggedIn(), attributes(p11.CKA_TOKEN, true)
	_, private := s.generatePair(p11.CKM_EC_KEY_PAIR_GEN, attributes(p11.CKA_EC_PARAMS, p256, p11.CKA_TOKEN, true), nil)
	e.refused(ck.CKR_FUNCTION_REJECTED, errorOf(e.lib.CopyObject(s.handle, private, inToken)))
	public, private := s.generatePair(p11.CKM_EC_KEY_PAIR_GEN, attributes(p11.CKA_EC_PARAMS, p256), inToken)
	must(e.lib.CopyObject(s.handle, public, inToken))
	must(e.lib.CopyObject(s.handle, private, inToken))
}
