package order_test

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/sha256"
	"crypto/sha512"
	"crypto/x509"
	"fmt"
	"sync"
	"testing"
	"time"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// The tests use units 1 to 3, which are operational, units 4 and 5, which are recovery units, and
// four administrators. All keys are fixed, so that the golden files do not change.
var (
	cluster  = order.ID{0xc1, 15: 0x01}
	instance = order.ID{0x1a, 15: 0x02}
	keyA     = patternOf('A') // pattern of the current master key
	keyB     = patternOf('B') // pattern of the new master key
	keyC     = patternOf('C') // pattern of a retired key
)

// patternOf returns the pattern of the master key that consists of the letter.
func patternOf(letter byte) masterkey.Pattern {
	key := make([]byte, masterkey.Size)
	for i := range key {
		key[i] = letter
	}
	return masterkey.PatternOf(key)
}

func unitKey(number uint32) ed25519.PrivateKey {
	seed := sha256.Sum256(fmt.Appendf(nil, "unit %d", number))
	return ed25519.NewKeyFromSeed(seed[:])
}

func unitIdentity(number uint32) order.Identity {
	return order.Identity(unitKey(number).Public().(ed25519.PublicKey))
}

// signAs returns a function that signs with the key of a unit.
func signAs(number uint32) func([]byte) []byte {
	return func(message []byte) []byte { return ed25519.Sign(unitKey(number), message) }
}

func units(numbers ...uint32) []order.UnitRef {
	refs := make([]order.UnitRef, len(numbers))
	for i, n := range numbers {
		role := order.Operational
		if n > 3 {
			role = order.Recovery
		}
		refs[i] = order.UnitRef{Number: n, Role: role, Identity: unitIdentity(n)}
	}
	return refs
}

// keys has the key of each person by name. The keys are made only once, since P-521 is slow under
// the race detector.
var keys sync.Map

// person is an administrator whose key is derived from the name. Signatures are deterministic (RFC
// 6979).
type person struct {
	name string
	key  *ecdsa.PrivateKey
}

func newPerson(t testing.TB, name string) person {
	t.Helper()
	if known, ok := keys.Load(name); ok {
		return person{name, known.(*ecdsa.PrivateKey)}
	}
	d := sha512.Sum512([]byte(name))
	scalar := append([]byte{0, 0}, d[:]...)
	key, err := ecdsa.ParseRawPrivateKey(elliptic.P521(), scalar)
	if err != nil {
		t.Fatal(err)
	}
	keys.Store(name, key)
	return person{name, key}
}

func (p person) Public() *ecdsa.PublicKey { return &p.key.PublicKey }

func (p person) SignMessage(message []byte) ([]byte, error) {
	digest := sha512.Sum512(message)
	return p.key.Sign(nil, digest[:], crypto.SHA512)
}

func (p person) administrator(t testing.TB) order.Administrator {
	t.Helper()
	der, err := x509.MarshalPKIXPublicKey(p.Public())
	if err != nil {
		t.Fatal(err)
	}
	return order.Administrator{Name: p.name, Key: der}
}

func (p person) ski(t testing.TB) order.SKI {
	t.Helper()
	return must(order.SKIOf(p.Public()))(t)
}

func people(t testing.TB) []person {
	t.Helper()
	return []person{newPerson(t, "Ada"), newPerson(t, "Blaise"), newPerson(t, "Charles"), newPerson(t, "Dénes")}
}

// newAdministrators returns a list of the first n people, with a signature and a revocation
// threshold.
func newAdministrators(t testing.TB, n int, signature, revocation uint32) *order.Administrators {
	t.Helper()
	list := &order.Administrators{SignatureThreshold: signature, RevocationThreshold: revocation}
	for _, p := range people(t)[:n] {
		list.List = append(list.List, p.administrator(t))
	}
	return list
}

// must returns v, or ends the test if err is not nil.
func must[T any](v T, err error) func(testing.TB) T {
	return func(t testing.TB) T {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return v
	}
}

func administratorsDigest(t testing.TB) order.Digest {
	return must(newAdministrators(t, 3, 2, 2).Digest())(t)
}

