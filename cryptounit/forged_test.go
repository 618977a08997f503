package cryptounit

import (
	"crypto/ed25519"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// In these tests a compromised host gives forged evidence to its unit. The host knows all messages
// in the log and the state. It can leave out, repeat and reorder messages, but it has no private
// key of a unit or an administrator. See also TestConflictingPatternsAreRejected and
// TestWrongImporterKeyIsRejected.

// evidenceWith returns a changed copy of the evidence.
func (s *orderRun) evidenceWith(change func(*order.Evidence)) *order.Evidence {
	e := s.evidence
	e.Statements = slices.Clone(e.Statements)
	change(&e)
	return &e
}

// signAsHost signs with a key of the host, which no unit has.
func signAsHost(b []byte) []byte {
	return ed25519.Sign(ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize)), b)
}

// forgeStatement returns a changed copy of a statement, with a signature by sign.
func (s *orderRun) forgeStatement(signed order.SignedStatement, sign func([]byte) []byte, change func(*order.Statement)) order.SignedStatement {
	s.t.Helper()
	statement, err := signed.Decode()
	if err != nil {
		s.t.Fatal(err)
	}
	change(statement)
	forged, err := order.SignStatement(statement, signed.Identity, sign)
	if err != nil {
		s.t.Fatal(err)
	}
	return *forged
}

func acceptWith(signed order.SignedOrder) func(*Unit) error {
	return func(u *Unit) error { _, err := u.Accept(signed); return err }
}

func generateWith(e *order.Evidence) func(*Unit) error {
	return func(u *Unit) error { _, _, err := u.Generate(e); return err }
}

func commitWith(e *order.Evidence) func(*Unit) error {
	return func(u *Unit) error { _, err := u.Commit(e); return err }
}

func activateWith(e *order.Evidence) func(*Unit) error {
	return func(u *Unit) error { _, err := u.Activate(e); return err }
}

func clearNewWith(e *order.Evidence) func(*Unit) error {
	return func(u *Unit) error { _, err := u.ClearNew(e); return err }
}

// newRewrappedRotation returns a rotation with one partition, which unit 1 has rewrapped and nobody
// has verified. It also returns the current and the rewrapped blobs.
func newRewrappedRotation(t *testing.T, keys int) (s *orderRun, current, next [][]byte) {
	t.Helper()
	s, current = newCommittedRotation(t, keys)
	next = s.rewrapPartition(1, 0, 1, current)
	s.evidence.LastBlob, s.evidence.KeyCounts = uint64(keys), order.Counts{}.Add(order.KMS, uint64(keys))
	return s, current, next
}

// verifyAs lets unit n verify the only partition in a pass.
func (s *orderRun) verifyAs(n, pass uint32, current, next [][]byte) {
	s.t.Helper()
	s.takeStep(n, func(u *Unit) (order.SignedStatement, error) {
		return s.verifyPartition(u, uint64(len(current)), 0, pass, current, next)
	})
}

func TestActivateRejectsForgedVerified(t *testing.T) {
	s, current, next := newRewrappedRotation(t, 2)
	committed := s.evidence.Statements[len(s.evidence.Statements)-3] // statement of unit 2
	verified := s.forgeStatement(committed, signAsHost, func(statement *order.Statement) {
		statement.Kind, statement.Pattern = order.Verified, masterkey.Pattern{}
		statement.Verification = &order.Verification{Pass: 1, LastBlob: 2, Counts: s.evidence.KeyCounts}
	})
	withStatement := func(signed order.SignedStatement, change func(*order.SignedStatement)) *order.Evidence {
		change(&signed)
		return s.evidenceWith(func(e *order.Evidence) { e.Statements = append(e.Statements, signed) })
	}
	for name, refusal := range map[string]struct {
		evidence *order.Evidence
		want     error
	}{
		"signed by the host": {withStatement(verified, func(*order.SignedStatement) {}), order.ErrStatementSignature},
		"with the identity of the host": {
			withStatement(verified, func(v *order.SignedStatement) { v.Identity = hostIdentity() }), order.ErrStatementSignature,
		},
		"with the signature of another statement": {
			withStatement(verified, func(v *order.SignedStatement) { v.Signature = committed.Signature }), order.ErrStatementSignature,
		},
		"of a unit that does not exist": {
			withStatement(s.forgeStatement(verified, signAsHost, func(v *order.Statement) { v.Unit = 9 }), func(*order.SignedStatement) {}),
			order.ErrForeignEvidence,
		},
		"without any blobs": {s.evidenceWith(func(e *order.Evidence) { e.LastBlob, e.KeyCounts = 0, order.Counts{} }), order.ErrKeyCount},
		"no statement":      {&s.evidence, order.ErrMissingEvidence},
		"a quarantine that nobody signed": {
			s.evidenceWith(func(e *order.Evidence) { e.Quarantines = []order.SignedOrder{s.quarantineOrder(s, 0)} }), order.ErrTooFewSignatures,
		},
	} {
		t.Run(name, func(t *testing.T) { s.expectRejected(1, refusal.want, activateWith(refusal.evidence)) })
	}
	s.verifyAs(2, 1, current, next)
	s.activate()
}

