package grep11_test

import (
	"bytes"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"tumbler/api/grep11/wire"
	ck "tumbler/cryptoki"
	"tumbler/fsm"
	"tumbler/kms"
)

// newUser creates a token, and returns the session of its user.
func (f fixture) newUser(label string) *wire.Session {
	return answer[wire.Session](f, "Tokens.Login", &wire.PINRequest{Session: f.newToken(label), User: uint64(ck.NormalUser), PIN: pin})
}

func wanted(t ck.Template) *wire.Object {
	return &wire.Object{ID: newID(), Attributes: wire.AttributesOf(t)}
}

func keysRequest(session *wire.Session, f ck.Function, m *wire.Mechanism, objects ...*wire.Object) *wire.KeysRequest {
	return &wire.KeysRequest{Session: session, Function: uint64(f), Mech: m, Objects: objects}
}

func TestCreateKeysReturnsNoBlobAndCanBeSentAgain(t *testing.T) {
	f := newFixture(t)
	user := f.newUser("first")
	// create returns the first answer, and a reference to its last key.
	create := func(r *wire.KeysRequest) (*wire.CreatedKeys, []byte) {
		t.Helper()
		first, again := answer[wire.CreatedKeys](f, "Tokens.CreateKeys", r), answer[wire.CreatedKeys](f, "Tokens.CreateKeys", r)
		for i, o := range first.Objects {
			if again.Objects[i].Blob = o.Blob; (r.Objects[i].ID == nil) != (o.Blob != nil) {
				t.Errorf("key %d has a blob of %d bytes", i, len(o.Blob))
			}
		}
		if !proto.Equal(first, again) {
			t.Errorf("the answers differ:\n%v\n%v", first, again)
		}
		return first, ck.Reference(fsm.ID(r.Objects[len(r.Objects)-1].ID), user.Ticket)
	}
	expectSame := func(a, b []byte) {
		t.Helper()
		encrypt := func(key []byte) []byte {
			return answer[wire.EncryptSingleResponse](f, "EncryptSingle", &wire.EncryptSingleRequest{Mech: aesECB, KeyBytes: key, Plain: block}).Ciphered
		}
		if !bytes.Equal(encrypt(a), encrypt(b)) {
			t.Error("the keys differ")
		}
	}
	aes := ck.Template{ck.CKA_CLASS: ck.Number(ck.CKO_SECRET_KEY), ck.CKA_KEY_TYPE: ck.Number(ck.CKK_AES), ck.CKA_EXTRACTABLE: yes}
	sized := aes.With(ck.Template{ck.CKA_VALUE_LEN: ck.Number(32)})
	generated, kek := create(keysRequest(user, ck.Generate, named("CKM_AES_KEY_GEN"), wanted(sized)))
	_, imported := create(keysRequest(user, 0, nil, wanted(aes.With(ck.Template{ck.CKA_VALUE: block}))))
	unwrap := keysRequest(user, ck.Unwrap, aesWrap, wanted(aes))
	unwrap.Key, unwrap.Wrapped = kek, answer[wire.WrapKeyResponse](f, "WrapKey", &wire.WrapKeyRequest{Mech: aesWrap, KeyBytes: imported, KeKBytes: kek}).Wrapped
	f.more = []string{"correlation-id", "unwrap"}
	_, unwrapped := create(unwrap)
	expectSame(imported, unwrapped)
	if e := f.entries("unwrap")[0]; e.Key != kms.FormatID(fsm.ID(unwrap.Objects[0].ID)) || !strings.HasSuffix(e.Detail, "CKM_AES_KEY_WRAP, key "+kms.FormatID(fsm.ID(generated.Objects[0].ID))) {
		t.Errorf("the audit log has %+v", e)
	}

	kem, pairs := ck.Template{ck.CKA_PARAMETER_SET: ck.Number(2)}, named("CKM_ML_KEM_KEY_PAIR_GEN")
	create(keysRequest(user, ck.GenerateKeyPair, pairs, wanted(kem), wanted(nil)))
	pair, private := create(keysRequest(user, ck.GenerateKeyPair, pairs, &wire.Object{Attributes: wire.AttributesOf(kem)}, wanted(nil)))
	derive := keysRequest(user, ck.Derive, named("CKM_ML_KEM"), wanted(sized))
	derive.Key = pair.Objects[0].Blob
	encapsulated, sent := create(derive)
	derive.Key, derive.Objects[0].ID, derive.Mech.Parameter = private, newID(), &wire.Mechanism_ParameterB{ParameterB: encapsulated.Ciphertext}
	_, received := create(derive)
	expectSame(sent, received)

	twice := wanted(kem)
	for _, objects := range [][]*wire.Object{nil, {twice}, {twice, twice}, {twice, {}}, {twice, wanted(nil), wanted(nil)}} {
		f.expect("Tokens.CreateKeys", keysRequest(user, ck.GenerateKeyPair, pairs, objects...), ck.CKR_ARGUMENTS_BAD)
	}
	if n := len(answer[wire.ObjectList](f, "Tokens.FindObjects", &wire.FindObjectsRequest{Session: user}).Objects); n != 8 {
		t.Errorf("the token has %d objects", n)
	}
}

