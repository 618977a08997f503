//go:build cgo

package pkcs11_test

import (
	"bytes"
	"crypto"
	"crypto/aes"
	"crypto/cipher"
	"crypto/ecdh"
	"crypto/ed25519"
	"crypto/mlkem"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"encoding/asn1"
	"encoding/binary"
	"math/big"
	"runtime"
	"slices"
	"sync/atomic"
	"unsafe"

	"github.com/cloudflare/circl/sign/mldsa/mldsa65"
	p11 "github.com/miekg/pkcs11"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit/mechanism"
)

// moduleChecks run only on the quiet cluster. testdata/calls.c checks what package
// miekg/pkcs11 hides: sizes, small buffers, and version 3.0.
var moduleChecks = []check{
	{"keytool-copies-its-key", checkKeytoolDefaults},
	{"low-limits-give-an-error", checkLimits},
	{"a-token-is-initialized", checkInitToken},
	{"a-new-token-keeps-its-slot", checkListsWhileCreating},
	{"wrong-PINs-lock-a-token", checkLockOut},
	{"a-new-PIN-ends-other-logins", checkSetPIN},
	{"sessions-share-a-login", checkLoginStates},
	{"copies-and-changes-only-restrict", checkChanges},
	{"a-destroyed-key-gives-no-more-output", checkDestroyedKey},
	{"symmetric-parameters", checkSymmetricParameters},
	{"asymmetric-parameters", checkAsymmetricParameters},
	{"post-quantum", checkPostQuantum},
	{"large-inputs", checkLargeInputs},
}

func (e *env) tokenFlags(slot, mask uint) uint { return must(e.lib.GetTokenInfo(slot)).Flags & mask }

func checkInitToken(e *env) {
	const initialized = p11.CKF_TOKEN_INITIALIZED | p11.CKF_USER_PIN_INITIALIZED
	slot := e.initToken(e.newLabel())
	require.EqualValues(e, p11.CKF_TOKEN_INITIALIZED, e.tokenFlags(slot, initialized))
	s := e.open(slot, p11.CKF_RW_SESSION)
	e.refused(ck.CKR_USER_PIN_NOT_INITIALIZED, e.lib.Login(s.handle, p11.CKU_USER, userPIN))
	e.refused(ck.CKR_USER_NOT_LOGGED_IN, e.lib.InitPIN(s.handle, userPIN))
	require.NoError(e, e.lib.Login(s.handle, p11.CKU_SO, officerPIN))
	e.refused(ck.CKR_PIN_LEN_RANGE, e.lib.InitPIN(s.handle, "123"))
	require.NoError(e, e.lib.InitPIN(s.handle, userPIN))
	require.EqualValues(e, initialized, e.tokenFlags(slot, initialized))
	must(s.create(p11.CKA_CLASS, p11.CKO_DATA, p11.CKA_TOKEN, true))

	e.refused(ck.CKR_SESSION_EXISTS, e.lib.InitToken(slot, officerPIN, "again"))
	require.NoError(e, e.lib.CloseAllSessions(slot))
	e.refused(ck.CKR_PIN_INCORRECT, e.lib.InitToken(slot, userPIN, "again"))
	require.NoError(e, e.lib.InitToken(slot, officerPIN, "again"))
	require.Equal(e, "again", must(e.lib.GetTokenInfo(slot)).Label)
	require.EqualValues(e, p11.CKF_TOKEN_INITIALIZED, e.tokenFlags(slot, initialized))
	require.Empty(e, e.open(slot, 0).find())
}

// checkListsWhileCreating creates tokens while other threads list the slots.
func checkListsWhileCreating(e *env) {
	var listers errgroup.Group
	var done atomic.Bool
	defer func() {
		done.Store(true)
		require.NoError(e, listers.Wait())
	}()
	for range 3 {
		listers.Go(func() (err error) {
			for err == nil && !done.Load() {
				_, err = e.lib.GetSlotList(true)
			}
			return err
		})
	}
	for range 4 {
		label := e.newLabel()
		slot := e.initToken(label)
		for range 5 {
			require.Equal(e, label, must(e.lib.GetTokenInfo(slot)).Label)
		}
	}
}

