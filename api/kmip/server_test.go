package kmip_test

import (
	"bytes"
	"crypto/tls"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"
	"time"

	"tumbler/api/kmip"
	"tumbler/audit/audittest"
	"tumbler/internal/format/ttlv"
	store "tumbler/internal/service/kmip"
	"tumbler/kms"
	kc "tumbler/tests/fixtures/kmipclient"
)

// send returns the items of the response to a message.
func (f fixture) send(fields ...ttlv.Item) []ttlv.Item {
	return must(f.conn.Exchange(kc.Message(f.conn.Minor, fields...).Encode())).Fields(ttlv.BatchItem)
}

func errorOf(item ttlv.Item) error {
	_, err := kc.Result(item)
	return err
}

func (f fixture) isClosed() {
	f.t.Helper()
	f.check(f.conn.SetReadDeadline(time.Now().Add(time.Minute)))
	if _, err := f.conn.Read(make([]byte, 1)); err != io.EOF {
		f.t.Errorf("got %v, want the end of the connection", err)
	}
}

func (f fixture) count() int { return len(f.do(store.Locate).Items) }

func TestAClientReachesOnlyItsOwnAdapter(t *testing.T) {
	f := newFixture(t)
	id := f.do(store.Activate, f.create(kc.Name("shared"), text("x-a", "b"))).Field(ttlv.UniqueIdentifier)
	other, data := f.withAdapter("second"), ttlv.Bytes(ttlv.Data, make([]byte, 16))
	for operation, more := range map[store.Operation][]ttlv.Item{
		store.Get: nil, store.GetAttributes: nil, store.GetAttributeList: nil, store.Activate: nil, store.Destroy: nil,
		store.Revoke: {revocation(keyCompromise)}, store.Encrypt: {data}, store.Decrypt: {data},
		store.AddAttribute: {text("x-a", "c")}, store.ModifyAttribute: {text("x-a", "c")}, store.DeleteAttribute: {ttlv.Text(ttlv.AttributeName, "x-a")},
	} {
		other.fails(kc.ItemNotFound, "has no object", operation, append(more, id)...)
	}
	for _, filter := range []ttlv.Item{{}, kc.Name("shared"), text("Unique Identifier", id.Text())} {
		if other.do(store.Locate, filter).Has(ttlv.UniqueIdentifier) || !f.do(store.Locate, filter).Has(ttlv.UniqueIdentifier) {
			t.Errorf("the filter %v finds the object in the wrong adapter", filter)
		}
	}
	f.fails(kc.ItemNotFound, "has no object", store.Get, kc.ID(kms.FormatID(f.adapter.ID)))
	_, err := f.store.AddCertificate(t.Context(), f.manager(), "second", "stolen", f.identity.PEM)
	f.is(err, store.ErrNotUnique)
}

func TestOnlyARegisteredCertificateWorks(t *testing.T) {
	f := newFixture(t)
	stranger := f
	stranger.identity = kc.NewIdentity("first", time.Now().Add(time.Hour))
	stranger = stranger.inVersion(0)
	stranger.fails(kc.NotAuthenticated, "tumbler kmip client add", store.Query)
	stranger.isClosed()

	late := stranger.reconnected()
	must(f.store.AddCertificate(t.Context(), f.manager(), "first", "late", late.identity.PEM))
	late.create(text("x-large", strings.Repeat("a", 20_000)))
	f.clock.Store(int64(2 * time.Hour))
	late.fails(kc.NotAuthenticated, "valid only from", store.Locate)

	f.check(f.store.DeleteCertificate(t.Context(), f.manager(), "first", "client"))
	f.fails(kc.NotAuthenticated, "no KMIP adapter has", store.Locate)

	for _, config := range []*tls.Config{
		{MinVersion: tls.VersionTLS12, MaxVersion: tls.VersionTLS12},
		{MinVersion: tls.VersionTLS10, MaxVersion: tls.VersionTLS11, Certificates: []tls.Certificate{f.identity.Certificate}},
	} {
		config.RootCAs = f.ca.Pool()
		if _, err := tls.Dial("tcp", f.address, config); err == nil {
			t.Error("a client without a certificate, or with TLS 1.1, has connected")
		}
	}
}

func TestTheNetworkPolicyHolds(t *testing.T) {
	f := newFixture(t)
	manager := f.manager()
	manager.RemoteAddr = "192.0.2.1:1"
	f.check(f.keys.SetInstancePolicies(t.Context(), manager, kms.InstancePolicyChanges{AllowedIP: &kms.PolicyChange[[]string]{Enabled: true, Value: &[]string{"192.0.2.0/24"}}}))
	f.fails(kc.PermissionDenied, "allowedIP", store.Locate)
}

