package storage

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/fnv"
	"io/fs"
	"os"

	"github.com/hashicorp/raft"
)

// Repair checks the log at a start, and completes what a crash has interrupted. It checks every
// entry after the newest snapshot, deletes a log that the snapshot replaces, and deletes tables
// without an entry. snapshotIndex and snapshotTerm are 0 if there is no snapshot. Before anything
// is deleted, Repair calls accept with the index of the last entry that remains, or 0. If accept
// returns an error, nothing is deleted.
func (s *Log) Repair(snapshotIndex, snapshotTerm uint64, accept func(last uint64) error) error {
	first, err := s.Bolt.FirstIndex()
	if err != nil {
		return err
	}
	last, err := s.Bolt.LastIndex()
	if err != nil {
		return err
	}
	replaced, err := s.IsReplaced(snapshotIndex, snapshotTerm)
	if err != nil {
		return err
	}
	if replaced {
		err = accept(0)
	} else if err = s.checkEntries(first, last, snapshotIndex); err == nil {
		err = accept(last)
	}
	if err != nil {
		return err
	}
	if replaced {
		s.logger.Warn("the newest snapshot replaces the log, so the log is deleted", "first", first, "last", last, "snapshot", snapshotIndex)
		if err := s.DeleteRange(first, last); err != nil {
			return fmt.Errorf("deleting the log that a snapshot replaces: %w", err)
		}
	}
	return s.removeTables(func(index, term uint64) bool {
		entry, table, err := s.stub(index)
		if err == nil && entry.Term == term && table.size > 0 && table.inline == nil {
			return false
		}
		return err == nil || errors.Is(err, raft.ErrLogNotFound)
	})
}

// IsReplaced reports whether the log ends before the snapshot, or has another entry at the index of
// the snapshot. This happens if the node crashed after it had received the snapshot, but before
// Raft deleted the log.
func (s *Log) IsReplaced(snapshotIndex, snapshotTerm uint64) (bool, error) {
	if first, err := s.FirstIndex(); err != nil || snapshotIndex == 0 || first == 0 || first > snapshotIndex {
		return false, err
	}
	entry, _, err := s.stub(snapshotIndex)
	if errors.Is(err, raft.ErrLogNotFound) {
		return true, nil
	}
	return err == nil && entry.Term != snapshotTerm, err
}

// checkEntries reads every entry after the snapshot. Raft will read them too, but would panic if
// one is damaged. checkEntries also counts the bytes of the entries, and notes the last
// configuration.
func (s *Log) checkEntries(first, last, snapshotIndex uint64) error {
	if last == 0 {
		return nil
	}
	if first > snapshotIndex+1 {
		return fmt.Errorf("%w: the log in %s starts at entry %d, and no snapshot has the entries before it; %s", ErrDamaged, s.Dir, first, ReplaceHint)
	}
	for index := max(first, snapshotIndex+1); index <= last; index++ {
		entry, table, err := s.stub(index)
		if err == nil && table.size > 0 {
			_, err = readStubTable(TablePath(s.Dir, index, entry.Term), table)
		}
		if err != nil {
			return fmt.Errorf("%w: entry %d of the log in %s: %w; %s", ErrDamaged, index, s.Dir, err, ReplaceHint)
		}
		if entry.Type == raft.LogConfiguration {
			s.configurationIndex.Store(index)
		}
		s.logByteCounter.add(index, entryBytes(len(entry.Data), table.size))
	}
	return nil
}

// Offsets in a meta page of Bolt. The page has a header (16 bytes), magic, version, page size and
// flags (4 each), the root bucket (16), the page of the free list, the number of pages, the
// transaction (8 each), and the FNV-1a hash of the fields after the header.
const (
	boltMagic    = 0xED0CDAED
	boltHeader   = 16
	boltPageSize = boltHeader + 8
	boltPages    = boltHeader + 40
	boltTx       = boltHeader + 48
	boltSum      = boltHeader + 56
	boltMeta     = boltHeader + 64
)

// checkNotTruncated returns ErrDamaged if the Bolt file at path is shorter than its meta pages say.
// Bolt itself would read beyond the end, and crash the process. A file without a valid meta page is
// not checked, because Bolt returns an error for it.
func checkNotTruncated(path string) error {
	file, err := os.Open(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	defer file.Close()
	info, err := file.Stat()
	if err != nil {
		return err
	}
	var newest, need uint64
	for _, at := range []int64{0, int64(os.Getpagesize())} {
		page := make([]byte, boltMeta)
		if _, err := file.ReadAt(page, at); err != nil {
			continue
		}
		sum := fnv.New64a()
		_, _ = sum.Write(page[boltHeader:boltSum])
		order := binary.NativeEndian
		if order.Uint32(page[boltHeader:]) != boltMagic || order.Uint64(page[boltSum:]) != sum.Sum64() {
			continue
		}
		if tx := order.Uint64(page[boltTx:]); need == 0 || tx > newest {
			newest, need = tx, order.Uint64(page[boltPages:])*uint64(order.Uint32(page[boltPageSize:]))
		}
	}
	if size := uint64(info.Size()); size < need {
		return fmt.Errorf("%w: %s is truncated: it has %d bytes instead of %d; %s", ErrDamaged, path, size, need, ReplaceHint)
	}
	return nil
}