// newOrder returns a valid order of a kind.
func newOrder(t testing.TB, kind order.Kind) *order.Order {
	t.Helper()
	o := &order.Order{
		Kind: kind, Cluster: cluster, Incarnation: 1, Instance: instance, Number: 7, CurrentPattern: keyA,
		Units: units(1, 2, 3, 4, 5), Suite: order.SuiteHPKE, Administrators: administratorsDigest(t),
		Policy: order.Restricted, Commit: order.Automatic, Activate: order.Automatic, RetiredKey: order.Keep,
		NotAfter: time.Date(2031, 2, 3, 4, 5, 6, 0, time.UTC),
	}
	s := &o.Subject
	switch kind {
	case order.Init:
		o.Generator, o.CurrentPattern = 4, masterkey.Pattern{}
	case order.Rotate:
		o.Generator = 4
	case order.Recover:
		o.Generator, s.Pattern, s.Units = 4, keyA, units(2, 5)
	case order.Enroll:
		o.Units, s.Units = units(1, 2, 4, 5), units(3)
	case order.Unenroll:
		s.Units = units(3)
	case order.ChangeAdministrators:
		s.Administrators = must(newAdministrators(t, 4, 3, 2).Encode())(t)
	case order.Quarantine:
		s.Order, s.OrderNumber = rotateDigest(t), 7
		s.Blobs = []order.BlobRef{
			{Number: 17, Class: order.KMS, Digest: sha256.Sum256([]byte("blob 17"))},
			{Number: 1_000_000, Class: order.SystemInternal, Digest: sha256.Sum256([]byte("blob 1000000"))},
		}
	case order.Restore:
		s.Backup, s.Incarnation, s.Units = sha256.Sum256([]byte("archive")), 2, units(6)
	case order.DestroyRetiredKey:
		s.Pattern = keyC
	case order.Cancel:
		s.Order, s.OrderNumber = rotateDigest(t), 7
	case order.GrantAPIKey:
		s.APIKey = must(testAPIKey().Encode())(t)
	case order.Standing, order.EndStanding: // these have no sample here
	}
	if kind == order.Cancel || kind == order.Quarantine {
		o.Number = 8
	}
	return o
}

func testAPIKey() *order.APIKey {
	return &order.APIKey{ID: instance, Hash: sha256.Sum256([]byte("secret")), Name: "emergency"}
}

func kinds() []order.Kind {
	return []order.Kind{
		order.Init, order.Rotate, order.Recover, order.Enroll, order.Unenroll, order.ChangeAdministrators, order.Quarantine,
		order.Restore, order.DestroyRetiredKey, order.Cancel, order.GrantAPIKey,
	}
}

func newSignedOrder(t testing.TB, o *order.Order, by ...person) *order.SignedOrder {
	t.Helper()
	s := &order.SignedOrder{Order: must(o.Encode())(t)}
	for _, p := range by {
		if err := s.Sign(p); err != nil {
			t.Fatal(err)
		}
	}
	return s
}

func rotateDigest(t testing.TB) order.Digest {
	t.Helper()
	return newSignedOrder(t, newOrder(t, order.Rotate)).Digest()
}

// importerKey returns bytes that look like an importer key of a unit for SuiteHPKE.
func importerKey(unit uint32) []byte {
	key := make([]byte, order.SuiteHPKE.ImporterKeySize())
	for i := range key {
		key[i] = byte(i) ^ byte(unit)
	}
	return key
}

// envelopeNames returns references to envelopes for the given units.
func envelopeNames(numbers ...uint32) []order.EnvelopeRef {
	var names []order.EnvelopeRef
	for _, n := range numbers {
		names = append(names, order.EnvelopeRef{Unit: n, Digest: sha256.Sum256(fmt.Appendf(nil, "envelope for %d", n))})
	}
	return names
}

func statementKinds() []order.StatementKind {
	return []order.StatementKind{
		order.ReportOnly, order.Ready, order.Generated, order.Loaded, order.Committed, order.Verified, order.Activated,
		order.Cleared, order.CannotDecrypt,
	}
}

