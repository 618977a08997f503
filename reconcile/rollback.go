package reconcile

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"

	"tumbler/cryptounit/order"
	"tumbler/fsm"
)

// This file detects that somebody has restored an old copy of a unit's file. Each statement of a
// unit has a generation, which grows with every change of the unit. So the file is old if the
// replicated state has a statement of this unit with a higher generation than the file. But the
// state does not check signatures, and a compromised node can forge statements. So a higher
// generation counts only if this unit has signed the statement.

// ErrOldUnitFile stops a node whose unit has an old copy of its file.
var ErrOldUnitFile = errors.New("the crypto unit was rolled back: its sealed file is older than statements that the unit has signed. " +
	"Put the newest copy of the file back. If there is none, this unit must never serve again: have it zeroized (`tumbler node run --maintenance`, " +
	"`tumbler tke cryptounit-zeroize`), remove it (`tumbler tke unenroll`), copy the audit log (audit/ in data_dir) elsewhere, " +
	"and start a new one on an empty data_dir")

// CheckGeneration stops the node and returns ErrOldUnitFile if the unit's file is older than a
// statement that the unit has signed. It returns fsm.ErrNotBootstrapped if the cluster has no state
// yet.
func (s *StatementSubmitter) CheckGeneration(ctx context.Context) error {
	view, err := s.config.RaftLog.Read(ctx)
	if err != nil {
		return err
	}
	defer view.Close()
	if !view.ServiceState().Bootstrapped {
		return fsm.ErrNotBootstrapped
	}
	report, err := s.config.Unit.Report() // after Read: a statement that the unit signs between the two would look like a rollback
	if err != nil {
		return err
	}
	return s.stopIfRolledBack(ctx, view, report)
}

// handleRejected calls stopIfRolledBack after the state has rejected a statement or report of the
// unit as too old. The caller holds the signing lock.
func (s *StatementSubmitter) handleRejected(ctx context.Context, rejected order.SignedStatement) error {
	view, err := s.config.RaftLog.Read(ctx)
	if err != nil {
		return err
	}
	defer view.Close()
	return s.stopIfRolledBack(ctx, view, rejected)
}

// stopIfRolledBack stops the node and returns ErrOldUnitFile if the state has a statement that the
// unit has signed after current. If the state only has a forged one, stopIfRolledBack lets the
// state discard that.
func (s *StatementSubmitter) stopIfRolledBack(ctx context.Context, view *fsm.View, current order.SignedStatement) error {
	statement, err := current.Decode()
	if err != nil {
		return err
	}
	known, ok := view.Unit(s.config.Number)
	if !ok || known.Identity != current.Identity {
		return nil
	}
	stored, err := storedStatements(view, known)
	if err != nil {
		return err
	}
	for _, der := range stored {
		signed, err := order.DecodeSignedStatement(der)
		if err != nil {
			continue
		}
		claim, err := signed.Verify(current.Identity)
		if err == nil && claim.Unit == s.config.Number && isNewer(claim, statement) && !bytes.Equal(signed.Statement, current.Statement) {
			err := fmt.Errorf("%w (its file has generation %d, and the unit has signed generation %d)", ErrOldUnitFile, statement.Generation, claim.Generation)
			s.config.OnFatal(err)
			return err
		}
	}
	if known.Generation < statement.Generation || known.Generation == statement.Generation && statement.Kind == order.ReportOnly {
		return nil
	}
	return s.discardForgedStatement(ctx, known)
}

// isNewer reports whether the unit signed claim after current. The generation grows with each
// statement. A report has the generation of the statement before it.
func isNewer(claim, current *order.Statement) bool {
	if claim.Generation == current.Generation {
		return claim.Kind != order.ReportOnly && current.Kind != order.ReportOnly
	}
	return claim.Generation > current.Generation
}

// storedStatements returns the statements that the state has of a unit: the one with the highest
// generation, the last report, and those of the last rotation. A forged statement can replace the
// first two, but not those of the rotation.
func storedStatements(view *fsm.View, known fsm.Unit) ([][]byte, error) {
	stored := [][]byte{known.GenerationProof, known.Report}
	rotation, ok := view.Rotation()
	if !ok {
		return stored, nil
	}
	receipt, err := view.Receipt(rotation.Order)
	if err != nil {
		return nil, err
	}
	return append(stored, receipt.Statements...), nil
}

// discardForgedStatement lets the state discard its statement with the unit's highest generation,
// because the unit did not sign that statement.
func (s *StatementSubmitter) discardForgedStatement(ctx context.Context, known fsm.Unit) error {
	s.config.Logger.Error("discarding a forged statement of this crypto unit: some node of the cluster is compromised. "+
		"`tumbler cluster log dump` shows the statement",
		"generation", known.Generation)
	report, err := s.config.Unit.Report()
	if err != nil {
		return err
	}
	der, err := report.Encode()
	if err != nil {
		return err
	}
	_, err = s.config.RaftLog.Propose(ctx, &fsm.DiscardForgedStatement{
		Number: known.Number, Identity: known.Identity, ProofDigest: sha256.Sum256(known.GenerationProof), Report: der,
	})
	if errors.Is(err, fsm.ErrStatementConflict) {
		return nil // the statement was already discarded. If the state has another forged one, it will reject the unit's next statement
	}
	return err
}
