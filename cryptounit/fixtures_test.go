package cryptounit

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// testSealer encrypts by inverting every bit, so that a test can see what the unit encrypted. If
// err is set, Seal and Open return it. onSeal, if set, is called with what Seal gets.
type testSealer struct {
	err    error
	onSeal func([]byte)
}

func (s *testSealer) Seal(b []byte) ([]byte, error) {
	if s.err != nil {
		return nil, s.err
	}
	if s.onSeal != nil {
		s.onSeal(b)
	}
	return invertBits(b), nil
}

func (s *testSealer) Open(b []byte) ([]byte, error) {
	if s.err != nil {
		return nil, s.err
	}
	return invertBits(b), nil
}

func invertBits(b []byte) []byte {
	f := bytes.Clone(b)
	for i := range f {
		f[i] ^= 0xff
	}
	return f
}

// administratorKeys returns the keys of four administrators.
func administratorKeys() []order.KeySigner { return cryptounittest.Keys(4) }

// testInstance is a set of crypto units with three administrators, of whom two must sign.
type testInstance struct {
	t              testing.TB
	units          []*Unit // unit n is units[n-1]
	configs        []Config
	sealer         *testSealer
	administrators order.Administrators
	cluster        order.ID
	instance       order.ID
	orderNumber    uint64 // number of the last order that draftOrder returned
	incarnation    uint64
	now            time.Time // time by which orders expire
}

// newTestInstance returns units that have administrators, but no master key. The recovery units
// have the highest numbers.
func newTestInstance(t testing.TB, operational, recovery int) *testInstance {
	t.Helper()
	c := newImprintInstance(t, operational, recovery)
	for _, u := range c.units {
		if err := u.SetAdministrators(c.administrators, c.signAdministrators(u, 2)); err != nil {
			t.Fatal(err)
		}
	}
	return c
}

// newImprintInstance returns units in imprint mode.
func newImprintInstance(t testing.TB, operational, recovery int) *testInstance {
	t.Helper()
	c := newUnopenedInstance(t, operational, recovery)
	for n := range c.units {
		c.open(uint32(n + 1))
	}
	return c
}

// newUnopenedInstance returns an instance with empty directories and no units yet.
func newUnopenedInstance(t testing.TB, operational, recovery int) *testInstance {
	t.Helper()
	c := &testInstance{
		t: t, sealer: &testSealer{}, cluster: order.ID{1}, instance: order.ID{2}, incarnation: 1,
		now: time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC),
	}
	c.administrators = newAdministrators(3, 2, 2)
	for i := range operational + recovery {
		role := order.Operational
		if i >= operational {
			role = order.Recovery
		}
		c.configs = append(c.configs, Config{
			Dir: t.TempDir(), Number: uint32(i + 1), Role: role, Sealer: c.sealer, Now: func() time.Time { return c.now },
		})
		c.units = append(c.units, nil)
	}
	t.Cleanup(func() {
		for _, u := range c.units {
			if u != nil {
				u.Close()
			}
		}
	})
	return c
}

// newAdministrators returns a list of the first people administrators, with a signature and a
// revocation threshold.
func newAdministrators(people int, signature, revocation uint32) order.Administrators {
	list := cryptounittest.NewAdministrators(0, administratorKeys()[:people]...).Administrators
	list.SignatureThreshold, list.RevocationThreshold = signature, revocation
	return list
}

func (c *testInstance) open(n uint32) {
	c.t.Helper()
	u, err := Open(c.configs[n-1])
	if err != nil {
		c.t.Fatal(err)
	}
	c.units[n-1] = u
}

// crash closes a unit and opens it again, as after a crash of its node.
func (c *testInstance) crash(n uint32) {
	c.t.Helper()
	c.units[n-1].Close()
	c.open(n)
}

func (c *testInstance) unit(n uint32) *Unit { return c.units[n-1] }

// signAdministrators returns the signatures of the first signers administrators, with which unit u
// in imprint mode accepts the list.
func (c *testInstance) signAdministrators(u *Unit, signers int) []order.Signature {
	return cryptounittest.SignAdministrators(&c.administrators, u.Status().Identity, administratorKeys()[:signers]...)
}

