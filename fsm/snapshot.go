package fsm

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"strconv"
	"strings"
	"sync"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"tumbler/failpoint"
)

// Flush writes the applied entries to the disk. Further entries are applied meanwhile. No entry is
// applied during Snapshot, so call Flush before it: then Snapshot has little to write.
func (s *Store) Flush() error {
	s.mu.RLock()
	db, open, err := s.db, s.views, s.stopped
	if err == nil {
		open.Add(1)
	}
	s.mu.RUnlock()
	if err != nil {
		return err
	}
	defer open.Done()
	return failpoint.Step("store-flush", db.Flush)
}

// Snapshot implements raft.FSM. It flushes the store, so that the applied index is on the disk, and
// makes a checkpoint: a directory with hard links to the files of the store. The sink that gets the
// checkpoint must sync it.
func (s *Store) Snapshot() (raft.FSMSnapshot, error) {
	if err := s.checkStopped(); err != nil {
		return nil, err
	}
	s.pacer.Suspend()
	defer s.pacer.Resume()
	if err := failpoint.Step("snapshot-flush", s.db.Flush); err != nil {
		return nil, s.fail(fmt.Errorf("flushing the store: %w", err))
	}
	s.checkpointCount++
	path := filepath.Join(s.config.Dir, checkpointPrefix+strconv.FormatUint(s.applied, 10)+"-"+strconv.Itoa(s.checkpointCount))
	if err := s.config.FS.RemoveAll(path); err != nil {
		return nil, err
	}
	if err := failpoint.Step("snapshot-checkpoint", func() error { return s.db.Checkpoint(path) }); err != nil {
		return nil, fmt.Errorf("making a checkpoint of the store: %w", err)
	}
	return &checkpoint{path, s.config.FS}, nil
}

// Checkpoint writes what the store has flushed to a new directory, by hard links. It is safe for
// concurrent use.
func (s *Store) Checkpoint(dir string) error {
	view, err := s.View() // keeps the store open
	if err != nil {
		return err
	}
	defer view.Close()
	s.mu.RLock()
	db, views := s.db, s.views
	s.mu.RUnlock()
	if db == nil || views != view.openViews {
		return errStoreReplaced
	}
	return failpoint.Step("rescue-checkpoint", func() error { return db.Checkpoint(dir) })
}

// checkpoint is a directory that Persist gives to Raft's snapshot store.
type checkpoint struct {
	path  string
	files vfs.FS
}

// Persist implements raft.FSMSnapshot. The sink moves the directory to the other snapshots.
func (c *checkpoint) Persist(sink raft.SnapshotSink) error {
	adopter, ok := sink.(interface{ AdoptDir(path string) error })
	if !ok {
		return errors.Join(fmt.Errorf("the snapshot sink %T cannot adopt a directory", sink), sink.Cancel())
	}
	if err := adopter.AdoptDir(c.path); err != nil {
		return errors.Join(err, sink.Cancel())
	}
	return sink.Close()
}

// Release implements raft.FSMSnapshot. It removes the directory if no sink has moved it.
func (c *checkpoint) Release() { _ = c.files.RemoveAll(c.path) } // if that fails, Recover removes it at the next start

// Restore implements raft.FSM. It replaces the store with a snapshot from the disk of this machine.
// After a crash, the node has either the old or the new store.
func (s *Store) Restore(from io.ReadCloser) error {
	defer from.Close()
	if err := s.checkStopped(); err != nil {
		return err
	}
	local, ok := localCheckpoint(from)
	if !ok {
		return fmt.Errorf("a snapshot can only be restored from a local directory, not from a %T", from)
	}
	return s.replaceDB(local)
}

// localCheckpoint returns the directory of a snapshot that Raft's snapshot store has opened.
func localCheckpoint(from io.ReadCloser) (string, bool) {
	for {
		if f, ok := from.(interface{ Dir() string }); ok {
			return f.Dir(), true
		}
		w, ok := from.(raft.ReadCloserWrapper)
		if !ok {
			return "", false
		}
		from = w.WrappedReadCloser()
	}
}

