package admin

import (
	"cmp"
	"encoding/hex"
	"fmt"
	"slices"
	"time"

	"tumbler/api/client"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
)

// rotationStatus returns the status of a rotation, as `tumbler tke rotation status` shows it.
func (s *Server) rotationStatus(v *fsm.View, r fsm.Rotation) (client.RotationStatus, error) {
	now, cluster := s.now(), v.Cluster()
	out := client.RotationStatus{State: r.State.String(), Hold: r.Params.SignedActivation,
		PatternBefore: hexText(r.OldPattern), PatternAfter: hexText(r.NewPattern),
		Keys: keyProgress(r, cluster.KeyCounts, now), Partitions: partitionProgress(r), Times: stateTimes(r),
		Seconds: elapsedSeconds(r.Opened, r.Closed, now), Fenced: []uint32{}}
	if p := r.Throttle; p != nil {
		out.Throttle = &client.Throttle{Paused: p.Paused, KeysPerSecond: p.Rate, By: p.Updated.By, At: p.Updated.At.Time()}
	}
	evidence, err := decodedEvidence(v, r)
	if err != nil {
		return out, fmt.Errorf("decoding the evidence of order %d: %w", r.Number, err)
	}
	out.Order, out.Keys.Quarantined = rotationOrder(evidence), evidence.Quarantined.Total()
	if out.Order.SignedBy, err = signerNames(v, r.Order); err != nil {
		return out, fmt.Errorf("reading the signatures of order %d: %w", r.Number, err)
	}
	latest := map[uint32]*order.Statement{}
	for _, s := range evidence.Statements {
		if last := latest[s.Unit]; last == nil || last.Generation < s.Generation {
			latest[s.Unit] = s
		}
	}
	alive := s.aliveNodes()
	out.Units = make([]client.RotationUnit, 0, len(r.Params.Units))
	for _, number := range r.Params.Units {
		u, _ := v.Unit(number)                  // zero if the unit was removed since the rotation
		named, _ := evidence.Order.Unit(number) // has the unit's role even then
		one := client.RotationUnit{
			Number: number, Role: named.Role.String(), Alive: alive[number], Fenced: u.IsFenced(), Registers: expectedRegisters(r, number, latest[number]),
		}
		if last := latest[number]; last != nil {
			one.Statement = &client.StatementSummary{Kind: last.Kind.String(), Generation: last.Generation}
		}
		if one.Fenced {
			out.Fenced = append(out.Fenced, number)
		} else {
			one.AwaitedStatement = awaitedStatement(r.State, number, evidence)
		}
		out.Units = append(out.Units, one)
	}
	out.SuspectBlobs = s.suspectBlobs(v, r, evidence.Statements)
	out.WaitingFor = waitingFor(r, out)
	if r.State.Open() {
		out.BlockedOperations = serviceStatus(v).BlockedOperations
		report, _ := s.observeStall(v, out)
		out.Stall = describeStall(report.Stall)
		if report.Stall.Cause == client.StallUnitDown {
			out.Stall.Advice += startAdvice(s.backend.Cluster.Members()...)
		}
		switch report.Stall.Cause {
		case client.StallDisk, client.StallSecondSite:
			out.WaitingFor = out.Stall.WaitsFor
		case client.StallActivation:
			out.Stall.Advice = "Run " + activationCommand(r)
			if allRecoveryUnitsDown(out) {
				out.Stall.Advice = "Start a recovery node, and then run " + activationCommand(r)
			}
		}
	}
	return out, nil
}

// signerNames returns the names of the administrators who signed an order. It does not verify
// the signatures: the leader did that before the cluster accepted the order.
func signerNames(v *fsm.View, digest fsm.Digest) ([]string, error) {
	record, err := v.Order(digest)
	if err != nil {
		return nil, err
	}
	signed, err := order.DecodeSignedOrder(record.Order)
	if err != nil {
		return nil, err
	}
	list, err := order.DecodeAdministrators(record.Administrators)
	if err != nil {
		return nil, err
	}
	names := []string{}
	for _, signature := range signed.Signatures {
		if a, ok := list.Find(signature.Signer); ok {
			names = append(names, a.Name)
		}
	}
	return names, nil
}

