package fsm

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/bloom"
	"github.com/cockroachdb/pebble/v2/sstable"
	"github.com/cockroachdb/pebble/v2/sstable/block"
	"github.com/cockroachdb/pebble/v2/vfs"

	"tumbler/failpoint"
	"tumbler/overload"
)

// tableFormat is the format of the tables in the log. All members of a cluster must be able to
// read it: changing it needs a new feature level.
const tableFormat = sstable.TableFormatPebblev4

// maxManifestSize is the size in bytes from which Pebble starts a new manifest, its log of changes
// to the list of tables. Each snapshot copies that log, and allocates 32 KiB for each change. With
// Pebble's default of 128 MiB, every rotation would make all later snapshots need more memory and
// time. A large store writes a new manifest only after as many changes as it has tables.
const maxManifestSize = 32 << 10

func (s *Store) options() *pebble.Options {
	o := PebbleOptions(s.cache)
	o.Logger, o.EventListener = pebbleLogger{s}, s.eventListener()
	o.FS = s.pacer.FS(unsyncedCheckpointFS{s.config.FS})
	if s.config.MaxOpenFiles > 0 {
		o.MaxOpenFiles = s.config.MaxOpenFiles
	}
	return o
}

// PebbleOptions returns the options of a store. The store needs no write-ahead log, since Raft has
// a log, and no compression, since ciphertext does not get smaller.
func PebbleOptions(cache *pebble.Cache) *pebble.Options {
	o := &pebble.Options{
		Cache:                       cache,
		DisableWAL:                  true,
		FormatMajorVersion:          pebble.FormatColumnarBlocks,
		MemTableSize:                16 << 20,
		MemTableStopWritesThreshold: 4,
		L0CompactionThreshold:       4,
		L0StopWritesThreshold:       1000,
		LBaseMaxBytes:               baseLevelSize,
		MaxOpenFiles:                1000,
		MaxManifestFileSize:         maxManifestSize,
	}
	// The second compaction is for a clean-up. Otherwise each of its steps would wait for a
	// compaction of other records, while the log and the memtable grow.
	o.CompactionConcurrencyRange = func() (lower, upper int) { return 1, 2 }
	// If a table overlaps the memtable, wait for its flush. Pebble would otherwise queue the table,
	// and double the size of all later memtables, however empty they are. Only the write of a
	// clean-up overlaps the tables of a rewrap, and the clean-up flushes that write at once anyway.
	o.Experimental.DisableIngestAsFlushable = func() bool { return true }
	// Ingest the tables of a rewrap into the lowest level, even if a file there has keys on both
	// sides of a table. Pebble would soon write a table in a higher level again, to merge it with
	// others.
	o.Experimental.IngestSplit = func() bool { return true }
	o.Experimental.SpanPolicyFunc = endOfTable
	for i := range o.Levels {
		o.Levels[i].FilterPolicy = bloom.FilterPolicy(10)
		o.Levels[i].Compression = func() *sstable.CompressionProfile { return block.NoCompression }
	}
	return o
}

// separatePrefixes are the kinds of records that share no table with other kinds, in ascending
// order. So a clean-up rewrites only secrets, and a flush of the few records that a rotation
// changes does not span those of all keys. Each further kind costs a flush more files to sync.
var separatePrefixes = slices.Sorted(slices.Values(append([]byte{prefixIndex, prefixKey, prefixList}, secretPrefixes...)))

// endOfTable returns the key before which a table that begins with first must end, or nil.
func endOfTable(first []byte) (policy pebble.SpanPolicy, end []byte, err error) {
	for _, prefix := range separatePrefixes {
		for _, end := range [][]byte{{prefix}, {prefix + 1}} {
			if bytes.Compare(first, end) < 0 {
				return policy, end, nil
			}
		}
	}
	return policy, nil, nil
}

// baseLevelSize is the size in bytes of the level into which Pebble compacts flushed tables. Keys
// have random ids, so such a compaction rewrites the whole level even if only a few keys are new,
// and each clean-up flushes several times. Pebble's default of 64 MiB would slow clients down then.
const baseLevelSize = 8 << 20

