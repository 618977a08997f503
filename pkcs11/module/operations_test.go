package module_test

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"crypto/sha256"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/api/grep11/wire"
	ck "tumbler/cryptoki"
	"tumbler/cryptounit/mechanism"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/pkcs11/module"
)

func withIV(name string) ck.Mechanism {
	return ck.Mechanism{Type: mechanism.Number(name), Value: block}
}

func TestAnOperationOutlastsAQuestionForTheSizeAndASmallBuffer(t *testing.T) {
	f := newFixture(t)
	s := f.user()
	key, calls := must(s.newKey(readable)), f.calls.Load()
	f.ok(s.Init(ck.Encrypt, withIV("CKM_AES_CBC_PAD"), key))
	size := new(module.Buffer)
	f.ok(s.Process(ck.Encrypt, module.Part{Data: block, Output: size}))
	require.GreaterOrEqual(t, size.Size, 32)
	require.Equal(t, calls, f.calls.Load(), "the cluster hears of an operation only with its data")

	var got []byte
	for _, part := range []module.Part{{Data: slices.Concat(block, block[:5]), More: true}, {Data: block[5:], More: true}, {}} {
		part.Output = &module.Buffer{Room: make([]byte, 15)}
		f.is(ck.CKR_BUFFER_TOO_SMALL, s.Process(ck.Encrypt, part))
		require.Equal(t, 16, part.Output.Size)
		got = append(got, must(s.part(ck.Encrypt, part))...)
	}
	want := slices.Concat(block, block, bytes.Repeat([]byte{16}, 16))
	cipher.NewCBCEncrypter(must(aes.NewCipher(must(s.read(key, ck.CKA_VALUE)))), block).CryptBlocks(want, want)
	require.Equal(t, want, got)
}

func TestWhatEndsAnOperation(t *testing.T) {
	f := newFixture(t)
	s, ecb := f.user(), named("CKM_AES_ECB")
	key, sibling := must(s.newKey()), s.process.open(0, true)
	encrypt := func(p module.Part) error { return errorOf(s.part(ck.Encrypt, p)) }
	f.ok(s.Init(ck.Decrypt, ecb, key), sibling.Init(ck.Encrypt, ecb, key))
	for name, c := range map[string]struct {
		want ck.Code
		end  func() error
	}{
		"its last part":           {ck.CKR_OK, func() error { return encrypt(module.Part{Data: block}) }},
		"an error":                {ck.CKR_DATA_LEN_RANGE, func() error { return encrypt(module.Part{Data: block[:5]}) }},
		"C_Encrypt after updates": {ck.CKR_OPERATION_ACTIVE, func() error { return encrypt(module.Part{Data: block, Whole: true}) }},
		"C_SessionCancel":         {ck.CKR_OK, func() error { return s.Cancel(uint64(ck.Encrypt | ck.Sign)) }},
	} {
		f.ok(s.Init(ck.Encrypt, ecb, key), encrypt(module.Part{Data: block, More: true}))
		f.is(ck.CKR_OPERATION_ACTIVE, s.Init(ck.Encrypt, ecb, key))
		require.Equal(t, c.want, ck.CodeOf(c.end()), name)
		require.Equal(t, ck.CKR_OPERATION_NOT_INITIALIZED, ck.CodeOf(encrypt(module.Part{})), name)
	}
	f.ok(errorOf(s.part(ck.Decrypt, module.Part{Data: block})), errorOf(sibling.part(ck.Encrypt, module.Part{Data: block})))
}

func TestACipherWithNothingLeftEndsWithoutItsKey(t *testing.T) {
	f := newFixture(t)
	s := f.user()
	for name, want := range map[string]ck.Code{"CKM_AES_CBC": ck.CKR_OK, "CKM_AES_CBC_PAD": ck.CKR_KEY_HANDLE_INVALID} {
		key := must(s.newKey(inToken))
		f.ok(s.Init(ck.Encrypt, withIV(name), key), errorOf(s.part(ck.Encrypt, module.Part{Data: block, More: true})), s.DestroyObject(key))
		f.is(want, errorOf(s.part(ck.Encrypt, module.Part{})))
	}
}

func TestMoreDataThanFitsIntoACallIsSentInParts(t *testing.T) {
	f := newFixture(t)
	s, data := f.user(), make([]byte, wire.MaxMessageSize+1)
	f.ok(s.Random(data))
	require.NotEqual(t, make([]byte, 32), data[len(data)-32:])
	key := must(s.newKey(readable))
	want := make([]byte, len(data))
	cipher.NewCTR(must(aes.NewCipher(must(s.read(key, ck.CKA_VALUE)))), block).XORKeyStream(want, data)
	counter := withIV("CKM_AES_CTR")
	counter.Size = 128
	require.True(t, bytes.Equal(want, must(s.whole(ck.Encrypt, counter, key, data))))
}

