package fsm

import (
	"bytes"
	"errors"
	"fmt"
	"slices"

	"tumbler/cryptounit/order"
)

// advance moves the open order on until it has to wait for more evidence. order.Needs says which
// evidence each step needs. The units call it too.
func (t *tx) advance(at Time) {
	for {
		before := t.control.rotation.State
		t.advanceOnce(at)
		if t.control.rotation.State == before {
			return
		}
		t.notifyWatchers()
	}
}

// maxSteps is the maximum length of Rotation.Steps. A rotation exceeds it only if its partitions
// start over many times.
const maxSteps = 64

// setState puts the open order into a state, and adds that to Rotation.Steps. If there are too many
// steps, it leaves out one in the middle.
func (t *tx) setState(state RotationState, at Time) {
	r := t.mutableRotation()
	r.State = state
	r.Steps = append(slices.Clip(r.Steps), StateTime{state, at}) // readers share the old slice
	if len(r.Steps) > maxSteps {
		r.Steps = slices.Delete(r.Steps, maxSteps/2, maxSteps/2+1)
	}
}

// stepReady reports whether the evidence for step is complete. With ignoreApproval, a missing
// approval does not count.
func (t *tx) stepReady(step order.Step, ignoreApproval bool) bool {
	err := order.Needs(step, 0, t.control.evidence)
	var missing *order.MissingEvidenceError
	return err == nil || ignoreApproval && errors.As(err, &missing) && missing.Statement == 0
}

// advanceOnce moves the open order to its next state if the evidence for that is complete.
func (t *tx) advanceOnce(at Time) {
	r := t.control.rotation
	isRotate := t.control.evidence.Order.Kind == order.Rotate
	switch r.State {
	case StatePreparing:
		if r.Params.Generator != 0 && t.stepReady(order.StepGenerate, false) {
			t.setState(StateGenerating, at)
		}
		if r.Params.Generator == 0 && t.stepReady(order.StepLoad, false) {
			t.setState(StateLoading, at)
		}
	case StateGenerating:
		if t.stepReady(order.StepLoad, false) {
			t.setState(StateLoading, at)
		}
	case StateLoading:
		if t.stepReady(order.StepCommit, true) {
			t.setState(StateCommitting, at)
		}
	case StateCommitting:
		switch {
		case isRotate && t.stepReady(order.StepRewrap, false):
			t.startRewrap(at)
		case !isRotate && (t.stepReady(order.StepActivate, false) || t.stepReady(order.StepSetImmediate, false)):
			t.cutover(at)
		}
	case StateRewrapping:
		switch {
		case t.isBlocked():
			t.block(at)
		case !slices.ContainsFunc(r.Rewrap.Partitions, func(p Partition) bool { return !p.Written() }):
			t.setState(StateVerifying, at)
		}
	case StateVerifying:
		switch {
		case t.isBlocked():
			t.block(at)
		case t.stepReady(order.StepActivate, true):
			t.setState(StateRewrapped, at)
			if !r.Params.Derived { // routine must not push warnings out
				t.addRotationNotification(RewrapComplete, at, 0, r.Rewrap.KeyCounts.Total())
			}
		}
	case StateRewrapped:
		// After a takeover, the other site could not decrypt the keys of this one (rule 126).
		if t.stepReady(order.StepActivate, false) && t.control.sites.Down.Index == 0 {
			t.cutover(at)
		}
	case StateActivating:
		if t.allConfirmedOrFenced(order.Activated, r.Params.Targets) {
			t.complete(at)
		}
	case StateCancelling:
		if t.allConfirmedOrFenced(order.Cleared, r.Params.Units) {
			t.setState(StateCancelled, at)
			t.mutableRotation().Closed = at
		}
	case StateNone, StateComplete, StateCancelled, StateBlocked:
	}
}

// allConfirmedOrFenced reports whether each of the units has made a statement of that kind, or was
// fenced by the open order.
func (t *tx) allConfirmedOrFenced(kind order.StatementKind, units []uint32) bool {
	for _, n := range units {
		u := t.control.unit(n)
		if t.control.evidence.LatestStatement(kind, n) == nil && (u == nil || u.FencedBy != t.control.rotation.Order) {
			return false
		}
	}
	return true
}

