package main_test

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit"
	"tumbler/cryptounit/order"
	"tumbler/ep11"
	"tumbler/fsm"
	"tumbler/keystore"
	"tumbler/kms"
	"tumbler/orchestrator"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/testcluster"
	"tumbler/tests/testcluster/services"
)

var ownKeySeeds = flag.Uint64("own-key-seeds", 6, "number of clusters in TestOwnKeysWithFaults")

// TestOwnKeysWithFaults runs the real services through random rotations. The replacement of
// Tumbler's own keys crashes after any of its commands, and continues on any node. Calls of clients
// overtake its commands, and whole rotations overtake theirs.
func TestOwnKeysWithFaults(t *testing.T) {
	level.CI(t)
	level.WithoutRace(t)
	for seed := range *ownKeySeeds {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			w := newWorld(t, seed)
			for range 24 {
				if w.randomStep(); w.rng.IntN(2) == 0 { // the check itself can make new versions
					w.checkNothingIsLost()
				}
			}
			w.rotate()
			w.replace(w.nodes[1], -1)
			w.checkNothingIsLost()
			w.checkNothingOldIsLeft()
		})
		if t.Failed() {
			return // a call can retry for a minute before it fails
		}
	}
}

// world is a cluster whose first node serves clients, with all that they have got acknowledged.
type world struct {
	*servingNode
	model
	now     time.Time
	t       *testing.T
	rng     *rand.Rand
	cluster *testcluster.Cluster
	nodes   []*servingNode

	vault, store string
	rootKeys     []string
	managedKeys  []string
	apiKeys      []string
	held         []heldKey
	token        string // id of the PKCS #11 token
	pin          []byte
	credentials  string
	names        int
	presented    string // the last credentials that the keystore has got
}

type servingNode struct {
	node   *testcluster.Node
	kms    *kms.Service
	vaults *orchestrator.Service
	tokens *ep11.Service
}

func (*world) Record(context.Context, kms.Event) error { return nil }

// openKeystore only answers pings. No key is distributed in this test.
type openKeystore struct{ keystore.Keystore }

func (openKeystore) Ping(context.Context) error { return nil }
func (openKeystore) Close() error               { return nil }

func newWorld(t *testing.T, seed uint64) *world {
	w := &world{t: t, rng: rand.New(rand.NewPCG(seed, 0)), cluster: testcluster.New(t, testcluster.Options{}), pin: []byte("first"), credentials: "first"}
	w.now, w.apiKeys = time.Now().Truncate(time.Second), []string{w.cluster.APIKey}
	w.cluster.Now = func() time.Time { return w.now }
	for _, n := range w.cluster.Nodes {
		w.nodes = append(w.nodes, w.newServices(n))
	}
	w.servingNode = w.nodes[0]
	w.vault = kms.FormatID(w.change(orchestrator.Request{Action: kms.ActionCreateVault, Name: new("v")}).Vault.ID)
	w.store = kms.FormatID(w.change(orchestrator.Request{Action: kms.ActionCreateKeystore, ID: w.vault, Name: new("s"), Keystore: orchestrator.KeystoreFields{
		Type: keystore.TypeAWS, Region: new("eu-west-2"), Groups: &[]string{"g"}, Credentials: &keystore.Credentials{ID: "id", Secret: w.credentials},
	}}).Keystore.ID)
	w.change(orchestrator.Request{Action: kms.ActionCreateTemplate, ID: w.vault, Name: new("t"), Template: orchestrator.TemplateFields{
		Targets: &[]orchestrator.Target{{Type: keystore.TypeAWS, Group: "g"}}, State: new(orchestrator.PreActivation),
	}})
	id := kms.NewID()
	_, err := w.tokens.CreateToken(t.Context(), w.manager(), ep11.NewToken{ID: id, Label: "p", OfficerPIN: []byte("officer"), UserPIN: w.pin})
	w.check(err)
	w.token = kms.FormatID(id)
	w.stolen, w.exposed = map[string]bool{}, map[string]bool{w.token: true, w.store: true}
	return w
}

