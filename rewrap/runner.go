// Package rewrap encrypts all keys again under a new master key, while clients go on working.
//
// The blobs of the key store are split into partitions. For each partition the Raft leader chooses
// a unit that rewraps it, the owner, and another unit that checks the result, the verifier (Plan,
// Planner). On each node a Runner does the work of its unit: it reads blobs from its own copy of
// the replicated state, lets the crypto unit rewrap them, and proposes them in batches.
//
// The package promises:
//
//   - In each pass, the state accepts every blob of a partition once, in the order of the blob
//     numbers. It accepts a batch only from the current owner, which it knows by the number of the
//     owner's lease. Clocks decide when a partition gets another owner. They never decide whether a
//     batch is accepted.
//   - A unit never verifies what it rewrapped itself. It notes each partition in its own file
//     before it starts to rewrap it.
//   - No blob is skipped. A blob that cannot be decrypted stops its partition until it is repaired
//     or quarantined.
//   - A restart loses no work, because the replicated state says what remains to be done.
//
// This package never sees a key in the clear: the crypto unit decrypts and encrypts.
//
// These words have a special meaning here:
//
//   - epoch: all blobs under one master key. During a rewrap there are two, the current and the
//     next one.
//   - cursor: the number of the blob that the owner of a partition rewraps next.
//   - lease: the right of a unit to rewrap a partition. Each lease has a number. The leader ends it
//     if the unit makes no progress for the configured time.
//   - pass: how often the rewrap of a partition was started from its beginning.
//   - suspect blob: a blob of the current epoch that at least one unit failed to decrypt.
package rewrap

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"tumbler/fsm"
	"tumbler/internal/retry"
)

// Runner rewraps the partitions that this node's unit owns, and verifies those that are assigned to
// it. Only the goroutine of Run uses the maps.
type Runner struct {
	config   Config
	running  map[Job]context.CancelFunc
	retries  map[Job]*retryState
	results  chan jobResult
	group    sync.WaitGroup
	throttle tokenBucket     // the limit that operators set
	limiter  adaptiveLimiter // the limit that depends on the latency of clients
}

// Job is the work on one partition. Only one goroutine at a time does a job. If the partition gets
// a new lease or pass, the work on it is another job.
type Job struct {
	Verify    bool // verify the partition; otherwise rewrap it
	order     fsm.Digest
	partition uint32
	pass      uint32
	lease     uint64 // 0 if Verify
}

type jobResult struct {
	job Job
	err error // nil: the job is done, or was stopped
}

// errStale ends a job that must not continue: the partition belongs to another unit now, or its
// rewrap is over.
var errStale = errors.New("the partition has a new lease or pass, or the rotation has ended")

// undecryptableError has the blobs of the current epoch that this unit cannot decrypt.
type undecryptableError struct{ blobs []fsm.BlobRecord }

func (e *undecryptableError) Error() string {
	return fmt.Sprintf("this unit cannot decrypt %d blobs; the first has number %d", len(e.blobs), e.blobs[0].Number)
}

// NewRunner returns a Runner that has not started yet.
func NewRunner(config Config) (*Runner, error) {
	if err := config.setDefaults(); err != nil {
		return nil, err
	}
	return &Runner{
		config: config, running: map[Job]context.CancelFunc{}, retries: map[Job]*retryState{}, results: make(chan jobResult),
	}, nil
}

// Run works until ctx ends, and then returns nil. It returns an error if the store fails. It must
// be called only once.
func (r *Runner) Run(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	defer r.group.Wait()
	defer cancel()
	for {
		_, changed := r.config.Store.Watch()
		delay, err := r.schedule(ctx)
		if err != nil {
			return fmt.Errorf("rewrap: reading the replicated state: %w", err)
		}
		var due <-chan time.Time
		if delay > 0 {
			due = time.After(delay)
		}
		select {
		case <-ctx.Done():
			return nil
		case <-changed:
		case <-due:
		case e := <-r.results:
			r.handleResult(e)
		}
	}
}

// schedule starts the jobs that the state has for this unit, and stops all others. It returns the
// time until the next retry, or 0 if there is none.
func (r *Runner) schedule(ctx context.Context) (next time.Duration, err error) {
	view, err := r.config.Store.View()
	if err != nil {
		return 0, err
	}
	defer view.Close()
	rotation, _ := view.Rotation()
	jobs := Jobs(rotation, r.config.Number)
	busy := map[bool]int{} // how many jobs are running, by Job.Verify
	for j, stop := range r.running {
		busy[j.Verify]++
		if !slices.Contains(jobs, j) {
			stop()
		}
	}
	for j := range r.retries {
		if !slices.Contains(jobs, j) {
			delete(r.retries, j)
		}
	}
	now := time.Now()
	for _, j := range jobs {
		if r.running[j] != nil {
			continue
		}
		if state := r.retries[j]; state != nil {
			delay, err := state.delay(view, rotation, r.config.Number, now)
			if err != nil {
				return 0, err
			}
			if delay > 0 && (next == 0 || delay < next) {
				next = delay
			}
			if delay != 0 {
				continue
			}
		}
		if busy[j.Verify] < MaxConcurrentPartitions {
			busy[j.Verify]++
			r.startJob(ctx, j)
		}
	}
	return next, nil
}