// hostIdentity returns the identity that belongs to the signatures of signAsHost.
func hostIdentity() (id order.Identity) {
	copy(id[:], ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize)).Public().(ed25519.PublicKey))
	return id
}

// quarantineOrder returns an order that quarantines blob 1 during the order s.
func (c *testInstance) quarantineOrder(s *orderRun, signers int) order.SignedOrder {
	c.t.Helper()
	o := c.draftOrder(order.Quarantine)
	o.Subject.Order, o.Subject.OrderNumber = s.digest(), s.order.Number
	o.Subject.Blobs = []order.BlobRef{{Number: 1, Class: order.KMS, Digest: order.Digest{1}}}
	return c.signOrder(o, signers)
}

func TestActivateRejectsVerifiedOfAnotherRotation(t *testing.T) {
	earlier, current, next := newRewrappedRotation(t, 1)
	earlier.verifyAs(2, 1, current, next)
	verified := earlier.evidence.Statements[len(earlier.evidence.Statements)-1]
	earlier.cancel()
	s := earlier.rotateUntilCommitted()
	s.rewrapPartition(1, 0, 1, current)
	s.evidence.LastBlob, s.evidence.KeyCounts = earlier.evidence.LastBlob, earlier.evidence.KeyCounts
	s.expectRejected(1, order.ErrForeignEvidence, activateWith(s.evidenceWith(func(e *order.Evidence) { e.Statements = append(e.Statements, verified) })))
	s.expectRejected(1, ErrOrderNotOpen, activateWith(&earlier.evidence))
}

// TestActivateRejectsVerifiedOfAnEarlierPass checks that a partition must be verified again after a
// new pass has rewrapped it.
func TestActivateRejectsVerifiedOfAnEarlierPass(t *testing.T) {
	s, current, next := newRewrappedRotation(t, 2)
	s.verifyAs(2, 1, current, next)
	next = s.rewrapPartition(3, 0, 2, current)
	s.expectRejected(3, order.ErrMissingEvidence, activateWith(&s.evidence))
	s.verifyAs(2, 2, current, next)
	s.activate()
}

func TestGenerateRejectsForgedImporterKey(t *testing.T) {
	c := newTestInstance(t, 2, 1)
	s := c.startOrder(order.Init, nil).accept()
	var open openOrder
	if _, err := newImporterKey(order.SuiteHPKE, &open); err != nil {
		t.Fatal(err)
	}
	swapped := s.forgeStatement(s.evidence.Statements[0], signAsHost, func(ready *order.Statement) { ready.ImporterKey = open.ImporterKey })
	c.expectRejected(3, order.ErrStatementSignature, generateWith(s.evidenceWith(func(e *order.Evidence) { e.Statements[0] = swapped })))
	c.expectRejected(3, order.ErrStatementSignature, generateWith(s.evidenceWith(func(e *order.Evidence) { e.Statements = append(e.Statements, swapped) })))
}