// decodedEvidence returns the evidence of a rotation. For the last rotation the view already has it
// decoded. For earlier ones it must be read and decoded.
func decodedEvidence(v *fsm.View, r fsm.Rotation) (*order.DecodedEvidence, error) {
	if last, _ := v.Rotation(); last.Order == r.Order {
		return v.Evidence(), nil
	}
	receipt, err := v.Receipt(r.Order)
	if err != nil {
		return nil, err
	}
	evidence, err := receipt.Evidence(r)
	if err != nil {
		return nil, err
	}
	return evidence.Decode()
}

func rotationOrder(e *order.DecodedEvidence) *client.RotationOrder {
	o := e.Order
	out := &client.RotationOrder{Digest: e.Digest.String(), Number: o.Number, Kind: o.Kind.String(), Policy: o.Policy.String(),
		Commit: o.Commit.String(), Activate: o.Activate.String(), RetiredKey: o.RetiredKey.String(), KeyParts: int(o.Parts), NotAfter: o.NotAfter.UTC()}
	out.StandingOrder = standingNumber(o)
	if o.Parts > 0 {
		out.Suite = o.Suite.String()
	}
	if o.Kind == order.Recover {
		out.Source = o.Generator
	} else {
		out.Generator = o.Generator
	}
	return out
}

// unitSteps has the steps that units take in each state of a rotation, and for each step the kind
// of the statement that a unit signs after it.
var unitSteps = map[fsm.RotationState]map[order.Step]order.StatementKind{
	fsm.StatePreparing:  {order.StepPrepare: order.Ready},
	fsm.StateGenerating: {order.StepGenerate: order.Generated},
	fsm.StateLoading:    {order.StepLoad: order.Loaded},
	fsm.StateCommitting: {order.StepCommit: order.Committed},
	fsm.StateActivating: {order.StepActivate: order.Activated, order.StepSetImmediate: order.Activated},
	fsm.StateCancelling: {order.StepClearNew: order.Cleared},
}

// awaitedStatement returns the kind of the statement of this unit that the rotation waits for. It
// returns "" if the unit has signed the statement already, or cannot take its next step yet.
func awaitedStatement(state fsm.RotationState, unit uint32, evidence *order.DecodedEvidence) string {
	for step, kind := range unitSteps[state] {
		if evidence.LatestStatement(kind, unit) == nil && order.Needs(step, unit, evidence) == nil {
			return kind.String()
		}
	}
	return ""
}

// waitingFor returns text for the user that completes "the rotation waits for". It returns "" if
// the rotation waits for nothing in particular.
func waitingFor(r fsm.Rotation, status client.RotationStatus) string {
	switch r.State {
	case fsm.StatePreparing, fsm.StateGenerating, fsm.StateLoading, fsm.StateCommitting, fsm.StateActivating, fsm.StateCancelling:
		var kind string
		var units []uint32
		for _, u := range status.Units {
			if u.AwaitedStatement != "" {
				kind, units = u.AwaitedStatement, append(units, u.Number)
			}
		}
		switch {
		case units != nil && r.State == fsm.StateLoading && r.Params.Generator == 0:
			return "key parts for crypto unit " + joinNumbers(units)
		case units != nil:
			return fmt.Sprintf("the statement %q of crypto unit %s", kind, joinNumbers(units))
		case r.State == fsm.StateCommitting && r.Params.SignedCommit:
			return "the administrators' signatures for the new master key's verification pattern"
		}
		return ""
	case fsm.StateRewrapping:
		if p := r.CurrentThrottle(); p.Paused {
			return fmt.Sprintf("%s, who paused it: `tumbler tke rotation resume`", p.Updated.By)
		}
		return fmt.Sprintf("%d of %d partitions to be written", status.Partitions.Total-status.Partitions.Written, status.Partitions.Total)
	case fsm.StateVerifying:
		return fmt.Sprintf("%d of %d partitions to be verified", status.Partitions.Total-status.Partitions.Verified, status.Partitions.Total)
	case fsm.StateRewrapped:
		if r.Params.SignedActivation && allRecoveryUnitsDown(status) {
			return "an administrator's signature. First start a recovery node, or cancel the rotation if all recovery nodes are lost: only they keep the old master key"
		}
		if r.Params.SignedActivation {
			return "an administrator's signature: " + activationCommand(r)
		}
		return ""
	case fsm.StateBlocked:
		numbers := make([]uint64, len(status.SuspectBlobs))
		for i, b := range status.SuspectBlobs {
			numbers[i] = b.Number
		}
		return "a quarantine order for keys that no crypto unit can decrypt (blobs " + joinNumbers(numbers) + "): `tumbler tke rotation quarantine`, or cancel"
	case fsm.StateNone, fsm.StateComplete, fsm.StateCancelled:
		return ""
	}
	return ""
}