func TestABatchStopsOrContinues(t *testing.T) {
	f := newFixture(t)
	create, missing := kc.Item(store.Create, kc.NewAESKey()...), kc.Item(store.Get, kc.ID("missing"))
	numbered := create
	numbered.Items = append(slices.Clone(create.Items), ttlv.Bytes(ttlv.UniqueBatchItemID, []byte{7}))
	results := f.send(numbered, kc.Item(store.Activate), kc.Item(store.Get), missing, create)
	if len(results) != 4 || f.count() != 1 || len(kc.Material(must(kc.Result(results[2])))) != 32 || results[0].Field(ttlv.UniqueBatchItemID).Text() != "\x07" {
		t.Fatalf("got %v", results)
	}
	if results = f.send(enum(ttlv.BatchErrorContinuationOption, 1), missing, create); len(results) != 2 || f.count() != 2 {
		t.Fatalf("the batch has not continued: %v", results)
	}
	f.isFailure(errorOf(f.send(enum(ttlv.BatchErrorContinuationOption, 3), create, create)[0]), kc.FeatureNotSupported, "nothing was done")
	f.isFailure(errorOf(f.send(create, kc.Item(store.Locate), kc.Item(store.Destroy))[2]), kc.ItemNotFound, "exactly one object")
	const reKey = 4
	for _, failing := range []ttlv.Item{kc.Item(store.Locate, text("Unknown", "")), kc.Item(reKey)} {
		f.isFailure(errorOf(f.send(enum(ttlv.BatchErrorContinuationOption, 1), kc.Item(store.Locate, ttlv.Integer(ttlv.MaximumItems, 1)), failing, kc.Item(store.Destroy))[2]), kc.ItemNotFound, "")
	}
	f.do(store.Locate, ttlv.Integer(ttlv.MaximumItems, 1))
	f.fails(kc.ItemNotFound, "no Unique Identifier", store.Get) // the placeholder ends with its batch

	f.isFailure(errorOf(f.send(ttlv.Integer(ttlv.MaximumResponseSize, 150), create)[0]), kc.ResponseTooLarge, "")
	if f.count() != 3 {
		t.Errorf("there are %d objects: one was created although its response was too large", f.count())
	}
}

func TestEachVersionGetsOnlyWhatItKnows(t *testing.T) {
	f := newFixture(t)
	id := f.create(kc.Attribute("Cryptographic Parameters", ttlv.Structure(0, enum(ttlv.BlockCipherMode, 9), ttlv.Integer(ttlv.TagLength, 16))))
	hidden := f.create(kc.Attribute("Sensitive", ttlv.Boolean(0, true)))
	for minor, want := range []string{"11 14 0x0C", "12 15 0x0C", "13 17 0x0C", "14 17 0x0C", "18 17 0x16"} {
		old := f.inVersion(minor)
		response := must(old.conn.Exchange(kc.Message(minor, ttlv.Text(ttlv.ClientCorrelationValue, "a"), kc.Item(store.GetAttributes, id)).Encode()))
		if !response.Field(ttlv.ResponseHeader).Field(ttlv.ProtocolVersion).Equal(store.Version(minor)) || !isIn(response, minor) {
			t.Errorf("the response in 1.%d has another version, or a later field: %v", minor, response)
		}
		operations := old.do(store.Query, enum(ttlv.QueryFunction, 1)).Items
		_, err := old.conn.Do(store.Get, hidden)
		attributes := response.Field(ttlv.BatchItem).Field(ttlv.ResponsePayload).Fields(ttlv.Attribute)
		if got := fmt.Sprint(len(attributes), len(operations), " ", err.Error()[7:11]); got != want {
			t.Errorf("1.%d: got the attributes, operations and reason %s, want %s", minor, got, want)
		}
	}
	two := ttlv.Structure(ttlv.ProtocolVersion, ttlv.Integer(ttlv.ProtocolVersionMajor, 2), ttlv.Integer(ttlv.ProtocolVersionMinor, 0))
	inTwo := func(item ttlv.Item) (ttlv.Item, error) {
		message := kc.Message(0, item)
		message.Items[0].Items[0] = two
		return kc.Result(must(f.conn.Exchange(message.Encode())).Field(ttlv.BatchItem))
	}
	both := must(inTwo(kc.Item(store.DiscoverVersions, two, store.Version(1), store.Version(3))))
	if !both.Equal(ttlv.Structure(ttlv.ResponsePayload, store.Version(3), store.Version(1))) || len(f.do(store.DiscoverVersions).Items) != 5 {
		t.Errorf("Discover Versions gives %v", both)
	}
	_, err := inTwo(kc.Item(store.Locate))
	f.isFailure(err, kc.InvalidMessage, "KMIP 2.0 is not supported")
}

func isIn(item ttlv.Item, minor int) bool {
	return item.Tag.IsIn(minor) && !slices.ContainsFunc(item.Items, func(field ttlv.Item) bool { return !isIn(field, minor) })
}

