package grep11_test

import (
	"context"
	"errors"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"tumbler/api/grep11"
	"tumbler/api/grep11/wire"
	"tumbler/audit"
	"tumbler/audit/audittest"
	ck "tumbler/cryptoki"
	"tumbler/cryptounit/mechanism"
	"tumbler/ep11"
	"tumbler/fsm"
	"tumbler/internal/service/call"
	"tumbler/kms"
	"tumbler/overload"
	"tumbler/tests/fixtures/authority"
	"tumbler/tests/testcluster"
)

// paths has the path of each method, by the method's name. A method of the service Tokens has
// "Tokens." before its name.
var paths = func() map[string]string {
	all := map[string]string{}
	for path := range grep11.Actions() {
		all[strings.NewReplacer(wire.CryptoService+"/", "", wire.TokensService+"/", "Tokens.").Replace(path)] = "/" + path
	}
	return all
}()

var methods = slices.Sorted(maps.Keys(paths))

// fixture is a server with a connection to it, on which a Manager has authenticated. A copy can
// have another connection or caller.
type fixture struct {
	t            testing.TB
	cluster      *testcluster.Cluster
	turns        *overload.Budget
	clock        *atomic.Int64 // how far the cluster's time is ahead
	rejectReason *atomic.Pointer[kms.Error]
	closeAudit   func() error
	auditDir     string
	address      string
	ca           *authority.CA

	conn           *grpc.ClientConn
	apiKey, bearer string
	more           []string // further metadata
}

func newFixture(t testing.TB, changes ...func(*grep11.Server)) fixture {
	if t, ok := t.(*testing.T); ok {
		t.Parallel()
	}
	f := fixture{t: t, cluster: testcluster.New(t, testcluster.Options{}), clock: new(atomic.Int64), rejectReason: new(atomic.Pointer[kms.Error]), ca: authority.New(t)}
	f.cluster.RunAhead(f.clock)
	f.auditDir = t.TempDir()
	log := audit.Open(audit.Config{Dir: f.auditDir, Unit: audittest.NewUnit(), Node: 1, MaxFileSize: 1 << 20, MaxFileAge: time.Hour})
	f.closeAudit = sync.OnceValue(log.Close)
	t.Cleanup(func() { f.check(f.closeAudit()) })
	service := f.cluster.Nodes[0].NewKMS(kms.Config{Auditor: call.Auditor{}})
	server := grep11.New(grep11.Config{
		KMS: service, EP11: ep11.New(service), Audit: log, Requests: overload.NewRequestLimiter(), Instance: kms.FormatID(testcluster.InstanceID),
		Logger: hclog.NewNullLogger(), RejectReason: f.rejectReason.Load, OnCall: func(kms.Action, int, time.Duration) {},
	})
	for _, change := range changes {
		change(server)
	}
	port := testcluster.Listen(t, testcluster.NodeTLS(t, f.ca, "h2"))
	go func() { _ = server.Serve(port) }() // it ends when the server is closed
	t.Cleanup(func() { server.Close(time.Minute) })
	f.address, f.turns = port.Addr().String(), server.Turns()
	return f.reconnected().withAPIKey(f.cluster.APIKey)
}

// reconnected returns the fixture with a new connection, on which nobody has authenticated.
func (f fixture) reconnected() fixture {
	conn, err := grpc.NewClient(f.address, grpc.WithTransportCredentials(credentials.NewClientTLSFromCert(f.ca.Pool(), "")), grpc.WithNoProxy(),
		grpc.WithStaticStreamWindowSize(64<<10)) // the client takes no answer before the test reads it
	f.check(err)
	f.t.Cleanup(func() { _ = conn.Close() })
	f.conn = conn
	return f
}

func (f fixture) withAPIKey(secret string) fixture {
	f.apiKey = secret
	f.bearer = answer[wire.BearerToken](f, "Tokens.Authenticate", &wire.Empty{}).Token
	return f
}

func (f fixture) as(grants ...fsm.Grant) fixture {
	_, secret := f.cluster.NewAPIKey(grants...)
	return f.withAPIKey(secret)
}