func checkLockOut(e *env) {
	const low, final, locked = p11.CKF_USER_PIN_COUNT_LOW, p11.CKF_USER_PIN_FINAL_TRY, p11.CKF_USER_PIN_LOCKED
	s := e.open(e.newToken(e.newLabel()), p11.CKF_RW_SESSION)
	for _, want := range []uint{0, low, low, low, low, low, low, low, low, low | final} {
		require.Equal(e, want, e.tokenFlags(s.slot, low|final|locked))
		e.refused(ck.CKR_PIN_INCORRECT, e.lib.Login(s.handle, p11.CKU_USER, "wrong"))
	}
	require.EqualValues(e, locked, e.tokenFlags(s.slot, low|final|locked))
	e.refused(ck.CKR_PIN_LOCKED, e.lib.Login(s.handle, p11.CKU_USER, userPIN))

	e.refused(ck.CKR_PIN_INCORRECT, e.lib.Login(s.handle, p11.CKU_SO, "wrong"))
	require.NotZero(e, e.tokenFlags(s.slot, p11.CKF_SO_PIN_COUNT_LOW))
	require.NoError(e, e.lib.Login(s.handle, p11.CKU_SO, officerPIN))
	require.NoError(e, e.lib.InitPIN(s.handle, "new PIN"))
	require.NoError(e, e.lib.Logout(s.handle))
	require.Zero(e, e.tokenFlags(s.slot, low|final|locked|p11.CKF_SO_PIN_COUNT_LOW))
	require.NoError(e, e.lib.Login(s.handle, p11.CKU_USER, "new PIN"))
}

func checkSetPIN(e *env) {
	s, hmac := e.login(e.useTokens(e.newLabel())), with(p11.CKM_SHA256_HMAC, nil)
	key := s.importSecret(p11.CKK_GENERIC_SECRET, secret, p11.CKA_TOKEN, true)
	e.refused(ck.CKR_SESSION_READ_ONLY, e.lib.SetPIN(e.open(s.slot, 0).handle, userPIN, "second"))
	e.refused(ck.CKR_PIN_INCORRECT, e.lib.SetPIN(s.handle, "wrong", "second"))
	require.NoError(e, e.lib.SetPIN(s.handle, userPIN, "second"))
	must(s.sign(hmac, key, message))

	e.execute("pkcs11-tool", "--module", e.module, "--login", "--pin", "second", "--change-pin", "--new-pin", "third")
	e.refused(ck.CKR_USER_NOT_LOGGED_IN, errorOf(s.sign(hmac, key, message)))
	require.NoError(e, e.lib.Login(s.handle, p11.CKU_USER, "third"))
	must(s.sign(hmac, key, message))
}

