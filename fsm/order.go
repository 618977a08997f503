package fsm

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// SubmitOrder submits an order that administrators have signed. The leader has checked the
// signatures. An init, a rotation and a recovery stay open, a cancel and a quarantine change the
// open order, and all other orders are complete with this log entry. To submit an order again is no
// error.
type SubmitOrder struct {
	Order        []byte   `cbor:"1,keyasint"` // order.SignedOrder, DER
	At           Time     `cbor:"2,keyasint"`
	LowDiskUnits []uint32 `cbor:"3,keyasint,omitempty"` // units whose disk has no space for a second copy of all keys
	Tag          AuthTag  `cbor:"4,keyasint"`           // for an order of kind grant-api-key: tag of the record that GrantedAPIKey returns
	RecordKey    uint32   `cbor:"5,keyasint,omitzero"`  // TagVersion.RecordKey of that tag
}

func (c *SubmitOrder) proposedAt() Time { return c.At }

func (c *SubmitOrder) levelOfContent() uint32 {
	o, _, err := decodeOrder(c.Order)
	return levelIf(err == nil && o.RetiredKey == order.AfterBreakIn, RetirementLevel)
}

// isChange is false for the orders whose effect no restore keeps. With them administrators stop
// rotations, and replace the nodes of a lost site.
func (c *SubmitOrder) isChange() bool {
	o, _, err := decodeOrder(c.Order)
	return err != nil || !slices.Contains([]order.Kind{order.Cancel, order.EndStanding, order.Enroll, order.Unenroll, order.Recover}, o.Kind)
}

func (c *SubmitOrder) apply(t *tx) error {
	o, digest, err := decodeOrder(c.Order)
	if err != nil {
		return err
	}
	if err := t.control.cluster.CheckSubmittable(o); err != nil {
		return err
	}
	if known, err := t.exists(dbKey(prefixOrder, digest[:])); err != nil || known {
		return err
	}
	if err := cmp.Or(t.control.checkOrder(o, c.At), t.checkSequence(o)); err != nil {
		return err
	}
	switch o.Kind {
	case order.Init, order.Rotate, order.Recover:
		err = t.openOrder(o, digest, c)
	case order.Cancel:
		err = t.cancel(o, digest, c)
	case order.Quarantine:
		err = t.quarantine(o, digest, c)
	case order.Enroll, order.Unenroll:
		err = t.changeUnits(o, digest, c)
	case order.ChangeAdministrators:
		err = t.changeAdministrators(o, digest, c)
	case order.DestroyRetiredKey:
		err = t.destroyRetiredKey(o, digest, c)
	case order.GrantAPIKey:
		err = t.grantAPIKey(o, digest, c)
	case order.Standing:
		err = t.beginStandingOrder(o, digest, c)
	case order.EndStanding:
		return t.applyEndStanding(o, digest, c) // it uses up no number
	case order.Restore:
		err = ErrOrderKind.with("a running cluster cannot be restored")
	}
	if err != nil {
		return err
	}
	if err := t.updateStandingOrder(o, digest, c.At); err != nil {
		return err
	}
	if cluster := t.mutableCluster(); o.Kind == order.Cancel {
		cluster.LastOrder++ // one administrator alone can sign a cancel: a very high number in it must not make all later orders invalid
	} else {
		cluster.LastOrder = o.Number
	}
	t.notifyWatchers()
	return nil
}

func decodeOrder(der []byte) (*order.Order, Digest, error) {
	signed, err := order.DecodeSignedOrder(der)
	if err != nil {
		return nil, Digest{}, ErrOrderMalformed.with("%v", err)
	}
	o, err := signed.Decode()
	if err != nil {
		return nil, Digest{}, ErrOrderMalformed.with("%v", err)
	}
	return o, signed.Digest(), nil
}

// checkOrder makes the checks for orders of all kinds. The leader checks signatures
// (reconcile.ProposalVerifier). Here every node checks that the order names the administrators of
// the instance. So nobody gains authority by changing the disk of one node, not even of the leader.
func (c *controlState) checkOrder(o *order.Order, at Time) error {
	cluster := &c.cluster
	switch {
	case o.Cluster != cluster.ID || o.Instance != cluster.Instance || o.Incarnation != uint64(cluster.Incarnation):
		return ErrOrderCluster.with("the order names cluster %v, instance %v, incarnation %d", o.Cluster, o.Instance, o.Incarnation)
	case o.Number <= cluster.LastOrder && o.Kind != order.EndStanding: // rotations must not outrun their end
		return ErrOrderNumber.with("it has number %d, the last one had %d", o.Number, cluster.LastOrder)
	case at.Time().After(o.NotAfter):
		return ErrOrderExpired.with("at %v", o.NotAfter)
	case o.Kind == order.Init, o.Kind == order.Restore, len(cluster.Administrators) == 0: // an init and a restore name the administrators that the units have
		return nil
	}
	list, err := order.DecodeAdministrators(cluster.Administrators)
	if err != nil {
		return err
	}
	if digest, err := list.Digest(); err != nil || o.Administrators != digest {
		return ErrAdministratorsMismatch.with("the order names other administrators or thresholds than the instance has")
	}
	return nil
}