// TestReplayedStatementsReplaceNoOthers checks that a repeated statement does not replace the
// missing one of another unit.
func TestReplayedStatementsReplaceNoOthers(t *testing.T) {
	c := newInitializedInstance(t, 2, 1)
	s := c.startOrder(order.Rotate, nil).accept()
	repeated := func(from int) *order.Evidence { // leaves out the last statement, and repeats the others from index from on
		return s.evidenceWith(func(e *order.Evidence) {
			last := len(e.Statements) - 1
			e.Statements = append(e.Statements[:last], e.Statements[from:last]...)
		})
	}
	c.expectRejected(3, order.ErrMissingEvidence, generateWith(repeated(0)))
	s.generate().load()
	c.expectRejected(1, order.ErrMissingEvidence, commitWith(repeated(0)))
	s.commit()
	c.expectRejected(1, order.ErrMissingEvidence, activateWith(repeated(6)))
	// The host changes a signed statement from Loaded to Committed.
	renamed := s.evidenceWith(func(e *order.Evidence) {
		loaded := e.Statements[4]
		statement, err := loaded.Decode()
		if err != nil {
			t.Fatal(err)
		}
		statement.Kind = order.Committed
		if loaded.Statement, err = statement.Encode(); err != nil {
			t.Fatal(err)
		}
		e.Statements[len(e.Statements)-1] = loaded
	})
	c.expectRejected(1, order.ErrStatementSignature, activateWith(renamed))
}

func TestOrderOfStatementsDoesNotMatter(t *testing.T) {
	s, current, next := newRewrappedRotation(t, 1)
	reversed := func() *order.Evidence {
		return s.evidenceWith(func(e *order.Evidence) { slices.Reverse(e.Statements) })
	}
	s.expectRejected(1, order.ErrMissingEvidence, activateWith(reversed()))
	s.verifyAs(2, 1, current, next)
	s.takeStep(1, func(u *Unit) (order.SignedStatement, error) { return u.Activate(reversed()) })
}

// TestReplayedOrderIsRejected checks that a unit accepts an order only once, and never after a
// later one.
func TestReplayedOrderIsRejected(t *testing.T) {
	c := newInitializedInstance(t, 1, 1)
	unused := c.startOrder(order.Rotate, nil)
	list := newAdministrators(4, 2, 2)
	der, err := list.Encode()
	if err != nil {
		t.Fatal(err)
	}
	o := c.draftOrder(order.ChangeAdministrators)
	o.Subject.Administrators = der
	change := c.signOrder(o, 2)
	s := c.rotateUntilCommitted().activate()
	for _, n := range []uint32{1, 2} {
		for _, earlier := range []order.SignedOrder{s.evidence.Order, unused.evidence.Order} {
			c.expectRejected(n, ErrOrderNumber, acceptWith(earlier))
		}
		c.expectRejected(n, ErrOrderNumber, func(u *Unit) error { return u.ChangeAdministrators(change) })
	}
}

// cloneInstance returns a copy of the instance, whose units have the same keys and identities. It
// calls change for the content of each unit.
func (c *testInstance) cloneInstance(change func(*content)) *testInstance {
	c.t.Helper()
	clone := newUnopenedInstance(c.t, len(c.units)-1, 1)
	for n := range clone.units {
		file := mustReadFile(c.t, c.stateFilePath(uint32(n+1)))
		if err := os.WriteFile(filepath.Join(clone.configs[n].Dir, stateFileName), file, 0o600); err != nil {
			c.t.Fatal(err)
		}
		clone.open(uint32(n + 1))
		change(clone.units[n].content)
	}
	clone.orderNumber = c.orderNumber
	return clone
}

func TestOrderOfAClonedClusterIsRejected(t *testing.T) {
	c := newInitializedInstance(t, 2, 1)
	clone := c.cloneInstance(func(u *content) { u.Incarnation = 2 })
	clone.incarnation = 2
	theirs := clone.startOrder(order.Rotate, nil).accept()
	cancel, restore := clone.cancelEvidence(theirs, 2), clone.restoreEvidence(theirs)
	c.expectRejected(1, ErrOrderForeign, acceptWith(theirs.evidence.Order))
	c.expectRejected(1, ErrOrderForeign, clearNewWith(cancel))
	s := c.startOrder(order.Rotate, nil).accept()
	c.expectRejected(3, ErrOrderNotOpen, generateWith(&theirs.evidence))
	c.expectRejected(3, order.ErrForeignEvidence, generateWith(s.evidenceWith(func(e *order.Evidence) { e.Statements[0] = theirs.evidence.Statements[0] })))
	for _, end := range []*order.SignedOrder{cancel.Cancel, restore.Cancel} {
		c.expectRejected(1, order.ErrForeignEvidence, clearNewWith(s.evidenceWith(func(e *order.Evidence) { e.Cancel = end })))
	}
}

