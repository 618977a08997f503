package storage

import (
	"errors"
	"math"
	"path/filepath"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/hashicorp/raft"
)

// TestAppliedEntriesAreNotReplaced: a leader that replaces entries that this node has applied has
// lost confirmed entries. So this node stops.
func TestAppliedEntriesAreNotReplaced(t *testing.T) {
	var failure error
	s := NewRaftStore(openTestLog(t, t.TempDir()), func() uint64 { return 3 })
	s.OnFatal = func(err error) { failure = err }
	check(s.StoreLogs([]*raft.Log{testEntry(1, 1, nil), testEntry(2, 1, nil), testEntry(3, 1, nil), testEntry(4, 1, nil), testEntry(5, 1, nil)}))
	check(s.DeleteRange(4, 5)) // not applied yet
	if kept := must(ReadCommands(filepath.Join(s.Dir, SetAsideDir))); len(kept) != 2 || kept[0].Index != 4 {
		t.Errorf("entries 4 and 5 should be set aside: %v", kept)
	}
	if err := s.DeleteRange(1, 3); !errors.Is(err, ErrEntriesLost) {
		t.Errorf("replacing the whole log: got %v, want ErrEntriesLost", err)
	}
	failure, s.SnapshotIndex = nil, func() uint64 { return 1 }
	check(s.DeleteRange(1, 1)) // the first entries are deleted after a snapshot
	if failure != nil {
		t.Error(failure)
	}
	if err := s.DeleteRange(3, 3); !errors.Is(err, ErrEntriesLost) || !errors.Is(failure, ErrEntriesLost) {
		t.Errorf("replacing an applied entry: got %v, and OnFatal was called with %v, want ErrEntriesLost", err, failure)
	}
	if last := must(s.LastIndex()); last != 3 {
		t.Errorf("the last entry is %d, want 3", last)
	}
	s.SnapshotIndex = func() uint64 { return 2 } // as after a snapshot from another member
	if err := s.DeleteRange(2, 3); !errors.Is(err, errRestartNeeded) || !errors.Is(failure, errRestartNeeded) {
		t.Errorf("the node does not stop, although Raft would accept no more entries: %v, %v", err, failure)
	}
}

// TestLogRejectsGaps: the log accepts only the entry after the last one, or after the snapshot. A
// member may have sent other entries before this node received the snapshot, and Raft would store
// them.
func TestLogRejectsGaps(t *testing.T) {
	w := NewRaftStore(openTestLog(t, t.TempDir()), func() uint64 { return 10 })
	w.OnFatal = func(err error) { t.Error(err) }
	w.SnapshotIndex = func() uint64 { return 10 }
	for _, c := range []struct {
		index uint64
		want  error
	}{{5, errGap}, {12, errGap}, {11, nil}, {11, errGap}, {13, errGap}, {12, nil}} {
		if err := w.StoreLog(testEntry(c.index, 1, nil)); !errors.Is(err, c.want) {
			t.Errorf("entry %d: got %v, want %v", c.index, err, c.want)
		}
	}
}

func TestLogCacheKeepsWhatRaftWillRead(t *testing.T) {
	s := NewRaftStore(openTestLog(t, t.TempDir()), func() uint64 { return 4 })
	expect := func(want ...uint64) {
		t.Helper()
		var got []uint64
		for _, e := range s.newest {
			got = append(got, e.Index)
		}
		if !slices.Equal(got, want) {
			t.Errorf("the entries %v are in memory, want %v", got, want)
		}
	}
	for index := range uint64(7) {
		check(s.StoreLog(testEntry(index+1, 1, nil)))
	}
	s.SnapshotIndex = func() uint64 { return 2 }
	check(s.Log.DeleteRange(1, 1)) // as a clean-up does
	check(s.DeleteRange(2, 2))
	check(s.DeleteRange(6, 7))
	expect(3, 4, 5)
	s.IsFollower = func() bool { return true }
	check(s.StoreLog(testEntry(6, 2, nil)))
	expect(4, 5, 6)
}

// TestLogCacheIsBounded: the number of entries in memory is limited, and also their size.
func TestLogCacheIsBounded(t *testing.T) {
	c := NewRaftStore(openTestLog(t, t.TempDir()), func() uint64 { return 0 })
	index := uint64(0)
	store := func(n int, table []byte) {
		for range n {
			index++
			check(c.StoreLog(testEntry(index, 1, table)))
		}
	}
	store(2*maxCached, nil)
	if len(c.newest) != maxCached {
		t.Errorf("%d small entries are in memory, want %d", len(c.newest), maxCached)
	}
	store(8, make([]byte, 5<<20))
	if len(c.newest) != 6 {
		t.Errorf("%d entries of 5 MiB are in memory, want 6", len(c.newest))
	}
	for i := uint64(1); i <= index; i++ {
		var got raft.Log
		if check(c.GetLog(i, &got)); got.Index != i || (len(got.Extensions) > 0) != (i > 2*maxCached) {
			t.Errorf("GetLog(%d) returned entry %d with a table of %d bytes", i, got.Index, len(got.Extensions))
		}
	}
	check(c.DeleteRange(index, index))
	if err := c.GetLog(index, new(raft.Log)); !errors.Is(err, raft.ErrLogNotFound) {
		t.Errorf("a deleted entry: got %v, want ErrLogNotFound", err)
	}
}

