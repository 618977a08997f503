package reconcile

import (
	"context"
	"errors"
	"fmt"

	"tumbler/cryptounit/order"
	"tumbler/failpoint"
	"tumbler/fsm"
)

// StatementSubmitter submits the statements and reports of this node's unit to the replicated
// state, one at a time. (A report is a statement that only describes the unit.) The unit signs
// nothing else until the state has accepted or rejected the statement. Otherwise the state could
// receive a newer statement first. Then it would reject the older one as if an old copy of the
// unit's file had been restored.
type StatementSubmitter struct {
	config Config
	wake   chan struct{} // gets an element when the Reconciler must submit a statement again
}

// NewStatementSubmitter returns a StatementSubmitter for the unit in config.
func NewStatementSubmitter(config Config) *StatementSubmitter {
	return &StatementSubmitter{config.withDefaults(), make(chan struct{}, 1)}
}

func (s *StatementSubmitter) now() fsm.Time { return fsm.TimeOf(s.config.Now()) }

// Submit calls sign, which lets the unit sign a statement, and proposes that statement.
func (s *StatementSubmitter) Submit(ctx context.Context, sign func() (order.SignedStatement, error)) error {
	return s.submitWithEnvelopes(ctx, func() (order.SignedStatement, []order.Envelope, error) {
		statement, err := sign()
		return statement, nil, err
	})
}

// submitWithEnvelopes is like Submit, but sign can also return envelopes with the new master key,
// which are proposed together with the statement.
func (s *StatementSubmitter) submitWithEnvelopes(ctx context.Context, sign func() (order.SignedStatement, []order.Envelope, error)) error {
	s.config.SigningLock.Lock()
	defer s.config.SigningLock.Unlock()
	statement, envelopes, err := sign()
	if err != nil {
		s.config.OnUnitError(err)
		return err
	}
	return s.proposeStatement(ctx, statement, envelopes)
}

// proposeStatement proposes a statement. The caller holds the signing lock.
func (s *StatementSubmitter) proposeStatement(ctx context.Context, statement order.SignedStatement, envelopes []order.Envelope) (err error) {
	command := &fsm.SubmitStatement{At: s.now()}
	if command.Statement, err = statement.Encode(); err != nil {
		return err
	}
	for i := range envelopes {
		der, err := envelopes[i].Encode()
		if err != nil {
			return err
		}
		command.Envelopes = append(command.Envelopes, der)
	}
	decoded, err := statement.Decode()
	if err != nil {
		return err
	}
	if _, err := s.config.RaftLog.Propose(ctx, command); err != nil {
		if errors.Is(err, fsm.ErrStaleGeneration) {
			if rollback := s.handleRejected(ctx, statement); rollback != nil {
				err = fmt.Errorf("%w: %w", rollback, err)
			}
		}
		return fmt.Errorf("submitting the statement %v: %w", decoded.Kind, err)
	}
	s.config.Logger.Debug("submitted a statement of the crypto unit", "statement", decoded.Kind.String(), "order", decoded.Order.String(), "generation",
		decoded.Generation)
	return nil
}

// WithSigningLock calls do when no statement is being submitted, and submits none until do returns.
func (s *StatementSubmitter) WithSigningLock(do func() error) error {
	s.config.SigningLock.Lock()
	defer s.config.SigningLock.Unlock()
	return do()
}

// Register submits a new report of the unit.
func (s *StatementSubmitter) Register(ctx context.Context) error {
	return s.WithSigningLock(func() error { return s.registerLocked(ctx) })
}

// registerLocked submits a new report of the unit. The caller holds the signing lock. If the state
// rejects the report because it has a forged statement of the unit, registerLocked lets the state
// discard that statement, and submits the report again.
func (s *StatementSubmitter) registerLocked(ctx context.Context) error {
	report, err := s.config.Unit.Report()
	if err != nil {
		return err
	}
	if err = s.proposeReport(ctx, report); !errors.Is(err, fsm.ErrRolledBack) {
		return err
	}
	if rollback := s.handleRejected(ctx, report); rollback != nil {
		return fmt.Errorf("%w: %w", rollback, err)
	}
	return s.proposeReport(ctx, report)
}

func (s *StatementSubmitter) proposeReport(ctx context.Context, report order.SignedStatement) error {
	der, err := report.Encode()
	if err == nil && s.config.BeforeReport != nil {
		err = s.config.BeforeReport(ctx)
	}
	if err != nil {
		return err
	}
	_, err = s.config.RaftLog.Propose(ctx, &fsm.RegisterUnit{
		Number: s.config.Number, Identity: report.Identity, Role: s.config.Role, Report: der,
		Location: s.config.Location, APIAddress: s.config.APIAddress, Site: s.config.siteAt(s.config.Store.FeatureLevel()),
	})
	return err
}

// ErrNotLoading means that an order is not open, or is not at the step in which it accepts key
// parts.
var ErrNotLoading = errors.New("the order does not accept key parts now")

// LoadPart gives the unit a key part: one of the two or three values that the open order combines
// to a master key. It returns the unit's reply, and whether the unit now has all parts. The reply
// is nil if the unit had all parts before. After the last part LoadPart submits the unit's
// statement. If that fails, the Reconciler submits the statement later.
func (s *StatementSubmitter) LoadPart(ctx context.Context, envelope order.Envelope) (reply *order.SignedPartReply, loaded bool, err error) {
	view, err := s.config.RaftLog.Read(ctx)
	if err != nil {
		return nil, false, err
	}
	defer view.Close()
	rotation, ok := view.Rotation()
	if !ok || rotation.Order != envelope.Order || rotation.State < fsm.StateLoading || !rotation.State.Open() || rotation.State == fsm.StateCancelling {
		return nil, false, fmt.Errorf("%w: order %v", ErrNotLoading, envelope.Order)
	}
	evidence, err := evidenceOf(view, rotation)
	if err != nil {
		return nil, false, err
	}
	failpoint.At(rotation.State.String())
	err = s.WithSigningLock(func() error {
		statement, replies, err := s.config.Unit.LoadParts(evidence, []order.Envelope{envelope})
		if err != nil {
			s.config.OnUnitError(err)
			return err
		}
		if len(replies) > 0 {
			reply = &replies[0]
		}
		if loaded = statement != nil; !loaded {
			return nil
		}
		if err := s.proposeStatement(ctx, *statement, nil); err != nil {
			s.config.Logger.Warn("the crypto unit has all key parts, but its statement was not submitted, will try again", "error", err)
			select {
			case s.wake <- struct{}{}:
			default:
			}
		}
		return nil
	})
	return reply, loaded, err
}
