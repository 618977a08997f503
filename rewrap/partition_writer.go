package rewrap

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"

	"tumbler/cryptounit"
	"tumbler/failpoint"
	"tumbler/fsm"
)

// RewrapPartition rewraps a partition from its cursor to its end. While the cluster commits one
// batch, the unit prepares the next.
func (r *Runner) RewrapPartition(ctx context.Context, j Job) error {
	if err := r.refreshLatency(ctx); err != nil {
		return err
	}
	w, err := r.NewPartitionWriter(j)
	if err != nil {
		return err
	}
	for {
		b, err := w.Next(ctx)
		if b == nil || err != nil {
			return err
		}
		if err := r.waitBeforeBatch(ctx, int(b.Command.Count)); err != nil {
			return err
		}
		proposed := r.proposeAsync(ctx, b)
		prepareErr := w.PrepareNext(ctx, b)
		answer := <-proposed
		if err := w.HandleResult(b, answer.result, answer.err); err != nil {
			return err
		}
		if prepareErr != nil {
			return prepareErr
		}
	}
}

// proposalResult is what Proposer.ProposeTable returned.
type proposalResult struct {
	result fsm.Result
	err    error
}

// proposeAsync proposes a batch in the background. The channel has room for the result, so nobody
// needs to read it.
func (r *Runner) proposeAsync(ctx context.Context, b *Batch) <-chan proposalResult {
	done := make(chan proposalResult, 1)
	r.group.Go(func() {
		var result fsm.Result
		err := failpoint.Step("batch", func() (err error) {
			result, err = r.config.Proposer.ProposeTable(ctx, &b.Command, b.Table)
			return err
		})
		done <- proposalResult{result, err}
	})
	return done
}

// Batch is a command that can be proposed, with its table. A table is a sorted file of rewrapped
// blobs.
type Batch struct {
	Command fsm.PutBatch
	Table   []byte
}

// PartitionWriter makes the batches of one partition. Only one goroutine may use it.
type PartitionWriter struct {
	runner      *Runner
	job         Job
	cursor, end uint64
	prepared    *Batch // the next batch, made while the previous one was committed
	chunk       chunk
	maxBlobs    int // maximum number of blobs in a batch
}

// NewPartitionWriter returns a writer that starts at the partition's cursor. Before that, the unit
// notes in its file that it rewraps the partition, so that it never verifies what it rewrapped
// itself.
func (r *Runner) NewPartitionWriter(j Job) (*PartitionWriter, error) {
	err := failpoint.Step("partition-note", func() error {
		return r.config.Unit.BeginPartition(j.order, j.partition, j.pass)
	})
	if err != nil {
		r.config.OnUnitError(err)
		return nil, fmt.Errorf("noting partition %d in the crypto unit: %w", j.partition, err)
	}
	view, err := r.config.Store.View()
	if err != nil {
		return nil, err
	}
	defer view.Close()
	_, p, err := j.find(view)
	return &PartitionWriter{runner: r, job: j, cursor: p.Cursor, end: p.End, maxBlobs: r.config.MaxBatchBlobs}, err
}

// find returns the rotation and the partition of the job, or errStale if the job must end.
func (j Job) find(view *fsm.View) (fsm.Rotation, fsm.Partition, error) {
	r, _ := view.Rotation()
	if r.Order != j.order || !acceptsBatches(r.State) || int(j.partition) >= len(r.Rewrap.Partitions) {
		return r, fsm.Partition{}, errStale
	}
	p := r.Rewrap.Partitions[j.partition]
	if p.Pass != j.pass || !j.Verify && p.Lease != j.lease || j.Verify && p.VerifiedBy != 0 {
		return r, p, errStale
	}
	return r, p, nil
}

// Next returns the batch at the cursor, or nil at the end of the partition.
func (w *PartitionWriter) Next(ctx context.Context) (b *Batch, err error) {
	if w.cursor >= w.end {
		return nil, nil
	}
	if b, w.prepared = w.prepared, nil; b == nil || b.Command.From != w.cursor {
		b, err = w.makeBatch(ctx, w.cursor)
	}
	return b, err
}

// PrepareNext makes the batch that follows b.
func (w *PartitionWriter) PrepareNext(ctx context.Context, b *Batch) (err error) {
	if b.Command.To < w.end {
		w.prepared, err = w.makeBatch(ctx, b.Command.To)
	}
	return err
}

// HandleResult moves the cursor if the state has accepted b. Otherwise it returns err, with
// errStale if the job must end.
func (w *PartitionWriter) HandleResult(b *Batch, result fsm.Result, err error) error {
	if err != nil {
		return markStale(err)
	}
	if result.Cursor < b.Command.To {
		return fmt.Errorf("partition %d: the state accepted a batch up to blob %d, but the cursor is at %d", b.Command.Partition, b.Command.To, result.Cursor)
	}
	w.cursor = result.Cursor
	return nil
}

// markStale adds errStale to errors after which the job must end. fsm.ErrCursor is not one of them.
// It means that the state has accepted an earlier batch of this owner, which this node had not
// applied yet.
func markStale(err error) error {
	for _, stale := range []error{fsm.ErrStaleLease, fsm.ErrStalePass, fsm.ErrNotRewrapping, fsm.ErrRotationCancelled, fsm.ErrOrderUnknown} {
		if errors.Is(err, stale) {
			return fmt.Errorf("%w: %w", errStale, err)
		}
	}
	return err
}

