package cryptounit

import (
	"bytes"
	"crypto/subtle"
	"errors"
	"testing"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/tests/fixtures/level"
)

// FuzzEnvelope checks that a unit loads no envelope except the one that the generator made, and
// that no other ciphertext is decrypted to a master key.
func FuzzEnvelope(f *testing.F) {
	c := newTestInstance(f, 1, 1)
	s := c.startOrder(order.Init, nil).accept().generate()
	u, good := c.unit(1), s.envelopes[1]
	decoded, err := u.content.verifyEvidence(&s.evidence, order.StepLoad)
	if err != nil {
		f.Fatal(err)
	}
	pattern, err := decoded.Pattern()
	if err != nil {
		f.Fatal(err)
	}
	info, err := u.content.envelopeInfo(decoded, &good, pattern)
	if err != nil {
		f.Fatal(err)
	}
	f.Add(uint8(order.SuiteHPKE), uint32(1), uint32(0), good.Sealed, good.Signature)
	f.Add(uint8(order.SuiteHPKE), uint32(1), uint32(1), good.Sealed, good.Signature)
	f.Add(uint8(0), uint32(2), uint32(0), good.Sealed[:len(good.Sealed)-1], good.Signature[1:])
	f.Add(uint8(order.SuiteHPKE), uint32(1), uint32(0), []byte{}, []byte{})
	f.Fuzz(func(t *testing.T, suite uint8, unit, part uint32, sealed, signature []byte) {
		e := order.Envelope{Suite: order.Suite(suite), Order: good.Order, Unit: unit, Part: part, Source: good.Source, Sealed: sealed, Signature: signature}
		value, err := u.content.decryptEnvelope(order.SuiteHPKE, &e, info)
		switch {
		case err != nil && !errors.Is(err, ErrInvalidEnvelope):
			t.Fatalf("got error %v, want ErrInvalidEnvelope", err)
		case err == nil && (!bytes.Equal(sealed, good.Sealed) || masterkey.PatternOf(value) != pattern):
			t.Fatalf("%x is decrypted to another master key", sealed)
		}
		if e.Suite == good.Suite && unit == good.Unit && part == good.Part && bytes.Equal(sealed, good.Sealed) && bytes.Equal(signature, good.Signature) {
			return
		}
		before := u.Status()
		if _, err := u.Load(&s.evidence, e); err == nil {
			t.Fatalf("Load accepts the envelope %+v", e)
		}
		if _, _, err := u.LoadParts(&s.evidence, []order.Envelope{e}); err == nil {
			t.Fatalf("LoadParts accepts the envelope %+v", e)
		}
		if after := u.Status(); after.Generation != before.Generation || after.Registers != before.Registers {
			t.Fatalf("a rejected envelope changed the unit from %+v to %+v", before, after)
		}
	})
}

func smartCardSuites() []order.Suite { return []order.Suite{order.SuiteRSA, order.SuiteECDH} }

// startWithSmartCardParts starts an order with two key parts that come from smart cards, and lets
// all units accept it.
func startWithSmartCardParts(c *testInstance, kind order.Kind, suite order.Suite) *orderRun {
	c.t.Helper()
	return c.startOrder(kind, func(o *order.Order) {
		o.Generator, o.Parts, o.Commit, o.Activate, o.Suite = 0, 2, order.NeedsApproval, order.NeedsApproval, suite
	}).accept()
}

// TestLoadPartsFromSmartCards loads two key parts, with a crash before each of them, and checks
// that the importer key is erased afterwards.
func TestLoadPartsFromSmartCards(t *testing.T) {
	level.CI(t)
	for _, suite := range smartCardSuites() {
		t.Run(suite.String(), func(t *testing.T) {
			c := newTestInstance(t, 1, 0)
			s := startWithSmartCardParts(c, order.Init, suite)
			accepted := bytes.Clone(c.unit(1).content.OpenOrder.ImporterKey)
			whole := make([]byte, masterkey.Size)
			for i, v := range [][]byte{partValue(3), partValue(90)} {
				subtle.XORBytes(whole, whole, v)
				c.crash(1)
				again := s.takeStep(1, func(u *Unit) (order.SignedStatement, error) { return u.Accept(s.evidence.Order) })
				if !bytes.Equal(again.ImporterKey, accepted) {
					t.Fatal("after a crash the unit has another importer key")
				}
				seed := c.unit(1).content.importerSecret
				s.mustLoadPart(1, uint32(i+1), v, administratorKeys()[i])
				if i == 1 && seed.region != nil {
					t.Error("the secret of the importer key is not erased")
				}
			}
			u := c.unit(1).content
			if u.Registers.NewPattern != masterkey.PatternOf(whole) {
				t.Errorf("the new register has master key %v, want %v", u.Registers.NewPattern, masterkey.PatternOf(whole))
			}
			if u.importerSecret != nil || len(u.OpenOrder.ImporterKey) > 0 || len(u.OpenOrder.SealedPrivateKey) > 0 {
				t.Error("the unit still keeps its importer key")
			}
		})
	}
}

