package grep11_test

import (
	"context"
	"slices"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"tumbler/api/grep11"
	"tumbler/api/grep11/wire"
	"tumbler/audit"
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

// withoutMessage begins a call, never sends its message, and returns the error with which it ends.
func (f fixture) withoutMessage(method string) error {
	ctx, cancel := f.context()
	defer cancel()
	stream, err := f.conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true}, paths[method])
	f.check(err)
	return stream.RecvMsg(new(wire.Empty))
}

func TestACallCannotKeepRoomForAMessageThatItDoesNotSend(t *testing.T) {
	f := newFixture(t, func(s *grep11.Server) { s.SetReadTimeout(2 * time.Second) })
	if err := f.anonymous().withoutMessage("GenerateRandom"); status.Code(err) != codes.Unauthenticated {
		t.Errorf("a stranger on the connection of a Manager: %v", err)
	}
	if err := f.withoutMessage("GenerateRandom"); status.Code(err) != codes.Unavailable {
		t.Errorf("a Manager: %v, want a closed connection", err)
	}
}

// TestAMessageIsAuthorizedBeforeItIsDecoded uses a connection on which a Manager has authenticated.
func TestAMessageIsAuthorizedBeforeItIsDecoded(t *testing.T) {
	f := newFixture(t)
	malformed, withoutRole := new(wire.Empty), f.as(fsm.Grant{Role: string(kms.RoleKeyPurge)})
	malformed.ProtoReflect().SetUnknown(make([]byte, 1))
	for _, method := range methods {
		if method != "Tokens.Authenticate" {
			f.expect(method, malformed, ck.CKR_IBM_GREP11_CANNOT_UNMARSHAL)
			f.anonymous().expect(method, malformed, ck.CKR_IBM_GREP11_NOT_AUTHENTICATED)
			withoutRole.expect(method, malformed, ck.CKR_FUNCTION_REJECTED)
		}
	}
}

// signature returns an operation with a new key. curve is the DER of a name.
func (f fixture) signature(curve string) *wire.Operation {
	pair := answer[wire.GenerateKeyPairResponse](f, "GenerateKeyPair", &wire.GenerateKeyPairRequest{
		Mech: named("CKM_EC_KEY_PAIR_GEN"), PubKeyTemplate: wire.AttributesOf(ck.Template{ck.CKA_EC_PARAMS: []byte(curve)}),
	})
	return &wire.Operation{Function: uint64(ck.Sign), Mech: named("CKM_ECDSA"), Key: pair.PrivKeyBytes, Data: block}
}

func TestSlowOperationsTakeTurnsAndEndWhenTheirClientLeaves(t *testing.T) {
	f := newFixture(t)
	quick, slow := f.signature("\x13\x05P-256"), f.signature("\x13\x05P-384")
	batch := &wire.Operations{Operations: append([]*wire.Operation{quick}, slices.Repeat([]*wire.Operation{slow}, 15)...)}
	f.more = []string{"correlation-id", "served"}
	for _, result := range answer[wire.Results](f, "Tokens.Batch", batch).Results { // more than there are turns
		if result.Error != nil {
			t.Fatal(result.Error)
		}
	}
	for caller := f.entries("served")[0].Caller; f.turns.TryAcquire(caller, 1); {
	}
	f.expect("Tokens.Batch", &wire.Operations{Operations: []*wire.Operation{quick}}, ck.CKR_OK)
	f.reconnected().as(fsm.Grant{Role: string(kms.RoleKeyOperator)}).expect("Tokens.Batch", &wire.Operations{Operations: []*wire.Operation{slow}}, ck.CKR_OK)
	unwrap := &wire.UnwrapKeyRequest{Mech: named("CKM_AES_KEY_WRAP"), KeK: f.newKey(nil), Wrapped: make([]byte, 24)}
	f.expect("UnwrapKey", unwrap, ck.CKR_WRAPPED_KEY_INVALID)
	unwrap.Template = wire.AttributesOf(ck.Template{ck.CKA_CLASS: ck.Number(ck.CKO_PRIVATE_KEY)})
	f.expect("UnwrapKey", unwrap, ck.CKR_DEVICE_ERROR)

	f.more = []string{"correlation-id", "abandoned"}
	ctx, cancel := f.context()
	defer cancel()
	for start := time.Now(); !slices.ContainsFunc(f.entries("abandoned"), isBusySignature); { // a call may end before the node has read it
		short, cancel := context.WithTimeout(ctx, 100*time.Millisecond)
		_ = f.conn.Invoke(short, paths["Tokens.Batch"], batch, new(wire.Results)) // the audit log has the results
		if cancel(); time.Since(start) > 30*time.Second {
			t.Fatalf("the caller has no turn, and the audit log has %+v", f.entries("abandoned")[0])
		}
	}
}

func isBusySignature(e audit.Event) bool {
	return e.Detail == "CKM_ECDSA" && e.Code == ck.CKR_DEVICE_ERROR.String()
}

func TestTheMostDataAndAdditionalDataOfGCMFitIntoARequest(t *testing.T) {
	f := newFixture(t)
	key := f.newKey(nil)
	for size, want := range map[int]ck.Code{64 << 10: ck.CKR_OK, 64<<10 + 1: ck.CKR_MECHANISM_PARAM_INVALID} {
		gcm := wire.MechanismOf(ck.Mechanism{Type: named("CKM_AES_GCM").Mechanism, Value: block[:12], Data: make([]byte, size)})
		f.expect("EncryptSingle", &wire.EncryptSingleRequest{Mech: gcm, Key: key, Plain: make([]byte, 1<<20)}, want)
	}
}