func (f fixture) anonymous() fixture {
	f.apiKey, f.bearer = "", ""
	return f
}

func (f fixture) check(errs ...error) {
	if err := errors.Join(errs...); err != nil {
		f.t.Helper()
		f.t.Fatal(err)
	}
}

func (f fixture) context() (context.Context, context.CancelFunc) {
	ctx := metadata.AppendToOutgoingContext(context.Background(), append([]string{"apikey", f.apiKey, "authorization", "Bearer " + f.bearer}, f.more...)...)
	return context.WithTimeout(ctx, time.Minute)
}

func (f fixture) invoke(method string, in, out any) error {
	ctx, cancel := f.context()
	defer cancel()
	return f.conn.Invoke(ctx, paths[method], in, out)
}

// answer returns the answer to a call that must succeed.
func answer[Out any](f fixture, method string, in proto.Message) *Out {
	out := new(Out)
	if err := f.invoke(method, in, out); err != nil {
		f.t.Helper()
		f.t.Fatalf("%s: %v", method, err)
	}
	return out
}

// detail returns the only detail of an error, or nil if there is no error.
func (f fixture) detail(err error) *wire.Grep11Error {
	if err != nil && (len(status.Convert(err).Details()) != 1 || wire.DetailOf(err).GetCode() == 0) {
		f.t.Helper()
		f.t.Fatalf("the error %v has the details %v", err, status.Convert(err).Details())
	}
	return wire.DetailOf(err)
}

// code returns the return code of a call. For a batch it is that of the first operation.
func (f fixture) code(method string, in proto.Message) ck.Code {
	var results wire.Results
	var out any = new(wire.Empty)
	if method == "Tokens.Batch" {
		out = &results
	}
	detail := f.detail(f.invoke(method, in, out))
	if len(results.Results) > 0 {
		detail = results.Results[0].Error
	}
	return ck.Code(detail.GetCode())
}

func (f fixture) expect(method string, in proto.Message, want ck.Code) {
	if got := f.code(method, in); got != want {
		f.t.Helper()
		f.t.Errorf("%s: got %v, want %v", method, got, want)
	}
}

func named(name string) *wire.Mechanism { return &wire.Mechanism{Mechanism: mechanism.Number(name)} }

var (
	aesECB, aesCMAC, aesWrap, sha256Digest = named("CKM_AES_ECB"), named("CKM_AES_CMAC"), named("CKM_AES_KEY_WRAP"), named("CKM_SHA256")

	yes, no = ck.Bool(true), ck.Bool(false)
	block   = []byte("sixteen bytes...")
	pin     = []byte("1234")
)

func aesRequest(attributes ck.Template) *wire.GenerateKeyRequest {
	return &wire.GenerateKeyRequest{Mech: named("CKM_AES_KEY_GEN"), Template: wire.AttributesOf(attributes.With(ck.Template{ck.CKA_VALUE_LEN: ck.Number(16)}))}
}

func (f fixture) newKey(attributes ck.Template) *wire.KeyBlob {
	return answer[wire.GenerateKeyResponse](f, "GenerateKey", aesRequest(attributes)).Key
}

func newID() []byte {
	id := kms.NewID()
	return id[:]
}

// newToken creates a token, and returns the session of its security officer.
func (f fixture) newToken(label string) *wire.Session {
	id := newID()
	answer[wire.Empty](f, "Tokens.CreateToken", &wire.InitTokenRequest{ID: id, Label: label, OfficerPIN: pin})
	officer := answer[wire.Session](f, "Tokens.Login", &wire.PINRequest{Session: &wire.Session{Token: id}, PIN: pin})
	answer[wire.Empty](f, "Tokens.InitPIN", &wire.PINRequest{Session: officer, NewPIN: pin, RequestID: newID()})
	return officer
}

