//go:build cgo

package pkcs11_test

import (
	p11 "github.com/miekg/pkcs11"
	"github.com/stretchr/testify/require"

	ck "tumbler/cryptoki"
)

// newModuleChecks run only on the quiet cluster, and not with the module of the first release,
// which breaks these rules or lacks these features.
var newModuleChecks = []check{
	{"templates", checkTemplates},
	{"session-copies-of-token-keys", checkSessionCopies},
	{"handles-follow-other-processes", checkOtherProcess},
	{"a-logout-ends-private-handles", checkHandlesAfterLogout},
	{"return-codes", checkReturnCodes},
	{"unique-ids", checkUniqueIDs},
	{"a-PIN-for-each-operation", checkAlwaysAuthenticate},
}

// checkSessionCopies begins with the calls of pkcs11-provider in each worker of nginx.
func checkSessionCopies(e *env) {
	s, ecdsa, digest := e.loggedIn(), with(p11.CKM_ECDSA, nil), digestOf(message)
	s.generatePair(p11.CKM_EC_KEY_PAIR_GEN, attributes(p11.CKA_EC_PARAMS, p256, p11.CKA_TOKEN, true), attributes(p11.CKA_TOKEN, true))
	cache := func(class int) (key, copied p11.ObjectHandle) {
		key = s.find(p11.CKA_CLASS, class)[0]
		require.Equal(e, []byte{1}, must(s.get(key, p11.CKA_COPYABLE)))
		return key, must(e.lib.CopyObject(e.open(s.slot, 0).handle, key, attributes(p11.CKA_TOKEN, false)))
	}
	_, public := cache(p11.CKO_PUBLIC_KEY)
	_, private := cache(p11.CKO_PRIVATE_KEY)
	require.NoError(e, e.lib.DestroyObject(s.handle, private))
	key, private := cache(p11.CKO_PRIVATE_KEY)
	require.NoError(e, s.verify(ecdsa, public, digest, must(s.sign(ecdsa, private, digest))))

	e.refused(ck.CKR_TEMPLATE_INCONSISTENT, s.set(private, p11.CKA_SIGN, false))
	require.NoError(e, s.set(private, p11.CKA_LABEL, "copy"))
	stored := must(e.lib.CopyObject(s.handle, private, attributes(p11.CKA_TOKEN, true)))
	require.ElementsMatch(e, []p11.ObjectHandle{private, stored}, s.find(p11.CKA_LABEL, "copy"))
	require.NoError(e, s.set(key, p11.CKA_SIGN, false))
	e.refused(ck.CKR_KEY_FUNCTION_NOT_PERMITTED, errorOf(s.sign(ecdsa, private, digest)))
	require.NoError(e, e.lib.DestroyObject(s.handle, key))
	e.refused(ck.CKR_KEY_HANDLE_INVALID, errorOf(s.sign(ecdsa, private, digest)))
	must(s.sign(ecdsa, stored, digest))
}

func checkOtherProcess(e *env) {
	s := e.login(e.useTokens(e.newLabel()))
	key := s.importSecret(p11.CKK_AES, secret, p11.CKA_TOKEN, true, p11.CKA_ID, []byte{1})
	e.shell(tool + `--login --pin "$PIN" --type secrkey --id 01 --set-id 02`)
	require.Equal(e, []byte{2}, must(s.get(key, p11.CKA_ID)))
	e.shell(tool + `--login --pin "$PIN" --type secrkey --id 02 --delete-object`)
	e.refused(ck.CKR_OBJECT_HANDLE_INVALID, errorOf(s.get(key, p11.CKA_LABEL)))
}

func checkHandlesAfterLogout(e *env) {
	s := e.loggedIn()
	private, public := s.importSecret(p11.CKK_AES, secret, p11.CKA_TOKEN, true), must(s.create(p11.CKA_CLASS, p11.CKO_DATA, p11.CKA_TOKEN, true))
	require.NoError(e, e.lib.Logout(s.handle))
	require.NoError(e, e.lib.Login(s.handle, p11.CKU_USER, userPIN))
	require.Len(e, s.find(), 2)
	e.refused(ck.CKR_OBJECT_HANDLE_INVALID, errorOf(s.get(private, p11.CKA_LABEL)))
	must(s.get(public, p11.CKA_LABEL))
}

