package cryptounit

import (
	"bytes"
	"errors"
	"testing"
	"time"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

func TestImprintModeRejectsStepsOfAnOrder(t *testing.T) {
	c := newImprintInstance(t, 1, 1)
	s := c.startOrder(order.Init, nil)
	c.expectRejected(1, ErrImprint, acceptWith(s.evidence.Order))
	c.expectRejected(1, ErrImprint, commitWith(&s.evidence))
	c.expectRejected(1, ErrImprint, func(u *Unit) error { return u.ClearCurrent(order.SignedApproval{}) })
}

// TestAcceptRejectsInvalidOrders changes one field of a valid order. The name of each case
// continues the words "an order".
func TestAcceptRejectsInvalidOrders(t *testing.T) {
	c := newInitializedInstance(t, 2, 1)
	stranger := newTestInstance(t, 1, 0)
	for _, tc := range []struct {
		name    string
		want    error
		change  func(*order.Order)
		signers int
	}{
		{"of another cluster", ErrOrderForeign, func(o *order.Order) { o.Cluster = order.ID{9} }, 2},
		{"of another instance", ErrOrderForeign, func(o *order.Order) { o.Instance = order.ID{9} }, 2},
		{"of another incarnation", ErrOrderForeign, func(o *order.Order) { o.Incarnation = 2 }, 2},
		{"with a number used before", ErrOrderNumber, func(o *order.Order) { o.Number = 1 }, 2},
		{"that replaces another key", ErrOrderForeign, func(o *order.Order) { o.CurrentPattern[0] ^= 1 }, 2},
		{"that has expired", ErrOrderExpired, func(o *order.Order) { o.NotAfter = c.now.Add(-time.Second) }, 2},
		{"for other administrators", order.ErrAdministratorsMismatch, func(o *order.Order) { o.Administrators[0] ^= 1 }, 2},
		{"that names another identity of the unit", ErrOrderForeign, func(o *order.Order) { o.Units[0].Identity = stranger.unit(1).Status().Identity }, 2},
		{"that names another role of the unit", ErrOrderForeign, func(o *order.Order) { o.Units[0].Role = order.Recovery }, 2},
		{"that does not name the unit", ErrOrderForeign, func(o *order.Order) { o.Units = o.Units[1:] }, 2},
		{"with too few signatures", order.ErrTooFewSignatures, func(*order.Order) {}, 1},
		{"that is an init of a unit with a key", masterkey.ErrCurrentNotEmpty, func(o *order.Order) {
			o.Kind, o.CurrentPattern = order.Init, masterkey.Pattern{}
		}, 2},
		{"that recovers a unit with a key", masterkey.ErrCurrentNotEmpty, func(o *order.Order) {
			o.Kind, o.Subject.Pattern, o.Subject.Units = order.Recover, o.CurrentPattern, o.Units[:1]
		}, 2},
		{"that has only one step", ErrOrderForeign, func(o *order.Order) {
			o.Kind, o.Generator, o.Subject.Units = order.Enroll, 0, o.Units[:1]
		}, 2},
	} {
		t.Run(tc.name, func(t *testing.T) {
			o := c.draftOrder(order.Rotate)
			tc.change(o)
			c.expectRejected(1, tc.want, acceptWith(c.signOrder(o, tc.signers)))
		})
	}
	t.Run("changed after it was signed", func(t *testing.T) {
		signed, o := c.signOrder(c.draftOrder(order.Rotate), 2), c.draftOrder(order.Rotate)
		der, err := o.Encode()
		if err != nil {
			t.Fatal(err)
		}
		signed.Order = der
		c.expectRejected(1, order.ErrInvalidSignature, acceptWith(signed))
	})
	t.Run("while another order is open", func(t *testing.T) {
		c.startOrder(order.Rotate, nil).accept()
		c.expectRejected(1, ErrOtherOrderOpen, acceptWith(c.signOrder(c.draftOrder(order.Rotate), 2)))
		c.expectRejected(1, ErrOtherOrderOpen, func(u *Unit) error {
			o := c.draftOrder(order.ChangeAdministrators)
			list, err := c.administrators.Encode()
			if err != nil {
				t.Fatal(err)
			}
			o.Subject.Administrators = list
			return u.ChangeAdministrators(c.signOrder(o, 2))
		})
	})
}

func TestAnAcceptedOrderNeverExpires(t *testing.T) {
	c := newTestInstance(t, 2, 1)
	s := c.startOrder(order.Init, nil).accept()
	c.now = c.now.Add(48 * time.Hour)
	s.accept().generate().load().commit().activate()
}

func TestOnlyTheGeneratorGenerates(t *testing.T) {
	c := newTestInstance(t, 2, 1)
	s := c.startOrder(order.Init, nil).accept()
	c.expectRejected(1, order.ErrUnitNotNamed, generateWith(&s.evidence))
}

func TestNoKeyIsSealedToAUnitWithOtherAdministrators(t *testing.T) {
	c := newTestInstance(t, 2, 1)
	s := c.startOrder(order.Init, nil).accept()
	others := newAdministrators(4, 1, 1)
	der, err := others.Encode()
	if err != nil {
		t.Fatal(err)
	}
	s.evidence.Statements[0] = s.forgeStatement(s.evidence.Statements[0], c.unit(1).content.signMessage, func(ready *order.Statement) {
		ready.Report.Administrators = der
	})
	c.expectRejected(3, ErrPeerAdministrators, generateWith(&s.evidence))
}

func TestWrongImporterKeyIsRejected(t *testing.T) {
	c := newTestInstance(t, 2, 1)
	s := c.startOrder(order.Init, nil).accept()
	// The generator has signed this statement, but it names another importer key than the
	// generator's.
	s.evidence.Statements[2] = s.forgeStatement(s.evidence.Statements[2], c.unit(3).content.signMessage, func(ready *order.Statement) {
		ready.ImporterKey[7] ^= 1
	})
	c.expectRejected(3, ErrImporterKey, generateWith(&s.evidence))
}

func TestLoadRejectsEnvelopesOfOtherUnits(t *testing.T) {
	c := newTestInstance(t, 2, 1)
	s := c.startOrder(order.Init, nil).accept().generate()
	load := func(n uint32, e order.Envelope) func(*Unit) error {
		return func(u *Unit) error { _, err := u.Load(&s.evidence, e); return err }
	}
	c.expectRejected(1, ErrInvalidEnvelope, load(1, s.envelopes[2]))
	changed := s.envelopes[1]
	changed.Sealed = bytes.Clone(changed.Sealed)
	changed.Sealed[len(changed.Sealed)-1] ^= 1
	c.expectRejected(1, ErrInvalidEnvelope, load(1, changed))
	renamed := s.envelopes[2]
	renamed.Unit = 1
	c.expectRejected(1, ErrInvalidEnvelope, load(1, renamed))
	// After the load the importer key is erased, so nobody can decrypt the envelope again.
	s.load()
	if u := c.unit(1).content; u.importerSecret != nil || len(u.OpenOrder.ImporterKey) > 0 {
		t.Error("unit 1 still has its importer key")
	}
	if u := c.unit(3).content; u.importerSecret != nil {
		t.Error("the generator still has its importer key")
	}
}

// TestConflictingPatternsAreRejected lets a compromised generator sign statements about two master
// keys for one order.
func TestConflictingPatternsAreRejected(t *testing.T) {
	c := newTestInstance(t, 2, 1)
	s := c.startOrder(order.Init, nil).accept().generate()
	second := s.forgeStatement(s.evidence.Statements[3], c.unit(3).content.signMessage, func(generated *order.Statement) {
		generated.Pattern = masterkey.PatternOf([]byte("another"))
	})
	alone := s.evidenceWith(func(e *order.Evidence) { e.Statements[3] = second })
	load := func(u *Unit) error { _, err := u.Load(alone, s.envelopes[1]); return err }
	// The signature of the envelope covers the pattern.
	c.expectRejected(1, order.ErrStatementSignature, load)
	s.load()
	c.expectRejected(1, order.ErrConflictingPatterns, load)
	c.expectRejected(1, order.ErrConflictingPatterns, commitWith(s.evidenceWith(func(e *order.Evidence) { e.Statements = append(e.Statements, second) })))
}

func TestCommitWaitsForApproval(t *testing.T) {
	c := newInitializedInstance(t, 2, 1)
	s := c.startOrder(order.Rotate, func(o *order.Order) { o.Commit, o.Activate = order.NeedsApproval, order.NeedsApproval })
	s.accept().generate().load()
	commit := commitWith(&s.evidence)
	c.expectRejected(1, order.ErrMissingEvidence, commit)
	b := c.unit(1).Status().Registers.NewPattern
	approval := order.Approval{Step: order.StepCommit, Order: s.digest(), Pattern: b}
	s.evidence.Approvals = []order.SignedApproval{c.signApproval(approval, 1)}
	c.expectRejected(1, order.ErrTooFewSignatures, commit)
	s.evidence.Approvals = []order.SignedApproval{c.signApproval(approval, 2)}
	s.commit()
	c.expectRejected(1, order.ErrMissingEvidence, activateWith(&s.evidence))
	s.evidence.Approvals = append(s.evidence.Approvals, c.signApproval(order.Approval{Step: order.StepActivate, Order: s.digest(), Pattern: b}, 1))
	s.activate()
}

func TestACancelOfAnotherOrderClearsNothing(t *testing.T) {
	c := newInitializedInstance(t, 2, 1)
	first := c.startOrder(order.Rotate, nil)
	s := c.rotateUntilCommitted()
	c.expectRejected(1, ErrOtherOrderOpen, clearNewWith(c.cancelEvidence(first, 1)))
	swapped := s.evidence
	swapped.Cancel = c.cancelEvidence(first, 1).Cancel
	c.expectRejected(1, order.ErrForeignEvidence, clearNewWith(&swapped))
	c.expectRejected(1, order.ErrNotCancelled, clearNewWith(&s.evidence))
	c.expectRejected(1, order.ErrTooFewSignatures, clearNewWith(c.cancelEvidence(s, 0)))
}

func TestClearCurrentAndZeroizeNeedAQuorum(t *testing.T) {
	c := newInitializedInstance(t, 2, 1)
	status := c.unit(1).Status()
	approval := order.Approval{Step: order.StepClearCurrent, Unit: status.Identity, Generation: status.Generation}
	clearCurrent := func(a order.SignedApproval) func(*Unit) error {
		return func(u *Unit) error { return u.ClearCurrent(a) }
	}
	zeroize := approval
	zeroize.Step = order.StepZeroize
	c.expectRejected(1, order.ErrTooFewSignatures, clearCurrent(c.signApproval(approval, 1)))
	c.expectRejected(2, ErrOrderForeign, clearCurrent(c.signApproval(approval, 2)))
	c.expectRejected(1, ErrOrderForeign, clearCurrent(c.signApproval(zeroize, 2)))
	c.expectRejected(1, ErrNotImprint, func(u *Unit) error { return u.Zeroize(nil) })
	signed := c.signApproval(approval, 2)
	if err := c.unit(1).ClearCurrent(signed); err != nil {
		t.Fatal(err)
	}
	if c.unit(1).Status().Registers != masterkey.Empty() {
		t.Error("the current register is not empty")
	}
	c.expectRejected(1, ErrOrderForeign, clearCurrent(signed))

	zeroize.Generation = c.unit(1).Status().Generation
	wiped := c.signApproval(zeroize, 2)
	if err := c.unit(1).Zeroize(&wiped); err != nil {
		t.Fatal(err)
	}
	after := c.unit(1).Status()
	if after.Identity == status.Identity || !after.Administrators.InImprintMode() || after.Generation <= status.Generation {
		t.Errorf("the zeroized unit needs a new identity, imprint mode and a higher generation, but has %+v", after)
	}
	if err := c.unit(1).Zeroize(nil); err != nil {
		t.Errorf("zeroizing a unit in imprint mode: %v", err)
	}
}

func TestAdministratorsChangeByAnOrder(t *testing.T) {
	c := newInitializedInstance(t, 1, 1)
	o := c.draftOrder(order.ChangeAdministrators)
	next := newAdministrators(4, 3, 3)
	der, err := next.Encode()
	if err != nil {
		t.Fatal(err)
	}
	o.Subject.Administrators = der
	c.expectRejected(1, order.ErrTooFewSignatures, func(u *Unit) error { return u.ChangeAdministrators(c.signOrder(o, 1)) })
	rotate := c.signOrder(c.draftOrder(order.Rotate), 2)
	c.expectRejected(1, ErrOrderForeign, func(u *Unit) error { return u.ChangeAdministrators(rotate) })
	signed := c.signOrder(o, 2)
	for range 2 {
		if err := c.unit(1).ChangeAdministrators(signed); err != nil {
			t.Fatal(err)
		}
	}
	if got := c.unit(1).Status().Administrators; got.SignatureThreshold != 3 || len(got.List) != 4 {
		t.Errorf("the unit does not have the new administrators, but %+v", got)
	}
	c.expectRejected(1, order.ErrAdministratorsMismatch, acceptWith(rotate))
}

func TestAClosedUnitDoesNothing(t *testing.T) {
	c := newInitializedInstance(t, 1, 1)
	blob := c.generateBlob(1, c.keyHeader(1, UseRoot, order.KMS))
	u := c.unit(1)
	if err := u.Close(); err != nil {
		t.Fatal(err)
	}
	if err := u.Check(blob); !errors.Is(err, ErrClosed) {
		t.Errorf("Check: got error %v, want ErrClosed", err)
	}
	if _, err := u.Report(); !errors.Is(err, ErrClosed) {
		t.Errorf("Report: got error %v, want ErrClosed", err)
	}
	if _, err := u.Accept(order.SignedOrder{}); !errors.Is(err, ErrClosed) {
		t.Errorf("Accept: got error %v, want ErrClosed", err)
	}
	if err := u.Zeroize(nil); !errors.Is(err, ErrClosed) {
		t.Errorf("Zeroize: got error %v, want ErrClosed", err)
	}
}
