package cryptounit

import (
	"slices"
	"testing"

	"tumbler/cryptounit/importer"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// newReplacedInstance returns an instance after two rotations, with its retired keys. Recovery unit
// 2 has them. Operational unit 1 and recovery unit 3 are new, and have no master key.
func newReplacedInstance(t testing.TB) (*testInstance, []masterkey.Pattern) {
	c := newInitializedInstance(t, 1, 2)
	for range 2 {
		c.rotateUntilCommitted().activate()
	}
	for _, n := range []uint32{1, 3} {
		c.replaceUnit(n)
		c.enroll(n)
	}
	return c, c.unit(2).Status().Retired
}

// startRecovery starts an order by which unit 2 sends these retired keys, and the master key.
func (c *testInstance) startRecovery(retired []masterkey.Pattern, targets ...uint32) *orderRun {
	return c.startOrder(order.Recover, func(o *order.Order) {
		o.Generator, o.Subject.Pattern, o.Retired = 2, o.CurrentPattern, retired
		for _, n := range targets {
			o.Subject.Units = append(o.Subject.Units, o.Units[n-1])
		}
	})
}

func (c *testInstance) expectSuccess(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

func (c *testInstance) expectRetired(n uint32, want []masterkey.Pattern) {
	c.t.Helper()
	if got := c.unit(n).Status().Retired; !slices.Equal(got, want) {
		c.t.Errorf("unit %d has the retired keys %v, want %v", n, got, want)
	}
}

func TestRetiredKeysMoveToRecoveryUnitsOnly(t *testing.T) {
	c, retired := newReplacedInstance(t)
	r := c.startRecovery(retired, 1, 3)
	r.crashAfterSteps = true
	r.accept().generate()
	if len(r.envelopes[1].Retired) > 0 {
		t.Fatal("the envelope of an operational unit has retired keys")
	}
	r.load().commit()
	c.expectRetired(3, nil)
	r.activate()
	c.expectRetired(1, nil)
	c.expectRetired(2, retired)
	c.expectRetired(3, retired)
	_, err := c.restoreUnit(3, c.sealedFile(3), retired[0], nil, 2)
	c.expectSuccess(err)
}

func TestOnlyTheNamedRetiredKeysMove(t *testing.T) {
	c, retired := newReplacedInstance(t)
	for _, named := range [][]masterkey.Pattern{nil, retired[1:], retired} {
		c.startRecovery(named, 3).accept().generate().load().commit().activate()
		c.expectRetired(3, named) // also the order: the oldest key came last
		s := c.unit(3).Status()
		approval := order.Approval{Step: order.StepClearCurrent, Unit: s.Identity, Generation: s.Generation}
		c.expectSuccess(c.unit(3).ClearCurrent(c.signApproval(approval, 2)))
	}
}

func TestACancelErasesRetiredKeysThatWereLoaded(t *testing.T) {
	c, retired := newReplacedInstance(t)
	r := c.startRecovery(retired, 1, 3).accept().generate().load().commit()
	loaded := c.unit(3).content.OpenOrder.retiredKeys
	r.cancel()
	if len(loaded) != 2 || loaded[0].bytes != nil {
		t.Error("the unit did not load two keys, or did not erase them from its memory")
	}
	c.crash(3)
	c.expectRetired(3, nil)
}

func TestADestroyedKeyDoesNotMove(t *testing.T) {
	c, retired := newReplacedInstance(t)
	earlier := c.startRecovery(retired, 3) // signed, and held back
	o := c.draftOrder(order.DestroyRetiredKey)
	o.Subject.Pattern = retired[0]
	destroy := c.signOrder(o, 2)

	// Unit 2 was down, and its host now gives it the earlier order instead of the destruction.
	c.expectSuccess(c.unit(3).DestroyRetiredKey(destroy))
	earlier.takeStep(2, func(u *Unit) (order.SignedStatement, error) { return u.Accept(earlier.evidence.Order) })
	c.expectRejected(3, ErrOrderNumber, acceptWith(earlier.evidence.Order))
	c.expectRejected(2, order.ErrMissingEvidence, func(u *Unit) error {
		_, _, err := u.Generate(&earlier.evidence)
		return err
	})

	_, err := c.unit(2).ClearNew(c.cancelEvidence(earlier, 1))
	c.expectSuccess(err)
	c.expectSuccess(c.unit(2).DestroyRetiredKey(destroy))
	c.expectRejected(2, ErrNoRetiredKey, acceptWith(c.startRecovery(retired, 3).evidence.Order))
}

// TestATargetTakesOnlyTheRetiredKeysOfTheOrder lets the source sign envelopes with other keys.
func TestATargetTakesOnlyTheRetiredKeysOfTheOrder(t *testing.T) {
	c, retired := newReplacedInstance(t)
	r := c.startRecovery(retired[1:], 1, 3).accept().generate()
	source := c.unit(2).content
	decoded, err := r.evidence.Decode()
	c.expectSuccess(err)
	loadWith := func(n uint32, sent []masterkey.Pattern) func(*Unit) error {
		e, target := r.envelopes[n], c.unit(n).content
		info, err := target.envelopeInfo(decoded, &e, r.order.CurrentPattern)
		c.expectSuccess(err)
		key, err := importer.KEM().NewPublicKey(target.OpenOrder.ImporterKey)
		c.expectSuccess(err)
		e.Retired, err = source.sealRetiredKeys(sent, key, info)
		c.expectSuccess(err)
		c.expectSuccess(e.SignAsUnit(info, source.signMessage))
		digest, err := e.Digest()
		c.expectSuccess(err)
		generated, err := source.signStatement(&order.Statement{Kind: order.Generated, Order: r.digest(),
			Pattern: r.order.CurrentPattern, Envelopes: []order.EnvelopeRef{{Unit: n, Digest: digest}}})
		c.expectSuccess(err)
		evidence := r.evidence
		evidence.Statements = append(slices.Clone(evidence.Statements[:len(evidence.Statements)-1]), generated)
		return func(u *Unit) error { _, err := u.Load(&evidence, e); return err }
	}
	c.expectRejected(1, ErrInvalidEnvelope, loadWith(1, retired[1:])) // it is operational
	for _, sent := range [][]masterkey.Pattern{nil, retired[:1], retired} {
		c.expectRejected(3, ErrInvalidEnvelope, loadWith(3, sent))
	}
	c.expectSuccess(loadWith(3, retired[1:])(c.unit(3)))
}