// expectedRegisters returns the registers that a unit has after last, its last statement about this
// rotation. last is nil if there is none.
func expectedRegisters(r fsm.Rotation, unit uint32, last *order.Statement) client.Registers {
	before, after := hexText(r.OldPattern), hexText(r.NewPattern)
	recovered := r.Params.Kind == order.Recover.String()
	if recovered && slices.Contains(r.Params.Targets, unit) {
		before = "" // a unit that a recovery is for has lost the master key
	}
	out := client.Registers{Current: newRegister(client.RegisterValid, before), New: client.Register{State: client.RegisterEmpty}}
	if last == nil || recovered && unit == r.Params.Generator { // the unit that gives the master key to the others keeps its registers
		return out
	}
	switch last.Kind { //nolint:exhaustive // other statements change no register
	case order.Generated, order.Loaded:
		out.New = newRegister(client.RegisterFullUncommitted, after)
	case order.Committed, order.Verified, order.CannotDecrypt:
		out.New = newRegister(client.RegisterFullCommitted, after)
	case order.Activated:
		out.Current = newRegister(client.RegisterValid, after)
	}
	return out
}

// newRegister returns a register with this state and verification pattern, or an empty register if
// pattern is "".
func newRegister(state, pattern string) client.Register {
	if pattern == "" {
		return client.Register{State: client.RegisterEmpty}
	}
	return client.Register{State: state, Pattern: pattern}
}

// keyProgress returns how many keys of a rotation are rewrapped and verified. current is the number
// of stored keys now: it is the total until the rewrap starts.
func keyProgress(r fsm.Rotation, current fsm.Counts, now time.Time) client.KeyProgress {
	total := r.Rewrap.KeyCounts
	if r.Rewrap.Started == 0 && r.State.Open() {
		total = current
	}
	out := client.KeyProgress{Highest: r.Rewrap.LastBlob, Total: total.Total(), Rewrapped: r.Rewrapped.Total(), Verified: r.Verified.Total()}
	out.Classes = client.ClassProgress{
		SystemInternal: client.Progress{Done: r.Rewrapped[0], Verified: r.Verified[0], Total: total[0]},
		KMS:            client.Progress{Done: r.Rewrapped[1], Verified: r.Verified[1], Total: total[1]},
		EP11:           client.Progress{Done: r.Rewrapped[2], Verified: r.Verified[2], Total: total[2]},
	}
	out.Percent = percent(r, out)
	// Do not compute a rate for a rotation that waits, or has waited, for an approval after
	// the rewrap: its time includes the wait.
	held := r.Params.SignedActivation && out.Percent == 100
	if seconds := rewrapSeconds(r, now); seconds > 0 && !held {
		out.KeysPerSecond = float64(out.Rewrapped) / seconds
	}
	return out
}

// percent returns the progress of the rewrap, from 0 to 100. Rewrapping counts for one half, and
// verifying for the other.
func percent(r fsm.Rotation, k client.KeyProgress) float64 {
	state := r.State
	if state == fsm.StateBlocked {
		state = r.ResumeState
	}
	switch state {
	case fsm.StateRewrapped, fsm.StateActivating, fsm.StateComplete:
		return 100
	case fsm.StateRewrapping, fsm.StateVerifying, fsm.StateCancelling, fsm.StateCancelled:
		if k.Total == 0 || r.Rewrap.Started == 0 {
			return 0
		}
		return min(100, 100*float64(k.Rewrapped+k.Verified)/float64(2*k.Total))
	case fsm.StateNone, fsm.StatePreparing, fsm.StateGenerating, fsm.StateLoading, fsm.StateCommitting, fsm.StateBlocked:
		return 0
	}
	return 0
}