func checkLoginStates(e *env) {
	slot := e.newToken(e.newLabel())
	reader, writer := e.open(slot, 0), e.open(slot, p11.CKF_RW_SESSION)
	state := func(s session) int { return int(must(e.lib.GetSessionInfo(s.handle)).State) }
	data := []any{p11.CKA_CLASS, p11.CKO_DATA, p11.CKA_TOKEN, true}
	require.Equal(e, []int{p11.CKS_RO_PUBLIC_SESSION, p11.CKS_RW_PUBLIC_SESSION}, []int{state(reader), state(writer)})
	e.refused(ck.CKR_USER_NOT_LOGGED_IN, errorOf(writer.create(data...)))
	e.refused(ck.CKR_SESSION_READ_ONLY_EXISTS, e.lib.Login(writer.handle, p11.CKU_SO, officerPIN))

	require.NoError(e, e.lib.Login(reader.handle, p11.CKU_USER, userPIN))
	require.Equal(e, []int{p11.CKS_RO_USER_FUNCTIONS, p11.CKS_RW_USER_FUNCTIONS}, []int{state(reader), state(writer)})
	e.refused(ck.CKR_USER_ALREADY_LOGGED_IN, e.lib.Login(writer.handle, p11.CKU_USER, userPIN))
	e.refused(ck.CKR_USER_ANOTHER_ALREADY_LOGGED_IN, e.lib.Login(writer.handle, p11.CKU_SO, officerPIN))
	e.refused(ck.CKR_SESSION_READ_ONLY, errorOf(reader.create(data...)))
	public, stored := must(writer.create(data...)), writer.importSecret(p11.CKK_AES, secret, p11.CKA_TOKEN, true)
	held, ofReader := writer.importSecret(p11.CKK_AES, secret), reader.importSecret(p11.CKK_AES, secret)
	require.ElementsMatch(e, []p11.ObjectHandle{public, stored, held, ofReader}, writer.find())
	require.NoError(e, e.lib.CloseSession(reader.handle))
	require.ElementsMatch(e, []p11.ObjectHandle{public, stored, held}, writer.find(), "objects end with their session")
	e.refused(ck.CKR_SESSION_HANDLE_INVALID, e.lib.Logout(reader.handle))

	require.NoError(e, e.lib.Logout(writer.handle))
	e.refused(ck.CKR_KEY_HANDLE_INVALID, errorOf(writer.encrypt(with(p11.CKM_AES_ECB, nil), stored, iv)))
	require.NoError(e, e.lib.Login(writer.handle, p11.CKU_SO, officerPIN))
	require.Equal(e, p11.CKS_RW_SO_FUNCTIONS, state(writer))
	require.Equal(e, []p11.ObjectHandle{public}, writer.find(), "the security officer sees no private object")
	e.refused(ck.CKR_SESSION_READ_WRITE_SO_EXISTS, errorOf(e.lib.OpenSession(slot, p11.CKF_SERIAL_SESSION)))
	require.NoError(e, e.lib.Logout(writer.handle))
	require.NoError(e, e.lib.Login(writer.handle, p11.CKU_USER, userPIN))
	require.Len(e, writer.find(p11.CKA_TOKEN, true), 2)
	require.Empty(e, writer.find(p11.CKA_TOKEN, false), "private session objects end with the login")
	require.NoError(e, e.lib.CloseSession(writer.handle))
	require.Equal(e, p11.CKS_RO_PUBLIC_SESSION, state(e.open(slot, 0)), "the login ends with the last session")
}

func checkChanges(e *env) {
	s, ecb := e.loggedIn(), with(p11.CKM_AES_ECB, nil)
	for _, inToken := range []bool{false, true} {
		key := s.importSecret(p11.CKK_AES, secret, p11.CKA_TOKEN, inToken, p11.CKA_EXTRACTABLE, true, p11.CKA_SENSITIVE, false)
		require.Equal(e, secret, must(s.get(key, p11.CKA_VALUE)))
		copied := must(e.lib.CopyObject(s.handle, key, attributes(p11.CKA_TOKEN, true, p11.CKA_LABEL, "copy", p11.CKA_ENCRYPT, false)))
		e.refused(ck.CKR_KEY_FUNCTION_NOT_PERMITTED, errorOf(s.encrypt(ecb, copied, iv)))
		require.Equal(e, iv, must(s.decrypt(ecb, copied, must(s.encrypt(ecb, key, iv)))))
		e.refused(ck.CKR_ATTRIBUTE_READ_ONLY, s.set(copied, p11.CKA_ENCRYPT, true))
		e.refused(ck.CKR_ATTRIBUTE_READ_ONLY, errorOf(e.lib.CopyObject(s.handle, copied, attributes(p11.CKA_ENCRYPT, true))))

		require.NoError(e, s.set(key, p11.CKA_LABEL, "changed", p11.CKA_SENSITIVE, true))
		require.Equal(e, []p11.ObjectHandle{key}, s.find(p11.CKA_LABEL, "changed"))
		e.refused(ck.CKR_ATTRIBUTE_SENSITIVE, errorOf(s.get(key, p11.CKA_VALUE)))
		e.refused(ck.CKR_ATTRIBUTE_READ_ONLY, s.set(key, p11.CKA_SENSITIVE, false))
		require.NoError(e, s.set(key, p11.CKA_MODIFIABLE, false))
		e.refused(ck.CKR_ACTION_PROHIBITED, s.set(key, p11.CKA_LABEL, "again"))
		require.NoError(e, e.lib.DestroyObject(s.handle, key))
		e.refused(ck.CKR_OBJECT_HANDLE_INVALID, errorOf(s.get(key, p11.CKA_LABEL)))
		require.Equal(e, secret, must(s.get(copied, p11.CKA_VALUE)))
	}
}

