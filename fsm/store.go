package fsm

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"tumbler/failpoint"
	"tumbler/fsm/pacing"
	"tumbler/internal/format/salvage"
)

// Config configures a Store.
type Config struct {
	// Dir is the directory of the store. Open creates it. It must be on the same file system as
	// Raft's log.
	Dir string
	// FS is the file system. Default: the machine's.
	FS vfs.FS
	// TablePath returns the file with the table of a log entry. The store links it instead of
	// writing the table again. nil: there are no such files.
	TablePath func(index, term uint64) string
	// TableDigest returns the SHA-256 of the table of a log entry and whether the log knows it.
	// Otherwise the store computes it, which is most of the work of checking a table. May be nil.
	TableDigest func(index, term uint64) ([32]byte, bool)
	// ManagedKeyVersions returns the number of versions in the body of a managed key's record, for
	// View.NewKeys. nil: managed keys are not counted.
	ManagedKeyVersions func(body []byte) int
	// KeepsChanges makes the store remember what View.Changes needs.
	KeepsChanges bool
	// OnFatal is called with the reason when the store has failed, and the node must stop. It must
	// not call the store. May be nil.
	OnFatal func(error)
	// MinIngestSize is the size in bytes from which a table is ingested. The blobs of smaller
	// tables are written like other records: to ingest a table takes two disk syncs, and later
	// entries wait for them. The state is the same. Default: 256 KiB.
	MinIngestSize int
	// CacheSize is the size of Pebble's block cache in bytes. Default: 64 MiB.
	CacheSize int64
	// MaxOpenFiles is the number of files that Pebble may keep open. Default: 1,000.
	MaxOpenFiles int
	// FeatureLevel is the highest feature level that the node supports. Default: FeatureLevel.
	// Tests set a higher one.
	FeatureLevel uint32
	// Logger may be nil.
	Logger hclog.Logger
}

// Store is one node's copy of the state. Raft calls ApplyBatch, Snapshot and Restore from one
// goroutine, the apply goroutine. All other methods are safe for concurrent use.
type Store struct {
	config Config
	pacer  pacing.Pacer

	damage    atomic.Pointer[error] // see noteDamage
	lateWrite atomic.Uint64         // index of the last entry since the start for which isLateWrite was true

	// Only the apply goroutine uses these.
	control         *controlState
	results         *recentResults
	applied         uint64      // index of the last applied command
	visible         uint64      // see VisibleIndex
	checksum        checksum    // checksum of the command at applied
	term            termMark    // the last one
	pendingTables   []*raft.Log // entries whose tables ingestAndCommit will ingest
	checkpointCount int         // for the names of checkpoints

	// The apply goroutine keeps these for the commands since the last commit.
	isClusterUnwritten bool   // a command has changed control.cluster
	checkedCaller      string // see tx.checkedCaller
	lookup             keyLookup

	mu        sync.RWMutex
	db        *pebble.DB
	views     *sync.WaitGroup // open views of db
	records   *recordCache    // of db. Only the apply goroutine replaces it
	newKeys   *newKeyLedger   // of db, like records
	changes   *newKeyLedger   // of db, like records. See View.NewChanges
	journal   *journal        // of db, like records
	keyIDs    *keyIDFilter    // of db, like records
	cache     *pebble.Cache
	subdir    string
	cleaned   uint64 // of subdir, see Cleaned
	published published
	changed   chan struct{}           // closed when published.control changes
	advanced  chan struct{}           // closed when published.index changes, and when the store stops
	digests   map[uint64]*stateDigest // by log index
	stopped   error

	digesting  bool         // computeDigests is running
	nextDigest *stateDigest // the digest that computeDigests computes next; nil: none

	closing sync.WaitGroup // running calls of closeReplaced
}

// published is the state that readers see: that of the last commit.
type published struct {
	control *controlState
	index   uint64
	visible uint64
	snap    *lazySnapshot
}

const (
	currentFileName = "CURRENT" // the file that names the subdirectory in use
	subdirPrefix    = "store-"

	// FirstSubdir is the subdirectory of Config.Dir that a new store uses. It may have a checkpoint
	// already.
	FirstSubdir = subdirPrefix + "0"
)