// TestLoadPartsRejectsOtherSuitesAndOrders checks that a key part must have the suite of the order
// and be encrypted to the importer key of that order.
func TestLoadPartsRejectsOtherSuitesAndOrders(t *testing.T) {
	level.CI(t)
	for _, suite := range smartCardSuites() {
		t.Run(suite.String(), func(t *testing.T) {
			c := newTestInstance(t, 1, 0)
			custodian := administratorKeys()[0]
			load := func(s *orderRun, e order.Envelope) func(*Unit) error {
				return func(u *Unit) error { _, _, err := u.LoadParts(&s.evidence, []order.Envelope{e}); return err }
			}
			s := startWithSmartCardParts(c, order.Init, suite)
			earlier := s.sealPart(1, 1, partValue(1), custodian)
			other := earlier
			for _, o := range append(smartCardSuites(), order.SuiteHPKE) {
				if o == suite {
					continue
				}
				other.Suite, other.Sealed = o, resizeSealed(o, earlier.Sealed)
				s.signPartAgain(&other, custodian)
				c.expectRejected(1, ErrInvalidEnvelope, load(s, other))
			}
			cancelled := c.cancelEvidence(s, 1)
			s.takeStep(1, func(u *Unit) (order.SignedStatement, error) { return u.ClearNew(cancelled) })
			if open := c.unit(1).content.OpenOrder; len(open.SealedPrivateKey) > 0 || c.unit(1).content.importerSecret != nil {
				t.Error("after a cancel the unit still keeps its importer key")
			}

			s = startWithSmartCardParts(c, order.Init, suite)
			c.expectRejected(1, ErrInvalidEnvelope, load(s, earlier))
			earlier.Order = s.digest()
			c.expectRejected(1, order.ErrInvalidSignature, load(s, earlier))
			s.signPartAgain(&earlier, custodian)
			c.expectRejected(1, ErrInvalidEnvelope, load(s, earlier))
			changed := s.sealPart(1, 1, partValue(1), custodian)
			changed.Sealed = bytes.Clone(changed.Sealed)
			changed.Sealed[len(changed.Sealed)-1] ^= 1
			c.expectRejected(1, order.ErrInvalidSignature, load(s, changed))
			s.signPartAgain(&changed, custodian)
			c.expectRejected(1, ErrInvalidEnvelope, load(s, changed))
			c.expectRejected(1, ErrInvalidPart, load(s, s.sealPart(1, 1, make([]byte, masterkey.Size), custodian)))
		})
	}
}

// resizeSealed returns sealed with the length that a suite needs.
func resizeSealed(suite order.Suite, sealed []byte) []byte {
	if suite == order.SuiteHPKE {
		return sealed
	}
	b := make([]byte, map[order.Suite]int{order.SuiteRSA: 512, order.SuiteECDH: 173}[suite])
	copy(b, sealed)
	return b
}

// signPartAgain signs the envelope of a key part again after a change.
func (s *orderRun) signPartAgain(e *order.Envelope, custodian order.KeySigner) {
	s.t.Helper()
	u := s.unit(e.Unit).content
	context := order.EnvelopeContext{
		Cluster: s.cluster, Order: s.digest(), Source: e.Source, Target: u.publicIdentity, ImporterKey: u.OpenOrder.ImporterKey, Part: e.Part,
	}
	info, err := context.Info()
	if err != nil {
		s.t.Fatal(err)
	}
	if err := e.SignAsAdministrator(info, custodian); err != nil {
		s.t.Fatal(err)
	}
}

// TestLoadPartsRejectsCopiedPart lets a custodian sign the encrypted part of another one. Only HPKE
// prevents that. With the other suites the unit gets two equal parts, and rejects them.
func TestLoadPartsRejectsCopiedPart(t *testing.T) {
	for _, suite := range smartCardSuites() {
		c := newTestInstance(t, 1, 0)
		s := startWithSmartCardParts(c, order.Init, suite)
		first := s.sealPart(1, 1, partValue(1), administratorKeys()[0])
		stolen := s.sealPart(1, 2, partValue(2), administratorKeys()[1])
		stolen.Sealed = first.Sealed
		s.signPartAgain(&stolen, administratorKeys()[1])
		c.expectRejected(1, ErrInvalidPart, func(u *Unit) error {
			_, _, err := u.LoadParts(&s.evidence, []order.Envelope{first, stolen})
			return err
		})
	}
}

// TestWrapDuringImporterKeyGeneration checks that clients do not wait while a unit generates an RSA
// key, which takes a second or two.
func TestWrapDuringImporterKeyGeneration(t *testing.T) {
	c := newInitializedInstance(t, 1, 1)
	blob := c.generateBlob(1, c.keyHeader(1, UseRoot, order.KMS))
	s := c.startOrder(order.Rotate, func(o *order.Order) {
		o.Generator, o.Parts, o.Commit, o.Activate, o.Suite = 0, 2, order.NeedsApproval, order.NeedsApproval, order.SuiteRSA
	})
	done := make(chan error, 1)
	go func() {
		_, err := c.unit(1).Accept(s.evidence.Order)
		done <- err
	}()
	for served := 0; ; served++ {
		select {
		case err := <-done:
			if err != nil || served < 100 {
				t.Errorf("meanwhile the unit wrapped data %d times, want at least 100 (%v)", served, err)
			}
			return
		default:
			if _, _, err := c.unit(1).Wrap(keyBlobFromHeader(blob), []byte("data"), nil); err != nil {
				t.Fatal(err)
			}
		}
	}
}
