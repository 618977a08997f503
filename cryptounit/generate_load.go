package cryptounit

import (
	"slices"

	"tumbler/cryptounit/importer"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// Generate generates the new master key, encrypts it for each unit that must load it, and returns
// the signed statement Generated with the envelopes. For an order of kind Recover, it sends the
// existing master key instead. If it is called again, it returns the same envelopes.
func (u *Unit) Generate(evidence *order.Evidence) (order.SignedStatement, []order.Envelope, error) {
	var envelopes []order.Envelope
	signed, err := u.updateAndSign(func(c *content) (*order.Statement, error) {
		decoded, err := c.verifyEvidence(evidence, order.StepGenerate)
		if err != nil {
			return nil, err
		}
		if err := c.checkPeers(decoded); err != nil {
			return nil, err
		}
		if c.OpenOrder.Activated { // the envelopes are erased
			return nil, ErrAlreadyActivated
		}
		if c.OpenOrder.Pattern.IsZero() {
			inSecret(func() { err = u.generateKey(c, decoded) })
			if err != nil {
				return nil, err
			}
		}
		s := &order.Statement{Kind: order.Generated, Order: decoded.Digest, Pattern: c.OpenOrder.Pattern}
		for _, der := range c.OpenOrder.Envelopes {
			e, err := order.DecodeEnvelope(der)
			if err != nil {
				return nil, err
			}
			digest, err := e.Digest()
			if err != nil {
				return nil, err
			}
			s.Envelopes = append(s.Envelopes, order.EnvelopeRef{Unit: e.Unit, Digest: digest})
			envelopes = append(envelopes, *e)
		}
		return s, nil
	})
	return signed, envelopes, err
}

// checkPeers returns an error unless every unit that takes part has the same administrators and
// thresholds as this one, and the evidence has the importer key of this unit.
func (c *content) checkPeers(evidence *order.DecodedEvidence) error {
	for _, n := range evidence.Order.Participants() {
		ready := evidence.LatestStatement(order.Ready, n)
		if string(ready.Report.Administrators) != string(c.Administrators) {
			return errorf(ErrPeerAdministrators, "crypto unit %d", n)
		}
		if n == c.Number && string(ready.ImporterKey) != string(c.OpenOrder.ImporterKey) && len(c.OpenOrder.ImporterKey) > 0 {
			return errorf(ErrImporterKey, "the statement `ready` of crypto unit %d names another one", n)
		}
	}
	return nil
}

// generateKey generates a master key, encrypts it for the other units, and loads it into the new
// register. For an order of kind Recover it sends the existing master key.
func (u *Unit) generateKey(c *content, evidence *order.DecodedEvidence) error {
	if evidence.Order.Kind == order.Recover {
		return u.sendExistingKey(c, evidence)
	}
	value := make([]byte, masterkey.Size)
	defer erase(value)
	random(kindMasterKey, value)
	pattern := masterkey.PatternOf(value)
	if err := c.encryptForLoaders(evidence, value, pattern); err != nil {
		return err
	}
	return c.loadNewRegister(value, pattern)
}

// sendExistingKey encrypts the master key that the order names for the units that do not have it.
//
// After a restore this unit may have the current master key of the instance only as a retired key.
// In that case the master key also becomes the current one of this unit, since the next rotation
// needs it in the current register of every unit.
func (u *Unit) sendExistingKey(c *content, evidence *order.DecodedEvidence) error {
	p := evidence.Order.Subject.Pattern
	key, retired := c.currentKey, c.retiredIndex(p)
	isCurrent := key != nil && c.Registers.CurrentPattern == p
	if !isCurrent && retired < 0 {
		return errorf(ErrNoRetiredKey, "%v", p)
	}
	if !isCurrent {
		key = c.retiredKeys[retired]
	}
	if err := c.encryptForLoaders(evidence, key.bytes, p); err != nil {
		return err
	}
	c.importerSecret, c.OpenOrder.ImporterKey, c.OpenOrder.SourceDone = nil, nil, true
	if isCurrent || p != evidence.Order.CurrentPattern {
		return nil
	}
	c.Retired, c.retiredKeys = slices.Delete(c.Retired, retired, retired+1), slices.Delete(c.retiredKeys, retired, retired+1)
	u.retireCurrentKey(c)
	c.Registers = masterkey.Registers{Current: masterkey.CurrentRegisterValid, CurrentPattern: p, New: masterkey.NewRegisterEmpty}
	c.currentKey = key
	return nil
}

// encryptForLoaders encrypts a master key for each unit that must load it, and stores the envelopes
// in the open order.
func (c *content) encryptForLoaders(evidence *order.DecodedEvidence, value []byte, pattern masterkey.Pattern) error {
	c.OpenOrder.Pattern, c.OpenOrder.Envelopes = pattern, nil
	for _, n := range evidence.Order.Loaders() {
		target, _ := evidence.Order.Unit(n)
		context := order.EnvelopeContext{
			Cluster: evidence.Order.Cluster, Order: evidence.Digest, Source: c.publicIdentity, Target: target.Identity,
			ImporterKey: evidence.LatestStatement(order.Ready, n).ImporterKey, Pattern: pattern,
		}
		info, err := context.Info()
		if err != nil {
			return err
		}
		key, err := importer.KEM().NewPublicKey(context.ImporterKey)
		if err != nil {
			return errorf(ErrImporterKey, "crypto unit %d has sent an invalid one: %v", n, err)
		}
		sealed, err := sealHPKE(key, info, value)
		if err != nil {
			return err
		}
		e := order.Envelope{Suite: order.SuiteHPKE, Order: evidence.Digest, Unit: n, Source: context.Source, Sealed: sealed}
		if e.Retired, err = c.sealRetiredKeys(evidence.Order.RetiredFor(n), key, info); err != nil {
			return err
		}
		if err := e.SignAsUnit(info, c.signMessage); err != nil {
			return err
		}
		der, err := e.Encode()
		if err != nil {
			return err
		}
		c.OpenOrder.Envelopes = append(c.OpenOrder.Envelopes, der)
	}
	return nil
}

// Load decrypts the master key in an envelope, puts the key into the new register, and returns the
// signed statement Loaded. It erases the importer key.
func (u *Unit) Load(evidence *order.Evidence, envelope order.Envelope) (order.SignedStatement, error) {
	return u.updateAndSign(func(c *content) (*order.Statement, error) {
		decoded, err := c.verifyEvidence(evidence, order.StepLoad)
		if err != nil {
			return nil, err
		}
		pattern, err := decoded.Pattern()
		if err != nil {
			return nil, err
		}
		if c.OpenOrder.Pattern != pattern {
			if err := c.loadEnvelope(decoded, &envelope, pattern); err != nil {
				return nil, err
			}
		}
		return &order.Statement{Kind: order.Loaded, Order: decoded.Digest, Pattern: pattern}, nil
	})
}

// loadEnvelope loads the master key in an envelope, which the generator must have made for this
// unit.
func (c *content) loadEnvelope(evidence *order.DecodedEvidence, e *order.Envelope, pattern masterkey.Pattern) (err error) {
	generator, _ := evidence.Order.Unit(evidence.Order.Generator)
	digest, err := e.Digest()
	if err != nil {
		return err
	}
	published := evidence.LatestStatement(order.Generated, generator.Number).Envelopes
	if !slices.Contains(published, order.EnvelopeRef{Unit: c.Number, Digest: digest}) || order.Identity(e.Source) != generator.Identity {
		return errorf(ErrInvalidEnvelope, "crypto unit %d did not make the envelope for this unit and order", generator.Number)
	}
	info, err := c.envelopeInfo(evidence, e, pattern)
	if err != nil {
		return err
	}
	if err := e.VerifyUnitSignature(info); err != nil {
		return err
	}
	inSecret(func() {
		if err = c.loadRetiredKeys(evidence.Order.RetiredFor(c.Number), e, info); err != nil {
			return
		}
		var value []byte
		if value, err = c.decryptEnvelope(order.SuiteHPKE, e, info); err == nil {
			defer erase(value)
			err = c.loadNewRegister(value, pattern)
		}
	})
	return err
}

// envelopeInfo returns the info (see order.EnvelopeContext) of an envelope for this unit. pattern
// is that of the master key, or zero for a key part.
func (c *content) envelopeInfo(evidence *order.DecodedEvidence, e *order.Envelope, pattern masterkey.Pattern) ([]byte, error) {
	if c.importerSecret == nil {
		return nil, errorf(ErrImporterKey, "it was erased")
	}
	if e.Unit != c.Number || e.Order != evidence.Digest {
		return nil, errorf(ErrInvalidEnvelope, "it is for crypto unit %d and order %v", e.Unit, e.Order)
	}
	context := order.EnvelopeContext{
		Cluster: evidence.Order.Cluster, Order: evidence.Digest, Source: e.Source, Target: c.publicIdentity,
		ImporterKey: c.OpenOrder.ImporterKey, Pattern: pattern, Part: e.Part,
	}
	return context.Info()
}

// loadNewRegister puts a master key into the new register. It returns an error if the key does not
// have the pattern. The unit then needs neither its importer key nor the key parts, and drops them.
func (c *content) loadNewRegister(value []byte, pattern masterkey.Pattern) error {
	if got := masterkey.PatternOf(value); got != pattern {
		return errorf(masterkey.ErrPatternMismatch, "it has %v, not %v", got, pattern)
	}
	registers, err := c.Registers.Load(pattern)
	if err != nil {
		return err
	}
	if c.newKey, err = secretOf(value); err != nil {
		return err
	}
	c.Registers, c.OpenOrder.Pattern = registers, pattern
	c.importerSecret, c.keyParts = nil, nil
	c.OpenOrder.ImporterKey, c.OpenOrder.SealedPrivateKey, c.OpenOrder.PartNumbers, c.OpenOrder.PartSources = nil, nil, nil, nil
	return nil
}

// newImporterKey makes an importer key for an order, and stores the public key in open. It returns
// the 32 bytes that the unit must keep secret: for HPKE and P-521 the seed of the private key, and
// for RSA the key that encrypts open.SealedPrivateKey. Without these bytes the importer key cannot
// be used any more.
func newImporterKey(suite order.Suite, open *openOrder) (seed *secret, err error) {
	inSecret(func() {
		b := make([]byte, secretSize)
		defer erase(b)
		random(kindImporterKey, b)
		if err = setImporterKey(suite, open, b); err == nil {
			seed, err = secretOf(b)
		}
	})
	return seed, err
}

// setImporterKey sets the public importer key in open, and for RSA the encrypted private key.
func setImporterKey(suite order.Suite, open *openOrder, seed []byte) error {
	switch suite {
	case order.SuiteHPKE:
		key, err := importer.KEM().NewPrivateKey(seed)
		if err != nil {
			return err
		}
		open.ImporterKey = key.PublicKey().Bytes()
		return nil
	case order.SuiteRSA:
		private, public, err := importer.NewRSA()
		if err != nil {
			return err
		}
		defer erase(private)
		open.ImporterKey = public
		open.SealedPrivateKey, err = sealXAES(seed, private, open.Digest[:])
		return err
	case order.SuiteECDH:
		private, public, err := importer.ECDHFromSeed(seed)
		erase(private)
		open.ImporterKey = public
		return err
	}
	return errorf(ErrImporterKey, "the suite %v is unknown", suite)
}

// decryptEnvelope returns the master key or the key part in an envelope. suite is that of the
// order. The caller must erase the key.
func (c *content) decryptEnvelope(suite order.Suite, e *order.Envelope, info []byte) ([]byte, error) {
	if e.Suite != suite {
		return nil, errorf(ErrInvalidEnvelope, "it has suite %v, but the order has suite %v", e.Suite, suite)
	}
	value, err := c.decryptWithImporterKey(suite, e.Sealed, info)
	if err != nil {
		return nil, errorf(ErrInvalidEnvelope, "it cannot be decrypted: %v", err)
	}
	if len(value) != masterkey.Size {
		erase(value)
		return nil, errorf(ErrInvalidEnvelope, "the key in it has %d bytes, not %d", len(value), masterkey.Size)
	}
	return value, nil
}

func (c *content) decryptWithImporterKey(suite order.Suite, sealed, info []byte) ([]byte, error) {
	seed := c.importerSecret.bytes
	switch suite {
	case order.SuiteHPKE:
		key, err := importer.KEM().NewPrivateKey(seed)
		if err != nil {
			return nil, err
		}
		return openHPKE(key, info, sealed)
	case order.SuiteRSA:
		private, err := openXAES(seed, c.OpenOrder.SealedPrivateKey, c.OpenOrder.Digest[:])
		if err != nil {
			return nil, err
		}
		defer erase(private)
		return openRSA(private, sealed)
	case order.SuiteECDH:
		private, _, err := importer.ECDHFromSeed(seed)
		if err != nil {
			return nil, err
		}
		defer erase(private)
		return openECDH(private, sealed)
	}
	return nil, errorf(ErrImporterKey, "the suite %v is unknown", suite)
}
