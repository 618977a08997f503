package fsm

import (
	"slices"
	"time"

	"tumbler/cryptounit/order"
	"tumbler/internal/format/proposal"
)

// StandingOrder is the record of the last standing order, under which the master key rotates
// without further signatures. It is zero if there was none.
type StandingOrder struct {
	Order   Digest `cbor:"1,keyasint"`
	Number  uint64 `cbor:"2,keyasint"`
	Seconds uint32 `cbor:"3,keyasint"` // Seconds, Until and Keep are those of order.Schedule
	Until   Time   `cbor:"4,keyasint"`
	Keep    uint32 `cbor:"5,keyasint"`
	Since   Time   `cbor:"6,keyasint"` // when the present interval began
	// Rotations counts its cutovers. Failures counts its rotations that were cancelled since the
	// last cutover, and Failed is the time of the newest of these cancels.
	Rotations uint64 `cbor:"7,keyasint,omitzero"`
	Failures  uint32 `cbor:"8,keyasint,omitzero"`
	Failed    Time   `cbor:"9,keyasint,omitzero"`
	// EndedBy is the order that ended it, or the standing order itself if it has expired.
	EndedBy Digest `cbor:"10,keyasint,omitzero"`
	Ended   Time   `cbor:"11,keyasint,omitzero"`
	// Paused says that it has ended for a change of nodes, whose signers let a new one continue it.
	Paused bool `cbor:"20,keyasint,omitzero"`
}

// InForce reports whether there is a standing order that has not ended.
func (s StandingOrder) InForce() bool { return !s.Order.IsZero() && s.EndedBy.IsZero() }

// Schedule returns what the administrators have signed.
func (s StandingOrder) Schedule() order.Schedule {
	return order.Schedule{Seconds: s.Seconds, Until: s.Until.Time(), Keep: s.Keep}
}

// retryDelay returns the pause after a cancelled rotation, in nanoseconds. It begins at ten minutes
// and doubles with each failure, since every attempt may rewrap all keys.
func (s StandingOrder) retryDelay() Time {
	return Time(min(300<<min(s.Failures, 10), 24*3600, s.Seconds)) * 1e9
}

// Next returns when the next rotation is due. That may be after Until.
func (s StandingOrder) Next() time.Time {
	if s.Failures > 0 {
		return (s.Failed + s.retryDelay()).Time()
	}
	return s.Since.Time().Add(s.Schedule().Interval())
}

// Due reports whether the standing order asks for a rotation now.
func (s StandingOrder) Due(now time.Time) bool {
	return s.InForce() && !now.After(s.Until.Time()) && s.Schedule().Elapsed(s.Since.Time(), now) &&
		(s.Failures == 0 || Time(now.Sub(s.Failed.Time()).Abs()) >= s.retryDelay())
}

// StandingOrder returns the record of the last standing order.
func (v *View) StandingOrder() StandingOrder { return v.control.standing }

func (t *tx) setStandingOrder(s StandingOrder) {
	t.mutableControl().standing = s
	t.put(dbKey(prefixStanding), s)
	t.notifyWatchers()
}

// CheckSubmittable returns an error for an order that must not enter the log in a SubmitOrder.
func (c Cluster) CheckSubmittable(o *order.Order) error {
	switch {
	case o.IsDerived():
		return ErrOrderKind.with("only the cluster itself derives orders from a standing order")
	case (o.Kind == order.Standing || o.Kind == order.EndStanding) && c.FeatureLevel < RetirementLevel:
		return ErrFeatureLevel.with("a standing order needs level %d: finalize the upgrade with "+
			"`tumbler cluster upgrade finalize`", RetirementLevel)
	case (!o.After.IsZero() || !o.Since.IsZero()) && c.FeatureLevel < ProposalLevel:
		return ErrFeatureLevel.with("consecutive orders need level %d: finalize the upgrade with "+
			"`tumbler cluster upgrade finalize`", ProposalLevel)
	case len(o.Retired) > 0 && c.FeatureLevel < retiredMoveLevel:
		return ErrFeatureLevel.with("moving retired master keys needs level %d: finalize the upgrade with "+
			"`tumbler cluster upgrade finalize`", retiredMoveLevel)
	}
	return nil
}

