package grep11_test

import (
	"bytes"
	"crypto/aes"
	"crypto/sha256"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"

	"tumbler/api/grep11/wire"
	ck "tumbler/cryptoki"
)

func typeName(field protoreflect.FieldDescriptor) string {
	name := field.Kind().String()
	switch {
	case field.IsMap():
		return fmt.Sprintf("map<%s,%s>", typeName(field.MapKey()), typeName(field.MapValue()))
	case field.Message() != nil:
		name = string(field.Message().Name())
	}
	if field.IsList() {
		return "[]" + name
	}
	return name
}

func TestCallsAndFieldsAreThoseOfThePublishedService(t *testing.T) {
	golden, err := os.ReadFile("testdata/published.txt")
	if err != nil {
		t.Fatal(err)
	}
	file := wire.File_grep11_proto
	for line := range strings.Lines(string(golden)) {
		words := strings.Fields(line)
		for _, word := range words[1:] {
			switch parts := strings.Split(word, ":"); words[0] {
			case "#":
			case "rpc":
				m := file.Services().ByName("Crypto").Methods().ByName(protoreflect.Name(word))
				isDescribed := m != nil && string(m.Input().Name()) == word+"Request" && string(m.Output().Name()) == word+"Response"
				if paths[word] != "/grep11.Crypto/"+word || !isDescribed && usualCodes[word] != ck.CKR_FUNCTION_NOT_SUPPORTED {
					t.Errorf("the call %s is missing", word)
				}
			default:
				number, _ := strconv.Atoi(parts[1])
				field := file.Messages().ByName(protoreflect.Name(words[0])).Fields().ByNumber(protoreflect.FieldNumber(number))
				if field == nil || !slices.Contains([]string{parts[0], parts[0] + "Bytes"}, string(field.Name())) || typeName(field) != parts[2] {
					t.Errorf("%s has no field %s", words[0], word)
				}
			}
		}
	}
	if name := new(wire.Grep11Error).ProtoReflect().Descriptor().FullName(); name != "grep11.Grep11Error" {
		t.Errorf("the detail of errors is called %s", name)
	}
}

