package cluster

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"tumbler/cluster/storage"
	"tumbler/failpoint"
)

// applier passes Raft's entries to the state machine. After an error of the state machine it passes
// on nothing more.
type applier struct {
	fsm             StateMachine
	lastApplied     *lastApplied
	onCommitted     func(*raft.Log) error // called with the last entry of each batch, before it is applied
	onApplied       func()                // called after each change of the state machine
	onFatal         func(error)
	onConfiguration func(index uint64, configuration raft.Configuration) error // called with each committed configuration
	failed          atomic.Bool

	// deliveredIndex is the index up to which Raft has passed on entries or a snapshot. After a
	// start it can be lower than the index of the state machine, because Raft repeats entries.
	deliveredIndex atomic.Uint64
}

var _ raft.BatchingFSM = (*applier)(nil)

func (a *applier) Apply(entry *raft.Log) any { return a.ApplyBatch([]*raft.Log{entry})[0] }

// ApplyBatch gives entries to the state machine, and configurations also to onConfiguration. If one
// of them fails, this node stops.
func (a *applier) ApplyBatch(entries []*raft.Log) []any {
	for _, entry := range entries {
		if entry.Type != raft.LogConfiguration || a.failed.Load() {
			continue
		}
		if err := a.onConfiguration(entry.Index, raft.DecodeConfiguration(entry.Data)); err != nil {
			a.stop(err)
		}
	}
	if last := entries[len(entries)-1]; last.Index > a.fsm.AppliedIndex() { // after a start, Raft repeats entries
		if err := a.onCommitted(last); err != nil {
			a.stop(fmt.Errorf("noting the last committed entry: %w", err))
		}
	}
	if a.failed.Load() {
		return slices.Repeat([]any{ErrShutdown}, len(entries))
	}
	out := a.fsm.ApplyBatch(entries)
	for i, entry := range entries {
		if entry.Type == raft.LogConfiguration {
			a.lastApplied.set(entry)
		}
		if entry.Type != raft.LogCommand {
			continue
		}
		switch response := out[i].(type) {
		case []byte:
			a.lastApplied.set(entry)
		case error:
			a.stop(fmt.Errorf("applying entry %d: %w", entry.Index, response))
		default:
			a.stop(fmt.Errorf("applying entry %d: the state machine answered with a %T instead of a []byte", entry.Index, response))
		}
	}
	a.deliveredIndex.Store(entries[len(entries)-1].Index)
	a.onApplied()
	return out
}

func (a *applier) stop(err error) {
	a.failed.Store(true)
	a.onFatal(err)
}

func (a *applier) Snapshot() (raft.FSMSnapshot, error) {
	if a.failed.Load() {
		return nil, ErrShutdown
	}
	return a.fsm.Snapshot()
}

// Restore gives a snapshot to the state machine. If that fails, this node stops.
func (a *applier) Restore(snapshot io.ReadCloser) error {
	if a.failed.Load() {
		return ErrShutdown
	}
	if err := a.fsm.Restore(snapshot); err != nil {
		a.stop(fmt.Errorf("restoring a snapshot: %w", err))
		return err
	}
	a.deliveredIndex.Store(a.fsm.AppliedIndex())
	a.onApplied()
	return nil
}

// applyBacklog limits the memory of tables that wait for the state machine. While the committed
// tables that are not applied yet are larger than the limit, the log stores no further table.
// Raft's own limit is 128 groups of entries, which would be gigabytes.
type applyBacklog struct {
	limit       int64 // bytes
	committed   func() uint64
	applied     func() uint64
	waitApplied func(ctx context.Context, index uint64) error

	mu     sync.Mutex
	tables []waitingTable // by index
}

type waitingTable struct {
	index uint64
	bytes int64
}

// waitForCapacity waits until the log may store the table of an entry, or the context ends. Raft's
// main goroutine calls it. That goroutine has already passed on every committed entry, so the state
// machine can apply them meanwhile.
func (b *applyBacklog) waitForCapacity(ctx context.Context, index uint64, bytes int64) {
	if target := b.add(index, bytes); target > 0 {
		_ = b.waitApplied(ctx, target) // an error means that this node is closing
	}
}

