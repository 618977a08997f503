// Package storage keeps Raft's data on disk: the log, the current term and vote, and the newest
// snapshot. An entry of the log can have a table: large data that belongs to its command.
//
//	log.bolt              entries, term and vote (Log, RaftStore)
//	tables/               large tables, one file for each (table.go)
//	committed             the newest entry that is known to be committed (committed.go)
//	set-aside/            commands that a leader has replaced (set_aside.go)
//	snapshots/<id>/meta   index, term and members
//	snapshots/<id>/checkpoint/   copy of the state machine (Snapshots)
//
// It promises:
//
//   - An entry is in the log only if its table is on disk.
//   - Damaged tables, and damaged metadata of a snapshot, are found by checksum. Other files are
//     only checked for their size. The error is ErrDamaged.
//   - A leader cannot replace an applied entry. Other commands that it replaces are set aside
//     first.
//   - After a write has failed, Raft writes nothing more. See RaftStore.
//   - A snapshot has its final name only after all of it is on disk.
package storage

import (
	"encoding/hex"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
	"go.etcd.io/bbolt"
	bolterrors "go.etcd.io/bbolt/errors"
	"golang.org/x/sync/errgroup"

	"tumbler/failpoint"
)

// ErrDamaged means that a part of the log or of a snapshot is missing, or has changed since it was
// written.
var ErrDamaged = errors.New("damaged")

// Log is Raft's log. Entries are in Bolt. The table of an entry is in a file, unless it is small.
// The file is written before the entry and deleted after it, so a crash can leave a file without an
// entry, but never an entry without its file.
type Log struct {
	Dir  string
	Bolt *raftboltdb.BoltStore // also keeps the node's key pair, marks and memberships, see package cluster

	// SnapshotIndex returns the index of the newest snapshot, or 0.
	SnapshotIndex func() uint64

	// OnFatal is called with the reason why this node cannot continue: Raft cannot write, or an
	// entry is damaged that no snapshot has.
	OnFatal func(error)

	// WaitForCapacity is called before a table is stored. It can wait until the state machine has
	// applied earlier tables.
	WaitForCapacity func(index uint64, bytes int64)

	// Appended gets an element after entries were stored, unless it already has one.
	Appended chan struct{}

	logByteCounter
	digests   digestCache // of the tables that this log has stored
	offered   digestCache // see OfferDigests
	committed *os.File    // see committedFileName; nil after ReadLog
	logger    hclog.Logger

	configurationIndex atomic.Uint64
	changes            atomic.Uint64
	touched            atomic.Int64 // bytes, see touch
}

// LogFileName is the name of Bolt's file in the log's directory.
const LogFileName = "log.bolt"

// OpenLog opens the log in a directory, or creates it. The functions in the returned Log do nothing
// until the caller replaces them.
func OpenLog(dir string, logger hclog.Logger) (*Log, error) {
	if err := os.MkdirAll(filepath.Join(dir, tablesDir), 0o700); err != nil {
		return nil, err
	}
	path := filepath.Join(dir, LogFileName)
	if err := checkNotTruncated(path); err != nil {
		return nil, err
	}
	bolt, err := raftboltdb.New(raftboltdb.Options{
		Path: path,
		BoltOptions: &bbolt.Options{
			Timeout:        time.Second,
			NoFreelistSync: true, // commits do not write the list of free pages. Instead, the next start scans the file
			FreelistType:   bbolt.FreelistMapType,
		},
		MsgpackUseNewTimeFormat: true,
	})
	if err != nil {
		hint := "if the disk or the file is damaged, " + ReplaceHint
		if errors.Is(err, bolterrors.ErrTimeout) {
			hint = "another process uses this directory: stop it, or give this node its own directory"
		}
		return nil, fmt.Errorf("opening %s: %w; %s", path, err, hint)
	}
	committed, err := os.OpenFile(filepath.Join(dir, committedFileName), os.O_WRONLY|os.O_CREATE, 0o600)
	if err != nil {
		return nil, errors.Join(err, bolt.Close())
	}
	return &Log{
		Dir: dir, Bolt: bolt, committed: committed, Appended: make(chan struct{}, 1), logger: logger,
		SnapshotIndex: func() uint64 { return 0 }, OnFatal: func(error) {}, WaitForCapacity: func(uint64, int64) {},
	}, nil
}

// clusterIDKey is the key in Bolt of the cluster's id.
var clusterIDKey = []byte("tumbler/cluster")

// ClusterID returns the id of the cluster to which this log belongs in hex, or "" if it has none
// yet.
func (s *Log) ClusterID() string {
	id, _ := s.Bolt.Get(clusterIDKey) // an error means that there is none
	return hex.EncodeToString(id)
}

