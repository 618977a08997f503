package storage

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"path/filepath"

	"github.com/hashicorp/raft"

	"tumbler/failpoint"
)

// committedFileName is a file that names the newest entry which this node knows to be committed.
// Raft forgets that at a restart, and the state machine forgets what it has not flushed.
const committedFileName = "committed"

// encodeCommitted returns the content of that file: index, term, and the CRC-32 of both.
func encodeCommitted(index, term uint64) []byte {
	b := binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(make([]byte, 0, 20), index), term)
	return binary.BigEndian.AppendUint32(b, crc32.ChecksumIEEE(b))
}

// NoteCommitted records that an entry is committed. Call it before any client gets the entry's
// result. The note survives the end of the process, and after SyncCommitted a power failure too.
func (s *Log) NoteCommitted(entry *raft.Log) error {
	_, err := s.committed.WriteAt(encodeCommitted(entry.Index, entry.Term), 0)
	return err
}

// SyncCommitted writes the last note of NoteCommitted to the disk.
func (s *Log) SyncCommitted() error { return failpoint.Step("log-committed-sync", s.committed.Sync) }

// CommittedIndex returns the index that NoteCommitted has recorded. It returns 0 if the note is
// missing or damaged, or if the log does not have its entry.
func (s *Log) CommittedIndex() uint64 {
	index, term := readCommitted(s.Dir)
	if entry, _, err := s.stub(index); err != nil || entry.Term != term {
		return 0
	}
	return index
}

// NotedIndex is like Log.CommittedIndex for the log in a directory, but does not read the log.
func NotedIndex(dir string) uint64 {
	index, _ := readCommitted(dir)
	return index
}

func readCommitted(dir string) (index, term uint64) {
	b, err := os.ReadFile(filepath.Join(dir, committedFileName))
	if err != nil || len(b) < 16 {
		return 0, 0
	}
	if index, term = binary.BigEndian.Uint64(b), binary.BigEndian.Uint64(b[8:]); string(b) != string(encodeCommitted(index, term)) {
		return 0, 0
	}
	return index, term
}

// replayBatch is how many entries Replay applies together. Each can have a table of megabytes.
const replayBatch = 32

// Replay applies the entries after one index, up to and including another, to a state machine.
func (s *Log) Replay(fsm raft.BatchingFSM, after, until uint64) error {
	var batch []*raft.Log
	for index := after + 1; index <= until; index++ {
		entry := new(raft.Log)
		readErr := s.GetLog(index, entry)
		if readErr == nil && entry.Type == raft.LogCommand {
			batch = append(batch, entry)
		}
		if len(batch) > 0 && (len(batch) == replayBatch || index == until || readErr != nil) {
			for i, answer := range fsm.ApplyBatch(batch) {
				if err, failed := answer.(error); failed {
					return fmt.Errorf("applying entry %d: %w", batch[i].Index, err)
				}
			}
			batch = nil
		}
		if readErr != nil {
			return fmt.Errorf("reading entry %d of the log in %s: %w", index, s.Dir, readErr)
		}
	}
	return nil
}

// Commands returns the commands from one index to another that have no table. If some entries
// cannot be read, it returns the others together with the error of the first.
func (s *Log) Commands(from, to uint64) (commands []*raft.Log, failure error) {
	for index := from; index <= to; index++ {
		entry, table, err := s.stub(index)
		switch {
		case err == nil && entry.Type == raft.LogCommand && table.size == 0:
			commands = append(commands, &entry)
		case err != nil && !errors.Is(err, raft.ErrLogNotFound) && failure == nil:
			failure = fmt.Errorf("reading entry %d of the log in %s: %w", index, s.Dir, err)
		}
	}
	return commands, failure
}
