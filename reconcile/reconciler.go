// Package reconcile brings the crypto unit of a node in line with the replicated state, which every
// node has a copy of.
//
// Administrators change units with signed orders. An order that replaces the master key is a
// rotation. It has several steps, and each unit takes them itself: it loads the new master key,
// commits it, and activates it. After each step the unit signs a statement, and the node submits
// the statement to the state. The next step needs the statements of all units. A Reconciler finds
// the next step of its unit, lets the unit take it, submits the statement, and looks for the next
// step again. It does the same after a restart, so a crash needs no special treatment.
//
// An order with all its statements is its evidence. A unit checks the evidence before it takes a
// step. So a fault in this package can delay a rotation, but it cannot make a unit do what the
// administrators did not order.
//
// These types run on every node:
//
//   - StatementSubmitter submits the statements of the node's unit, one at a time. It also stops
//     the node if somebody has restored an old copy of the unit's file (rollback.go).
//   - StartupCheck finds out when a node that starts may serve keys.
//   - Repairer repairs blobs (encrypted keys) that some unit cannot decrypt.
//
// These types run only on the Raft leader:
//
//   - ProposalVerifier checks the signatures and times in commands before they go into the Raft
//     log.
//   - LeaderTasks decides which unit rewraps which blobs, which unit is fenced (excluded from the
//     rest of a rotation), and when purged keys are removed from the state.
package reconcile

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/failpoint"
	"tumbler/fsm"
	"tumbler/internal/retry"
)

// Reconciler lets the crypto unit of this node take its steps in the current rotation, and apply
// the other orders of the administrators.
type Reconciler struct {
	submitter    *StatementSubmitter
	config       *Config
	onReconciled func(bool) // see NewReconciler
}

// NewReconciler returns a Reconciler for the unit of the submitter. After each call of Step, Run
// calls onReconciled, with true if the unit has nothing left to do.
func NewReconciler(submitter *StatementSubmitter, onReconciled func(bool)) *Reconciler {
	return &Reconciler{submitter, &submitter.config, onReconciled}
}

// Run lets the unit take its steps until ctx ends.
func (r *Reconciler) Run(ctx context.Context) {
	var clock sync.WaitGroup
	defer clock.Wait()
	clock.Go(func() { r.watchClock(ctx) })
	onChange(ctx, r.config.Store, r.submitter.wake, func() (stop bool, err error) {
		for acted := true; acted && err == nil && ctx.Err() == nil; {
			acted, err = r.Step(ctx)
			r.onReconciled(!acted && err == nil)
		}
		if err != nil {
			r.config.Logger.Warn("the crypto unit could not complete its next step, will try again", "error", err)
		}
		return false, err
	})
}

// watchClock lets the unit check its clock at once, and then every minute.
func (r *Reconciler) watchClock(ctx context.Context) {
	for {
		if err := r.config.Unit.CheckClock(); err != nil {
			r.config.Logger.Warn("the crypto unit could not check its clock, will try again", "error", err)
		}
		if !retry.Sleep(ctx, time.Minute) {
			return
		}
	}
}