func TestBatchOfAnotherRotationIsRejected(t *testing.T) {
	earlier, current, earlierNext := newRewrappedRotation(t, 2)
	v, err := earlier.unit(2).NewVerifier(earlier.digest(), 2, 0, 1)
	if err != nil {
		t.Fatal(err)
	}
	earlier.cancel()
	s := earlier.rotateUntilCommitted()
	s.expectRejected(1, ErrOrderNotOpen, func(u *Unit) error { return u.BeginPartition(earlier.digest(), 0, 1) })
	s.expectRejected(1, ErrOrderNotOpen, func(u *Unit) error { _, err := u.Rewrap(earlier.digest(), 0, 1, current); return err })
	s.expectRejected(2, ErrOrderNotOpen, func(*Unit) error { _, err := v.Finish(); return err })
	s.expectRejected(2, ErrOrderNotOpen, func(u *Unit) error { _, err := u.NewVerifier(earlier.digest(), 2, 0, 1); return err })
	// Unit 1 has not begun the partition for this order.
	s.expectRejected(1, ErrPartitionNotAllowed, func(u *Unit) error { _, err := u.Rewrap(s.digest(), 0, 1, current); return err })
	s.expectNotRewrapped(earlierNext)
	s.expectRejected(2, ErrInvalidBlob, func(u *Unit) error { _, err := s.verifyPartition(u, 2, 0, 1, current, earlierNext); return err })
}

// expectNotRewrapped fails the test if unit 3 can rewrap one of the blobs.
func (s *orderRun) expectNotRewrapped(blobs [][]byte) {
	s.t.Helper()
	if err := s.unit(3).BeginPartition(s.digest(), 0, 1); err != nil {
		s.t.Fatal(err)
	}
	result, err := s.unit(3).Rewrap(s.digest(), 0, 1, blobs)
	if err != nil || len(result.Failed) != len(blobs) || result.Counts != (order.Counts{}) {
		s.t.Errorf("unit 3 should rewrap none of %d blobs, but rewrapped %v (%v)", len(blobs), result.Counts, err)
	}
}

// TestBatchOfAClonedClusterIsRejected uses blobs of a copy of the cluster that has rotated to
// another master key.
func TestBatchOfAClonedClusterIsRejected(t *testing.T) {
	c := newInitializedInstance(t, 3, 1)
	current := [][]byte{c.generateBlob(1, c.keyHeader(1, UseRoot, order.KMS))}
	clone := c.cloneInstance(func(*content) {})
	theirs := clone.rotateUntilCommitted()
	theirNext := theirs.rewrapAll(current, order.Counts{}.Add(order.KMS, 1))
	theirs.activate()
	later := [][]byte{clone.generateBlob(1, clone.keyHeader(2, UseRoot, order.KMS))}
	s := c.rotateUntilCommitted()
	s.expectNotRewrapped(theirNext)
	s.expectNotRewrapped(later)
	s.expectRejected(2, ErrInvalidBlob, func(u *Unit) error { _, err := s.verifyPartition(u, 1, 0, 1, current, theirNext); return err })
	s.expectRejected(2, ErrInvalidBlob, func(u *Unit) error { _, err := s.verifyPartition(u, 1, 0, 1, later, theirNext); return err })
	// Another instance has the same master key.
	other := s.cloneInstance(func(u *content) { u.Instance = order.ID{9} })
	header := c.keyHeader(3, UseRoot, order.KMS)
	header.Instance = order.ID{9}
	s.expectNotRewrapped([][]byte{other.generateBlob(1, header)})
}

