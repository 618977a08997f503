package storage

import (
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"sort"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"tumbler/failpoint"
)

// Snapshots keeps the newest snapshot. It is a directory with the checkpoint of the state machine
// and a file with metadata. Older snapshots are deleted as soon as nobody reads them. The methods
// are safe for concurrent use.
type Snapshots struct {
	// Accept is called with a received snapshot, before it replaces the older ones. If it returns
	// an error, the snapshot is deleted. It may be nil.
	Accept func(meta *raft.SnapshotMeta, checkpoint string) error

	dir     string
	cluster func() string // returns the id of this node's cluster, or ""
	logger  hclog.Logger

	newest atomic.Pointer[raft.SnapshotMeta] // the zero value if there is no snapshot

	mu      sync.Mutex
	readers map[string]int // number of open readers by snapshot id
}

const (
	checkpointName  = "checkpoint"
	metaName        = "meta"
	unfinishedInfix = ".unfinished-"
	maxMetaFile     = 1 << 20
)

// OpenSnapshots opens the snapshots in the directory of a log. cluster is Log.ClusterID.
// OpenSnapshots returns ErrForeignSnapshot if there is a snapshot of another cluster. It deletes
// only snapshots that are unfinished or half deleted.
func OpenSnapshots(dir string, cluster func() string, logger hclog.Logger) (*Snapshots, error) {
	s := &Snapshots{dir: filepath.Join(dir, "snapshots"), cluster: cluster, logger: logger, readers: map[string]int{}}
	s.newest.Store(&raft.SnapshotMeta{})
	if err := os.MkdirAll(s.dir, 0o700); err != nil {
		return nil, err
	}
	unfinished, err := filepath.Glob(filepath.Join(s.dir, "*"+unfinishedInfix+"*"))
	if err != nil {
		return nil, err
	}
	for _, path := range unfinished {
		if err := os.RemoveAll(path); err != nil {
			return nil, err
		}
	}
	metas, err := s.List()
	if err != nil {
		return nil, err
	}
	if len(metas) > 0 {
		s.newest.Store(metas[0])
	}
	return s, nil
}

// Newest returns the metadata of the newest snapshot, or the zero value if there is none. The
// caller must not change it.
func (s *Snapshots) Newest() *raft.SnapshotMeta { return s.newest.Load() }

// Checkpoint returns the checkpoint directory of a snapshot. Its files may be linked or copied, but
// not changed.
func (s *Snapshots) Checkpoint(id string) string { return filepath.Join(s.dir, id, checkpointName) }

// Create begins a snapshot. The returned sink also has the method AdoptDir.
func (s *Snapshots) Create(version raft.SnapshotVersion, index, term uint64, configuration raft.Configuration, configurationIndex uint64,
	_ raft.Transport) (raft.SnapshotSink, error) {
	if version != 1 {
		return nil, fmt.Errorf("unsupported snapshot version %d", version)
	}
	base := fmt.Sprintf("%020d-%020d", index, term)
	unfinished, err := os.MkdirTemp(s.dir, base+unfinishedInfix+"*")
	if err != nil {
		return nil, fmt.Errorf("creating a directory for the snapshot: %w", err)
	}
	meta := raft.SnapshotMeta{
		Version: version, ID: s.newID(base), Index: index, Term: term,
		Configuration: configuration, ConfigurationIndex: configurationIndex,
	}
	return &snapshotSink{store: s, meta: meta, dir: unfinished}, nil
}

// newID returns a new id for a snapshot. There can be several snapshots with the same index and
// term.
func (s *Snapshots) newID(base string) string {
	n := 1
	if last, same := strings.CutPrefix(s.newest.Load().ID, base+"-"); same { // with a lower number, the new snapshot would count as the older one, and be deleted
		if taken, err := strconv.Atoi(last); err == nil {
			n = taken + 1
		}
	}
	for ; ; n++ {
		id := fmt.Sprintf("%s-%06d", base, n)
		if _, err := os.Stat(filepath.Join(s.dir, id)); errors.Is(err, os.ErrNotExist) {
			return id
		}
	}
}

// List returns the metadata of all snapshots, the newest first.
func (s *Snapshots) List() ([]*raft.SnapshotMeta, error) {
	entries, err := os.ReadDir(s.dir)
	if err != nil {
		return nil, err
	}
	var metas []*raft.SnapshotMeta
	for _, entry := range entries {
		if strings.Contains(entry.Name(), unfinishedInfix) {
			continue
		}
		meta, err := s.meta(entry.Name())
		if errors.Is(err, os.ErrNotExist) && !s.exists(entry.Name()) {
			continue // deleted in the meantime
		}
		if err != nil {
			return nil, err
		}
		metas = append(metas, meta)
	}
	sort.Slice(metas, func(i, j int) bool { return metas[i].ID > metas[j].ID })
	return metas, nil
}

