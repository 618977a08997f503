package rewrap

import (
	"bytes"
	"context"
	"errors"
	"fmt"

	"tumbler/cryptounit"
	"tumbler/cryptounit/order"
	"tumbler/failpoint"
	"tumbler/fsm"
)

// maxVerifyStep is how many blob numbers a unit verifies before it checks again how long clients
// wait.
const maxVerifyStep = fsm.MaxTableCount

// verifyFailureError is a failure that the leader must know, so that it can assign the partition
// again.
type verifyFailureError struct{ cause VerifyFailure }

func (e *verifyFailureError) Error() string {
	return fmt.Sprintf("cannot verify partition %d in pass %d: %s", e.cause.Partition, e.cause.Pass, e.cause.Detail)
}

// verification compares the current and the rewrapped blobs of one partition. Only one goroutine
// may use it.
type verification struct {
	runner    *Runner
	job       Job
	view      *fsm.View
	rotation  fsm.Rotation
	partition fsm.Partition
	verifier  *cryptounit.Verifier
}

// VerifyPartition lets the unit decrypt and compare both copies of every blob in a partition, and
// submits its `verified` statement. If this node has not applied the last batch of the partition
// yet, VerifyPartition does nothing.
func (r *Runner) VerifyPartition(ctx context.Context, j Job) error {
	view, err := r.config.Store.View()
	if err != nil {
		return err
	}
	defer view.Close()
	rotation, p, err := j.find(view)
	if err != nil || !p.Written() {
		return err
	}
	failpoint.At("verify")
	v := &verification{runner: r, job: j, view: view, rotation: rotation, partition: p}
	v.verifier, err = v.newVerifier()
	if errors.Is(err, cryptounit.ErrPartitionNotAllowed) {
		return v.failure(WrittenByVerifier, "%v", err)
	}
	if err != nil {
		return err
	}
	if err := r.refreshLatency(ctx); err != nil {
		return err
	}
	for from := p.From; from < p.End; {
		to := min(from+uint64(r.limiter.batchSize(maxVerifyStep)), p.End)
		if err := r.waitForClients(ctx, int(to-from)/2); err != nil { // half, because verifying a key on one node costs less than writing it on all nodes
			return err
		}
		if err := view.Pairs(view.CurrentEpoch(), rotation.Rewrap.Epoch, from, to, v.compare); err != nil {
			return err
		}
		from = to
	}
	err = failpoint.Step("verified", func() error { return r.config.Submitter.Submit(ctx, v.signVerified) })
	if errors.Is(err, fsm.ErrStatementConflict) { // the state knows that this unit rewrapped some of the partition
		return v.failure(WrittenByVerifier, "%v", err)
	}
	if errors.Is(err, fsm.ErrUnexpectedStatement) {
		err = fmt.Errorf("%w: %w", errStale, err)
	}
	return markStale(err)
}

func (v *verification) newVerifier() (*cryptounit.Verifier, error) {
	verifier, err := v.runner.config.Unit.NewVerifier(v.job.order, v.rotation.Rewrap.LastBlob, v.partition.Index, v.partition.Pass)
	if err != nil {
		return nil, fmt.Errorf("verifying partition %d: %w", v.partition.Index, err)
	}
	return verifier, nil
}

// compare compares both copies of one blob.
func (v *verification) compare(n uint64, current, next []byte) error {
	switch {
	case current == nil:
		return v.failure(CorruptPartition, "blob %d is in the next epoch, but not in the current one", n)
	case next == nil:
		return v.failure(CorruptPartition, "blob %d is missing in the next epoch", n)
	}
	if err := v.verifier.Add(current, next); err != nil {
		return v.findCause(n, current, next, err)
	}
	return nil
}

// findCause is called when the unit could not verify blob n. It finds out which of the two copies
// is bad, or whether the unit has a problem. If the copy in the current epoch is bad, it also
// checks the rest of the partition, and returns all bad blobs in an *undecryptableError.
func (v *verification) findCause(n uint64, current, next []byte, cause error) error {
	again, err := v.newVerifier()
	if err != nil {
		return err
	}
	unit := v.runner.config.Unit
	if unit.Check(current) == nil {
		if again.Add(current, next) == nil {
			return fmt.Errorf("verifying partition %d: the first comparison of the copies of blob %d failed, and a second one did not: %w", v.partition.Index, n, cause)
		}
		return v.failure(CorruptPartition, "blob %d: %v", n, cause)
	}
	bad := &undecryptableError{}
	err = v.view.Blobs(v.view.CurrentEpoch(), n, v.partition.End, func(n uint64, blob []byte) (bool, error) {
		if unit.Check(blob) != nil {
			bad.blobs = append(bad.blobs, fsm.BlobRecord{Number: n, Blob: bytes.Clone(blob)})
		}
		return true, nil
	})
	if err != nil || len(bad.blobs) == 0 {
		return errors.Join(cause, err)
	}
	return bad
}

// signVerified lets the unit sign its statement. It returns a failure if the unit verified other
// numbers of keys than were rewrapped: a blob may have been quarantined meanwhile, or the unit that
// rewrapped them counted wrongly.
func (v *verification) signVerified() (order.SignedStatement, error) {
	s, err := v.verifier.Finish()
	if err != nil {
		return s, fmt.Errorf("signing that partition %d is verified: %w", v.partition.Index, err)
	}
	statement, err := s.Decode()
	if err != nil {
		return s, err
	}
	if counts := statement.Verification.Counts; counts != v.partition.Rewrapped {
		return s, v.failure(CorruptPartition, "the partition has %+v keys, but %+v were rewrapped", counts, v.partition.Rewrapped)
	}
	return s, nil
}

// failure returns a *verifyFailureError for the partition.
func (v *verification) failure(kind VerifyFailureKind, format string, args ...any) error {
	return &verifyFailureError{VerifyFailure{
		Kind: kind, Order: v.job.order, Partition: v.partition.Index, Pass: v.partition.Pass, Unit: v.runner.config.Number,
		Detail: fmt.Sprintf(format, args...),
	}}
}
