package grep11_test

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"tumbler/api/grep11"
	"tumbler/api/grep11/wire"
	"tumbler/audit"
	"tumbler/audit/audittest"
	ck "tumbler/cryptoki"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/kms"
)

// usualCodes has the methods whose request does not succeed outside a rotation.
var usualCodes = map[string]ck.Code{
	"Login": ck.CKR_FUNCTION_NOT_SUPPORTED, "Logout": ck.CKR_FUNCTION_NOT_SUPPORTED, "RewrapKeyBlob": ck.CKR_IBM_WK_NOT_INITIALIZED,
}

// entries returns the entries of the audit log with a correlation id.
func (f fixture) entries(correlation string) []audit.Event {
	return slices.DeleteFunc(audittest.Calls(f.t, f.auditDir), func(e audit.Event) bool { return e.CorrelationID != correlation })
}

func TestEveryCallIsInTheAuditLogBeforeItIsAnswered(t *testing.T) {
	f := newFixture(t)
	requests, _ := f.requests()
	actions := map[string]kms.Action{"Tokens.Batch": kms.ActionEncrypt, "Tokens.Login": kms.ActionLoginUser, "Tokens.SetPIN": kms.ActionSetUserPIN}
	for _, method := range methods {
		f.more = []string{"correlation-id", method}
		f.expect(method, requests[method], usualCodes[method])
		want := audit.Event{Action: string(cmp.Or(actions[method], grep11.Actions()[paths[method][1:]])), Outcome: audit.Done, Name: "first"}
		if code, fails := usualCodes[method]; fails {
			want.Outcome, want.Code = audit.Rejected, code.String()
		}
		if e := f.entries(method); len(e) != 1 || e[0].Action != want.Action || e[0].Outcome != want.Outcome || e[0].Code != want.Code || e[0].Name != want.Name {
			t.Errorf("%s has the entries %+v, want %+v", method, e, want)
		}
	}
	f.check(f.closeAudit())
	for _, method := range methods {
		f.expect(method, requests[method], ck.CKR_DEVICE_ERROR)
	}
}

func TestEachOperationOfABatchIsAuthorizedAndAuditedByItself(t *testing.T) {
	f := newFixture(t)
	key, session, object := f.newKey(nil), f.newToken("first"), fsm.ID(newID())
	public := wire.AttributesOf(ck.Template{ck.CKA_PRIVATE: no})
	f.expect("Tokens.CreateObjects", &wire.ObjectsRequest{Session: session, Objects: []*wire.Object{{ID: object[:], Blob: key.KeyBlobs[0], Attributes: public}}}, ck.CKR_OK)
	batch := &wire.Operations{Operations: []*wire.Operation{
		{Function: uint64(ck.Decrypt), Mech: aesECB, Key: ck.Reference(object, nil), Data: block},
		{Function: uint64(ck.Encrypt), Mech: aesECB, Key: key.KeyBlobs[0], Data: block},
		{Function: uint64(ck.Sign), Mech: aesCMAC, Key: block},
	}}
	heldID := kms.FormatID(fsm.ID(key.KeyBlobID))
	for name, test := range map[string]struct {
		caller fixture
		want   []string
	}{
		"manager": {f, []string{
			"crypto.decrypt CKM_AES_ECB " + kms.FormatID(object) + " ", "crypto.encrypt CKM_AES_ECB " + heldID + " ", "crypto.sign CKM_AES_CMAC  CKR_IBM_BLOB_ERROR",
		}},
		"neighbour": {f.as(fsm.Grant{Role: string(kms.RoleKeyOperator), Token: fsm.ID(f.newToken("second").Token)}), []string{
			"crypto.decrypt CKM_AES_ECB  CKR_KEY_HANDLE_INVALID", "crypto.encrypt CKM_AES_ECB " + heldID + " ", "crypto.sign CKM_AES_CMAC  CKR_IBM_BLOB_ERROR",
		}},
	} {
		test.caller.more = []string{"correlation-id", name}
		for i, result := range answer[wire.Results](test.caller, "Tokens.Batch", batch).Results {
			if code := strings.Split(test.want[i], " ")[3]; cmp.Or(code, "CKR_OK") != ck.Code(result.Error.GetCode()).String() || (code == "") != (result.Output != nil) {
				t.Errorf("%s: operation %d has the result %v", name, i, result)
			}
		}
		var got []string
		for _, e := range f.entries(name) {
			got = append(got, strings.Join([]string{e.Action, e.Detail, e.Key, e.Code}, " "))
		}
		if slices.Sort(got); !slices.Equal(got, test.want) {
			t.Errorf("%s: the audit log has %q, want %q", name, got, test.want)
		}
	}
	f.as(fsm.Grant{Role: string(kms.RoleReader)}).expect("Tokens.Batch", batch, ck.CKR_FUNCTION_REJECTED)
	unwrap := &wire.Operation{Function: uint64(ck.Unwrap), Mech: aesWrap, Key: key.KeyBlobs[0]}
	for _, operations := range [][]*wire.Operation{nil, slices.Repeat(batch.Operations[1:2], wire.MaxBatch+1), {unwrap}} {
		f.expect("Tokens.Batch", &wire.Operations{Operations: operations}, ck.CKR_ARGUMENTS_BAD)
	}
}