// draftOrder returns a valid order that names all units, and has the next number.
func (c *testInstance) draftOrder(kind order.Kind) *order.Order {
	c.t.Helper()
	c.orderNumber++
	digest, err := c.administrators.Digest()
	if err != nil {
		c.t.Fatal(err)
	}
	o := &order.Order{
		Kind: kind, Cluster: c.cluster, Incarnation: c.incarnation, Instance: c.instance, Number: c.orderNumber, Suite: order.SuiteHPKE,
		Administrators: digest, Policy: order.Online, Commit: order.Automatic, Activate: order.Automatic, RetiredKey: order.Keep,
		NotAfter: c.now.Add(time.Hour),
	}
	for _, u := range c.units {
		s := u.Status()
		if !s.Registers.CurrentPattern.IsZero() && kind != order.Init {
			o.CurrentPattern = s.Registers.CurrentPattern
		}
		o.Units = append(o.Units, order.UnitRef{Number: s.Number, Role: s.Role, Identity: s.Identity})
		if kind.StaysOpen() && s.Role == order.Recovery && o.Generator == 0 {
			o.Generator = s.Number
		}
	}
	return o
}

// signOrder signs an order with the keys of the first signers administrators.
func (c *testInstance) signOrder(o *order.Order, signers int) order.SignedOrder {
	return cryptounittest.SignOrder(o, administratorKeys()[:signers]...)
}

// signApproval signs an approval with the keys of the first signers administrators.
func (c *testInstance) signApproval(a order.Approval, signers int) order.SignedApproval {
	a.Cluster, a.Incarnation = c.cluster, 1
	return cryptounittest.SignApproval(a, administratorKeys()[:signers]...)
}

// orderRun is an order in progress, with its evidence so far.
type orderRun struct {
	*testInstance
	order     *order.Order
	evidence  order.Evidence
	envelopes map[uint32]order.Envelope // envelopes of the generator, by the number of the unit that can decrypt them
	// crashAfterSteps says that each unit crashes after each step, and takes the step again.
	crashAfterSteps bool
}

// startOrder drafts and signs an order. change, if set, changes the order before. No unit knows the
// order yet.
func (c *testInstance) startOrder(kind order.Kind, change func(*order.Order)) *orderRun {
	c.t.Helper()
	o := c.draftOrder(kind)
	if change != nil {
		change(o)
	}
	list, err := c.administrators.Encode()
	if err != nil {
		c.t.Fatal(err)
	}
	return &orderRun{
		testInstance: c, order: o, envelopes: map[uint32]order.Envelope{},
		evidence: order.Evidence{Order: c.signOrder(o, 2), Administrators: list},
	}
}

func (s *orderRun) digest() order.Digest { return s.evidence.Order.Digest() }

// takeStep lets a unit take a step, and adds its statement to the evidence.
func (s *orderRun) takeStep(n uint32, step func(*Unit) (order.SignedStatement, error)) *order.Statement {
	s.t.Helper()
	first := s.takeStepOnce(n, step)
	if s.crashAfterSteps && first.Kind != order.Ready {
		s.crash(n)
		again := s.takeStepOnce(n, step)
		if !first.SameExceptGeneration(again) || again.Generation <= first.Generation {
			s.t.Fatalf("unit %d signed the statement %v at generation %d, and after a crash %v at generation %d",
				n, first.Kind, first.Generation, again.Kind, again.Generation)
		}
	}
	return first
}

func (s *orderRun) takeStepOnce(n uint32, step func(*Unit) (order.SignedStatement, error)) *order.Statement {
	s.t.Helper()
	signed, err := step(s.unit(n))
	if err != nil {
		s.t.Fatalf("unit %d: %v", n, err)
	}
	statement, err := signed.Verify(s.unit(n).Status().Identity)
	if err != nil {
		s.t.Fatalf("unit %d: %v", n, err)
	}
	s.evidence.Statements = append(s.evidence.Statements, signed)
	return statement
}

// accept lets all units that take part accept the order. generate, load, commit and activate take
// the next steps.
func (s *orderRun) accept() *orderRun {
	s.t.Helper()
	for _, n := range s.order.Participants() {
		s.takeStep(n, func(u *Unit) (order.SignedStatement, error) { return u.Accept(s.evidence.Order) })
	}
	return s
}

func (s *orderRun) generate() *orderRun {
	s.t.Helper()
	s.takeStep(s.order.Generator, func(u *Unit) (order.SignedStatement, error) {
		statement, envelopes, err := u.Generate(&s.evidence)
		for _, e := range envelopes {
			s.envelopes[e.Unit] = e
		}
		return statement, err
	})
	return s
}