func (t *tx) recordOrder(o *order.Order, digest Digest, c *SubmitOrder, administrators []byte) {
	key, record := dbKey(prefixOrder, digest[:]), OrderRecord{
		Number: o.Number, Digest: digest, Kind: o.Kind.String(), Order: c.Order, At: c.At, Administrators: administrators,
	}
	if t.put(key, record); t.isIndexed(indexOfSignedOrders, key) {
		t.indexSignedOrder(&record)
	}
}

// relateOrder notes in the record of the open order that the order digest changes it.
func (t *tx) relateOrder(open, digest Digest) error {
	var record OrderRecord
	if err := getRecord(t.from, dbKey(prefixOrder, open[:]), &record); err != nil {
		return err
	}
	record.Related = append(record.Related, digest)
	t.put(dbKey(prefixOrder, open[:]), record)
	return nil
}

// openOrder starts an init, a rotation or a recovery.
func (t *tx) openOrder(o *order.Order, digest Digest, c *SubmitOrder) error {
	administrators, err := t.checkPreconditions(o, c)
	if err != nil {
		return err
	}
	t.recordOrder(o, digest, c, administrators)
	params := RotationParams{
		Kind: o.Kind.String(), Policy: o.Policy.String(), Generator: o.Generator, Units: o.Participants(), Targets: o.Targets(),
		SignedCommit: o.Commit == order.NeedsApproval, SignedActivation: o.Activate == order.NeedsApproval,
		Derived: o.IsDerived(),
	}
	control := t.mutableControl()
	control.rotation = &Rotation{Order: digest, Number: o.Number, Params: params, OldPattern: o.CurrentPattern, Opened: c.At}
	control.evidence = &order.DecodedEvidence{Order: o, Digest: digest}
	t.setState(StatePreparing, c.At)
	t.addRotationNotification(RotationStarted, c.At, 0, 0)
	t.mutableCluster().Administrators = administrators
	return nil
}

// checkPreconditions checks whether an init, a rotation or a recovery can start, according to the
// last reports of the units. It returns the administrators (DER), which must be the same in all
// units.
func (t *tx) checkPreconditions(o *order.Order, c *SubmitOrder) ([]byte, error) {
	if err := t.checkNoOpenOrder(o); err != nil {
		return nil, err
	}
	if o.Kind == order.Recover && o.Subject.Pattern != t.control.cluster.Pattern {
		return nil, ErrOrderPattern.with("it recovers %v, the cluster has %v", o.Subject.Pattern, t.control.cluster.Pattern)
	}
	if len(o.Units) < 2 {
		return nil, ErrOrderTooFewUnits
	}
	if len(c.LowDiskUnits) > 0 {
		return nil, ErrDiskSpace.with("node %s", joinNumbers(c.LowDiskUnits))
	}
	if err := t.checkUnitList(o); err != nil {
		return nil, err
	}
	for _, u := range t.control.units {
		recovered := o.Kind == order.Recover && slices.Contains(o.Targets(), u.Number) // a recovery removes the fence
		if _, named := o.Unit(u.Number); named && u.IsFenced() && !recovered {
			return nil, ErrUnitFenced.with("crypto unit %d", u.Number)
		}
	}
	if err := t.checkRetiredMove(o); err != nil {
		return nil, err
	}
	administrators := t.control.cluster.Administrators
	if o.Kind == order.Init { // the administrators of the first unit, which all others must have too
		administrators = nil
	}
	for _, n := range o.Participants() {
		report, err := t.lastReport(n)
		if err != nil {
			return nil, err
		}
		if len(t.control.unit(n).ClearApproval) > 0 {
			return nil, ErrCurrentRegister.with("crypto unit %d is about to clear the register", n)
		}
		if administrators == nil {
			administrators = report.Administrators
		}
		if err := checkUnitReport(o, n, report, administrators); err != nil {
			return nil, err
		}
	}
	return administrators, nil
}

// joinNumbers returns numbers as text such as "2, 3".
func joinNumbers(numbers []uint32) string {
	return strings.Trim(strings.ReplaceAll(fmt.Sprint(numbers), " ", ", "), "[]")
}

// checkNoOpenOrder returns an error if an order is open, or if o was signed for another master key
// than the current one.
func (t *tx) checkNoOpenOrder(o *order.Order) error {
	if open := t.control.openRotation(); open != nil {
		return ErrOrderOpen.with("order %d is %v", open.Number, open.State)
	}
	if o.CurrentPattern != t.control.cluster.Pattern {
		return ErrOrderPattern.with("it names %v, the cluster has %v", o.CurrentPattern, t.control.cluster.Pattern)
	}
	return nil
}