// beginStandingOrder applies a standing order. If it replaces one, the present interval goes on.
func (t *tx) beginStandingOrder(o *order.Order, digest Digest, c *SubmitOrder) error {
	if err := t.checkImmediateOrder(o); err != nil {
		return err
	}
	if err := t.checkUnitList(o); err != nil {
		return err
	}
	s := StandingOrder{Order: digest, Number: o.Number, Since: c.At,
		Seconds: o.Schedule.Seconds, Until: TimeOf(o.Schedule.Until), Keep: o.Schedule.Keep}
	if c.At > s.Until {
		return ErrOrderExpired.with("at %v", o.Schedule.Until)
	}
	if previous := t.control.standing; previous.InForce() || !o.Since.IsZero() {
		s.Since = previous.Since
	}
	t.recordOrder(o, digest, c, t.control.cluster.Administrators)
	t.addUnitOrder(o, digest)
	t.setStandingOrder(s)
	t.addNotification(Notification{At: c.At, Kind: StandingOrderStarted, Order: digest, OrderNumber: o.Number})
	return nil
}

// applyEndStanding applies an administrator's order to end the standing order. It also cancels a
// rotation under the standing order, unless that has had its cutover.
func (t *tx) applyEndStanding(o *order.Order, digest Digest, c *SubmitOrder) error {
	s := t.control.standing
	if !s.InForce() && !s.Paused || o.Subject.Order != s.Order || o.Subject.OrderNumber != s.Number {
		return ErrStandingOrder.with("order %d is not in force", o.Subject.OrderNumber)
	}
	t.recordOrder(o, digest, c, t.control.cluster.Administrators)
	t.endStandingOrder(digest, c.At)
	if !t.control.canCancelItself() {
		return nil
	}
	return t.cancelDerived(c.At)
}

// updateStandingOrder ends the standing order if an accepted order requires that.
func (t *tx) updateStandingOrder(o *order.Order, digest Digest, at Time) error {
	if !proposal.EndsStandingOrder(o) {
		return nil
	}
	isContinued, err := t.isContinued(digest, at)
	if s := t.control.standing; !isContinued {
		t.endStandingOrder(digest, at)
	} else if s.InForce() {
		s.EndedBy, s.Ended, s.Paused = digest, at, true
		t.setStandingOrder(s)
	}
	return err
}

// checkContinued returns an error if o continues a standing order that has ended for good, or that
// has another schedule.
func (c *controlState) checkContinued(o *order.Order) error {
	switch s := c.standing; {
	case o.Since.IsZero():
	case !s.InForce() && !s.Paused:
		return ErrStandingOrder.with("order %d has ended, and cannot be continued", s.Number)
	case o.Schedule.Seconds != s.Seconds || o.Schedule.Keep != s.Keep || TimeOf(o.Schedule.Until) != s.Until || TimeOf(o.Since) > s.Since:
		return ErrStandingOrder.with("order %d has another schedule", s.Number)
	}
	return nil
}

// endStandingOrder ends the standing order, if one is in force. by becomes StandingOrder.EndedBy.
func (t *tx) endStandingOrder(by Digest, at Time) {
	if s := t.control.standing; s.InForce() || s.Paused {
		s.EndedBy, s.Ended, s.Paused = by, at, false
		t.setStandingOrder(s)
		t.addNotification(Notification{At: at, Kind: StandingOrderEnded, Order: by, OrderNumber: s.Number})
	}
}

// noteStandingCutover begins the next interval at the cutover of any rotation. For a derived one it
// also drops the retired keys that each unit erases when it activates.
func (t *tx) noteStandingCutover(o *order.Order, at Time) {
	s := t.control.standing
	if !s.InForce() && !s.Paused {
		return
	}
	s.Since, s.Failures, s.Failed = at, 0, 0
	if o.IsDerived() {
		s.Rotations++
		for _, u := range o.Units {
			t.pruneRetiredKeys(u.Number, s.Keep)
		}
	}
	t.setStandingOrder(s)
}

func (t *tx) pruneRetiredKeys(unit, keep uint32) {
	newest := map[Pattern]bool{}
	for _, k := range slices.Backward(t.control.cluster.Retired) {
		if slices.Contains(k.Units, unit) && len(newest) < int(keep) {
			newest[k.Pattern] = true
		}
	}
	t.removeRetiredKeyHolder(func(k RetiredKey) bool { return !newest[k.Pattern] }, unit)
}