// isBlocked reports whether there are suspect blobs, and every reachable unit failed to decrypt
// each of them.
func (t *tx) isBlocked() bool {
	r := t.control.rotation
	return len(r.SuspectBlobs) > 0 && !slices.ContainsFunc(r.SuspectBlobs, func(b SuspectBlob) bool { return !r.undecryptable(b) })
}

func (t *tx) block(at Time) {
	r := t.mutableRotation()
	r.ResumeState = r.State
	t.setState(StateBlocked, at)
	t.addRotationNotification(RotationBlocked, at, 0, uint64(len(r.SuspectBlobs)))
}

// startRewrap opens the next epoch, and splits all blobs into partitions. From now on new keys have
// a blob in both epochs.
func (t *tx) startRewrap(at Time) {
	r, cluster := t.mutableRotation(), t.mutableCluster()
	cluster.Epochs.Last++
	cluster.Epochs.Next = cluster.Epochs.Last
	n := cluster.NextBlob - 1
	t.setState(StateRewrapping, at)
	r.Rewrap = Rewrap{LastBlob: n, Epoch: cluster.Epochs.Next, KeyCounts: cluster.KeyCounts, Started: at}
	for i := range order.PartitionCount(n) {
		from, to, _ := order.PartitionRange(n, i)
		r.Rewrap.Partitions = append(r.Rewrap.Partitions, Partition{Index: i, From: from, End: to + 1, Cursor: from, Pass: 1})
	}
	evidence := t.mutableControl().evidence
	evidence.LastBlob, evidence.KeyCounts = n, cluster.KeyCounts
	if !r.Params.Derived { // routine must not push warnings out
		t.addRotationNotification(RewrapStarted, at, 0, cluster.KeyCounts.Total())
	}
}

// cutover makes the new master key and its epoch the current ones. It copies no blob.
func (t *tx) cutover(at Time) {
	r, cluster := t.mutableRotation(), t.mutableCluster()
	t.setState(StateActivating, at)
	r.CutoverAt = at
	cluster.Pattern = r.NewPattern
	switch o := t.control.evidence.Order; o.Kind { //nolint:exhaustive // other orders have no cutover
	case order.Recover:
		t.addRetiredKeyHolders(o)
	case order.Rotate:
		cluster.Epochs.Old, cluster.Epochs.Current, cluster.Epochs.Next = cluster.Epochs.Current, cluster.Epochs.Next, 0
		t.addRetiredKey(o, at)
		t.noteStandingCutover(o, at)
		t.startRetirement(o, at)
		t.err = errors.Join(t.err, t.retireSubkeys(o, at))
	case order.Init:
		cluster.Epochs.Last++
		cluster.Epochs.Current = cluster.Epochs.Last
		for _, n := range r.Params.Units {
			t.mutableUnit(n).EnrolledBy = r.Order
		}
	}
	t.removePrefix(dbKey(prefixEnvelope, r.Order[:]))
}

// complete closes the order after its cutover, and deletes the old epoch.
func (t *tx) complete(at Time) {
	r, cluster := t.mutableRotation(), t.mutableCluster()
	t.setState(StateComplete, at)
	r.Closed = at
	t.addRotationNotification(RotationComplete, at, 0, r.Rewrap.KeyCounts.Total())
	if cluster.Epochs.Old != 0 {
		t.removePrefix(epochPrefix(cluster.Epochs.Old))
		cluster.Epochs.Old = 0
	}
}

// FenceUnit fences a unit that has not confirmed the end of the open order in time, so that the
// order can close without it. The unit must install the current master key before it serves again.
type FenceUnit struct {
	Order Digest `cbor:"1,keyasint"`
	Unit  uint32 `cbor:"2,keyasint"`
	At    Time   `cbor:"3,keyasint"`
}