// checkUnitList returns ErrOrderUnits if the order names other units than the enrolled ones and
// those that it enrolls itself. An init enrolls all known units.
func (t *tx) checkUnitList(o *order.Order) error {
	want := 0
	for _, u := range t.control.units {
		enrolls := o.Kind == order.Init && u.UnenrolledBy == (Digest{}) || o.Kind == order.Enroll && isSubject(o, u.Number)
		if !u.IsEnrolled() && !enrolls {
			continue
		}
		want++
		if named, ok := o.Unit(u.Number); !ok || named.Identity != u.Identity || named.Role != u.Role {
			return ErrOrderUnits.with("crypto unit %d is missing, or has another identity or role", u.Number)
		}
	}
	if want != len(o.Units) {
		return ErrOrderUnits.with("it names %d units, the instance has %d", len(o.Units), want)
	}
	return nil
}

// lastReport returns the last report of a unit.
func (t *tx) lastReport(number uint32) (*order.Report, error) {
	u := t.control.unit(number)
	if u == nil {
		return nil, ErrUnitUnknown.with("%d", number)
	}
	s, err := decodeReport(number, u.Identity, u.Report)
	if err != nil {
		return nil, err
	}
	return s.Report, nil
}

// checkUnitReport checks whether a unit can take part in an init, a rotation or a recovery,
// according to its last report. administrators (DER) is what the unit must have.
func checkUnitReport(o *order.Order, number uint32, r *order.Report, administrators []byte) error {
	list, err := order.DecodeAdministrators(r.Administrators)
	if err != nil {
		return ErrStatementMalformed.with("crypto unit %d: %v", number, err)
	}
	digest, err := list.Digest()
	switch {
	case err != nil:
		return ErrStatementMalformed.with("crypto unit %d: %v", number, err)
	case list.InImprintMode():
		return ErrUnitImprint.with("crypto unit %d", number)
	case digest != o.Administrators || string(r.Administrators) != string(administrators):
		return ErrAdministratorsMismatch.with("crypto unit %d", number)
	case r.Registers.New != masterkey.NewRegisterEmpty:
		return ErrNewRegister.with("the register of crypto unit %d has %v", number, r.Registers.NewPattern)
	}
	mustBeEmpty := o.Kind == order.Init || o.Kind == order.Recover && number != o.Generator
	if mustBeEmpty != (r.Registers.Current == masterkey.CurrentRegisterEmpty) {
		return ErrCurrentRegister.with("the register of crypto unit %d is %v", number, r.Registers.Current)
	}
	// The unit that sends the master key in a recovery may have it as a retired key. The unit
	// checks that itself.
	canDiffer := mustBeEmpty || o.Kind == order.Recover && r.Retired > 0
	if !canDiffer && r.Registers.CurrentPattern != o.CurrentPattern {
		return ErrCurrentRegister.with("the register of crypto unit %d has %v", number, r.Registers.CurrentPattern)
	}
	return nil
}

// subjectRotation returns the open rotation that a cancel or a quarantine names. It returns an
// error if it is too late to change that rotation.
func (t *tx) subjectRotation(o *order.Order) (*Rotation, error) {
	r := t.control.rotation
	switch {
	case r == nil || o.Subject.Order != r.Order || o.Subject.OrderNumber != r.Number:
		return nil, ErrOrderUnknown.with("%v is not the open order", o.Subject.Order)
	case r.State == StateActivating || r.State == StateComplete:
		return nil, ErrTooLateToCancel
	case !r.State.Open() || r.State == StateCancelling:
		return nil, ErrOrderNotOpen.with("it is %v", r.State)
	}
	return r, nil
}

// cancel cancels the open order before its cutover.
func (t *tx) cancel(o *order.Order, digest Digest, c *SubmitOrder) error {
	if _, err := t.subjectRotation(o); err != nil {
		return err
	}
	t.recordOrder(o, digest, c, t.control.cluster.Administrators)
	if err := t.undoRotation(o, digest, StateCancelling, c.At); err != nil {
		return err
	}
	t.advance(c.At)
	return nil
}

// undoRotation notes that o cancels the open order, puts that order in the given state, and deletes
// the next epoch. The current epoch was never changed.
func (t *tx) undoRotation(o *order.Order, digest Digest, state RotationState, at Time) error {
	r := t.mutableRotation()
	if err := t.relateOrder(r.Order, digest); err != nil {
		return err
	}
	if err := t.mutableControl().evidence.SetCancel(o); err != nil {
		return ErrOrderMalformed.with("%v", err)
	}
	t.setState(state, at)
	t.addRotationNotification(RotationCancelled, at, 0, 0)
	r.Cancel, r.SuspectBlobs = digest, nil
	t.noteStandingFailure(at)
	if epochs := &t.mutableCluster().Epochs; epochs.Next != 0 {
		t.removePrefix(epochPrefix(epochs.Next))
		epochs.Next = 0
	}
	t.removePrefix(dbKey(prefixEnvelope, r.Order[:]))
	return nil
}