// Step lets the unit take its next step or apply its next order. It returns false if there is none.
func (r *Reconciler) Step(ctx context.Context) (acted bool, err error) {
	view, err := r.config.Store.View()
	if err != nil {
		return false, err
	}
	defer view.Close()
	if r.hasOutdatedSite(view) {
		return true, r.submitter.Register(ctx)
	}
	rotation, ok := view.Rotation()
	if ok && unitsIdle(rotation.State) {
		return r.endStandingOrder(ctx, view)
	}
	if acted, err := r.applyClearCurrent(ctx, view); acted || err != nil {
		return acted, err
	}
	if acted, err := r.endStandingOrder(ctx, view); acted || err != nil {
		return acted, err
	}
	if missed, ok, err := r.missedRotation(view, rotation); ok || err != nil {
		if err == nil {
			err = r.finishMissedRotation(ctx, view, missed)
		}
		return err == nil, err
	}
	unitOrder, pending, err := r.nextUnitOrder(view)
	if err != nil {
		return false, err
	}
	step := r.rotationStep(view, rotation)
	// A unit accepts orders only in the order of their numbers. Also, one order may change the
	// administrators who must have signed the next one.
	if pending && (step == nil || unitOrder.Number < rotation.Number) {
		if err := r.applyOrder(ctx, unitOrder); err != nil {
			return false, fmt.Errorf("applying order %d (%s): %w", unitOrder.Number, unitOrder.Kind, err)
		}
		r.config.Logger.Info("the crypto unit applied an order", "order", unitOrder.Number, "kind", unitOrder.Kind)
		return true, nil
	}
	if step == nil {
		return false, nil
	}
	failpoint.At(rotation.State.String())
	err = r.submitter.submitWithEnvelopes(ctx, func() (order.SignedStatement, []order.Envelope, error) {
		evidence, err := evidenceOf(view, rotation)
		if err != nil {
			return order.SignedStatement{}, nil, err
		}
		return step(evidence)
	})
	if err != nil {
		return false, err
	}
	r.config.Logger.Info("the crypto unit took a step", "rotation", rotation.State.String(), "order", rotation.Number, "registers",
		r.config.Unit.Status().Registers)
	return true, nil
}

// hasOutdatedSite reports whether the unit's record lacks the site of this node. That happens when
// an upgrade is finalized while the node runs.
func (r *Reconciler) hasOutdatedSite(view *fsm.View) bool {
	self, known := view.Unit(r.config.Number)
	return known && self.Site != r.config.siteAt(view.Cluster().FeatureLevel) && self.Identity == r.config.Unit.Status().Identity
}

// endStandingOrder ends the standing order in the unit, if it has ended in the state.
func (r *Reconciler) endStandingOrder(ctx context.Context, view *fsm.View) (acted bool, err error) {
	if s := view.StandingOrder(); s.EndedBy.IsZero() || s.Order != r.config.Unit.Status().StandingOrder {
		return false, nil
	}
	return true, r.submitter.WithSigningLock(func() error {
		if err := r.config.Unit.EndStandingOrder(); err != nil {
			return err
		}
		return r.submitter.registerLocked(ctx)
	})
}

// unitsIdle reports whether in this state no unit has a step to take or an order to apply. That is
// so from the start of the rewrap to its end.
func unitsIdle(s fsm.RotationState) bool {
	return s == fsm.StateRewrapping || s == fsm.StateVerifying || s == fsm.StateRewrapped || s == fsm.StateBlocked
}

// stepFunc lets the unit take a step. It returns the unit's statement. If the unit has generated
// the new master key, stepFunc also returns an envelope for each other unit: the key, encrypted for
// that unit.
type stepFunc func(*order.Evidence) (order.SignedStatement, []order.Envelope, error)

func withoutEnvelopes(step func(*order.Evidence) (order.SignedStatement, error)) stepFunc {
	return func(evidence *order.Evidence) (order.SignedStatement, []order.Envelope, error) {
		statement, err := step(evidence)
		return statement, nil, err
	}
}

