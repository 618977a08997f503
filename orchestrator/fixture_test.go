package orchestrator_test

import (
	"errors"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"
	"time"

	"tumbler/api/rest"
	"tumbler/audit/audittest"
	"tumbler/fsm"
	"tumbler/keystore"
	"tumbler/keystore/external"
	"tumbler/kms"
	o "tumbler/orchestrator"
	"tumbler/tests/fixtures/daemon"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/localkms"
	"tumbler/tests/testcluster"
	"tumbler/tests/testcluster/services"
)

// fixture is an orchestrator on a cluster in memory, with one vault.
type fixture struct {
	t       *testing.T
	cluster *testcluster.Cluster
	kms     *kms.Service
	service *o.Service
	ahead   atomic.Int64 // how far the cluster's clock is ahead
	manager kms.Caller
	vault   string
	stop    func() // stops Service.Run
	labels  int
	stores  external.Settings
}

func newFixture(t *testing.T) *fixture {
	t.Helper()
	return newFixtureWith(t, nil)
}

// newFixtureWith returns a fixture whose nodes know these PKCS #11 modules.
func newFixtureWith(t *testing.T, modules map[string]string) *fixture {
	t.Helper()
	return newFixtureFor(t, external.Settings{PKCS11Modules: modules, AWSLag: time.Nanosecond})
}

// newFixtureFor returns a fixture whose nodes have these settings for keystores.
func newFixtureFor(t *testing.T, stores external.Settings) *fixture {
	t.Helper()
	stores.PlainHTTPOnLoopback = true
	f := &fixture{t: t, stores: stores, cluster: testcluster.New(t, testcluster.Options{})}
	f.cluster.RunAhead(&f.ahead)
	f.kms, f.service = f.servicesOf(0)
	f.stop = f.run(f.service)
	f.manager = f.signIn(fsm.Grant{Role: "Manager"})
	f.vault = kms.FormatID(f.must(o.Request{Action: kms.ActionCreateVault, Name: new("payments")}).Vault.ID)
	return f
}

// servicesOf returns the services of a node.
func (f *fixture) servicesOf(index int) (*kms.Service, *o.Service) {
	all := services.New(f.t, f.cluster.Nodes[index], services.Config{
		KMS:          kms.Config{TokenLifetime: 1000 * 24 * time.Hour, RetryTimeout: time.Minute},
		Orchestrator: o.Config{Open: external.Opener(f.stores), Wait: time.Minute, Lease: time.Minute},
	})
	return all.KMS, all.Orchestrator
}

func (f *fixture) run(service *o.Service) (stop func()) { return services.Distribute(f.t, service) }

func (f *fixture) check(err error) {
	f.t.Helper()
	if err != nil {
		f.t.Fatal(err)
	}
}

func (f *fixture) signIn(grants ...fsm.Grant) kms.Caller {
	f.t.Helper()
	_, secret := f.cluster.NewAPIKey(grants...)
	return f.cluster.SignIn(f.t.Context(), f.kms, secret)
}

// roleIn returns a caller with a role for one vault.
func (f *fixture) roleIn(vault string, role kms.Role) kms.Caller {
	id, _ := kms.ParseID(vault)
	return f.signIn(fsm.Grant{Role: string(role), Vault: id})
}

func (f *fixture) advance(d time.Duration) { f.ahead.Add(int64(d)) }

func (f *fixture) try(caller kms.Caller, r o.Request) error {
	_, err := f.service.Change(f.t.Context(), caller, r)
	return err
}

func (f *fixture) must(r o.Request) o.Result {
	f.t.Helper()
	result, err := f.service.Change(f.t.Context(), f.manager, r)
	f.check(err)
	return result
}

// on returns the request for an action on any edition of a record.
func on(action kms.Action, id fsm.ID) o.Request {
	return o.Request{Action: action, ID: kms.FormatID(id), ETag: "*"}
}

// addKeystore creates a keystore in the group with its name, and a template with its name that
// makes keys before their activation.
func (f *fixture) addKeystore(name string, fields o.KeystoreFields) *o.Keystore {
	f.t.Helper()
	fields.Groups = &[]string{name, "all"}
	store := f.must(o.Request{Action: kms.ActionCreateKeystore, ID: f.vault, Name: &name, Keystore: fields}).Keystore
	f.addTemplate(name, o.Target{Type: fields.Type, Group: name})
	return store
}

func (f *fixture) addTemplate(name string, targets ...o.Target) *o.Template {
	f.t.Helper()
	return f.must(o.Request{Action: kms.ActionCreateTemplate, ID: f.vault, Name: &name, Template: o.TemplateFields{Targets: &targets, State: new(o.PreActivation)}}).Template
}

