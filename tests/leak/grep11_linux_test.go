package leak

import (
	"tumbler/api/grep11/wire"
	ck "tumbler/cryptoki"
	"tumbler/cryptounit/mechanism"
	"tumbler/kms"
	"tumbler/pkcs11/client"
)

// createEP11Keys generates a held key and the key of a PKCS #11 token, and uses them. It returns a
// function that rewraps the held key, and uses both again.
//
// A crypto unit keeps such a key in ordinary memory for a minute after its last use, or until the
// master key is replaced. So a rotation must come between the last use and a search of the memory.
// The search then shows that the rotation has erased the keys.
func (r *demoRun) createEP11Keys() (useAgain func()) {
	r.t.Helper()
	caller := r.GREP11(1)
	call := func(method string, in, out any) {
		if err := caller.Call(method, in, out); err != nil {
			r.t.Fatalf("%s: %v", method, err)
		}
	}
	named := func(name string) *wire.Mechanism { return &wire.Mechanism{Mechanism: mechanism.Number(name)} }
	generate := func() []byte {
		var out wire.GenerateKeyResponse
		size := wire.AttributesOf(ck.Template{ck.CKA_VALUE_LEN: ck.Number(32)})
		call(client.Crypto+"GenerateKey", &wire.GenerateKeyRequest{Mech: named("CKM_AES_KEY_GEN"), Template: size}, &out)
		return out.KeyBytes
	}
	token, object, pin, session := kms.NewID(), kms.NewID(), []byte("1234"), new(wire.Session)
	call(client.Tokens+"CreateToken", &wire.InitTokenRequest{ID: token[:], Label: "token", OfficerPIN: pin}, &wire.Empty{})
	call(client.Tokens+"Login", &wire.PINRequest{Session: &wire.Session{Token: token[:]}, PIN: pin}, session)
	call(client.Tokens+"CreateObjects", &wire.ObjectsRequest{Session: session, Objects: []*wire.Object{
		{ID: object[:], Blob: generate(), Attributes: wire.AttributesOf(ck.Template{ck.CKA_PRIVATE: ck.Bool(false)})},
	}}, &wire.Empty{})
	held := generate()
	use := func() {
		for _, key := range [][]byte{held, ck.Reference(object, nil)} {
			var begun wire.SignInitResponse
			call(client.Crypto+"SignInit", &wire.SignInitRequest{Mech: named("CKM_AES_CMAC"), PrivKeyBytes: key}, &begun)
			call(client.Crypto+"Sign", &wire.SignRequest{State: begun.State, Data: pin}, &wire.Empty{})
			call(client.Crypto+"GetAttributeValue", &wire.GetAttributeValueRequest{Object: key}, &wire.Empty{})
		}
	}
	use()
	return func() {
		var out wire.RewrapKeyBlobResponse
		call(client.Crypto+"RewrapKeyBlob", &wire.RewrapKeyBlobRequest{WrappedKeyBytes: held}, &out)
		held = out.RewrappedKeyBytes
		use()
	}
}