func TestEachMethodNeedsItsRole(t *testing.T) {
	f := newFixture(t)
	requests, session := f.requests()
	token, soon := fsm.ID(session.Token), fsm.TimeOf(time.Now().Add(10*time.Minute))
	const create, list = "Tokens.CreateToken", "Tokens.ListTokens"
	objects := []string{list, "Tokens.FindObjects", "Tokens.ReadObject", "Tokens.CreateObjects", "Tokens.UpdateObject", "Tokens.DestroyObject"}
	officer := append([]string{"Tokens.ResetToken", "Tokens.InitPIN", "Tokens.Login as the officer", "Tokens.SetPIN as the officer"}, objects...)
	user := slices.DeleteFunc(slices.Clone(methods), func(method string) bool { return method == create || slices.Contains(officer[:2], method) })
	for _, method := range officer[2:4] {
		requests[method] = &wire.PINRequest{Session: session, PIN: pin}
	}
	type test struct {
		grant   fsm.Grant
		allowed []string
	}
	tests := []test{
		{fsm.Grant{Role: "KeyOperator", Token: token}, user},
		{fsm.Grant{Role: "KeystoreOperator", Token: token}, officer},
		{fsm.Grant{Role: "Manager", KeyRing: kms.DefaultKeyRing}, nil},
		{fsm.Grant{Role: "Manager", Expires: soon}, nil},
	}
	for _, role := range kms.Roles() {
		tests = append(tests, test{fsm.Grant{Role: string(role)}, map[kms.Role][]string{
			kms.RoleManager: slices.Concat(methods, officer), kms.RoleWriter: user, kms.RoleKeyOperator: user,
			kms.RoleKeystoreOperator: slices.Concat(officer, []string{create}), kms.RoleReader: {list}, kms.RoleReaderPlus: {list},
		}[role]})
	}
	var callers []fixture
	for _, test := range tests {
		callers = append(callers, f.as(test.grant, fsm.Grant{Role: string(kms.RoleKeyPurge)})) // an API key whose roles have all expired is not valid
	}
	f.clock.Store(int64(11 * time.Minute))
	for name, request := range requests {
		method, _, _ := strings.Cut(name, " ")
		for i, test := range tests {
			caller, isAllowed := callers[i], slices.Contains(test.allowed, name) || method == "Tokens.Authenticate"
			if isAllowed && strings.HasPrefix(method, "Tokens.") && test.grant.Token == token { // the first call on a connection is authorized twice
				caller = caller.reconnected()
			}
			if code := caller.code(method, request); (code != ck.CKR_FUNCTION_REJECTED) != isAllowed {
				t.Errorf("%s with the role %s: got %v", name, kms.FormatGrants([]fsm.Grant{test.grant}), code)
			}
		}
		f.anonymous().expect(method, request, ck.CKR_IBM_GREP11_NOT_AUTHENTICATED)
	}
}