// replaceDB replaces the store with a copy of a checkpoint.
func (s *Store) replaceDB(checkpoint string) error {
	next, err := nextSubdir(s.subdir)
	if err != nil {
		return err
	}
	path := filepath.Join(s.config.Dir, next)
	files := s.config.FS
	if err := files.RemoveAll(path); err != nil {
		return err
	}
	if err := files.MkdirAll(path, 0o700); err != nil {
		return err
	}
	if err := linkCheckpoint(files, checkpoint, path); err != nil {
		return fmt.Errorf("copying a snapshot to the store: %w", err)
	}
	if err := syncDir(files, path); err != nil {
		return err
	}
	if _, err := s.checkCheckpoint(path); err != nil {
		return err
	}
	if err := setCurrentSubdir(files, s.config.Dir, next); err != nil {
		return err
	}
	s.mu.Lock()
	db, subdir, views := s.db, s.subdir, s.views
	s.keyIDs.isReplaced.Store(true)
	s.mu.Unlock()
	if err := s.openSubdir(next); err != nil {
		return s.fail(err)
	}
	s.closing.Go(func() { s.closeReplaced(db, views, filepath.Join(s.config.Dir, subdir)) })
	return nil
}

// closeReplaced waits until all views of the replaced store are closed, and removes it. Restore
// must not wait for that: the owner of a view may wait for a later log entry.
func (s *Store) closeReplaced(db *pebble.DB, views *sync.WaitGroup, path string) {
	views.Wait()
	err := db.Close()
	if err == nil {
		err = failpoint.Step("store-old-removal", func() error { return s.config.FS.RemoveAll(path) })
	}
	if err != nil {
		_ = s.fail(fmt.Errorf("removing the replaced store: %w", err))
	}
}

// checkCheckpoint returns the last command in a checkpoint. It returns ErrWrongCluster if the
// checkpoint is of another cluster, or of another incarnation: their logs differ.
func (s *Store) checkCheckpoint(path string) (lastCommand, error) {
	last, theirs, err := readCheckpoint(s.config.FS, path, s.config.Logger)
	if err != nil {
		return last, err
	}
	mine := &s.control.cluster
	if mine.ID != (ID{}) && (theirs.ID != mine.ID || theirs.Incarnation != mine.Incarnation) {
		return last, fmt.Errorf("%w: this node is in cluster %v, incarnation %d, the snapshot is of cluster %v, incarnation %d", ErrWrongCluster,
			mine.ID, mine.Incarnation, theirs.ID, theirs.Incarnation)
	}
	return last, nil
}

// noLockFS opens a store for reading without a lock file: a checkpoint is sent to other nodes, and
// must not change.
type noLockFS struct{ vfs.FS }

func (noLockFS) Lock(string) (io.Closer, error) { return io.NopCloser(nil), nil }

// InspectCheckpoint returns the applied index and the cluster record of a checkpoint, without
// changing it. The record is empty before Bootstrap.
func InspectCheckpoint(path string, logger hclog.Logger) (applied uint64, cluster Cluster, err error) {
	last, cluster, err := readCheckpoint(vfs.Default, path, logger)
	return last.index, cluster, err
}

// VerifyCheckpoint reads every record of a checkpoint, and calls check for each blob of the current
// epoch. It returns an error if a file is damaged, if blobs are missing, or if a store that
// supports featureLevel could not open the checkpoint.
func VerifyCheckpoint(ctx context.Context, path string, featureLevel uint32, check func(n uint64, blob []byte) error) (err error) {
	db, err := openCheckpoint(vfs.Default, path, hclog.NewNullLogger())
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, db.Close()) }()
	control, err := (&Store{config: Config{FeatureLevel: featureLevel}}).loadControl(db)
	if err != nil {
		return err
	}
	current, blobs := epochPrefix(control.cluster.Epochs.Current), uint64(0)
	err = scanRange(db, nil, nil, func(key, value []byte) (bool, error) {
		if err := ctx.Err(); err != nil || !bytes.HasPrefix(key, current) {
			return true, err
		}
		blobs++
		return true, check(blobNumber(key), value)
	})
	if want := control.cluster.KeyCounts.Total(); err == nil && blobs != want {
		return fmt.Errorf("the store has %d encrypted keys, and should have %d", blobs, want)
	}
	return err
}

// openCheckpoint opens a checkpoint for reading. If a file is damaged, reads return an error. By
// default Pebble would end the process.
func openCheckpoint(files vfs.FS, path string, logger hclog.Logger) (*pebble.DB, error) {
	db, err := pebble.Open(path, &pebble.Options{
		ReadOnly: true, DisableWAL: true, FormatMajorVersion: pebble.FormatColumnarBlocks, FS: noLockFS{files}, MaxOpenFiles: 100,
		Logger: pebbleLogger{&Store{config: Config{Logger: logger}}}, EventListener: &pebble.EventListener{DataCorruption: func(pebble.DataCorruptionInfo) {}},
	})
	if err != nil {
		return nil, fmt.Errorf("opening the snapshot in %s: %w", path, err)
	}
	return db, nil
}