// checkDestroyedKey destroys the key of an encryption that has begun. It can end only if it needs
// the key no more.
func checkDestroyedKey(e *env) {
	s := e.loggedIn()
	begin := func(mechanism uint, data []byte) {
		key := s.importSecret(p11.CKK_AES, secret, p11.CKA_TOKEN, true)
		require.NoError(e, e.lib.EncryptInit(s.handle, with(mechanism, iv), key))
		must(e.lib.EncryptUpdate(s.handle, data))
		require.NoError(e, e.lib.DestroyObject(s.handle, key))
	}
	begin(p11.CKM_AES_CBC, iv)
	require.Empty(e, must(e.lib.EncryptFinal(s.handle)))
	begin(p11.CKM_AES_CBC, iv)
	e.refused(ck.CKR_KEY_HANDLE_INVALID, errorOf(e.lib.EncryptUpdate(s.handle, iv)))
	begin(p11.CKM_AES_CBC, iv[1:])
	e.refused(ck.CKR_KEY_HANDLE_INVALID, errorOf(e.lib.EncryptFinal(s.handle)))
	begin(p11.CKM_AES_CBC_PAD, iv)
	e.refused(ck.CKR_KEY_HANDLE_INVALID, errorOf(e.lib.EncryptFinal(s.handle)))
}

// structOf returns a C structure of a machine with 64 bits. An int is a CK_ULONG, and a []byte is a
// pointer that a length follows.
func (e *env) structOf(fields ...any) (b []byte) {
	pinner := new(runtime.Pinner)
	e.Cleanup(pinner.Unpin)
	for _, field := range fields {
		if data, ok := field.([]byte); ok {
			pinner.Pin(&data[0])
			b, field = binary.NativeEndian.AppendUint64(b, uint64(uintptr(unsafe.Pointer(&data[0])))), len(data)
		}
		b = binary.NativeEndian.AppendUint64(b, uint64(field.(int)))
	}
	return b
}

func checkSymmetricParameters(e *env) {
	s, block, nonce, aad := e.loggedIn(), must(aes.NewCipher(secret)), iv[:12], []byte("additional")
	key := s.importSecret(p11.CKK_AES, secret)
	want := must(cipher.NewGCMWithTagSize(block, 13)).Seal(nil, nonce, message, aad)
	require.Equal(e, want, must(s.encrypt(with(p11.CKM_AES_GCM, e.structOf(nonce, 96, aad, 104)), key, message)))
	require.Equal(e, message, must(s.decrypt(with(p11.CKM_AES_GCM, e.structOf(nonce, aad, 104)), key, want)), "as the text of version 2.40 has it")
	e.refused(ck.CKR_ENCRYPTED_DATA_INVALID, errorOf(s.decrypt(with(p11.CKM_AES_GCM, e.structOf(nonce, iv, 104)), key, want)))
	e.refused(ck.CKR_MECHANISM_PARAM_INVALID, errorOf(s.encrypt(with(p11.CKM_AES_GCM, e.structOf(nonce, aad, 0)), key, message)))
	e.refused(ck.CKR_MECHANISM_PARAM_INVALID, errorOf(s.encrypt(with(p11.CKM_AES_GCM, nonce), key, message)))

	want = bytes.Clone(message)
	cipher.NewCTR(block, iv).XORKeyStream(want, want)
	require.Equal(e, want, must(s.encrypt(with(p11.CKM_AES_CTR, append(e.structOf(128), iv...)), key, message)))
	macKey := s.importSecret(p11.CKK_GENERIC_SECRET, secret)
	require.Equal(e, hmacOf(message)[:20], must(s.sign(with(p11.CKM_SHA256_HMAC_GENERAL, e.structOf(20)), macKey, message)))

	bound := []any{int(ck.CKA_IBM_ATTRBOUND), true}
	generate := func(mechanism uint, pairs ...any) p11.ObjectHandle {
		return must(e.lib.GenerateKey(s.handle, with(mechanism, nil), attributes(slices.Concat(pairs, bound, []any{p11.CKA_VALUE_LEN, 32})...)))
	}
	kek := generate(p11.CKM_AES_KEY_GEN, p11.CKA_WRAP, true, p11.CKA_UNWRAP, true)
	key, macKey = generate(p11.CKM_AES_KEY_GEN, p11.CKA_EXTRACTABLE, true), generate(p11.CKM_GENERIC_SECRET_KEY_GEN)
	wrap := with(numberOf("CKM_IBM_ATTRIBUTEBOUND_WRAP"), e.structOf(int(macKey)))
	unwrapped := must(e.lib.UnwrapKey(s.handle, wrap, kek, must(e.lib.WrapKey(s.handle, wrap, kek, key)), nil))
	require.Equal(e, must(s.get(key, p11.CKA_CHECK_VALUE)), must(s.get(unwrapped, p11.CKA_CHECK_VALUE)))
}

