package cryptounit

import (
	"bytes"
	"fmt"
	"math"
	"testing"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// TestInitAndRotation runs an order of kind Init and a rotation with three operational and two
// recovery units. In the second run, every unit crashes after each step and takes it again.
func TestInitAndRotation(t *testing.T) {
	for _, crashes := range []bool{false, true} {
		t.Run(fmt.Sprintf("crashes=%v", crashes), func(t *testing.T) {
			c := newTestInstance(t, 3, 2)
			init := c.startOrder(order.Init, nil)
			init.crashAfterSteps = crashes
			init.accept().generate().load().commit().activate()
			a := c.currentPattern(1)
			c.expectRegisters(masterkey.Registers{Current: masterkey.CurrentRegisterValid, CurrentPattern: a, New: masterkey.NewRegisterEmpty})

			const keys = 2500 // three partitions
			blobs := make([][]byte, keys)
			var keyCounts order.Counts
			for i := range blobs {
				h := c.keyHeader(i, UseRoot, order.KMS)
				if i%100 == 0 {
					h = c.keyHeader(i, UseKEK, order.SystemInternal)
				}
				keyCounts = keyCounts.Add(h.Class, 1)
				blobs[i] = c.generateBlob(uint32(i%3+1), h)
			}
			iv, wrapped, err := c.unit(2).Wrap(keyBlobFromHeader(blobs[7]), []byte("data key"), []byte("aad"))
			if err != nil {
				t.Fatal(err)
			}

			r := c.startOrder(order.Rotate, nil)
			r.crashAfterSteps = crashes
			r.accept().generate().load().commit()
			b := c.unit(1).Status().Registers.NewPattern
			next := r.rewrapAll(blobs, keyCounts)
			r.activate()
			c.expectRegisters(masterkey.Registers{Current: masterkey.CurrentRegisterValid, CurrentPattern: b, New: masterkey.NewRegisterEmpty})
			for i, blob := range next {
				if err := c.unit(uint32(i%5 + 1)).Check(blob); err != nil {
					t.Fatalf("blob %d cannot be decrypted: %v", i, err)
				}
			}
			got, err := c.unit(3).Unwrap(keyBlobFromHeader(next[7]), iv, wrapped, []byte("aad"))
			if err != nil || string(got) != "data key" {
				t.Errorf("after the rotation, Unwrap returns %q (%v)", got, err)
			}
			for _, u := range c.units {
				s := u.Status()
				if retired := len(s.Retired) == 1 && s.Retired[0] == a; retired != (s.Role == order.Recovery) {
					t.Errorf("unit %d (%v) has the retired keys %v, want the replaced one only in recovery units", s.Number, s.Role, s.Retired)
				}
				c.expectRejected(s.Number, ErrPatternUnknown, func(u *Unit) error { return u.Check(blobs[0]) })
			}
		})
	}
}

// expectRegisters fails the test if a unit has other registers.
func (c *testInstance) expectRegisters(want masterkey.Registers) {
	c.t.Helper()
	for _, u := range c.units {
		if got := u.Status().Registers; got != want {
			c.t.Errorf("unit %d has the registers %+v, want %+v", u.Status().Number, got, want)
		}
	}
}

// rewrapAll lets an operational unit rewrap each partition, and the next unit verify it. It returns
// the rewrapped blobs.
func (s *orderRun) rewrapAll(blobs [][]byte, keyCounts order.Counts) [][]byte {
	s.t.Helper()
	last := uint64(len(blobs))
	s.evidence.LastBlob, s.evidence.KeyCounts = last, keyCounts
	var next [][]byte
	for p := range order.PartitionCount(last) {
		from, to, _ := order.PartitionRange(last, p)
		owner := p%3 + 1
		next = append(next, s.rewrapPartition(owner, p, 1, blobs[from-1:to])...)
		s.takeStep(owner+1, func(u *Unit) (order.SignedStatement, error) {
			return s.verifyPartition(u, last, p, 1, blobs[from-1:to], next[from-1:to])
		})
	}
	return next
}

// rewrapPartition lets the unit owner rewrap the blobs of a partition.
func (s *orderRun) rewrapPartition(owner, partition, pass uint32, blobs [][]byte) [][]byte {
	s.t.Helper()
	if err := s.unit(owner).BeginPartition(s.digest(), partition, pass); err != nil {
		s.t.Fatal(err)
	}
	if s.crashAfterSteps {
		s.crash(owner)
	}
	result, err := s.unit(owner).Rewrap(s.digest(), partition, pass, blobs)
	if err != nil || len(result.Failed) > 0 {
		s.t.Fatalf("partition %d: the blobs %v cannot be rewrapped (%v)", partition, result.Failed, err)
	}
	return result.Blobs
}

// verifyPartition lets unit u verify a partition. last is the highest blob number.
func (s *orderRun) verifyPartition(u *Unit, last uint64, partition, pass uint32, current, next [][]byte) (order.SignedStatement, error) {
	v, err := u.NewVerifier(s.digest(), last, partition, pass)
	if err != nil {
		return order.SignedStatement{}, err
	}
	for i := range current {
		if err := v.Add(current[i], next[i]); err != nil {
			return order.SignedStatement{}, err
		}
	}
	return v.Finish()
}

func TestRecoveredUnitDecryptsOldBlobs(t *testing.T) {
	c := newInitializedInstance(t, 2, 1)
	blob := c.generateBlob(1, c.keyHeader(1, UseRoot, order.KMS))
	approval := c.signApproval(order.Approval{Step: order.StepZeroize, Unit: c.unit(2).Status().Identity, Generation: c.unit(2).Status().Generation}, 2)
	if err := c.unit(2).Zeroize(&approval); err != nil {
		t.Fatal(err)
	}
	c.enroll(2)
	r := c.startOrder(order.Recover, func(o *order.Order) {
		o.Subject.Pattern, o.Subject.Units = c.currentPattern(1), o.Units[1:2]
	})
	r.crashAfterSteps = true
	r.accept().generate().load().commit().activate()
	if err := c.unit(2).Check(blob); err != nil {
		t.Errorf("the recovered unit cannot decrypt a blob: %v", err)
	}
	if open := c.unit(3).Status().OpenOrder; !open.IsZero() {
		t.Errorf("the unit that sent the master key still has the open order %v", open)
	}
	// All units can rotate afterwards.
	c.rotateUntilCommitted()
}

func TestRotationCanDestroyTheOldKey(t *testing.T) {
	c := newInitializedInstance(t, 2, 1)
	s := c.startOrder(order.Rotate, func(o *order.Order) { o.RetiredKey = order.Destroy })
	s.accept().generate().load().commit().activate()
	if kept := c.unit(3).Status().Retired; len(kept) > 0 {
		t.Errorf("the recovery unit has the retired keys %v, want none", kept)
	}
}

func TestRetiredKeysAreDestroyedByAnOrder(t *testing.T) {
	c := newInitializedInstance(t, 2, 1)
	a := c.currentPattern(1)
	c.rotateUntilCommitted().activate()
	destroy := c.signOrder(func() *order.Order {
		o := c.draftOrder(order.DestroyRetiredKey)
		o.Subject.Pattern = a
		return o
	}(), 2)
	for range 2 {
		for _, u := range c.units {
			if err := u.DestroyRetiredKey(destroy); err != nil {
				t.Fatal(err)
			}
			if kept := u.Status().Retired; len(kept) > 0 {
				t.Errorf("unit %d still has the retired keys %v", u.Status().Number, kept)
			}
		}
	}
}

func TestCancelClearsEveryUnit(t *testing.T) {
	c := newInitializedInstance(t, 3, 1)
	a := c.currentPattern(1)
	s := c.startOrder(order.Rotate, nil)
	for _, n := range []uint32{1, 2, 4} { // unit 3 does not get the order
		s.takeStep(n, func(u *Unit) (order.SignedStatement, error) { return u.Accept(s.evidence.Order) })
	}
	cancelled := c.cancelEvidence(s, 1)
	for range 2 {
		for _, u := range c.units {
			if _, err := u.ClearNew(cancelled); err != nil {
				t.Fatal(err)
			}
			if st := u.Status(); !st.OpenOrder.IsZero() || st.LastOrder != s.order.Number {
				t.Errorf("unit %d still has the open order, or accepts it later: %+v", st.Number, st)
			}
		}
	}
	c.expectRegisters(masterkey.Registers{Current: masterkey.CurrentRegisterValid, CurrentPattern: a, New: masterkey.NewRegisterEmpty})
	c.expectRejected(3, ErrOrderNumber, acceptWith(s.evidence.Order))
	c.rotateUntilCommitted() // the next rotation works
}

// cancelEvidence returns the evidence of the order s with a cancel that the first signers
// administrators signed.
func (c *testInstance) cancelEvidence(s *orderRun, signers int) *order.Evidence {
	c.t.Helper()
	o := c.draftOrder(order.Cancel)
	o.Subject.Order, o.Subject.OrderNumber = s.digest(), s.order.Number
	evidence := s.evidence
	signed := c.signOrder(o, signers)
	evidence.Cancel = &signed
	return &evidence
}

// cancel cancels the order on every unit.
func (s *orderRun) cancel() {
	s.t.Helper()
	evidence := s.cancelEvidence(s, 1)
	for n := range s.units {
		s.takeStep(uint32(n+1), func(u *Unit) (order.SignedStatement, error) { return u.ClearNew(evidence) })
	}
}

func TestACancelledRotationLeavesNoKeyBehind(t *testing.T) {
	c := newInitializedInstance(t, 2, 1)
	s := c.rotateUntilCommitted()
	b := c.unit(1).Status().Registers.NewPattern
	blobs, err := c.unit(1).GenerateKey(c.keyHeader(1, UseRoot, order.KMS), 32, c.currentPattern(1), b)
	if err != nil {
		t.Fatal(err)
	}
	s.cancel()
	for _, u := range c.units {
		if err := u.Check(blobs[0]); err != nil {
			t.Errorf("unit %d cannot decrypt a blob under the current master key: %v", u.Status().Number, err)
		}
	}
	c.expectRejected(1, ErrPatternUnknown, func(u *Unit) error { return u.Check(blobs[1]) })
}

// TestForgedStatementDoesNotBlockCancel checks that a forged statement in the evidence does not
// prevent a cancel. The evidence can have one, since the replicated state does not verify
// statements itself.
func TestForgedStatementDoesNotBlockCancel(t *testing.T) {
	c := newInitializedInstance(t, 2, 1)
	s := c.rotateUntilCommitted()
	s.evidence.Statements[0].Signature[5] ^= 1
	evidence := c.cancelEvidence(s, 1)
	if _, err := c.unit(1).ClearNew(evidence); err != nil {
		t.Errorf("ClearNew: %v", err)
	}
}

func TestGenerateAgainReturnsTheSameEnvelopes(t *testing.T) {
	c := newTestInstance(t, 2, 1)
	s := c.startOrder(order.Init, nil).accept()
	_, first, err := c.unit(3).Generate(&s.evidence)
	if err != nil {
		t.Fatal(err)
	}
	c.crash(3)
	_, again, err := c.unit(3).Generate(&s.evidence)
	if err != nil || len(first) != 2 || len(again) != 2 {
		t.Fatalf("Generate returned %d envelopes, and then %d, want 2 (%v)", len(first), len(again), err)
	}
	for i := range first {
		if !bytes.Equal(first[i].Sealed, again[i].Sealed) || !bytes.Equal(first[i].Signature, again[i].Signature) {
			t.Errorf("the second call of Generate returned another envelope %d", i)
		}
	}
}

// TestNumberOfACancelBlocksNoLaterOrder checks that a cancel with a high number does not block
// later orders. One administrator alone can sign a cancel.
func TestNumberOfACancelBlocksNoLaterOrder(t *testing.T) {
	c := newInitializedInstance(t, 1, 1)
	s := c.startOrder(order.Rotate, nil).accept()
	o := c.draftOrder(order.Cancel)
	o.Subject.Order, o.Subject.OrderNumber, o.Number = s.digest(), s.order.Number, math.MaxInt64
	signed := c.signOrder(o, 1)
	s.evidence.Cancel = &signed
	for _, n := range []uint32{1, 2} {
		s.takeStep(n, func(u *Unit) (order.SignedStatement, error) { return u.ClearNew(&s.evidence) })
	}
	c.rotateUntilCommitted()
}

func TestARecoverIsAcceptedByItsSourceAndTargetsOnly(t *testing.T) {
	c := newInitializedInstance(t, 2, 2)
	signed := c.signOrder(func() *order.Order {
		o := c.draftOrder(order.Recover)
		o.Subject.Pattern, o.Subject.Units = c.currentPattern(1), o.Units[1:2]
		return o
	}(), 2)
	for _, bystander := range []uint32{1, 4} {
		c.expectRejected(bystander, order.ErrUnitNotNamed, acceptWith(signed))
	}
}

func TestRecoverNeedsTheKeyAtItsSource(t *testing.T) {
	c := newInitializedInstance(t, 1, 1)
	c.expectRejected(2, ErrNoRetiredKey, func(u *Unit) error {
		o := c.draftOrder(order.Recover)
		o.Subject.Pattern, o.Subject.Units = masterkey.PatternOf([]byte("never seen")), o.Units[:1]
		_, err := u.Accept(c.signOrder(o, 2))
		return err
	})
}

func TestNoOrderRestoresImprintMode(t *testing.T) {
	c := newInitializedInstance(t, 1, 1)
	o := c.draftOrder(order.ChangeAdministrators)
	none, err := (&order.Administrators{}).Encode()
	if err != nil {
		t.Fatal(err)
	}
	o.Subject.Administrators = none
	der, err := o.Encode()
	if err != nil {
		return // Encode already rejects the order
	}
	signed := order.SignedOrder{Order: der}
	for _, key := range administratorKeys()[:3] {
		if err := signed.Sign(key); err != nil {
			t.Fatal(err)
		}
	}
	c.expectRejected(1, order.ErrSignatureThresholdZero, func(u *Unit) error { return u.ChangeAdministrators(signed) })
}

// TestGeneratorErasesItsEnvelopes checks that the generator keeps its envelopes only until it has
// activated or cleared the master key.
func TestGeneratorErasesItsEnvelopes(t *testing.T) {
	c := newInitializedInstance(t, 1, 1)
	s := c.startOrder(order.Rotate, nil).accept().generate()
	if len(c.unit(2).content.OpenOrder.Envelopes) != 1 {
		t.Error("the generator does not keep its envelope, and could not return it again after a crash")
	}
	s.load().commit().activate()
	c.crash(2)
	if kept := c.unit(2).content.OpenOrder; len(kept.Envelopes) > 0 || len(kept.ImporterKey) > 0 || len(kept.Rewrapped) > 0 {
		t.Errorf("after the activation the generator still has %+v", kept)
	}
	c.expectRejected(2, ErrAlreadyActivated, generateWith(&s.evidence))

	s = c.startOrder(order.Rotate, nil).accept().generate()
	cancelled := c.cancelEvidence(s, 1)
	s.takeStep(2, func(u *Unit) (order.SignedStatement, error) { return u.ClearNew(cancelled) })
	c.crash(2)
	if kept := c.unit(2).content.OpenOrder; len(kept.Envelopes) > 0 || len(kept.ImporterKey) > 0 || len(kept.Order) > 0 {
		t.Errorf("after the cancel the generator still has %+v", kept)
	}
	c.expectRejected(2, ErrOrderNotOpen, generateWith(&s.evidence))
}

func TestMissingEvidenceIsRejected(t *testing.T) {
	c := newInitializedInstance(t, 1, 1)
	c.expectRejected(1, ErrOrderNotOpen, commitWith(nil))
	c.expectRejected(1, ErrOrderNotOpen, generateWith(nil))
	c.expectRejected(1, ErrOrderNotOpen, func(u *Unit) error { _, _, err := u.LoadParts(nil, nil); return err })
	c.expectRejected(1, order.ErrNotCancelled, clearNewWith(nil))
	c.expectRejected(1, order.ErrMalformed, acceptWith(order.SignedOrder{}))
	c.expectRejected(1, order.ErrMalformed, func(u *Unit) error { return u.DestroyRetiredKey(order.SignedOrder{}) })
	c.expectRejected(1, order.ErrMalformed, func(u *Unit) error { return u.Zeroize(&order.SignedApproval{}) })
}

func TestReadyIsRepeatedUntilTheImporterKeyIsErased(t *testing.T) {
	c := newTestInstance(t, 1, 1)
	s := c.startOrder(order.Init, nil)
	first := s.takeStep(1, func(u *Unit) (order.SignedStatement, error) { return u.Accept(s.evidence.Order) })
	c.crash(1)
	again := s.takeStep(1, func(u *Unit) (order.SignedStatement, error) { return u.Accept(s.evidence.Order) })
	if !first.SameExceptGeneration(again) || again.Generation <= first.Generation {
		t.Errorf("the unit signed %+v, and after a crash %+v", first, again)
	}
	s.accept().generate().load()
	c.expectRejected(1, ErrImporterKey, acceptWith(s.evidence.Order))
	c.expectRejected(2, ErrImporterKey, acceptWith(s.evidence.Order))
	s.commit().activate()
	c.expectRejected(1, masterkey.ErrCurrentNotEmpty, func(u *Unit) error {
		o := c.draftOrder(order.Init)
		_, err := u.Accept(c.signOrder(o, 2))
		return err
	})
}