func (w *world) newServices(n *testcluster.Node) *servingNode {
	open := func(_ keystore.Connection, c keystore.Credentials) (keystore.Keystore, error) {
		w.presented = c.Secret
		return openKeystore{}, nil
	}
	const lifetime = 10000 * time.Hour // whoever has the token key can choose any expiry
	all := services.New(w.t, n, services.Config{
		KMS:          kms.Config{Auditor: w, RetryTimeout: time.Minute, TokenLifetime: lifetime},
		Orchestrator: orchestrator.Config{Open: open},
	})
	return &servingNode{n, all.KMS, all.Orchestrator, all.EP11}
}

func (w *world) check(errs ...error) {
	w.t.Helper()
	if err := errors.Join(errs...); err != nil {
		w.t.Fatal(err)
	}
}

func (w *world) signIn(secret string) kms.Caller {
	return kms.Caller{Token: secret, TakesAPIKey: true, Instance: kms.FormatID(testcluster.InstanceID)}
}

func (w *world) manager() kms.Caller { return w.signIn(w.cluster.APIKey) }

func (w *world) change(r orchestrator.Request) orchestrator.Result {
	w.t.Helper()
	r.NoWait, r.ETag = true, "*"
	result, err := w.vaults.Change(w.t.Context(), w.manager(), r)
	w.check(err)
	return result
}

func (w *world) randomStep() {
	other := w.nodes[1+w.rng.IntN(len(w.nodes)-1)]
	switch w.rng.IntN(6) {
	case 0:
		w.rotate()
	case 1:
		before := w.retirement()
		w.cluster.Submit(order.Rotate, func(o *order.Order) { o.RetiredKey = order.AfterBreakIn })
		w.cluster.AdvanceTo(fsm.StateRewrapping)
		w.replace(other, -1)
		w.cluster.MustPropose(w.cluster.CancelOrder())
		if w.cluster.AdvanceTo(fsm.StateCancelled); w.retirement().Cutover != before.Cutover || w.retirement().BreakIn != before.BreakIn {
			w.t.Fatalf("a cancelled rotation changed the retirement from %+v to %+v", before, w.retirement())
		}
	case 2, 3:
		w.replace(other, w.rng.IntN(8))
	case 4:
		w.beforeNextCommand(func() {
			w.rotate()
			w.replace(other, -1)
		})
		fallthrough
	default:
		w.call()
	}
}

func (w *world) rotate() {
	policy := []order.RetiredKeyPolicy{order.Keep, order.AfterBreakIn}[w.rng.IntN(2)]
	w.cluster.Submit(order.Rotate, func(o *order.Order) { o.RetiredKey = policy })
	w.cluster.AdvanceTo(fsm.StateComplete)
	w.noteCutover(policy)
}

func (w *world) retirement() fsm.Retirement {
	view := w.cluster.View()
	defer view.Close()
	return view.Retirement()
}

var errCrash = errors.New("the node crashes")

// replace lets a node work on the replacement. Unless commands is negative, clients call meanwhile,
// and the node crashes after that many commands.
func (w *world) replace(s *servingNode, commands int) {
	s.node.BeforePropose.Set(func(fsm.Command) error {
		if commands == 0 {
			return errCrash
		}
		if commands--; commands >= 0 && w.rng.IntN(2) == 0 {
			w.call()
		}
		return nil
	})
	defer s.node.BeforePropose.Set(nil)
	if err := s.kms.ReplaceOwnKeys(w.t.Context(), s.tokens.RehashPINs, s.vaults.ReplaceKEKs); !errors.Is(err, errCrash) {
		w.check(err)
		w.replaced = w.replaced || !w.cluster.Rotation().State.Open()
		w.noteLockout()
	}
}

var asManager = []kms.Grant{{Role: kms.RoleManager}}

