package fsm

import (
	"cmp"
	"slices"

	"tumbler/cryptounit/order"
)

// SubmitStatement adds a crypto unit's statement about the open order to the evidence. The leader
// has checked the signature. To submit a statement again is no error.
type SubmitStatement struct {
	Statement []byte   `cbor:"1,keyasint"`           // order.SignedStatement, DER
	Envelopes [][]byte `cbor:"2,keyasint,omitempty"` // with a statement of kind Generated: an order.Envelope (DER) for each unit that loads the key
	At        Time     `cbor:"3,keyasint"`
}

func (c *SubmitStatement) proposedAt() Time { return c.At }

func (c *SubmitStatement) apply(t *tx) error {
	signed, err := order.DecodeSignedStatement(c.Statement)
	if err != nil {
		return ErrStatementMalformed.with("%v", err)
	}
	s, err := signed.Decode()
	if err != nil || s.Kind == order.ReportOnly {
		return ErrStatementMalformed.with("not a statement about an order")
	}
	r := t.control.rotation
	if r == nil || s.Order != r.Order {
		return ErrStatementOrder.with("%v", s.Order)
	}
	u := t.control.unit(s.Unit)
	if u == nil || signed.Identity != u.Identity || !slices.Contains(r.Params.Units, s.Unit) {
		return ErrStatementUnit.with("crypto unit %d", s.Unit)
	}
	isKnown := slices.ContainsFunc(t.control.evidence.Statements, s.SameExceptGeneration)
	if isKnown && !t.failsAgainAfterRepair(s, u) {
		return nil
	}
	if s.Generation <= u.Generation {
		return ErrStaleGeneration.with("the statement has generation %d, and the last one of crypto unit %d had %d", s.Generation, s.Unit, u.Generation)
	}
	if err := t.checkExpected(s); err != nil {
		return err
	}
	if err := t.applyStatement(s, c); err != nil {
		return err
	}
	if err := t.mutableControl().evidence.AddStatement(s); err != nil {
		return ErrStatementMalformed.with("%v", err)
	}
	t.putBytes(dbKey(prefixStatement, r.Order[:], u64(t.index)), c.Statement)
	t.notifyWatchers()
	t.setGeneration(s.Unit, s.Generation, c.Statement)
	t.advance(c.At)
	return nil
}

// failsAgainAfterRepair reports whether the statement says that the unit cannot decrypt a blob,
// although the blob was repaired after the unit's previous statement about it.
func (t *tx) failsAgainAfterRepair(s *order.Statement, u *Unit) bool {
	if s.Kind != order.CannotDecrypt || s.Generation <= u.Generation || t.checkExpected(s) != nil {
		return false
	}
	return !slices.ContainsFunc(t.control.rotation.SuspectBlobs, func(b SuspectBlob) bool {
		return b.Number == s.Blob.Number && slices.Contains(b.Units, s.Unit)
	})
}

// checkExpected returns ErrUnexpectedStatement or ErrRotationCancelled if the rotation does not
// need such a statement in its current state.
func (t *tx) checkExpected(s *order.Statement) error {
	r := t.control.rotation
	expected := false
	switch s.Kind {
	case order.Ready:
		expected = r.State == StatePreparing
	case order.Generated:
		expected = r.State == StateGenerating && s.Unit == r.Params.Generator
	case order.Loaded:
		expected = r.State == StateLoading && slices.Contains(t.control.evidence.Order.Loaders(), s.Unit)
	case order.Committed:
		expected = r.State == StateCommitting && slices.Contains(r.Params.Targets, s.Unit)
	case order.Verified, order.CannotDecrypt:
		expected = r.State == StateRewrapping || r.State == StateVerifying || r.State == StateBlocked
	case order.Activated:
		expected = (r.State == StateActivating || r.State == StateComplete) && slices.Contains(r.Params.Targets, s.Unit)
	case order.Cleared:
		expected = r.State == StateCancelling || r.State == StateCancelled
	case order.ReportOnly:
	}
	if expected {
		return nil
	}
	if r.State == StateCancelling || r.State == StateCancelled {
		return ErrRotationCancelled.with("statement %v of crypto unit %d", s.Kind, s.Unit)
	}
	return ErrUnexpectedStatement.with("statement %v of crypto unit %d while the order is %v", s.Kind, s.Unit, r.State)
}

// applyStatement makes the changes that follow from the kind of the statement.
func (t *tx) applyStatement(s *order.Statement, c *SubmitStatement) error {
	r := t.control.rotation
	if s.Kind != order.Generated && len(c.Envelopes) > 0 {
		return ErrEnvelopes.with("a statement %v has no envelopes", s.Kind)
	}
	switch s.Kind {
	case order.Generated:
		return t.applyGenerated(s, c.Envelopes)
	case order.Loaded:
		if r.Params.Kind == order.Rotate.String() && s.Pattern == r.OldPattern {
			return ErrNewKeyIsCurrent
		}
		if r.Params.Generator == 0 && r.NewPattern == (Pattern{}) {
			t.mutableRotation().NewPattern = s.Pattern // the first unit that combines the key parts sets the pattern, all others must get the same
		}
		t.remove(dbKey(prefixEnvelope, r.Order[:], u32(s.Unit)))
		return t.checkPattern(s)
	case order.Committed:
		return t.checkPattern(s)
	case order.Activated:
		t.mutableUnit(s.Unit).FencedBy = Digest{}
		t.noteStandingActivation(c.At)
		return t.checkPattern(s)
	case order.Cleared:
		if r.Params.Kind != order.Recover.String() || !slices.Contains(r.Params.Targets, s.Unit) { // the target of a recovery still has no master key
			t.mutableUnit(s.Unit).FencedBy = Digest{}
		}
	case order.Verified:
		return t.applyVerified(s)
	case order.CannotDecrypt:
		return t.applyCannotDecrypt(s, c.At)
	case order.Ready, order.ReportOnly:
	}
	return nil
}