func TestBadMessagesChangeNothing(t *testing.T) {
	f := newFixture(t, func(s *kmip.Server) { s.SetTimeout(5 * time.Second) })
	create := kc.Item(store.Create, kc.NewAESKey()...)
	with := func(field ttlv.Item) ttlv.Item {
		return ttlv.Structure(ttlv.BatchItem, append(slices.Clone(create.Items), field)...)
	}
	miscounted := kc.Message(4, create)
	miscounted.Items = append(miscounted.Items, create)
	cut := kc.Message(4, create).Encode()
	cut[len(cut)-9] = 200 // the size of the last value
	for want, request := range map[string][]byte{
		"only 8 follow":           cut,
		"Batch Count is 1":        miscounted.Encode(),
		"from 1 to 256":           kc.Message(4, slices.Repeat([]ttlv.Item{create}, 257)...).Encode(),
		"has the field Data":      kc.Message(4, with(ttlv.Bytes(ttlv.Data, nil))).Encode(),
		"no critical":             kc.Message(4, with(ttlv.Structure(ttlv.MessageExtension, ttlv.Boolean(ttlv.CriticalityIndicator, true)))).Encode(),
		"0x21 is not supported":   kc.Message(4, kc.Item(0x21)).Encode(),
		"lacks the field Request": ttlv.Structure(ttlv.RequestMessage, create).Encode(),
	} {
		if err := errorOf(must(f.conn.Exchange(request)).Field(ttlv.BatchItem)); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
	for want, request := range map[string][]byte{
		"neither HTTP":    []byte("POST /kmip HTTP/1.1\r\n\r\n"),
		"at most 1048576": kc.Message(4, with(ttlv.Bytes(ttlv.Data, make([]byte, 1<<20)))).Encode(),
	} {
		other := f.reconnected()
		f.isFailure(errorOf(must(other.conn.Exchange(request)).Field(ttlv.BatchItem)), kc.InvalidMessage, want)
		other.isClosed()
	}
	slow := f.reconnected()
	must(slow.conn.Write(cut[:20]))
	slow.isClosed()
	if f.count() != 0 { // this connection was idle for longer than the timeout
		t.Error("an object was created")
	}
	f.server.Close(time.Minute)
	f.isClosed()
}

func TestTheAuditLogHasEachOperation(t *testing.T) {
	f := newFixture(t)
	id := f.do(store.Register, kc.NewSecret([]byte("a password"), kc.Name("disk\n"))...).Field(ttlv.UniqueIdentifier)
	f.send(ttlv.Text(ttlv.ClientCorrelationValue, "start-7"), kc.Item(store.Locate, kc.Name("disk\n")), kc.Item(store.Get), kc.Item(store.Encrypt))
	f.check(f.closeAudit())
	var got []string
	for _, e := range audittest.Calls(t, f.auditDir) {
		got = append(got, fmt.Sprint(e.Action, " ", e.Name, " ", e.Key == id.Text(), " ", e.CorrelationID == "start-7", " ", e.Detail, e.Code))
	}
	want := []string{
		`kmip.register first/client true false Secret Data "disk\n"`, `kmip.locate first/client true true 1 found with the name "disk\n"`,
		"kmip.get first/client true true ", "kmip.encrypt first/client false true BAD_BODY_ERR",
	}
	if !slices.Equal(got, want) {
		t.Errorf("got %q\nwant %q", got, want)
	}
	f.fails(kc.GeneralFailure, "audit log", store.Get, id)
}

// FuzzMessages sends payloads for an adapter that has objects. The fixture fails the test if the
// server has an unexpected error.
func FuzzMessages(f *testing.F) {
	fx := newFixture(f)
	id := fx.createActive()
	gcm := ttlv.Structure(ttlv.CryptographicParameters, enum(ttlv.BlockCipherMode, 9), ttlv.Integer(ttlv.TagLength, 16))
	for _, item := range []ttlv.Item{
		kc.Item(store.Register, kc.NewSecret([]byte("a"), kc.Name("b"), text("x-c", "d"))...), kc.Item(store.Create, kc.NewAESKey(date("Activation Date", 0))...),
		kc.Item(store.Locate, kc.Name("b"), ttlv.Integer(ttlv.OffsetItems, 1)), kc.Item(store.Get, id, enum(ttlv.KeyFormatType, 7)),
		kc.Item(store.Encrypt, id, gcm, ttlv.Bytes(ttlv.Data, []byte("a"))), kc.Item(store.AddAttribute, id, kc.Name("c")),
	} {
		f.Add(kc.Message(4, item, kc.Item(store.GetAttributes), kc.Item(store.Get)).Encode()[ttlv.HeaderSize:])
	}
	f.Fuzz(func(t *testing.T, body []byte) {
		message := ttlv.Item{Tag: ttlv.RequestMessage, Type: ttlv.TypeStructure, Value: body[:len(body)&^7]}.Encode()
		response, err := fx.conn.Exchange(message)
		if err != nil || !response.Has(ttlv.BatchItem) || bytes.Contains(response.Encode(), []byte("unexpected error")) {
			t.Fatalf("got %v, %v", response, err)
		}
	})
}