// call makes a random change as a client.
func (w *world) call() {
	w.names++
	ctx, name, lockout := w.t.Context(), fmt.Sprint("name-", w.names), w.lockout
	switch w.rng.IntN(7) {
	case 0:
		key, err := w.kms.Create(ctx, w.manager(), kms.NewKey{Name: name})
		w.check(err)
		w.rootKeys = append(w.rootKeys, key.ID)
		w.noteSecret(key.ID, lockout, false)
	case 1:
		before := w.retirement().BreakIn
		_, secret, err := w.kms.CreateAPIKey(ctx, w.manager(), name, asManager)
		if !errors.Is(err, fsm.ErrOwnKeyChanged) || w.retirement().BreakIn == before { // a break-in has ended the caller's token too
			w.check(err)
			w.noteAPIKey(secret, w.cluster.APIKey)
		}
	case 2:
		_, err := w.tokens.SetPIN(ctx, w.manager(), "p", ck.NormalUser, w.pin, ep11.PINChange{Request: kms.NewID(), New: []byte(name)})
		w.check(err)
		w.pin = []byte(name)
		w.noteSecret(w.token, lockout, false)
	case 3:
		w.credentials = name
		w.change(orchestrator.Request{Action: kms.ActionUpdateKeystore, ID: w.store, Keystore: orchestrator.KeystoreFields{Credentials: &keystore.Credentials{ID: "id", Secret: name}}})
		w.noteSecret(w.store, lockout, false)
	case 4:
		w.check(w.kms.CreateKeyRing(ctx, w.manager(), name))
	default:
		key := w.change(orchestrator.Request{Action: kms.ActionCreateManagedKey, ID: w.vault, Name: &name, Key: orchestrator.KeyFields{Template: "t"}}).Key
		w.managedKeys = append(w.managedKeys, kms.FormatID(key.ID))
		isExposed, isKnown := w.exposed[w.store] // the key may go to that keystore
		if isKnown {
			w.noteSecret(kms.FormatID(key.ID), lockout, isExposed)
		}
	}
}

func (w *world) checkNothingIsLost() {
	ctx := w.t.Context()
	for _, id := range w.rootKeys {
		_, err := w.kms.Wrap(ctx, w.manager(), id, []byte("secret"), nil)
		w.check(err)
	}
	for _, secret := range w.apiKeys {
		_, err := w.kms.Identify(ctx, w.signIn(secret), kms.ActionLookupToken)
		w.check(err)
	}
	for _, id := range w.managedKeys {
		w.checkManagedKey(id)
	}
	_, err := w.tokens.Login(ctx, w.manager(), "p", ck.NormalUser, w.pin, kms.NewID())
	w.presented = ""
	_, _, failed := w.vaults.KeystoreHealth(ctx, w.manager(), w.store)
	if w.check(err, failed); w.presented != w.credentials {
		w.t.Fatalf("the keystore got the credentials %q, want %q", w.presented, w.credentials)
	}
}

// checkManagedKey checks that the KEK which the record names opens a managed key.
func (w *world) checkManagedKey(id string) {
	key, err := w.vaults.Key(w.t.Context(), w.manager(), id)
	c, failed := w.kms.BeginOwn(w.t.Context(), true)
	w.check(err, failed)
	defer c.End()
	record, err := c.View().VaultRecord(key.ID)
	w.check(err, c.WithKEKVersions(key.Vault, []uint32{max(1, record.KeyVersion)}, func(keks []cryptounit.KeyBlob) error {
		hidden, err := c.Unit().OpenManagedKey(keks[0], cryptounit.ManagedKey{Key: key.ID, Version: 1, Sealed: key.Versions[0].Sealed})
		hidden.Erase()
		return err
	}))
}

func (w *world) checkNothingOldIsLeft() {
	view := w.cluster.View()
	defer view.Close()
	r := view.Retirement()
	if r.Replacing() || r.IsRetagging() || r.VaultsLeft != 0 || r.Untagged != 0 {
		w.t.Errorf("the retirement is %+v", r)
	}
	vault, _ := kms.ParseID(w.vault)
	if kek, err := view.Key(vault); err != nil || slices.ContainsFunc(kek.Versions, r.Cutover.Exposes) {
		w.t.Errorf("the KEK has the versions %+v, and the first new blob is %d (%v)", kek.Versions, r.Cutover.FirstBlob, err)
	}
}
