package cryptounit

import (
	"crypto/subtle"
	"slices"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// LoadParts takes key parts that custodians encrypted for this unit. A custodian is an
// administrator who keeps one part of a master key. The unit stores the parts until it has all
// parts of the order. Then it puts their XOR into the new register, and LoadParts returns the
// signed statement Loaded. Before that, the statement is nil.
//
// The replies are for the custodians of the parts. There are no replies if the unit loaded the
// master key in an earlier call, since it no longer knows the parts.
func (u *Unit) LoadParts(evidence *order.Evidence, envelopes []order.Envelope) (*order.SignedStatement, []order.SignedPartReply, error) {
	u.updateMu.Lock()
	defer u.updateMu.Unlock()
	var decoded *order.DecodedEvidence
	received := make([]masterkey.Pattern, len(envelopes))
	wasLoaded := false
	err := u.updateLocked(func(c *content) (err error) {
		if decoded, err = c.verifyEvidence(evidence, order.StepLoad); err != nil {
			return err
		}
		if decoded.Order.Generator != 0 {
			return errorf(order.ErrWrongKind, "crypto unit %d generates its master key", decoded.Order.Generator)
		}
		if wasLoaded = !c.OpenOrder.Pattern.IsZero(); wasLoaded {
			return nil
		}
		inSecret(func() {
			for i := range envelopes {
				if received[i], err = u.addPart(c, decoded, &envelopes[i]); err != nil {
					return
				}
			}
			if len(c.keyParts) == int(decoded.Order.Parts) {
				err = c.combineParts(decoded)
			}
		})
		return err
	})
	if err != nil {
		return nil, nil, err
	}
	var replies []order.SignedPartReply
	if !wasLoaded {
		if replies, err = u.content.signPartReplies(envelopes, received); err != nil {
			return nil, nil, err
		}
	}
	pattern := u.content.OpenOrder.Pattern
	if pattern.IsZero() {
		return nil, replies, nil
	}
	signed, err := u.content.signStatement(&order.Statement{Kind: order.Loaded, Order: decoded.Digest, Pattern: pattern})
	return &signed, replies, err
}

// signPartReplies returns a reply for each custodian, with the pattern of the part that the unit
// received, and the numbers of the parts that it has now.
func (c *content) signPartReplies(envelopes []order.Envelope, received []masterkey.Pattern) (replies []order.SignedPartReply, err error) {
	for i, pattern := range received {
		reply, err := order.SignPartReply(&order.PartReply{
			Cluster: c.Cluster, Incarnation: c.Incarnation, Order: c.OpenOrder.Digest, Unit: c.Number,
			Part: envelopes[i].Part, Pattern: pattern, Waiting: slices.Sorted(slices.Values(c.OpenOrder.PartNumbers)),
		}, c.publicIdentity, c.signMessage)
		if err != nil {
			return nil, err
		}
		replies = append(replies, *reply)
	}
	return replies, nil
}

// addPart decrypts a key part and stores it. It returns the verification pattern of the part.
func (u *Unit) addPart(c *content, evidence *order.DecodedEvidence, e *order.Envelope) (masterkey.Pattern, error) {
	none := masterkey.Pattern{}
	if e.Part == 0 || e.Part > evidence.Order.Parts {
		return none, errorf(ErrInvalidEnvelope, "the order has no part %d", e.Part)
	}
	info, err := c.envelopeInfo(evidence, e, none)
	if err != nil {
		return none, err
	}
	list, err := c.decodeAdministrators()
	if err != nil {
		return none, err
	}
	if err := e.VerifyAdministratorSignature(info, list); err != nil {
		return none, err
	}
	value, err := c.decryptEnvelope(evidence.Order.Suite, e, info)
	if err != nil {
		return none, err
	}
	defer erase(value)
	pattern := masterkey.PatternOf(value)
	if known, err := c.checkPart(e.Part, value, pattern); known || err != nil {
		return pattern, err
	}
	if source := order.SKI(e.Source); list.SignatureThreshold >= 2 && !u.allowSingleCustodian && slices.Contains(c.OpenOrder.PartSources, source) {
		return none, errorf(ErrSameCustodian, "part %d comes from administrator %v", e.Part, source)
	}
	part, err := secretOf(value)
	if err != nil {
		return none, err
	}
	c.keyParts, c.OpenOrder.PartNumbers = append(c.keyParts, part), append(c.OpenOrder.PartNumbers, e.Part)
	c.OpenOrder.PartSources = append(c.OpenOrder.PartSources, e.Source)
	return pattern, nil
}

// checkPart reports whether the unit already has the part. It returns an error for a part of zeros
// and for a part that is equal to another one, because such parts have no effect on the XOR: one
// custodian, or everybody, could then know the master key. It also returns an error if the part is
// the current master key.
func (c *content) checkPart(number uint32, value []byte, pattern masterkey.Pattern) (known bool, err error) {
	for i, part := range c.keyParts {
		same := subtle.ConstantTimeCompare(part.bytes, value) == 1
		switch {
		case c.OpenOrder.PartNumbers[i] == number && same:
			return true, nil
		case c.OpenOrder.PartNumbers[i] == number:
			return false, errorf(ErrPartNumberTaken, "part %d", number)
		case same:
			return false, errorf(ErrInvalidPart, "part %d is equal to part %d", number, c.OpenOrder.PartNumbers[i])
		}
	}
	if subtle.ConstantTimeCompare(value, make([]byte, masterkey.Size)) == 1 {
		return false, errorf(ErrInvalidPart, "part %d is all zero", number)
	}
	if pattern == c.Registers.CurrentPattern {
		return false, errorf(masterkey.ErrSameAsCurrent, "part %d", number)
	}
	return false, nil
}

// combineParts puts the XOR of all key parts into the new register. It returns an error if the XOR
// is zero, the current master key, or another master key than other units loaded. In that case the
// unit does not keep the parts of this call.
func (c *content) combineParts(evidence *order.DecodedEvidence) error {
	value := make([]byte, masterkey.Size)
	defer erase(value)
	for _, part := range c.keyParts {
		subtle.XORBytes(value, value, part.bytes)
	}
	if subtle.ConstantTimeCompare(value, make([]byte, masterkey.Size)) == 1 {
		return errorf(ErrInvalidPart, "the XOR of all parts is zero")
	}
	pattern := masterkey.PatternOf(value)
	if other, err := evidence.Pattern(); err == nil && other != pattern {
		return errorf(ErrPartsMismatch, "another crypto unit has loaded master key %v", other)
	}
	return c.loadNewRegister(value, pattern)
}