// maxPacedSublevels is the depth of Pebble's level 0 from which nothing is paced, since each
// sublevel makes reads slower.
const maxPacedSublevels = 8

// PaceBackgroundWork slows down the store's flushes and compactions for some seconds. Call it again
// and again while clients wait during a rotation: all nodes then compact at the same time, and for
// longer than they rewrap. The store keeps its full speed while a command waits for this work, and
// when it has fallen behind.
func (s *Store) PaceBackgroundWork() {
	s.pacer.Renew(func() bool {
		s.mu.RLock()
		defer s.mu.RUnlock()
		return s.db == nil || s.db.Metrics().Levels[0].Sublevels >= maxPacedSublevels
	})
}

// tableOptions returns the options of BuildTable.
func tableOptions() sstable.WriterOptions {
	return sstable.WriterOptions{
		TableFormat: tableFormat,
		Compression: block.NoCompression,
		BlockSize:   16 << 10,
	}
}

// pebbleLogger implements pebble.Logger.
type pebbleLogger struct{ store *Store }

func (l pebbleLogger) Infof(format string, args ...any) {
	l.store.config.Logger.Trace(fmt.Sprintf(format, args...))
}

func (l pebbleLogger) Errorf(format string, args ...any) {
	l.store.config.Logger.Error(fmt.Sprintf(format, args...))
}

// Fatalf stops the node. Pebble requires that it does not return.
func (l pebbleLogger) Fatalf(format string, args ...any) {
	err := fmt.Errorf(format, args...)
	isMachine := false // true: the machine is the cause, and not a bug, so that a stack trace does not help
	for _, arg := range args {
		if cause, ok := arg.(error); ok && (isDiskError(cause) || overload.OutOfDescriptors(cause)) {
			isMachine, err = true, fmt.Errorf("cannot write the store in %s: %w", l.store.config.Dir, cause)
		}
	}
	if onFatal := l.store.config.OnFatal; onFatal != nil {
		onFatal(err) // not Store.fail: the caller may hold the store's mutex
		if isMachine {
			select {} // wait until OnFatal has stopped the process
		}
	}
	panic(err)
}

// isDiskError reports whether the disk is full, damaged or read-only.
func isDiskError(err error) bool {
	for _, number := range []syscall.Errno{syscall.ENOSPC, syscall.EDQUOT, syscall.EROFS, syscall.EIO, syscall.EACCES, syscall.EPERM} {
		if errors.Is(err, number) {
			return true
		}
	}
	return false
}

// eventListener stops the node if the disk cannot be written. Pebble would retry for ever, and the
// apply goroutine would wait. The callback does not call Store.fail, because Pebble holds a mutex
// during the call.
func (s *Store) eventListener() *pebble.EventListener {
	listener := &pebble.EventListener{
		WriteStallBegin: func(pebble.WriteStallBeginInfo) { s.pacer.Suspend() },
		WriteStallEnd:   s.pacer.Resume,
		DataCorruption:  s.noteDamage,
	}
	listener.BackgroundError = func(err error) {
		if s.damage.Load() != nil { // Pebble repeats the compaction until the node has stopped
			return
		}
		if onFatal := s.config.OnFatal; onFatal != nil && isDiskError(err) {
			onFatal(fmt.Errorf("cannot write the store in %s: %w", s.config.Dir, err))
			return
		}
		s.config.Logger.Error("writing the replicated state to the disk failed in the background, will try again", "error", err)
	}
	return listener
}

// descriptorRetryFS opens files with overload.OpenFile. If the process has no file descriptor left,
// that closes connections and tries again. Otherwise too many connections would stop the store, and
// with it the node.
type descriptorRetryFS struct{ vfs.FS }

func (f descriptorRetryFS) Create(name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	return overload.OpenFile(func() (vfs.File, error) { return f.FS.Create(name, category) })
}

func (f descriptorRetryFS) Open(name string, opts ...vfs.OpenOption) (vfs.File, error) {
	return overload.OpenFile(func() (vfs.File, error) { return f.FS.Open(name, opts...) })
}