var internal = o.KeystoreFields{Type: keystore.TypeKMS, Variant: keystore.VariantInternal}

func aws(server *localkms.Server) o.KeystoreFields {
	return o.KeystoreFields{Type: keystore.TypeAWS, Region: new("eu-west-2"), Endpoint: &server.URL, Credentials: &keystore.Credentials{ID: "id", Secret: "secret"}}
}

// otherCluster is a second cluster that serves /api/v2.
type otherCluster struct {
	fields  o.KeystoreFields
	disable func(alias string) error // as somebody would by hand
	isDown  atomic.Bool
	before  atomic.Pointer[func(*http.Request)] // is called before each request is served
}

func newOtherCluster(t *testing.T) *otherCluster {
	level.CI(t) // its import token needs an RSA key of 4096 bits
	cluster, other := testcluster.New(t, testcluster.Options{}), &otherCluster{}
	node := cluster.Nodes[0]
	service := node.NewKMS(kms.Config{Auditor: rest.Auditor{}, EnableAfter: 1, RestoreAfter: 1})
	log, _ := audittest.Open(t)
	handler, err := rest.New(rest.Config{Service: service, Audit: log, Timeout: time.Minute, RejectReason: func() *kms.Error {
		return map[bool]*kms.Error{true: kms.ErrUnavailable}[other.isDown.Load()]
	}})
	if err != nil {
		t.Fatal(err)
	}
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if before := other.before.Load(); before != nil {
			(*before)(r)
		}
		handler.ServeHTTP(w, r)
	}))
	t.Cleanup(server.Close)
	other.fields = o.KeystoreFields{
		Type: keystore.TypeKMS, Variant: keystore.VariantKeyProtect, Endpoint: &server.URL, Instance: new(kms.FormatID(testcluster.InstanceID)),
		Credentials: &keystore.Credentials{Secret: cluster.APIKey},
	}
	byHand := node.NewKMS(kms.Config{})
	caller := cluster.SignIn(t.Context(), byHand, cluster.APIKey)
	// On a busy machine the import token can take longer than the orchestrator waits for a
	// keystore.
	if _, err := byHand.CreateImportToken(t.Context(), caller, time.Hour, 500); err != nil {
		t.Fatal(err)
	}
	other.disable = func(alias string) error { return byHand.Disable(t.Context(), caller, alias) }
	return other
}

// newKey returns the request for a key of a template, with a new label.
func (f *fixture) newKey(template string) o.Request {
	f.labels++
	return o.Request{Action: kms.ActionCreateManagedKey, ID: f.vault, Name: new("key-" + kms.FormatID(testcluster.KeyID(f.labels))), Key: o.KeyFields{Template: template}}
}

// keyIn returns a new key of a template, in a state.
func (f *fixture) keyIn(template string, state o.State) *o.Key {
	f.t.Helper()
	key := f.must(f.newKey(template)).Key
	for _, action := range map[o.State][]kms.Action{
		o.Active: {kms.ActionActivateManagedKey}, o.Deactivated: {kms.ActionActivateManagedKey, kms.ActionDeactivateManagedKey}, o.Destroyed: {kms.ActionDestroyManagedKey},
	}[state] {
		key = f.must(on(action, key.ID)).Key
	}
	if !key.InSync() || key.State != state {
		f.t.Fatalf("the key is %s, and its copies are %+v", key.State, key.Copies)
	}
	return key
}

// waitForKey returns a key as soon as holds reports true for it.
func (f *fixture) waitForKey(id fsm.ID, what string, holds func(*o.Key) bool) *o.Key {
	f.t.Helper()
	ticker := time.NewTicker(5 * time.Millisecond)
	defer ticker.Stop()
	for start := time.Now(); ; <-ticker.C {
		key, err := f.service.Key(f.t.Context(), f.manager, kms.FormatID(id))
		if f.check(err); holds(key) {
			return key
		}
		daemon.Check(f.t)
		if time.Since(start) > time.Minute {
			f.t.Fatalf("waited in vain for %s: version %d is in use, and the copies are %+v", what, key.InUse, key.Copies)
		}
	}
}

// rootKey returns the key in the internal keystore.
func (f *fixture) rootKey(key *o.Key) (kms.Key, error) {
	return f.kms.Metadata(f.t.Context(), f.manager, key.Name)
}

func wantError(t *testing.T, err error, want *kms.Error) {
	t.Helper()
	if got := (*kms.Error)(nil); !errors.As(err, &got) || !got.Is(want) {
		t.Fatalf("the error is %v, want %s", err, want.Code)
	}
}

func errorOf[T any](_ T, err error) error { return err }