func TestAnUnfinishedOperationOutlastsOnlyAnOnlineRotation(t *testing.T) {
	f := newFixture(t)
	s, ecdsa := f.user(), named("CKM_ECDSA_SHA256")
	verifier, signer := s.newPair(inToken)
	signature := must(s.whole(ck.Sign, ecdsa, signer, block))
	for _, c := range []struct {
		policy order.Policy
		want   ck.Code
	}{{order.Online, ck.CKR_OK}, {order.Restricted, ck.CKR_IBM_WKID_MISMATCH}} {
		f.ok(s.Init(ck.Verify, ecdsa, verifier), errorOf(s.part(ck.Verify, module.Part{Data: block, More: true})))
		f.rotate(c.policy, fsm.StateComplete)
		f.is(c.want, errorOf(s.part(ck.Verify, module.Part{Signature: signature})))
	}
}

func TestADigestCanIncludeAKeyThatAllowsIt(t *testing.T) {
	f := newFixture(t)
	s := f.user()
	key := must(s.newKey(readable, ck.Template{ck.CKA_IBM_USE_AS_DATA: yes}))
	f.ok(s.Init(ck.Digest, named("CKM_SHA256"), 0), s.DigestKey(key))
	want := sha256.Sum256(slices.Concat(must(s.read(key, ck.CKA_VALUE)), block))
	require.Equal(t, want[:], must(s.part(ck.Digest, module.Part{Data: block})))

	f.ok(s.Init(ck.Digest, named("CKM_SHA256"), 0))
	f.is(ck.CKR_KEY_INDIGESTIBLE, s.DigestKey(must(s.newKey(ck.Template{ck.CKA_ENCRYPT: yes}))))
	f.is(ck.CKR_OPERATION_NOT_INITIALIZED, errorOf(s.part(ck.Digest, module.Part{})))
}

func TestAWrappedKeyComesBackInTheSessionOrInTheToken(t *testing.T) {
	f := newFixture(t)
	s, wrap := f.user(), named("CKM_AES_KEY_WRAP")
	kek, key := must(s.newKey(inToken, ck.Template{ck.CKA_WRAP: yes, ck.CKA_UNWRAP: yes})), must(s.newKey(readable))
	wrapped := new(module.Buffer)
	f.ok(s.WrapKey(wrap, kek, key, wrapped))
	wrapped.Room = make([]byte, wrapped.Size)
	f.ok(s.WrapKey(wrap, kek, key, wrapped))
	unwrap := func(with uint64, where ck.Template) (uint64, error) {
		return s.UnwrapKey(wrap, with, wrapped.Room[:wrapped.Size], where.With(ck.Template{ck.CKA_CLASS: ck.Number(ck.CKO_SECRET_KEY), ck.CKA_KEY_TYPE: ck.Number(ck.CKK_AES)}))
	}
	for _, where := range []ck.Template{nil, inToken} {
		require.Equal(t, must(s.encrypt(key)), must(s.encrypt(must(unwrap(kek, where)))))
	}
	require.Len(t, s.find(inToken), 2)
	f.is(ck.CKR_KEY_HANDLE_INVALID, s.WrapKey(wrap, kek, 0, wrapped))
	f.is(ck.CKR_WRAPPING_KEY_HANDLE_INVALID, s.WrapKey(wrap, 0, key, wrapped))
	f.is(ck.CKR_UNWRAPPING_KEY_HANDLE_INVALID, errorOf(unwrap(0, nil)))
}

func TestBothHalvesOfAKEMDeriveTheSameSessionKey(t *testing.T) {
	f := newFixture(t)
	s, kem := f.user(), named("CKM_ML_KEM")
	pair := must(s.GenerateKeyPair(named("CKM_ML_KEM_KEY_PAIR_GEN"), ck.Template{ck.CKA_PARAMETER_SET: ck.Number(2)}, readable))
	require.Len(t, must(s.read(pair[1], ck.CKA_SEED)), 64)
	_, _, err := s.DeriveKey(kem, pair[0], readable)
	f.is(ck.CKR_MECHANISM_PARAM_INVALID, err)

	kem.Value = make([]byte, 1088)
	sent, ciphertext, err := s.DeriveKey(kem, pair[0], readable)
	kem.Value = ciphertext
	received, _, failed := s.DeriveKey(kem, pair[1], readable)
	f.ok(err, failed)
	require.Len(t, must(s.read(sent, ck.CKA_VALUE)), 32)
	require.Equal(t, must(s.read(sent, ck.CKA_VALUE)), must(s.read(received, ck.CKA_VALUE)))
}
