package kmip_test

import (
	"context"
	"crypto/tls"
	"errors"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/api/kmip"
	"tumbler/audit"
	"tumbler/audit/audittest"
	"tumbler/fsm"
	"tumbler/internal/format/ttlv"
	"tumbler/internal/service/call"
	kmipstore "tumbler/internal/service/kmip"
	"tumbler/kms"
	"tumbler/overload"
	"tumbler/tests/fixtures/authority"
	"tumbler/tests/fixtures/kmipclient"
	"tumbler/tests/testcluster"
)

// fixture is a server with one adapter, and a connection of its client. A copy can have another
// adapter or connection.
type fixture struct {
	t          testing.TB
	cluster    *testcluster.Cluster
	keys       *kms.Service // for calls of people, without an audit log
	store      kmipstore.Service
	server     *kmip.Server
	clock      *atomic.Int64 // how far the cluster's time is ahead
	closeAudit func() error
	auditDir   string
	address    string
	ca         *authority.CA

	adapter  kmipstore.Adapter
	identity kmipclient.Identity
	conn     *kmipclient.Conn
}

func newFixture(t testing.TB, changes ...func(*kmip.Server)) fixture {
	if t, ok := t.(*testing.T); ok {
		t.Parallel()
	}
	f := fixture{t: t, cluster: testcluster.New(t, testcluster.Options{}), clock: new(atomic.Int64), ca: authority.New(t), auditDir: t.TempDir()}
	f.cluster.RunAhead(f.clock)
	log := audit.Open(audit.Config{Dir: f.auditDir, Unit: audittest.NewUnit(), Node: 1, MaxFileSize: 1 << 20, MaxFileAge: time.Hour})
	f.closeAudit = sync.OnceValue(log.Close)
	t.Cleanup(func() { f.check(f.closeAudit()) })
	node := f.cluster.Nodes[0]
	config := kms.Config{EnableAfter: time.Nanosecond}
	f.keys = node.NewKMS(config)
	f.store, config.Auditor = kmipstore.New(f.keys), call.Auditor{}
	f.server = kmip.New(kmip.Config{
		KMS: node.NewKMS(config), Audit: log, Requests: overload.NewRequestLimiter(), Logger: hclog.NewNullLogger(),
		RejectReason: func() *kms.Error { return nil },
		OnCall: func(action kms.Action, status int, _ time.Duration) {
			if status == 500 {
				t.Errorf("%s has failed unexpectedly", action)
			}
		},
	})
	for _, change := range changes {
		change(f.server)
	}
	pairs := testcluster.NodeTLS(t, f.ca).Certificates
	port := testcluster.Listen(t, kmip.TLSConfig(func() []tls.Certificate { return pairs }))
	go f.server.Serve(port)
	t.Cleanup(func() { f.server.Close(time.Minute) })
	f.address = port.Addr().String()
	return f.withAdapter("first")
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func (f fixture) check(errs ...error) {
	if err := errors.Join(errs...); err != nil {
		f.t.Helper()
		f.t.Fatal(err)
	}
}

func (f fixture) callerWith(secret string) kms.Caller {
	return f.cluster.SignIn(f.t.Context(), f.keys, secret)
}

func (f fixture) manager() kms.Caller { return f.callerWith(f.cluster.APIKey) }

// withAdapter returns the fixture for a new adapter. Its root key has its name as an alias.
func (f fixture) withAdapter(name string) fixture {
	must(f.keys.Create(f.t.Context(), f.manager(), kms.NewKey{Name: name, Aliases: []string{name}}))
	f.adapter = must(f.store.CreateAdapter(f.t.Context(), f.manager(), kmipstore.NewAdapter{Name: name, RootKey: name}))
	f.identity = kmipclient.NewIdentity(name, time.Now().AddDate(1, 0, 0))
	must(f.store.AddCertificate(f.t.Context(), f.manager(), name, "client", f.identity.PEM))
	return f.reconnected()
}

func (f fixture) reconnected() fixture {
	conn := must(kmipclient.Dial(f.address, f.ca.Pool(), f.identity))
	f.t.Cleanup(func() { _ = conn.Close() })
	f.conn = conn
	return f
}

func (f fixture) inVersion(minor int) fixture {
	f = f.reconnected()
	f.conn.Minor = minor
	return f
}

// do returns the payload of an operation that must succeed.
func (f fixture) do(operation kmipstore.Operation, payload ...ttlv.Item) ttlv.Item {
	f.t.Helper()
	response, err := f.conn.Do(operation, payload...)
	if err != nil {
		f.t.Fatalf("%s: %v", operation.Action(), err)
	}
	return response
}

// fails checks that an operation fails with a reason, and with a text in its message.
func (f fixture) fails(reason uint32, text string, operation kmipstore.Operation, payload ...ttlv.Item) {
	f.t.Helper()
	_, err := f.conn.Do(operation, payload...)
	f.isFailure(err, reason, text)
}

func (f fixture) isFailure(err error, reason uint32, text string) {
	f.t.Helper()
	if failure, ok := errors.AsType[*kmipclient.Failure](err); !ok || failure.Reason != reason || !strings.Contains(failure.Message, text) {
		f.t.Errorf("got %v, want the reason 0x%02X with %q", err, reason, text)
	}
}

func (f fixture) is(err, want error) {
	f.t.Helper()
	if !errors.Is(err, want) {
		f.t.Errorf("got %v, want %v", err, want)
	}
}

// create returns the Unique Identifier of a new AES key.
func (f fixture) create(attributes ...ttlv.Item) ttlv.Item {
	f.t.Helper()
	return f.do(kmipstore.Create, kmipclient.NewAESKey(attributes...)...).Field(ttlv.UniqueIdentifier)
}

func (f fixture) createActive() ttlv.Item {
	f.t.Helper()
	return f.do(kmipstore.Activate, f.create()).Field(ttlv.UniqueIdentifier)
}

func (f fixture) material(id ttlv.Item) []byte {
	f.t.Helper()
	return kmipclient.Material(f.do(kmipstore.Get, id))
}

// attribute returns the first value of an attribute.
func (f fixture) attribute(id ttlv.Item, name string) ttlv.Item {
	f.t.Helper()
	return f.do(kmipstore.GetAttributes, id, ttlv.Text(ttlv.AttributeName, name)).Field(ttlv.Attribute).Field(ttlv.AttributeValue)
}

func (f fixture) state(id ttlv.Item) kmipstore.State {
	f.t.Helper()
	return kmipstore.State(f.attribute(id, "State").Enum())
}

func (f fixture) maintain() {
	f.t.Helper()
	f.check(f.store.Maintain(f.t.Context(), func(_ kms.Action, _ fsm.ID, _ string, change func(context.Context) error) error {
		return change(f.t.Context())
	}))
}

func enum(tag ttlv.Tag, n uint32) ttlv.Item { return ttlv.Enum(tag, n) }

func text(name, value string) ttlv.Item { return kmipclient.Attribute(name, ttlv.Text(0, value)) }

func date(name string, fromNow time.Duration) ttlv.Item {
	return kmipclient.Attribute(name, ttlv.Date(0, time.Now().Add(fromNow).Unix()))
}

func revocation(code uint32) ttlv.Item {
	return ttlv.Structure(ttlv.RevocationReason, enum(ttlv.RevocationReasonCode, code))
}

const keyCompromise, superseded = 2, 5