func readCheckpoint(files vfs.FS, path string, logger hclog.Logger) (last lastCommand, cluster Cluster, err error) {
	db, err := openCheckpoint(files, path, logger)
	if err != nil {
		return last, cluster, err
	}
	defer func() { err = errors.Join(err, db.Close()) }()
	if last, err = readLastCommand(db); err != nil {
		return last, cluster, err
	}
	if err := getRecord(db, keyCluster, &cluster); err != nil && !errors.Is(err, ErrNotFound) {
		return last, cluster, err
	}
	return last, cluster, nil
}

func nextSubdir(subdir string) (string, error) {
	n, err := strconv.ParseUint(strings.TrimPrefix(subdir, subdirPrefix), 10, 64)
	if err != nil {
		return "", fmt.Errorf("the directory of the store has the name %q, which does not end with a number", subdir)
	}
	return subdirPrefix + strconv.FormatUint(n+1, 10), nil
}

// linkCheckpoint copies a checkpoint into an empty directory. It links the tables, because Pebble
// never changes them.
func linkCheckpoint(files vfs.FS, from, to string) error {
	return walk(files, from, "", func(relative string, isDir bool) error {
		source, target := filepath.Join(from, relative), filepath.Join(to, relative)
		switch {
		case isDir:
			return files.MkdirAll(target, 0o700)
		case strings.HasSuffix(relative, ".sst"):
			return failpoint.Step("store-link", func() error { return vfs.LinkOrCopy(files, source, target) })
		}
		return failpoint.Step("store-copy", func() error { return vfs.Copy(files, source, target) })
	})
}

// Recover compares the store with the log and its newest snapshot, before Raft starts. If the store
// is older than the snapshot, Recover replaces it, because Raft repeats only entries after the
// snapshot. It returns ErrWrongCluster or ErrAheadOfLog if the store does not belong to the log.
//
// checkpoint is the directory of the newest snapshot, or "" if there is none. snapshotIndex is the
// index of that snapshot, and lastIndex that of the last entry in the log. entry returns an entry
// of the log, or nil if the log does not have it.
func (s *Store) Recover(checkpoint string, snapshotIndex, lastIndex uint64, entry func(index uint64) (*raft.Log, error)) error {
	if err := s.removeLeftovers(); err != nil {
		return err
	}
	if s.applied > max(snapshotIndex, lastIndex) {
		return fmt.Errorf("%w: the state is at index %d, and the log ends at %d. Remove raft/ and state/ in the data directory, keep unit/, start the node, "+
			"remove it from the cluster, and let it join again with a new token", ErrAheadOfLog, s.applied, max(snapshotIndex, lastIndex))
	}
	inStore, inSnapshot := lastCommand{s.applied, s.checksum}, lastCommand{}
	if checkpoint != "" {
		var err error
		if inSnapshot, err = s.checkCheckpoint(checkpoint); err != nil {
			return err
		}
	}
	dir := s.config.Dir
	if inStore.index < inSnapshot.index {
		inStore, dir = inSnapshot, filepath.Dir(checkpoint)
	}
	logged, err := entry(inStore.index)
	if err != nil {
		return err
	}
	if logged != nil && checksumOf(logged.Data) != inStore.checksum || logged == nil && checkpoint != "" && inStore != inSnapshot {
		return fmt.Errorf("%w: command %d in %s is not the one in the log: move this directory away, and start the node again. "+
			"It restores its state from log and snapshots", ErrWrongCluster, inStore.index, dir)
	}
	if s.applied >= inSnapshot.index {
		return nil
	}
	return s.replaceDB(checkpoint)
}

// removeLeftovers removes incomplete checkpoints and replaced stores, which a crash has left.
func (s *Store) removeLeftovers() error {
	names, err := s.config.FS.List(s.config.Dir)
	if err != nil {
		return err
	}
	for _, name := range names {
		if name != currentFileName && name != s.subdir {
			if err := s.config.FS.RemoveAll(filepath.Join(s.config.Dir, name)); err != nil {
				return err
			}
		}
	}
	return nil
}