// Open opens a store, or creates an empty one.
func Open(config Config) (*Store, error) {
	if config.CacheSize == 0 {
		config.CacheSize = 64 << 20
	}
	if config.MinIngestSize == 0 {
		config.MinIngestSize = 256 << 10
	}
	if config.FeatureLevel == 0 {
		config.FeatureLevel = FeatureLevel
	}
	if config.Logger == nil {
		config.Logger = hclog.NewNullLogger()
	}
	if config.FS == nil {
		config.FS = vfs.Default
	}
	config.FS = descriptorRetryFS{config.FS}
	if err := config.FS.MkdirAll(config.Dir, 0o700); err != nil {
		return nil, fmt.Errorf("creating the directory of the store: %w", err)
	}
	subdir, err := currentSubdir(config.FS, config.Dir)
	if err != nil {
		return nil, err
	}
	s := &Store{
		config: config, changed: make(chan struct{}), advanced: make(chan struct{}), digests: map[uint64]*stateDigest{},
		cache: pebble.NewCache(config.CacheSize),
	}
	if err := s.openSubdir(subdir); err != nil {
		s.cache.Unref()
		return nil, err
	}
	return s, nil
}

func currentSubdir(files vfs.FS, dir string) (string, error) {
	name, err := readFile(files, filepath.Join(dir, currentFileName))
	if errors.Is(err, fs.ErrNotExist) {
		return FirstSubdir, setCurrentSubdir(files, dir, FirstSubdir)
	}
	if err != nil {
		return "", err
	}
	subdir := strings.TrimSpace(string(name))
	if !strings.HasPrefix(subdir, subdirPrefix) || subdir != filepath.Base(subdir) {
		return "", fmt.Errorf("%s names %q, which is not a directory of the store: move %s away, and start the node again. "+
			"It restores its state from log and snapshots", filepath.Join(dir, currentFileName), subdir, dir)
	}
	return subdir, nil
}

// setCurrentSubdir makes subdir the one in use. After a crash, either the old or the new one is in
// use.
func setCurrentSubdir(files vfs.FS, dir, subdir string) error {
	path := filepath.Join(dir, currentFileName)
	if err := writeFileSync(files, path+".tmp", strings.NewReader(subdir+"\n")); err != nil {
		return err
	}
	if err := failpoint.Step("store-pointer-rename", func() error { return files.Rename(path+".tmp", path) }); err != nil {
		return err
	}
	return syncDir(files, dir)
}

// openSubdir opens the store in subdir, and shows it to readers.
func (s *Store) openSubdir(subdir string) error {
	path := filepath.Join(s.config.Dir, subdir)
	db, err := pebble.Open(path, s.options())
	if err != nil {
		return fmt.Errorf("opening the store in %s: %w", path, salvage.MarkDamage(err))
	}
	if err := s.load(db, subdir); err != nil {
		return errors.Join(err, db.Close())
	}
	return nil
}

// load reads what the store keeps in memory, and shows db to readers.
func (s *Store) load(db *pebble.DB, subdir string) error {
	path := filepath.Join(s.config.Dir, subdir)
	control, controlErr := s.loadControl(db)
	last, lastErr := readLastCommand(db)
	results, resultsErr := loadResults(db)
	term, termErr := termAt(db, last.index)
	if err := cmp.Or(controlErr, lastErr, resultsErr, termErr); err != nil {
		if damage := s.damage.Load(); damage != nil {
			err = *damage
		}
		return fmt.Errorf("reading the store in %s: %w", path, err)
	}
	s.control, s.results, s.applied, s.checksum, s.term = control, results, last.index, last.checksum, term
	s.visible = last.index // the store does not say what kind of command that was
	cleaned := s.readCleaned(path)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.db, s.subdir, s.views, s.records = db, subdir, new(sync.WaitGroup), newRecordCache()
	s.cleaned, s.newKeys = cleaned, &newKeyLedger{from: last.index}
	s.keyIDs = newKeyIDFilter()
	s.changes, s.journal = &newKeyLedger{from: last.index}, &journal{from: last.index}
	s.publishLocked() // together with db: a view must not mix the records of two stores
	return nil
}

// lastCommand identifies the last command in a store. The checksum shows whether store and log
// belong together, because it covers the request id, which is random.
type lastCommand struct {
	index    uint64
	checksum checksum
}

func (c lastCommand) encode() []byte { return append(u64(c.index), c.checksum[:]...) }