// rewrapSeconds returns how long the rewrap has taken so far, in seconds. It ends at the cutover,
// or when the rotation is cancelled.
func rewrapSeconds(r fsm.Rotation, now time.Time) float64 {
	if r.Rewrap.Started == 0 {
		return 0
	}
	return elapsedSeconds(r.Rewrap.Started, cmp.Or(r.CutoverAt, r.Closed), now)
}

// elapsedSeconds returns the time from start to end in seconds. If end is 0, it returns the time
// from start to now. The two times may come from different clocks, so elapsedSeconds returns 0 if
// the end is before the start.
func elapsedSeconds(start, end fsm.Time, now time.Time) float64 {
	if end != 0 {
		now = end.Time()
	}
	return max(0, now.Sub(start.Time()).Seconds())
}

func partitionProgress(r fsm.Rotation) client.PartitionProgress {
	out := client.PartitionProgress{Total: len(r.Rewrap.Partitions), List: make([]client.Partition, 0, len(r.Rewrap.Partitions))}
	for _, p := range r.Rewrap.Partitions {
		one := client.Partition{Number: p.Index, From: p.From, To: p.End - 1, Cursor: p.Cursor, Owner: p.Owner, Verifier: p.Verifier,
			Lease: p.Lease, Pass: p.Pass, Written: p.Written(), Verified: p.VerifiedBy != 0}
		if one.Written {
			out.Written++
		}
		if one.Verified {
			out.Verified++
			done := keyCounts(p.Rewrapped)
			one.Verifier, one.Counts = p.VerifiedBy, &done
		}
		out.List = append(out.List, one)
	}
	return out
}

func stateTimes(r fsm.Rotation) []client.StateTime {
	out := make([]client.StateTime, len(r.Steps))
	for i, s := range r.Steps {
		out[i] = client.StateTime{State: s.State.String(), At: s.At.Time()}
	}
	return out
}

// suspectBlobs returns the blobs that at least one unit could not decrypt. Class and SHA256 are
// from the units' statements, and not from this node's copy of the blob, which may be damaged.
func (s *Server) suspectBlobs(v *fsm.View, r fsm.Rotation, statements []*order.Statement) []client.SuspectBlob {
	epoch := v.Cluster().Epochs.Current
	out := make([]client.SuspectBlob, 0, len(r.SuspectBlobs))
	for _, suspect := range r.SuspectBlobs {
		one := client.SuspectBlob{Number: suspect.Number, Units: suspect.Units}
		for _, statement := range statements { // the last statement about the blob counts, since the blob may have been repaired in between
			if statement.Kind == order.CannotDecrypt && statement.Blob.Number == suspect.Number {
				one.SHA256, one.Class = hex.EncodeToString(statement.Blob.Digest[:]), statement.Blob.Class.String()
			}
		}
		// Ignore an error: if this node cannot read the blob, the status is still useful without
		// the id of the key.
		if record, err := v.Blob(epoch, suspect.Number); err == nil && s.backend.BlobKeyID != nil {
			one.Key = s.backend.BlobKeyID(record.Blob)
		}
		if id, err := order.ParseID(one.Key); err == nil {
			key, _ := v.Key(id) // a key that was purged has no name
			one.KeyName, one.Purpose = key.Metadata.Name, purposeOf(v, id)
		}
		out = append(out, one)
	}
	return out
}

// activationCommand returns the command that approves the activation, as the last step has named
// it.
func activationCommand(r fsm.Rotation) string {
	if r.Params.Generator == 0 {
		return "`tumbler tke cryptounit-mk-rotate`"
	}
	return "`tumbler tke rotation activate`"
}

// allRecoveryUnitsDown reports whether a rotation has recovery units, and none of them answers.
func allRecoveryUnitsDown(status client.RotationStatus) (down bool) {
	for _, u := range status.Units {
		if u.Role == order.Recovery.String() {
			if u.Alive {
				return false
			}
			down = true
		}
	}
	return down
}