// makeBatch makes the batch that begins at number from. The batch ends before the first blob that
// the unit cannot decrypt. If that is the blob at from, makeBatch checks the rest of the partition,
// and returns all blobs that the unit cannot decrypt in an *undecryptableError.
func (w *PartitionWriter) makeBatch(ctx context.Context, from uint64) (*Batch, error) {
	view, err := w.runner.config.Store.View()
	if err != nil {
		return nil, err
	}
	defer view.Close()
	r, p, err := w.job.find(view)
	if err != nil {
		return nil, err
	}
	limit := evenBatchSize(p.End-from, throttledBatchSize(r, w.runner.limiter.batchSize(w.maxBlobs)))
	if err := w.chunk.read(view, from, p.End, limit); err != nil {
		return nil, err
	}
	b := &Batch{Command: fsm.PutBatch{
		Order: w.job.order, Partition: p.Index, Pass: p.Pass, Lease: w.job.lease, From: from, To: w.chunk.end, At: fsm.TimeOf(w.runner.config.Now()),
	}}
	if len(w.chunk.blobs) == 0 {
		return b, nil
	}
	out, err := w.rewrap(w.chunk.blobs)
	if err != nil {
		return nil, err
	}
	if len(out.Failed) > 0 && out.Failed[0] == 0 {
		return nil, w.collectUndecryptable(ctx, view, p.End, out.Failed)
	}
	if len(out.Failed) > 0 {
		good := out.Failed[0]
		b.Command.To = w.chunk.numbers[good]
		if out, err = w.rewrap(w.chunk.blobs[:good]); err != nil {
			return nil, err
		}
		if len(out.Failed) > 0 {
			return nil, fmt.Errorf("partition %d: the crypto unit decrypted blob %d, but failed when it tried again", p.Index, w.chunk.numbers[out.Failed[0]])
		}
	}
	if err := b.build(r.Rewrap.Epoch, w.chunk.numbers, out); err != nil {
		return nil, err
	}
	if len(b.Table) > fsm.MaxTableSize && len(out.Blobs) > 1 {
		w.maxBlobs = len(out.Blobs) / 2
		return w.makeBatch(ctx, from)
	}
	return b, nil
}

// evenBatchSize returns the size of the next batch, so that all batches have about the same size. A
// small batch at the end would cost as much as a large one.
func evenBatchSize(left uint64, limit int) int {
	batches := (left + uint64(limit) - 1) / uint64(limit)
	return int((left + batches - 1) / batches)
}

func (w *PartitionWriter) rewrap(blobs [][]byte) (cryptounit.RewrapResult, error) {
	failpoint.At("rewrap")
	out, err := w.runner.config.Unit.Rewrap(w.job.order, w.job.partition, w.job.pass, blobs)
	if err != nil {
		return out, fmt.Errorf("rewrapping partition %d: %w", w.job.partition, err)
	}
	return out, nil
}

// collectUndecryptable returns an *undecryptableError with all blobs that the unit cannot decrypt,
// from the current chunk to the end of the partition. failed has the indices of these blobs in the
// current chunk.
func (w *PartitionWriter) collectUndecryptable(ctx context.Context, view *fsm.View, end uint64, failed []int) error {
	bad := &undecryptableError{}
	for {
		for _, i := range failed {
			bad.blobs = append(bad.blobs, fsm.BlobRecord{Number: w.chunk.numbers[i], Blob: slices.Clone(w.chunk.blobs[i])})
		}
		if w.chunk.end == end {
			return bad
		}
		if err := ctx.Err(); err != nil {
			return err
		}
		if err := w.chunk.read(view, w.chunk.end, end, w.maxBlobs); err != nil {
			return err
		}
		out, err := w.rewrap(w.chunk.blobs)
		if err != nil {
			return err
		}
		failed = out.Failed
	}
}

// build makes the table of the batch, and describes the table in the command.
func (b *Batch) build(epoch uint64, numbers []uint64, out cryptounit.RewrapResult) error {
	records := make([]fsm.BlobRecord, len(out.Blobs))
	for i, blob := range out.Blobs {
		records[i] = fsm.BlobRecord{Number: numbers[i], Blob: blob}
	}
	table, err := fsm.BuildTable(epoch, records)
	if err != nil {
		return err
	}
	b.Table = table
	b.Command.Table, b.Command.Size, b.Command.Count = sha256.Sum256(table), uint32(len(table)), uint32(len(records))
	b.Command.Counts = out.Counts
	return nil
}

// A table is larger than its blobs: it has a key and lengths for each blob, and an index.
const (
	tableOverhead = 16 << 10 // bytes
	blobOverhead  = 40       // bytes
)

// chunk has copies of consecutive blobs of the current epoch, up to number end (excluded). They fit
// in one table.
type chunk struct {
	numbers []uint64
	blobs   [][]byte
	end     uint64
	arena   []byte // the bytes of the blobs
}

// read replaces the chunk with at most limit blobs, from number from to number end (excluded).
func (c *chunk) read(view *fsm.View, from, end uint64, limit int) error {
	c.numbers, c.blobs, c.arena, c.end = c.numbers[:0], c.blobs[:0], c.arena[:0], end
	size := tableOverhead
	err := view.Blobs(view.CurrentEpoch(), from, end, func(n uint64, blob []byte) (bool, error) {
		size += len(blob) + blobOverhead
		if len(c.numbers) > 0 && (len(c.numbers) == limit || size > fsm.MaxTableSize) {
			c.end = n
			return false, nil
		}
		if c.arena == nil { // most blobs have the same size
			c.arena = make([]byte, 0, min(limit*len(blob), fsm.MaxTableSize))
		}
		start := len(c.arena)
		c.arena = append(c.arena, blob...) // if this allocates a new array, earlier blobs stay in the old one
		c.numbers = append(c.numbers, n)
		c.blobs = append(c.blobs, c.arena[start:len(c.arena):len(c.arena)])
		return true, nil
	})
	if err != nil {
		return fmt.Errorf("reading the blobs from number %d: %w", from, err)
	}
	return nil
}
