package grep11_test

import (
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"

	"tumbler/api/grep11/wire"
	ck "tumbler/cryptoki"
	"tumbler/fsm"
	"tumbler/kms"
)

func TestAMessageWithTooManyFieldsIsNotDecoded(t *testing.T) {
	f := newFixture(t)
	const many = 3000
	attributes := wire.Attributes{}
	for a := range uint64(many) {
		attributes[a] = &wire.AttributeValue{}
	}
	for method, in := range map[string]proto.Message{
		"Tokens.Batch":         &wire.Operations{Operations: slices.Repeat([]*wire.Operation{{}}, many)},
		"Tokens.CreateObjects": &wire.ObjectsRequest{Objects: []*wire.Object{{Attributes: attributes}}},
		"GenerateKey":          &wire.GenerateKeyRequest{Template: attributes},
		"SignSingle":           &wire.SignSingleRequest{PrivKey: &wire.KeyBlob{KeyBlobs: make([][]byte, many)}},
	} {
		f.expect(method, in, ck.CKR_IBM_GREP11_CANNOT_UNMARSHAL)
	}
	full := &wire.Operation{
		Function: uint64(ck.Digest), Key: block, State: block, Data: block, Signature: block, More: true,
		Mech: wire.MechanismOf(ck.Mechanism{Type: 1, Value: block, Data: block, Size: 1, Hash: 1, MGF: 1, KDF: 1}),
	}
	answer[wire.Results](f, "Tokens.Batch", &wire.Operations{Operations: slices.Repeat([]*wire.Operation{full}, wire.MaxBatch)})
}

// TestALargeMessageIsAuthorizedBeforeItIsDecoded uses a connection on which a Manager has authenticated.
func TestALargeMessageIsAuthorizedBeforeItIsDecoded(t *testing.T) {
	f := newFixture(t)
	malformed, withoutRole := new(wire.Empty), f.as(fsm.Grant{Role: string(kms.RoleKeyPurge)})
	malformed.ProtoReflect().SetUnknown(make([]byte, 33<<10))
	for _, method := range methods {
		if method != "Tokens.Authenticate" {
			f.expect(method, malformed, ck.CKR_IBM_GREP11_CANNOT_UNMARSHAL)
			f.anonymous().expect(method, malformed, ck.CKR_IBM_GREP11_NOT_AUTHENTICATED)
			withoutRole.expect(method, malformed, ck.CKR_FUNCTION_REJECTED)
		}
	}
}