// add records a table. It returns the index of the entry that must be applied first, or 0 if there
// is none.
func (b *applyBacklog) add(index uint64, bytes int64) uint64 {
	applied, committed := b.applied(), b.committed()
	b.mu.Lock()
	defer b.mu.Unlock()
	kept := b.tables[:0]
	var waiting int64
	for _, t := range b.tables {
		if t.index <= applied || t.index >= index { // applied, or replaced by the entries of a new leader
			continue
		}
		kept = append(kept, t)
		if t.index <= committed {
			waiting += t.bytes
		}
	}
	b.tables = append(kept, waitingTable{index, bytes})
	for _, t := range kept {
		if waiting <= b.limit || t.index > committed {
			break
		}
		waiting -= t.bytes
		if waiting <= b.limit {
			return t.index
		}
	}
	return 0
}

const (
	minTrailing           = 64 // entries that always stay in the log below a snapshot
	snapshotRetryInterval = time.Second
)

// Snapshot takes a snapshot, unless nothing has changed since the last one. After a start it first
// waits until Raft has repeated the entries that the state machine already has. Otherwise Raft
// would give the snapshot an index that is too low, or take none.
func (c *Cluster) Snapshot(ctx context.Context) error {
	c.snapshotMu.Lock()
	defer c.snapshotMu.Unlock()
	if err := c.waitUntil(ctx, func() bool { return c.applier.deliveredIndex.Load() >= c.cfg.FSM.AppliedIndex() }); err != nil {
		return fmt.Errorf("taking a snapshot: Raft has not repeated all applied entries yet: %w", err)
	}
	if err := c.cfg.FSM.Flush(); err != nil {
		return err
	}
	if err := c.setTrailingLogs(); err != nil {
		return err
	}
	err := c.waitForFuture(ctx, c.raft.Snapshot())
	if errors.Is(err, raft.ErrNothingNewToSnapshot) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("taking a snapshot: %w", err)
	}
	return nil
}

// setTrailingLogs tells Raft how many entries to keep below the next snapshot: the newest ones that
// together have trailingBytes, and at least minTrailing entries.
func (c *Cluster) setTrailingLogs() error {
	trailing := uint64(minTrailing)
	last := c.raft.LastIndex()
	if from := c.log.TrailingIndex(c.cfg.trailingBytes); from == 0 {
		trailing = max(trailing, last) // the whole log is smaller
	} else if from < last {
		trailing = max(trailing, last-from)
	}
	reload := c.raft.ReloadableConfig()
	reload.TrailingLogs = trailing
	return c.raft.ReloadConfig(reload)
}

// needsSnapshot reports whether the log has grown by SnapshotBytes since the last snapshot.
func (c *Cluster) needsSnapshot() bool {
	newest := c.snapshots.Newest().Index
	return c.raft.AppliedIndex() > newest && c.log.BytesAbove(newest) >= c.cfg.SnapshotBytes
}

// snapshotDelay returns how long to wait before a snapshot that is due. size is that of the last
// snapshot, in bytes. The delay is a second for each 64 MiB, and at most a minute. A snapshot links
// every file of the state. Without the delay, the time of a rotation would grow with the square of
// the number of keys.
func snapshotDelay(size int64) time.Duration {
	return time.Duration(min(size/(64<<20), 60)) * time.Second
}

// sleep waits for some time, and returns false if this node stops before.
func (c *Cluster) sleep(d time.Duration) bool {
	select {
	case <-time.After(d):
		return true
	case <-c.ctx.Done():
		return false
	}
}

// snapshotLoop takes a snapshot whenever the log has grown enough.
func (c *Cluster) snapshotLoop() {
	for {
		select {
		case <-c.log.Appended:
		case <-c.ctx.Done():
			return
		}
		// During the delay, a clean-up or a backup may take a snapshot.
		for c.needsSnapshot() && c.sleep(snapshotDelay(c.snapshots.Newest().Size)) && c.needsSnapshot() {
			err := c.Snapshot(c.ctx)
			if err != nil && c.ctx.Err() == nil {
				c.logger.Warn("cannot take a snapshot, and will try again", "error", err)
			}
			// Even after a success another one may be needed: the snapshot has only the applied
			// entries, and the log may have more.
			if !c.sleep(snapshotRetryInterval) {
				return
			}
		}
	}
}

