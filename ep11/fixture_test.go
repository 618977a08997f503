package ep11_test

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit"
	"tumbler/cryptounit/mechanism"
	"tumbler/cryptounit/order"
	"tumbler/ep11"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/tests/testcluster"
)

var (
	officerPIN, userPIN, otherPIN = []byte("officer"), []byte("user"), []byte("other")
	yes, no                       = ck.Bool(true), ck.Bool(false)
	certificate                   = ck.Template{ck.CKA_CLASS: ck.Number(ck.CKO_CERTIFICATE), ck.CKA_CERTIFICATE_TYPE: ck.Number(0), ck.CKA_VALUE: {1}}

	aesECB, ecdsa = named("CKM_AES_ECB"), named("CKM_ECDSA_SHA256")
	block         = make([]byte, 16)
)

func named(name string) ck.Mechanism { return ck.Mechanism{Type: mechanism.Number(name)} }

// fixture is a cluster with one token. Its caller is a Manager, who has logged in as the token's
// user. A copy can have another caller or login.
type fixture struct {
	*ep11.Service
	t       *testing.T
	ctx     context.Context
	cluster *testcluster.Cluster
	node    *testcluster.Node
	kms     *kms.Service
	clock   *atomic.Int64 // how far the cluster's time is ahead

	caller kms.Caller
	token  fsm.ID
	login  ep11.Login
}

func newFixture(t *testing.T) fixture { return newFixtureAtLevel(t, fsm.FeatureLevel) }

func newFixtureAtLevel(t *testing.T, level uint32) fixture {
	t.Parallel()
	f := fixture{t: t, ctx: t.Context(), cluster: testcluster.New(t, testcluster.Options{FeatureLevel: level}), clock: new(atomic.Int64)}
	f.node = f.cluster.Nodes[0]
	f.cluster.RunAhead(f.clock)
	return f.restarted().withSecret(f.cluster.APIKey).inNewToken("first")
}

// restarted returns the fixture with new services, whose caches are empty.
func (f fixture) restarted() fixture {
	f.kms = f.node.NewKMS(kms.Config{RetryTimeout: time.Minute})
	f.Service = ep11.New(f.kms)
	return f
}

func (f fixture) withSecret(secret string) fixture {
	f.caller = f.cluster.SignIn(f.ctx, f.kms, secret)
	return f
}

// as returns the fixture with a new API key as its caller. The login stays that of the previous
// caller.
func (f fixture) as(grants ...fsm.Grant) fixture {
	_, secret := f.cluster.NewAPIKey(grants...)
	return f.withSecret(secret)
}

func (f fixture) inNewToken(label string) fixture {
	token, err := f.CreateToken(f.ctx, f.caller, ep11.NewToken{ID: kms.NewID(), Label: label, OfficerPIN: officerPIN, UserPIN: userPIN})
	f.check(err)
	f.token, f.login.Token = token.ID, kms.FormatID(token.ID)
	return f.loggedIn(ck.NormalUser, userPIN)
}

func (f fixture) loggedIn(user ck.User, pin []byte) fixture {
	f.t.Helper()
	ticket, err := f.Login(f.ctx, f.caller, f.login.Token, user, pin, kms.NewID())
	f.check(err)
	return f.withTicket(ticket)
}

func (f fixture) withTicket(ticket []byte) fixture {
	f.login.Ticket = ticket
	return f
}

func (f fixture) tryPIN(pin []byte) error {
	return second(f.Login(f.ctx, f.caller, f.login.Token, ck.NormalUser, pin, kms.NewID()))
}

func second[T any](_ T, err error) error { return err }

func (f fixture) check(errs ...error) {
	f.t.Helper()
	if err := errors.Join(errs...); err != nil {
		f.t.Fatal(err)
	}
}

// expect reports an error unless got is want, which may be nil.
func (f fixture) expect(what string, got, want error) {
	f.t.Helper()
	if !errors.Is(got, want) {
		f.t.Errorf("%s: got error %v, want %v", what, got, want)
	}
}

func (f fixture) use(do func(cryptounit.EP11) error) error {
	return f.Use(f.ctx, f.caller, kms.ActionEncrypt, "", do)
}

// heldKey returns a new AES key.
func (f fixture) heldKey() []byte {
	f.t.Helper()
	var key cryptounit.HeldKey
	f.check(f.use(func(u cryptounit.EP11) (err error) {
		key, err = u.Generate(named("CKM_AES_KEY_GEN"), ck.Template{ck.CKA_VALUE_LEN: ck.Number(32)})
		return err
	}))
	return key.Blob
}

func (f fixture) encrypt(key []byte) (ciphertext []byte, err error) {
	err = f.use(func(u cryptounit.EP11) (err error) {
		ciphertext, err = u.Single(ck.Encrypt, aesECB, key, block, nil)
		return err
	})
	return ciphertext, err
}

// begin returns the state of an encryption that has got one byte of block.
func (f fixture) begin(key []byte) (state []byte) {
	f.t.Helper()
	f.check(f.use(func(u cryptounit.EP11) (err error) {
		state, _, err = u.Begin(ck.Encrypt, aesECB, key, block[:1])
		return err
	}))
	return state
}

func (f fixture) finish(state []byte) (ciphertext []byte, err error) {
	err = f.use(func(u cryptounit.EP11) (err error) {
		ciphertext, err = u.Finish(ck.Encrypt, state, block[1:], nil)
		return err
	})
	return ciphertext, err
}

func (f fixture) create(n ep11.NewObject) (fsm.ID, error) {
	if n.ID == (fsm.ID{}) {
		n.ID = kms.NewID()
	}
	return n.ID, second(f.CreateObjects(f.ctx, f.caller, f.login, []ep11.NewObject{n}))
}

// store returns the id of a new object.
func (f fixture) store(blob []byte, attributes ck.Template) fsm.ID {
	f.t.Helper()
	id, err := f.create(ep11.NewObject{Blob: blob, Attributes: attributes})
	f.check(err)
	return id
}

func (f fixture) reference(object fsm.ID) []byte { return ck.Reference(object, f.login.Ticket) }

// useKey encrypts with the key of an object.
func (f fixture) useKey(object fsm.ID) error { return second(f.encrypt(f.reference(object))) }

func (f fixture) find(wanted ck.Template) (ep11.Page, error) {
	return f.FindObjects(f.ctx, f.caller, f.login, wanted, fsm.ID{})
}

func (f fixture) expectObjects(what string, want int) {
	f.t.Helper()
	if page, err := f.find(nil); err != nil || len(page.Objects) != want {
		f.t.Errorf("%s: found %d objects, want %d (%v)", what, len(page.Objects), want, err)
	}
}

func (f fixture) state() fsm.Cluster {
	view := f.cluster.View()
	defer view.Close()
	return view.Cluster()
}

// rotateUntil starts a rotation, and takes it to a state.
func (f fixture) rotateUntil(state fsm.RotationState, change func(*order.Order)) {
	f.t.Helper()
	f.cluster.Submit(order.Rotate, change)
	f.cluster.AdvanceTo(state)
}

// sweep lets the leader delete the blobs of purged keys.
func (f fixture) sweep() { f.cluster.Work(func(fsm.Rotation) bool { return false }) }

// beforeNextCommand calls do once, before the next command is proposed.
func (f fixture) beforeNextCommand(do func()) {
	f.node.BeforePropose.Set(func(fsm.Command) error {
		f.node.BeforePropose.Set(nil)
		do()
		return nil
	})
}