// rotationStep returns the next step of this unit in the last rotation, or nil if there is none.
func (r *Reconciler) rotationStep(view *fsm.View, rotation fsm.Rotation) stepFunc {
	if !slices.Contains(rotation.Params.Units, r.config.Number) {
		return nil
	}
	decoded := view.Evidence()
	// when the rotation began, another unit had this number
	if self, ok := decoded.Order.Unit(r.config.Number); !ok || self.Identity != r.config.Unit.Status().Identity {
		return nil
	}
	if decoded.Order.Incarnation != uint64(view.Cluster().Incarnation) { // a takeover has ended it
		return nil
	}
	isNext := func(step order.Step, kind order.StatementKind) bool {
		return decoded.LatestStatement(kind, r.config.Number) == nil && order.Needs(step, r.config.Number, decoded) == nil
	}
	switch rotation.State {
	case fsm.StatePreparing:
		if isNext(order.StepPrepare, order.Ready) {
			return withoutEnvelopes(func(e *order.Evidence) (order.SignedStatement, error) { return r.config.Unit.Accept(e.Order) })
		}
	case fsm.StateGenerating:
		if isNext(order.StepGenerate, order.Generated) {
			return r.config.Unit.Generate
		}
	case fsm.StateLoading:
		if !isNext(order.StepLoad, order.Loaded) {
			return nil
		}
		if decoded.Order.Generator != 0 {
			return withoutEnvelopes(func(e *order.Evidence) (order.SignedStatement, error) {
				envelope, err := envelopeFor(view, rotation.Order, r.config.Number)
				if err != nil {
					return order.SignedStatement{}, err
				}
				return r.config.Unit.Load(e, *envelope)
			})
		}
		if r.hasLoadedParts(rotation) {
			return withoutEnvelopes(r.signLoaded)
		}
	case fsm.StateCommitting:
		if isNext(order.StepCommit, order.Committed) {
			return withoutEnvelopes(r.config.Unit.Commit)
		}
	case fsm.StateActivating, fsm.StateComplete:
		if isNext(order.StepActivate, order.Activated) {
			return withoutEnvelopes(r.config.Unit.Activate)
		}
		if isNext(order.StepSetImmediate, order.Activated) {
			return withoutEnvelopes(r.config.Unit.SetImmediate)
		}
	case fsm.StateCancelling, fsm.StateCancelled:
		if isNext(order.StepClearNew, order.Cleared) {
			return withoutEnvelopes(r.config.Unit.ClearNew)
		}
	case fsm.StateNone, fsm.StateRewrapping, fsm.StateVerifying, fsm.StateRewrapped, fsm.StateBlocked:
	}
	return nil
}

// envelopeFor returns the envelope with the new master key for one unit.
func envelopeFor(view *fsm.View, digest fsm.Digest, unit uint32) (*order.Envelope, error) {
	der, err := view.Envelope(digest, unit)
	if errors.Is(err, fsm.ErrNotFound) {
		return nil, fmt.Errorf("the replicated state has no envelope for crypto unit %d: %w", unit, err)
	}
	if err != nil {
		return nil, err
	}
	return order.DecodeEnvelope(der)
}

// hasLoadedParts reports whether the unit has combined the key parts of the open order to the same
// master key as the other units. If the unit has another master key, the state would reject its
// statement each time, and the administrators must cancel the order.
func (r *Reconciler) hasLoadedParts(rotation fsm.Rotation) bool {
	status := r.config.Unit.Status()
	return status.OpenOrder == rotation.Order && status.Registers.New != masterkey.NewRegisterEmpty &&
		(rotation.NewPattern == fsm.Pattern{} || rotation.NewPattern == status.Registers.NewPattern)
}

// signLoaded lets the unit sign once more that it has loaded all key parts, because its first
// statement was not submitted.
func (r *Reconciler) signLoaded(evidence *order.Evidence) (order.SignedStatement, error) {
	statement, _, err := r.config.Unit.LoadParts(evidence, nil)
	if err != nil {
		return order.SignedStatement{}, err
	}
	return *statement, nil
}

// nextUnitOrder returns the next order that this unit must apply without waiting for other units:
// its enrollment, a change of administrators, a standing order, or the destruction of a retired
// key. A unit that was down applies all orders that it missed, in the order of their numbers.
func (r *Reconciler) nextUnitOrder(view *fsm.View) (fsm.OrderRecord, bool, error) {
	none := fsm.OrderRecord{}
	self, known := view.Unit(r.config.Number)
	status := r.config.Unit.Status()
	if !known || !self.IsEnrolled() || self.Identity != status.Identity {
		return none, false, nil
	}
	enrolled, err := view.Order(self.EnrolledBy)
	if err != nil {
		return none, false, err
	}
	for from := max(status.LastOrder+1, enrolled.Number); ; {
		record, pending, err := view.NextUnitOrder(from)
		if err != nil || !pending {
			return none, false, err
		}
		if record.Kind != order.Enroll.String() || record.Digest == self.EnrolledBy {
			return record, true, nil
		}
		from = record.Number + 1 // this order enrolls other units
	}
}