func TestActivateNeedsEveryEarlierStep(t *testing.T) {
	c := newInitializedInstance(t, 2, 1)
	s := c.startOrder(order.Rotate, nil)
	early := func(want error) {
		t.Helper()
		for _, n := range []uint32{1, 3} {
			c.expectRejected(n, want, activateWith(&s.evidence))
		}
	}
	early(ErrOrderNotOpen)
	s.accept()
	early(order.ErrMissingEvidence)
	s.generate()
	early(order.ErrMissingEvidence)
	s.load()
	early(order.ErrMissingEvidence)
	s.takeStep(1, func(u *Unit) (order.SignedStatement, error) { return u.Commit(&s.evidence) })
	early(order.ErrMissingEvidence)
	s.commit()
	s.evidence.LastBlob, s.evidence.KeyCounts = 1, order.Counts{}.Add(order.KMS, 1)
	early(order.ErrMissingEvidence)
	// Only an init with key parts ends with SetImmediate.
	c.expectRejected(1, order.ErrWrongKind, func(u *Unit) error { _, err := u.SetImmediate(&s.evidence); return err })
}

func TestClearNewIsRejectedAfterActivation(t *testing.T) {
	c := newInitializedInstance(t, 2, 1)
	approval := order.Approval{Step: order.StepClearCurrent, Unit: c.unit(1).Status().Identity, Generation: c.unit(1).Status().Generation}
	before := c.signApproval(approval, 2)
	s := c.rotateUntilCommitted().activate()
	cancelled, restored := c.cancelEvidence(s, 2), c.restoreEvidence(s)
	for range 2 {
		c.expectRejected(1, ErrAlreadyActivated, clearNewWith(cancelled))
		c.expectRejected(1, ErrAlreadyActivated, clearNewWith(restored))
		c.crash(1)
	}
	// The approval names an earlier generation.
	c.expectRejected(1, ErrOrderForeign, func(u *Unit) error { return u.ClearCurrent(before) })
	next := c.rotateUntilCommitted()
	c.expectRejected(1, ErrOtherOrderOpen, clearNewWith(cancelled))
	next.activate()
	c.expectRejected(1, ErrOrderNumber, clearNewWith(cancelled))
}

// restoreEvidence returns the evidence of the order s with a restore order, which ends s.
func (c *testInstance) restoreEvidence(s *orderRun) *order.Evidence {
	c.t.Helper()
	o := c.draftOrder(order.Restore)
	o.Subject = order.Subject{Backup: order.Digest{1}, Incarnation: c.incarnation + 1, Units: o.Units[:1]}
	signed := c.signOrder(o, 2)
	evidence := s.evidence
	evidence.Cancel = &signed
	return &evidence
}

// TestEvidenceOfAnotherOrderIsRejected uses messages that were signed for a cancelled rotation in
// the next one.
func TestEvidenceOfAnotherOrderIsRejected(t *testing.T) {
	c := newInitializedInstance(t, 2, 1)
	signed := func(o *order.Order) { o.Commit = order.NeedsApproval }
	earlier := c.startOrder(order.Rotate, signed).accept().generate().load()
	approved := c.signApproval(order.Approval{Step: order.StepCommit, Order: earlier.digest(), Pattern: c.unit(1).Status().Registers.NewPattern}, 2)
	earlier.cancel()
	s := c.startOrder(order.Rotate, signed).accept()
	c.expectRejected(3, order.ErrForeignEvidence, generateWith(s.evidenceWith(func(e *order.Evidence) { e.Statements[0] = earlier.evidence.Statements[0] })))
	// The evidence has only messages of the earlier order.
	c.expectRejected(3, ErrOrderNotOpen, generateWith(&earlier.evidence))
	c.expectRejected(1, ErrOrderNotOpen, func(u *Unit) error { _, err := u.Load(&earlier.evidence, earlier.envelopes[1]); return err })
	s.generate()
	// Load the envelope of the earlier order, and the present envelope with the digest of the
	// earlier order.
	c.expectRejected(1, ErrInvalidEnvelope, func(u *Unit) error { _, err := u.Load(&s.evidence, earlier.envelopes[1]); return err })
	moved := s.envelopes[1]
	moved.Order = earlier.digest()
	c.expectRejected(1, ErrInvalidEnvelope, func(u *Unit) error { _, err := u.Load(&s.evidence, moved); return err })
	s.load()
	c.expectRejected(1, order.ErrForeignEvidence, commitWith(s.evidenceWith(func(e *order.Evidence) { e.Approvals = []order.SignedApproval{approved} })))
	c.expectRejected(1, order.ErrMissingEvidence, commitWith(&s.evidence))
}