func numberOf(name string) uint { return uint(mechanism.Number(name)) }

// readable is the template of a derived secret that the application may read.
func readable() []*p11.Attribute {
	return attributes(p11.CKA_CLASS, p11.CKO_SECRET_KEY, p11.CKA_KEY_TYPE, p11.CKK_GENERIC_SECRET, p11.CKA_VALUE_LEN, 32, p11.CKA_EXTRACTABLE, true, p11.CKA_SENSITIVE, false)
}

// point returns the public key on a curve.
func (s session) point(key p11.ObjectHandle) (point []byte) {
	must(asn1.Unmarshal(must(s.get(key, p11.CKA_EC_POINT)), &point))
	return point
}

func checkAsymmetricParameters(e *env) {
	s, label := e.loggedIn(), []byte("label")
	public, private := s.generatePair(p11.CKM_RSA_PKCS_KEY_PAIR_GEN, attributes(p11.CKA_MODULUS_BITS, 2048), nil)
	rsaKey := &rsa.PublicKey{N: new(big.Int).SetBytes(must(s.get(public, p11.CKA_MODULUS))), E: 65537}
	oaep := with(p11.CKM_RSA_PKCS_OAEP, p11.NewOAEPParams(p11.CKM_SHA256, p11.CKG_MGF1_SHA256, p11.CKZ_DATA_SPECIFIED, label))
	require.Equal(e, message, must(s.decrypt(oaep, private, must(rsa.EncryptOAEP(sha256.New(), rand.Reader, rsaKey, message, label)))))
	signature := must(s.sign(with(p11.CKM_SHA256_RSA_PKCS_PSS, p11.NewPSSParams(p11.CKM_SHA256, p11.CKG_MGF1_SHA256, 20)), private, message))
	require.NoError(e, rsa.VerifyPSS(rsaKey, crypto.SHA256, digestOf(message), signature, &rsa.PSSOptions{SaltLength: 20}))

	public, private = s.generatePair(p11.CKM_EC_KEY_PAIR_GEN, attributes(p11.CKA_EC_PARAMS, p256), attributes(p11.CKA_DERIVE, true))
	other := must(ecdh.P256().GenerateKey(rand.Reader))
	shared := must(other.ECDH(must(ecdh.P256().NewPublicKey(s.point(public)))))
	derive := func(kdf uint, data []byte) []byte {
		m := with(p11.CKM_ECDH1_DERIVE, p11.NewECDH1DeriveParams(kdf, data, other.PublicKey().Bytes()))
		return must(s.get(must(e.lib.DeriveKey(s.handle, m, private, readable())), p11.CKA_VALUE))
	}
	require.Equal(e, shared, derive(p11.CKD_NULL, nil))
	require.Equal(e, digestOf(slices.Concat(shared, []byte{0, 0, 0, 1}, label)), derive(p11.CKD_SHA256_KDF, label), "ANSI X9.63")

	public, private = s.generatePair(numberOf("CKM_EC_EDWARDS_KEY_PAIR_GEN"), attributes(p11.CKA_EC_PARAMS, must(asn1.Marshal("edwards25519"))), nil)
	require.True(e, ed25519.Verify(s.point(public), message, must(s.sign(with(numberOf("CKM_EDDSA"), e.structOf(0, 0, 0)), private, message))))
	e.refused(ck.CKR_MECHANISM_PARAM_INVALID, errorOf(s.sign(with(numberOf("CKM_EDDSA"), e.structOf(1, 0, 0)), private, message)))
}

