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
// term. It compares the entries in a message, and once for each leader the entry before them.
func (c *Cluster) checkHistory(leader raft.ServerID, m *raft.AppendEntriesRequest) error {
	r := c.atomicRaft.Load()
	if r == nil || m.Term < r.CurrentTerm() {
		return nil
	}
	last, isAsked := r.LastIndex(), false
	differs := func(index, term uint64, theirs func() []byte) bool {
		var own raft.Log
		if index == 0 || index > last || c.log.Bolt.GetLog(index, &own) != nil || own.Term != term {
			return false
		}
		digest := theirs()
		return len(digest) > 0 && !bytes.Equal(digest, entryDigest(&own))
	}
	sender := leaderTerm{leader, m.Term}
	isOther := c.comparedLeader.Load() != sender && differs(m.PrevLogEntry, m.PrevLogTerm, func() []byte {
		isAsked = true
		ctx, cancel := context.WithTimeout(c.ctx, entryDigestTimeout)
		defer cancel()
		// An earlier release lacks the method, and the network may work in one direction only.
		digest, _ := c.calls.callMember(ctx, leader, methodEntryDigest, encodeEntryID(m.PrevLogEntry, m.PrevLogTerm))
		return digest
	})
	for _, entry := range m.Entries {
		isOther = isOther || differs(entry.Index, entry.Term, func() []byte { return entryDigest(entry) })
	}
	if isOther {
		c.fail(fmt.Errorf("%s has other entries of the same term: %w", nodeName(leader), storage.ErrEntriesLost))
	} else if isAsked {
		c.comparedLeader.Store(sender)
	}
	return c.Err()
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
