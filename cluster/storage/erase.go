package storage

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"go.etcd.io/bbolt"

	"tumbler/failpoint"
)

// EraseBefore deletes the entries before an index, so that no file of the log has their bytes or
// those of entries that were deleted earlier. A snapshot must cover the index. The log stays in
// use.
func (s *Log) EraseBefore(ctx context.Context, index uint64) error {
	first, firstErr := s.FirstIndex()
	last, lastErr := s.LastIndex()
	switch err := errors.Join(firstErr, lastErr); {
	case err != nil:
		return err
	case s.SnapshotIndex() < index:
		return fmt.Errorf("no snapshot has entry %d yet", index)
	case last != 0 && last < index:
		return errors.New("a received snapshot is replacing the log")
	case first != 0 && first < index:
		if err := s.DeleteRange(first, index-1); err != nil {
			return err
		}
	}
	dir := filepath.Join(s.Dir, tablesDir)
	tables, err := os.ReadDir(dir)
	for _, table := range tables { // DeleteRange only warns if it cannot remove one
		if at, _, ok := parseTableName(table.Name()); ok && at < index {
			err = errors.Join(err, os.RemoveAll(filepath.Join(dir, table.Name())))
		}
	}
	if err := errors.Join(err, SyncNames(dir)); err != nil {
		return err
	}
	return s.zeroFreePages(ctx)
}

// eraseChunk is how many bytes of Bolt's file are erased while new entries wait.
const eraseChunk = 1 << 20

// zeroFreePages overwrites the pages that Bolt does not use. Bolt itself may overwrite them at any
// time, so a crash does no harm. Unlike a copy of the log, this needs no disk space, and the file
// keeps the identity by which package cluster detects copies.
func (s *Log) zeroFreePages(ctx context.Context) error {
	db, err := s.database() // only Bolt knows its free pages
	if err != nil {
		return err
	}
	file, err := os.OpenFile(filepath.Join(s.Dir, LogFileName), os.O_RDWR, 0)
	if err != nil {
		return err
	}
	defer file.Close()
	info, err := file.Stat()
	if err != nil {
		return err
	}
	buffer := make([]byte, eraseChunk)
	for from := int64(0); from < info.Size(); from += eraseChunk {
		tx, err := lockFreePages(ctx, db)
		if err != nil {
			return err
		}
		wrote, err := zeroChunk(tx, file, from, buffer[:min(eraseChunk, info.Size()-from)])
		if err := errors.Join(err, tx.Rollback()); err != nil {
			return fmt.Errorf("erasing deleted entries: %w", err)
		}
		s.touch(eraseChunk)
		// One sync at the end would delay the next entry for too long. The last one is also for
		// what an interrupted attempt has written.
		if !wrote && from+eraseChunk < info.Size() {
			continue
		}
		if err := failpoint.Step("log-erasure", file.Sync); err != nil {
			return err
		}
	}
	return nil
}

// lockFreePages begins a write transaction during which nobody reads or writes a free page. Bolt
// also calls a page free if it is "pending": an earlier reader may still need it. Bolt counts these
// pages at the end of a transaction, and only a commit adds some.
func lockFreePages(ctx context.Context, db *bbolt.DB) (*bbolt.Tx, error) {
	for ctx.Err() == nil {
		counting, err := db.Begin(true)
		if err != nil {
			return nil, err
		}
		id := counting.ID()
		if err := counting.Rollback(); err != nil {
			return nil, err
		}
		tx, err := db.Begin(true)
		if err != nil {
			return nil, err
		}
		if stats := db.Stats(); tx.ID() == id && stats.PendingPageN == 0 && stats.OpenTxN == 0 {
			return tx, nil
		}
		if err := tx.Rollback(); err != nil {
			return nil, err
		}
		time.Sleep(time.Millisecond)
	}
	return nil, ctx.Err()
}

// zeroChunk reads the file at an offset into chunk, and overwrites the free pages there. It also
// overwrites those behind Bolt's last page, which an interrupted commit may have written.
func zeroChunk(tx *bbolt.Tx, file *os.File, from int64, chunk []byte) (wrote bool, _ error) {
	if _, err := file.ReadAt(chunk, from); err != nil {
		return false, err
	}
	size := int64(tx.DB().Info().PageSize)
	zeros := make([]byte, size)
	for at := from; at+size <= from+int64(len(chunk)); at += size {
		// This comes first, because each page that Bolt looks at must be mapped.
		if bytes.Equal(chunk[at-from:][:size], zeros) {
			continue
		}
		page, err := tx.Page(int(at / size))
		if err == nil && (page == nil || page.Type == "free") {
			wrote = true
			_, err = file.WriteAt(zeros, at)
		}
		if err != nil {
			return wrote, err
		}
	}
	return wrote, nil
}

// WaitReaped waits until the snapshots before the newest one are gone from the disk. A backup or
// another member may still be reading one.
func (s *Snapshots) WaitReaped(ctx context.Context) error {
	newest := s.Newest().ID
	for {
		s.Reap()
		entries, err := os.ReadDir(s.dir) // sorted by name, and so by index
		if err != nil {
			return err
		}
		if len(entries) == 0 || entries[0].Name() >= newest {
			return SyncNames(s.dir)
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(200 * time.Millisecond):
		}
	}
}