func (s *orderRun) load() *orderRun {
	s.t.Helper()
	for _, n := range s.order.Loaders() {
		s.takeStep(n, func(u *Unit) (order.SignedStatement, error) { return u.Load(&s.evidence, s.envelopes[n]) })
	}
	return s
}

func (s *orderRun) commit() *orderRun {
	s.t.Helper()
	for _, n := range s.order.Targets() {
		s.takeStep(n, func(u *Unit) (order.SignedStatement, error) { return u.Commit(&s.evidence) })
	}
	return s
}

func (s *orderRun) activate() *orderRun {
	s.t.Helper()
	for _, n := range s.order.Targets() {
		s.takeStep(n, func(u *Unit) (order.SignedStatement, error) { return u.Activate(&s.evidence) })
	}
	return s
}

// rotateUntilCommitted starts a rotation and returns when every unit has committed the new master
// key.
func (c *testInstance) rotateUntilCommitted() *orderRun {
	c.t.Helper()
	return c.startOrder(order.Rotate, nil).accept().generate().load().commit()
}

// currentPattern returns the pattern of the current master key of unit n.
func (c *testInstance) currentPattern(n uint32) masterkey.Pattern {
	return c.unit(n).Status().Registers.CurrentPattern
}

// keyHeader returns a header for the blob of key number i.
func (c *testInstance) keyHeader(i int, use Use, class order.Class) Header {
	return Header{
		Use: use, Class: class, Instance: c.instance, Key: order.ID{15: byte(i), 14: byte(i >> 8)}, Version: 1,
		Owner: "team", Attributes: []byte{1, 2},
	}
}

// generateBlob lets unit n generate a key of 32 bytes. It returns the blob under the current master
// key.
func (c *testInstance) generateBlob(n uint32, h Header) []byte {
	c.t.Helper()
	blobs, err := c.unit(n).GenerateKey(h, 32, c.currentPattern(n))
	if err != nil {
		c.t.Fatal(err)
	}
	return blobs[0]
}

// keyBlobFromHeader returns a KeyBlob that agrees with the header of the blob.
func keyBlobFromHeader(blob []byte) KeyBlob {
	h, err := ParseHeader(blob)
	if err != nil {
		return KeyBlob{Blob: blob}
	}
	return KeyBlob{Blob: blob, Key: h.Key, Version: h.Version, Attributes: h.Attributes}
}

// expectRejected fails the test unless step returns the error want and leaves the unit as it was.
func (c *testInstance) expectRejected(n uint32, want error, step func(*Unit) error) {
	c.t.Helper()
	before := c.unit(n).Status()
	err := step(c.unit(n))
	if !errors.Is(err, want) {
		c.t.Errorf("unit %d: got error %v, want %v", n, err, want)
	}
	after := c.unit(n).Status()
	if before.Generation != after.Generation || before.Registers != after.Registers ||
		before.LastOrder != after.LastOrder || before.OpenOrder != after.OpenOrder {
		c.t.Errorf("unit %d: a rejected step changed the unit from %+v to %+v", n, before, after)
	}
}

// newInitializedInstance returns units that share a master key. Only the first instance of each
// size runs an order of kind Init. Later ones copy the files of the first one, since P-521 is slow
// under the race detector.
func newInitializedInstance(t testing.TB, operational, recovery int) *testInstance {
	t.Helper()
	files, ok := initializedFiles.Load([2]int{operational, recovery})
	if !ok {
		c := newTestInstance(t, operational, recovery)
		c.startOrder(order.Init, nil).accept().generate().load().commit().activate()
		var made [][]byte
		for n := range c.units {
			made = append(made, mustReadFile(t, c.stateFilePath(uint32(n+1))))
		}
		initializedFiles.Store([2]int{operational, recovery}, made)
		return c
	}
	c := newUnopenedInstance(t, operational, recovery)
	c.orderNumber = 1 // the Init had number 1
	for n, file := range files.([][]byte) {
		if err := os.WriteFile(filepath.Join(c.configs[n].Dir, stateFileName), file, 0o600); err != nil {
			t.Fatal(err)
		}
		c.open(uint32(n + 1))
	}
	return c
}

// initializedFiles has the files of the units of the first instance of each size, for
// newInitializedInstance.
var initializedFiles sync.Map
