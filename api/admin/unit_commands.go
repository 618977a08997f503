package admin

import (
	"context"
	"fmt"
	"time"

	"tumbler/api/client"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
)

// zeroize lets a crypto unit erase itself. The approval goes directly to the unit, and not through
// the replicated state. So zeroize also works for a unit whose statements the cluster no longer
// accepts.
func (s *Server) zeroize(ctx context.Context, r request, in client.ZeroizeRequest) (client.ZeroizeResult, error) {
	none := client.ZeroizeResult{}
	number, err := pathNumber(r)
	if err != nil {
		return none, err
	}
	known, statement, err := s.liveReport(ctx, number)
	if err != nil {
		return none, err
	}
	if err := s.checkApproval(order.StepZeroize, known, statement, in.Approval); err != nil {
		return none, err
	}
	report, err := s.backend.Units.Zeroize(ctx, number, in.Approval, in.MasterKey)
	return client.ZeroizeResult{Number: number, PreviousIdentity: hexText(known.Identity), Report: report}, err
}

// checkApproval returns an error unless der is a valid approval of this step for this unit and its
// current generation, signed by enough of the unit's administrators. A unit in imprint mode needs
// no approval. The unit makes the same checks again. statement has a new report of the unit.
func (s *Server) checkApproval(step order.Step, known fsm.Unit, statement *order.Statement, der []byte) error {
	list, err := order.DecodeAdministrators(statement.Report.Administrators)
	switch {
	case err != nil:
		return err
	case list.InImprintMode() && len(der) > 0:
		return invalid("crypto unit %d is in imprint mode: send no approval", statement.Unit)
	case list.InImprintMode():
		return nil
	case len(der) == 0:
		return &order.TooFewSignaturesError{Have: 0, Need: int(list.SignatureThreshold)}
	}
	signed, err := parseApproval(der)
	if err != nil {
		return err
	}
	if err := verifySignatures(signed.signed.Verify, statement.Report.Administrators); err != nil {
		return err
	}
	switch a := signed.approval; {
	case a.Step != step || a.Unit != known.Identity:
		return invalid("the approval is for step %v of the crypto unit with identity %v, but this request is for step %v of crypto unit %d with identity %v",
			a.Step, a.Unit, step, known.Number, known.Identity)
	case a.Generation != statement.Generation:
		return &client.Error{Code: codeGeneration,
			Message: fmt.Sprintf("crypto unit %d has changed since the approval was signed: it has generation %d now, and the approval is for generation %d",
				statement.Unit, statement.Generation, a.Generation),
			Hint: "run the same command again"}
	case a.HasExpired(s.nowOrMachineTime()):
		return &fsm.CommandError{Code: fsm.ErrOrderExpired.Code, Detail: fmt.Sprintf("the approval was valid until %v", a.NotAfter)}
	}
	return nil
}

// clearTimeout is how long a unit has to empty its current register.
const clearTimeout = 10 * time.Second

// clearCurrent lets a crypto unit empty its current register. The approval goes through the
// replicated state. The state rejects the approval if no other unit has the master key.
func (s *Server) clearCurrent(ctx context.Context, r request, in client.ClearCurrentRequest) (client.UnitResult, error) {
	none := client.UnitResult{}
	number, err := pathNumber(r)
	if err != nil {
		return none, err
	}
	known, statement, err := s.liveReport(ctx, number)
	if err != nil {
		return none, err
	}
	err = s.checkApproval(order.StepClearCurrent, known, statement, in.Approval)
	if client.HasCode(err, codeGeneration) && statement.Report.Registers.Current == masterkey.CurrentRegisterEmpty {
		// The client repeats a request that was successful, because the answer was lost.
		return client.UnitResult{Unit: s.liveUnits(ctx, []fsm.Unit{known})[0]}, nil
	}
	if err != nil {
		return none, err
	}
	if len(in.Approval) == 0 {
		return none, &client.Error{Code: client.CodeImprintMode, Message: fmt.Sprintf("crypto unit %d is in imprint mode, and has no master key", number)}
	}
	if err := s.checkMasterKeyRemains(ctx, []uint32{number}); err != nil {
		return none, err
	}
	all, err := s.knownUnits()
	if err != nil {
		return none, err
	}
	numbers := make([]uint32, len(all))
	for i, u := range all {
		numbers[i] = u.Number
	}
	_, _ = s.backend.Units.Refresh(ctx, numbers) // the state needs current reports, but other units may be down
	if _, err := s.backend.Proposer.Propose(ctx, &fsm.ClearCurrent{Approval: in.Approval}); err != nil {
		return none, err
	}
	return s.waitUntilCleared(ctx, number)
}