// requests returns a request for each method. They succeed in the order of methods, except Login,
// Logout and RewrapKeyBlob. session is in the token that they use.
func (f fixture) requests() (all map[string]proto.Message, session *wire.Session) {
	key, session, object := f.newKey(ck.Template{ck.CKA_EXTRACTABLE: yes}), f.newToken("first"), newID()
	blob, label := key.KeyBlobs[0], wire.AttributesOf(ck.Template{ck.CKA_LABEL: block})
	stored := func(id []byte) *wire.ObjectsRequest {
		return &wire.ObjectsRequest{Session: session, Objects: []*wire.Object{{ID: id, Blob: blob, Attributes: wire.AttributesOf(ck.Template{ck.CKA_PRIVATE: no})}}}
	}
	answer[wire.ObjectList](f, "Tokens.CreateObjects", stored(object))
	pair := &wire.GenerateKeyPairRequest{
		Mech: named("CKM_EC_KEY_PAIR_GEN"), PubKeyTemplate: wire.AttributesOf(ck.Template{ck.CKA_EC_PARAMS: []byte("\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07")}),
	}
	ec := answer[wire.GenerateKeyPairResponse](f, "GenerateKeyPair", pair)
	ecdh := named("CKM_ECDH1_DERIVE")
	ecdh.Parameter = &wire.Mechanism_ECDH1DeriveParameter{
		ECDH1DeriveParameter: &wire.ECDH1DeriveParm{Kdf: 1, PublicData: wire.TemplateOf(ec.PubKey.Attributes)[ck.CKA_EC_POINT]},
	}
	wrap, created, shortLived := &wire.WrapKeyRequest{Mech: aesWrap, Key: key, KeK: key}, newID(), newID()
	all = map[string]proto.Message{
		"DigestInit":  &wire.DigestInitRequest{Mech: sha256Digest},
		"EncryptInit": &wire.EncryptInitRequest{Mech: aesECB, Key: key},
		"DecryptInit": &wire.DecryptInitRequest{Mech: aesECB, Key: key},
		"SignInit":    &wire.SignInitRequest{Mech: aesCMAC, PrivKey: key},
		"VerifyInit":  &wire.VerifyInitRequest{Mech: aesCMAC, PubKey: key},
		"SignSingle":  &wire.SignSingleRequest{Mech: aesCMAC, PrivKey: key},
	}
	state := func(method string) []byte { return answer[wire.DigestInitResponse](f, method, all[method]).State } // all five answers have the same field
	digest, encrypt, decrypt, sign, verify := state("DigestInit"), state("EncryptInit"), state("DecryptInit"), state("SignInit"), state("VerifyInit")
	mac := answer[wire.SignSingleResponse](f, "SignSingle", all["SignSingle"]).Signature
	maps.Copy(all, map[string]proto.Message{
		"Digest":            &wire.DigestRequest{State: digest, Data: block},
		"DigestUpdate":      &wire.DigestUpdateRequest{State: digest, Data: block},
		"DigestKey":         &wire.DigestKeyRequest{State: digest, Key: key},
		"DigestFinal":       &wire.DigestFinalRequest{State: digest},
		"DigestSingle":      &wire.DigestSingleRequest{Mech: sha256Digest, Data: block},
		"Encrypt":           &wire.EncryptRequest{State: encrypt, Plain: block},
		"EncryptUpdate":     &wire.EncryptUpdateRequest{State: encrypt, Plain: block},
		"EncryptFinal":      &wire.EncryptFinalRequest{State: encrypt},
		"EncryptSingle":     &wire.EncryptSingleRequest{Mech: aesECB, Key: key, Plain: block},
		"Decrypt":           &wire.DecryptRequest{State: decrypt, Ciphered: block},
		"DecryptUpdate":     &wire.DecryptUpdateRequest{State: decrypt, Ciphered: block},
		"DecryptFinal":      &wire.DecryptFinalRequest{State: decrypt},
		"DecryptSingle":     &wire.DecryptSingleRequest{Mech: aesECB, Key: key, Ciphered: block},
		"ReencryptSingle":   &wire.ReencryptSingleRequest{DecMech: aesECB, EncMech: aesECB, DecKey: key, EncKey: key, Ciphered: block},
		"Sign":              &wire.SignRequest{State: sign},
		"SignUpdate":        &wire.SignUpdateRequest{State: sign, Data: block},
		"SignFinal":         &wire.SignFinalRequest{State: sign},
		"Verify":            &wire.VerifyRequest{State: verify, Signature: mac},
		"VerifyUpdate":      &wire.VerifyUpdateRequest{State: verify, Data: block},
		"VerifyFinal":       &wire.VerifyFinalRequest{State: verify, Signature: mac},
		"VerifySingle":      &wire.VerifySingleRequest{Mech: aesCMAC, PubKey: key, Signature: mac},
		"GenerateRandom":    &wire.GenerateRandomRequest{Len: 1},
		"GenerateKey":       aesRequest(nil),
		"GenerateKeyPair":   pair,
		"WrapKey":           wrap,
		"UnwrapKey":         &wire.UnwrapKeyRequest{Mech: aesWrap, KeK: key, Wrapped: answer[wire.WrapKeyResponse](f, "WrapKey", wrap).Wrapped},
		"DeriveKey":         &wire.DeriveKeyRequest{Mech: ecdh, BaseKey: ec.PrivKey},
		"GetMechanismList":  &wire.GetMechanismListRequest{},
		"GetMechanismInfo":  &wire.GetMechanismInfoRequest{Mech: aesECB.Mechanism},
		"GetAttributeValue": &wire.GetAttributeValueRequest{Object: blob},
		"SetAttributeValue": &wire.SetAttributeValueRequest{Object: blob, Attributes: wire.AttributesOf(ck.Template{ck.CKA_SIGN: no})},
		"RewrapKeyBlob":     &wire.RewrapKeyBlobRequest{WrappedKey: key},
		"Login":             &wire.Empty{},
		"Logout":            &wire.Empty{},

		"Tokens.Authenticate": &wire.Empty{},
		"Tokens.Batch":        &wire.Operations{Operations: []*wire.Operation{{Function: uint64(ck.Encrypt), Mech: aesECB, Key: blob, Data: block}}},
		"Tokens.ImportKey": &wire.ImportKeyRequest{Template: wire.AttributesOf(ck.Template{
			ck.CKA_CLASS: ck.Number(ck.CKO_SECRET_KEY), ck.CKA_KEY_TYPE: ck.Number(ck.CKK_AES), ck.CKA_VALUE: block,
		})},
		"Tokens.ListTokens":     &wire.Empty{},
		"Tokens.CreateToken":    &wire.InitTokenRequest{ID: created, Label: "created", OfficerPIN: pin},
		"Tokens.ResetToken":     &wire.InitTokenRequest{ID: created, Label: "reset", OfficerPIN: pin, RequestID: newID()},
		"Tokens.Login":          &wire.PINRequest{Session: session, User: uint64(ck.NormalUser), PIN: pin},
		"Tokens.SetPIN":         &wire.PINRequest{Session: session, User: uint64(ck.NormalUser), PIN: pin, NewPIN: pin, RequestID: newID()},
		"Tokens.InitPIN":        &wire.PINRequest{Session: session, NewPIN: pin, RequestID: newID()},
		"Tokens.ReadObject":     &wire.ObjectRequest{Session: session, Object: &wire.Object{ID: object}},
		"Tokens.OperateWithPIN": &wire.OperationWithPIN{Session: f.newUser("other"), PIN: pin, Operation: &wire.Operation{Function: uint64(ck.Sign), Mech: aesCMAC, Key: blob}},
		"Tokens.FindObjects":    &wire.FindObjectsRequest{Session: session},
		"Tokens.CreateKeys":     keysRequest(session, ck.Generate, named("CKM_AES_KEY_GEN"), wanted(ck.Template{ck.CKA_VALUE_LEN: ck.Number(16), ck.CKA_PRIVATE: no})),
		"Tokens.CreateObjects":  stored(shortLived),
		"Tokens.DestroyObject":  &wire.ObjectRequest{Session: session, Object: &wire.Object{ID: shortLived}},
		"Tokens.UpdateObject":   &wire.ObjectRequest{Session: session, Object: &wire.Object{ID: object, Attributes: label}},
	})
	if len(all) != len(methods) {
		f.t.Fatalf("the test has requests for %d of %d methods", len(all), len(methods))
	}
	return all, session
}