func checkReturnCodes(e *env) {
	s, wrap, mac := e.login(e.useTokens(e.newLabel())), with(p11.CKM_AES_KEY_WRAP, nil), with(p11.CKM_SHA256_HMAC, nil)
	e.execute(must(e.calls()), "codes")
	key := s.importSecret(p11.CKK_GENERIC_SECRET, secret)
	e.refused(ck.CKR_WRAPPING_KEY_HANDLE_INVALID, errorOf(e.lib.WrapKey(s.handle, wrap, 0, key)))
	e.refused(ck.CKR_UNWRAPPING_KEY_HANDLE_INVALID, errorOf(e.lib.UnwrapKey(s.handle, wrap, 0, secret, nil)))
	e.refused(ck.CKR_OPERATION_NOT_INITIALIZED, e.lib.Login(s.handle, p11.CKU_CONTEXT_SPECIFIC, userPIN))
	require.NoError(e, e.lib.SignInit(s.handle, mac, key))
	require.NoError(e, e.lib.SignUpdate(s.handle, message))
	e.refused(ck.CKR_OPERATION_ACTIVE, errorOf(e.lib.Sign(s.handle, message)))
	require.NoError(e, e.lib.SignInit(s.handle, mac, key))
	require.Equal(e, hmacOf(nil), must(e.lib.SignFinal(s.handle)), "Java ends operations in this way")
}

func checkUniqueIDs(e *env) {
	const uniqueID = int(ck.CKA_UNIQUE_ID)
	s := e.loggedIn()
	for _, inToken := range []bool{false, true} {
		for _, object := range []p11.ObjectHandle{s.importSecret(p11.CKK_AES, secret, p11.CKA_TOKEN, inToken), must(s.create(p11.CKA_CLASS, p11.CKO_DATA, p11.CKA_TOKEN, inToken))} {
			id := must(s.get(object, uniqueID))
			must(e.lib.CopyObject(s.handle, object, attributes(p11.CKA_TOKEN, false)))
			require.NoError(e, s.set(object, p11.CKA_LABEL, "changed"))
			require.Equal(e, []p11.ObjectHandle{object}, s.find(uniqueID, id))
			e.refused(ck.CKR_ATTRIBUTE_READ_ONLY, s.set(object, uniqueID, "other"))
		}
	}
}

func checkAlwaysAuthenticate(e *env) {
	s, ecdsa := e.loggedIn(), with(p11.CKM_ECDSA_SHA256, nil)
	for _, inToken := range []bool{false, true} {
		public, private := s.generatePair(p11.CKM_EC_KEY_PAIR_GEN, attributes(p11.CKA_EC_PARAMS, p256), attributes(p11.CKA_TOKEN, inToken, p11.CKA_ALWAYS_AUTHENTICATE, true))
		require.NoError(e, e.lib.SignInit(s.handle, ecdsa, private))
		e.refused(ck.CKR_PIN_INCORRECT, e.lib.Login(s.handle, p11.CKU_CONTEXT_SPECIFIC, "wrong"))
		e.refused(ck.CKR_USER_NOT_LOGGED_IN, errorOf(e.lib.Sign(s.handle, message)))
		require.NoError(e, e.lib.SignInit(s.handle, ecdsa, private))
		require.NoError(e, e.lib.Login(s.handle, p11.CKU_CONTEXT_SPECIFIC, userPIN))
		require.NoError(e, e.lib.SignUpdate(s.handle, message))
		require.NoError(e, s.verify(ecdsa, public, message, must(e.lib.SignFinal(s.handle))))
		e.refused(ck.CKR_USER_NOT_LOGGED_IN, errorOf(s.sign(ecdsa, private, message)))
	}
}