// failingStableStore returns an error after a number of successful writes.
type failingStableStore struct {
	raft.StableStore
	writes int
}

func (s *failingStableStore) SetUint64(key []byte, value uint64) error {
	if s.writes--; s.writes < 0 {
		return syscall.EIO
	}
	return s.StableStore.SetUint64(key, value)
}

// TestTermWriteErrorStopsNode: if Raft cannot write its term, the node stops. Without RaftStore,
// Raft would panic.
func TestTermWriteErrorStopsNode(t *testing.T) {
	for writes := range 3 {
		var reason error
		failed := make(chan struct{})
		v := NewRaftStore(openTestLog(t, t.TempDir()), func() uint64 { return 0 })
		v.stable = &failingStableStore{v.stable, writes}
		v.OnFatal = func(err error) {
			reason = err
			close(failed)
		}
		_, transport := raft.NewInmemTransport("a")
		config := raft.DefaultConfig()
		config.LocalID, config.LogOutput = "a", t.Output()
		r, err := v.NewRaft(config, &raft.MockFSM{}, raft.NewInmemSnapshotStore(), transport)
		if writes == 0 {
			if err == nil || !errors.Is(reason, syscall.EIO) {
				t.Fatalf("the first write fails: NewRaft returned %v, and OnFatal was called with %v", err, reason)
			}
			continue
		}
		if err != nil {
			t.Fatal(err)
		}
		// To bootstrap, Raft writes the term twice.
		members := raft.Configuration{Servers: []raft.Server{{ID: "a", Address: "a"}}}
		future := r.BootstrapCluster(members)
		<-failed
		if !errors.Is(reason, syscall.EIO) {
			t.Errorf("after %d writes, OnFatal was called with %v, want EIO", writes, reason)
		}
		if err := r.Shutdown().Error(); err != nil {
			t.Error(err)
		}
		_ = future // it never gets an answer
	}
}

// TestIncompleteVoteIsDiscarded: the node voted for a in term 5. Then it voted for b in term 6, but
// crashed between Raft's two writes. Now a, whose log is too short, asks for a vote in term 6. The
// node must not vote for a.
func TestIncompleteVoteIsDiscarded(t *testing.T) {
	v := NewRaftStore(openTestLog(t, t.TempDir()), func() uint64 { return 0 })
	v.OnFatal = func(err error) { t.Error(err) }
	check(v.SetUint64(CurrentTermKey, 6))
	check(v.SetUint64(voteTermKey, 5))
	check(v.Set(voteCandidateKey, []byte("a")))
	check(v.SetUint64(voteTermKey, 6))

	members := raft.Configuration{Servers: []raft.Server{{ID: "x", Address: "x"}, {ID: "a", Address: "a"}, {ID: "b", Address: "b"}}}
	check(v.StoreLog(&raft.Log{Index: 1, Term: 1, Type: raft.LogConfiguration, Data: raft.EncodeConfiguration(members)}))
	check(v.StoreLog(&raft.Log{Index: 2, Term: 5, Type: raft.LogNoop}))
	_, own := raft.NewInmemTransport("x")
	_, others := raft.NewInmemTransport("a")
	others.Connect("x", own)
	config := raft.DefaultConfig()
	config.LocalID, config.LogOutput, config.HeartbeatTimeout, config.ElectionTimeout = "x", t.Output(), time.Hour, time.Hour
	r := must(v.NewRaft(config, &raft.MockFSM{}, raft.NewInmemSnapshotStore(), own))
	for _, c := range []struct {
		candidate string
		last      uint64 // index and term of its newest entry
		granted   bool
	}{{"a", 1, false}, {"b", 5, true}, {"a", 5, false}} {
		header := raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(c.candidate), Addr: []byte(c.candidate)}
		var answer raft.RequestVoteResponse
		check(others.RequestVote("x", "x", &raft.RequestVoteRequest{RPCHeader: header, Term: 6, LastLogIndex: c.last, LastLogTerm: c.last}, &answer))
		if answer.Granted != c.granted {
			t.Errorf("%s, whose log ends with entry %d, gets the vote: %t, want %t", c.candidate, c.last, answer.Granted, c.granted)
		}
	}
	check(r.Shutdown().Error())
}

// TestTermOverflowStopsNode: after the highest term, Raft would continue with 0.
func TestTermOverflowStopsNode(t *testing.T) {
	var reason error
	v := NewRaftStore(openTestLog(t, t.TempDir()), func() uint64 { return 0 })
	v.OnFatal = func(err error) { reason = err }
	check(v.SetUint64(CurrentTermKey, math.MaxUint64))
	check(v.SetUint64(voteTermKey, 0)) // valid: a joining node can vote in term 0
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		_ = v.SetUint64(CurrentTermKey, 0) // ends the goroutine
	}()
	<-ended
	if !errors.Is(reason, errLastTerm) {
		t.Errorf("OnFatal was called with %v, want errLastTerm", reason)
	}
}