func TestEveryFormOfAnOperationGivesTheSameResult(t *testing.T) {
	f := newFixture(t)
	requests, _ := f.requests()
	v2 := answer[wire.KeyBlob](f, "Tokens.ImportKey", requests["Tokens.ImportKey"])
	v1, head, tail := v2.KeyBlobs[0], block[:5], block[5:]
	cipher, err := aes.NewCipher(block)
	f.check(err)
	ciphertext, digest, withKey := make([]byte, 16), sha256.Sum256(block), sha256.Sum256(slices.Concat(block, block))
	cipher.Encrypt(ciphertext, block)
	same := func(what string, want []byte, got ...[]byte) {
		if slices.ContainsFunc(got, func(b []byte) bool { return !bytes.Equal(b, want) }) {
			t.Errorf("%s: got %x, want %x", what, got, want)
		}
	}
	inBatches := func(function ck.Function, m *wire.Mechanism, parts ...[]byte) (out []byte) {
		result := new(wire.Result)
		for i, part := range parts {
			o := &wire.Operation{Function: uint64(function), Mech: m, Key: v1, State: result.State, Data: part, More: i < len(parts)-1}
			result = answer[wire.Results](f, "Tokens.Batch", &wire.Operations{Operations: []*wire.Operation{o}}).Results[0]
			out = append(out, result.Output...)
		}
		return out
	}

	state := answer[wire.EncryptInitResponse](f, "EncryptInit", &wire.EncryptInitRequest{Mech: aesECB, KeyBytes: v1}).State
	state = answer[wire.EncryptUpdateResponse](f, "EncryptUpdate", &wire.EncryptUpdateRequest{State: state, Plain: head}).State
	same("encrypt", ciphertext,
		answer[wire.EncryptResponse](f, "Encrypt", &wire.EncryptRequest{State: state, Plain: tail}).Ciphered,
		answer[wire.EncryptUpdateResponse](f, "EncryptUpdate", &wire.EncryptUpdateRequest{State: state, Plain: tail}).Ciphered,
		answer[wire.EncryptSingleResponse](f, "EncryptSingle", &wire.EncryptSingleRequest{Mech: aesECB, KeyBytes: v1, Plain: block}).Ciphered,
		answer[wire.EncryptSingleResponse](f, "EncryptSingle", &wire.EncryptSingleRequest{Mech: aesECB, Key: v2, Plain: block}).Ciphered,
		inBatches(ck.Encrypt, aesECB, block), inBatches(ck.Encrypt, aesECB, head, tail, nil))

	other := f.newKey(nil)
	reencrypt := &wire.ReencryptSingleRequest{DecMech: aesECB, EncMech: aesECB, DecKey: v2, EncKey: other, Ciphered: ciphertext}
	reciphered := answer[wire.ReencryptSingleResponse](f, "ReencryptSingle", reencrypt).Reciphered
	state = answer[wire.DecryptInitResponse](f, "DecryptInit", &wire.DecryptInitRequest{Mech: aesECB, KeyBytes: v1}).State
	same("decrypt", block,
		answer[wire.DecryptResponse](f, "Decrypt", &wire.DecryptRequest{State: state, Ciphered: ciphertext}).Plain,
		answer[wire.DecryptUpdateResponse](f, "DecryptUpdate", &wire.DecryptUpdateRequest{State: state, Ciphered: ciphertext}).Plain,
		answer[wire.DecryptSingleResponse](f, "DecryptSingle", &wire.DecryptSingleRequest{Mech: aesECB, KeyBytes: other.KeyBlobs[0], Ciphered: reciphered}).Plain)

	state = answer[wire.DigestUpdateResponse](f, "DigestUpdate", requests["DigestUpdate"]).State
	same("digest", digest[:],
		answer[wire.DigestResponse](f, "Digest", requests["Digest"]).Digest,
		answer[wire.DigestSingleResponse](f, "DigestSingle", requests["DigestSingle"]).Digest,
		answer[wire.DigestFinalResponse](f, "DigestFinal", &wire.DigestFinalRequest{State: state}).Digest, inBatches(ck.Digest, sha256Digest, head, tail))
	state = answer[wire.DigestKeyResponse](f, "DigestKey", &wire.DigestKeyRequest{State: state, KeyBytes: v1}).State
	same("digest a key", withKey[:], answer[wire.DigestFinalResponse](f, "DigestFinal", &wire.DigestFinalRequest{State: state}).Digest)

	mac := answer[wire.SignSingleResponse](f, "SignSingle", &wire.SignSingleRequest{Mech: aesCMAC, PrivKeyBytes: v1, Data: block}).Signature
	state = answer[wire.SignInitResponse](f, "SignInit", &wire.SignInitRequest{Mech: aesCMAC, PrivKeyBytes: v1}).State
	updated := answer[wire.SignUpdateResponse](f, "SignUpdate", &wire.SignUpdateRequest{State: state, Data: block}).State
	same("sign", mac,
		answer[wire.SignResponse](f, "Sign", &wire.SignRequest{State: state, Data: block}).Signature,
		answer[wire.SignFinalResponse](f, "SignFinal", &wire.SignFinalRequest{State: updated}).Signature)

	state = answer[wire.VerifyInitResponse](f, "VerifyInit", &wire.VerifyInitRequest{Mech: aesCMAC, PubKeyBytes: v1}).State
	updated = answer[wire.VerifyUpdateResponse](f, "VerifyUpdate", &wire.VerifyUpdateRequest{State: state, Data: block}).State
	for want, signature := range map[ck.Code][]byte{ck.CKR_OK: mac, ck.CKR_SIGNATURE_INVALID: block, ck.CKR_SIGNATURE_LEN_RANGE: nil} {
		f.expect("Verify", &wire.VerifyRequest{State: state, Data: block, Signature: signature}, want)
		f.expect("VerifyFinal", &wire.VerifyFinalRequest{State: updated, Signature: signature}, want)
		f.expect("VerifySingle", &wire.VerifySingleRequest{Mech: aesCMAC, PubKeyBytes: v1, Data: block, Signature: signature}, want)
		f.expect("Tokens.Batch", &wire.Operations{Operations: []*wire.Operation{{Function: uint64(ck.Verify), State: updated, Signature: signature}}}, want)
	}
}

