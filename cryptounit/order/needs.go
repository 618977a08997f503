package order

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
)

// Errors of Needs. ErrMissingEvidence means that the step waits for statements or for an approval,
// see MissingEvidenceError.
var (
	ErrUnitNotNamed        = errors.New("the order does not name this unit for this step")
	ErrWrongKind           = errors.New("this order does not have this step")
	ErrConflictingPatterns = errors.New("the verification patterns do not match")
	ErrSameAsCurrent       = errors.New("the new master key is the current one")
	ErrKeyCount            = errors.New("the number of verified keys is wrong")
	ErrNotCancelled        = errors.New("the order is not cancelled")
	ErrMissingEvidence     = errors.New("evidence is missing")
	errNoPattern           = errors.New("no master key is generated or loaded yet")
)

// MissingEvidenceError is an ErrMissingEvidence which says what is missing.
type MissingEvidenceError struct {
	Step Step // step that cannot be taken yet
	// Statement is the kind of the missing statements, or 0 if an approval is missing.
	Statement StatementKind
	// Units are the numbers of the units that have not made the statement, in ascending order.
	Units []uint32
	// Partitions are the indices of the partitions that are not verified. They are set only if
	// Statement is Verified.
	Partitions []uint32
}

func (e *MissingEvidenceError) Error() string {
	switch e.Statement { //nolint:exhaustive // the other kinds have the same text
	case 0:
		return fmt.Sprintf("%v waits for the administrators' approval", e.Step)
	case Verified:
		return fmt.Sprintf("%v waits for %d partitions to be verified", e.Step, len(e.Partitions))
	}
	units := strings.Trim(strings.Join(strings.Fields(fmt.Sprint(e.Units)), ", "), "[]")
	return fmt.Sprintf("%v waits for the statement `%v` of crypto unit %s", e.Step, e.Statement, units)
}

// Unwrap returns ErrMissingEvidence.
func (e *MissingEvidenceError) Unwrap() error { return ErrMissingEvidence }

// Needs returns nil if the evidence is enough for a unit to take a step. With unit 0 it returns nil
// if all units can take the step. A unit calls Needs with verified evidence. Afterwards it checks
// what only the unit knows, such as its registers.
func Needs(step Step, unit uint32, r *DecodedEvidence) error {
	o := r.Order
	wrongKind := func(why string) error {
		return fmt.Errorf("%w: %v in an order of kind %v: %s", ErrWrongKind, step, o.Kind, why)
	}
	// takenBy returns an error unless unit is one of the given units, which take the step.
	takenBy := func(units []uint32) error {
		if unit != 0 && !slices.Contains(units, unit) {
			return fmt.Errorf("%w: unit %d, step %v", ErrUnitNotNamed, unit, step)
		}
		return nil
	}
	// stated returns an error unless each of the given units has made a statement of this kind.
	stated := func(kind StatementKind, units []uint32) error {
		missing := slices.DeleteFunc(slices.Clone(units), func(n uint32) bool { return r.LatestStatement(kind, n) != nil })
		if len(missing) > 0 {
			return &MissingEvidenceError{Step: step, Statement: kind, Units: missing}
		}
		return nil
	}
	_, patternErr := r.Pattern()
	var generator []uint32 // empty if custodians bring the master key
	if o.Generator != 0 {
		generator = []uint32{o.Generator}
	}

	if !o.Kind.StaysOpen() {
		return wrongKind("such an order has no steps")
	}
	switch step {
	case StepPrepare:
		return takenBy(o.Participants())
	case StepGenerate:
		if o.Generator == 0 {
			return wrongKind("custodians bring its master key in parts")
		}
		return cmp.Or(takenBy(generator), stated(Ready, o.Participants()))
	case StepLoad:
		if o.Generator == 0 {
			return cmp.Or(takenBy(o.Loaders()), stated(Ready, o.Participants()))
		}
		return cmp.Or(takenBy(o.Loaders()), stated(Generated, generator), patternErr)
	case StepCommit:
		return cmp.Or(takenBy(o.Targets()), stated(Generated, generator), stated(Loaded, o.Loaders()), patternErr, r.checkApproval(step, o.Commit))
	case StepRewrap:
		if o.Kind != Rotate {
			return wrongKind("only a rotation changes blobs")
		}
		return cmp.Or(takenBy(o.Targets()), stated(Committed, o.Targets()), patternErr)
	case StepActivate:
		return cmp.Or(takenBy(o.Targets()), stated(Committed, o.Targets()), patternErr, r.checkVerified(), r.checkApproval(step, o.Activate))
	case StepSetImmediate:
		if o.Kind != Init || o.Generator != 0 {
			return wrongKind("the step is only for an init with key parts")
		}
		return cmp.Or(takenBy(o.Targets()), stated(Committed, o.Targets()), r.checkApproval(step, NeedsApproval))
	case StepClearNew:
		if r.Cancel == nil {
			return ErrNotCancelled
		}
		return takenBy(unitNumbers(o.Units))
	case StepClearCurrent, StepZeroize:
		return wrongKind("the step needs no order, but an approval for the unit")
	}
	return fmt.Errorf("%w: step %d", ErrWrongKind, step)
}