func checkPostQuantum(e *env) {
	s, context := e.loggedIn(), []byte("context")
	middle := []any{int(ck.CKA_PARAMETER_SET), 2} // ML-DSA-65, and ML-KEM-768
	public, private := s.generatePair(numberOf("CKM_ML_DSA_KEY_PAIR_GEN"), attributes(middle...), attributes(p11.CKA_TOKEN, true))
	withContext := with(numberOf("CKM_ML_DSA"), e.structOf(0, context))
	signature := must(s.sign(withContext, private, message))
	var dsaKey mldsa65.PublicKey
	require.NoError(e, dsaKey.UnmarshalBinary(must(s.get(public, p11.CKA_VALUE))))
	require.True(e, mldsa65.Verify(&dsaKey, message, context, signature))
	require.NoError(e, s.verify(withContext, public, message, signature))
	e.refused(ck.CKR_SIGNATURE_INVALID, s.verify(with(numberOf("CKM_ML_DSA"), nil), public, message, signature))

	derives := attributes(p11.CKA_DERIVE, true)
	public, private = s.generatePair(numberOf("CKM_ML_KEM_KEY_PAIR_GEN"), append(attributes(middle...), derives...), derives)
	shared, ciphertext := must(mlkem.NewEncapsulationKey768(must(s.get(public, p11.CKA_VALUE)))).Encapsulate()
	require.Equal(e, shared, must(s.get(must(e.lib.DeriveKey(s.handle, with(numberOf("CKM_ML_KEM"), ciphertext), private, readable())), p11.CKA_VALUE)))
	e.refused(ck.CKR_MECHANISM_PARAM_INVALID, errorOf(e.lib.DeriveKey(s.handle, with(numberOf("CKM_ML_KEM"), nil), public, readable())))
}

func checkLargeInputs(e *env) {
	s, large := e.loggedIn(), bytes.Repeat([]byte("seven.."), mechanism.MaxData/3)
	key, cbc, gcm := s.importSecret(p11.CKK_AES, secret), with(p11.CKM_AES_CBC_PAD, iv), with(p11.CKM_AES_GCM, e.structOf(iv[:12], iv, 128))
	require.Equal(e, digestOf(large), must(s.digest(large)))
	require.True(e, bytes.Equal(large, must(s.decrypt(cbc, key, must(s.encrypt(cbc, key, large))))))
	largest := large[:mechanism.MaxData]
	require.True(e, bytes.Equal(largest, must(s.decrypt(gcm, key, must(s.encrypt(gcm, key, largest))))))
	e.refused(ck.CKR_DATA_LEN_RANGE, errorOf(s.encrypt(gcm, key, large)))
	random := must(e.lib.GenerateRandom(s.handle, len(large)))
	require.NotEqual(e, make([]byte, 16), random[len(random)-16:])

	const objects = 12 // they need more than one page
	for range objects {
		must(s.create(p11.CKA_CLASS, p11.CKO_DATA, p11.CKA_TOKEN, true, p11.CKA_VALUE, large[:60_000]))
	}
	require.Len(e, s.find(p11.CKA_CLASS, p11.CKO_DATA), objects)
	e.refused(ck.CKR_DEVICE_MEMORY, errorOf(s.create(p11.CKA_CLASS, p11.CKO_DATA, p11.CKA_TOKEN, true, p11.CKA_VALUE, large)))
}