func (c *FenceUnit) apply(t *tx) error {
	r := t.control.rotation
	u := t.control.unit(c.Unit)
	if r == nil || c.Order != r.Order {
		return ErrOrderUnknown
	}
	if u == nil {
		return ErrUnitUnknown.with("%d", c.Unit)
	}
	if u.FencedBy == r.Order {
		return nil
	}
	kind, units := order.Activated, r.Params.Targets
	if r.State == StateCancelling {
		kind, units = order.Cleared, r.Params.Units
	}
	if r.State != StateActivating && r.State != StateCancelling || !slices.Contains(units, c.Unit) || t.control.evidence.LatestStatement(kind, c.Unit) != nil {
		return ErrFenceNotNeeded.with("crypto unit %d while the order is %v", c.Unit, r.State)
	}
	t.mutableUnit(c.Unit).FencedBy = r.Order
	t.addRotationNotification(UnitFenced, c.At, c.Unit, 0)
	t.advance(c.At)
	return nil
}

// SubmitApproval adds the administrators' approval of a step to the evidence of the open order. The
// leader has checked the signatures. To submit an approval again is no error.
type SubmitApproval struct {
	Order    Digest `cbor:"1,keyasint"`
	Approval []byte `cbor:"2,keyasint"` // order.SignedApproval, DER
	At       Time   `cbor:"3,keyasint"`
}

func (c *SubmitApproval) proposedAt() Time { return c.At }

func (c *SubmitApproval) levelOfContent() uint32 { return levelOfApproval(c.Approval) }

// levelOfApproval returns ProposalLevel for an approval that expires, or else 0.
func levelOfApproval(der []byte) uint32 {
	signed, err := order.DecodeSignedApproval(der)
	if err != nil {
		return 0
	}
	a, err := order.DecodeApproval(signed.Approval)
	return levelIf(err == nil && !a.NotAfter.IsZero(), ProposalLevel)
}

func (c *SubmitApproval) apply(t *tx) error {
	signed, err := order.DecodeSignedApproval(c.Approval)
	if err != nil {
		return ErrApprovalMalformed.with("%v", err)
	}
	a, err := order.DecodeApproval(signed.Approval)
	if err != nil {
		return ErrApprovalMalformed.with("%v", err)
	}
	r := t.control.rotation
	switch {
	case r == nil || c.Order != r.Order || a.Order != r.Order:
		return ErrOrderUnknown.with("%v is not the open order", a.Order)
	case t.control.evidence.LatestApproval(a.Step) != nil:
		return nil
	case a.HasExpired(c.At.Time()):
		return ErrOrderExpired.with("the approval was valid until %v", a.NotAfter)
	case !r.State.Open() || r.State == StateCancelling:
		return ErrOrderNotOpen.with("it is %v", r.State)
	}
	if err := t.checkStepOrder(a.Step); err != nil {
		return err
	}
	if a.Pattern != r.NewPattern {
		return ErrApprovalMismatch.with("it names %v, the new one of the order is %v", a.Pattern, r.NewPattern)
	}
	if err := t.mutableControl().evidence.AddApproval(a); err != nil {
		return ErrApprovalMalformed.with("%v", err)
	}
	t.putBytes(dbKey(prefixApproval, r.Order[:], u64(t.index)), c.Approval)
	t.notifyWatchers()
	t.advance(c.At)
	return nil
}

// checkStepOrder returns ErrApprovalEarly if earlier steps are not complete: administrators must
// not approve a result that they cannot see yet. It returns ErrApprovalNotRequired if the order
// needs no approval of the step.
func (t *tx) checkStepOrder(step order.Step) error {
	state, o := t.control.rotation.State, t.control.evidence.Order
	withKeyParts := o.Kind == order.Init && o.Generator == 0
	switch {
	case !approvalRequired(o, step):
		return ErrApprovalNotRequired.with("step %v of order %d", step, o.Number)
	case step == order.StepActivate && withKeyParts:
		return ErrApprovalNotRequired.with("the last step of an init with key parts is set-immediate")
	case step == order.StepSetImmediate && !withKeyParts:
		return ErrApprovalNotRequired.with("only an init with key parts has the step set-immediate")
	case step == order.StepActivate && o.Kind == order.Rotate && state < StateRewrapping:
		return t.tooEarlyError(order.StepRewrap)
	case step == order.StepActivate && o.Kind != order.Rotate && !t.stepReady(step, true):
		return t.tooEarlyError(step)
	case step != order.StepActivate && state < StateCommitting:
		return t.tooEarlyError(order.StepCommit)
	}
	return nil
}