// newStatement returns a valid statement by a unit about the rotation of newOrder.
func newStatement(t testing.TB, kind order.StatementKind, unit uint32) *order.Statement {
	t.Helper()
	s := &order.Statement{Kind: kind, Cluster: cluster, Incarnation: 1, Order: rotateDigest(t), Unit: unit, Generation: 40 + uint64(kind)}
	report := &order.Report{
		Role: units(unit)[0].Role, Instance: instance, Administrators: must(newAdministrators(t, 3, 2, 2).Encode())(t), LastOrder: 7,
		OpenOrder: s.Order, Retired: 1,
		Registers: masterkey.Registers{Current: masterkey.CurrentRegisterValid, CurrentPattern: keyA, New: masterkey.NewRegisterEmpty},
	}
	switch kind {
	case order.ReportOnly:
		s.Order, s.Report = order.Digest{}, report
	case order.Ready:
		s.Report, s.ImporterKey = report, importerKey(unit)
	case order.Generated:
		s.Pattern, s.Envelopes = keyB, envelopeNames(1, 2, 3, 5)
	case order.Loaded, order.Committed, order.Activated:
		s.Pattern = keyB
	case order.Verified:
		s.Verification = &order.Verification{Partition: 2, Pass: 1, LastBlob: 3000, Counts: order.Counts{0, 1000, 0}}
	case order.Cleared:
	case order.CannotDecrypt:
		s.Blob = &order.BlobRef{Number: 17, Class: order.KMS, Digest: sha256.Sum256([]byte("blob 17"))}
	}
	return s
}

func newSignedStatement(t testing.TB, s *order.Statement) *order.SignedStatement {
	t.Helper()
	return must(order.SignStatement(s, unitIdentity(s.Unit), signAs(s.Unit)))(t)
}

func newApproval(t testing.TB, step order.Step) *order.Approval {
	t.Helper()
	a := &order.Approval{Step: step, Cluster: cluster, Incarnation: 1}
	if step == order.StepClearCurrent || step == order.StepZeroize {
		a.Unit, a.Generation = unitIdentity(3), 52
	} else {
		a.Order, a.Pattern = rotateDigest(t), keyB
	}
	return a
}

func newSignedApproval(t testing.TB, a *order.Approval, by ...person) *order.SignedApproval {
	t.Helper()
	s := &order.SignedApproval{Approval: must(a.Encode())(t)}
	for _, p := range by {
		if err := s.Sign(p); err != nil {
			t.Fatal(err)
		}
	}
	return s
}

func newEnvelopeContext(t testing.TB) *order.EnvelopeContext {
	t.Helper()
	return &order.EnvelopeContext{
		Cluster: cluster, Order: rotateDigest(t), Source: unitIdentity(4), Target: unitIdentity(2), ImporterKey: importerKey(2), Pattern: keyB,
	}
}

// newEnvelope returns the envelope with which unit 4 sends a master key to unit 2.
func newEnvelope(t testing.TB) *order.Envelope {
	t.Helper()
	e := &order.Envelope{Suite: order.SuiteHPKE, Order: rotateDigest(t), Unit: 2, Source: unitIdentity(4), Sealed: importerKey(9)[:1168]}
	if err := e.SignAsUnit(must(newEnvelopeContext(t).Info())(t), signAs(4)); err != nil {
		t.Fatal(err)
	}
	return e
}

func newPartContext(t testing.TB) *order.EnvelopeContext {
	t.Helper()
	c := newEnvelopeContext(t)
	c.Source, c.Pattern, c.Part = people(t)[0].ski(t), masterkey.Pattern{}, 1
	return c
}

// newPart returns the envelope with which the first administrator sends part 1 of a master key to
// unit 2.
func newPart(t testing.TB) *order.Envelope {
	t.Helper()
	e := newEnvelope(t)
	e.Part, e.Source = 1, people(t)[0].ski(t)
	if err := e.SignAsAdministrator(must(newPartContext(t).Info())(t), people(t)[0]); err != nil {
		t.Fatal(err)
	}
	return e
}

// newPartReply returns the reply of unit 3 to the custodian of part 1. The unit also has part 3,
// and waits for part 2.
func newPartReply(t testing.TB) *order.PartReply {
	t.Helper()
	return &order.PartReply{Cluster: cluster, Incarnation: 1, Order: rotateDigest(t), Unit: 3, Part: 1, Pattern: keyB, Waiting: []uint32{1, 3}}
}

func newSignedPartReply(t testing.TB, p *order.PartReply) *order.SignedPartReply {
	t.Helper()
	return must(order.SignPartReply(p, unitIdentity(p.Unit), signAs(p.Unit)))(t)
}

// newSmartCardPart returns the envelope of newPart with a suite for smart cards.
func newSmartCardPart(t testing.TB, suite order.Suite) *order.Envelope {
	t.Helper()
	e := newPart(t)
	size := map[order.Suite]int{order.SuiteRSA: 512, order.SuiteECDH: 173}
	e.Suite, e.Sealed = suite, e.Sealed[:size[suite]]
	if err := e.SignAsAdministrator(must(newPartContext(t).Info())(t), people(t)[0]); err != nil {
		t.Fatal(err)
	}
	return e
}