func TestTheClusterAsksForThePINAtEachUse(t *testing.T) {
	f := newFixture(t)
	user, key, copied := f.newUser("first"), wanted(ck.Template{ck.CKA_ALWAYS_AUTHENTICATE: yes}), wanted(nil)
	copied.CopyOf = key.ID
	f.expect("Tokens.CreateKeys", keysRequest(user, ck.GenerateKeyPair, named("CKM_EC_KEY_PAIR_GEN"), wanted(p256), key), ck.CKR_OK)
	f.expect("Tokens.CreateObjects", &wire.ObjectsRequest{Session: user, Objects: []*wire.Object{copied}}, ck.CKR_OK)
	ofOtherToken := f.newUser("second")
	for _, id := range [][]byte{key.ID, copied.ID} {
		sign := &wire.Operation{Function: uint64(ck.Sign), Mech: named("CKM_ECDSA_SHA256"), Key: ck.Reference(fsm.ID(id), user.Ticket), More: true}
		state := answer[wire.Result](f, "Tokens.OperateWithPIN", &wire.OperationWithPIN{Session: user, PIN: pin, Operation: sign}).State
		f.expect("SignFinal", &wire.SignFinalRequest{State: state}, ck.CKR_USER_NOT_LOGGED_IN)
		f.expect("Tokens.Batch", &wire.Operations{Operations: []*wire.Operation{sign}}, ck.CKR_USER_NOT_LOGGED_IN)
		f.expect("Tokens.OperateWithPIN", &wire.OperationWithPIN{Session: ofOtherToken, PIN: pin, Operation: sign}, ck.CKR_USER_NOT_LOGGED_IN)
		f.expect("Tokens.OperateWithPIN", &wire.OperationWithPIN{Session: user, PIN: block, Operation: sign}, ck.CKR_PIN_INCORRECT)
		derive := keysRequest(user, ck.Derive, named("CKM_ECDH1_DERIVE"), wanted(nil))
		derive.Key = sign.Key
		f.expect("Tokens.CreateKeys", derive, ck.CKR_USER_NOT_LOGGED_IN)
		f.expect("Tokens.UpdateObject", &wire.ObjectRequest{Session: user, Object: &wire.Object{ID: id, Attributes: wire.AttributesOf(ck.Template{ck.CKA_ALWAYS_AUTHENTICATE: no})}}, ck.CKR_ATTRIBUTE_READ_ONLY)
	}
	if left := answer[wire.TokenList](f, "Tokens.ListTokens", &wire.Empty{}).Tokens[0].UserAttemptsLeft; left != ck.MaxPINAttempts-1 {
		t.Errorf("%d attempts are left after a wrong PIN", left)
	}
}
