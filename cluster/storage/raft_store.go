package storage

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"tumbler/failpoint"
)

// RaftStore is the store that Raft uses for the log, the term and the vote. After a failed write it
// stops this node with Log.OnFatal. Without that, Raft would continue with the next entry, and
// would panic if it cannot write the term or the vote.
//
// It keeps the newest entries in memory, because they must be sent to followers. Raft's own cache
// limits only the number of entries, but one can have megabytes.
type RaftStore struct {
	*Log

	// IsFollower reports whether this node does not lead. A follower drops applied entries from
	// memory, since it sends them to nobody. Set it before Raft starts. Default: always false.
	IsFollower func() bool

	// BeforeStore is called before entries are stored, with the index of the last one. Set it
	// before Raft starts. Default: nothing.
	//
	// Deprecated: Tumbler does not set it. Wrap StoreLogs instead.
	BeforeStore func(index uint64)

	stable       raft.StableStore // Log.Bolt, except in tests
	appliedIndex func() uint64
	started      bool // whether Raft has written its first term. From then on, Raft writes in its own goroutines

	writeStartedAt atomic.Pointer[time.Time] // start of the current write to the log, or nil

	mu     sync.RWMutex
	newest []*raft.Log // by index
}

const (
	maxCached      = 64 // entries in memory
	maxCachedBytes = 32 << 20

	// maxWriteTime is how long one write may take. After that, a leader stops sending heartbeats,
	// so that another node can take over.
	maxWriteTime = 10 * time.Second
)

var (
	// ErrEntriesLost means that the leader has other entries in the place of some that this node
	// has applied.
	ErrEntriesLost = errors.New("the other members have lost confirmed changes that this node still has: " +
		"a member was probably started with an older copy of its log. " +
		"Keep this node's data directory, and see \"The other members have lost changes\" in docs/operate/disasters.md")

	errRestartNeeded = errors.New("a snapshot has replaced the log, and Raft needs a restart to continue: start the node again. No data is lost")
	errDiskHangs     = errors.New("the disk hangs: a write to the log takes too long")
	errLastTerm      = errors.New("all terms are used up, so the cluster cannot elect a leader: restore it from a backup")

	// errGap rejects entries that a member sent before this node received a snapshot. Raft does not
	// check that these entries follow the snapshot. The member will send the entries after the
	// snapshot again.
	errGap = errors.New("the entries do not follow the last one in this node's log")
)

// NewRaftStore returns a store for Raft that uses the log. appliedIndex is
// StateMachine.AppliedIndex in package cluster.
func NewRaftStore(log *Log, appliedIndex func() uint64) *RaftStore {
	return &RaftStore{
		Log: log, IsFollower: func() bool { return false }, BeforeStore: func(uint64) {},
		stable: log.Bolt, appliedIndex: appliedIndex,
	}
}

// CheckDisk returns an error if the current write to the log takes longer than maxWriteTime. Then a
// leader must not send heartbeats: it can commit nothing, and its heartbeats would prevent the
// election of another one.
func (s *RaftStore) CheckDisk() error {
	if at := s.writeStartedAt.Load(); at != nil && time.Since(*at) > maxWriteTime {
		return errDiskHangs
	}
	return nil
}

// GetLog returns one of the newest entries from memory, and any other from the disk.
func (s *RaftStore) GetLog(index uint64, entry *raft.Log) error {
	s.mu.RLock()
	for _, e := range s.newest {
		if e.Index == index {
			*entry = *e
			s.mu.RUnlock()
			return nil
		}
	}
	s.mu.RUnlock()
	return s.Log.GetLog(index, entry)
}

func (s *RaftStore) StoreLog(entry *raft.Log) error { return s.StoreLogs([]*raft.Log{entry}) }

// StoreLogs rejects entries that do not follow the log. If a write fails, it stops this node.
func (s *RaftStore) StoreLogs(entries []*raft.Log) error {
	s.BeforeStore(entries[len(entries)-1].Index)
	now := time.Now()
	s.writeStartedAt.Store(&now)
	defer s.writeStartedAt.Store(nil)
	last, err := s.LastIndex()
	if next := cmp.Or(last, s.SnapshotIndex()) + 1; err == nil && entries[0].Index != next {
		return fmt.Errorf("%w: got entry %d instead of %d", errGap, entries[0].Index, next)
	}
	if err == nil {
		err = s.Log.StoreLogs(entries)
	}
	if err != nil {
		s.OnFatal(fmt.Errorf("writing the log in %s: %w", s.Dir, err))
		return err
	}
	s.cache(entries)
	return nil
}

