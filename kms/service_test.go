package kms_test

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/tests/testcluster"
)

var instance = testcluster.InstanceID

// testService has a Service on a node of a test cluster, and callers with different roles.
type testService struct {
	t                       *testing.T
	cluster                 *testcluster.Cluster
	node                    *testcluster.Node
	auditLog                *auditLog
	service                 *kms.Service
	clock                   *atomic.Int64 // the cluster's time, in nanoseconds since 1970
	manager, writer, reader kms.Caller
	purger                  kms.Caller
}

// newTestService returns a testService with a long RetryTimeout, since the machine may be busy.
func newTestService(t *testing.T) *testService {
	t.Helper()
	return newTestServiceWithTimeout(t, time.Minute)
}

// newTestServiceWithTimeout returns a testService with this RetryTimeout.
func newTestServiceWithTimeout(t *testing.T, retryTimeout time.Duration) *testService {
	t.Helper()
	c := newServiceWithoutCallers(t, testcluster.Options{}, kms.Config{RetryTimeout: retryTimeout})
	c.manager, c.writer, c.reader = c.signIn(kms.RoleManager), c.signIn(kms.RoleWriter), c.signIn(kms.RoleReader)
	c.purger = c.signIn(kms.RoleKeyPurge)
	return c
}

func newServiceWithoutCallers(t *testing.T, o testcluster.Options, config kms.Config) *testService {
	t.Helper()
	c := &testService{t: t, cluster: testcluster.New(t, o), auditLog: &auditLog{}, clock: &atomic.Int64{}}
	c.clock.Store(time.Date(2026, 5, 4, 3, 2, 1, 0, time.UTC).UnixNano())
	c.node = c.cluster.Nodes[0]
	c.cluster.Now = func() time.Time { return time.Unix(0, c.clock.Load()) }
	config.Auditor = c.auditLog
	c.service = c.node.NewKMS(config)
	return c
}

// startRotation starts a rotation of the master key, and returns when the rewrap begins.
func (c *testService) startRotation(policy order.Policy) {
	c.t.Helper()
	c.cluster.Submit(order.Rotate, func(o *order.Order) { o.Policy = policy })
	c.cluster.AdvanceTo(fsm.StateRewrapping)
}

// finishRotation completes the rotation. After that, no crypto unit has the previous master key.
func (c *testService) finishRotation() {
	c.t.Helper()
	c.cluster.AdvanceTo(fsm.StateComplete)
}

// zeroizeUnit removes the master key from the crypto unit of the service.
func (c *testService) zeroizeUnit() {
	c.t.Helper()
	unit := c.node.Unit.Status()
	approval := c.cluster.Administrators.SignApproval(order.Approval{
		Step: order.StepZeroize, Cluster: testcluster.ClusterID, Incarnation: 1, Unit: unit.Identity, Generation: unit.Generation,
	})
	if err := c.node.Unit.Zeroize(&approval); err != nil {
		c.t.Fatal(err)
	}
}

// editRecord changes a record on the node's disk, as an attacker could. prefix is the first byte of
// the record's key in the database.
func editRecord[Record any](c *testService, prefix byte, id fsm.ID, edit func(*Record)) {
	c.t.Helper()
	c.editStore(func(db *pebble.DB) error { return testcluster.EditRecord(db, append([]byte{prefix}, id[:]...), edit) })
}

// editStore changes the node's database. Then it proposes a command that changes nothing: the new
// index makes the service read records again instead of using its cache.
func (c *testService) editStore(edit func(*pebble.DB) error) {
	c.t.Helper()
	c.node.EditStore(edit)
	c.cluster.MustPropose(&fsm.SweepPurged{Limit: 1})
}

func (c *testService) advance(d time.Duration) { c.clock.Add(int64(d)) }

// beforeNextCommand lets the node call do before it proposes the next command.
func (c *testService) beforeNextCommand(do func()) {
	c.node.BeforePropose.Set(func(fsm.Command) error {
		c.node.BeforePropose.Set(nil)
		do()
		return nil
	})
}

// signIn returns a caller with a role for the whole instance.
func (c *testService) signIn(role kms.Role) kms.Caller {
	return c.signInWith(fsm.Grant{Role: string(role)})
}

func (c *testService) signInWith(grants ...fsm.Grant) kms.Caller {
	c.t.Helper()
	_, secret := c.cluster.NewAPIKey(grants...)
	return c.signInWithSecret(secret)
}

// signInWithSecret returns a caller with a token for an API key.
func (c *testService) signInWithSecret(secret string) kms.Caller {
	c.t.Helper()
	token, err := c.service.IssueToken(c.t.Context(), secret, kms.Caller{})
	if err != nil {
		c.t.Fatal(err)
	}
	return kms.Caller{Token: token.AccessToken, Instance: kms.FormatID(instance)}
}