// SetClusterID stores the id of the cluster to which this log belongs.
func (s *Log) SetClusterID(id [16]byte) error {
	return failpoint.Step("cluster-id", func() error { return s.Bolt.Set(clusterIDKey, id[:]) })
}

// ConfigurationIndex returns the index of the newest entry with a configuration of Raft, or 0 if
// the log has none.
func (s *Log) ConfigurationIndex() uint64 { return s.configurationIndex.Load() }

// ChangeCount returns how many times the log, the term or the vote has changed since the start.
func (s *Log) ChangeCount() uint64 { return s.changes.Load() }

func (s *Log) Close() error {
	if s.committed != nil {
		_ = s.committed.Close() // without the last note, entries are set aside instead of stopping the node
	}
	return s.Bolt.Close()
}

// IsMonotonic returns true, so that Raft deletes the whole log after it has received a snapshot.
// Otherwise entries that were never committed could stay in the log, and be sent to other members
// later.
func (s *Log) IsMonotonic() bool { return true }

func (s *Log) FirstIndex() (uint64, error) { return s.Bolt.FirstIndex() }

func (s *Log) LastIndex() (uint64, error) { return s.Bolt.LastIndex() }

func (s *Log) StoreLog(entry *raft.Log) error { return s.StoreLogs([]*raft.Log{entry}) }

// StoreLogs writes the tables of the entries first, and then the entries.
func (s *Log) StoreLogs(entries []*raft.Log) error {
	stubs := make([]*raft.Log, len(entries))
	var group errgroup.Group
	group.SetLimit(4)
	tables := 0
	for i, entry := range entries {
		if len(entry.Extensions) == 0 {
			stubs[i] = entry
			continue
		}
		if len(entry.Extensions) > maxTable {
			return fmt.Errorf("the table of entry %d has %d bytes, the limit is %d", entry.Index, len(entry.Extensions), maxTable)
		}
		s.WaitForCapacity(entry.Index, int64(len(entry.Extensions)))
		stored := *entry // a copy, because Raft still uses the entry
		stubs[i] = &stored
		makeStub := func() { stored.Extensions = newTableStub(entry.Extensions, s.digestTable(entry)).encode() }
		if len(entry.Extensions) < MinTableFileSize {
			makeStub()
			continue
		}
		tables++
		group.Go(func() error {
			makeStub()
			return WriteNewFile(TablePath(s.Dir, entry.Index, entry.Term), entry.Extensions)
		})
	}
	if err := group.Wait(); err != nil {
		return fmt.Errorf("writing the table of a log entry: %w", err)
	}
	if tables > 0 {
		if err := SyncNames(filepath.Join(s.Dir, tablesDir)); err != nil {
			return fmt.Errorf("writing the table of a log entry: %w", err)
		}
	}
	if err := failpoint.Step("log-store", func() error { return s.Bolt.StoreLogs(stubs) }); err != nil {
		return err
	}
	for i, entry := range entries {
		s.touch(len(entry.Data) + len(stubs[i].Extensions))
		if entry.Type == raft.LogConfiguration {
			s.configurationIndex.Store(entry.Index)
		}
		s.logByteCounter.add(entry.Index, entryBytes(len(entry.Data), int64(len(entry.Extensions))))
	}
	s.changes.Add(1)
	select {
	case s.Appended <- struct{}{}:
	default:
	}
	return nil
}

// entryBytes returns the approximate size of an entry on disk.
func entryBytes(data int, table int64) int64 { return int64(data) + table + 100 }

// stub reads an entry without the file of its table.
func (s *Log) stub(index uint64) (entry raft.Log, table tableStub, err error) {
	if err := s.readStub(index, &entry); err != nil {
		return raft.Log{}, tableStub{}, err
	}
	if len(entry.Extensions) == 0 {
		return entry, tableStub{}, nil
	}
	table, err = decodeStub(entry.Extensions)
	if err != nil {
		return raft.Log{}, tableStub{}, fmt.Errorf("%w: entry %d: %w", ErrDamaged, index, err)
	}
	return entry, table, nil
}

// GetLog reads an entry and its table. If the entry is damaged, but the newest snapshot has its
// effect, GetLog returns raft.ErrLogNotFound: members that need the entry then get the snapshot
// instead.
func (s *Log) GetLog(index uint64, entry *raft.Log) error {
	var got raft.Log
	err := s.readStub(index, &got)
	if err == nil {
		got.Extensions, err = ReadTable(s.Dir, &got)
	}
	if errors.Is(err, ErrDamaged) {
		if index <= s.SnapshotIndex() {
			s.logger.Error("an old log entry is damaged. Members that need it will get the snapshot instead", "index", index, "error", err)
			return raft.ErrLogNotFound
		}
		s.OnFatal(fmt.Errorf("entry %d of the log: %w", index, err))
	}
	if err != nil {
		return err
	}
	*entry = got
	return nil
}