// liveReport returns the record of a unit in the state, and a statement with a new report that the
// unit has just signed.
func (s *Server) liveReport(ctx context.Context, number uint32) (fsm.Unit, *order.Statement, error) {
	known, err := s.findUnit(ctx, number)
	if err != nil {
		return known, nil, err
	}
	live, err := s.backend.Units.Report(ctx, number)
	if err != nil {
		return known, nil, err
	}
	statement, err := verifyReport(live, known)
	if err != nil {
		return known, nil, &client.Error{Code: "identity_changed",
			Message: fmt.Sprintf("crypto unit %d does not have the identity that the cluster knows: %v", number, err),
			Hint:    "if the unit was zeroized already, remove its previous identity: `tumbler tke unenroll`"}
	}
	return known, statement, nil
}

// waitUntilCleared waits until the unit has emptied its current register, or has rejected the
// approval.
func (s *Server) waitUntilCleared(ctx context.Context, number uint32) (client.UnitResult, error) {
	ctx, cancel := context.WithTimeout(ctx, clearTimeout)
	defer cancel()
	defer context.AfterFunc(s.stopping, cancel)()
	for {
		_, changed := s.backend.State.Watch()
		var pending bool
		var known fsm.Unit
		if err := s.viewLocal(func(v *fsm.View) error {
			known, _ = v.Unit(number)
			pending = len(known.ClearApproval) > 0
			return nil
		}); err != nil {
			return client.UnitResult{}, outcomeUnknown(err)
		}
		if !pending {
			return s.confirmCleared(ctx, known)
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return client.UnitResult{}, &client.Error{Code: client.CodeTimeout,
				Message: fmt.Sprintf("the cluster has accepted the approval, but crypto unit %d has not emptied its current register yet", number),
				Hint:    "the unit will empty it as soon as its node runs and has a leader: see `tumbler tke cryptounits`"}
		}
	}
}

// confirmCleared returns an error unless the unit's last report shows an empty current register.
func (s *Server) confirmCleared(ctx context.Context, known fsm.Unit) (client.UnitResult, error) {
	statement, err := verifyReport(known.Report, known)
	if err != nil {
		return client.UnitResult{}, err
	}
	if statement.Report.Registers.Current != masterkey.CurrentRegisterEmpty {
		return client.UnitResult{}, &client.Error{Code: codeLastMasterKeyCopy,
			Message: fmt.Sprintf("crypto unit %d did not empty its current register: the approval was no longer valid, "+
				"or no other unit that answered had the master key", known.Number),
			Hint: hintCopyMasterKey}
	}
	return client.UnitResult{Unit: s.liveUnits(ctx, []fsm.Unit{known})[0]}, nil
}

// loadPart gives a unit a key part. Neither the part nor the unit's reply goes through the
// replicated state or a log.
func (s *Server) loadPart(ctx context.Context, r request, in client.LoadPartRequest) (client.LoadPartResult, error) {
	none := client.LoadPartResult{}
	number, err := pathNumber(r)
	if err != nil {
		return none, err
	}
	digest, err := parseDigest(in.Order)
	if err != nil {
		return none, err
	}
	envelope, err := order.DecodeEnvelope(in.Envelope)
	if err != nil {
		return none, fmt.Errorf("decoding the envelope: %w", err)
	}
	if envelope.Part == 0 || envelope.Unit != number || envelope.Order != digest {
		return none, invalid("the envelope has key part %d for crypto unit %d and order %v, but this request is for crypto unit %d and order %v",
			envelope.Part, envelope.Unit, envelope.Order, number, digest)
	}
	if _, err := s.findUnit(ctx, number); err != nil {
		return none, err
	}
	if err := s.checkAcceptsKeyParts(digest); err != nil {
		return none, err
	}
	reply, loaded, err := s.backend.Units.LoadPart(ctx, number, in.Envelope)
	return client.LoadPartResult{Reply: reply, Loaded: loaded}, err
}

// checkAcceptsKeyParts returns an error unless the order with this digest is open, and waits for
// key parts now.
func (s *Server) checkAcceptsKeyParts(digest fsm.Digest) error {
	return s.viewLocal(func(v *fsm.View) error {
		rotation, exists := v.Rotation()
		switch {
		case !exists || rotation.Order != digest:
			return fsm.ErrOrderUnknown
		case !rotation.State.Open() || rotation.State == fsm.StateCancelling:
			return fsm.ErrOrderNotOpen
		case rotation.Params.Generator != 0:
			return invalid("crypto unit %[2]d generates the master key of order %[1]d, so it needs no key parts", rotation.Number, rotation.Params.Generator)
		case rotation.State == fsm.StatePreparing:
			return &client.Error{Code: codeNotLoading,
				Message: fmt.Sprintf("order %d cannot take key parts yet: not every crypto unit has created the importer key that key parts are encrypted to",
					rotation.Number),
				Hint: "wait until `tumbler tke rotation status` shows the state loading, then run the same command again"}
		}
		return nil
	})
}