// noteStandingActivation lets the interval begin when the last unit has activated, since that unit
// would refuse an earlier rotation.
func (t *tx) noteStandingActivation(at Time) {
	if s := t.control.standing; s.InForce() && t.control.evidence.Order.Kind == order.Rotate {
		s.Since = max(s.Since, at)
		t.setStandingOrder(s)
	}
}

// noteStandingFailure delays the next attempt if the order that is being cancelled is derived.
func (t *tx) noteStandingFailure(at Time) {
	if s := t.control.standing; s.InForce() && t.control.evidence.Order.IsDerived() {
		s.Failures, s.Failed = s.Failures+1, at
		t.setStandingOrder(s)
	}
}

// asSubmitted returns the digest of a derived order, and the command that would submit it.
func asSubmitted(o *order.Order, at Time) (Digest, *SubmitOrder, error) {
	der, err := o.Encode()
	signed := order.SignedOrder{Order: der}
	if err == nil {
		der, err = signed.Encode()
	}
	if err != nil {
		return Digest{}, nil, ErrOrderMalformed.with("%v", err)
	}
	return signed.Digest(), &SubmitOrder{Order: der, At: at}, nil
}

// StartStandingRotation starts the rotation that is due under the standing order. The state derives
// the order, so the proposer chooses none of its fields. Only the leader may propose the command.
type StartStandingRotation struct {
	At Time `cbor:"1,keyasint"`
}

func (c *StartStandingRotation) apply(t *tx) error {
	s, cluster := t.control.standing, t.control.cluster
	if !s.Due(c.At.Time()) {
		return ErrStandingOrder.with("no rotation is due")
	}
	var record OrderRecord
	if err := getRecord(t.from, dbKey(prefixOrder, s.Order[:]), &record); err != nil {
		return err
	}
	o, err := order.DeriveRotation(record.Order, cluster.LastOrder+1, cluster.Pattern)
	if err != nil {
		return ErrOrderMalformed.with("%v", err)
	}
	digest, submit, err := asSubmitted(o, c.At)
	if err != nil {
		return err
	}
	if err := t.openOrder(o, digest, submit); err != nil {
		return err
	}
	t.mutableCluster().LastOrder = o.Number
	return nil
}

// CanCancelItself reports whether a rotation under a standing order is open, and has had neither
// its cutover nor a cancel.
func (v *View) CanCancelItself() bool { return v.control.canCancelItself() }

func (c *controlState) canCancelItself() bool {
	r := c.openRotation()
	return r != nil && c.evidence.Order.IsDerived() &&
		r.State != StateActivating && r.State != StateCancelling
}

// CancelStandingRotation cancels a rotation under the standing order that is stuck. Only the leader
// may propose the command.
type CancelStandingRotation struct {
	Order Digest `cbor:"1,keyasint"`
	At    Time   `cbor:"2,keyasint"`
}

func (c *CancelStandingRotation) apply(t *tx) error {
	if !t.control.canCancelItself() || t.control.rotation.Order != c.Order {
		return ErrStandingOrder.with("order %v cannot cancel itself", c.Order)
	}
	t.addRotationNotification(StandingRotationStuck, c.At, 0, 0)
	return t.cancelDerived(c.At)
}

func (t *tx) cancelDerived(at Time) error {
	o, err := order.DeriveCancel(t.control.evidence.Order)
	if err != nil {
		return ErrOrderMalformed.with("%v", err)
	}
	digest, submit, err := asSubmitted(o, at)
	if err != nil {
		return err
	}
	return t.cancel(o, digest, submit)
}

// ExpireStandingOrder ends a standing order whose time is over. A rotation that has started goes on
// first. Only the leader may propose the command.
type ExpireStandingOrder struct {
	At Time `cbor:"1,keyasint"`
}

func (c *ExpireStandingOrder) apply(t *tx) error {
	s := t.control.standing
	if c.At <= s.Until || t.control.canCancelItself() {
		return ErrStandingOrder.with("it has not expired, or its last rotation is still open")
	}
	t.endStandingOrder(s.Order, c.At)
	return nil
}