func (s *Snapshots) exists(id string) bool {
	_, err := os.Stat(filepath.Join(s.dir, id))
	return err == nil
}

// ErrForeignSnapshot means that a snapshot belongs to another cluster than the log.
var ErrForeignSnapshot = errors.New("this snapshot belongs to another cluster than the log: " +
	"move it out of this directory, and start the node again. Nothing was changed")

func (s *Snapshots) meta(id string) (*raft.SnapshotMeta, error) {
	path := filepath.Join(s.dir, id, metaName)
	damage := func(err error) error {
		return fmt.Errorf("%w: snapshot %s: %w; %s", ErrDamaged, path, err, ReplaceHint)
	}
	info, err := os.Stat(path)
	if err != nil {
		return nil, damage(err)
	}
	if info.Size() > maxMetaFile {
		return nil, damage(fmt.Errorf("%w: it has %d bytes", errSnapshotMeta, info.Size()))
	}
	b, err := os.ReadFile(path)
	if err != nil {
		return nil, damage(err)
	}
	meta, cluster, err := decodeMeta(b)
	if err == nil && meta.ID != id {
		err = fmt.Errorf("%w: it belongs to snapshot %s", errSnapshotMeta, meta.ID)
	}
	if errors.Is(err, errNewerSnapshot) {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	if err != nil {
		return nil, damage(err)
	}
	if own := s.cluster(); own != "" && cluster != own {
		return nil, fmt.Errorf("%s: %w", filepath.Dir(path), ErrForeignSnapshot)
	}
	return meta, nil
}

// Open returns the metadata of a snapshot, and a tar of its checkpoint directory.
func (s *Snapshots) Open(id string) (*raft.SnapshotMeta, io.ReadCloser, error) {
	s.addReaders(id, 1)
	meta, err := s.meta(id)
	if err == nil {
		var size int64
		size, err = tarSize(s.Checkpoint(id))
		if err == nil && size != meta.Size {
			err = fmt.Errorf("%w: snapshot %s has %d bytes instead of %d; %s", ErrDamaged, id, size, meta.Size, ReplaceHint)
		}
	}
	if err != nil {
		s.addReaders(id, -1)
		return nil, nil, err
	}
	reader, writer := io.Pipe()
	out := &snapshotReader{PipeReader: reader, store: s, id: id, done: make(chan struct{})}
	go func() {
		defer close(out.done)
		writer.CloseWithError(writeTar(writer, out.Dir()))
	}()
	return meta, out, nil
}

func (s *Snapshots) addReaders(id string, n int) {
	s.mu.Lock()
	s.readers[id] += n
	if s.readers[id] == 0 {
		delete(s.readers, id)
	}
	s.mu.Unlock()
}

// Reap deletes all snapshots except the newest one and those that are being read.
func (s *Snapshots) Reap() {
	metas, err := s.List()
	if err != nil {
		s.logger.Warn("cannot list the old snapshots to delete them, will try again after the next snapshot", "error", err)
		return
	}
	for _, old := range s.renameForRemoval(metas[min(1, len(metas)):]) {
		if err := os.RemoveAll(old); err != nil {
			s.logger.Warn("cannot delete an old snapshot, will try again when the node starts", "dir", old, "error", err)
		}
	}
}

// renameForRemoval renames snapshots that are not being read, and returns their new directories. So
// a crash during the deletion does not leave a part of a snapshot under its name.
func (s *Snapshots) renameForRemoval(metas []*raft.SnapshotMeta) (dirs []string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, meta := range metas {
		if s.readers[meta.ID] > 0 {
			continue
		}
		path := filepath.Join(s.dir, meta.ID)
		old := path + unfinishedInfix + "old"
		err := failpoint.Step("old-snapshot-rename", func() error { return os.Rename(path, old) })
		switch {
		case err == nil:
			dirs = append(dirs, old)
		case !errors.Is(err, os.ErrNotExist): // a concurrent Reap may have been faster
			s.logger.Warn("cannot delete an old snapshot, will try again after the next snapshot", "dir", path, "error", err)
		}
	}
	return dirs
}

// snapshotReader streams a checkpoint as a tar. The snapshot is not deleted before Close.
type snapshotReader struct {
	*io.PipeReader
	store *Snapshots
	id    string
	done  chan struct{}
	once  sync.Once
}

// Dir returns the checkpoint directory, so that a state machine can link its files instead of
// unpacking the tar.
func (r *snapshotReader) Dir() string { return r.store.Checkpoint(r.id) }

func (r *snapshotReader) Close() error {
	r.once.Do(func() {
		r.PipeReader.Close()
		<-r.done
		r.store.addReaders(r.id, -1)
		r.store.Reap()
	})
	return nil
}

// snapshotSink writes one snapshot. It gets either the directory of this node's state machine, or
// the stream of another node.
type snapshotSink struct {
	store *Snapshots
	meta  raft.SnapshotMeta
	dir   string // directory of this snapshot; finish renames it
	done  bool

	adopted  bool           // the snapshot comes from AdoptDir
	pipe     *io.PipeWriter // the snapshot comes from Write
	unpacked chan error     // result of unpacking
	received int64          // bytes
}

var errSinkClosed = errors.New("the snapshot is already closed or cancelled")

func (s *snapshotSink) ID() string { return s.meta.ID }

func (s *snapshotSink) checkpoint() string { return filepath.Join(s.dir, checkpointName) }

// AdoptDir moves the directory at path into the snapshot, so that the state machine does not have
// to copy its checkpoint. Even after an error, the caller must not use the directory any more. It
// may contain only regular files and directories. Close syncs them to disk. Call AdoptDir only
// once, and not together with Write.
func (s *snapshotSink) AdoptDir(path string) error {
	if s.done || s.adopted || s.pipe != nil {
		return errors.Join(errSinkClosed, os.RemoveAll(path))
	}
	if err := failpoint.Step("snapshot-adoption", func() error { return os.Rename(path, s.checkpoint()) }); err != nil {
		return errors.Join(fmt.Errorf("moving the checkpoint, which must be on the same file system as %s: %w", s.store.dir, err), os.RemoveAll(path))
	}
	s.adopted = true
	return nil
}

// Write gets the stream that Snapshots.Open returned on another node.
func (s *snapshotSink) Write(b []byte) (int, error) {
	if s.done || s.adopted {
		return 0, errSinkClosed
	}
	if s.pipe == nil {
		if err := os.Mkdir(s.checkpoint(), 0o700); err != nil {
			return 0, err
		}
		reader, writer := io.Pipe()
		s.pipe, s.unpacked = writer, make(chan error, 1)
		go func() {
			err := extractTar(reader, s.checkpoint())
			reader.CloseWithError(err)
			s.unpacked <- err
		}()
	}
	n, err := s.pipe.Write(b)
	s.received += int64(n)
	return n, err
}

// Close completes the snapshot.
func (s *snapshotSink) Close() error {
	if s.done {
		return nil
	}
	if err := s.finish(); err != nil {
		return errors.Join(fmt.Errorf("completing snapshot %s: %w", s.meta.ID, err), s.Cancel())
	}
	s.done = true
	s.store.mu.Lock()
	if s.meta.Index >= s.store.newest.Load().Index {
		newest := s.meta
		s.store.newest.Store(&newest)
	}
	s.store.mu.Unlock()
	s.store.Reap()
	return nil
}

func (s *snapshotSink) finish() error {
	if s.pipe != nil {
		s.pipe.Close()
		if err := <-s.unpacked; err != nil {
			s.unpacked <- err // for Cancel
			return fmt.Errorf("%w: unpacking the received snapshot: %w", ErrDamaged, err)
		}
		s.unpacked <- nil
	}
	if !s.adopted && s.pipe == nil {
		return errors.New("the snapshot is empty")
	}
	if err := syncTree(s.checkpoint(), s.store.Checkpoint(s.store.Newest().ID), SyncNames); err != nil {
		return err
	}
	size, err := tarSize(s.checkpoint())
	if err != nil {
		return err
	}
	if s.pipe != nil && size != s.received {
		return fmt.Errorf("%w: received %d bytes instead of %d", ErrDamaged, s.received, size)
	}
	if s.pipe != nil && s.store.Accept != nil {
		if err := s.store.Accept(&s.meta, s.checkpoint()); err != nil {
			return err
		}
	}
	s.meta.Size = size
	meta, err := encodeMeta(&s.meta, s.store.cluster())
	if err != nil {
		return err
	}
	if err := WriteNewFile(filepath.Join(s.dir, metaName), meta); err != nil {
		return err
	}
	if err := SyncNames(s.dir); err != nil {
		return err
	}
	if err := failpoint.Step("snapshot-rename", func() error { return os.Rename(s.dir, filepath.Join(s.store.dir, s.meta.ID)) }); err != nil {
		return err
	}
	return SyncNames(s.store.dir)
}

// Cancel deletes the unfinished snapshot.
func (s *snapshotSink) Cancel() error {
	if s.done {
		return nil
	}
	s.done = true
	if s.pipe != nil {
		s.pipe.CloseWithError(errors.New("cancelled"))
		<-s.unpacked //nolint:errcheck // always "cancelled"
	}
	return os.RemoveAll(s.dir)
}

// snapshotMeta is the content of the file "meta" in a snapshot: one line of JSON, and one with the
// SHA-256 of the first.
type snapshotMeta struct {
	Format             int              `json:"format"`
	Cluster            string           `json:"cluster"` // id in hex
	ID                 string           `json:"id"`
	Index              uint64           `json:"index"`
	Term               uint64           `json:"term"`
	ConfigurationIndex uint64           `json:"configuration_index"`
	Servers            []snapshotServer `json:"servers"`
	Size               int64            `json:"size"` // size of the tar of the checkpoint directory, in bytes
}

type snapshotServer struct {
	ID      string `json:"id"`
	Address string `json:"address"`
	Voter   bool   `json:"voter"`
}

const snapshotFormat = 1

var errSnapshotMeta = errors.New("invalid metadata of a snapshot")

func encodeMeta(m *raft.SnapshotMeta, cluster string) ([]byte, error) {
	out := snapshotMeta{
		Format: snapshotFormat, Cluster: cluster, ID: m.ID, Index: m.Index, Term: m.Term,
		ConfigurationIndex: m.ConfigurationIndex, Servers: []snapshotServer{}, Size: m.Size,
	}
	for _, s := range m.Configuration.Servers {
		out.Servers = append(out.Servers, snapshotServer{ID: string(s.ID), Address: string(s.Address), Voter: s.Suffrage == raft.Voter})
	}
	return out.encode()
}

func (m *snapshotMeta) encode() ([]byte, error) {
	line, err := json.Marshal(m)
	if err != nil {
		return nil, err
	}
	line = append(line, '\n')
	digest := sha256.Sum256(line)
	return append(line, hex.EncodeToString(digest[:])+"\n"...), nil
}

// decodeMeta accepts only the one encoding that encodeMeta writes.
func decodeMeta(b []byte) (meta *raft.SnapshotMeta, cluster string, err error) {
	line, digest, ok := bytes.Cut(b, []byte("\n"))
	if !ok {
		return nil, "", fmt.Errorf("%w: no digest", errSnapshotMeta)
	}
	sum := sha256.Sum256(b[:len(line)+1])
	if string(digest) != hex.EncodeToString(sum[:])+"\n" {
		return nil, "", fmt.Errorf("%w: wrong digest", errSnapshotMeta)
	}
	return parseMeta(line)
}

var errNewerSnapshot = errors.New("a newer release wrote the snapshot: start the node with that release")

func parseMeta(line []byte) (meta *raft.SnapshotMeta, cluster string, err error) {
	var m snapshotMeta
	if err := json.Unmarshal(line, &m); m.Format > snapshotFormat {
		return nil, "", fmt.Errorf("%w: %w (format %d)", errSnapshotMeta, errNewerSnapshot, m.Format)
	} else if err != nil {
		return nil, "", fmt.Errorf("%w: %w", errSnapshotMeta, err)
	}
	again, err := json.Marshal(&m)
	switch {
	case err != nil || !bytes.Equal(again, line):
		return nil, "", fmt.Errorf("%w: unknown or reordered fields", errSnapshotMeta)
	case m.Format != snapshotFormat:
		return nil, "", fmt.Errorf("%w: format %d is unknown, this release reads format %d", errSnapshotMeta, m.Format, snapshotFormat)
	case m.Index == 0 || m.Term == 0 || m.Size < 0 || strings.ContainsAny(m.ID, "/\\\x00"):
		return nil, "", fmt.Errorf("%w: invalid index, term, size or id", errSnapshotMeta)
	}
	meta = &raft.SnapshotMeta{
		Version: 1, ID: m.ID, Index: m.Index, Term: m.Term, ConfigurationIndex: m.ConfigurationIndex, Size: m.Size,
	}
	for _, s := range m.Servers {
		server := raft.Server{ID: raft.ServerID(s.ID), Address: raft.ServerAddress(s.Address), Suffrage: raft.Nonvoter}
		if s.Voter {
			server.Suffrage = raft.Voter
		}
		meta.Configuration.Servers = append(meta.Configuration.Servers, server)
	}
	return meta, m.Cluster, nil
}