// SnapshotStream reads a snapshot as a tar of its checkpoint directory, see StateMachine. The
// snapshot is not deleted before Close.
type SnapshotStream struct {
	io.ReadCloser
	Dir  string // the checkpoint directory. Its files may be read or linked, but not changed
	Size int64  // size of the stream in bytes
}

// OpenSnapshot takes a snapshot and opens it. The snapshot has every command that this node had
// applied before the call.
func (c *Cluster) OpenSnapshot(ctx context.Context) (*SnapshotStream, error) {
	if err := c.Snapshot(ctx); err != nil {
		return nil, err
	}
	for {
		metas, err := c.snapshots.List()
		if err != nil {
			return nil, err
		}
		if len(metas) == 0 {
			return nil, errors.New("this node has no state yet, so there is no snapshot")
		}
		meta, stream, err := c.snapshots.Open(metas[0].ID)
		switch {
		case errors.Is(err, os.ErrNotExist) && ctx.Err() == nil: // a newer snapshot has replaced it
			continue
		case err != nil:
			return nil, fmt.Errorf("opening the snapshot: %w", err)
		}
		return &SnapshotStream{ReadCloser: stream, Dir: c.snapshots.Checkpoint(meta.ID), Size: meta.Size}, nil
	}
}

// InitialState describes a new cluster with one member that starts with existing state, for
// instance from a backup.
type InitialState struct {
	Dir     string // Config.Dir of the member. It must be empty, or not exist
	Number  uint32
	Address string                        // host:port at which other nodes will reach the member
	Index   uint64                        // index of the last command in the state
	Persist func(raft.SnapshotSink) error // gives the sink the checkpoint directory with the state, see StateMachine
	Logger  hclog.Logger                  // default: none
}

// initialTerm is the term of the first snapshot in the new cluster. In every other cluster, entries
// after the first election have a higher term, so no log of the old cluster can continue from this
// snapshot.
const initialTerm = 1

// CreateFromState creates the directory of the first member. Open then starts the member. The new
// cluster has its own id and an empty log, so it never mixes with the cluster from which the state
// was taken, even if the nodes are the same.
func CreateFromState(s InitialState) error {
	logger := s.Logger
	if logger == nil {
		logger = hclog.NewNullLogger()
	}
	entries, err := os.ReadDir(s.Dir)
	if err == nil && len(entries) > 0 {
		err = fmt.Errorf("%s is not empty", s.Dir)
	}
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	log, err := storage.OpenLog(s.Dir, logger)
	if err != nil {
		return err
	}
	signer, err := openSigner(log, s.Number)
	if err != nil {
		return errors.Join(err, log.Close())
	}
	id := newClusterID()
	err = errors.Join(log.SetClusterID(id), failpoint.Step("cluster-create", func() error {
		return errors.Join(log.Bolt.SetUint64(storage.CurrentTermKey, initialTerm), log.Close())
	}))
	if err != nil {
		return fmt.Errorf("creating the log: %w", err)
	}
	snapshots, err := storage.OpenSnapshots(s.Dir, func() string { return hex.EncodeToString(id[:]) }, logger)
	if err != nil {
		return err
	}
	members := raft.Configuration{Servers: []raft.Server{{
		Suffrage: raft.Voter, ID: signer.id, Address: raft.ServerAddress(s.Address),
	}}}
	sink, err := snapshots.Create(1, s.Index, initialTerm, members, s.Index, nil)
	if err != nil {
		return err
	}
	if err := s.Persist(sink); err != nil {
		return errors.Join(fmt.Errorf("storing the state: %w", err), sink.Cancel())
	}
	if err := sink.Close(); err != nil {
		return fmt.Errorf("storing the state: %w", err)
	}
	return storage.SyncNames(s.Dir)
}