func (s *RaftStore) cache(entries []*raft.Log) {
	var oldest uint64 // index of the first entry to keep
	if s.IsFollower() {
		oldest = s.appliedIndex()
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	all := slices.Concat(s.newest, entries)
	from, size := len(all), int64(0)
	for from > max(0, len(all)-maxCached) {
		e := all[from-1]
		if size += entryBytes(len(e.Data), int64(len(e.Extensions))); size > maxCachedBytes || e.Index < oldest {
			break
		}
		from--
	}
	s.newest = slices.Clone(all[from:])
}

// DeleteRange stops this node if the deletion fails, and in two more cases:
//
//   - A new leader replaces entries that this state machine has applied. They were confirmed to
//     clients, so other members must have lost a part of their logs. Entries that it replaces and
//     that are not applied are set aside.
//   - Raft deletes the log after it has received a snapshot, but the log had entries after that
//     snapshot. Then Raft still expects the next entry after the old end of the log, and accepts no
//     other (https://github.com/hashicorp/raft/issues/697). The next start deletes the log.
func (s *RaftStore) DeleteRange(from, to uint64) error {
	first, err := s.FirstIndex()
	s.mu.Lock()
	s.newest = slices.DeleteFunc(s.newest, func(e *raft.Log) bool {
		return from <= e.Index && e.Index <= to || e.Index < first // Log.EraseBefore does not know the cache
	})
	s.mu.Unlock()
	applied, covered := s.appliedIndex(), s.SnapshotIndex()
	switch {
	case err != nil:
	case (from > first || from > covered) && from <= applied:
		err = fmt.Errorf("entries %d to %d: %w", from, min(to, applied), ErrEntriesLost)
	case from <= covered && to > covered:
		err = errRestartNeeded
	case from > covered:
		err = s.setAside(from, to)
	}
	if err == nil {
		err = s.Log.DeleteRange(from, to)
	}
	if err != nil {
		s.OnFatal(fmt.Errorf("deleting entries of the log in %s: %w", s.Dir, err))
	}
	return err
}

// The keys that Raft uses for its term and its last vote.
var (
	CurrentTermKey   = []byte("CurrentTerm")
	voteTermKey      = []byte("LastVoteTerm")
	voteCandidateKey = []byte("LastVoteCand")
)

func (s *RaftStore) Get(key []byte) ([]byte, error) { return s.stable.Get(key) }

func (s *RaftStore) GetUint64(key []byte) (uint64, error) { return s.stable.GetUint64(key) }

func (s *RaftStore) Set(key, value []byte) error {
	return s.stopAfter(failpoint.Step("vote", func() error { return s.stable.Set(key, value) }))
}

// SetUint64 stores the term, or the term of the last vote. Raft writes a vote in two steps: first
// its term, then the candidate. After a crash between them, the previous candidate would be stored
// with the new term, and Raft would vote for it again without comparing logs. So SetUint64 first
// removes the previous candidate. Without a candidate, Raft has not voted in that term yet.
func (s *RaftStore) SetUint64(key []byte, value uint64) error {
	if value == 0 && s.started && bytes.Equal(key, CurrentTermKey) { // after the highest term Raft continues with 0
		return s.stopAfter(errLastTerm)
	}
	if bytes.Equal(key, voteTermKey) {
		if err := s.Set(voteCandidateKey, nil); err != nil {
			return err
		}
	}
	return s.stopAfter(failpoint.Step("term", func() error { return s.stable.SetUint64(key, value) }))
}

// stopAfter stops this node after an error, and ends the current goroutine, before Raft can panic
// in it. Raft's shutdown waits until the goroutine has ended.
func (s *RaftStore) stopAfter(err error) error {
	if err == nil {
		if !s.started {
			s.started = true
		}
		s.changes.Add(1)
		return nil
	}
	s.OnFatal(fmt.Errorf("writing the term and the vote in %s: %w", s.Dir, err))
	if s.started {
		runtime.Goexit()
	}
	return err
}

// NewRaft calls raft.NewRaft with this store. If the term cannot be written, it returns an error
// instead of a panic.
func (s *RaftStore) NewRaft(config *raft.Config, fsm raft.FSM, snapshots raft.SnapshotStore, transport raft.Transport) (r *raft.Raft, err error) {
	defer func() {
		if why := recover(); why != nil && !s.started {
			err = fmt.Errorf("%v", why)
		} else if why != nil {
			panic(why)
		}
	}()
	return raft.NewRaft(config, fsm, s, s, snapshots, transport)
}
