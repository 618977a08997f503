package format0

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/fnv"
	"os"

	"github.com/hashicorp/raft"
)

// Format 0 has a checksum for each command, but none for Raft's fields around it. A changed type
// would hide a command, and a changed term would make an old log look like the newest one. So this
// file checks that a log is one that Raft can have written.

// checkLog checks the entries after the snapshot, and sets lastTerm and lastIndex.
func (d *dataDir) checkLog() error {
	d.lastTerm, d.lastIndex = d.snapshot.Term, d.snapshot.Index
	last, err := d.log.LastIndex()
	if err != nil || last <= d.lastIndex {
		return err
	}
	currentTerm, err := d.log.GetUint64([]byte("CurrentTerm"))
	if err != nil {
		return fmt.Errorf("%w: the term of the log: %w", errDamaged, err)
	}
	for d.lastIndex < last {
		var entry raft.Log
		if err := cmp.Or(d.log.GetLog(d.lastIndex+1, &entry), d.checkNext(&entry, currentTerm)); err != nil {
			return fmt.Errorf("%w: entry %d of the log: %w", errDamaged, d.lastIndex+1, err)
		}
		d.lastTerm, d.lastIndex = entry.Term, entry.Index
	}
	return nil
}

// checkNext checks the entry that follows lastIndex.
func (d *dataDir) checkNext(entry *raft.Log, currentTerm uint64) error {
	isEmpty := entry.Type == raft.LogNoop || entry.Type == raft.LogBarrier
	hasData := entry.Type == raft.LogCommand || entry.Type == raft.LogConfiguration
	// A leader begins its term with an empty entry. A new log begins with the members.
	beginsTerm := entry.Type == raft.LogNoop || entry.Type == raft.LogConfiguration && d.lastIndex == d.snapshot.Index
	switch {
	case entry.Index != d.lastIndex+1:
		return errors.New("its index is wrong")
	case !isEmpty && !hasData, hasData != (len(entry.Data) > 0):
		return errors.New("its type is wrong")
	case entry.Term < d.lastTerm, entry.Term > currentTerm, entry.Term > d.lastTerm && !beginsTerm:
		return errors.New("its term is wrong")
	}
	return nil
}

// hasBothMetaPages reports whether the first two pages of a Bolt file are intact. They name the
// last two transactions. If one is not, Bolt silently uses the other, and so may lose the newest
// entries.
func hasBothMetaPages(path string) bool {
	// After the header of the page come the fields, with the size of a page, and their FNV-1a.
	const header, pageSizeAt, checksumAt = 16, 8, 56
	file, err := os.Open(path)
	if err != nil {
		return false
	}
	defer file.Close()
	meta, page := make([]byte, checksumAt+8), int64(0)
	for range 2 {
		if _, err := file.ReadAt(meta, page+header); err != nil {
			return false
		}
		sum := fnv.New64a()
		if _, _ = sum.Write(meta[:checksumAt]); sum.Sum64() != binary.NativeEndian.Uint64(meta[checksumAt:]) {
			return false
		}
		page = int64(binary.NativeEndian.Uint32(meta[pageSizeAt:]))
	}
	return true
}
