package cryptounit

import (
	"bytes"
	"crypto/subtle"
	"encoding/base64"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"slices"
	"testing"

	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// startWithParts starts an order with count key parts, and lets all units accept it.
func startWithParts(c *testInstance, kind order.Kind, count uint32) *orderRun {
	c.t.Helper()
	return c.startOrder(kind, func(o *order.Order) {
		o.Generator, o.Parts, o.Commit, o.Activate = 0, count, order.NeedsApproval, order.NeedsApproval
	}).accept()
}

// sealPart encrypts a key part for unit n, as the workstation of a custodian does.
func (s *orderRun) sealPart(n, number uint32, value []byte, custodian order.KeySigner) order.Envelope {
	s.t.Helper()
	record, err := s.evidence.Decode()
	if err != nil {
		s.t.Fatal(err)
	}
	return cryptounittest.SealPart(record, n, number, value, custodian)
}

// checkPartReplies checks that each reply names the part that unit n received, and the parts for
// which the unit waits.
func (s *orderRun) checkPartReplies(n, number uint32, value []byte, replies []order.SignedPartReply) {
	s.t.Helper()
	for _, signed := range replies {
		reply, err := signed.Verify(s.unit(n).Status().Identity)
		if err != nil {
			s.t.Fatal(err)
		}
		if reply.Cluster != s.cluster || reply.Incarnation != 1 || reply.Order != s.digest() || reply.Unit != n || reply.Part != number ||
			reply.Pattern != masterkey.PatternOf(value) || !slices.Equal(reply.Waiting, slices.Sorted(slices.Values(s.unit(n).content.OpenOrder.PartNumbers))) {
			s.t.Errorf("unit %d sends a wrong reply to part %d: %+v", n, number, reply)
		}
	}
}

// loadPart returns a step that loads one key part into unit n. The custodian signs the envelope.
func (s *orderRun) loadPart(n, number uint32, value []byte, custodian order.KeySigner) func(*Unit) error {
	return func(u *Unit) error {
		statement, replies, err := u.LoadParts(&s.evidence, []order.Envelope{s.sealPart(n, number, value, custodian)})
		if statement != nil {
			s.evidence.Statements = append(s.evidence.Statements, *statement)
		}
		if err == nil {
			s.checkPartReplies(n, number, value, replies)
		}
		return err
	}
}

func (s *orderRun) mustLoadPart(n, number uint32, value []byte, custodian order.KeySigner) {
	s.t.Helper()
	if err := s.loadPart(n, number, value, custodian)(s.unit(n)); err != nil {
		s.t.Fatalf("part %d for unit %d: %v", number, n, err)
	}
}

// partValue returns a key part. Each b gives another one.
func partValue(b byte) []byte {
	v := make([]byte, masterkey.Size)
	for i := range v {
		v[i] = b + byte(i)
	}
	return v
}

func TestLoadPartsWaitsForAllParts(t *testing.T) {
	c := newTestInstance(t, 2, 0)
	s := startWithParts(c, order.Init, 3)
	values := [][]byte{partValue(1), partValue(70), partValue(140)}
	whole := make([]byte, masterkey.Size)
	for _, v := range values {
		subtle.XORBytes(whole, whole, v)
	}
	want := masterkey.PatternOf(whole)
	for _, n := range []uint32{1, 2} {
		for i, v := range values {
			e := s.sealPart(n, uint32(i+1), v, administratorKeys()[i])
			for range 2 { // the same part again is no error
				statement, replies, err := s.unit(n).LoadParts(&s.evidence, []order.Envelope{e})
				switch {
				case err != nil:
					t.Fatalf("part %d: %v", i+1, err)
				case (statement != nil) != (i == 2):
					t.Fatalf("part %d: got statement %v, want one only after the last part", i+1, statement)
				}
				s.checkPartReplies(n, uint32(i+1), v, replies)
				if statement != nil {
					s.evidence.Statements = append(s.evidence.Statements, *statement)
				}
				c.crash(n)
			}
			if loaded := c.unit(n).Status().Registers.New != masterkey.NewRegisterEmpty; loaded != (i == 2) {
				t.Errorf("unit %d after part %d: the new register is full: %v", n, i+1, loaded)
			}
		}
		if got := c.unit(n).Status().Registers.NewPattern; got != want {
			t.Errorf("unit %d has loaded master key %v, want %v", n, got, want)
		}
		if u := c.unit(n).content; len(u.keyParts) > 0 || u.importerSecret != nil {
			t.Errorf("unit %d still has the parts or the importer key", n)
		}
	}
	s.evidence.Approvals = []order.SignedApproval{
		c.signApproval(order.Approval{Step: order.StepCommit, Order: s.digest(), Pattern: want}, 2),
		c.signApproval(order.Approval{Step: order.StepSetImmediate, Order: s.digest(), Pattern: want}, 1),
	}
	s.crashAfterSteps = true
	s.commit()
	for _, n := range []uint32{1, 2} {
		s.takeStep(n, func(u *Unit) (order.SignedStatement, error) { return u.SetImmediate(&s.evidence) })
	}
	c.expectRegisters(masterkey.Registers{Current: masterkey.CurrentRegisterValid, CurrentPattern: want, New: masterkey.NewRegisterEmpty})
}

func TestLoadPartsRejectsInvalidParts(t *testing.T) {
	c := newTestInstance(t, 2, 0)
	s := startWithParts(c, order.Init, 2)
	custodians := administratorKeys()
	load := func(envelopes ...order.Envelope) func(*Unit) error {
		return func(u *Unit) error { _, _, err := u.LoadParts(&s.evidence, envelopes); return err }
	}
	c.expectRejected(1, ErrInvalidPart, load(s.sealPart(1, 1, make([]byte, masterkey.Size), custodians[0])))
	c.expectRejected(1, ErrInvalidPart, load(s.sealPart(1, 1, partValue(1), custodians[0]), s.sealPart(1, 2, partValue(1), custodians[1])))
	c.expectRejected(1, ErrPartNumberTaken, load(s.sealPart(1, 1, partValue(1), custodians[0]), s.sealPart(1, 1, partValue(2), custodians[1])))
	c.expectRejected(1, ErrInvalidEnvelope, load(s.sealPart(2, 1, partValue(1), custodians[0])))
	c.expectRejected(1, ErrInvalidEnvelope, load(s.sealPart(1, 3, partValue(1), custodians[0])))
	c.expectRejected(1, order.ErrNotAdministrator, load(s.sealPart(1, 1, partValue(1), custodians[3])))
	stolen := s.sealPart(1, 1, partValue(1), custodians[0])
	stolen.Sealed = s.sealPart(1, 1, partValue(2), custodians[0]).Sealed
	c.expectRejected(1, order.ErrInvalidSignature, load(stolen))

	three := newTestInstance(t, 1, 0)
	s = startWithParts(three, order.Init, 3)
	third := make([]byte, masterkey.Size)
	subtle.XORBytes(third, partValue(1), partValue(2))
	three.expectRejected(1, ErrInvalidPart, load(
		s.sealPart(1, 1, partValue(1), custodians[0]), s.sealPart(1, 2, partValue(2), custodians[1]), s.sealPart(1, 3, third, custodians[2])))
}

func TestLoadPartsNeedsAnOrderWithParts(t *testing.T) {
	c := newTestInstance(t, 1, 1)
	s := c.startOrder(order.Init, nil).accept().generate()
	c.expectRejected(1, order.ErrWrongKind, func(u *Unit) error {
		_, _, err := u.LoadParts(&s.evidence, []order.Envelope{s.sealPart(1, 1, partValue(1), administratorKeys()[0])})
		return err
	})
}

// TestLoadPartsRejectsTheCurrentKey checks that neither a part nor the XOR of all parts may be the
// current master key.
func TestLoadPartsRejectsTheCurrentKey(t *testing.T) {
	c := newTestInstance(t, 1, 0)
	s := startWithParts(c, order.Init, 2)
	custodians := administratorKeys()
	s.mustLoadPart(1, 1, partValue(1), custodians[0])
	s.mustLoadPart(1, 2, partValue(9), custodians[1])
	p := c.unit(1).Status().Registers.NewPattern
	s.evidence.Approvals = []order.SignedApproval{
		c.signApproval(order.Approval{Step: order.StepCommit, Order: s.digest(), Pattern: p}, 2),
		c.signApproval(order.Approval{Step: order.StepActivate, Order: s.digest(), Pattern: p}, 1),
	}
	s.commit().activate()
	current := make([]byte, masterkey.Size)
	subtle.XORBytes(current, partValue(1), partValue(9))
	s = startWithParts(c, order.Rotate, 2)
	c.expectRejected(1, masterkey.ErrSameAsCurrent, s.loadPart(1, 1, current, custodians[0]))
	s.mustLoadPart(1, 1, partValue(1), custodians[0])
	c.expectRejected(1, masterkey.ErrSameAsCurrent, s.loadPart(1, 2, partValue(9), custodians[1]))
	s.mustLoadPart(1, 2, partValue(10), custodians[1]) // the unit did not keep the rejected part
}

// TestKeyPartsComeFromDifferentAdministrators checks that each key part must come from another
// administrator if two or more must sign. AllowSingleCustodian turns that off.
func TestKeyPartsComeFromDifferentAdministrators(t *testing.T) {
	c := newTestInstance(t, 1, 0)
	s := startWithParts(c, order.Init, 3)
	custodians := administratorKeys()
	s.mustLoadPart(1, 2, partValue(1), custodians[1])
	c.crash(1)
	c.expectRejected(1, ErrSameCustodian, s.loadPart(1, 1, partValue(70), custodians[1]))
	s.mustLoadPart(1, 2, partValue(1), custodians[1]) // the same part again is no error
	s.mustLoadPart(1, 1, partValue(70), custodians[0])
	c.expectRejected(1, ErrSameCustodian, s.loadPart(1, 3, partValue(140), custodians[1]))
	s.mustLoadPart(1, 3, partValue(140), custodians[2])

	singleAdministrator := newUnopenedInstance(t, 1, 0)
	singleAdministrator.administrators = newAdministrators(1, 1, 1)
	singleAdministrator.open(1)
	signatures := singleAdministrator.signAdministrators(singleAdministrator.unit(1), 1)
	if err := singleAdministrator.unit(1).SetAdministrators(singleAdministrator.administrators, signatures); err != nil {
		t.Fatal(err)
	}
	s = singleAdministrator.startOrder(order.Init, func(o *order.Order) {
		o.Generator, o.Parts, o.Commit, o.Activate = 0, 2, order.NeedsApproval, order.NeedsApproval
	})
	s.evidence.Order = singleAdministrator.signOrder(s.order, 1)
	s.accept()
	s.mustLoadPart(1, 1, partValue(1), custodians[0])
	s.mustLoadPart(1, 2, partValue(9), custodians[0])

	singleCustodian := newUnopenedInstance(t, 1, 0)
	singleCustodian.configs[0].AllowSingleCustodian = true
	singleCustodian.open(1)
	signatures = singleCustodian.signAdministrators(singleCustodian.unit(1), 2)
	if err := singleCustodian.unit(1).SetAdministrators(singleCustodian.administrators, signatures); err != nil {
		t.Fatal(err)
	}
	s = startWithParts(singleCustodian, order.Init, 2)
	s.mustLoadPart(1, 1, partValue(1), custodians[0])
	s.mustLoadPart(1, 2, partValue(9), custodians[0])
}

func TestLoadPartsRejectsAnotherKeyThanOtherUnits(t *testing.T) {
	c := newTestInstance(t, 2, 0)
	s := startWithParts(c, order.Init, 2)
	custodians := administratorKeys()
	s.mustLoadPart(1, 1, partValue(1), custodians[0])
	s.mustLoadPart(1, 2, partValue(9), custodians[1])
	s.mustLoadPart(2, 1, partValue(1), custodians[0])
	c.expectRejected(2, ErrPartsMismatch, s.loadPart(2, 2, partValue(10), custodians[1]))
	s.mustLoadPart(2, 2, partValue(9), custodians[1])
}

// TestPatternOfAPartIsNotStored searches the unit's file and messages for the patterns of its key
// parts.
func TestPatternOfAPartIsNotStored(t *testing.T) {
	c := newTestInstance(t, 1, 0)
	s := startWithParts(c, order.Init, 2)
	custodians := administratorKeys()
	s.mustLoadPart(1, 1, partValue(1), custodians[0])
	s.expectNoPartPattern("while the unit waits for the second part", partValue(1), partValue(9))
	s.mustLoadPart(1, 2, partValue(9), custodians[1])
	s.expectNoPartPattern("after the unit has combined the parts", partValue(1), partValue(9))
}

// expectNoPartPattern fails the test if unit 1 stores or shows the pattern of a key part.
func (s *orderRun) expectNoPartPattern(when string, parts ...[]byte) {
	s.t.Helper()
	u := s.unit(1)
	plain, err := u.content.marshal()
	if err != nil {
		s.t.Fatal(err)
	}
	report, err := u.Report()
	if err != nil {
		s.t.Fatal(err)
	}
	shown := append(plain, report.Statement...)
	for i := range s.evidence.Statements {
		shown = append(shown, s.evidence.Statements[i].Statement...)
	}
	shown = fmt.Appendf(shown, "%+v", u.Status())
	for _, part := range parts {
		pattern := masterkey.PatternOf(part)
		numbers, err := json.Marshal(pattern)
		if err != nil {
			s.t.Fatal(err)
		}
		for what, form := range map[string][]byte{
			"bytes": pattern[:16], "hex": []byte(hex.EncodeToString(pattern[:16])),
			"base64": []byte(base64.StdEncoding.EncodeToString(pattern[:15])), "JSON": numbers,
		} {
			if bytes.Contains(shown, form) {
				s.t.Errorf("%s: the unit stores or shows the pattern of a part as %s", when, what)
			}
		}
	}
}

func TestACancelErasesKeyParts(t *testing.T) {
	c := newTestInstance(t, 1, 0)
	s := startWithParts(c, order.Init, 2)
	custodians := administratorKeys()
	s.mustLoadPart(1, 1, partValue(1), custodians[0])
	waiting := c.unit(1).content.keyParts[0]
	if parts := c.unit(1).Status().KeyParts; !slices.Equal(parts, []ReceivedPart{{1, c.administrators.List[0].Name}}) {
		t.Errorf("the status has the key parts %v", parts)
	}
	cancelled := c.cancelEvidence(s, 1)
	if _, err := c.unit(1).ClearNew(cancelled); err != nil {
		t.Fatal(err)
	}
	expectErased := func(when string) {
		t.Helper()
		if u := c.unit(1).content; len(u.keyParts) > 0 || u.importerSecret != nil || len(u.OpenOrder.PartNumbers) > 0 || len(u.OpenOrder.PartSources) > 0 {
			t.Errorf("%s: the unit still has %d key parts, or something of them: %+v", when, len(u.keyParts), u.OpenOrder)
		}
	}
	expectErased("after the cancel")
	if waiting.bytes != nil {
		t.Error("the part is still in memory")
	}
	c.expectRejected(1, ErrOrderNotOpen, s.loadPart(1, 2, partValue(9), custodians[1]))
	c.crash(1)
	expectErased("after a crash")
	s = startWithParts(c, order.Init, 2)
	s.mustLoadPart(1, 2, partValue(9), custodians[1])
	if c.unit(1).Status().Registers.New != masterkey.NewRegisterEmpty {
		t.Error("the unit used a key part of the cancelled order")
	}
}