// applyOrder lets the unit apply an order, and then submits its new report.
func (r *Reconciler) applyOrder(ctx context.Context, record fsm.OrderRecord) error {
	signed, err := order.DecodeSignedOrder(record.Order)
	if err != nil {
		return err
	}
	o, err := signed.Decode()
	if err != nil {
		return err
	}
	return r.submitter.WithSigningLock(func() error {
		switch o.Kind { //nolint:exhaustive // NextUnitOrder returns no other kind
		case order.Enroll:
			err = r.config.Unit.Enroll(*signed, record.Administrators)
		case order.ChangeAdministrators:
			err = r.config.Unit.ChangeAdministrators(*signed)
		case order.DestroyRetiredKey:
			err = r.config.Unit.DestroyRetiredKey(*signed)
		case order.Standing:
			err = r.config.Unit.SetStandingOrder(*signed)
		}
		if err != nil {
			return err
		}
		return r.submitter.registerLocked(ctx)
	})
}

// applyClearCurrent clears the unit's current register if the administrators have approved that. An
// approval is valid for one generation of the unit's file. If the unit rejects the approval, or no
// other unit has the master key, the unit only writes its file again. That raises the generation,
// so the approval cannot be used later.
func (r *Reconciler) applyClearCurrent(ctx context.Context, view *fsm.View) (acted bool, err error) {
	self, known := view.Unit(r.config.Number)
	if !known || len(self.ClearApproval) == 0 || self.Identity != r.config.Unit.Status().Identity {
		return false, nil
	}
	signed, err := order.DecodeSignedApproval(self.ClearApproval)
	if err != nil {
		return false, err
	}
	return true, r.submitter.WithSigningLock(func() error {
		if r.config.Unit.Status().Generation > self.Generation { // the unit has already used the approval, but the state does not know that yet
			return r.submitter.registerLocked(ctx)
		}
		failpoint.At("clear-current")
		err := r.config.GuardLastKey(ctx, func() error { return r.config.Unit.ClearCurrent(*signed) })
		if ctx.Err() != nil {
			return ctx.Err()
		}
		if err == nil {
			r.config.Logger.Warn("cleared the current register of the crypto unit")
			return r.submitter.registerLocked(ctx)
		}
		if resealErr := r.config.Unit.Reseal(); resealErr != nil {
			r.config.OnUnitError(resealErr)
			return fmt.Errorf("clearing the current register: %w; making the approval invalid: %w", err, resealErr)
		}
		r.config.Logger.Warn("did not clear the current register of the crypto unit, and will not try again: a new approval is needed", "error", err)
		return r.submitter.registerLocked(ctx)
	})
}

// missedRotation returns the rotation that is still open in this unit, although the cluster has
// finished it and started a later one. That happens if the unit was down, and was fenced.
func (r *Reconciler) missedRotation(view *fsm.View, last fsm.Rotation) (fsm.Rotation, bool, error) {
	open := r.config.Unit.Status().OpenOrder
	if open == (fsm.Digest{}) || open == last.Order {
		return fsm.Rotation{}, false, nil
	}
	missed, err := view.RotationOf(open)
	if errors.Is(err, fsm.ErrNotFound) || err == nil && missed.State.Open() {
		return fsm.Rotation{}, false, nil // this node's state is old or of another cluster: the unit will reject its next step and return the reason
	}
	return missed, err == nil, err
}

// finishMissedRotation lets the unit take the last step of a rotation that the other units have
// finished, and submits its new report. It does not submit the statement about the step, because
// the state no longer accepts that.
func (r *Reconciler) finishMissedRotation(ctx context.Context, view *fsm.View, missed fsm.Rotation) error {
	evidence, err := evidenceOf(view, missed)
	if err != nil {
		return err
	}
	o, err := evidence.Order.Decode()
	if err != nil {
		return err
	}
	lastStep := r.config.Unit.Activate
	switch {
	case missed.CutoverAt == 0:
		lastStep = r.config.Unit.ClearNew
	case o.Kind == order.Init && o.Generator == 0:
		lastStep = r.config.Unit.SetImmediate
	}
	return r.submitter.WithSigningLock(func() error {
		if _, err := lastStep(evidence); err != nil {
			return fmt.Errorf("taking the last step of order %d, which is already %v on the other crypto units: %w", missed.Number, missed.State, err)
		}
		return r.submitter.registerLocked(ctx)
	})
}