func (c *testService) mustCreate(want kms.NewKey) kms.Key {
	c.t.Helper()
	if want.Name == "" {
		want.Name = "key"
	}
	key, err := c.service.Create(c.t.Context(), c.writer, want)
	if err != nil {
		c.t.Fatal(err)
	}
	return key
}

func (c *testService) mustWrap(key string, plaintext []byte, aad ...string) kms.Wrapped {
	c.t.Helper()
	wrapped, err := c.service.Wrap(c.t.Context(), c.reader, key, plaintext, aad)
	if err != nil {
		c.t.Fatal(err)
	}
	return wrapped
}

func (c *testService) mustUnwrap(key, ciphertext string, aad ...string) kms.Wrapped {
	c.t.Helper()
	out, err := c.service.Unwrap(c.t.Context(), c.reader, key, ciphertext, aad)
	if err != nil {
		c.t.Fatal(err)
	}
	return out
}

// list returns the keys of a page.
func (c *testService) list(caller kms.Caller, o kms.ListOptions) (keys []kms.Key, err error) {
	page, err := c.service.List(c.t.Context(), caller, o)
	if err != nil {
		return nil, err
	}
	defer page.Close()
	err = page.Each(func(key kms.Key) error {
		keys = append(keys, key)
		return nil
	})
	return keys, err
}

// tokenSigningKey returns the key that signs tokens.
func (c *testService) tokenSigningKey() fsm.Key { return c.systemKey("token-signing-key") }

func (c *testService) systemKey(name string) fsm.Key {
	c.t.Helper()
	view := c.cluster.View()
	defer view.Close()
	var keys []fsm.Key
	err := view.Keys(fsm.KeyFilter{Class: fsm.ClassSystem}, func(key fsm.Key) (bool, error) {
		if key.Metadata.Name == name {
			keys = append(keys, key)
		}
		return true, nil
	})
	if err != nil || len(keys) != 1 {
		c.t.Fatalf("there are %d system internal keys, error %v", len(keys), err)
	}
	return keys[0]
}

// wantError fails the test unless a client would see the error want. It ignores the cause of err,
// which clients do not see.
func wantError(t *testing.T, err error, want *kms.Error) {
	t.Helper()
	if got := (*kms.Error)(nil); !errors.As(err, &got) || !got.Is(want) {
		t.Fatalf("the error is %v, want %s", err, want.Code)
	}
}

// as returns the caller with this correlation id.
func as(caller kms.Caller, correlation string) kms.Caller {
	caller.CorrelationID = correlation
	return caller
}

func errorOf[T any](_ T, err error) error { return err }

// must fails the test if err is not nil.
func (c *testService) must(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

// metadata returns a key as a Reader of the instance sees it.
func (c *testService) metadata(idOrAlias string) kms.Key {
	c.t.Helper()
	key, err := c.service.Metadata(c.t.Context(), c.reader, idOrAlias)
	c.must(err)
	return key
}

// registrations returns the names of the selected resources.
func (c *testService) registrations(caller kms.Caller, key string, o kms.RegistrationOptions) (resources []string, err error) {
	page, _, err := c.service.Registrations(c.t.Context(), caller, key, o)
	for _, r := range page {
		resources = append(resources, r.Resource)
	}
	return resources, err
}

// BenchmarkWrap measures a wrap without the network.
func BenchmarkWrap(b *testing.B) {
	cluster := testcluster.New(b, testcluster.Options{})
	service := cluster.Nodes[0].NewKMS(kms.Config{})
	_, secret := cluster.NewAPIKey(fsm.Grant{Role: "Writer"})
	caller := cluster.SignIn(b.Context(), service, secret)
	key, err := service.Create(b.Context(), caller, kms.NewKey{Name: "bench"})
	if err != nil {
		b.Fatal(err)
	}
	b.RunParallel(func(p *testing.PB) {
		for p.Next() {
			if _, err := service.Wrap(b.Context(), caller, key.ID, []byte("a data key of 32 bytes, or so .."), nil); err != nil {
				b.Error(err)
				return
			}
		}
	})
}

// auditLog is an audit log in memory.
type auditLog struct {
	mu     sync.Mutex
	events []kms.Event
	err    error
}

// Record keeps the event.
func (a *auditLog) Record(_ context.Context, event kms.Event) error {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.err == nil {
		a.events = append(a.events, event)
	}
	return a.err
}

// setError sets the error that Record returns.
func (a *auditLog) setError(err error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.err = err
}

func (a *auditLog) last() kms.Event {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.events[len(a.events)-1]
}

func (a *auditLog) len() int {
	a.mu.Lock()
	defer a.mu.Unlock()
	return len(a.events)
}
