package upgrade_test

import (
	"crypto/fips140"

	"tumbler/api/grep11/wire"
	ck "tumbler/cryptoki"
	"tumbler/pkcs11/client"
	"tumbler/pkcs11/module"
)

const aesECB, aesKeyWrapKWP = 0x1081, 0x210b

// writeMechanismPolicy removes a mechanism that no other kind uses.
func writeMechanismPolicy(s *site) {
	s.run("kms mechanisms set --profile compatible --add secp256k1 --remove CKM_AES_ECB --yes")
	s.recordGet("/api/v2/instance/mechanisms")
}

func useMechanismPolicy(s *site) {
	caller := s.GREP11(1)
	var made wire.GenerateKeyResponse
	s.must(caller.Call(client.Crypto+"GenerateKey", &wire.GenerateKeyRequest{
		Mech: &wire.Mechanism{Mechanism: aesKeyGen}, Template: wire.AttributesOf(ck.Template{ck.CKA_VALUE_LEN: ck.Number(32)}),
	}, &made))
	_, err := caller.Operate(heldKey{Mechanism: aesECB}.operation(ck.Encrypt, made.KeyBytes, iv))
	s.equal("the result of a removed mechanism", ck.CodeOf(err), ck.CKR_MECHANISM_INVALID)
}

// writeTrustedKey makes a key that only a trusted key wraps, such a key, and one that is not
// trusted.
func writeTrustedKey(s *site) {
	s.apiKey("moving-so", "--role KeystoreOperator --role KeyOperator") // the officer makes a key
	s.createToken("moving")
	yes, no := ck.Bool(true), ck.Bool(false)
	s.inSession("moving", func(session *module.Session) {
		generate := func(label string, more ck.Template) {
			_, err := session.GenerateKey(ck.Mechanism{Type: aesKeyGen}, ck.Template{
				ck.CKA_LABEL: []byte(label), ck.CKA_TOKEN: yes, ck.CKA_VALUE_LEN: ck.Number(32),
			}.With(more))
			s.must(err)
		}
		s.must(session.Login(ck.SecurityOfficer, []byte(officerPIN)))
		generate("trusted", ck.Template{
			ck.CKA_TRUSTED: yes, ck.CKA_PRIVATE: no, ck.CKA_WRAP: yes, ck.CKA_WRAP_TEMPLATE: ck.Template{ck.CKA_DECRYPT: no}.Encode(),
		})
		s.must(session.Logout())
		s.must(session.Login(ck.NormalUser, []byte(userPIN)))
		movable := ck.Template{ck.CKA_SENSITIVE: yes, ck.CKA_EXTRACTABLE: yes, ck.CKA_WRAP_WITH_TRUSTED: yes}
		generate("movable", movable.With(ck.Template{ck.CKA_DECRYPT: no}))
		generate("decrypts", movable.With(ck.Template{ck.CKA_DECRYPT: yes}))
		generate("untrusted", ck.Template{ck.CKA_WRAP: yes})
		wrapped, err := s.wrapKey(session, "trusted", "movable")
		s.must(err)
		s.keep(wrapped)
	})
}

func useTrustedKey(s *site) {
	s.inSession("moving", func(session *module.Session) {
		s.must(session.Login(ck.NormalUser, []byte(userPIN)))
		wrapped, err := s.wrapKey(session, "trusted", "movable")
		if fips140.Enforced() {
			s.equal("the result of AES key wrap in strict mode", ck.CodeOf(err), ck.CKR_MECHANISM_INVALID)
			return
		}
		s.must(err)
		s.equal("the wrapped key", wrapped, kept[[]byte](s))
		_, err = s.wrapKey(session, "untrusted", "movable")
		s.equal("the result of a key that is not trusted", ck.CodeOf(err), ck.CKR_KEY_NOT_WRAPPABLE)
		_, err = s.wrapKey(session, "trusted", "decrypts")
		s.equal("the result for a key against the template", ck.CodeOf(err), ck.CKR_KEY_NOT_WRAPPABLE)
	})
}

// wrapKey takes the labels of two secret keys.
func (s *site) wrapKey(session *module.Session, kek, key string) ([]byte, error) {
	out := module.Buffer{Room: make([]byte, 64)}
	err := session.WrapKey(ck.Mechanism{Type: aesKeyWrapKWP},
		s.findObject(session, ck.CKO_SECRET_KEY, kek), s.findObject(session, ck.CKO_SECRET_KEY, key), &out)
	return out.Room[:out.Size], err
}