func (t *tx) checkPattern(s *order.Statement) error {
	if want := t.control.rotation.NewPattern; s.Pattern != want {
		return ErrStatementConflict.with("crypto unit %d has the master key %v, the new one of the order is %v", s.Unit, s.Pattern, want)
	}
	return nil
}

// applyGenerated stores the pattern of the new master key, and an envelope for each unit that loads
// it.
func (t *tx) applyGenerated(s *order.Statement, envelopes [][]byte) error {
	o := t.control.evidence.Order
	if o.Kind == order.Rotate && s.Pattern == o.CurrentPattern {
		return ErrNewKeyIsCurrent
	}
	if o.Kind == order.Recover && s.Pattern != o.Subject.Pattern {
		return ErrStatementConflict.with("crypto unit %d has the master key %v, the order recovers %v", s.Unit, s.Pattern, o.Subject.Pattern)
	}
	loaders := o.Loaders()
	if len(envelopes) != len(loaders) || len(s.Envelopes) != len(loaders) {
		return ErrEnvelopes.with("the command has %d envelopes, the statement names %d, and %d units must load the key",
			len(envelopes), len(s.Envelopes), len(loaders))
	}
	r := t.mutableRotation()
	for i, der := range envelopes {
		e, err := order.DecodeEnvelope(der)
		if err != nil {
			return ErrEnvelopes.with("%v", err)
		}
		digest, err := e.Digest()
		if err != nil {
			return ErrEnvelopes.with("%v", err)
		}
		if e.Unit != loaders[i] || s.Envelopes[i] != (order.EnvelopeRef{Unit: e.Unit, Digest: digest}) {
			return ErrEnvelopes.with("envelope %d is not the one in the statement for crypto unit %d", i+1, loaders[i])
		}
		if (len(e.Retired) > 0) != (len(o.RetiredFor(e.Unit)) > 0) {
			return ErrEnvelopes.with("envelope %d and the order disagree on whether crypto unit %d gets retired keys", i+1, e.Unit)
		}
		t.putBytes(dbKey(prefixEnvelope, r.Order[:], u32(e.Unit)), der)
	}
	r.NewPattern = s.Pattern
	return nil
}

// applyVerified notes that a partition is verified in its current pass. A unit cannot verify a
// partition that it wrote itself, not even a part of it.
func (t *tx) applyVerified(s *order.Statement) error {
	r, v := t.mutableRotation(), s.Verification
	if v.LastBlob != r.Rewrap.LastBlob || int(v.Partition) >= len(r.Rewrap.Partitions) {
		return ErrPartitionUnknown.with("partition %d of blobs 1 to %d", v.Partition, v.LastBlob)
	}
	p := &r.Rewrap.Partitions[v.Partition]
	switch {
	case v.Pass != p.Pass:
		return ErrStalePass.with("partition %d is in pass %d, not %d", p.Index, p.Pass, v.Pass)
	case !p.Written():
		return ErrUnexpectedStatement.with("partition %d is not completely rewrapped", p.Index)
	case slices.Contains(p.Writers, s.Unit):
		return ErrStatementConflict.with("crypto unit %d rewrapped some of partition %d itself", s.Unit, p.Index)
	case v.Counts != p.Rewrapped:
		return ErrStatementConflict.with("crypto unit %d counted %v keys in partition %d, but %v were rewrapped", s.Unit, v.Counts, p.Index, p.Rewrapped)
	}
	if p.VerifiedBy == 0 {
		p.VerifiedBy = s.Unit
		r.Verified = r.Verified.Plus(p.Rewrapped)
	}
	return nil
}

// applyCannotDecrypt notes that a unit cannot decrypt a blob, which makes the blob suspect.
func (t *tx) applyCannotDecrypt(s *order.Statement, at Time) error {
	r := t.mutableRotation()
	if s.Blob.Number == 0 || s.Blob.Number > r.Rewrap.LastBlob {
		return ErrBlobUnknown.with("the rewrap has no blob %d", s.Blob.Number)
	}
	// A quarantined blob must not become suspect again: no other unit would try it, and the
	// rotation would wait for ever.
	if quarantined, err := t.isQuarantined(s.Blob.Number); err != nil {
		return err
	} else if quarantined {
		return ErrBlobUnknown.with("blob %d is quarantined", s.Blob.Number)
	}
	i, found := slices.BinarySearchFunc(r.SuspectBlobs, s.Blob.Number, func(b SuspectBlob, n uint64) int { return cmp.Compare(b.Number, n) })
	if !found {
		r.SuspectBlobs = slices.Insert(r.SuspectBlobs, i, SuspectBlob{Number: s.Blob.Number})
	}
	if units := r.SuspectBlobs[i].Units; !slices.Contains(units, s.Unit) {
		r.SuspectBlobs[i].Units = append(slices.Clone(units), s.Unit)
		slices.Sort(r.SuspectBlobs[i].Units)
	}
	if t.control.evidence.LatestStatement(order.CannotDecrypt, s.Unit) == nil { // one notification is enough if a unit's whole copy is damaged
		t.addRotationNotification(KeyUndecryptable, at, s.Unit, 0)
	}
	return nil
}
