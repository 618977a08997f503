package order_test

import (
	"errors"
	"testing"

	"tumbler/cryptounit/order"
)

// newSignedStatementWith returns the statement of newStatement after a change, signed by the unit.
func newSignedStatementWith(t testing.TB, kind order.StatementKind, unit uint32, change func(*order.Statement)) order.SignedStatement {
	t.Helper()
	s := newStatement(t, kind, unit)
	if change != nil {
		change(s)
	}
	return *newSignedStatement(t, s)
}

// completeEvidence returns the receipt of a rotation of 3,000 blobs in three partitions. Two blobs
// are quarantined.
func completeEvidence(t testing.TB) *order.Evidence {
	t.Helper()
	admins := people(t)
	e := &order.Evidence{
		Order:          *newSignedOrder(t, newOrder(t, order.Rotate), admins[0], admins[1]),
		Administrators: must(newAdministrators(t, 3, 2, 2).Encode())(t),
		Approvals:      []order.SignedApproval{*newSignedApproval(t, newApproval(t, order.StepActivate), admins[2])},
		Quarantines:    []order.SignedOrder{*newSignedOrder(t, newOrder(t, order.Quarantine), admins[1], admins[2])},
		LastBlob:       3000, KeyCounts: order.Counts{2, 2998, 0},
	}
	for unit := range uint32(5) {
		e.Statements = append(e.Statements, newSignedStatementWith(t, order.Ready, unit+1, nil))
	}
	e.Statements = append(e.Statements, newSignedStatementWith(t, order.Generated, 4, nil))
	for _, unit := range []uint32{1, 2, 3, 5} {
		e.Statements = append(e.Statements, newSignedStatementWith(t, order.Loaded, unit, nil))
	}
	for unit := range uint32(5) {
		e.Statements = append(e.Statements, newSignedStatementWith(t, order.Committed, unit+1, nil))
	}
	counts := []order.Counts{{1, 999, 0}, {0, 998, 0}, {0, 1000, 0}}
	for partition, c := range counts {
		e.Statements = append(e.Statements, newSignedStatementWith(t, order.Verified, uint32(partition)+2, func(s *order.Statement) {
			s.Verification.Partition, s.Verification.Counts = uint32(partition), c
		}))
	}
	for unit := range uint32(5) {
		e.Statements = append(e.Statements, newSignedStatementWith(t, order.Activated, unit+1, nil))
	}
	return e
}

// cancelledEvidence returns the receipt of a rotation that was cancelled while units loaded the
// master key.
func cancelledEvidence(t testing.TB) *order.Evidence {
	t.Helper()
	e := completeEvidence(t)
	e.Statements = append(e.Statements[:8], newSignedStatementWith(t, order.Cleared, 1, nil), newSignedStatementWith(t, order.Cleared, 2, nil))
	e.Approvals, e.Quarantines, e.LastBlob, e.KeyCounts = nil, nil, 0, order.Counts{}
	e.Cancel = newSignedOrder(t, newOrder(t, order.Cancel), people(t)[2])
	return e
}

func TestEvidenceSatisfiesEveryStep(t *testing.T) {
	decoded, err := completeEvidence(t).Verify(newAdministrators(t, 3, 2, 2))
	if err != nil {
		t.Fatal(err)
	}
	for _, step := range []order.Step{order.StepPrepare, order.StepGenerate, order.StepLoad, order.StepCommit, order.StepRewrap, order.StepActivate} {
		if err := order.Needs(step, 0, decoded); err != nil {
			t.Errorf("the evidence is not enough for the step %v: %v", step, err)
		}
	}
	if decoded.Quarantined != (order.Counts{1, 1, 0}) {
		t.Errorf("%v blobs are quarantined, want 1 system internal and 1 KMS blob", decoded.Quarantined)
	}
}