// checkApproval returns an error if the step needs an approval, and the evidence has no approval of
// the step for the order's master key. Approvals for other master keys do not matter, since one
// administrator alone can sign them for StepActivate.
func (r *DecodedEvidence) checkApproval(step Step, mode ApprovalMode) error {
	if mode != NeedsApproval {
		return nil
	}
	p, err := r.Pattern()
	if err != nil {
		return err
	}
	if slices.ContainsFunc(r.Approvals, func(a *Approval) bool { return a.Step == step && a.Pattern == p }) {
		return nil
	}
	if a := r.LatestApproval(step); a != nil {
		return fmt.Errorf("%w: %v was approved for master key %v, but the order's master key is %v", ErrConflictingPatterns, step, a.Pattern, p)
	}
	return &MissingEvidenceError{Step: step}
}

// checkVerified returns an error unless every partition of a rotation is verified. The verified and
// the quarantined blobs together must be as many as the state counted when the rewrap began. For
// each partition, only the statement with the highest pass counts.
func (r *DecodedEvidence) checkVerified() error {
	if r.Order.Kind != Rotate {
		return nil
	}
	latest := make([]*Verification, PartitionCount(r.LastBlob))
	for _, s := range r.Statements {
		if s.Kind != Verified {
			continue
		}
		v := s.Verification
		if v.LastBlob != r.LastBlob || int(v.Partition) >= len(latest) {
			return fmt.Errorf("%w: unit %d verified partition %d of the blobs 1 to %d, but the rotation has the blobs 1 to %d",
				ErrKeyCount, s.Unit, v.Partition, v.LastBlob, r.LastBlob)
		}
		if latest[v.Partition] == nil || v.Pass >= latest[v.Partition].Pass {
			latest[v.Partition] = v
		}
	}
	missing := &MissingEvidenceError{Step: StepActivate, Statement: Verified}
	var verified Counts
	for p, v := range latest {
		if v == nil {
			missing.Partitions = append(missing.Partitions, uint32(p))
			continue
		}
		verified = verified.Plus(v.Counts)
	}
	if len(missing.Partitions) > 0 {
		return missing
	}
	if verified.Plus(r.Quarantined) != r.KeyCounts {
		return fmt.Errorf("%w: %v keys are verified and %v quarantined, but there are %v keys", ErrKeyCount, verified, r.Quarantined, r.KeyCounts)
	}
	return nil
}

// A rewrap divides the blobs into partitions, which are ranges of blob numbers. Signed messages
// name a partition by its index and the last blob number, so the way of dividing never changes.
const (
	// BlobsPerPartition is the largest number of blobs in a partition. Only if there are
	// MaxPartitions partitions, each may have more blobs.
	BlobsPerPartition = 1024
	MaxPartitions     = 64
)

// PartitionCount returns into how many partitions the blobs 1 to last are divided.
func PartitionCount(last uint64) uint32 {
	n := last / BlobsPerPartition
	if last%BlobsPerPartition != 0 {
		n++
	}
	return uint32(min(n, MaxPartitions))
}

// PartitionRange returns the first and the last blob number of a partition. partition is its index,
// from 0. The ranges have no gaps, and their lengths differ by at most one. PartitionRange returns
// false if the partition does not exist.
func PartitionRange(last uint64, partition uint32) (from, to uint64, ok bool) {
	n := uint64(PartitionCount(last))
	p := uint64(partition)
	if p >= n {
		return 0, 0, false
	}
	size, longer := last/n, last%n
	from = p*size + min(p, longer) + 1
	to = from + size - 1
	if p < longer {
		to++
	}
	return from, to, true
}
