package kmip_test

import (
	"sync/atomic"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/stretchr/testify/require"

	"tumbler/fsm"
	"tumbler/internal/format/ttlv"
	store "tumbler/internal/service/kmip"
	"tumbler/kms"
	kc "tumbler/tests/fixtures/kmipclient"
	"tumbler/tests/testcluster"
)

// fixture is a cluster with one adapter, and the client of that adapter. It calls the Service
// without a server. A copy can have another adapter, client or version.
type fixture struct {
	store.Service
	t       *testing.T
	cluster *testcluster.Cluster
	node    *testcluster.Node
	keys    *kms.Service
	ahead   *atomic.Int64 // how far the cluster's time is ahead
	audit   *testcluster.LastEvent

	adapter     store.Adapter
	client      store.Client
	minor, room int
	placeholder *string
}

// newFixture makes the test parallel. The adapter has the name "first".
func newFixture(t *testing.T) fixture { return newFixtureWith(t, testcluster.Options{}) }

func newFixtureWith(t *testing.T, options testcluster.Options) fixture {
	t.Parallel()
	c := testcluster.New(t, options)
	f := fixture{t: t, cluster: c, node: c.Nodes[0], ahead: new(atomic.Int64), audit: new(testcluster.LastEvent), minor: store.LatestMinor, room: 1 << 20}
	c.RunAhead(f.ahead)
	f.keys = f.node.NewKMS(kms.Config{Auditor: f.audit, RetryTimeout: time.Minute})
	f.Service = store.New(f.keys)
	return f.withAdapter("first")
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func errorOf[T any](_ T, err error) error { return err }

func (f fixture) advanceClock(by time.Duration) { f.ahead.Add(int64(by)) }

func (f fixture) manager() kms.Caller {
	return f.cluster.SignIn(f.t.Context(), f.keys, f.cluster.APIKey)
}

// withAdapter returns the fixture for a new adapter. Its root key has its name as an alias, and its
// client has the name "client".
func (f fixture) withAdapter(name string) fixture {
	must(f.keys.Create(f.t.Context(), f.manager(), kms.NewKey{Name: name, Aliases: []string{name}}))
	f.adapter = must(f.CreateAdapter(f.t.Context(), f.manager(), store.NewAdapter{Name: name, RootKey: name}))
	identity := newIdentity()
	must(f.AddCertificate(f.t.Context(), f.manager(), name, "client", identity.PEM))
	f.client, f.placeholder = store.NewClient(identity.Leaf), new(string)
	return f
}

func newIdentity() kc.Identity { return kc.NewIdentity("client", time.Now().AddDate(1, 0, 0)) }

func (f fixture) try(operation store.Operation, payload ...ttlv.Item) (ttlv.Item, error) {
	// As on a connection, the Service gets its own copy of the request.
	decoded := must(ttlv.Decode(ttlv.Structure(ttlv.RequestPayload, payload...).Encode()))
	request := store.Request{Operation: operation, Payload: decoded, Minor: f.minor, Room: f.room, Placeholder: f.placeholder}
	return f.Do(f.t.Context(), kms.Caller{}, f.client, request)
}

// do returns the response to an operation that must succeed.
func (f fixture) do(operation store.Operation, payload ...ttlv.Item) ttlv.Item {
	f.t.Helper()
	response, err := f.try(operation, payload...)
	require.NoError(f.t, err, operation.Action())
	return response
}

// refuses checks that an operation returns an error with a text in it, and changes nothing.
func (f fixture) refuses(want *kms.Error, text string, operation store.Operation, payload ...ttlv.Item) {
	f.t.Helper()
	before := f.node.Store.AppliedIndex()
	_, err := f.try(operation, payload...)
	require.ErrorIs(f.t, err, want, "%s, for which the error should say %q", operation.Action(), text)
	require.ErrorContains(f.t, err, text)
	require.Equal(f.t, before, f.node.Store.AppliedIndex(), "the operation has changed the state: %v", err)
}

// create returns the Unique Identifier of a new AES key.
func (f fixture) create(attributes ...ttlv.Item) ttlv.Item {
	f.t.Helper()
	return f.do(store.Create, kc.NewAESKey(attributes...)...).Field(ttlv.UniqueIdentifier)
}

func (f fixture) material(id ttlv.Item) []byte {
	f.t.Helper()
	return kc.Material(f.do(store.Get, id))
}

// attribute returns the first value of an attribute, or an absent item.
func (f fixture) attribute(id ttlv.Item, name string) ttlv.Item {
	f.t.Helper()
	return f.do(store.GetAttributes, id, ttlv.Text(ttlv.AttributeName, name)).Field(ttlv.Attribute).Field(ttlv.AttributeValue)
}

func (f fixture) counts() fsm.ObjectCounts {
	return must(f.Adapter(f.t.Context(), f.manager(), f.adapter.Name)).Objects
}

// onceBeforeProposal calls do before the next command is proposed, as if it happened at the same
// time.
func (f fixture) onceBeforeProposal(do func()) {
	f.node.BeforePropose.Set(func(fsm.Command) error {
		f.node.BeforePropose.Set(nil)
		do()
		return nil
	})
}

// editRecord changes a record on the node's disk.
func (f fixture) editRecord(id fsm.ID, edit func(*fsm.VaultRecord)) {
	f.node.EditStore(func(db *pebble.DB) error { return testcluster.EditRecord(db, append([]byte{'v'}, id[:]...), edit) })
}

// date returns an attribute with a time of the cluster.
func (f fixture) date(name string, fromNow time.Duration) ttlv.Item {
	return kc.Attribute(name, ttlv.Date(0, f.cluster.Now().Add(fromNow).Unix()))
}

func (f fixture) active() ttlv.Item { return f.date("Activation Date", 0) }

func idOf(id ttlv.Item) fsm.ID {
	parsed, _ := kms.ParseID(id.Text())
	return parsed
}

func enum(tag ttlv.Tag, n uint32) ttlv.Item { return ttlv.Enum(tag, n) }
func text(name, value string) ttlv.Item     { return kc.Attribute(name, ttlv.Text(0, value)) }
func flag(name string, is bool) ttlv.Item   { return kc.Attribute(name, ttlv.Boolean(0, is)) }
func algorithm(n uint32) ttlv.Item          { return kc.Attribute("Cryptographic Algorithm", enum(0, n)) }
func length(bits int) ttlv.Item             { return kc.Attribute("Cryptographic Length", ttlv.Integer(0, bits)) }
func data(b []byte) ttlv.Item               { return ttlv.Bytes(ttlv.Data, b) }

func parameters(fields ...ttlv.Item) ttlv.Item {
	return ttlv.Structure(ttlv.CryptographicParameters, fields...)
}

func revocation(code uint32, more ...ttlv.Item) ttlv.Item {
	return ttlv.Structure(ttlv.RevocationReason, append([]ttlv.Item{enum(ttlv.RevocationReasonCode, code)}, more...)...)
}

// Numbers of KMIP.
const (
	keyCompromise, superseded                            = 2, 5               // Revocation Reason Code
	tripleDES, aesKey, rsaKey, hmacSHA256, ecKey, chaCha = 2, 3, 4, 9, 26, 28 // Cryptographic Algorithm
	cbc, ecb, ctr, gcm                                   = 1, 2, 6, 9         // Block Cipher Mode
)