// TestVerifyRejectsForgedEvidence forges one message of the evidence. Decode verifies no
// signatures, so it finds only some of the forgeries.
func TestVerifyRejectsForgedEvidence(t *testing.T) {
	admins := people(t)
	for _, forgery := range []struct {
		name    string
		forge   func(*testing.T, *order.Evidence)
		want    error
		decodes bool // Decode does not find the forgery
	}{
		{"an order with one signature of two", func(t *testing.T, e *order.Evidence) {
			e.Order.Signatures = e.Order.Signatures[:1]
		}, order.ErrTooFewSignatures, true},
		{"an order with a signature over another order", func(t *testing.T, e *order.Evidence) {
			o := newOrder(t, order.Rotate)
			o.Number++
			e.Order.Signatures = newSignedOrder(t, o, admins[0], admins[1]).Signatures
		}, order.ErrInvalidSignature, true},
		{"a statement signed by another unit of the order", func(t *testing.T, e *order.Evidence) {
			s := newStatement(t, order.Loaded, 1)
			e.Statements = append(e.Statements, *must(order.SignStatement(s, unitIdentity(2), signAs(2)))(t))
		}, order.ErrStatementSignature, true},
		{"a statement with the identity of one unit and the signature of another", func(t *testing.T, e *order.Evidence) {
			s := newStatement(t, order.Loaded, 1)
			e.Statements = append(e.Statements, *must(order.SignStatement(s, unitIdentity(1), signAs(2)))(t))
		}, order.ErrStatementSignature, true},
		{"a statement with the identity of another unit", func(t *testing.T, e *order.Evidence) {
			s := newSignedStatementWith(t, order.Loaded, 1, nil)
			s.Identity = unitIdentity(2)
			e.Statements = append(e.Statements, s)
		}, order.ErrStatementSignature, true},
		{"a statement of a unit that the order does not name", func(t *testing.T, e *order.Evidence) {
			e.Statements = append(e.Statements, newSignedStatementWith(t, order.Loaded, 9, nil))
		}, order.ErrForeignEvidence, false},
		{"a statement of another order", func(t *testing.T, e *order.Evidence) {
			e.Statements = append(e.Statements, newSignedStatementWith(t, order.Loaded, 1, func(s *order.Statement) { s.Order[0] ^= 1 }))
		}, order.ErrForeignEvidence, false},
		{"a statement of another cluster", func(t *testing.T, e *order.Evidence) {
			e.Statements = append(e.Statements, newSignedStatementWith(t, order.Loaded, 1, func(s *order.Statement) { s.Cluster[0] ^= 1 }))
		}, order.ErrForeignEvidence, false},
		{"a statement of an earlier incarnation", func(t *testing.T, e *order.Evidence) {
			e.Statements = append(e.Statements, newSignedStatementWith(t, order.Loaded, 1, func(s *order.Statement) { s.Incarnation = 9 }))
		}, order.ErrForeignEvidence, false},
		{"a report, which no order asks for", func(t *testing.T, e *order.Evidence) {
			e.Statements = append(e.Statements, newSignedStatementWith(t, order.ReportOnly, 1, nil))
		}, order.ErrForeignEvidence, false},
		{"an approval with one signature where a quorum must sign", func(t *testing.T, e *order.Evidence) {
			e.Approvals = append(e.Approvals, *newSignedApproval(t, newApproval(t, order.StepCommit), admins[0]))
		}, order.ErrTooFewSignatures, true},
		{"an approval that nobody signed", func(t *testing.T, e *order.Evidence) {
			e.Approvals[0].Signatures = nil
		}, order.ErrTooFewSignatures, true},
		{"an approval of another order", func(t *testing.T, e *order.Evidence) {
			a := newApproval(t, order.StepActivate)
			a.Order[0] ^= 1
			e.Approvals = append(e.Approvals, *newSignedApproval(t, a, admins[0]))
		}, order.ErrForeignEvidence, false},
		{"an approval of another incarnation", func(t *testing.T, e *order.Evidence) {
			a := newApproval(t, order.StepActivate)
			a.Incarnation = 2
			e.Approvals = append(e.Approvals, *newSignedApproval(t, a, admins[0]))
		}, order.ErrForeignEvidence, false},
		{"the approval to zeroize a unit", func(t *testing.T, e *order.Evidence) {
			e.Approvals = append(e.Approvals, *newSignedApproval(t, newApproval(t, order.StepZeroize), admins[0], admins[1]))
		}, order.ErrForeignEvidence, false},
		{"a quarantine with one signature where a quorum must sign", func(t *testing.T, e *order.Evidence) {
			e.Quarantines[0].Signatures = e.Quarantines[0].Signatures[:1]
		}, order.ErrTooFewSignatures, true},
		{"a quarantine of another order", func(t *testing.T, e *order.Evidence) {
			o := newOrder(t, order.Quarantine)
			o.Subject.Order[0] ^= 1
			e.Quarantines = append(e.Quarantines, *newSignedOrder(t, o, admins[0], admins[1]))
		}, order.ErrForeignEvidence, false},
		{"a quarantine of another incarnation", func(t *testing.T, e *order.Evidence) {
			o := newOrder(t, order.Quarantine)
			o.Incarnation = 2
			e.Quarantines = append(e.Quarantines, *newSignedOrder(t, o, admins[0], admins[1]))
		}, order.ErrForeignEvidence, false},
		{"a cancel among the quarantines", func(t *testing.T, e *order.Evidence) {
			e.Quarantines = append(e.Quarantines, *newSignedOrder(t, newOrder(t, order.Cancel), admins[0], admins[1]))
		}, order.ErrForeignEvidence, false},
		{"a cancel that nobody signed", func(t *testing.T, e *order.Evidence) {
			e.Cancel = newSignedOrder(t, newOrder(t, order.Cancel))
		}, order.ErrTooFewSignatures, true},
		{"a cancel of another order", func(t *testing.T, e *order.Evidence) {
			o := newOrder(t, order.Cancel)
			o.Subject.Order[0] ^= 1
			e.Cancel = newSignedOrder(t, o, admins[0])
		}, order.ErrForeignEvidence, false},
		{"a cancel of another number", func(t *testing.T, e *order.Evidence) {
			o := newOrder(t, order.Cancel)
			o.Subject.OrderNumber++
			e.Cancel = newSignedOrder(t, o, admins[0])
		}, order.ErrForeignEvidence, false},
		{"a cancel of another instance", func(t *testing.T, e *order.Evidence) {
			o := newOrder(t, order.Cancel)
			o.Instance[0] ^= 1
			e.Cancel = newSignedOrder(t, o, admins[0])
		}, order.ErrForeignEvidence, false},
		{"an enrollment as the cancel", func(t *testing.T, e *order.Evidence) {
			e.Cancel = newSignedOrder(t, newOrder(t, order.Enroll), admins[0], admins[1])
		}, order.ErrForeignEvidence, false},
	} {
		t.Run(forgery.name, func(t *testing.T) {
			e := completeEvidence(t)
			forgery.forge(t, e)
			if _, err := e.Verify(newAdministrators(t, 3, 2, 2)); !errors.Is(err, forgery.want) {
				t.Errorf("Verify returns error %v, want %v", err, forgery.want)
			}
			if _, err := e.Decode(); (err == nil) != forgery.decodes {
				t.Errorf("Decode returns error %v, want success: %t", err, forgery.decodes)
			}
		})
	}
}