// deleteChunk is how many entries one transaction deletes. A larger one would block the storing of
// entries for too long.
const deleteChunk = 4096

// DeleteRange deletes the entries before their tables. After a crash the rest of the log has
// no gap: the first entries are deleted in ascending order, and the last ones in descending order.
func (s *Log) DeleteRange(from, to uint64) error {
	first, err := s.Bolt.FirstIndex()
	if err != nil {
		return err
	}
	last, err := s.Bolt.LastIndex()
	if err != nil {
		return err
	}
	areFirst := from <= first && to < last
	for low, end := from, to+1; low < end && err == nil; {
		n := min(deleteChunk, end-low)
		if areFirst {
			err = s.deleteStubs(low, low+n-1)
			low += n
		} else {
			err = s.deleteStubs(end-n, end-1)
			end -= n
		}
	}
	if err != nil {
		return err
	}
	s.logByteCounter.remove(from, to)
	s.changes.Add(1)
	if newest := s.configurationIndex.Load(); to >= last && from <= newest && newest <= to {
		s.configurationIndex.Store(s.newestConfiguration(first, from))
	}
	failpoint.At("before-log-table-removal")
	return s.removeTables(func(index, _ uint64) bool { return from <= index && index <= to })
}

// newestConfiguration returns the index of the newest entry with a configuration below an index, or
// 0 if there is none.
func (s *Log) newestConfiguration(first, before uint64) uint64 {
	for index := before - 1; index >= first && index > 0; index-- {
		if entry, _, err := s.stub(index); err == nil && entry.Type == raft.LogConfiguration {
			return index
		}
	}
	return 0
}

func (s *Log) deleteStubs(from, to uint64) error {
	defer s.releasePages()
	return failpoint.Step("log-delete", func() error { return s.Bolt.DeleteRange(from, to) })
}

// removeTables deletes the files of entries for which gone returns true. If a file cannot be
// deleted, Repair tries again at the next start.
func (s *Log) removeTables(gone func(index, term uint64) bool) error {
	dir := filepath.Join(s.Dir, tablesDir)
	names, err := os.ReadDir(dir)
	if err != nil {
		return err
	}
	for _, name := range names {
		index, term, ok := parseTableName(name.Name())
		if !ok || !gone(index, term) {
			continue
		}
		if err := os.Remove(filepath.Join(dir, name.Name())); err != nil {
			s.logger.Warn("cannot delete the table of a deleted log entry, will try again when the node starts", "error", err)
		}
	}
	return nil
}

// Entry returns an entry without its table, or nil if it is not in the log.
func (s *Log) Entry(index uint64) (*raft.Log, error) {
	entry, _, err := s.stub(index)
	if errors.Is(err, raft.ErrLogNotFound) {
		return nil, nil
	}
	return &entry, err
}

// ReplaceHint says how a node gets its log and its state again from the other nodes, and keeps its
// crypto unit.
const ReplaceHint = "empty raft/ and state/ in the data directory of the node, keep unit/, start the node, " +
	"remove it from the cluster (`tumbler cluster leave --number N` on another node), and let it join again with a new token"

// LogEntry describes an entry of the log.
type LogEntry struct {
	Index, Term     uint64
	Type            string // command, noop, barrier, configuration
	Data            []byte
	ExtensionSize   int64    // size of the table in bytes, or 0
	ExtensionDigest [32]byte // SHA-256 of the table
	AppendedAt      time.Time
}

// Entries returns up to limit entries, beginning with the index from.
func (s *Log) Entries(from uint64, limit int) ([]LogEntry, error) {
	first, err := s.Bolt.FirstIndex()
	if err != nil {
		return nil, err
	}
	last, err := s.Bolt.LastIndex()
	if err != nil || last == 0 {
		return nil, err
	}
	var out []LogEntry
	for index := max(from, first); index <= last && len(out) < limit; index++ {
		entry, table, err := s.stub(index)
		if errors.Is(err, raft.ErrLogNotFound) { // deleted in the meantime
			continue
		}
		if err != nil {
			return out, err
		}
		out = append(out, LogEntry{
			Index: index, Term: entry.Term, Type: logTypeName(entry.Type), Data: entry.Data,
			ExtensionSize: table.size, ExtensionDigest: table.digest, AppendedAt: entry.AppendedAt,
		})
	}
	return out, nil
}

func logTypeName(t raft.LogType) string {
	switch t {
	case raft.LogCommand:
		return "command"
	case raft.LogNoop:
		return "noop"
	case raft.LogBarrier:
		return "barrier"
	case raft.LogConfiguration:
		return "configuration"
	case raft.LogAddPeerDeprecated, raft.LogRemovePeerDeprecated:
	}
	return fmt.Sprintf("type %d", t)
}