// Jobs returns the jobs that the state has for a unit, in the order of the partitions. While
// operators pause the rotation, the unit does not rewrap, but it still verifies.
func Jobs(r fsm.Rotation, unit uint32) []Job {
	if !acceptsBatches(r.State) {
		return nil
	}
	var jobs []Job
	for _, p := range r.Rewrap.Partitions {
		switch {
		case !p.Written() && p.Owner == unit && !r.CurrentThrottle().Paused:
			jobs = append(jobs, Job{order: r.Order, partition: p.Index, pass: p.Pass, lease: p.Lease})
		case p.Written() && p.VerifiedBy == 0 && p.Verifier == unit && !slices.Contains(p.Writers, unit):
			jobs = append(jobs, Job{Verify: true, order: r.Order, partition: p.Index, pass: p.Pass})
		}
	}
	return jobs
}

// acceptsBatches reports whether the state accepts batches and `verified` statements.
func acceptsBatches(s fsm.RotationState) bool {
	return s == fsm.StateRewrapping || s == fsm.StateVerifying || s == fsm.StateBlocked
}

func (r *Runner) startJob(run context.Context, j Job) {
	ctx, stop := context.WithCancel(run)
	r.running[j] = stop
	r.group.Go(func() {
		defer stop()
		var err error
		if j.Verify {
			err = r.VerifyPartition(ctx, j)
		} else {
			err = r.RewrapPartition(ctx, j)
		}
		if ctx.Err() == nil {
			r.ReportResult(ctx, j, err)
		}
		if ctx.Err() != nil {
			err = nil // the job was stopped; if the state still has it, schedule starts it again
		}
		select {
		case r.results <- jobResult{j, err}:
		case <-run.Done():
		}
	})
}

// ReportResult tells the Reporter if a job failed because of a problem that this unit cannot solve
// alone.
func (r *Runner) ReportResult(ctx context.Context, j Job, err error) {
	var bad *undecryptableError
	if errors.As(err, &bad) {
		if err := r.config.Reporter.CannotDecrypt(ctx, j.order, bad.blobs); err != nil {
			r.config.Logger.Warn("cannot report blobs that this unit cannot decrypt, will try again", "partition", j.partition, "error", err)
		}
	}
	var failure *verifyFailureError
	if errors.As(err, &failure) {
		if err := r.config.Reporter.VerifyFailed(ctx, failure.cause); err != nil {
			r.config.Logger.Warn("cannot report that a partition was not verified, will try again", "partition", j.partition, "error", err)
		}
	}
}

// handleResult decides whether and when the job runs again.
func (r *Runner) handleResult(e jobResult) {
	r.running[e.job]()
	delete(r.running, e.job)
	log := r.config.Logger.With("verify", e.job.Verify, "partition", e.job.partition, "pass", e.job.pass)
	switch {
	case e.err == nil:
		delete(r.retries, e.job)
		log.Debug("ended the work on a partition")
	case errors.Is(e.err, errStale):
		r.retries[e.job] = &retryState{stale: true}
		log.Debug("stopped the work on a partition", "reason", e.err)
	default:
		state := r.retries[e.job]
		if state == nil {
			state = &retryState{}
			r.retries[e.job] = state
		}
		state.backOff(e.err, time.Now(), r.config.RetryDelay)
		log.Warn("failed to process a partition, will try again", "error", e.err, "attempts", state.attempts)
	}
}

// retryState says when a failed job runs again.
type retryState struct {
	stale         bool // the job never runs again
	attempts      int  // how often the job failed
	retryAt       time.Time
	undecryptable []fsm.BlobRecord // the blobs that the unit could not decrypt; the job waits until one of them changes
}

const maxDoublings = 5

// backOff postpones the job after a failure. Each delay is twice as long as the previous one, up to
// maxDoublings times.
func (s *retryState) backOff(err error, now time.Time, delay time.Duration) {
	s.attempts++
	s.retryAt = now.Add(retry.Backoff{First: delay, Longest: delay << maxDoublings}.Pause(s.attempts))
	s.undecryptable = nil
	var bad *undecryptableError
	if errors.As(err, &bad) {
		s.undecryptable = bad.blobs
	}
}

// delay returns the time until the job may run again, or a negative number if it must wait for a
// change of the state. A job that waits for blobs runs at once if one of them was repaired, purged
// or quarantined. Otherwise it runs again only to repeat its report, until the state has the
// report.
func (s *retryState) delay(view *fsm.View, r fsm.Rotation, unit uint32, now time.Time) (time.Duration, error) {
	if s.stale {
		return -1, nil
	}
	reported := len(s.undecryptable) > 0
	for _, b := range s.undecryptable {
		current, err := view.Blob(view.CurrentEpoch(), b.Number)
		if errors.Is(err, fsm.ErrNotFound) || errors.Is(err, fsm.ErrQuarantined) || err == nil && !bytes.Equal(current.Blob, b.Blob) {
			return 0, nil
		}
		if err != nil {
			return 0, err
		}
		reported = reported && slices.ContainsFunc(r.SuspectBlobs, func(suspect fsm.SuspectBlob) bool {
			return suspect.Number == b.Number && slices.Contains(suspect.Units, unit)
		})
	}
	if reported {
		return -1, nil
	}
	return max(s.retryAt.Sub(now), 0), nil
}