// TestTheMessageOfAStrangerIsNotRead sends no message, so a server that waits for one does not
// answer.
func TestTheMessageOfAStrangerIsNotRead(t *testing.T) {
	f := newFixture(t).reconnected().anonymous()
	ctx, cancel := f.context()
	defer cancel()
	for _, method := range methods {
		stream, err := f.conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true}, paths[method])
		f.check(err)
		if err := stream.RecvMsg(new(wire.Empty)); ck.Code(f.detail(err).GetCode()) != ck.CKR_IBM_GREP11_NOT_AUTHENTICATED || status.Code(err) != codes.Unauthenticated {
			t.Errorf("%s: got error %v", method, err)
		}
	}
}

// TestMessagesThatDoNotArriveTakeBoundedMemory opens more calls than the node may read at once,
// since each could have the largest message.
func TestMessagesThatDoNotArriveTakeBoundedMemory(t *testing.T) {
	f := newFixture(t)
	other := f.reconnected().as(fsm.Grant{Role: string(kms.RoleKeyOperator)})
	ctx, cancel := f.context()
	defer cancel()
	failures := make(chan error, 20)
	for range cap(failures) {
		stream, err := f.conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true}, paths["DigestSingle"])
		f.check(err)
		go func() { failures <- stream.RecvMsg(new(wire.Empty)) }()
	}
	if err := <-failures; status.Code(err) != codes.ResourceExhausted || !f.detail(err).GetRetry() {
		t.Fatalf("got error %v", err)
	}
	other.expect("DigestSingle", &wire.DigestSingleRequest{Mech: sha256Digest, Data: make([]byte, 1<<20)}, ck.CKR_OK)
}

func TestEachMethodKeepsThePromisesOfARestrictedRotation(t *testing.T) {
	f := newFixture(t)
	requests, _ := f.requests()
	view := f.cluster.View()
	oldPattern := view.Cluster().Pattern.Short()
	view.Close()
	f.cluster.Submit(order.Rotate, func(o *order.Order) { o.Policy = order.Restricted })
	for _, state := range []fsm.RotationState{fsm.StateRewrapping, fsm.StateActivating} {
		f.cluster.AdvanceTo(state)
		for _, method := range methods {
			want := ck.CKR_IBM_READONLY
			if slices.Contains([]string{"RewrapKeyBlob", "Tokens.Authenticate", "Tokens.ListTokens"}, method) {
				want = ck.CKR_OK
			}
			f.expect(method, requests[method], want)
		}
	}
	f.cluster.AdvanceTo(fsm.StateComplete)
	for _, method := range methods {
		encoded, err := proto.Marshal(requests[method])
		f.check(err)
		want := usualCodes[method]
		switch {
		case method == "RewrapKeyBlob":
			want = ck.CKR_OK
		case method == "Tokens.DestroyObject": // Tokens.CreateObjects has failed
			want = ck.CKR_OBJECT_HANDLE_INVALID
		case bytes.Contains(encoded, oldPattern[:]): // the request has a held blob
			want = ck.CKR_IBM_WKID_MISMATCH
		}
		f.expect(method, requests[method], want)
	}

	old := requests["RewrapKeyBlob"].(*wire.RewrapKeyBlobRequest).WrappedKey.KeyBlobs[0]
	v1 := answer[wire.RewrapKeyBlobResponse](f, "RewrapKeyBlob", &wire.RewrapKeyBlobRequest{WrappedKeyBytes: old}).RewrappedKeyBytes
	v2 := answer[wire.RewrapKeyBlobResponse](f, "RewrapKeyBlob", requests["RewrapKeyBlob"]).RewrappedKey
	for _, in := range []*wire.EncryptSingleRequest{{KeyBytes: v1}, {Key: v2}, {Key: &wire.KeyBlob{KeyBlobs: [][]byte{old, v1}}}} {
		in.Mech = aesECB
		f.expect("EncryptSingle", in, ck.CKR_OK)
	}
}

