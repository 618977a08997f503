package fsm

import (
	"context"
	"errors"
	"slices"

	"github.com/cockroachdb/pebble/v2"

	"tumbler/failpoint"
)

// touch makes a write that spans a range and changes no record, and returns its sequence number.
// It deletes Pebble's "range keys", of which the store has none.
func touch(db *pebble.DB, lower, upper []byte) (pebble.SeqNum, error) {
	b := db.NewBatch()
	err := b.RangeKeyDelete(lower, upper, nil)
	if err == nil {
		err = failpoint.Step("cleanup-touch", func() error { return b.Commit(pebble.NoSync) })
	}
	number := b.SeqNum()
	return number, errors.Join(err, b.Close())
}

// rewrite compacts ranges, and replaces each table that may have a deleted value in one of them. A
// compaction alone would only move some tables, and skip those of the lowest level, although they
// may have kept deleted values for a view. All deletions must be flushed.
func rewrite(ctx context.Context, db *pebble.DB, ranges []pebble.KeyRange) error {
	levels, err := db.SSTables()
	if err != nil {
		return err
	}
	// In the lowest level, a table whose keys have one sequence number hides no value itself. A
	// deletion of one of its keys is in a table above it, and the touch of that table reaches both.
	// So the tables of a rewrap mostly stay.
	lowest := &levels[len(levels)-1]
	*lowest = slices.DeleteFunc(*lowest, func(t pebble.SSTableInfo) bool {
		return !t.Virtual && t.SmallestSeqNum == t.LargestSeqNum
	})
	for _, table := range slices.Concat(levels...) {
		bounds := boundsOf(table)
		for _, r := range ranges {
			lower, upper := max(string(r.Start), string(bounds.Start)), min(string(r.End), string(bounds.End))
			if lower >= upper {
				continue
			}
			if _, err := touch(db, []byte(lower), []byte(upper)); err != nil {
				return err
			}
		}
	}
	for _, r := range ranges {
		err := failpoint.Step("cleanup-compaction", func() error { return db.Compact(ctx, r.Start, r.End, false) })
		if err != nil {
			return err
		}
	}
	return nil
}

// boundsOf returns a range that has all keys of a table.
func boundsOf(table pebble.SSTableInfo) pebble.KeyRange {
	return pebble.KeyRange{Start: table.Smallest.UserKey, End: append(slices.Clone(table.Largest.UserKey), 0)}
}

// dropDeleted replaces all tables whose files may have deleted or replaced secrets. It removes the
// epochs before first, which no view may show. It leaves those after last alone: a rewrap that
// starts meanwhile would otherwise interrupt the compaction with each of its tables.
func dropDeleted(ctx context.Context, db *pebble.DB, first, last uint64) error {
	ranges := []pebble.KeyRange{{Start: epochPrefix(first), End: epochPrefix(last + 1)}}
	for _, prefix := range secretPrefixes {
		if prefix != prefixBlob {
			ranges = append(ranges, pebble.KeyRange{Start: dbKey(prefix), End: dbKey(prefix + 1)})
		}
	}
	if err := dropEpochsBefore(ctx, db, first); err != nil {
		return err
	}
	if err := rewrite(ctx, db, ranges); err != nil {
		return err
	}
	return rewriteVirtualTables(ctx, db)
}

// dropEpochsBefore flushes the store, and takes earlier epochs out of it without reading them. A
// compaction would read each blob, and could not give way to clients meanwhile: it pauses only when
// it writes.
func dropEpochsBefore(ctx context.Context, db *pebble.DB, epoch uint64) error {
	return failpoint.Step("cleanup-excise", func() error {
		// The excision is durable at once, so the command that deleted the epochs must be too.
		flushed, err := db.AsyncFlush()
		if err != nil {
			return err
		}
		select {
		case <-flushed:
		case <-ctx.Done(): // on a full disk Pebble tries again for ever
			return ctx.Err()
		}
		return db.Excise(ctx, pebble.KeyRange{Start: dbKey(prefixBlob), End: epochPrefix(epoch)})
	})
}

// rewriteVirtualTables replaces the tables that are only a part of their file. Its other parts may
// have anything.
func rewriteVirtualTables(ctx context.Context, db *pebble.DB) error {
	levels, err := db.SSTables()
	if err != nil {
		return err
	}
	var ranges []pebble.KeyRange
	for _, table := range slices.Concat(levels...) {
		if table.Virtual {
			ranges = append(ranges, boundsOf(table))
		}
	}
	return rewrite(ctx, db, ranges)
}