func TestVerifyRejectsOtherAdministrators(t *testing.T) {
	if _, err := completeEvidence(t).Verify(newAdministrators(t, 3, 1, 1)); !errors.Is(err, order.ErrAdministratorsMismatch) {
		t.Errorf("Verify with a list that has lower thresholds: got error %v", err)
	}
}

func TestRestoreOrderCancelsARotation(t *testing.T) {
	e := cancelledEvidence(t)
	o := newOrder(t, order.Restore)
	o.Number = 8
	e.Cancel = newSignedOrder(t, o, people(t)[0], people(t)[1])
	decoded, err := e.Verify(newAdministrators(t, 3, 2, 2))
	if err != nil {
		t.Fatal(err)
	}
	if err := order.Needs(order.StepClearNew, 3, decoded); err != nil {
		t.Error(err)
	}
}

// TestQuarantinedBlobCountsOnce quarantines the same blobs with two orders.
func TestQuarantinedBlobCountsOnce(t *testing.T) {
	e := completeEvidence(t)
	again := newOrder(t, order.Quarantine)
	again.Number = 9
	e.Quarantines = append(e.Quarantines, *newSignedOrder(t, again, people(t)[0], people(t)[1]))
	decoded, err := e.Verify(newAdministrators(t, 3, 2, 2))
	if err != nil {
		t.Fatal(err)
	}
	if decoded.Quarantined != (order.Counts{1, 1, 0}) {
		t.Errorf("%v blobs are quarantined, want 1 system internal and 1 KMS blob", decoded.Quarantined)
	}
}

func TestImporterKeyMustHaveTheSuiteOfTheOrder(t *testing.T) {
	for _, ordered := range []order.Suite{order.SuiteHPKE, order.SuiteRSA, order.SuiteECDH} {
		o := newOrder(t, order.Rotate)
		o.Generator, o.Parts, o.Commit, o.Activate, o.Suite = 0, 2, order.NeedsApproval, order.NeedsApproval, ordered
		r := newDecodedEvidence(t, o)
		for _, made := range []order.Suite{order.SuiteHPKE, order.SuiteRSA, order.SuiteECDH} {
			s := newStatement(t, order.Ready, 2)
			s.Order, s.ImporterKey = r.Digest, s.ImporterKey[:made.ImporterKeySize()]
			if err := r.AddStatement(s); (err == nil) != (made == ordered) || err != nil && !errors.Is(err, order.ErrForeignEvidence) {
				t.Errorf("an importer key of suite %v for an order of suite %v: got error %v", made, ordered, err)
			}
		}
	}
}

func TestOnlyOneSuiteIsPostQuantum(t *testing.T) {
	for s := range order.Suite(5) {
		if s.PostQuantum() != (s == order.SuiteHPKE) || (s.ImporterKeySize() > 0) != (s >= 1 && s <= 3) {
			t.Errorf("suite %v: post-quantum: %v, and importer keys have %d bytes", s, s.PostQuantum(), s.ImporterKeySize())
		}
	}
}