// tooEarlyError returns ErrApprovalEarly, and says which evidence for the step is missing.
func (t *tx) tooEarlyError(step order.Step) error {
	if err := order.Needs(step, 0, t.control.evidence); err != nil {
		return ErrApprovalEarly.with("the order is %v: %v", t.control.rotation.State, err)
	}
	return ErrApprovalEarly.with("the order is %v", t.control.rotation.State)
}

// approvalRequired reports whether the order requires that administrators approve the step.
func approvalRequired(o *order.Order, step order.Step) bool {
	switch step { //nolint:exhaustive // other steps need no approval
	case order.StepCommit:
		return o.Commit == order.NeedsApproval
	case order.StepActivate, order.StepSetImmediate:
		return o.Activate == order.NeedsApproval
	}
	return false
}

// readReceipt collects the order with that digest, and all evidence that the state has for it.
func readReceipt(from reader, digest Digest) (Receipt, error) {
	var record OrderRecord
	if err := getRecord(from, dbKey(prefixOrder, digest[:]), &record); err != nil {
		return Receipt{}, err
	}
	r := Receipt{Order: record.Order, Administrators: record.Administrators}
	collect := func(prefix byte, to *[][]byte) error {
		return scanPrefix(from, dbKey(prefix, digest[:]), func(_, value []byte) (bool, error) {
			*to = append(*to, bytes.Clone(value))
			return true, nil
		})
	}
	if err := errors.Join(collect(prefixStatement, &r.Statements), collect(prefixApproval, &r.Approvals)); err != nil {
		return r, err
	}
	for _, related := range record.Related {
		var other OrderRecord
		if err := getRecord(from, dbKey(prefixOrder, related[:]), &other); err != nil {
			return r, err
		}
		if other.Kind == order.Quarantine.String() {
			r.Quarantines = append(r.Quarantines, other.Order)
		} else { // a cancel, or a restore
			r.Cancel = other.Order
		}
	}
	return r, nil
}

// Evidence returns the receipt in the form that units and auditors check. rotation must be the
// record of the same order.
func (r Receipt) Evidence(rotation Rotation) (*order.Evidence, error) {
	signed, err := order.DecodeSignedOrder(r.Order)
	if err != nil {
		return nil, fmt.Errorf("decoding the order of the rotation: %w", err)
	}
	e := &order.Evidence{Order: *signed, Administrators: r.Administrators, LastBlob: rotation.Rewrap.LastBlob, KeyCounts: rotation.Rewrap.KeyCounts}
	for _, der := range r.Statements {
		s, err := order.DecodeSignedStatement(der)
		if err != nil {
			return nil, err
		}
		e.Statements = append(e.Statements, *s)
	}
	for _, der := range r.Approvals {
		a, err := order.DecodeSignedApproval(der)
		if err != nil {
			return nil, err
		}
		e.Approvals = append(e.Approvals, *a)
	}
	for _, der := range r.Quarantines {
		signed, err := order.DecodeSignedOrder(der)
		if err != nil {
			return nil, err
		}
		o, err := signed.Decode()
		if err != nil {
			return nil, err
		}
		for _, blob := range o.Subject.Blobs { // the record of the rotation no longer counts quarantined blobs
			e.KeyCounts = e.KeyCounts.Add(blob.Class, 1)
		}
		e.Quarantines = append(e.Quarantines, *signed)
	}
	if len(r.Cancel) > 0 {
		if e.Cancel, err = order.DecodeSignedOrder(r.Cancel); err != nil {
			return nil, err
		}
	}
	return e, nil
}
