package fsm

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"tumbler/failpoint"
)

// cleanedFileName is a file with the index of the last clean-up that this node has finished. It is
// beside Pebble's files, and in no checkpoint. So a node that installs a snapshot cleans up again.
const cleanedFileName = "CLEANED"

var errStoreReplaced = errors.New("a snapshot has replaced the store")

// Cleaned returns the Index of the last Cleanup that this node has finished, or 0.
func (s *Store) Cleaned() uint64 {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.cleaned
}

// readCleaned returns 0 if the file is missing or damaged. The node then repeats the clean-up.
func (s *Store) readCleaned(dir string) uint64 {
	text, _ := readFile(s.config.FS, filepath.Join(dir, cleanedFileName))
	index, err := strconv.ParseUint(strings.TrimSpace(string(text)), 10, 64)
	if err != nil {
		return 0
	}
	return index
}

// CleanupBytes estimates how much disk space Clean or CleanCopy needs at most: the size of the
// store without earlier epochs.
func (s *Store) CleanupBytes() (uint64, error) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	if s.stopped != nil {
		return 0, s.stopped
	}
	current := epochPrefix(s.published.control.cluster.Epochs.Current)
	before, beforeErr := s.db.EstimateDiskUsage([]byte{0}, dbKey(prefixBlob))
	after, afterErr := s.db.EstimateDiskUsage(current, []byte{0xff})
	return before + after, errors.Join(beforeErr, afterErr)
}

// Clean does this node's part of the newest clean-up, while entries are applied. It removes deleted
// and replaced secrets from the files of the store, and waits for views that still show them. Then
// it calls cleanLog with Cleanup.Index. That must replace all snapshots, and erase earlier entries.
// After an error or a crash, call Clean again. Only one call may run at a time.
func (s *Store) Clean(ctx context.Context, cleanLog func(index uint64) error) error {
	s.mu.RLock()
	db, subdir, open, index, err := s.db, s.subdir, s.views, s.published.control.cleanup.Index, s.stopped
	epochs := s.published.control.cluster.Epochs
	if err == nil {
		open.Add(1)
	}
	s.mu.RUnlock()
	if err != nil {
		return err
	}
	defer open.Done()
	if err := s.waitForViews(ctx, db); err != nil {
		return err
	}
	// The next rotation may have made its cutover already. Its old epoch is not deleted yet.
	if err := dropDeleted(ctx, db, cmp.Or(epochs.Old, epochs.Current), epochs.Last); err != nil {
		return fmt.Errorf("compacting the store: %w", err)
	}
	if err := cleanLog(index); err != nil {
		return err
	}
	if err := s.waitForRemovals(ctx, db, subdir); err != nil {
		return err
	}
	files, dir := s.config.FS, filepath.Join(s.config.Dir, subdir)
	// Without these syncs, a power failure could bring removed files back.
	if err := errors.Join(syncDir(files, dir), syncDir(files, s.config.Dir)); err != nil {
		return err
	}
	err = failpoint.Step("cleanup-note", func() error {
		return writeFileSync(files, filepath.Join(dir, cleanedFileName), strings.NewReader(fmt.Sprintln(index)))
	})
	if err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.db != db {
		return errStoreReplaced
	}
	s.cleaned = index
	return nil
}

// poll calls done until it returns true or an error, or until db is no longer in use. The pauses
// grow, since done may list all files of the store.
func (s *Store) poll(ctx context.Context, db *pebble.DB, done func() (bool, error)) error {
	for interval := 50 * time.Millisecond; ; interval = min(2*interval, 500*time.Millisecond) {
		if ok, err := done(); ok || err != nil {
			return err
		}
		s.mu.RLock()
		replaced := s.db != db
		s.mu.RUnlock()
		if replaced {
			return errStoreReplaced
		}
		pause, cancel := context.WithTimeout(ctx, interval)
		<-pause.Done()
		cancel()
		if err := ctx.Err(); err != nil {
			return err
		}
	}
}

// waitForViews waits until all views of earlier states are closed. A compaction keeps what they
// show.
func (s *Store) waitForViews(ctx context.Context, db *pebble.DB) error {
	now, err := touch(db, dbKey(prefixBlob), epochPrefix(0))
	if err != nil {
		return err
	}
	return s.poll(ctx, db, func() (bool, error) {
		open := db.Metrics().Snapshots
		return open.Count == 0 || open.EarliestSeqNum >= now, nil
	})
}

// waitForRemovals waits until the files are gone that the store no longer uses: replaced tables,
// replaced stores, and checkpoints. Their last readers remove them.
func (s *Store) waitForRemovals(ctx context.Context, db *pebble.DB, subdir string) error {
	left, err := s.unusedFiles(db, subdir)
	if err != nil {
		return err
	}
	return s.poll(ctx, db, func() (bool, error) {
		unused, err := s.unusedFiles(db, subdir)
		left = slices.DeleteFunc(left, func(name string) bool { return !slices.Contains(unused, name) })
		return len(left) == 0, err
	})
}

func (s *Store) unusedFiles(db *pebble.DB, subdir string) ([]string, error) {
	outer, outerErr := s.config.FS.List(s.config.Dir)
	inner, innerErr := s.config.FS.List(filepath.Join(s.config.Dir, subdir))
	levels, err := db.SSTables()
	used := map[string]bool{subdir: true}
	for _, table := range slices.Concat(levels...) {
		used[table.BackingSSTNum.String()+".sst"] = true
	}
	return slices.DeleteFunc(slices.Concat(outer, inner), func(name string) bool {
		isCopy := strings.HasPrefix(name, subdirPrefix) || strings.HasPrefix(name, checkpointPrefix)
		return used[name] || !isCopy && !strings.HasSuffix(name, ".sst")
	}), errors.Join(outerErr, innerErr, err)
}

// CleanCopy copies a checkpoint without deleted and replaced secrets, and without the old epoch,
// which a restore never needs. It returns a directory that the caller must remove. After a crash
// Recover does that. The copy is not synced, and shares the other tables with the checkpoint.
func (s *Store) CleanCopy(ctx context.Context, checkpoint string) (dir string, err error) {
	files := unsyncedCheckpointFS{s.config.FS}
	newName := func() string { return filepath.Join(s.config.Dir, checkpointPrefix+rand.Text()) }
	work, clean := newName(), newName()
	if err := files.MkdirAll(work, 0o700); err != nil {
		return "", err
	}
	defer func() {
		if err = errors.Join(err, files.RemoveAll(work)); err != nil {
			err = errors.Join(err, files.RemoveAll(clean))
		}
	}()
	if err := linkCheckpoint(files, checkpoint, work); err != nil {
		return "", err
	}
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	o := PebbleOptions(nil)
	o.FS, o.Logger, o.DisableAutomaticCompactions, o.MaxOpenFiles = files, pebbleLogger{s}, true, 100
	o.EventListener = &pebble.EventListener{BackgroundError: fail, DataCorruption: func(pebble.DataCorruptionInfo) {}}
	db, err := pebble.Open(work, o)
	if err != nil {
		return "", err
	}
	defer func() { err = errors.Join(err, db.Close()) }()
	var cluster Cluster
	if err := getRecord(db, keyCluster, &cluster); err != nil {
		return "", err
	}
	if err := dropDeleted(ctx, db, cluster.Epochs.Current, cluster.Epochs.Last); err != nil {
		return "", fmt.Errorf("compacting the store: %w", errors.Join(err, context.Cause(ctx)))
	}
	return clean, failpoint.Step("backup-checkpoint", func() error { return db.Checkpoint(clean) })
}