func TestAnErrorSaysWhetherToRetry(t *testing.T) {
	f := newFixture(t)
	expect := func(f fixture, in *wire.GenerateRandomRequest, want string) {
		t.Helper()
		err := f.invoke("GenerateRandom", in, new(wire.Empty))
		if detail := f.detail(err); fmt.Sprint(status.Code(err), " ", ck.Code(detail.GetCode()), " ", detail.GetRetry()) != want || detail.GetDetail() == "" {
			t.Errorf("got error %v with %v, want %s", err, detail, want)
		}
	}
	expect(f, &wire.GenerateRandomRequest{Len: wire.MaxRandom + 1}, "InvalidArgument CKR_ARGUMENTS_BAD false")
	expect(f.as(fsm.Grant{Role: string(kms.RoleReader)}), nil, "PermissionDenied CKR_FUNCTION_REJECTED false")
	other := f
	other.more = []string{"bluemix-instance", kms.FormatID(kms.NewID())}
	expect(other, nil, "NotFound CKR_ARGUMENTS_BAD false")
	other.more = []string{"authorization", "Bearer " + f.bearer}
	expect(other, nil, "Unauthenticated CKR_IBM_GREP11_NOT_AUTHENTICATED false")
	for _, reason := range []*kms.Error{kms.ErrRecoveryUnit, kms.ErrNotBootstrapped, kms.ErrUnavailable} {
		f.rejectReason.Store(reason)
		expect(f, nil, "Unavailable CKR_DEVICE_ERROR true")
	}
	f.rejectReason.Store(nil)
	f.cluster.Submit(order.Rotate, func(o *order.Order) { o.Policy = order.Restricted })
	f.cluster.AdvanceTo(fsm.StateRewrapping)
	expect(f, nil, "FailedPrecondition CKR_IBM_READONLY true")

	if err := f.invoke("DigestSingle", &wire.DigestSingleRequest{Data: make([]byte, wire.MaxMessageSize)}, new(wire.Empty)); status.Code(err) != codes.ResourceExhausted {
		t.Errorf("a message that is too large gets the error %v", err)
	}
}

// FuzzRequests sends any bytes to a method: alone, or after a valid request, whose fields they then
// replace.
func FuzzRequests(fuzz *testing.F) {
	f := newFixture(fuzz)
	requests, _ := f.requests()
	for i := range methods {
		fuzz.Add(uint8(i), false, []byte{})
		fuzz.Add(uint8(i), true, []byte("\x0a\x00\x12\x00"))
		fuzz.Add(uint8(i), true, []byte("\x12\x02\x08\x01"))
		fuzz.Add(uint8(i), true, bytes.Repeat([]byte("\x0a\x02\x12\x00"), 1025)) // so large that its fields are counted
	}
	fuzz.Fuzz(func(t *testing.T, i uint8, afterValid bool, data []byte) {
		f, method, in := f, methods[int(i)%len(methods)], new(wire.Empty)
		if f.t = t; afterValid {
			valid, err := proto.Marshal(requests[method])
			f.check(err)
			data = append(valid, data...)
		}
		in.ProtoReflect().SetUnknown(data)
		if code := f.code(method, in); code == ck.CKR_GENERAL_ERROR || code == ck.CKR_DEVICE_ERROR {
			t.Errorf("%s: got %v", method, code)
		}
	})
}

func TestAnswersThatNobodyReadsTakeBoundedMemory(t *testing.T) {
	f := newFixture(t)
	large := &wire.GenerateRandomRequest{Len: wire.MaxRandom}
	for _, giveUp := range []string{"cancel the calls", "close the connection"} {
		deaf := f.reconnected()
		ctx, cancel := deaf.context()
		for unread := 0; f.code("GenerateRandom", large) == ck.CKR_OK; unread++ { // the answers that it reads must not count
			stream, err := deaf.conn.NewStream(ctx, &grpc.StreamDesc{}, paths["GenerateRandom"])
			f.check(err)
			f.check(stream.SendMsg(large))
			if _, err := stream.Header(); err != nil || unread > 40 {
				t.Fatalf("%d answers wait, error %v", unread, err)
			}
		}
		f.as(fsm.Grant{Role: string(kms.RoleKeyOperator)}).reconnected().expect("GenerateRandom", large, ck.CKR_OK)
		if giveUp == "close the connection" {
			f.check(deaf.conn.Close())
		}
		cancel()
		for start := time.Now(); f.code("GenerateRandom", large) != ck.CKR_OK; {
			if time.Since(start) > 30*time.Second {
				t.Fatalf("the answers still count after the client had to %s", giveUp)
			}
		}
	}
}