func (f descriptorRetryFS) OpenReadWrite(name string, category vfs.DiskWriteCategory, opts ...vfs.OpenOption) (vfs.File, error) {
	return overload.OpenFile(func() (vfs.File, error) { return f.FS.OpenReadWrite(name, category, opts...) })
}

func (f descriptorRetryFS) OpenDir(name string) (vfs.File, error) {
	return overload.OpenFile(func() (vfs.File, error) { return f.FS.OpenDir(name) })
}

func (f descriptorRetryFS) List(dir string) ([]string, error) {
	return overload.OpenFile(func() ([]string, error) { return f.FS.List(dir) })
}

func (f descriptorRetryFS) Unwrap() vfs.FS { return f.FS }

const checkpointPrefix = "checkpoint-"

// unsyncedCheckpointFS does not sync the files of checkpoints. While a checkpoint is made, no log
// entry is applied, so it must be fast. The snapshot store syncs the files later.
type unsyncedCheckpointFS struct{ vfs.FS }

func inCheckpoint(path string) bool {
	return strings.HasPrefix(filepath.Base(path), checkpointPrefix) || strings.HasPrefix(filepath.Base(filepath.Dir(path)), checkpointPrefix)
}

func (f unsyncedCheckpointFS) Create(name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	return withoutCheckpointSync(name)(f.FS.Create(name, category))
}

func (f unsyncedCheckpointFS) OpenReadWrite(name string, category vfs.DiskWriteCategory, opts ...vfs.OpenOption) (vfs.File, error) {
	return withoutCheckpointSync(name)(f.FS.OpenReadWrite(name, category, opts...))
}

func (f unsyncedCheckpointFS) OpenDir(name string) (vfs.File, error) {
	return withoutCheckpointSync(name)(f.FS.OpenDir(name))
}

func withoutCheckpointSync(name string) func(vfs.File, error) (vfs.File, error) {
	return func(file vfs.File, err error) (vfs.File, error) {
		if err == nil && inCheckpoint(name) {
			file = unsyncedFile{file}
		}
		return file, err
	}
}

type unsyncedFile struct{ vfs.File }

func (unsyncedFile) Sync() error                { return nil }
func (unsyncedFile) SyncData() error            { return nil }
func (unsyncedFile) SyncTo(int64) (bool, error) { return false, nil }

func readFile(files vfs.FS, path string) ([]byte, error) {
	file, err := files.Open(path)
	if err != nil {
		return nil, err
	}
	content, err := io.ReadAll(file)
	return content, errors.Join(err, file.Close())
}

// writeFileSync creates or replaces a file, and syncs it. The name is not durable before syncDir.
func writeFileSync(files vfs.FS, path string, content io.Reader) error {
	file, err := files.Create(path, vfs.WriteCategoryUnspecified)
	if err != nil {
		return err
	}
	if _, err = io.Copy(file, content); err == nil {
		err = failpoint.Step("store-file-sync", file.Sync)
	}
	return errors.Join(err, file.Close())
}

// syncDir makes the names of the files in a directory durable.
func syncDir(files vfs.FS, path string) error {
	dir, err := files.OpenDir(path)
	if err != nil {
		return err
	}
	return errors.Join(failpoint.Step("store-dir-sync", dir.Sync), dir.Close())
}

// walk calls each for every file and directory below root/dir, with its path relative to root. A
// directory comes before its content.
func walk(files vfs.FS, root, dir string, each func(relative string, isDir bool) error) error {
	names, err := files.List(files.PathJoin(root, dir))
	if err != nil {
		return err
	}
	for _, name := range names {
		relative := files.PathJoin(dir, name)
		info, err := files.Stat(files.PathJoin(root, relative))
		if err != nil {
			return err
		}
		if err := each(relative, info.IsDir()); err != nil {
			return err
		}
		if info.IsDir() {
			if err := walk(files, root, relative, each); err != nil {
				return err
			}
		}
	}
	return nil
}