func TestOnlyTheAttributesInsideABlobCount(t *testing.T) {
	f := newFixture(t)
	key, wide := f.newKey(ck.Template{ck.CKA_DECRYPT: yes}), ck.Template{ck.CKA_ENCRYPT: yes, ck.CKA_EXTRACTABLE: yes, ck.CKA_SENSITIVE: no}
	blob := key.KeyBlobs[0]
	key.Attributes = wire.AttributesOf(wire.TemplateOf(key.Attributes).With(wide))
	f.expect("EncryptSingle", &wire.EncryptSingleRequest{Mech: aesECB, Key: key}, ck.CKR_KEY_FUNCTION_NOT_PERMITTED)
	f.expect("ReencryptSingle", &wire.ReencryptSingleRequest{DecMech: aesECB, EncMech: aesECB, DecKey: key, EncKey: key}, ck.CKR_KEY_FUNCTION_NOT_PERMITTED)
	f.expect("WrapKey", &wire.WrapKeyRequest{Mech: aesWrap, Key: key, KeK: f.newKey(nil)}, ck.CKR_KEY_UNEXTRACTABLE)
	f.expect("GetAttributeValue", &wire.GetAttributeValueRequest{Object: blob, AttributesBytes: map[uint64][]byte{uint64(ck.CKA_VALUE): nil}}, ck.CKR_ATTRIBUTE_SENSITIVE)
	for a, value := range wide.With(ck.Template{ck.CKA_VALUE_LEN: ck.Number(8), ck.CKA_LOCAL: no}) {
		f.expect("SetAttributeValue", &wire.SetAttributeValueRequest{Object: blob, Attributes: wire.AttributesOf(ck.Template{a: value})}, ck.CKR_ATTRIBUTE_READ_ONLY)
	}
	stricter := wire.AttributesOf(ck.Template{ck.CKA_DECRYPT: no})
	blob = answer[wire.SetAttributeValueResponse](f, "SetAttributeValue", &wire.SetAttributeValueRequest{Object: blob, Attributes: stricter}).Object
	got := wire.TemplateOf(answer[wire.GetAttributeValueResponse](f, "GetAttributeValue", &wire.GetAttributeValueRequest{Object: blob}).Attributes)
	if !got.IsFalse(ck.CKA_DECRYPT) || got.Has(ck.CKA_VALUE) || key.Attributes[uint64(ck.CKA_VALUE)] != nil {
		t.Errorf("the key has the attributes %v", got)
	}
}

func TestAParameterThatTheServerDoesNotKnowIsRefused(t *testing.T) {
	f := newFixture(t)
	key, odd := f.newKey(nil), named("CKM_AES_ECB")
	odd.ProtoReflect().SetUnknown([]byte("\x32\x00")) // BTCDeriveParameter
	f.expect("EncryptSingle", &wire.EncryptSingleRequest{Mech: odd, Key: key}, ck.CKR_MECHANISM_PARAM_INVALID)
	f.expect("ReencryptSingle", &wire.ReencryptSingleRequest{DecMech: odd, EncMech: aesECB, DecKey: key, EncKey: key}, ck.CKR_MECHANISM_PARAM_INVALID)
	f.expect("ReencryptSingle", &wire.ReencryptSingleRequest{DecMech: aesECB, EncMech: odd, DecKey: key, EncKey: key}, ck.CKR_MECHANISM_PARAM_INVALID)
	odd.Mechanism = 0x80070001
	f.expect("DeriveKey", &wire.DeriveKeyRequest{Mech: odd, BaseKey: key}, ck.CKR_MECHANISM_INVALID)
}

// Without its attributes the module would make a session object of it, and the application would
// think that it is stored.
func TestPrivateDataWithAWrongAttributeIsRejected(t *testing.T) {
	template := ck.Template{ck.CKA_CLASS: ck.Number(ck.CKO_DATA), ck.CKA_TOKEN: ck.Bool(true), ck.CKA_PRIVATE: ck.Bool(true), ck.CKA_VALUE: block, ck.CKA_TRUSTED: ck.Bool(true)}
	newFixture(t).expect("Tokens.ImportKey", &wire.ImportKeyRequest{Template: wire.AttributesOf(template)}, ck.CKR_ATTRIBUTE_READ_ONLY)
}
