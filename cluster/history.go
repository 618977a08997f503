package cluster

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"path/filepath"
	"time"

	"github.com/hashicorp/raft"

	"tumbler/cluster/storage"
)

// Raft assumes that no member forgets what it has confirmed. A member that runs with an older copy
// of its disk does forget, and can form a majority with members that were down. That majority has
// another history. It must not take away what this node has:
//
//   - At a start this node applies all entries that it knew to be committed (applyCommitted).
//   - A leader that replaces an applied entry stops this node. Other replaced entries are set aside
//     (storage.RaftStore.DeleteRange).
//   - A snapshot is treated in the same way before it replaces anything (acceptSnapshot).
//   - Both histories can have a leader in the same term. Raft then takes different entries for the
//     same, so this node compares their content (checkHistory).

// applyCommitted brings the state machine to where it was when this node stopped.
func (c *Cluster) applyCommitted() error {
	after := max(c.cfg.FSM.AppliedIndex(), c.snapshots.Newest().Index)
	return c.log.Replay(c.cfg.FSM, after, c.log.CommittedIndex())
}

// acceptSnapshot is called before a received snapshot replaces the state and the log. It stops this
// node if the snapshot lacks an applied entry, and sets other entries aside that it lacks.
func (c *Cluster) acceptSnapshot(meta *raft.SnapshotMeta, checkpoint string) error {
	err := c.compareSnapshot(meta, checkpoint)
	if errors.Is(err, storage.ErrEntriesLost) {
		c.fail(fmt.Errorf("the leader has sent a snapshot at entry %d: %w", meta.Index, err))
	}
	return err
}

func (c *Cluster) compareSnapshot(meta *raft.SnapshotMeta, checkpoint string) error {
	own := c.snapshots.Newest()
	applied := max(c.cfg.FSM.AppliedIndex(), own.Index)
	last, lastErr := c.log.LastIndex()
	entry, err := c.log.Entry(meta.Index)
	if err := errors.Join(lastErr, err); err != nil {
		return err
	}
	// In one history, terms never decrease, and committed entries never change.
	if meta.Index >= own.Index && meta.Term < own.Term || meta.Index <= own.Index && meta.Term > own.Term ||
		entry != nil && entry.Term != meta.Term && meta.Index <= applied {
		return storage.ErrEntriesLost
	}
	if entry != nil && entry.Term == meta.Term {
		last = meta.Index // later entries stay, see storage.RaftStore.DeleteRange
	}
	commands, err := c.log.Commands(applied+1, last)
	if err == nil {
		commands, err = c.cfg.CompareSnapshot(checkpoint, meta.Index, commands)
	}
	if err != nil {
		return err
	}
	return storage.WriteCommands(filepath.Join(c.cfg.Dir, storage.SetAsideDir), commands)
}

const (
	methodEntryDigest = "entry-digest"
	// entryDigestTimeout is how long the first entries of a new leader wait for that call.
	entryDigestTimeout = time.Second
)

// leaderTerm identifies a leader.
type leaderTerm struct {
	id   raft.ServerID
	term uint64
}

// checkHistory stops this node if a leader has another entry than this node with the same index and
// term. It compares the entries in a message, and once for each leader the entry before them. Of
// the entries in this node's snapshot it knows only that none has a later term than the snapshot.
func (c *Cluster) checkHistory(leader raft.ServerID, m *raft.AppendEntriesRequest) error {
	r, snapshot := c.atomicRaft.Load(), c.snapshots.Newest()
	if r == nil || m.Term < r.CurrentTerm() {
		return nil
	}
	last := r.LastIndex()
	ownDigest := func(index, term uint64) []byte {
		if index != 0 && index <= snapshot.Index && term > snapshot.Term {
			c.fail(fmt.Errorf("%s has another entry %d: %w", nodeName(leader), index, storage.ErrEntriesLost))
		}
		var own raft.Log
		if index == 0 || index > last || c.log.Bolt.GetLog(index, &own) != nil || own.Term != term {
			return nil
		}
		return entryDigest(&own)
	}
	for _, entry := range m.Entries {
		if own := ownDigest(entry.Index, entry.Term); own != nil {
			c.compareDigests(leader, own, entryDigest(entry))
		}
	}
	if sender := (leaderTerm{leader, m.Term}); c.comparedLeader.Load() != sender {
		if own := ownDigest(m.PrevLogEntry, m.PrevLogTerm); own != nil {
			c.comparedLeader.Store(sender)
			c.askForDigest(sender, encodeEntryID(m.PrevLogEntry, m.PrevLogTerm), own)
		}
	}
	return c.Err()
}

// askForDigest compares an entry with that of a leader. The network may work in one direction only,
// so it waits for one call, and repeats that in the background while the leader stays.
func (c *Cluster) askForDigest(leader leaderTerm, entry, own []byte) {
	isAnswered := func() bool {
		ctx, cancel := context.WithTimeout(c.ctx, entryDigestTimeout)
		defer cancel()
		theirs, err := c.calls.callMember(ctx, leader.id, methodEntryDigest, entry)
		c.compareDigests(leader.id, own, theirs)
		return err == nil || errors.Is(err, ErrUnknownMethod) // an earlier release
	}
	if isAnswered() {
		return
	}
	go func() {
		for {
			select {
			case <-c.ctx.Done():
				return
			case <-time.After(entryDigestTimeout):
			}
			if isAnswered() || c.comparedLeader.Load() != leader {
				return
			}
		}
	}()
}

// compareDigests stops this node if a leader's digest is known, and is not its own.
func (c *Cluster) compareDigests(leader raft.ServerID, own, theirs []byte) {
	if len(theirs) > 0 && !bytes.Equal(own, theirs) {
		c.fail(fmt.Errorf("%s has other entries of the same term: %w", nodeName(leader), storage.ErrEntriesLost))
	}
}

func encodeEntryID(index, term uint64) []byte {
	return binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(nil, index), term)
}

// entryDigest identifies an entry. The time tells the first entries of two leaders apart, which
// have no data.
func entryDigest(entry *raft.Log) []byte {
	sum := sha256.Sum256(append(encodeEntryID(entry.Index, uint64(entry.AppendedAt.UnixNano())), entry.Data...))
	return sum[:]
}

// handleEntryDigest answers with the digest of an entry, or with nothing if the log lacks it.
func (c *Cluster) handleEntryDigest(_ context.Context, _ Peer, body []byte) ([]byte, error) {
	if len(body) != 16 {
		return nil, fmt.Errorf("the id of an entry has 16 bytes, not %d", len(body))
	}
	index := binary.BigEndian.Uint64(body)
	entry, err := c.log.Entry(index)
	// Raft also sends entries from memory that a clean-up has erased from the disk.
	if cached := new(raft.Log); entry == nil && c.atomicRaft.Load() != nil && c.raftStore.GetLog(index, cached) == nil {
		entry = cached
	}
	if err != nil || entry == nil || !bytes.Equal(body, encodeEntryID(entry.Index, entry.Term)) {
		return nil, err
	}
	return entryDigest(entry), nil
}

// Log returns the log of this node. Use only methods that read.
func (c *Cluster) Log() *storage.Log { return c.log }