// readLastCommand returns the last command that was applied to the store. For an empty store it
// returns the zero value.
func readLastCommand(from reader) (last lastCommand, err error) {
	value, err := getBytes(from, keyApplied)
	if errors.Is(err, ErrNotFound) {
		return last, nil
	}
	if err != nil {
		return last, fmt.Errorf("%w: reading the applied index: %w", ErrUndecodable, err)
	}
	if want := 8 + len(last.checksum); len(value) != want {
		return last, fmt.Errorf("%w: the record of the applied index has %d bytes, not %d", ErrUndecodable, len(value), want)
	}
	return lastCommand{binary.BigEndian.Uint64(value), checksum(value[8:])}, nil
}

// publishLocked shows the committed state to readers. The caller holds mu.
func (s *Store) publishLocked() {
	before := s.published
	s.published = published{s.control, s.applied, s.visible, &lazySnapshot{db: s.db}}
	if before.control == nil || before.control.cluster.Version != s.control.cluster.Version {
		close(s.changed)
		s.changed = make(chan struct{})
	}
	if before.index != s.applied {
		close(s.advanced)
		s.advanced = make(chan struct{})
	}
}

// fail stops the store, and calls OnFatal. It returns ErrStopped with the first error.
func (s *Store) fail(err error) error {
	s.mu.Lock()
	first := s.stopped == nil
	if first {
		s.stopped = fmt.Errorf("%w: %w", ErrStopped, err)
		close(s.advanced)
		s.advanced = make(chan struct{})
	}
	stopped := s.stopped
	s.mu.Unlock()
	if first && s.config.OnFatal != nil {
		s.config.OnFatal(err)
	}
	return stopped
}

// Close waits until all views are closed, and closes the store. At the next start, Raft repeats the
// entries whose changes were not flushed.
func (s *Store) Close() error {
	s.mu.Lock()
	db, views := s.db, s.views
	s.db = nil
	if s.stopped == nil {
		s.stopped = ErrStopped
	}
	if db != nil {
		close(s.advanced)
		s.advanced = make(chan struct{})
	}
	s.mu.Unlock()
	if db == nil {
		return nil
	}
	views.Wait()
	s.closing.Wait()
	s.pacer.Suspend()
	defer s.pacer.Resume()
	err := db.Close()
	s.cache.Unref()
	return err
}

// AppliedIndex returns the index of the last command that a new view shows.
func (s *Store) AppliedIndex() uint64 {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.published.index
}

// VisibleIndex is like AppliedIndex, but leaves out rejected commands and the steps within a
// rewrap or the build of an index, which no program that uses keys can tell. So their reads and
// writes need not wait until a node has applied these steps, which are many and large.
func (s *Store) VisibleIndex() uint64 {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.published.visible
}

// WaitApplied waits until AppliedIndex is at least index. It returns an error if the store stops or
// ctx ends first.
func (s *Store) WaitApplied(ctx context.Context, index uint64) error {
	for {
		s.mu.RLock()
		now, advanced, stopped := s.published.index, s.advanced, s.stopped
		s.mu.RUnlock()
		switch {
		case now >= index:
			return nil
		case stopped != nil:
			return stopped
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-advanced:
		}
	}
}

// Watch returns a number that grows with each change of a record about the cluster, a unit or a
// rotation, and a channel that is closed at the next such change.
func (s *Store) Watch() (version uint64, changed <-chan struct{}) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.published.control.cluster.Version, s.changed
}

// View returns the current state. The caller must close it.
func (s *Store) View() (*View, error) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	if s.stopped != nil {
		return nil, s.stopped
	}
	s.views.Add(1)
	p := s.published
	return &View{
		snap: p.snap.acquire(), cache: s.records, newKeys: s.newKeys, keyIDs: s.keyIDs, changes: s.changes, journal: s.journal,
		control: p.control, appliedIndex: p.index, visibleIndex: p.visible, openViews: s.views,
	}, nil
}

// EpochBytes estimates the size of the current epoch on this node's disk, in bytes. Blobs that are
// only in memory do not count.
func (s *Store) EpochBytes() (uint64, error) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	if s.stopped != nil {
		return 0, s.stopped
	}
	prefix := epochPrefix(s.published.control.cluster.Epochs.Current)
	bytes, err := s.db.EstimateDiskUsage(prefix, prefixEnd(prefix))
	if err != nil {
		return 0, fmt.Errorf("estimating the size of the current epoch: %w", err)
	}
	return bytes, nil
}
